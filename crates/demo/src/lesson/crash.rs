//! The `crash` lesson: kills nodes during writes to demonstrate durability.
//!
//! The lesson runs on five local nodes. Each step first presents a [`LessonStep`], and then runs the experiment on
//! `lab`: `lab.cluster` is a client of the nodes, and `lab.local` controls their processes.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures::stream::{self, StreamExt};
use image_cloud_base::config::ConfiguredNode;
use image_cloud_base::platform::console::HAS_POSIX_SHELL;
use image_cloud_base::time::now;
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::units::format::format_list;

use super::kv_helpers::{RevisionsByKey, find_missing, put, write};
use super::lesson_cluster::{LessonCluster, format_node_list, nodes_except};
use super::transcript::{LessonStep, LessonTranscript};

const PREFIX: &str = "crash/";
/// A step writes this many values, kills a node, and then writes as many again.
const WRITES_PER_HALF: usize = 50;
const WRITES_PER_STEP: usize = 2 * WRITES_PER_HALF;
const MAX_IN_FLIGHT_WRITES: usize = 8;

pub async fn run(lab: &mut LessonCluster, transcript: &mut LessonTranscript) -> Result<()> {
    let mut acknowledged = RevisionsByKey::new();
    let follower = nodes_except(&[lab.initial_coordinator.node])[0];
    kill_follower(lab, transcript, follower, &mut acknowledged).await?;
    kill_coordinator(lab, transcript, follower, &mut acknowledged).await?;
    let mut killed = [lab.initial_coordinator.node, follower];
    killed.sort_unstable();
    verify_survivors(lab, transcript, &killed, &acknowledged).await?;
    restart_killed_nodes(lab, transcript, &killed, &acknowledged).await
}

async fn kill_follower(
    lab: &mut LessonCluster,
    transcript: &mut LessonTranscript,
    follower: NodeId,
    acknowledged: &mut RevisionsByKey,
) -> Result<()> {
    let first_key = 1;
    let step = LessonStep {
        title: "Kill a follower",
        description: format!(
            "The client writes {WRITES_PER_STEP} values. After half of them are acknowledged, node {follower} is \
             killed without warning. A write is acknowledged once a majority has stored it on disk. Four of \
             five nodes are still a majority, so writes do not wait for node {follower}."
        ),
        expected_result: "all writes are still acknowledged",
        manual_commands: manual_commands(follower, first_key),
        ..LessonStep::default()
    };
    transcript.start_step(step).await;

    write_and_kill(lab, transcript, follower, acknowledged).await?;
    transcript.pass(format!("All {} writes were acknowledged.", acknowledged.len()));
    Ok(())
}

async fn kill_coordinator(
    lab: &mut LessonCluster,
    transcript: &mut LessonTranscript,
    killed_follower: NodeId,
    acknowledged: &mut RevisionsByKey,
) -> Result<()> {
    let old_coordinator = lab.initial_coordinator;
    let first_key = WRITES_PER_STEP + 1;
    let step = LessonStep {
        title: "Kill the coordinator too",
        description: format!(
            "The experiment is repeated with node {}, the coordinator, which orders all writes. In-flight writes get \
             no response, so the client retries them, and the new coordinator uses their request IDs to detect the \
             ones that were already applied. Three of five nodes remain: the smallest possible majority.",
            old_coordinator.node
        ),
        expected_result: "another node becomes coordinator, and all writes are acknowledged",
        manual_commands: manual_commands(old_coordinator.node, first_key),
        ..LessonStep::default()
    };
    transcript.start_step(step).await;

    write_and_kill(lab, transcript, old_coordinator.node, acknowledged).await?;
    let new_coordinator = lab
        .wait_for_coordinator(&nodes_except(&[old_coordinator.node, killed_follower]), Some(old_coordinator))
        .await?;
    transcript.pass(format!(
        "Node {} is the coordinator in term {}, and {} writes were acknowledged in total.",
        new_coordinator.node,
        new_coordinator.term,
        acknowledged.len()
    ));
    Ok(())
}

async fn verify_survivors(
    lab: &LessonCluster,
    transcript: &mut LessonTranscript,
    killed: &[NodeId],
    acknowledged: &RevisionsByKey,
) -> Result<()> {
    let survivors = nodes_except(killed);
    let step = LessonStep {
        title: "Check for data loss",
        description:
            "Every acknowledged write was stored on at least three of the five nodes, so every majority includes a \
             node that has it. A node votes only for a candidate whose log is at least as up to date as its own: \
             the log whose last entry has the later term is more up to date, and length only breaks a tie. The new \
             coordinator therefore has every committed entry (Raft's Leader Completeness property) and replicates \
             it to its followers. Each surviving node is now queried in turn."
                .to_owned(),
        expected_result: "every surviving node has every acknowledged write",
        manual_commands: survivors.iter().map(|node| format!("client list {PREFIX} --node {node}")).collect(),
        ..LessonStep::default()
    };
    transcript.start_step(step).await;

    verify_no_data_loss(lab, transcript, &survivors, acknowledged).await?;
    transcript.pass(format!("No values are missing on nodes {}.", format_list(&survivors)));
    Ok(())
}

async fn restart_killed_nodes(
    lab: &mut LessonCluster,
    transcript: &mut LessonTranscript,
    killed: &[NodeId],
    acknowledged: &RevisionsByKey,
) -> Result<()> {
    let step = LessonStep {
        title: "Restart the killed nodes",
        description: format!(
            "Nodes {} are restarted, as `cloud-node up` would do automatically. They recover their state from disk \
             and receive the entries they missed from the coordinator.",
            format_list(killed)
        ),
        expected_result: "the restarted nodes have every value, and all nodes have the same state hash",
        manual_commands: vec![
            format!("cloud-node up --nodes {} --detach", format_node_list(killed)),
            "client hash".to_owned(),
        ],
        ..LessonStep::default()
    };
    transcript.start_step(step).await;

    for node in killed {
        lab.local.restart(*node)?;
    }
    let recovery_lines = lab.wait_for_catch_up(killed).await?;
    for line in recovery_lines {
        transcript.observe(line);
    }
    verify_no_data_loss(lab, transcript, killed, acknowledged).await?;
    let replica_summary = lab.verify_replicas().await?;
    transcript.pass(replica_summary);
    Ok(())
}

/// Returns the commands for reproducing a step manually. They read the node's PID from the `lock` file in its
/// directory. Windows does not let other processes read that file, so there they find the process by its port.
fn manual_commands(victim: NodeId, first_key: usize) -> Vec<String> {
    let last_key = first_key + WRITES_PER_STEP - 1;
    if !HAS_POSIX_SHELL {
        let port = ConfiguredNode::localhost(victim.0).http.port();
        return vec![
            format!("Start-Process powershell '{first_key}..{last_key} | % {{ client set {PREFIX}$_ x }}'"),
            format!("Stop-Process -Id (Get-NetTCPConnection -State Listen -LocalPort {port}).OwningProcess"),
        ];
    }
    vec![
        format!("for n in $(seq {first_key} {last_key}); do client set {PREFIX}$n x; done &"),
        format!("kill -9 $(cat data/node-{victim}/lock)"),
    ]
}

/// Writes values and kills `victim` once half of them are acknowledged.
async fn write_and_kill(
    lab: &mut LessonCluster,
    transcript: &mut LessonTranscript,
    victim: NodeId,
    acknowledged: &mut RevisionsByKey,
) -> Result<()> {
    let cluster = lab.cluster.clone();
    let initial_count = acknowledged.len();
    let key_numbers = initial_count + 1..=initial_count + WRITES_PER_STEP;
    let mut writes = stream::iter(key_numbers)
        .map(async |number| {
            let key = format!("{PREFIX}{number}");
            let result = write(&cluster, vec![put(&key, "x")]).await;
            (result, key)
        })
        .buffer_unordered(MAX_IN_FLIGHT_WRITES);

    let mut ack_count = 0;
    let mut last_ack = now();
    let mut longest_gap = Duration::ZERO;
    while let Some((result, key)) = writes.next().await {
        let written =
            result.with_context(|| format!("only {ack_count} of {WRITES_PER_STEP} writes were acknowledged"))?;
        acknowledged.insert(key, written.revision);
        longest_gap = longest_gap.max(now().since(last_ack));
        last_ack = now();
        ack_count += 1;
        if ack_count == WRITES_PER_HALF {
            lab.local.kill(victim)?;
            transcript.observe(format!("{WRITES_PER_HALF} writes were acknowledged before node {victim} was killed"));
        }
    }
    transcript.observe(format!(
        "{WRITES_PER_HALF} more were acknowledged afterward; longest gap: {} ms",
        longest_gap.as_millis()
    ));
    Ok(())
}

/// Checks that each of `nodes` has every acknowledged value.
async fn verify_no_data_loss(
    lab: &LessonCluster,
    transcript: &mut LessonTranscript,
    nodes: &[NodeId],
    acknowledged: &RevisionsByKey,
) -> Result<()> {
    for node in nodes {
        let client = lab.cluster.for_node(*node).await?;
        let lost = find_missing(&client, PREFIX, acknowledged).await?;
        transcript.observe(format!(
            "node {node} has {} of {} values",
            acknowledged.len() - lost.len(),
            acknowledged.len()
        ));
        ensure!(lost.is_empty(), "node {node} is missing {}", lost.join(", "));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manual_commands_write_the_steps_keys_and_kill_its_victim() {
        let commands = manual_commands(NodeId(3), 101);
        let (keys, victim) = if HAS_POSIX_SHELL { ("seq 101 200", "node-3") } else { ("101..200", "8003") };
        assert!(commands[0].contains(keys) && commands[1].contains(victim), "{commands:?}");
    }
}
