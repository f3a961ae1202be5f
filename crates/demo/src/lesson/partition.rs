//! The `partition` lesson: splits the cluster into a majority and a minority.
//!
//! Each step first announces a [`LessonStep`]. It then runs the experiment on `lab`, the lesson's five nodes,
//! whose client is `lab.cluster`. Any error fails the step.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use futures::future::try_join_all;
use image_cloud_client::observe::describe_events::format_nodes;
use image_cloud_client::observe::{EntryReplicationStatus, RaftLogComparisonRow};
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::network_faults::NetworkLinkFault;
use image_cloud_protocol::problem_details::ProblemCode;
use image_cloud_protocol::status::NodeStatus;
use image_cloud_protocol::units::format::format_list;
use tokio::time::timeout;

use super::kv_helpers::{get, list, put, write};
use super::lesson_cluster::{LessonCluster, all_nodes, format_node_list, nodes_except};
use super::transcript::{LessonStep, LessonTranscript};
use crate::console::terminal::error_reason;

const PREFIX: &str = "side/";
const MINORITY_KEY: &str = "side/smaller";
const MAJORITY_KEY: &str = "side/larger";
/// The value of the *stale write*, which the old coordinator appends to its log but cannot commit. No other write
/// has this value.
const STALE_VALUE: &str = "early";
/// How long to wait for the write that the partitioned coordinator cannot commit.
const STALE_WRITE_TIMEOUT: Duration = Duration::from_millis(200);

pub async fn run(lab: &mut LessonCluster, transcript: &mut LessonTranscript) -> Result<()> {
    let coordinator = lab.initial_coordinator.node;
    let follower = nodes_except(&[coordinator])[0];
    let mut minority = [coordinator, follower];
    minority.sort_unstable();
    let majority = nodes_except(&minority);
    partition_coordinator(lab, transcript, &minority, &majority).await?;
    verify_minority_rejects_writes(lab, transcript, &minority).await?;
    verify_majority_accepts_writes(lab, transcript, &majority).await?;
    heal_partition(lab, transcript).await
}

async fn partition_coordinator(
    lab: &LessonCluster,
    transcript: &mut LessonTranscript,
    minority: &[NodeId],
    majority: &[NodeId],
) -> Result<()> {
    let old_coordinator = lab.initial_coordinator;
    let step = LessonStep {
        title: "Partition the coordinator",
        description: format!(
            "The network is split into a minority (nodes {}) and a majority (nodes {}), as if the cable between two \
             rooms were unplugged. Node {}, the coordinator, is in the minority. At that moment it receives a write \
             and appends it to its log. Clients can still reach every node.",
            format_list(minority),
            format_list(majority),
            old_coordinator.node
        ),
        expected_result: "the majority elects a new coordinator in a later term",
        manual_commands: vec![
            format!("client partition {}/{}", format_node_list(minority), format_node_list(majority)),
            format!("client set {MINORITY_KEY} early --node {} --timeout 1s", old_coordinator.node),
            "client status".to_owned(),
        ],
        ..LessonStep::default()
    };
    transcript.start_step(step).await;

    // Cut each link at both ends.
    let cuts = all_nodes().into_iter().map(async |node| {
        let other_side = if minority.contains(&node) { majority } else { minority };
        let faults: Vec<_> = other_side.iter().copied().map(cut_link_to).collect();
        lab.cluster.set_faults(node, &faults).await
    });
    try_join_all(cuts).await?;

    // The old coordinator has not detected the partition yet. It appends this write to its log but can never commit it.
    let client = lab.cluster.for_node(old_coordinator.node).await?;
    let _ = timeout(STALE_WRITE_TIMEOUT, write(&client, vec![put(MINORITY_KEY, STALE_VALUE)])).await;
    let new_coordinator = lab.wait_for_coordinator(majority, Some(old_coordinator)).await?;
    transcript.pass(format!(
        "Node {} was coordinator in term {}. Nodes {} now report node {} in term {}.",
        old_coordinator.node,
        old_coordinator.term,
        format_list(majority),
        new_coordinator.node,
        new_coordinator.term
    ));
    Ok(())
}

/// Returns the fault that drops all messages from and to `peer`.
fn cut_link_to(peer: NodeId) -> NetworkLinkFault {
    NetworkLinkFault { cut_in: true, cut_out: true, ..NetworkLinkFault::none(peer) }
}

async fn verify_minority_rejects_writes(
    lab: &LessonCluster,
    transcript: &mut LessonTranscript,
    minority: &[NodeId],
) -> Result<()> {
    let target = lab.initial_coordinator.node;
    let step = LessonStep {
        title: "The minority cannot commit",
        description: format!(
            "The client asks node {target}, the old coordinator, to set a key. If that succeeded, the two sides would \
             diverge, which is called split brain. Two of five nodes are not a majority, so the write cannot \
             be committed: the request is rejected or times out. Uncommitted entries stay in that node's log until the \
             new coordinator overwrites them."
        ),
        expected_result: "the write is not acknowledged, and the minority commits nothing",
        manual_commands: vec![format!("client set {MINORITY_KEY} here --node {target}")],
        ..LessonStep::default()
    };
    transcript.start_step(step).await;

    // Wait until the old coordinator has detected the loss of quorum.
    let has_no_quorum = |status: &NodeStatus| status.node == target && status.without_quorum_ms.is_some();
    let statuses_before = lab
        .wait_until(minority, |statuses| {
            let has_detected_loss = statuses.iter().any(has_no_quorum);
            if has_detected_loss { Some(statuses.to_vec()) } else { None }
        })
        .await?;

    match write(&lab.cluster.for_node(target).await?, vec![put(MINORITY_KEY, "here")]).await {
        Ok(written) => bail!("node {target} committed the write as log entry {}", written.commit),
        Err(error) if matches!(error.problem_code(), Some(ProblemCode::NoQuorum | ProblemCode::OutcomeUnknown)) => {
            transcript.observe(format!("node {target}: {}", error_reason(error.reason())));
        }
        Err(error) => return Err(error.into()),
    }

    // This condition accepts any statuses, so it only fetches the current ones.
    let statuses_after = lab.wait_until(minority, |statuses| Some(statuses.to_vec())).await?;
    for (before, after) in statuses_before.iter().zip(&statuses_after) {
        let node = after.node;
        transcript.observe(format!(
            "node {node} had {} committed entries before the write and has {} now",
            before.commit, after.commit
        ));
        ensure!(before.commit == after.commit, "node {node} committed an entry without a majority");
    }
    transcript.pass(format!(
        "Node {target} did not acknowledge the write, and nodes {} committed nothing.",
        format_list(minority)
    ));
    Ok(())
}

async fn verify_majority_accepts_writes(
    lab: &LessonCluster,
    transcript: &mut LessonTranscript,
    majority: &[NodeId],
) -> Result<()> {
    let target = majority[0];
    let step = LessonStep {
        title: "The majority keeps working",
        description: format!(
            "The client sends a similar write to node {target}. Three of five nodes are a majority, so they can \
             commit without the other two."
        ),
        expected_result: "the write is committed, and every node in the majority has the value",
        manual_commands: vec![
            format!("client set {MAJORITY_KEY} here --node {target}"),
            format!("client get {MAJORITY_KEY} --node {}", majority[1]),
        ],
        ..LessonStep::default()
    };
    transcript.start_step(step).await;

    let written = write(&lab.cluster.for_node(target).await?, vec![put(MAJORITY_KEY, "here")]).await?;
    transcript.observe(format!("node {target}: committed as log entry {}", written.commit));
    for node in majority {
        let value = get(&lab.cluster.for_node(*node).await?, MAJORITY_KEY).await?;
        transcript.observe(format!("node {node}: {MAJORITY_KEY} is {value}"));
    }
    transcript.pass(format!("The value was written via node {target} and read from nodes {}.", format_list(majority)));
    Ok(())
}

async fn heal_partition(lab: &LessonCluster, transcript: &mut LessonTranscript) -> Result<()> {
    let step = LessonStep {
        title: "Heal the partition",
        description:
            "The two sides can communicate again. The old coordinator sees the later term and becomes a follower. \
             When an entry in AppendEntries conflicts with a follower's log (same index, different term), the \
             follower deletes its own entry and all later ones, and appends the coordinator's entries."
                .to_owned(),
        expected_result: "there is one coordinator, and every node has only the key written by the majority",
        manual_commands: vec![
            "client log".to_owned(),
            "client heal".to_owned(),
            "client log".to_owned(),
            format!("client list {PREFIX}"),
        ],
        ..LessonStep::default()
    };
    transcript.start_step(step).await;

    let stale_entry = show_stale_entry(transcript, lab.log_rows().await)?;

    // An empty list of faults restores all links of a node.
    try_join_all(all_nodes().into_iter().map(|node| lab.cluster.set_faults(node, &[]))).await?;
    let coordinator = lab.wait_for_coordinator(&all_nodes(), Some(lab.initial_coordinator)).await?;
    let replica_summary = lab.verify_replicas().await?;
    verify_entry_replaced(transcript, &lab.log_rows().await, &stale_entry)?;

    for node in all_nodes() {
        let keys: Vec<String> = list(&lab.cluster.for_node(node).await?, PREFIX).await?.into_keys().collect();
        transcript.observe(format!("node {node} has {}", keys.join(", ")));
        ensure!(keys == [MAJORITY_KEY], "node {node} should have only {MAJORITY_KEY}");
    }
    transcript.pass(format!(
        "All nodes report node {} as coordinator in term {}. {replica_summary}",
        coordinator.node, coordinator.term
    ));
    Ok(())
}

/// Returns whether a log entry holds the write that the old coordinator appended but could not commit.
fn is_stale_write(row: &RaftLogComparisonRow) -> bool {
    let description = &row.does;
    description.contains(STALE_VALUE)
}

/// Shows which nodes have the stale write in their logs, and returns its entry.
fn show_stale_entry(transcript: &mut LessonTranscript, log: Vec<RaftLogComparisonRow>) -> Result<RaftLogComparisonRow> {
    let stale_entry = log
        .into_iter()
        .find(is_stale_write)
        .context("no log contains the entry that the old coordinator appended during the partition")?;
    let holders = stale_entry
        .nodes
        .iter()
        .filter(|(_, status)| **status != EntryReplicationStatus::Missing)
        .map(|(node, _)| *node);
    transcript.observe(format!(
        "before: entry {} of term {} is “{}”, only on {}",
        stale_entry.entry,
        stale_entry.term,
        stale_entry.does,
        format_nodes(&holders.collect::<Vec<_>>())
    ));
    Ok(stale_entry)
}

/// Checks that the stale write is gone from the log, and shows the entry that took its place.
fn verify_entry_replaced(
    transcript: &mut LessonTranscript,
    log: &[RaftLogComparisonRow],
    stale_entry: &RaftLogComparisonRow,
) -> Result<()> {
    ensure!(!log.iter().any(is_stale_write), "an uncommitted entry from the minority is still in the log");
    if let Some(replacement) = log.iter().find(|row| row.entry == stale_entry.entry) {
        transcript.observe(format!(
            "after: entry {} of term {} is “{}”, on all nodes",
            replacement.entry, replacement.term, replacement.does
        ));
    }
    Ok(())
}
