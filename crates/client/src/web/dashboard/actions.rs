//! Fault injection actions for the live page's buttons.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::network_faults::LinkFault;
use serde::{Deserialize, Serialize};

use super::frame::Frame;
use crate::{Cluster, FailTarget, LinkFaults};

/// The duration of a simulated node failure.
const FAILURE: Duration = Duration::from_secs(10);
/// The latency and jitter added to a slow node's messages.
const DELAY_MS: u64 = 100;
const JITTER_MS: u64 = 20;

/// A callback that kills a node's process and returns a status message.
pub type Kill = Arc<dyn Fn(NodeId) -> BoxFuture<'static, Result<String, String>> + Send + Sync>;

/// The set of buttons on the page.
#[derive(Clone, Default)]
pub enum Buttons {
    /// No buttons: the page is read-only.
    #[default]
    None,
    /// All API-based buttons, plus the kill button if a callback is provided.
    All(Option<Kill>),
}

/// The fault that a button injects or clears.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum What {
    /// Kills a node's process, simulating a power failure.
    Kill,
    /// Makes a node temporarily drop all messages.
    Fail,
    /// Partitions a node from the others.
    CutOff,
    /// Delays a node's messages.
    Slow,
    /// Clears all link faults.
    Heal,
}

/// A button press sent by the page.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Press {
    pub what: What,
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
pub enum Outcome {
    /// The action succeeded, with a description.
    Done(String),
    /// The action needs confirmation, with the prompt to display.
    Ask(String),
    /// The action failed, with the reason.
    Failed(String),
}

impl Buttons {
    /// The actions that the page offers.
    pub fn names(&self) -> Vec<What> {
        match self {
            Buttons::None => Vec::new(),
            Buttons::All(kill) => {
                let others = [What::Fail, What::CutOff, What::Slow, What::Heal];
                kill.iter().map(|_| What::Kill).chain(others).collect()
            }
        }
    }

    /// Performs the action. Requests confirmation first if it would lose quorum and has not been confirmed.
    pub async fn press(&self, press: Press, cluster: &Cluster, last: Option<&Frame>) -> Outcome {
        let Buttons::All(kill) = self else {
            return Outcome::Failed("this page only shows: `client dashboard --control` has buttons".to_owned());
        };
        if press.what == What::Heal {
            return outcome(links(cluster, None, press.what).await, "all links work again");
        }
        let Some(node) = press.node else { return Outcome::Failed("for which node?".to_owned()) };
        let costs_majority = press.what != What::Slow && last.is_some_and(|last| last.depends_on(node));
        if costs_majority && !press.anyway {
            return Outcome::Ask(format!(
                "Without node {node} there is no majority: nothing can be written until it is back."
            ));
        }
        match (press.what, kill) {
            (What::Kill, Some(kill)) => kill(node).await.map_or_else(Outcome::Failed, Outcome::Done),
            (What::Kill, None) => Outcome::Failed("no runner here has the processes of these nodes".to_owned()),
            (What::Fail, _) => {
                let failed = cluster.fail(FailTarget::Node(node), FAILURE).await.map_err(|error| error.to_string());
                outcome(failed.map(|_| ()), &format!("node {node} ignores everything for {} s", FAILURE.as_secs()))
            }
            (What::CutOff, _) => {
                outcome(links(cluster, Some(node), press.what).await, &format!("node {node} is cut off until you heal"))
            }
            (What::Slow | What::Heal, _) => {
                let done = format!("what node {node} sends and gets is {DELAY_MS} ms late until you heal");
                outcome(links(cluster, Some(node), press.what).await, &done)
            }
        }
    }
}

fn outcome(result: Result<(), String>, done: &str) -> Outcome {
    result.map_or_else(Outcome::Failed, |()| Outcome::Done(done.to_owned()))
}

/// Cuts or slows the network links of `node`, or heals all links if it is `None`. Sends the faults to every reachable
/// node.
async fn links(cluster: &Cluster, node: Option<NodeId>, what: What) -> Result<(), String> {
    let reports = cluster.status().await;
    let statuses = reports.iter().filter_map(|report| report.result.as_ref().ok());
    // Standby nodes have no network links.
    let nodes: Vec<NodeId> = statuses.filter(|status| !status.stands_by).map(|status| status.node).collect();
    if nodes.is_empty() {
        return Err(cluster.nobody_answers().to_string());
    }
    let mut faults = if node.is_some() { LinkFaults::standing(&reports) } else { LinkFaults::default() };
    if let Some(node) = node {
        if !nodes.contains(&node) {
            return Err(format!("node {node} does not take part"));
        }
        for peer in nodes.iter().copied().filter(|peer| *peer != node) {
            for (from, to) in [(node, peer), (peer, node)] {
                let late = LinkFault { delay_ms: DELAY_MS, jitter_ms: JITTER_MS, ..LinkFault::none(to) };
                if what == What::Slow { faults.slow(from, to, late) } else { faults.cut(from, to) }
            }
        }
    }
    let tell = async |node: &NodeId| {
        let told = cluster.set_faults(*node, &faults.of(*node)).await;
        told.err().map(|error| format!("node {node}: {error}"))
    };
    let untold: Vec<String> = join_all(nodes.iter().map(tell)).await.into_iter().flatten().collect();
    if untold.is_empty() { Ok(()) } else { Err(format!("not every node could be told: {}", untold.join("; "))) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ClientSettings;

    /// No requests are sent, so the address does not need a listener.
    #[tokio::test]
    async fn the_user_is_asked_before_a_button_costs_the_majority() {
        let cluster = Cluster::new(ClientSettings::new(vec!["127.0.0.1:1".parse().unwrap()], 1)).unwrap();
        let killed: Kill = Arc::new(|node| Box::pin(async move { Ok(format!("node {node} is killed")) }));
        let verdict = super::super::frame::Verdict { works: true, ..Default::default() };
        let frame = Frame { writes: verdict, agreeing: [NodeId(1), NodeId(2)].into(), needed: 2, ..Frame::default() };
        let press = |anyway| Press { what: What::Kill, node: Some(NodeId(1)), anyway };
        let buttons = Buttons::All(Some(killed));
        assert!(matches!(buttons.press(press(false), &cluster, Some(&frame)).await, Outcome::Ask(_)));
        let done = Outcome::Done("node 1 is killed".to_owned());
        assert_eq!(buttons.press(press(true), &cluster, Some(&frame)).await, done);
        for without in [Buttons::None, Buttons::All(None)] {
            assert!(matches!(without.press(press(true), &cluster, None).await, Outcome::Failed(_)));
            assert!(!without.names().contains(&What::Kill));
        }
    }
}
