//! What the buttons do to a running cluster.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::network_faults::LinkFault;
use serde::{Deserialize, Serialize};

use super::frame::Frame;
use crate::{Cluster, FailTarget, LinkFaults};

/// How long a node fails.
const FAILURE: Duration = Duration::from_secs(10);
/// How much later the messages of a slow node arrive, and by how much that varies.
const DELAY_MS: u64 = 100;
const JITTER_MS: u64 = 20;

/// Kills a process, and says what becomes of it.
pub type Kill = Arc<dyn Fn(NodeId) -> BoxFuture<'static, Result<String, String>> + Send + Sync>;

/// Which buttons the page has.
#[derive(Clone, Default)]
pub enum Buttons {
    /// None: the page only shows.
    #[default]
    None,
    /// All buttons that work by asking the nodes; the one that kills a process only if this program can do that.
    All(Option<Kill>),
}

/// What a button does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum What {
    /// Ends the process of a node, as a power cut does.
    Kill,
    /// The node ignores everything for a while.
    Fail,
    /// No message passes between the node and the others.
    CutOff,
    /// The node's messages are late.
    Slow,
    /// Removes the faults of all links.
    Heal,
}

/// A button was pressed.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Press {
    pub what: What,
    /// The node that the button works on; none for `heal`, which works on all.
    #[serde(default)]
    pub node: Option<NodeId>,
    /// Whether the user has agreed to lose the majority.
    #[serde(default)]
    pub anyway: bool,
}

/// What came of pressing a button.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// The button has worked. The text says what was done.
    Done(String),
    /// Nothing is done yet: the page must first ask the user this question.
    Ask(String),
    /// The button has not worked. The text says why.
    Failed(String),
}

impl Buttons {
    /// The buttons that the page shows.
    pub fn names(&self) -> Vec<What> {
        match self {
            Buttons::None => Vec::new(),
            Buttons::All(kill) => {
                let others = [What::Fail, What::CutOff, What::Slow, What::Heal];
                kill.iter().map(|_| What::Kill).chain(others).collect()
            }
        }
    }

    /// Does what the button says. If that would cost the majority, asks the user first, unless the user has agreed already.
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

/// Cuts or slows the links of `node`, or heals all links if it is `None`. Tells this to all nodes that answer.
async fn links(cluster: &Cluster, node: Option<NodeId>, what: What) -> Result<(), String> {
    let reports = cluster.status().await;
    let statuses = reports.iter().filter_map(|report| report.result.as_ref().ok());
    // Nodes that stand by have no links.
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

    /// This test asks no node anything: at its only address nobody listens.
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
