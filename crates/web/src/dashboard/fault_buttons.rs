//! Fault injection actions for the live page's buttons.
//!
//! A *link fault* cuts or delays the messages between two nodes. *Added load* makes a node look busier than it is.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use image_cloud_client::api::describe_command_error;
use image_cloud_client::{Cluster, NetworkLinkFaults, NodeStatusResult, SimulatedFailureTarget};
use image_cloud_protocol::id::{NodeId, NodeLoad};
use image_cloud_protocol::network_faults::NetworkLinkFault;
use image_cloud_protocol::units::format::format_list;
use serde::{Deserialize, Serialize};

use super::view_model::DashboardFrame;

/// The duration of a simulated node failure.
const FAILURE_DURATION: Duration = Duration::from_secs(10);
/// The latency and jitter added to a slow node's messages.
const DELAY_MS: u64 = 100;
const JITTER_MS: u64 = 20;
/// The load that each press adds. It lasts long enough for a coordinator to transfer leadership.
const LOAD_STEP: NodeLoad = NodeLoad::from_hundredths(500);
const LOAD_DURATION: Duration = Duration::from_secs(120);

/// A callback that kills a node's process and returns a status message.
pub type KillNodeFn = Arc<dyn Fn(NodeId) -> BoxFuture<'static, Result<String, String>> + Send + Sync>;

/// The set of buttons on the page.
#[derive(Clone, Default)]
pub enum DashboardButtonSet {
    /// No buttons: the page is read-only.
    #[default]
    None,
    /// All API-based buttons, plus the kill button if a callback is provided.
    All(Option<KillNodeFn>),
}

/// The fault that a button injects or clears.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ButtonAction {
    /// Kills a node's process, simulating a crash.
    Kill,
    /// Makes a node temporarily drop all messages.
    Fail,
    /// Partitions a node from the others.
    CutOff,
    /// Delays a node's messages.
    Slow,
    /// Clears all link faults and added load.
    Heal,
    /// Temporarily raises a node's load.
    AddLoad,
}

/// A button press sent by the page.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FaultButtonPress {
    pub what: ButtonAction,
    /// The target node. `None` for `heal`, which applies to all nodes.
    #[serde(default)]
    pub node: Option<NodeId>,
    /// Whether the user has confirmed an action that loses quorum.
    #[serde(default)]
    pub anyway: bool,
}

/// The result of a button press.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum FaultButtonOutcome {
    /// The action succeeded, with a description.
    Done(String),
    /// The action needs confirmation, with the prompt to display.
    Ask(String),
    /// The action failed, with the reason.
    Failed(String),
}

impl DashboardButtonSet {
    /// The actions that the page offers.
    pub(crate) fn actions(&self) -> Vec<ButtonAction> {
        let DashboardButtonSet::All(kill) = self else { return Vec::new() };
        let mut actions = Vec::new();
        if kill.is_some() {
            actions.push(ButtonAction::Kill);
        }
        actions.extend([
            ButtonAction::Fail,
            ButtonAction::CutOff,
            ButtonAction::Slow,
            ButtonAction::AddLoad,
            ButtonAction::Heal,
        ]);
        actions
    }

    /// Performs the action. Requests confirmation first if it would lose quorum and has not been confirmed.
    /// `last_frame` is the latest snapshot of the cluster, which shows the nodes that the quorum depends on.
    pub async fn press(
        &self,
        press: FaultButtonPress,
        cluster: &Cluster,
        last_frame: Option<&DashboardFrame>,
    ) -> FaultButtonOutcome {
        let DashboardButtonSet::All(kill) = self else {
            return FaultButtonOutcome::Failed(
                "this page is read-only; hint: run `client dashboard --control` to enable the buttons".to_owned(),
            );
        };
        let FaultButtonPress { what: action, node, anyway: is_confirmed } = press;
        if action == ButtonAction::Heal {
            return heal(cluster).await;
        }
        let Some(node) = node else { return FaultButtonOutcome::Failed("no node was specified".to_owned()) };

        let disables_node = matches!(action, ButtonAction::Kill | ButtonAction::Fail | ButtonAction::CutOff);
        let loses_quorum = disables_node && last_frame.is_some_and(|last_frame| last_frame.depends_on(node));
        if loses_quorum && !is_confirmed {
            return FaultButtonOutcome::Ask(format!(
                "Without node {node}, the cluster will lose quorum and will not accept writes until the node is back \
                 online."
            ));
        }

        match action {
            ButtonAction::Kill => {
                let Some(kill) = kill else {
                    return FaultButtonOutcome::Failed("these nodes are not managed by a local runner".to_owned());
                };
                match kill(node).await {
                    Ok(message) => FaultButtonOutcome::Done(message),
                    Err(reason) => FaultButtonOutcome::Failed(reason),
                }
            }
            ButtonAction::Fail => simulate_failure(cluster, node).await,
            ButtonAction::CutOff => {
                let result = apply_link_faults(cluster, NetworkChange::Partition(node)).await;
                link_outcome(result, format!("node {node} is partitioned until you heal the network"))
            }
            ButtonAction::Slow => {
                let result = apply_link_faults(cluster, NetworkChange::Slow(node)).await;
                let message =
                    format!("messages to and from node {node} are delayed by {DELAY_MS} ms until you heal the network");
                link_outcome(result, message)
            }
            ButtonAction::AddLoad => add_load(cluster, node).await,
            ButtonAction::Heal => unreachable!("healing needs no node and is handled above"),
        }
    }
}

async fn simulate_failure(cluster: &Cluster, node: NodeId) -> FaultButtonOutcome {
    if let Err(error) = cluster.fail(SimulatedFailureTarget::Node(node), FAILURE_DURATION).await {
        return FaultButtonOutcome::Failed(describe_command_error(&error));
    }
    FaultButtonOutcome::Done(format!("node {node} is simulating a failure for {} s", FAILURE_DURATION.as_secs()))
}

type UnreachableNodeNames = Vec<String>;

/// Converts the result of [`apply_link_faults`] to an outcome. Appends the nodes that did not respond to `message`.
fn link_outcome(result: Result<UnreachableNodeNames, String>, message: String) -> FaultButtonOutcome {
    match result {
        Ok(unreachable_nodes) if unreachable_nodes.is_empty() => FaultButtonOutcome::Done(message),
        Ok(unreachable_nodes) => FaultButtonOutcome::Done(format!(
            "{message}; its links to {}, which did not respond, are unchanged",
            format_list(&unreachable_nodes)
        )),
        Err(error) => FaultButtonOutcome::Failed(error),
    }
}

/// Clears the link faults and added load of all reachable nodes. Reports a failure if any node is unreachable, because
/// that node may only be simulating a failure, and would then still have its link faults when it returns.
async fn heal(cluster: &Cluster) -> FaultButtonOutcome {
    let (links_result, loads_result) =
        futures::join!(apply_link_faults(cluster, NetworkChange::Heal), clear_added_load(cluster));
    let unreachable_nodes = match links_result {
        Ok(unreachable_nodes) => unreachable_nodes,
        Err(reason) => return FaultButtonOutcome::Failed(reason),
    };
    if let Err(reason) = loads_result {
        return FaultButtonOutcome::Failed(reason);
    }
    if unreachable_nodes.is_empty() {
        return FaultButtonOutcome::Done("cleared all link faults and added load".to_owned());
    }
    FaultButtonOutcome::Failed(format!(
        "{} did not respond, so only the other nodes were healed. Press Heal again when all nodes are back",
        format_list(&unreachable_nodes)
    ))
}

/// Returns the added load of each reachable node that has some.
async fn added_loads(cluster: &Cluster) -> BTreeMap<NodeId, NodeLoad> {
    let mut loads = BTreeMap::new();
    for report in cluster.status().await {
        if let Ok(status) = report.result
            && let Some(added) = status.added_load
        {
            loads.insert(status.node, added.load);
        }
    }
    loads
}

/// Raises a node's added load by one step, and restarts its expiry.
async fn add_load(cluster: &Cluster, node: NodeId) -> FaultButtonOutcome {
    let current = added_loads(cluster).await.get(&node).copied().unwrap_or_default();
    let load = NodeLoad::from_hundredths(current.hundredths().saturating_add(LOAD_STEP.hundredths()));
    if let Err(error) = cluster.add_load(SimulatedFailureTarget::Node(node), load, LOAD_DURATION).await {
        return FaultButtonOutcome::Failed(describe_command_error(&error));
    }
    FaultButtonOutcome::Done(format!("node {node} has {load} added load for {} s", LOAD_DURATION.as_secs()))
}

async fn clear_added_load(cluster: &Cluster) -> Result<(), String> {
    let nodes = added_loads(cluster).await.into_keys();
    let results = join_all(nodes.map(|node| cluster.clear_load(SimulatedFailureTarget::Node(node)))).await;
    for result in results {
        result.map_err(|error| describe_command_error(&error))?;
    }
    Ok(())
}

/// A change to the network links between the nodes.
#[derive(Clone, Copy)]
enum NetworkChange {
    /// Cuts all links of a node.
    Partition(NodeId),
    /// Delays the messages on all links of a node.
    Slow(NodeId),
    /// Clears the faults of every link.
    Heal,
}

/// Applies `change` on every reachable node, and returns the names of the unreachable nodes.
async fn apply_link_faults(cluster: &Cluster, change: NetworkChange) -> Result<UnreachableNodeNames, String> {
    let reports = cluster.status().await;
    let statuses = reports.iter().filter_map(|report| report.result.as_ref().ok());
    // Standby nodes have no network links.
    let nodes: Vec<NodeId> = statuses.filter(|status| !status.stands_by).map(|status| status.node).collect();
    if nodes.is_empty() {
        return Err(cluster.unavailable_error().to_string());
    }

    // `set_faults` replaces all of a node's faults, so start from the current ones.
    let mut faults = NetworkLinkFaults::from_reports(&reports);
    match change {
        NetworkChange::Partition(node) => {
            for (from, to) in links_of(node, &nodes)? {
                faults.cut(from, to);
            }
        }
        NetworkChange::Slow(node) => {
            for (from, to) in links_of(node, &nodes)? {
                let delay = NetworkLinkFault { delay_ms: DELAY_MS, jitter_ms: JITTER_MS, ..NetworkLinkFault::none(to) };
                faults.slow(from, to, delay);
            }
        }
        NetworkChange::Heal => faults = NetworkLinkFaults::default(),
    }

    let send_faults = async |node: &NodeId| cluster.set_faults(*node, &faults.for_node(*node)).await;
    let results = join_all(nodes.iter().map(send_faults)).await;
    let mut errors = Vec::new();
    for (node, result) in nodes.iter().zip(results) {
        if let Err(error) = result {
            errors.push(format!("node {node}: {}", describe_command_error(&error)));
        }
    }
    if !errors.is_empty() {
        return Err(format!("failed to update some nodes: {}", errors.join("; ")));
    }
    Ok(reports.iter().filter(|report| report.result.is_err()).map(node_name).collect())
}

/// Returns the links between `node` and the other `nodes` in both directions, as `(from, to)`.
fn links_of(node: NodeId, nodes: &[NodeId]) -> Result<Vec<(NodeId, NodeId)>, String> {
    if !nodes.contains(&node) {
        return Err(format!("node {node} is unreachable or on standby"));
    }
    let peers = nodes.iter().copied().filter(|peer| *peer != node);
    Ok(peers.flat_map(|peer| [(node, peer), (peer, node)]).collect())
}

fn node_name(report: &NodeStatusResult) -> String {
    match report.node {
        Some(node) => format!("node {node}"),
        None => format!("the node at {}", report.address),
    }
}

#[cfg(test)]
mod tests {
    use image_cloud_client::ClientSettings;

    use super::*;

    /// No requests are sent, so the address does not need a listener.
    #[tokio::test]
    async fn losing_quorum_requires_confirmation() {
        let cluster = Cluster::new(ClientSettings::new(vec!["127.0.0.1:1".parse().unwrap()], 1)).unwrap();
        let kill: KillNodeFn = Arc::new(|node| Box::pin(async move { Ok(format!("node {node} is killed")) }));
        let writes = super::super::view_model::ServiceAvailability { works: true, ..Default::default() };
        let frame =
            DashboardFrame { writes, agreeing: [NodeId(1), NodeId(2)].into(), needed: 2, ..DashboardFrame::default() };
        let press = |confirmed| FaultButtonPress { what: ButtonAction::Kill, node: Some(NodeId(1)), anyway: confirmed };
        let buttons = DashboardButtonSet::All(Some(kill));
        assert!(matches!(buttons.press(press(false), &cluster, Some(&frame)).await, FaultButtonOutcome::Ask(_)));
        let expected = FaultButtonOutcome::Done("node 1 is killed".to_owned());
        assert_eq!(buttons.press(press(true), &cluster, Some(&frame)).await, expected);
        for buttons_without_kill in [DashboardButtonSet::None, DashboardButtonSet::All(None)] {
            assert!(matches!(
                buttons_without_kill.press(press(true), &cluster, None).await,
                FaultButtonOutcome::Failed(_)
            ));
            assert!(!buttons_without_kill.actions().contains(&ButtonAction::Kill));
        }
        let add_load = FaultButtonPress { what: ButtonAction::AddLoad, ..press(true) };
        let outcome = DashboardButtonSet::None.press(add_load, &cluster, None).await;
        assert!(matches!(outcome, FaultButtonOutcome::Failed(reason) if reason.contains("read-only")));
    }
}
