//! Executes the commands of a script.

use std::sync::Arc;
use std::time::Duration;

use image_cloud_base::protocol::status::NodeState;
use image_cloud_core::election::ElectionRule;
use image_cloud_core::failure_injection::FailureInjectorInput;
use image_cloud_core::node_lifecycle::NodeRecoveryInput;
use image_cloud_node::actor::node_core::NodeCore;
use openraft::AsyncRuntime;
use openraft_rt_sim::SimRuntime;
use sim::disk::FsyncMode;
use sim::node_cluster::SimCluster;
use sim::raft_cluster::{NODES, SimWorld};

use super::trace::{Trace, describe_election, describe_leadership, describe_log};

pub const SEED: u64 = 1;

pub struct ScriptedNodes {
    cluster: SimCluster,
    trace: Arc<Trace>,
}

fn parse_node(word: &str) -> usize {
    let index = ["n1", "n2", "n3"].iter().position(|name| *name == word);
    index.unwrap_or_else(|| panic!("expected n1, n2 or n3, found {word}"))
}

fn parse_duration(word: &str) -> Duration {
    let millis = word.strip_suffix("ms").and_then(|number| number.parse().ok()).map(Duration::from_millis);
    let seconds = || word.strip_suffix('s')?.parse().ok().map(Duration::from_secs);
    millis.or_else(seconds).unwrap_or_else(|| panic!("expected a duration such as 20ms or 3s, found {word}"))
}

fn parse_rule(word: &str) -> ElectionRule {
    match word {
        "frozen-loads" => ElectionRule::FreezeLoads,
        "voting" => ElectionRule::AnnounceConfirmed,
        _ => panic!("expected frozen-loads or voting, found {word}"),
    }
}

impl ScriptedNodes {
    pub fn new() -> ScriptedNodes {
        ScriptedNodes::without(Vec::new())
    }

    fn without(rules: Vec<ElectionRule>) -> ScriptedNodes {
        let trace = Arc::new(Trace::default());
        let (world, observer) = (SimWorld::new(SEED, FsyncMode::Durable).with_network(trace.clone()), trace.clone());
        let cluster =
            SimCluster::new(world, rules, Some(Arc::new(move |_, index, effect| observer.record(index, effect))));
        ScriptedNodes { cluster, trace }
    }

    /// Executes one line, and returns its output.
    pub async fn execute(&mut self, line: &str) -> Vec<String> {
        let (cluster, trace) = (self.cluster.clone(), self.trace.clone());
        match line.split_whitespace().collect::<Vec<_>>()[..] {
            ["disable", ref rules @ ..] => {
                *self = ScriptedNodes::without(rules.iter().copied().map(parse_rule).collect());
            }
            ["cluster", ref loads @ ..] => return self.start_cluster(loads).await,
            ["load", ref loads @ ..] => self.set_loads(loads),
            ["start", ref nodes @ ..] => {
                for index in nodes.iter().copied().map(parse_node) {
                    trace.set_running(index, true);
                    cluster.start(index).await;
                }
            }
            ["kill", ref nodes @ ..] => nodes.iter().copied().map(parse_node).for_each(|index| {
                trace.set_running(index, false);
                cluster.kill(index);
            }),
            [action @ ("pause" | "resume"), node] => cluster.set_paused(parse_node(node), action == "pause"),
            ["fail", node, time] => {
                cluster.send_input(parse_node(node), FailureInjectorInput::Command(parse_duration(time)));
            }
            ["stop", node] => {
                cluster.send_input(parse_node(node), NodeRecoveryInput::Stop { why: "shutdown".to_owned() });
            }
            ["write", node] => cluster.world.propose(parse_node(node), 0),
            ["disk", node, time] => {
                let latency = parse_duration(time);
                cluster.world.disk(parse_node(node)).set_sync_latency(Some(latency..=latency));
            }
            ["partition", node] => cluster.world.isolate(parse_node(node), true),
            ["cut", from, "->", to] => cluster.world.cut_one_way(parse_node(from), parse_node(to)),
            ["drop", kind, from, "->", to] => trace.add_fault(kind, parse_node(from), parse_node(to), None),
            ["delay", kind, from, "->", to, time] => {
                trace.add_fault(kind, parse_node(from), parse_node(to), Some(parse_duration(time)));
            }
            ["heal"] => {
                cluster.world.heal_network();
                trace.clear_faults();
            }
            ["messages", state @ ("on" | "off")] => trace.show_messages(state == "on"),
            ["wait", time] => {
                SimRuntime::sleep(parse_duration(time)).await;
                cluster.world.check().unwrap();
                return trace.take_lines();
            }
            ["status"] => return self.status(),
            ["history"] => return cluster.check_election_history().unwrap().iter().map(describe_election).collect(),
            _ => panic!("unknown command \"{line}\"; hint: see tests/elections/README.md"),
        }
        Vec::new()
    }

    fn set_loads(&self, loads: &[&str]) {
        for word in loads {
            let (node, load) = word.split_once('=').unwrap_or_else(|| panic!("expected NODE=LOAD, found {word}"));
            self.cluster.set_load(parse_node(node), load.parse().unwrap(), 0.0);
        }
    }

    /// Starts all nodes, skips the first election, and restarts the script's clock.
    async fn start_cluster(&self, loads: &[&str]) -> Vec<String> {
        self.set_loads(loads);
        for index in 0..NODES {
            self.trace.set_running(index, true);
            self.cluster.start(index).await;
        }
        SimRuntime::sleep(Duration::from_millis(300)).await;
        let is_active = |index| self.cluster.inspect(index, |core| core.recovery.state()) == Some(NodeState::Active);
        assert!((0..NODES).all(is_active), "the cluster did not start: {:#?}", self.trace.take_lines());
        self.trace.restart_clock();
        self.status()
    }

    fn status(&self) -> Vec<String> {
        let describe = |index: usize, core: &NodeCore| {
            let coordinator = core.election.coordinator().map_or("none".to_owned(), describe_leadership);
            let (state, log) = (core.recovery.state(), describe_log(core.raft.last_log));
            format!("n{} {state:?}, {log}, coordinator {coordinator}", index + 1)
        };
        let line = |index| self.cluster.inspect(index, |core| describe(index, core));
        (0..NODES).map(|index| line(index).unwrap_or_else(|| format!("n{} down", index + 1))).collect()
    }
}
