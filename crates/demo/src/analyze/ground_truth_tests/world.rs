//! A seeded history of a cluster, and what a load generator can observe of it. Times are on the run's clock.

use std::ops::Range;
use std::sync::LazyLock;

use image_cloud_client::api::node_poll::ClockedStatus;
use image_cloud_protocol::election::ElectionCause;
use image_cloud_protocol::event::{NodeEvent, NodeEventKind};
use image_cloud_protocol::id::{Incarnation, LogPosition, NodeId, Term};
use image_cloud_protocol::status::{ElectedCoordinator, NodeState, NodeStatus, PeerStatus};
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use serde_json::json;

use crate::cluster::clock_offset::Exchange;
use crate::cluster::history::ClusterHistory;
use crate::load::request_record::LoadRequestRecord;
use crate::record::manifest::RunManifest;
use crate::test_fixtures::{self, START_UNIX_MS as START, in_completion_order};

const BOOT: u64 = START - 100_000;
const RECOVERY_MS: u64 = 120;

static IDLE_STATUS: LazyLock<NodeStatus> = LazyLock::new(|| {
    let status = json!({
        "node": 0, "incarnation": Incarnation(1), "address": "", "version": "", "role": "follower", "term": 0,
        "state": "active", "load": 0, "workers": 1, "queued": 0, "running": 0, "jobs_done": 0, "jobs_refused": 0,
        "repeats_answered": 0, "placements": 0, "commit": 0, "applied": 0, "last_log": LogPosition::default(),
        "cpu_ms": 0, "memory_bytes": 0, "uptime_ms": 0, "peers": [],
    });
    serde_json::from_value(status).unwrap()
});

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Fault {
    Simulated,
    Killed,
    Stopped,
    Unplugged,
}

#[derive(Clone, Debug)]
pub struct TrueFailure {
    pub node: u16,
    pub fault: Fault,
    pub down: Range<u64>,
    /// The successor and when it was elected, if the node was the coordinator.
    pub failover: Option<(u16, u64)>,
}

impl TrueFailure {
    fn restarts(&self) -> bool {
        matches!(self.fault, Fault::Killed | Fault::Stopped)
    }
}

#[derive(Debug, Default)]
pub struct World {
    pub failures: Vec<TrueFailure>,
    /// When the load generator cannot reach one node, or any.
    pub link_outages: Vec<(Option<u16>, Range<u64>)>,
    /// Like `link_outages`, but a firewall refuses the connections.
    pub rejections: Vec<(Option<u16>, Range<u64>)>,
    /// Like `link_outages`, around a failure of the same node.
    pub outages_around_failures: Vec<(u16, Range<u64>)>,
    /// When the load generator and one node are disconnected from the others.
    pub islands: Vec<(u16, Range<u64>)>,
    /// When every message waits in a queue for up to 700 ms.
    pub congestion: Vec<Range<u64>>,
    /// When the load generator does not run.
    pub pauses: Vec<Range<u64>>,
    pub end: u64,
    /// The one-way delay.
    pub latency: u64,
    /// How far each node's clock is ahead, in milliseconds.
    pub skews: Vec<i64>,
    /// Each event with its true time.
    events: Vec<NodeEvent>,
}

impl World {
    /// Generates `episodes` failures and network problems, and usually interrupts the run before the last has ended.
    pub fn generate(seed: u64, episodes: usize) -> World {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        let nodes: u16 = [3, 5][rng.random_range(0..2)];
        let skews = (0..nodes).map(|_| [0, 40, -2000, 180_000, -180_000][rng.random_range(0..5)]).collect();
        let mut world = World { latency: [0, 2, 15, 200][rng.random_range(0..4)], skews, ..World::default() };
        let mut leader = ElectedCoordinator { term: Term(1), node: NodeId(1) };
        for node in 1..=nodes {
            world.change_state(node, BOOT + 100, NodeState::Active, leader);
        }
        world.elect(BOOT + 200, leader, None, ElectionCause::FirstStart);
        // The first episode may begin before the run.
        let mut at = START - 4000 + rng.random_range(0..8000);
        let mut earliest_end = START + 1000;
        for _ in 0..episodes {
            let node = if rng.random_bool(0.5) { leader.node.0 } else { rng.random_range(1..=nodes) };
            let long_period = at..at + rng.random_range(5000..8000);
            let any_period = at..at + rng.random_range(400..6000);
            let (fault, down) = match rng.random_range(0..13) {
                0 => (Fault::Simulated, any_period),
                1 => (Fault::Killed, any_period),
                2 => (Fault::Stopped, any_period),
                3 | 4 => (Fault::Unplugged, long_period),
                problem => {
                    at = long_period.end + 3000;
                    match problem {
                        _ if long_period.start < START => {}
                        5 => world.link_outages.push((rng.random_bool(0.5).then_some(node), long_period)),
                        6 => world.congestion.push(long_period),
                        7 => world.islands.push((node, long_period)),
                        // A firewall refuses the connections to the others. Until they return, that looks like an exit.
                        11 | 12 => {
                            let others = (1..=nodes).filter(|other| *other != node);
                            world.rejections.extend(others.map(|other| (Some(other), long_period.clone())));
                            earliest_end = at;
                            world.islands.push((node, long_period));
                        }
                        8 => world.pauses.push(long_period),
                        9 => world.rejections.push((
                            Some(node),
                            any_period.start..any_period.start + (any_period.end - any_period.start) / 3,
                        )),
                        _ => world.rejections.push((None, any_period)),
                    }
                    continue;
                }
            };
            at = down.end + rng.random_range(3000..6000);
            // The load generator may lose contact before the failure, and regain it only later.
            if down.start > START + 3000 && down.end - down.start > 3000 && rng.random_bool(0.25) {
                world.outages_around_failures.push((node, down.start - 300..at));
                at += 4000;
            }
            let (state, cause, delay) = match fault {
                Fault::Simulated => (Some(NodeState::Failed), ElectionCause::Silence, 150),
                Fault::Stopped => (Some(NodeState::Stopping), ElectionCause::PlannedStop, 5),
                Fault::Killed => (None, ElectionCause::ConnectionRefused, 30),
                Fault::Unplugged => (None, ElectionCause::Silence, 150),
            };
            if let Some(state) = state {
                world.change_state(node, down.start, state, leader);
            }
            let failover = (node == leader.node.0).then(|| (node % nodes + 1, down.start + delay));
            if let Some((successor, elected_at)) = failover {
                let vacancy = leader;
                leader.node = NodeId(successor);
                leader.term.0 += 1;
                world.elect(elected_at, leader, Some(vacancy), cause);
            }
            if fault == Fault::Simulated {
                world.change_state(node, down.end, NodeState::Recovering, leader);
            }
            world.add_event(node, down.end + 50, leader, NodeEventKind::CoordinatorKnown { coordinator: leader });
            if fault != Fault::Unplugged {
                world.change_state(node, down.end + RECOVERY_MS, NodeState::Active, leader);
            }
            world.failures.push(TrueFailure { node, fault, down, failover });
        }
        world.end = (at - rng.random_range(0..12_000)).max(earliest_end);
        if let Some(pause) = world.pauses.iter().find(|pause| pause.contains(&world.end)) {
            world.end = pause.end + 1000;
        }
        world
    }

    fn add_event(&mut self, node: u16, at_unix_ms: u64, leader: ElectedCoordinator, what: NodeEventKind) {
        let seq = self.events.len() as u64 + 1;
        let state = NodeState::Active;
        self.events.push(NodeEvent { seq, at_unix_ms, node: NodeId(node), term: leader.term, state, what });
    }

    fn change_state(&mut self, node: u16, at: u64, to: NodeState, leader: ElectedCoordinator) {
        self.add_event(
            node,
            at,
            leader,
            NodeEventKind::StateChanged { from: NodeState::Active, to, why: String::new() },
        );
    }

    fn elect(
        &mut self,
        at: u64,
        leader: ElectedCoordinator,
        vacancy: Option<ElectedCoordinator>,
        cause: ElectionCause,
    ) {
        let mut what = test_fixtures::election_event(leader.node.0, 0, 0, leader.term.0, cause).what;
        if let NodeEventKind::Elected(result) = &mut what {
            result.vacancy = vacancy;
            result.took_micros = 3000;
        }
        self.add_event(leader.node.0, at, leader, what);
        let failed_node = vacancy.map(|predecessor| predecessor.node.0);
        for node in self.nodes().filter(|node| Some(*node) != failed_node) {
            self.add_event(node, at + 1, leader, NodeEventKind::CoordinatorKnown { coordinator: leader });
        }
    }

    fn nodes(&self) -> std::ops::RangeInclusive<u16> {
        1..=self.skews.len() as u16
    }

    /// Returns the node's last failure that had begun at `at` and matches `filter`.
    fn last_failure(&self, node: u16, at: u64, filter: fn(&TrueFailure) -> bool) -> Option<&TrueFailure> {
        let begun = &self.failures[..self.failures.partition_point(|failure| failure.down.start <= at)];
        begun.iter().rfind(|failure| failure.node == node && filter(failure))
    }

    /// Returns when the node went down, if it is down. A stopping node responds for another 30 ms.
    fn down_since(&self, node: u16, at: u64) -> Option<u64> {
        let failure = self.last_failure(node, at, |_| true).filter(|failure| at < failure.down.end)?;
        let shutdown_ms = if failure.fault == Fault::Stopped { 30 } else { 0 };
        let since = failure.down.start + shutdown_ms;
        (since <= at).then_some(since)
    }

    fn process_start(&self, node: u16, at: u64) -> u64 {
        let restart = self.last_failure(node, at.saturating_sub(31), TrueFailure::restarts);
        restart.map_or(BOOT, |failure| failure.down.end)
    }

    /// Sends a request. Returns when the node handled it and when its response arrived, if it did.
    fn exchange(&self, node: u16, sent: u64, rng: &mut impl RngExt) -> Option<(u64, u64)> {
        let is_congested = self.congestion.iter().any(|period| period.contains(&sent));
        let max_jitter = if is_congested { 700 } else { self.latency / 4 + 1 };
        let mut delay = || self.latency + rng.random_range(0..=max_jitter);
        let handled = sent + delay();
        let received = self.after_pause(handled + delay());
        let is_cut =
            |(cut, period): &(Option<u16>, Range<u64>)| cut.is_none_or(|cut| cut == node) && period.contains(&handled);
        let is_cut_around_failure =
            self.outages_around_failures.iter().any(|(failed, period)| *failed == node && period.contains(&handled));
        let is_reachable = !self.link_outages.iter().any(is_cut)
            && !is_cut_around_failure
            && !self.is_firewalled(node, sent)
            && self.island(handled).is_none_or(|(host, _)| host == node);
        (is_reachable && self.down_since(node, handled).is_none()).then_some((handled, received))
    }

    fn is_firewalled(&self, node: u16, at: u64) -> bool {
        self.rejections
            .iter()
            .any(|(refused, period)| refused.is_none_or(|refused| refused == node) && period.contains(&at))
    }

    /// Returns the node that is disconnected together with the load generator, and since when.
    fn island(&self, at: u64) -> Option<(u16, u64)> {
        self.islands.iter().find(|(_, period)| period.contains(&at)).map(|(node, period)| (*node, period.start))
    }

    /// Returns the first time from `at` on when the load generator runs.
    fn after_pause(&self, at: u64) -> u64 {
        self.pauses.iter().find(|pause| pause.contains(&at)).map_or(at, |pause| pause.end)
    }

    fn status(&self, node: u16, at: u64) -> ClockedStatus {
        let is_recovering = self
            .last_failure(node, at, |_| true)
            .is_some_and(|failure| failure.fault != Fault::Unplugged && at < failure.down.end + RECOVERY_MS);
        let peer = |peer: u16| {
            // A node that has just returned still has the heartbeats from before its own failure.
            let own_failure = self.last_failure(node, at, |_| true).filter(|failure| at < failure.down.end + 20);
            let silent_since = self
                .down_since(peer, at)
                .or(self.island(at).map(|(_, since)| since))
                .or(own_failure.map(|failure| failure.down.start));
            // Heartbeats are sent at every multiple of 20 ms.
            let age = match silent_since {
                Some(since) => at - since + since % 20,
                None => at % 20,
            };
            PeerStatus {
                node: NodeId(peer),
                address: None,
                state: NodeState::Active,
                load: IDLE_STATUS.load,
                last_seen_ms: Some(age),
                problem: None,
            }
        };
        let status = NodeStatus {
            node: NodeId(node),
            state: if is_recovering { NodeState::Recovering } else { NodeState::Active },
            uptime_ms: at - self.process_start(node, at),
            peers: self.nodes().filter(|peer| *peer != node).map(peer).collect(),
            ..IDLE_STATUS.clone()
        };
        let clock = at.saturating_add_signed(self.skews[usize::from(node) - 1]);
        ClockedStatus { status, clock: Some(clock), counters: None, settings: None }
    }

    /// Polls the nodes and sends requests as the demo does, and returns what it would record.
    pub fn observe(&self, seed: u64) -> (RunManifest, Vec<NodeEvent>, Vec<LoadRequestRecord>) {
        // The nodes are simulated one after another, but the history needs its updates in order of time. Each update is
        // therefore stored with its time, and applied at the end.
        type Step<'a> = (u64, Box<dyn FnOnce(&mut ClusterHistory) + 'a>);
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        let mut steps = Vec::<Step<'_>>::new();
        let mut records = Vec::new();
        steps.push((START, Box::new(|history| history.start_load(START))));
        for node in self.nodes() {
            let id = NodeId(node);
            let overdue_delay = (self.latency * 9).max(300);
            let skew = self.skews[usize::from(node) - 1];
            let mut sent = START - 2000 + rng.random_range(0..200);
            let mut read_until = 0;
            // Queries alternate between the node's status and its events.
            let mut wants_events = false;
            while sent < self.end {
                let response = self.exchange(node, sent, &mut rng);
                let is_refused = self.is_firewalled(node, sent)
                    || self.down_since(node, sent).is_some()
                        && self.last_failure(node, sent, |_| true).is_some_and(TrueFailure::restarts);
                let overdue = self.after_pause(sent + if is_refused { 2 * self.latency } else { overdue_delay });
                if response.is_none_or(|(_, received)| received >= overdue) {
                    let was_refused = is_refused && response.is_none();
                    steps.push((
                        overdue,
                        Box::new(move |history| history.record_miss(id, "address", sent, was_refused)),
                    ));
                }
                let Some((handled, received_ms)) = response else {
                    sent = self.after_pause(overdue.max(sent + 200));
                    wants_events = false;
                    continue;
                };
                let exchange = Exchange { sent_ms: sent, received_ms };
                if wants_events {
                    // A restart loses the events that nobody has read.
                    let unread = read_until.max(self.process_start(node, handled))..handled;
                    let events =
                        self.events.iter().filter(|event| event.node == id && unread.contains(&event.at_unix_ms));
                    let mut events: Vec<NodeEvent> = events
                        .map(|event| NodeEvent {
                            at_unix_ms: event.at_unix_ms.saturating_add_signed(skew),
                            ..event.clone()
                        })
                        .collect();
                    steps
                        .push((received_ms, Box::new(move |history| history.record_events(id, &mut events, exchange))));
                    read_until = handled;
                } else {
                    steps.push((
                        received_ms,
                        Box::new(move |history| {
                            history.record_status("address", self.status(node, handled), exchange);
                        }),
                    ));
                }
                let next_query_delay = if wants_events { 200 } else { 0 };
                sent = self.after_pause(received_ms + next_query_delay);
                wants_events = !wants_events;
            }
            for sent in (START..self.end).step_by(250).filter(|sent| self.after_pause(*sent) == *sent) {
                let response = self.exchange(node, sent, &mut rng).filter(|(_, received)| *received < self.end);
                if let Some((_, received)) = response {
                    records.push(test_fixtures::success_record(0, node, sent - START, received - START));
                }
            }
        }
        steps.sort_by_key(|(at, _)| *at);
        let mut history = ClusterHistory::default();
        for (_, step) in steps.into_iter().take_while(|(at, _)| *at <= self.end) {
            step(&mut history);
        }
        let pauses_ms = self.pauses.iter().map(|pause| (pause.start, pause.end)).collect();
        let manifest = RunManifest { cluster: history.observations(self.end), pauses_ms, ..test_fixtures::manifest() };
        (manifest, history.events().to_vec(), in_completion_order(&records))
    }
}
