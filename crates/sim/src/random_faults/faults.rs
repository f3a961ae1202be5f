//! Draws a run's configuration and its faults, as script commands.
//!
//! The order of the random draws determines what a seed does. A value that is repeated in a list is more likely.

use std::collections::BTreeSet;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;

use crate::node_cluster::SimCluster;
use crate::raft_cluster::{SimWorld, index_of};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FaultKind {
    Crash,
    PowerLoss,
    /// Begins a graceful shutdown.
    Stop,
    Pause,
    /// The process keeps running, but neither sends nor receives for a while.
    SimulatedFailure,
    OneWayCut,
    TwoWayCut,
    Delay,
    Loss,
    SlowDisk,
    Load,
    Membership,
    /// Kills a node and empties its disk.
    Wipe,
    /// Forces a campaign or a leadership transfer. Raft must stay safe even if the nodes wrongly agree that the leader
    /// has failed.
    Campaign,
}

const FAULT_KINDS: [FaultKind; 14] = {
    use FaultKind::*;
    [
        Crash,
        PowerLoss,
        Stop,
        Pause,
        SimulatedFailure,
        OneWayCut,
        TwoWayCut,
        Delay,
        Loss,
        SlowDisk,
        Load,
        Membership,
        Wipe,
        Campaign,
    ]
};

const DELAYS_MS: [u64; 5] = [20, 60, 150, 300, 700];

const DISK_SPEEDS: [&str; 6] = ["30ms", "150ms", "600ms", "1500ms", "stalled", "stalled"];

/// What a seed enables.
#[derive(Clone, Debug)]
pub(super) struct Scenario {
    pub size: usize,
    pub faults: Vec<FaultKind>,
    pub has_busy_clients: bool,
    pub has_jobs: bool,
    /// Whether Raft's own elections replace the nomination by load.
    pub uses_raft_strategy: bool,
    /// Whether the waits before and between leadership transfers are short enough for transfers to happen in the run.
    pub transfers_quickly: bool,
    /// Whether leaders raise the cluster version amid the faults.
    pub is_upgrading: bool,
    /// Number of steps, each of which may start or end one fault.
    pub steps: u32,
    /// The longest time between two steps, in milliseconds.
    pub max_gap_ms: u64,
    /// Number of further steps at the end, all at the same time, so that the cluster cannot adapt in between.
    pub burst: u32,
}

impl Scenario {
    pub fn random(rng: &mut SmallRng) -> Scenario {
        let probability = pick(rng, &[0.15, 0.3, 0.6]);
        let mut faults: Vec<FaultKind> = FAULT_KINDS.into_iter().filter(|_| rng.random_bool(probability)).collect();
        // Every scenario has at least one kind of fault.
        faults.push(pick(rng, &FAULT_KINDS));
        // Partial partitions have by far the most variants, so they get an extra chance.
        for kind in [FaultKind::OneWayCut, FaultKind::TwoWayCut] {
            if rng.random_bool(0.3) {
                faults.push(kind);
            }
        }

        let (max_steps, max_gap_ms) = pick(rng, &[(80, 100), (25, 400), (6, 1_500)]);
        let size = pick(rng, &[1, 2, 3, 3, 3, 3, 4, 4, 5, 5, 5, 5, 6, 7]);
        let is_upgrading = rng.random_bool(0.1);
        Scenario {
            size,
            faults,
            has_busy_clients: rng.random(),
            uses_raft_strategy: rng.random_bool(0.2),
            transfers_quickly: rng.random_bool(0.7),
            is_upgrading,
            steps: if rng.random_bool(0.25) { 0 } else { rng.random_range(1..=max_steps) },
            max_gap_ms,
            burst: pick(rng, &[0, 2, 4, 8, 16]),
            has_jobs: rng.random(),
        }
    }

    /// A run that is likely to expose a safety bug, and is cheap.
    pub fn for_injected_bug() -> Scenario {
        Scenario {
            size: 3,
            faults: vec![FaultKind::PowerLoss, FaultKind::TwoWayCut, FaultKind::Loss, FaultKind::Campaign],
            has_busy_clients: true,
            uses_raft_strategy: false,
            transfers_quickly: false,
            is_upgrading: false,
            steps: 30,
            max_gap_ms: 150,
            burst: 0,
            has_jobs: false,
        }
    }

    /// Three idle nodes.
    pub fn without_faults() -> Scenario {
        Scenario { faults: Vec::new(), has_busy_clients: false, steps: 0, ..Scenario::for_injected_bug() }
    }

    /// Draws the time until the next step.
    pub fn draw_gap(&self, rng: &mut SmallRng) -> Duration {
        Duration::from_millis(rng.random_range(0..self.max_gap_ms))
    }

    /// Returns commands that break each link and disk independently. The steps affect one node at a time, so they
    /// rarely produce such an irregular pattern.
    pub fn draw_scattered_faults(&self, rng: &mut SmallRng, world: &SimWorld) -> Vec<String> {
        let mut commands = Vec::new();
        for kind in [FaultKind::OneWayCut, FaultKind::TwoWayCut, FaultKind::Delay, FaultKind::SlowDisk] {
            let probability = if self.faults.contains(&kind) { pick(rng, &[0.0, 0.15, 0.3, 0.5]) } else { 0.0 };
            for index in world.slots() {
                // A disk fault ignores `peers`, but skipping the draws would change what each seed does.
                let peers: Vec<usize> =
                    world.slots().filter(|peer| *peer != index && rng.random_bool(probability)).collect();
                let node = names(&[index]);
                let others = names(&peers);
                let is_affected =
                    if kind == FaultKind::SlowDisk { rng.random_bool(probability) } else { !peers.is_empty() };
                if !is_affected {
                    continue;
                }
                commands.push(match kind {
                    FaultKind::SlowDisk => format!("disk {node} {}", pick(rng, &DISK_SPEEDS)),
                    FaultKind::OneWayCut => format!("cut {node} -> {others}"),
                    FaultKind::TwoWayCut => format!("cut {node} <-> {others}"),
                    _ => format!("slow {node} -> {others} {}ms", pick(rng, &DELAYS_MS)),
                });
            }
        }
        commands
    }

    /// Returns a command that starts or ends one fault, or `None` if the drawn fault is not possible now.
    pub fn next_command(&self, rng: &mut SmallRng, cluster: &SimCluster) -> Option<String> {
        let world = &cluster.world;
        let nodes: Vec<usize> = world.slots().filter(|index| cluster.should_run(*index)).collect();
        let leader = world.leader().map(|(leader, _)| leader);
        // Draw the arguments for all kinds of fault first. Each command uses only some of them.
        let index = choose_target(rng, &nodes, leader)?;
        let node = names(&[index]);
        let second_node = names(&[*nodes.choose(rng)?]);
        let peers = names(&choose_peers(rng, &nodes, index));
        let arrow = pick(rng, &["->", "<-", "<->"]);
        let down: Vec<usize> = nodes.iter().copied().filter(|index| world.running_group(*index).is_none()).collect();
        let ends_fault = rng.random_bool(0.4);

        if self.is_upgrading && rng.random_bool(0.2) {
            return Some(format!("upgrade {}", names(&[leader?])));
        }

        use FaultKind::*;
        let kind = pick(rng, &self.faults);
        // A fault that takes nodes down ends by starting some of those nodes again.
        let takes_nodes_down = matches!(kind, Crash | PowerLoss | Stop | Wipe);
        if takes_nodes_down && !down.is_empty() && rng.random_bool(0.6) {
            let count = rng.random_range(1..=down.len());
            let restarted: Vec<usize> = down.sample(rng, count).copied().collect();
            return Some(format!("start {}", names(&restarted)));
        }

        Some(match kind {
            Crash => format!("kill {node}"),
            PowerLoss if rng.random_bool(0.2) => format!("power-off {}", names(&nodes)),
            PowerLoss => format!("power-off {node}"),
            // A stopping node does not exit by itself in the simulator, so `kill` completes the shutdown.
            Stop if ends_fault => format!("kill {node}"),
            Stop => format!("stop {node}"),
            Pause if world.is_paused(index) => format!("resume {node}"),
            Pause => format!("pause {node}"),
            SimulatedFailure => format!("fail {node} {}", pick(rng, &["100ms", "400ms", "1s", "3s", "600s"])),
            OneWayCut | TwoWayCut | Delay | Loss if ends_fault => format!("heal {node} {peers}"),
            OneWayCut => format!("cut {node} {} {peers}", pick(rng, &["->", "<-"])),
            TwoWayCut => format!("cut {node} <-> {peers}"),
            Delay => format!("slow {node} {arrow} {peers} {}ms", pick(rng, &DELAYS_MS)),
            Loss => format!("lose {node} {arrow} {peers} 10%"),
            SlowDisk if ends_fault => format!("disk {node} fast"),
            SlowDisk => format!("disk {node} {}", pick(rng, &DISK_SPEEDS)),
            Load => format!("load {node}={}", random_load(rng)),
            Membership if ends_fault => format!("remove {node}"),
            Membership => format!("add {}", names(&[rng.random_range(world.slots())])),
            // Only one disk is lost at a time, and only if the other voters still form a majority.
            Wipe => match voter_with_lost_disk(cluster) {
                Some(lost) => format!("add {}", names(&[lost])),
                None if world.voter_sets().iter().all(|voters| voters.len() >= 3) => format!("wipe {node}"),
                None => return None,
            },
            Campaign => match rng.random_range(0..3) {
                0 => format!("campaign {node}"),
                1 => format!("campaign {node} against-leader-of {second_node}"),
                _ => format!("transfer {} -> {second_node}", names(&[leader?])),
            },
        })
    }
}

/// Chooses the node that a fault affects, with a bias towards the leader.
fn choose_target(rng: &mut SmallRng, nodes: &[usize], leader: Option<usize>) -> Option<usize> {
    let targets_leader = leader.is_some() && rng.random_bool(0.25);
    // This is drawn even if the leader is chosen. Skipping the draw would change what each seed does.
    let random_node = nodes.choose(rng).copied();
    if targets_leader { leader } else { random_node }
}

/// Chooses the other ends of the target's faulty links: either a single peer, or any number of them.
fn choose_peers(rng: &mut SmallRng, nodes: &[usize], target: usize) -> Vec<usize> {
    let peers: Vec<usize> = nodes.iter().copied().filter(|peer| *peer != target).collect();
    let count = if rng.random() { 1 } else { rng.random_range(1..=nodes.len()) };
    // If `count` exceeds the number of peers, `sample` returns them all.
    peers.sample(rng, count).copied().collect()
}

/// Returns a slot whose voter has lost its disk, and has not been replaced.
fn voter_with_lost_disk(cluster: &SimCluster) -> Option<usize> {
    let voters: BTreeSet<_> = cluster.world.voter_sets().into_iter().flatten().collect();
    let lost = voters.into_iter().find(|voter| cluster.world.member(index_of(voter.node)) != *voter)?;
    Some(index_of(lost.node))
}

pub(super) fn random_load(rng: &mut SmallRng) -> f64 {
    pick(rng, &[0.0, 0.2, 2.0, 5.0, 20.0])
}

/// Formats slot indexes as a script's node names, e.g. `n1 n3`.
pub(super) fn names(nodes: &[usize]) -> String {
    nodes.iter().map(|index| format!("n{}", index + 1)).collect::<Vec<_>>().join(" ")
}

pub(super) fn pick<T: Copy>(rng: &mut SmallRng, values: &[T]) -> T {
    *values.choose(rng).unwrap()
}
