//! The commands of election scripts, which `tests/elections/README.md` describes. Random runs consist of the same
//! commands.

pub(crate) mod trace;

use std::sync::Arc;
use std::time::Duration;

use crate::runtime::SimRuntime;
use image_cloud_base::cli::variants;
use image_cloud_base::config::ElectionStrategyName;
use image_cloud_core::election::{ElectionRule, ElectionStrategy};
use image_cloud_core::failure_injection::FailureInjectorInput;
use image_cloud_node::actor::node_core::NodeCore;
use image_cloud_node::raft::RaftCommand;
use image_cloud_protocol::cluster_version::ClusterVersion;
use image_cloud_protocol::election::CampaignKind;
use image_cloud_protocol::message_summary::{describe_leadership, describe_log};
use image_cloud_protocol::status::NodeState;
use openraft::AsyncRuntime;

use self::trace::{Trace, describe_election};
use crate::disk::FsyncMode;
use crate::node_cluster::{EffectObserver, SimCluster};
use crate::raft_cluster::{MAX_NODES, NODES, SimWorld};

pub const SEED: u64 = 1;

/// The time for a new cluster to elect a coordinator and for all nodes to become Active.
const STARTUP_TIME: Duration = Duration::from_millis(300);

/// A simulated cluster that executes script commands.
pub struct ScriptedNodes {
    pub(crate) cluster: SimCluster,
    pub(crate) trace: Arc<Trace>,
}

impl Default for ScriptedNodes {
    fn default() -> ScriptedNodes {
        ScriptedNodes::with_size(NODES)
    }
}

impl ScriptedNodes {
    fn with_size(size: usize) -> ScriptedNodes {
        let trace = Arc::new(Trace::default());
        let world = SimWorld::with_size(size, SEED, FsyncMode::Durable).with_network(trace.clone());
        let effect_trace = trace.clone();
        let observer: EffectObserver = Arc::new(move |_, index, effect| effect_trace.record(index, effect));
        let disabled_rules = Vec::new();
        let cluster = SimCluster::new(world, disabled_rules, Some(observer));
        ScriptedNodes { cluster, trace }
    }

    /// Executes one line, and returns its output.
    pub async fn execute(&mut self, line: &str) -> Vec<String> {
        let words: Vec<&str> = line.split_whitespace().collect();
        let cluster = &mut self.cluster;
        let trace = &self.trace;
        let world = cluster.world.clone();
        match words[..] {
            // Configuration.
            ["nodes", count] => *self = ScriptedNodes::with_size(count.parse().unwrap()),
            ["disable", ref rules @ ..] => {
                cluster.configure(|settings| {
                    let disabled_rules = rules.iter().copied().map(parse_rule).collect();
                    settings.disabled_rules = disabled_rules;
                });
            }
            ["strategy", name] => cluster.configure(|settings| settings.strategy = parse_strategy(name)),
            ["hold", hold, "cooldown", cooldown] => cluster.configure(|settings| {
                settings.transfer_hold = parse_duration(hold);
                settings.transfer_cooldown = parse_duration(cooldown);
            }),

            // Processes and membership.
            ["cluster", ref loads @ ..] => return self.start_cluster(loads).await,
            ["load", ref loads @ ..] => self.set_loads(loads),
            ["start", ref nodes @ ..] => {
                for index in parse_nodes(nodes) {
                    trace.set_running(index, true);
                    cluster.start(index).await;
                }
            }
            [action @ ("kill" | "power-off" | "wipe"), ref nodes @ ..] => {
                for index in parse_nodes(nodes) {
                    trace.set_running(index, false);
                    match action {
                        "kill" => cluster.kill(index),
                        "wipe" => cluster.wipe(index),
                        _ => cluster.power_off(index),
                    }
                }
            }
            ["add", node] => {
                trace.set_running(parse_node(node), true);
                cluster.add(parse_node(node)).await;
            }
            ["remove", node] => cluster.remove(parse_node(node)),
            ["remove", first, second] => cluster.remove_jointly(&[parse_node(first), parse_node(second)]),
            [action @ ("pause" | "resume"), node] => cluster.set_paused(parse_node(node), action == "pause"),
            ["recover", node] => cluster.step(parse_node(node), FailureInjectorInput::End),
            ["fail", node, time] => {
                cluster.step(parse_node(node), FailureInjectorInput::Command(parse_duration(time)));
            }
            ["stop", node] => cluster.stop(parse_node(node), "shutdown"),

            // Raft and its disk.
            ["upgrade", node] => {
                if let Some((group, _)) = world.running_group(parse_node(node)) {
                    SimRuntime::spawn(
                        async move { group.propose(RaftCommand::SetVersion(ClusterVersion::NEWEST)).await },
                    );
                }
            }
            ["write", node] => {
                let command_number = 0;
                world.propose(parse_node(node), command_number);
            }
            ["disk", node, speed] => {
                let disk = world.disk(parse_node(node));
                let latency = match speed {
                    "fast" | "stalled" => None,
                    time => Some(parse_duration(time)),
                };
                disk.set_stalled(speed == "stalled");
                disk.set_sync_latency(latency.map(|latency| latency..=latency));
            }
            ["campaign", node] => {
                let failed_leader = None;
                world.campaign(parse_node(node), CampaignKind::PreVote, failed_leader);
            }
            ["campaign", node, "against-leader-of", witness] => {
                // The node acts as if a quorum had confirmed the failure of the leader that `witness` follows.
                let candidate = parse_node(node);
                let failed_leader = world.known_leadership(parse_node(witness));
                world.campaign(candidate, CampaignKind::AgreedDeath, failed_leader);
            }
            ["transfer", from, "->", to] => world.transfer_leadership(parse_node(from), world.member(parse_node(to))),

            // Network faults.
            ["partition", node] => {
                let block_inbound = true;
                world.isolate(parse_node(node), block_inbound);
            }
            ["cut", ref links @ ..] => {
                for (from, to) in parse_links(links) {
                    world.cut_one_way(from, to);
                }
            }
            ["slow", ref links @ .., time] => {
                for (from, to) in parse_links(links) {
                    world.set_delay(from, to, parse_duration(time));
                }
            }
            ["lose", ref links @ .., percent] => {
                let rate = percent.trim_end_matches('%').parse::<f64>().unwrap() / 100.0;
                for (from, to) in parse_links(links) {
                    world.set_loss_rate(from, to, rate);
                }
            }
            ["drop", kind, from, "->", to] => trace.drop_messages(kind, parse_node(from), parse_node(to)),
            ["delay", kind, from, "->", to, time] => {
                trace.delay_messages(kind, parse_node(from), parse_node(to), parse_duration(time));
            }
            ["heal"] => {
                world.heal_network();
                trace.clear_faults();
            }
            ["heal", ref nodes @ ..] => world.heal_links(&parse_nodes(nodes)),

            // Time and output.
            ["messages", state @ ("on" | "off")] => trace.show_messages(state == "on"),
            ["wait", time] => {
                SimRuntime::sleep(parse_duration(time)).await;
                world.check().unwrap();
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
            let jitter = 0.0;
            self.cluster.set_load(parse_node(node), load.parse().unwrap(), jitter);
        }
    }

    /// Starts all nodes, and waits for the first election. The trace and its clock then start afresh.
    async fn start_cluster(&self, loads: &[&str]) -> Vec<String> {
        self.set_loads(loads);
        for index in 0..self.cluster.world.size {
            self.trace.set_running(index, true);
            self.cluster.start(index).await;
        }
        SimRuntime::sleep(STARTUP_TIME).await;
        let is_active = |index| self.cluster.inspect(index, |core| core.lifecycle.state()) == Some(NodeState::Active);
        assert!(
            (0..self.cluster.world.size).all(is_active),
            "the cluster did not start: {:#?}",
            self.trace.take_lines()
        );
        self.trace.restart_clock();
        self.status()
    }

    fn status(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for index in self.cluster.world.slots().filter(|index| self.cluster.should_run(*index)) {
            let line = self.cluster.inspect(index, |core| describe_node(index, core));
            lines.push(line.unwrap_or_else(|| format!("n{} down", index + 1)));
        }
        lines
    }
}

/// Parses a node name such as `n1` into its index, which starts at 0.
fn parse_node(word: &str) -> usize {
    let number = word.strip_prefix('n').and_then(|number| number.parse::<usize>().ok());
    match number {
        Some(number @ 1..=MAX_NODES) => number - 1,
        _ => panic!("expected n1 to n7, found {word}"),
    }
}

fn parse_nodes(words: &[&str]) -> Vec<usize> {
    words.iter().copied().map(parse_node).collect()
}

/// Parses `n1 -> n2 n3` or `n1 <-> n2 n3` into (sender, receiver) pairs.
fn parse_links(words: &[&str]) -> Vec<(usize, usize)> {
    let [first, arrow @ ("->" | "<-" | "<->"), others @ ..] = words else {
        panic!("expected links such as n1 -> n2, found {words:?}")
    };
    let node = parse_node(first);
    let mut links = Vec::new();
    for other in parse_nodes(others) {
        if arrow.ends_with('>') {
            links.push((node, other));
        }
        if arrow.starts_with('<') {
            links.push((other, node));
        }
    }
    links
}

fn parse_duration(word: &str) -> Duration {
    if let Some(number) = word.strip_suffix("ms")
        && let Ok(millis) = number.parse()
    {
        return Duration::from_millis(millis);
    }
    if let Some(number) = word.strip_suffix('s')
        && let Ok(seconds) = number.parse()
    {
        return Duration::from_secs(seconds);
    }
    panic!("expected a duration such as 20ms or 3s, found {word}")
}

fn parse_rule(word: &str) -> ElectionRule {
    match word {
        "frozen-loads" => ElectionRule::FreezeLoads,
        "voting" => ElectionRule::AnnounceConfirmed,
        _ => panic!("expected frozen-loads or voting, found {word}"),
    }
}

/// Scripts can use every strategy. Random runs draw theirs in `random_faults/faults.rs`.
fn parse_strategy(word: &str) -> ElectionStrategy {
    match variants::parse(word) {
        Some(ElectionStrategyName::Bully) => ElectionStrategy::Bully,
        Some(ElectionStrategyName::Raft) => ElectionStrategy::Raft,
        None => panic!("expected {}, found {word}", variants::format_choices::<ElectionStrategyName>()),
    }
}

fn describe_node(index: usize, core: &NodeCore) -> String {
    let coordinator = core.election.coordinator().map_or("none".to_owned(), describe_leadership);
    let state = core.lifecycle.state();
    let log = describe_log(core.raft.last_log);
    format!("n{} {state:?}, {log}, coordinator {coordinator}", index + 1)
}
