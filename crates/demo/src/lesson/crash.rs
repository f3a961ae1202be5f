//! The `crash` lesson: kills nodes during writes to demonstrate durability.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures::stream::{self, StreamExt};
use image_cloud_base::id::NodeId;
use image_cloud_base::time::now;
use image_cloud_base::units::format::listed;

use super::cluster::{Class, as_argument, others};
use super::kv::{Revisions, missing, put, write};
use super::transcript::{Notes, Step};

const PREFIX: &str = "crash/";
/// Number of values written before each kill, and again after it.
const VALUES: usize = 50;
const WRITES_IN_FLIGHT: usize = 8;

pub async fn give(class: &mut Class, notes: &mut Notes) -> Result<()> {
    let mut acknowledged = Revisions::new();
    let victim = others(&[class.first.node])[0];
    a_node_is_killed(class, notes, victim, &mut acknowledged).await?;
    the_coordinator_is_killed(class, notes, victim, &mut acknowledged).await?;
    let mut dead = [class.first.node, victim];
    dead.sort_unstable();
    the_survivors_have_all_values(class, notes, &dead, &acknowledged).await?;
    the_dead_come_back(class, notes, &dead, &acknowledged).await
}

async fn a_node_is_killed(
    class: &mut Class,
    notes: &mut Notes,
    victim: NodeId,
    acknowledged: &mut Revisions,
) -> Result<()> {
    notes.begin(Step {
        title: "A node is killed",
        done: format!(
            "{} values are written. When half of them are acknowledged, node {victim} is killed: it ends at once, as in a power cut. A value is \
             acknowledged when a majority has it on disk. Four of five nodes are one, so nobody waits for node {victim}.",
            2 * VALUES
        ),
        watch_for: "all values are acknowledged all the same",
        by_hand: by_hand(victim, 1),
        ..Step::default()
    })
    .await;
    write_and_kill(class, notes, victim, acknowledged).await?;
    notes.kept(format!("All {} values were acknowledged.", acknowledged.len()));
    Ok(())
}

async fn the_coordinator_is_killed(
    class: &mut Class,
    notes: &mut Notes,
    victim: NodeId,
    acknowledged: &mut Revisions,
) -> Result<()> {
    let first = class.first;
    notes.begin(Step {
        title: "The coordinator is killed, too",
        done: format!(
            "The same once more with node {}, which puts all writes in order. Those that are under way get no answer, so the client asks again, \
             and the new coordinator sees by their ids which ones are done. Three of five nodes are left: the least that is a majority.",
            first.node
        ),
        watch_for: "another node leads, and all values are acknowledged",
        by_hand: by_hand(first.node, 2 * VALUES + 1),
        ..Step::default()
    })
    .await;
    write_and_kill(class, notes, first.node, acknowledged).await?;
    let next = class.agreed(&others(&[first.node, victim]), Some(first)).await?;
    notes.kept(format!(
        "Node {} leads in term {}, and {} values were acknowledged in all.",
        next.node,
        next.term,
        acknowledged.len()
    ));
    Ok(())
}

async fn the_survivors_have_all_values(
    class: &Class,
    notes: &mut Notes,
    dead: &[NodeId],
    acknowledged: &Revisions,
) -> Result<()> {
    let left = others(dead);
    notes.begin(Step {
        title: "Nothing is lost",
        done: "Each value that was acknowledged was on three disks or more, and two nodes are dead. So at least one of the others has it. \
               No node votes for one that lacks what it has itself, so whoever was elected has them all, and gives them to the rest. The nodes are \
               asked one by one."
            .to_owned(),
        watch_for: "each node that is left has every value that was acknowledged",
        by_hand: left.iter().map(|node| format!("client list {PREFIX} --node {node}")).collect(),
        ..Step::default()
    })
    .await;
    nothing_is_lost(class, notes, &left, acknowledged).await?;
    notes.kept(format!("No value is missing at nodes {}.", listed(&left)));
    Ok(())
}

async fn the_dead_come_back(
    class: &mut Class,
    notes: &mut Notes,
    dead: &[NodeId],
    acknowledged: &Revisions,
) -> Result<()> {
    notes.begin(Step {
        title: "The dead come back",
        done: format!(
            "Nodes {} are started again, as `cloud-node up` does by itself. They read from their disks what they knew when they died, and get the \
             rest from the coordinator.",
            listed(dead)
        ),
        watch_for: "they have every value, too, and all nodes have the same hash",
        by_hand: vec![format!("cloud-node up --nodes {} --detach", as_argument(dead)), "client hash".to_owned()],
        ..Step::default()
    })
    .await;
    for node in dead {
        class.own.restart(*node)?;
    }
    class.caught_up(dead).await?.into_iter().for_each(|line| notes.saw(line));
    nothing_is_lost(class, notes, dead, acknowledged).await?;
    notes.kept(class.equal().await?);
    Ok(())
}

/// Returns the commands for reproducing a step manually. The `lock` file in a node's directory contains its PID.
fn by_hand(victim: NodeId, number: usize) -> Vec<String> {
    let last = number + 2 * VALUES - 1;
    vec![
        format!("for n in $(seq {number} {last}); do client set {PREFIX}$n x; done &"),
        format!("kill -9 $(cat data/node-{victim}/lock)"),
    ]
}

/// Writes values and kills `victim` once half of them are acknowledged.
async fn write_and_kill(
    class: &mut Class,
    notes: &mut Notes,
    victim: NodeId,
    acknowledged: &mut Revisions,
) -> Result<()> {
    let (cluster, before) = (class.cluster.clone(), acknowledged.len());
    let mut writes = stream::iter(before + 1..=before + 2 * VALUES)
        .map(async |number| {
            let key = format!("{PREFIX}{number}");
            (write(&cluster, vec![put(&key, "x")]).await, key)
        })
        .buffer_unordered(WRITES_IN_FLIGHT);
    let (mut last, mut longest) = (now(), Duration::ZERO);
    while let Some((written, key)) = writes.next().await {
        let done = acknowledged.len() - before;
        let written = written.with_context(|| format!("{done} of {} values were acknowledged", 2 * VALUES))?;
        acknowledged.insert(key, written.revision);
        longest = longest.max(now().since(last));
        last = now();
        if done + 1 == VALUES {
            class.own.kill(victim)?;
            notes.saw(format!("{VALUES} values were acknowledged when node {victim} was killed"));
        }
    }
    notes.saw(format!("{VALUES} more after that; the longest pause was {} ms", longest.as_millis()));
    Ok(())
}

/// Checks that each of `nodes` has every acknowledged value.
async fn nothing_is_lost(class: &Class, notes: &mut Notes, nodes: &[NodeId], acknowledged: &Revisions) -> Result<()> {
    for node in nodes {
        let lost = missing(&class.cluster.only(*node).await?, PREFIX, acknowledged).await?;
        notes.saw(format!("node {node} has {} of {} values", acknowledged.len() - lost.len(), acknowledged.len()));
        ensure!(lost.is_empty(), "node {node} does not have {}", lost.join(", "));
    }
    Ok(())
}
