//! The `log` lesson: every node replicates the same log.
//!
//! Each step first announces a [`LessonStep`]. It then runs the experiment on `lab`, the lesson's five nodes,
//! whose client is `lab.cluster`. Any error fails the step.

use std::collections::BTreeSet;

use anyhow::{Result, bail, ensure};
use futures::future::try_join_all;
use image_cloud_base::platform::console::HAS_POSIX_SHELL;
use image_cloud_base::time::now;
use image_cloud_client::Cluster;
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::kv::KvBatchOperation;
use image_cloud_protocol::ledger::KvOperationResult;
use image_cloud_protocol::problem_details::ProblemCode;
use image_cloud_protocol::units::format::format_list;

use super::kv_helpers::{get, put, write};
use super::lesson_cluster::{LessonCluster, all_nodes, nodes_except};
use super::transcript::{LessonStep, LessonTranscript};
use crate::console::terminal::error_reason;

const COLOR_KEY: &str = "color";
/// Number of log entries to display.
const SHOWN_ENTRIES: usize = 3;
const INCREMENTS_PER_NODE: usize = 10;

pub async fn run(lab: &mut LessonCluster, transcript: &mut LessonTranscript) -> Result<()> {
    let follower = nodes_except(&[lab.initial_coordinator.node])[0];
    write_through_follower(lab, transcript, follower).await?;
    compare_logs(lab, transcript).await?;
    increment_concurrently(lab, transcript).await?;
    race_compare_and_swap(lab, transcript, follower).await
}

async fn write_through_follower(
    lab: &LessonCluster,
    transcript: &mut LessonTranscript,
    follower: NodeId,
) -> Result<()> {
    let other_nodes = nodes_except(&[follower]);
    let step = LessonStep {
        title: "Write to one node, read from the others",
        description: format!(
            "The client asks node {follower}, a follower, to set a key. It forwards the write to node {}, the \
             coordinator, which appends an entry to its log and sends it to the followers in AppendEntries requests. \
             Once a majority has stored the entry on disk, it is committed and node {follower} responds.",
            lab.initial_coordinator.node
        ),
        expected_result: "every other node returns the new value",
        manual_commands: vec![
            format!("client set {COLOR_KEY} blue --node {follower}"),
            format!("client get {COLOR_KEY} --node {}", other_nodes[0]),
        ],
        ..LessonStep::default()
    };
    transcript.start_step(step).await;

    let written = write(&lab.cluster.for_node(follower).await?, vec![put(COLOR_KEY, "blue")]).await?;
    transcript.observe(format!("node {follower}: committed as log entry {}", written.commit));
    verify_color(lab, transcript, &other_nodes, "blue").await?;
    transcript
        .pass(format!("The value was written via node {follower} and read from nodes {}.", format_list(&other_nodes)));
    Ok(())
}

/// Checks that each of `nodes` returns the expected color.
async fn verify_color(
    lab: &LessonCluster,
    transcript: &mut LessonTranscript,
    nodes: &[NodeId],
    expected: &str,
) -> Result<()> {
    for node in nodes {
        let actual = get(&lab.cluster.for_node(*node).await?, COLOR_KEY).await?;
        transcript.observe(format!("node {node}: {actual}"));
        ensure!(actual == expected, "node {node} returned {actual}, expected {expected}");
    }
    Ok(())
}

async fn compare_logs(lab: &LessonCluster, transcript: &mut LessonTranscript) -> Result<()> {
    let step = LessonStep {
        title: "Compare the logs",
        description: "A node's state comes only from applying the committed entries of its log in order, so \
             nodes with the same log have the \
             same state. To compare them, each node computes a hash of its state: a short fingerprint that changes if \
             even one character differs."
            .to_owned(),
        expected_result: "all nodes have the same number of entries and the same state hash",
        manual_commands: vec!["client log".to_owned(), "client hash".to_owned()],
        ..LessonStep::default()
    };
    transcript.start_step(step).await;

    let rows = lab.log_rows().await;
    let first_shown = rows.len().saturating_sub(SHOWN_ENTRIES);
    for row in &rows[first_shown..] {
        let description = &row.does;
        transcript.observe(format!("entry {}, term {}: {description}", row.entry, row.term));
    }
    let replica_summary = lab.verify_replicas().await?;
    transcript.pass(replica_summary);
    Ok(())
}

async fn increment_concurrently(lab: &LessonCluster, transcript: &mut LessonTranscript) -> Result<()> {
    let step = LessonStep {
        title: "Write to all nodes concurrently",
        description: format!(
            "Each node receives {INCREMENTS_PER_NODE} concurrent requests to increment the same counter. \
             Without a common order, two nodes could read the same value and both add 1, losing an update. The log \
             serializes the increments."
        ),
        expected_result: "no counter value is repeated or skipped",
        manual_commands: vec![
            if HAS_POSIX_SHELL {
                "for n in 1 2 3 4 5; do client incr visits --node $n & done; wait".to_owned()
            } else {
                format!("1..5 | % {{ {} }}", client_in_background("incr visits --node $_"))
            },
            "client get visits".to_owned(),
        ],
        ..LessonStep::default()
    };
    transcript.start_step(step).await;

    let start = now();
    let tasks = all_nodes().into_iter().map(async |node| {
        let client = lab.cluster.for_node(node).await?;
        increment_counter(&client).await
    });
    let counter_values: Vec<i64> = try_join_all(tasks).await?.concat();
    let elapsed_ms = now().since(start).as_millis();

    let distinct: BTreeSet<i64> = counter_values.iter().copied().collect();
    let (Some(&first), Some(&last)) = (distinct.first(), distinct.last()) else {
        bail!("no increments completed");
    };
    transcript
        .observe(format!("{} responses in {elapsed_ms} ms, with values from {first} to {last}", counter_values.len()));
    // N increments must return each of the values 1 to N exactly once.
    let is_complete = distinct.len() == counter_values.len() && first == 1 && last == counter_values.len() as i64;
    ensure!(
        is_complete,
        "{} increments returned {} distinct values, up to {last}",
        counter_values.len(),
        distinct.len()
    );
    let replica_summary = lab.verify_replicas().await?;
    transcript.pass(format!(
        "{} increments, {} distinct values. {replica_summary}",
        counter_values.len(),
        distinct.len()
    ));
    Ok(())
}

/// Increments the counter sequentially and returns its value after each increment.
async fn increment_counter(cluster: &Cluster) -> Result<Vec<i64>> {
    let mut counter_values = Vec::new();
    for _ in 0..INCREMENTS_PER_NODE {
        let written =
            write(cluster, vec![KvBatchOperation::Add { key: "visits".to_owned(), by: 1, floor: None }]).await?;
        match written.results[..] {
            [KvOperationResult::Sum(sum)] => counter_values.push(sum),
            _ => bail!("unexpected response to an increment: {:?}", written.results),
        }
    }
    Ok(counter_values)
}

async fn race_compare_and_swap(
    lab: &LessonCluster,
    transcript: &mut LessonTranscript,
    first_node: NodeId,
) -> Result<()> {
    let second_node = nodes_except(&[first_node])[0];
    let step = LessonStep {
        title: "Race two compare-and-swap writes",
        description:
            "Two nodes are asked at the same time to change the color, but only if it is still blue. The write that \
             comes first in the log wins. By the time the second is applied, the color is no longer blue on any node."
                .to_owned(),
        expected_result: "one write succeeds, the other is rejected, and all nodes have the winning color",
        manual_commands: vec![
            client_in_background(&format!("cas {COLOR_KEY} blue red --node {first_node}")),
            format!("client cas {COLOR_KEY} blue green --node {second_node}"),
            format!("client get {COLOR_KEY}"),
        ],
        ..LessonStep::default()
    };
    transcript.start_step(step).await;

    let writers = [(first_node, "red"), (second_node, "green")];
    let swaps = writers.map(async |(node, color)| {
        let client = lab.cluster.for_node(node).await?;
        let outcome = write(&client, swap_blue_for(color)).await;
        anyhow::Ok((node, color, outcome))
    });
    let outcomes = try_join_all(swaps).await?;
    let mut winners = Vec::new();
    for (node, color, outcome) in outcomes {
        match outcome {
            Ok(written) => {
                transcript.observe(format!("node {node}: {color} committed as log entry {}", written.commit));
                winners.push(color);
            }
            Err(error) if error.problem_code() == Some(ProblemCode::Conflict) => {
                transcript.observe(format!("node {node}: {color} rejected: {}", error_reason(error.reason())));
            }
            Err(error) => return Err(error.into()),
        }
    }
    let [winner] = winners[..] else { bail!("{} of the two writes succeeded, expected exactly one", winners.len()) };
    verify_color(lab, transcript, &all_nodes(), winner).await?;
    let replica_summary = lab.verify_replicas().await?;
    transcript.pass(format!("The color is {winner} on every node. {replica_summary}"));
    Ok(())
}

/// Builds a compare-and-swap: a batch that sets the color only if it is still blue.
fn swap_blue_for(color: &str) -> Vec<KvBatchOperation> {
    let require_blue = KvBatchOperation::Require {
        key: COLOR_KEY.to_owned(),
        present: None,
        mod_revision: None,
        value: Some("blue".to_owned()),
    };
    vec![require_blue, put(COLOR_KEY, color)]
}

/// Returns a shell command that runs `client` without waiting for it.
fn client_in_background(arguments: &str) -> String {
    if HAS_POSIX_SHELL {
        format!("client {arguments} &")
    } else {
        format!("Start-Process -NoNewWindow client \"{arguments}\"")
    }
}
