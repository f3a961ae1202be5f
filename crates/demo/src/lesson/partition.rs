//! The `partition` lesson: splits the cluster into a majority and a minority.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use futures::future::try_join_all;
use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::network_faults::LinkFault;
use image_cloud_base::protocol::problem::ProblemCode;
use image_cloud_base::protocol::status::NodeStatus;
use image_cloud_base::units::format::format_list;
use image_cloud_client::observe::describe::format_nodes;
use image_cloud_client::observe::{EntryStatus, LogRow};
use tokio::time::timeout;

use super::cluster::{LessonCluster, all_nodes, format_node_list, nodes_except};
use super::kv::{get, list, put, write};
use super::transcript::{LessonNotes, LessonStep};

const PREFIX: &str = "side/";
const MINORITY_KEY: &str = "side/smaller";
const MAJORITY_KEY: &str = "side/larger";

pub async fn run(lab: &mut LessonCluster, notes: &mut LessonNotes) -> Result<()> {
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
    notes: &mut LessonNotes,
    minority: &[NodeId],
    majority: &[NodeId],
) -> Result<()> {
    let first = lab.initial_leader;
    notes.start_step(LessonStep {
        title: "The coordinator is cut off",
        done: format!(
            "All links between nodes {} and nodes {} are cut, as if somebody had pulled the cable between two rooms. Node {} coordinates, and is \
             on the smaller side. At this very moment it is asked to set a key, and writes that into its log. Whoever uses the cluster still reaches \
             every node.",
            format_list(minority),
            format_list(majority),
            first.node
        ),
        watch_for: "the larger side names another coordinator, in a later term",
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
        let fault = |peer: &NodeId| LinkFault { cut_in: true, cut_out: true, ..LinkFault::none(*peer) };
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
        "Node {} led in term {}. Now nodes {} name node {} in term {}.",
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
    notes: &mut LessonNotes,
    minority: &[NodeId],
) -> Result<()> {
    let target = lab.initial_leader.node;
    notes.start_step(LessonStep {
        title: "The smaller side decides nothing",
        done: format!(
            "Node {target}, the old coordinator, is asked to set a key. If it did, there would be two truths, one on each side: that is called a \
             split brain. But two of five nodes are no majority, so it must refuse. What it has noted down all the same is thrown away later."
        ),
        watch_for: "the write is refused, and its side commits nothing",
        by_hand: vec![format!("client set {MINORITY_KEY} here --node {target}")],
        ..LessonStep::default()
    })
    .await;
    // Wait until the old coordinator has detected the loss of quorum.
    let has_no_quorum = |status: &NodeStatus| status.node == target && status.without_quorum_ms.is_some();
    let before =
        lab.wait_until(minority, |statuses| statuses.iter().any(has_no_quorum).then(|| statuses.to_vec())).await?;
    match write(&lab.cluster.for_node(target).await?, vec![put(MINORITY_KEY, "here")]).await {
        Ok(written) => bail!("node {target} did it, as entry {} of the log", written.commit),
        Err(error) if matches!(error.problem_code(), Some(ProblemCode::NoQuorum | ProblemCode::OutcomeUnknown)) => {
            notes.observe(format!("node {target}: {}", error.reason()));
        }
        Err(error) => return Err(error.into()),
    }
    let after = lab.wait_until(minority, |statuses| Some(statuses.to_vec())).await?;
    for (before, after) in before.iter().zip(&after) {
        let node = after.node;
        notes.observe(format!(
            "node {node} had {} committed entries before, and has {} now",
            before.commit, after.commit
        ));
        ensure!(before.commit == after.commit, "node {node} has committed something");
    }
    notes.pass(format!("Node {target} refused, and nodes {} committed nothing.", format_list(minority)));
    Ok(())
}

async fn verify_majority_accepts_writes(
    lab: &LessonCluster,
    notes: &mut LessonNotes,
    majority: &[NodeId],
) -> Result<()> {
    let target = majority[0];
    notes
        .start_step(LessonStep {
            title: "The larger side goes on",
            done: format!(
                "Node {target} is asked the same. Three of five nodes are a majority, and need nobody else to decide."
            ),
            watch_for: "the write is done, and each node of that side has the value",
            by_hand: vec![
                format!("client set {MAJORITY_KEY} here --node {target}"),
                format!("client get {MAJORITY_KEY} --node {}", majority[1]),
            ],
            ..LessonStep::default()
        })
        .await;
    let written = write(&lab.cluster.for_node(target).await?, vec![put(MAJORITY_KEY, "here")]).await?;
    notes.observe(format!("node {target}: done, as entry {} of the log", written.commit));
    for node in majority {
        notes.observe(format!(
            "node {node}: {MAJORITY_KEY} is {}",
            get(&lab.cluster.for_node(*node).await?, MAJORITY_KEY).await?
        ));
    }
    notes.pass(format!("Set at node {target}, and read at nodes {}.", format_list(majority)));
    Ok(())
}

async fn heal_partition(lab: &LessonCluster, notes: &mut LessonNotes) -> Result<()> {
    notes.start_step(LessonStep {
        title: "The links are healed",
        done: "Both sides hear one another again. The later term counts, so the old coordinator follows the new one, and the smaller side gets \
               what it has missed."
            .to_owned(),
        watch_for: "one coordinator, and at every node the larger side's key and no other",
        by_hand: vec!["client log".to_owned(), "client heal".to_owned(), "client log".to_owned(), format!("client list {PREFIX}")],
        ..LessonStep::default()
    })
    .await;
    let is_stale_write = |row: &LogRow| row.does.contains("early");
    let log = lab.log_rows().await;
    let stale_entry = log
        .into_iter()
        .find(is_stale_write)
        .context("no log has what the old coordinator wrote when it was cut off")?;
    let holders =
        stale_entry.nodes.iter().filter(|(_, status)| **status != EntryStatus::Missing).map(|(node, _)| *node);
    notes.observe(format!(
        "before: entry {} of term {} is “{}”, at {} alone",
        stale_entry.entry,
        stale_entry.term,
        stale_entry.does,
        format_nodes(&holders.collect::<Vec<_>>())
    ));
    try_join_all(all_nodes().into_iter().map(|node| lab.cluster.set_faults(node, &[]))).await?;
    let leader = lab.wait_for_coordinator(&all_nodes(), Some(lab.initial_leader)).await?;
    let replica_summary = lab.verify_replicas().await?;
    let log = lab.log_rows().await;
    ensure!(!log.iter().any(is_stale_write), "an entry that no majority had is still there");
    if let Some(replacement) = log.iter().find(|row| row.entry == stale_entry.entry) {
        notes.observe(format!(
            "after: entry {} of term {} is “{}”, at all nodes",
            replacement.entry, replacement.term, replacement.does
        ));
    }
    for node in all_nodes() {
        let keys: Vec<String> = list(&lab.cluster.for_node(node).await?, PREFIX).await?.into_keys().collect();
        notes.observe(format!("node {node} has {}", keys.join(", ")));
        ensure!(keys == [MAJORITY_KEY], "node {node} should have {MAJORITY_KEY} alone");
    }
    notes.pass(format!("All name node {} in term {}. {replica_summary}", leader.node, leader.term));
    Ok(())
}
