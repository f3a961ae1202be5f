//! The runner's decisions and messages for nodes in given phases. No process is started.

use image_cloud_base::config::ConfiguredNode;
use tempfile::TempDir;

use super::NodeProcessPhase::{Backoff, Down, Ready, Starting, Stopping};
use super::*;
use crate::node_runner::find_free_addresses;
use crate::test_fixtures::{overview_of, status};

const HOUR: Duration = Duration::from_secs(3600);

/// Numbers the nodes from 1.
fn state_with(phases: &[NodeProcessPhase]) -> NodeRunnerState {
    let nodes = phases.iter().map(|&phase| SupervisedNode { phase, ..SupervisedNode::default() });
    NodeRunnerState { nodes: (1..).map(NodeId).zip(nodes).collect(), ..NodeRunnerState::default() }
}

/// Returns a runner for three configured nodes, whose binary does not exist.
fn runner_with(phases: &[NodeProcessPhase]) -> (TempDir, NodeRunner) {
    let root = tempfile::tempdir().unwrap();
    let node = |id| {
        let free = find_free_addresses().unwrap();
        ConfiguredNode { id: NodeId(id), http: free.http, peer: Some(free.peer) }
    };
    let nodes = (1..=3).map(node).collect();
    let binary = root.path().join("missing");
    let options = NodeRunnerConfig {
        config: ClusterConfig { data: root.path().to_owned(), nodes, ..ClusterConfig::default() },
        command: Box::new(move |_| Command::new(&binary)),
        restarts: true,
        log: CombinedNodeLog::new(std::io::sink()).unwrap(),
    };
    let runner = NodeRunner::new(options).unwrap();
    *runner.state() = state_with(phases);
    (root, runner)
}

fn describe(outcome: StartupOutcome) -> String {
    match outcome {
        StartupOutcome::Pending => "pending".to_owned(),
        StartupOutcome::Succeeded(line) => format!("succeeded: {line}"),
        StartupOutcome::Failed(line) => format!("failed: {line}"),
    }
}

#[test]
fn only_nodes_whose_backoff_has_elapsed_are_restarted() {
    let state = state_with(&[Backoff(now() + HOUR), Backoff(now()), Down, Backoff(now())]);
    assert_eq!(state.nodes_due_for_restart(), [NodeId(2), NodeId(4)]);
}

#[test]
fn runner_fails_if_any_node_has_failed_or_all_were_removed() {
    assert!(!state_with(&[]).has_any_failure());
    let mut state = state_with(&[Down, Backoff(now())]);
    state.nodes.get_mut(&NodeId(1)).unwrap().is_removed = true;
    assert!(!state.has_any_failure());
    state.nodes.get_mut(&NodeId(2)).unwrap().has_failed = true;
    assert!(state.has_any_failure());
    state.begin_stop(NodeId(2));
    assert!(!state.has_any_failure(), "a requested stop is not a failure");
    state.nodes.get_mut(&NodeId(2)).unwrap().is_removed = true;
    assert!(state.has_any_failure());
}

#[tokio::test]
async fn status_names_the_phase_of_each_node() {
    let (_root, runner) = runner_with(&[Ready, Starting, Backoff(now()), Stopping, Down, Down]);
    runner.state().nodes.get_mut(&NodeId(6)).unwrap().is_removed = true;
    let lines: Vec<String> = runner.status().iter().map(|(node, phase)| format!("{node} {phase}")).collect();
    let expected =
        ["1 ready", "2 not ready", "3 crashed, restarting", "4 stopping", "5 down", "6 removed from the cluster"];
    assert_eq!(lines, expected);
}

#[tokio::test]
async fn readiness_clears_the_failures_of_a_starting_node_only() {
    let (_root, runner) = runner_with(&[Starting, Stopping]);
    let mut crashed = SupervisedNode { has_failed: true, ..SupervisedNode::default() };
    let first_decision = crashed.restart_policy.on_exit(None);
    runner.state().nodes.insert(NodeId(1), crashed);
    runner.mark_ready(NodeId(1));
    runner.mark_ready(NodeId(2));
    assert_eq!([1, 2].map(|node| runner.phase(NodeId(node))), [Ready, Stopping]);
    let mut recovered = runner.state().nodes.remove(&NodeId(1)).unwrap();
    assert!(!recovered.has_failed);
    assert_eq!(recovered.restart_policy.on_exit(None), first_decision);
}

#[tokio::test]
async fn stop_affects_the_named_nodes_and_a_full_stop_prevents_starts() {
    let (_root, runner) = runner_with(&[Down, Backoff(now()), Backoff(now())]);
    let (progress, mut lines) = channel(8);
    assert!(runner.stop(Some(&[NodeId(1), NodeId(3)]), &progress).await);
    assert_eq!(lines.try_recv().unwrap(), "node 1 is already stopped");
    assert_eq!(lines.try_recv().unwrap(), "node 3 stopped");
    assert!(!runner.state().is_shutting_down);
    assert!(!runner.kill(NodeId(3), &progress).await);
    assert_eq!(lines.try_recv().unwrap(), "node 3 is not running under this runner");

    assert!(runner.stop(None, &progress).await);
    assert_eq!(lines.try_recv().unwrap(), "node 2 stopped");
    assert!(lines.try_recv().is_err());
    let error = runner.start_node(NodeId(2)).unwrap_err();
    assert!(error.starts_with("cannot start node 2: all nodes are shutting down"), "{error}");
}

#[tokio::test]
async fn start_succeeds_for_a_ready_or_removed_node() {
    let (_root, runner) = runner_with(&[Down, Ready, Down]);
    runner.state().nodes.get_mut(&NodeId(3)).unwrap().is_removed = true;
    let ready = format!("succeeded: node 2 ready on http://{} ", runner.options.config.nodes[1].http);
    for (node, expected) in [
        (1, "failed: node 1 failed to start"),
        (2, ready.as_str()),
        (3, "succeeded: node 3 was not started because it was removed"),
    ] {
        let outcome = describe(runner.startup_outcome(NodeId(node), None, false, Duration::ZERO));
        assert!(outcome.starts_with(expected), "{outcome}");
    }
}

#[tokio::test]
async fn start_fails_after_30_seconds_without_readiness() {
    let (_root, runner) = runner_with(&[Ready, Starting]);
    let overview = overview_of([status(1), status(2)]);
    let after =
        |seconds| describe(runner.startup_outcome(NodeId(2), Some(&overview), true, Duration::from_secs(seconds)));
    assert_eq!(after(29), "pending");
    let expected = "failed: node 2 is running but not ready after 30 s (coordinator: node 1 since term 9)";
    assert!(after(31).starts_with(expected), "{}", after(31));
}
