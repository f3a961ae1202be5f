//! The `crash` lesson: kills nodes during writes to demonstrate durability.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures::stream::{self, StreamExt};
use image_cloud_base::id::NodeId;
use image_cloud_base::time::now;
use image_cloud_base::units::format::format_list;

use super::cluster::{LessonCluster, format_node_list, nodes_except};
use super::kv::{Revisions, find_missing, put, write};
use super::transcript::{LessonNotes, LessonStep};

const PREFIX: &str = "crash/";
/// Number of values written before each kill, and again after it.
const WRITES_PER_PHASE: usize = 50;
const MAX_IN_FLIGHT_WRITES: usize = 8;

pub async fn run(lab: &mut LessonCluster, notes: &mut LessonNotes) -> Result<()> {
    let mut acknowledged = Revisions::new();
    let victim = nodes_except(&[lab.initial_leader.node])[0];
    kill_follower(lab, notes, victim, &mut acknowledged).await?;
    kill_coordinator(lab, notes, victim, &mut acknowledged).await?;
    let mut killed = [lab.initial_leader.node, victim];
    killed.sort_unstable();
    verify_survivors(lab, notes, &killed, &acknowledged).await?;
    restart_killed_nodes(lab, notes, &killed, &acknowledged).await
}

async fn kill_follower(
    lab: &mut LessonCluster,
    notes: &mut LessonNotes,
    victim: NodeId,
    acknowledged: &mut Revisions,
) -> Result<()> {
    notes.start_step(LessonStep {
        title: "A node is killed",
        done: format!(
            "{} values are written. When half of them are acknowledged, node {victim} is killed: it ends at once, as in a power cut. A value is \
             acknowledged when a majority has it on disk. Four of five nodes are one, so nobody waits for node {victim}.",
            2 * WRITES_PER_PHASE
        ),
        watch_for: "all values are acknowledged all the same",
        by_hand: manual_commands(victim, 1),
        ..LessonStep::default()
    })
    .await;
    write_and_kill(lab, notes, victim, acknowledged).await?;
    notes.pass(format!("All {} values were acknowledged.", acknowledged.len()));
    Ok(())
}

async fn kill_coordinator(
    lab: &mut LessonCluster,
    notes: &mut LessonNotes,
    victim: NodeId,
    acknowledged: &mut Revisions,
) -> Result<()> {
    let first = lab.initial_leader;
    notes.start_step(LessonStep {
        title: "The coordinator is killed, too",
        done: format!(
            "The same once more with node {}, which puts all writes in order. Those that are under way get no answer, so the client asks again, \
             and the new coordinator sees by their ids which ones are done. Three of five nodes are left: the least that is a majority.",
            first.node
        ),
        watch_for: "another node leads, and all values are acknowledged",
        by_hand: manual_commands(first.node, 2 * WRITES_PER_PHASE + 1),
        ..LessonStep::default()
    })
    .await;
    write_and_kill(lab, notes, first.node, acknowledged).await?;
    let next = lab.wait_for_coordinator(&nodes_except(&[first.node, victim]), Some(first)).await?;
    notes.pass(format!(
        "Node {} leads in term {}, and {} values were acknowledged in all.",
        next.node,
        next.term,
        acknowledged.len()
    ));
    Ok(())
}

async fn verify_survivors(
    lab: &LessonCluster,
    notes: &mut LessonNotes,
    killed: &[NodeId],
    acknowledged: &Revisions,
) -> Result<()> {
    let survivors = nodes_except(killed);
    notes.start_step(LessonStep {
        title: "Nothing is lost",
        done: "Each value that was acknowledged was on three disks or more, and two nodes are dead. So at least one of the others has it. \
               No node votes for one that lacks what it has itself, so whoever was elected has them all, and gives them to the rest. The nodes are \
               asked one by one."
            .to_owned(),
        watch_for: "each node that is left has every value that was acknowledged",
        by_hand: survivors.iter().map(|node| format!("client list {PREFIX} --node {node}")).collect(),
        ..LessonStep::default()
    })
    .await;
    verify_no_data_loss(lab, notes, &survivors, acknowledged).await?;
    notes.pass(format!("No value is missing at nodes {}.", format_list(&survivors)));
    Ok(())
}

async fn restart_killed_nodes(
    lab: &mut LessonCluster,
    notes: &mut LessonNotes,
    killed: &[NodeId],
    acknowledged: &Revisions,
) -> Result<()> {
    notes.start_step(LessonStep {
        title: "The dead come back",
        done: format!(
            "Nodes {} are started again, as `cloud-node up` does by itself. They read from their disks what they knew when they died, and get the \
             rest from the coordinator.",
            format_list(killed)
        ),
        watch_for: "they have every value, too, and all nodes have the same hash",
        by_hand: vec![format!("cloud-node up --nodes {} --detach", format_node_list(killed)), "client hash".to_owned()],
        ..LessonStep::default()
    })
    .await;
    for node in killed {
        lab.local.restart(*node)?;
    }
    lab.wait_for_catch_up(killed).await?.into_iter().for_each(|line| notes.observe(line));
    verify_no_data_loss(lab, notes, killed, acknowledged).await?;
    notes.pass(lab.verify_replicas().await?);
    Ok(())
}

/// Returns the commands for reproducing a step manually. The `lock` file in a node's directory contains its PID.
fn manual_commands(victim: NodeId, first_key: usize) -> Vec<String> {
    let last = first_key + 2 * WRITES_PER_PHASE - 1;
    vec![
        format!("for n in $(seq {first_key} {last}); do client set {PREFIX}$n x; done &"),
        format!("kill -9 $(cat data/node-{victim}/lock)"),
    ]
}

/// Writes values and kills `victim` once half of them are acknowledged.
async fn write_and_kill(
    lab: &mut LessonCluster,
    notes: &mut LessonNotes,
    victim: NodeId,
    acknowledged: &mut Revisions,
) -> Result<()> {
    let (cluster, initial_count) = (lab.cluster.clone(), acknowledged.len());
    let mut writes = stream::iter(initial_count + 1..=initial_count + 2 * WRITES_PER_PHASE)
        .map(async |number| {
            let key = format!("{PREFIX}{number}");
            (write(&cluster, vec![put(&key, "x")]).await, key)
        })
        .buffer_unordered(MAX_IN_FLIGHT_WRITES);
    let (mut last_ack, mut longest_gap) = (now(), Duration::ZERO);
    while let Some((result, key)) = writes.next().await {
        let ack_count = acknowledged.len() - initial_count;
        let result =
            result.with_context(|| format!("{ack_count} of {} values were acknowledged", 2 * WRITES_PER_PHASE))?;
        acknowledged.insert(key, result.revision);
        longest_gap = longest_gap.max(now().since(last_ack));
        last_ack = now();
        if ack_count + 1 == WRITES_PER_PHASE {
            lab.local.kill(victim)?;
            notes.observe(format!("{WRITES_PER_PHASE} values were acknowledged when node {victim} was killed"));
        }
    }
    notes.observe(format!("{WRITES_PER_PHASE} more after that; the longest pause was {} ms", longest_gap.as_millis()));
    Ok(())
}

/// Checks that each of `nodes` has every acknowledged value.
async fn verify_no_data_loss(
    lab: &LessonCluster,
    notes: &mut LessonNotes,
    nodes: &[NodeId],
    acknowledged: &Revisions,
) -> Result<()> {
    for node in nodes {
        let lost = find_missing(&lab.cluster.for_node(*node).await?, PREFIX, acknowledged).await?;
        notes.observe(format!("node {node} has {} of {} values", acknowledged.len() - lost.len(), acknowledged.len()));
        ensure!(lost.is_empty(), "node {node} does not have {}", lost.join(", "));
    }
    Ok(())
}
