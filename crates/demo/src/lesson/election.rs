//! The `election` lesson: fails the coordinator and observes the failover.
//!
//! The lesson runs on five local nodes. Each step first presents a [`LessonStep`], and then runs the experiment on
//! `lab`: `lab.cluster` is a client of the nodes, and `lab.local` controls their processes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use image_cloud_base::time::unix_millis;
use image_cloud_client::SimulatedFailureTarget;
use image_cloud_protocol::event::NodeEventKind;
use image_cloud_protocol::id::{NodeId, Term};
use image_cloud_protocol::state_sync::SimulateFailureRequest;
use image_cloud_protocol::status::ElectedCoordinator;
use image_cloud_protocol::units::format::format_list;

use super::lesson_cluster::{LessonCluster, all_nodes, nodes_except};
use super::transcript::{LessonStep, LessonTranscript};

/// The simulated loads of nodes 1 to 5. The lowest load wins, so node 4 is elected first, which shows that neither the
/// lowest nor the highest ID decides. Node 2 succeeds it. Their loads are close, so node 2 does not transfer leadership
/// back when node 4 recovers.
pub const LOADS: [f64; 5] = [3.0, 0.8, 2.0, 0.2, 4.0];
/// Use the maximum duration because learners may read slowly. The next step ends the failure early.
const FAILURE_DURATION: Duration = SimulateFailureRequest::MAX_DURATION;
/// Attempts to fetch an election record, which is replicated through the log shortly after the new coordinator is
/// known.
const MAX_RECORD_ATTEMPTS: u32 = 100;
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// Lets `wait_for_coordinator` accept any coordinator, instead of only a successor of a given one.
const ANY_TERM: Option<ElectedCoordinator> = None;

pub async fn run(lab: &mut LessonCluster, transcript: &mut LessonTranscript) -> Result<()> {
    let first = show_initial_coordinator(lab, transcript).await?;
    let second = fail_coordinator(lab, transcript, first).await?;
    recover_failed_node(lab, transcript, first.node, second).await?;
    verify_one_coordinator_per_term(lab, transcript).await
}

async fn show_initial_coordinator(
    lab: &LessonCluster,
    transcript: &mut LessonTranscript,
) -> Result<ElectedCoordinator> {
    let step = LessonStep {
        title: "The first election",
        description: "The nodes have just started and elected a coordinator. Each has a different simulated load \
             (jobs.simulated_load). They first exchanged their loads (LoadQuery \
             and LoadResponse) and nominated the least-loaded node; the lowest node ID breaks ties. This is a \
             variant of the Bully algorithm. (In plain Raft, the first follower whose randomized election \
             timeout expires starts the election.) The nominee becomes a candidate: it starts a new numbered \
             period, called a term, votes for itself and sends RequestVote to the other nodes. With a majority \
             of the votes, it becomes the coordinator."
            .to_owned(),
        expected_result: "the lowest load wins, and all nodes report the same coordinator and term",
        manual_commands: vec!["client status".to_owned(), "client explain-election".to_owned()],
        ..LessonStep::default()
    };
    transcript.start_step(step).await;

    let first = lab.wait_for_coordinator(&all_nodes(), ANY_TERM).await?;
    explain_election(lab, transcript, first).await?;
    transcript.pass(format!(
        "Nodes {} report node {} as coordinator in term {}.",
        format_list(all_nodes()),
        first.node,
        first.term
    ));
    Ok(first)
}

/// Adds the `client explain-election` output for `coordinator` to the transcript.
async fn explain_election(
    lab: &LessonCluster,
    transcript: &mut LessonTranscript,
    coordinator: ElectedCoordinator,
) -> Result<()> {
    for _ in 0..MAX_RECORD_ATTEMPTS {
        let elections = lab.cluster.elections().await?;
        if let Some(election) = elections.into_iter().find(|result| result.coordinator == coordinator) {
            for line in election.to_string().lines() {
                transcript.observe(line);
            }
            return Ok(());
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
    bail!("no node has a record of the election in term {}", coordinator.term)
}

async fn fail_coordinator(
    lab: &LessonCluster,
    transcript: &mut LessonTranscript,
    old_coordinator: ElectedCoordinator,
) -> Result<ElectedCoordinator> {
    let step = LessonStep {
        title: "Fail the coordinator",
        description: format!(
            "Node {} simulates a hang by ignoring all messages. The followers stop receiving its heartbeats \
             (periodic messages that show it is alive) and hold an election without it. A single follower that \
             suspects a failure cannot start a new term: a majority must first confirm the failure, or agree in a \
             pre-vote that they would vote for the nominee.",
            old_coordinator.node
        ),
        expected_result: "the other nodes report a new coordinator in a later term",
        manual_commands: vec![
            "client load 2 --add 3 --for 1m".to_owned(),
            "client fail coordinator --for 5s".to_owned(),
            "sleep 1; client explain-election".to_owned(),
        ],
        ..LessonStep::default()
    };
    transcript.start_step(step).await;

    let failed_at = unix_millis();
    lab.cluster.fail(SimulatedFailureTarget::Node(old_coordinator.node), FAILURE_DURATION).await?;
    let survivors = nodes_except(&[old_coordinator.node]);
    let new_coordinator = lab.wait_for_coordinator(&survivors, Some(old_coordinator)).await?;
    explain_election(lab, transcript, new_coordinator).await?;
    // Use the winner's own event timestamp, since an external observer sees the election later.
    let events = lab.events().await;
    let election_event = events
        .iter()
        .find(|event| matches!(&event.what, NodeEventKind::Elected(result) if result.coordinator == new_coordinator));
    if let Some(event) = election_event {
        let failover_ms = event.at_unix_ms.saturating_sub(failed_at);
        transcript.observe(format!("elected {failover_ms} ms after node {} failed", old_coordinator.node));
    }
    transcript.pass(format!(
        "Node {} was coordinator in term {}. Nodes {} now report node {} in term {}.",
        old_coordinator.node,
        old_coordinator.term,
        format_list(&survivors),
        new_coordinator.node,
        new_coordinator.term
    ));
    Ok(new_coordinator)
}

async fn recover_failed_node(
    lab: &LessonCluster,
    transcript: &mut LessonTranscript,
    failed: NodeId,
    new_coordinator: ElectedCoordinator,
) -> Result<()> {
    let step = LessonStep {
        title: "Recover the failed node",
        description: format!(
            "Node {failed} starts responding again. It was the coordinator when it failed, but the other nodes are \
             now in a later term. A node that sees a later term adopts it and becomes a follower, so node {failed} \
             steps down and catches up on the entries it missed."
        ),
        expected_result: "the recovered node reports the same coordinator as the others",
        manual_commands: vec!["client status".to_owned()],
        ..LessonStep::default()
    };
    transcript.start_step(step).await;

    // The failed node ignores the network, so the command goes to its stdin.
    lab.local.inputs().end_failure(failed)?;
    let current = lab.wait_for_coordinator(&all_nodes(), ANY_TERM).await?;
    // Coordinators are ordered by their terms.
    ensure!(current >= new_coordinator, "node {} is coordinator in stale term {}", current.node, current.term);
    transcript
        .pass(format!("Node {failed} also reports node {} as coordinator in term {}.", current.node, current.term));
    Ok(())
}

async fn verify_one_coordinator_per_term(lab: &LessonCluster, transcript: &mut LessonTranscript) -> Result<()> {
    let step = LessonStep {
        title: "At most one coordinator per term",
        description: "Each node votes for at most one candidate per term. Any two majorities of the same five nodes \
             overlap in at least one node, which cannot have voted for both candidates. A term therefore has at \
             most one coordinator (Raft's Election Safety property). To check this, the lesson collects every \
             coordinator that each node has seen since it started."
            .to_owned(),
        expected_result: "no term has two coordinators",
        manual_commands: vec!["client events".to_owned()],
        ..LessonStep::default()
    };
    transcript.start_step(step).await;

    let mut coordinators_by_term: BTreeMap<Term, BTreeSet<NodeId>> = BTreeMap::new();
    let events = lab.events().await;
    for event in events {
        let coordinator = match event.what {
            NodeEventKind::Elected(result) => result.coordinator,
            NodeEventKind::CoordinatorKnown { coordinator } => coordinator,
            _ => continue,
        };
        coordinators_by_term.entry(coordinator.term).or_default().insert(coordinator.node);
    }
    for (term, nodes) in &coordinators_by_term {
        transcript.observe(format!("term {term}: node {}", format_list(nodes)));
    }
    ensure!(coordinators_by_term.values().all(|nodes| nodes.len() == 1), "a term had two coordinators");
    transcript.pass(format!("{} terms, each with exactly one coordinator.", coordinators_by_term.len()));
    Ok(())
}
