//! The `partition` lesson: splits the cluster into a majority and a minority.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use futures::future::try_join_all;
use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::network_faults::NetworkLinkFault;
use image_cloud_base::protocol::problem_details::ProblemCode;
use image_cloud_base::protocol::status::NodeStatus;
use image_cloud_base::units::format::format_list;
use image_cloud_client::observe::describe_events::format_nodes;
use image_cloud_client::observe::{EntryReplicationStatus, RaftLogComparisonRow};
use tokio::time::timeout;

use super::kv_helpers::{get, list, put, write};
use super::lesson_cluster::{LessonCluster, all_nodes, format_node_list, nodes_except};
use super::transcript::{LessonStep, LessonTranscript};
use crate::console::terminal::error_reason;

const PREFIX: &str = "side/";
const MINORITY_KEY: &str = "side/smaller";
const MAJORITY_KEY: &str = "side/larger";

pub async fn run(lab: &mut LessonCluster, notes: &mut LessonTranscript) -> Result<()> {
    let mut minority = [lab.initial_leader.node, nodes_except(&[lab.initial_leader.node])[0]];
    minority.sort_unstable();
    let majority = nodes_except(&minority);
    partition_coordinator(lab, notes, &minority, &majority).await?;
    verify_minority_rejects_writes(lab, notes, &minority).await?;
    verify_majority_accepts_writes(lab, notes, &majority).await?;
    heal_partition(lab, notes).await
}

async fn partition_coordinator(
    lab: &LessonCluster,
    notes: &mut LessonTranscript,
    minority: &[NodeId],
    majority: &[NodeId],
) -> Result<()> {
    let first = lab.initial_leader;
    notes.start_step(LessonStep {
        title: "Partition the coordinator",
        done: format!(
            "The network is split into a minority (nodes {}) and a majority (nodes {}), as if the cable between two \
             rooms were unplugged. Node {}, the coordinator, is in the minority. At that moment it receives a write \
             and appends it to its log. Clients can still reach every node.",
            format_list(minority),
            format_list(majority),
            first.node
        ),
        watch_for: "the majority elects a new coordinator in a later term",
        by_hand: vec![
            format!("client partition {}/{}", format_node_list(minority), format_node_list(majority)),
            format!("client set {MINORITY_KEY} early --node {} --timeout 1s", first.node),
            "client status".to_owned(),
        ],
        ..LessonStep::default()
    })
    .await;
    // Cut each link at both ends.
    let cut_links = async |node: NodeId, peers: &[NodeId]| {
        let fault = |peer: &NodeId| NetworkLinkFault { cut_in: true, cut_out: true, ..NetworkLinkFault::none(*peer) };
        lab.cluster.set_faults(node, &peers.iter().map(fault).collect::<Vec<_>>()).await
    };
    try_join_all(
        all_nodes().into_iter().map(|node| cut_links(node, if minority.contains(&node) { majority } else { minority })),
    )
    .await?;
    // The old coordinator has not detected the partition yet. It appends this write to its log but can never commit it.
    let old_leader = lab.cluster.for_node(first.node).await?;
    let _ = timeout(Duration::from_millis(200), write(&old_leader, vec![put(MINORITY_KEY, "early")])).await;
    let second = lab.wait_for_coordinator(majority, Some(first)).await?;
    notes.pass(format!(
        "Node {} was coordinator in term {}. Nodes {} now report node {} in term {}.",
        first.node,
        first.term,
        format_list(majority),
        second.node,
        second.term
    ));
    Ok(())
}

async fn verify_minority_rejects_writes(
    lab: &LessonCluster,
    notes: &mut LessonTranscript,
    minority: &[NodeId],
) -> Result<()> {
    let target = lab.initial_leader.node;
    notes.start_step(LessonStep {
        title: "The minority cannot commit",
        done: format!(
            "The client asks node {target}, the old coordinator, to set a key. If that succeeded, the two sides would \
             diverge, which is called split brain. Two of five nodes are not a majority, so the write cannot \
             be committed: the request is rejected or times out. Uncommitted entries stay in that node's log until the \
             new coordinator overwrites them."
        ),
        watch_for: "the write is not acknowledged, and the minority commits nothing",
        by_hand: vec![format!("client set {MINORITY_KEY} here --node {target}")],
        ..LessonStep::default()
    })
    .await;
    // Wait until the old coordinator has detected the loss of quorum.
    let has_no_quorum = |status: &NodeStatus| status.node == target && status.without_quorum_ms.is_some();
    let before =
        lab.wait_until(minority, |statuses| statuses.iter().any(has_no_quorum).then(|| statuses.to_vec())).await?;
    match write(&lab.cluster.for_node(target).await?, vec![put(MINORITY_KEY, "here")]).await {
        Ok(written) => bail!("node {target} committed the write as log entry {}", written.commit),
        Err(error) if matches!(error.problem_code(), Some(ProblemCode::NoQuorum | ProblemCode::OutcomeUnknown)) => {
            notes.observe(format!("node {target}: {}", error_reason(error.reason())));
        }
        Err(error) => return Err(error.into()),
    }
    let after = lab.wait_until(minority, |statuses| Some(statuses.to_vec())).await?;
    for (before, after) in before.iter().zip(&after) {
        let node = after.node;
        notes.observe(format!(
            "node {node} had {} committed entries before the write and has {} now",
            before.commit, after.commit
        ));
        ensure!(before.commit == after.commit, "node {node} committed an entry without a majority");
    }
    notes.pass(format!(
        "Node {target} did not acknowledge the write, and nodes {} committed nothing.",
        format_list(minority)
    ));
    Ok(())
}

async fn verify_majority_accepts_writes(
    lab: &LessonCluster,
    notes: &mut LessonTranscript,
    majority: &[NodeId],
) -> Result<()> {
    let target = majority[0];
    notes
        .start_step(LessonStep {
            title: "The majority keeps working",
            done: format!(
                "The client sends a similar write to node {target}. Three of five nodes are a majority, so they can \
                 commit without the other two."
            ),
            watch_for: "the write is committed, and every node in the majority has the value",
            by_hand: vec![
                format!("client set {MAJORITY_KEY} here --node {target}"),
                format!("client get {MAJORITY_KEY} --node {}", majority[1]),
            ],
            ..LessonStep::default()
        })
        .await;
    let written = write(&lab.cluster.for_node(target).await?, vec![put(MAJORITY_KEY, "here")]).await?;
    notes.observe(format!("node {target}: committed as log entry {}", written.commit));
    for node in majority {
        notes.observe(format!(
            "node {node}: {MAJORITY_KEY} is {}",
            get(&lab.cluster.for_node(*node).await?, MAJORITY_KEY).await?
        ));
    }
    notes.pass(format!("The value was written via node {target} and read from nodes {}.", format_list(majority)));
    Ok(())
}

async fn heal_partition(lab: &LessonCluster, notes: &mut LessonTranscript) -> Result<()> {
    notes
        .start_step(LessonStep {
            title: "Heal the partition",
            done:
                "The two sides can communicate again. The old coordinator sees the later term and becomes a follower. \
                 When an entry in AppendEntries conflicts with a follower's log (same index, different term), the \
                 follower deletes its own entry and all later ones, and appends the coordinator's entries."
                    .to_owned(),
            watch_for: "there is one coordinator, and every node has only the key written by the majority",
            by_hand: vec![
                "client log".to_owned(),
                "client heal".to_owned(),
                "client log".to_owned(),
                format!("client list {PREFIX}"),
            ],
            ..LessonStep::default()
        })
        .await;
    let is_stale_write = |row: &RaftLogComparisonRow| row.does.contains("early");
    let log = lab.log_rows().await;
    let stale_entry = log
        .into_iter()
        .find(is_stale_write)
        .context("no log contains the entry that the old coordinator appended during the partition")?;
    let holders = stale_entry
        .nodes
        .iter()
        .filter(|(_, status)| **status != EntryReplicationStatus::Missing)
        .map(|(node, _)| *node);
    notes.observe(format!(
        "before: entry {} of term {} is “{}”, only on {}",
        stale_entry.entry,
        stale_entry.term,
        stale_entry.does,
        format_nodes(&holders.collect::<Vec<_>>())
    ));
    try_join_all(all_nodes().into_iter().map(|node| lab.cluster.set_faults(node, &[]))).await?;
    let leader = lab.wait_for_coordinator(&all_nodes(), Some(lab.initial_leader)).await?;
    let replica_summary = lab.verify_replicas().await?;
    let log = lab.log_rows().await;
    ensure!(!log.iter().any(is_stale_write), "an uncommitted entry from the minority is still in the log");
    if let Some(replacement) = log.iter().find(|row| row.entry == stale_entry.entry) {
        notes.observe(format!(
            "after: entry {} of term {} is “{}”, on all nodes",
            replacement.entry, replacement.term, replacement.does
        ));
    }
    for node in all_nodes() {
        let keys: Vec<String> = list(&lab.cluster.for_node(node).await?, PREFIX).await?.into_keys().collect();
        notes.observe(format!("node {node} has {}", keys.join(", ")));
        ensure!(keys == [MAJORITY_KEY], "node {node} should have only {MAJORITY_KEY}");
    }
    notes.pass(format!(
        "All nodes report node {} as coordinator in term {}. {replica_summary}",
        leader.node, leader.term
    ));
    Ok(())
}
