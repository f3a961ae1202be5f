//! A seeded history of a cluster, and what a load generator can observe of it. Times are on the run's clock.

use std::ops::Range;
use std::sync::LazyLock;

use image_cloud_base::id::{Incarnation, LogPosition, NodeId, Term};
use image_cloud_base::protocol::election::ElectionCause;
use image_cloud_base::protocol::event::{NodeEvent, NodeEventKind};
use image_cloud_base::protocol::status::{ElectedCoordinator, NodeState, NodeStatus, PeerStatus};
use image_cloud_client::api::node_poll::ClockedStatus;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use serde_json::json;

use crate::cluster::clock_offset::Exchange;
use crate::cluster::history::ClusterHistory;
use crate::load::request_record::{LoadRequestRecord, in_completion_order};
use crate::record::manifest::RunManifest;
use crate::test_fixtures::{self, START_UNIX_MS as START};

const BOOT: u64 = START - 100_000;
const RECOVERY_MS: u64 = 120;

static IDLE: LazyLock<NodeStatus> = LazyLock::new(|| {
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
    pub refusals: Vec<(Option<u16>, Range<u64>)>,
    /// Like `link_outages`, around a failure of the same node.
    pub masked: Vec<(u16, Range<u64>)>,
    /// When the load generator and one node are disconnected from the others.
    pub islands: Vec<(u16, Range<u64>)>,
    /// When every message waits in a queue for up to 700 ms.
    pub congestion: Vec<Range<u64>>,
    pub pauses: Vec<Range<u64>>,
    pub end: u64,
    /// The one-way delay.
    pub latency: u64,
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
        (1..=nodes).for_each(|node| world.change_state(node, BOOT + 100, NodeState::Active, leader));
        world.elect(BOOT + 200, leader, None, ElectionCause::FirstStart, 0);
        // The first episode may begin before the run.
        let mut at = START - 4000 + rng.random_range(0..8000);
        for _ in 0..episodes {
            let node = if rng.random_bool(0.5) { leader.node.0 } else { rng.random_range(1..=nodes) };
            let (long, any) = (at..at + rng.random_range(5000..8000), at..at + rng.random_range(400..6000));
            let (fault, down) = match rng.random_range(0..11) {
                0 => (Fault::Simulated, any),
                1 => (Fault::Killed, any),
                2 => (Fault::Stopped, any),
                3 | 4 => (Fault::Unplugged, long),
                problem => {
                    at = long.end + 3000;
                    match problem {
                        _ if long.start < START => {}
                        5 => world.link_outages.push((Some(node).filter(|_| rng.random_bool(0.5)), long)),
                        6 => world.congestion.push(long),
                        7 => world.islands.push((node, long)),
                        8 => world.pauses.push(long),
                        9 => world.refusals.push((Some(node), any.start..any.start + (any.end - any.start) / 3)),
                        _ => world.refusals.push((None, any)),
                    }
                    continue;
                }
            };
            at = down.end + rng.random_range(3000..6000);
            // The load generator may lose contact before the failure, and regain it only later.
            if down.start > START + 3000 && down.end - down.start > 3000 && rng.random_bool(0.25) {
                world.masked.push((node, down.start - 300..at));
                at += 4000;
            }
            let (state, cause, delay) = match fault {
                Fault::Simulated => (Some(NodeState::Failed), ElectionCause::Silence, 150),
                Fault::Stopped => (Some(NodeState::Stopping), ElectionCause::PlannedStop, 5),
                Fault::Killed => (None, ElectionCause::ConnectionRefused, 30),
                Fault::Unplugged => (None, ElectionCause::Silence, 150),
            };
            state.into_iter().for_each(|state| world.change_state(node, down.start, state, leader));
            let failover = (node == leader.node.0).then(|| (node % nodes + 1, down.start + delay));
            if let Some((successor, elected_at)) = failover {
                let vacancy = std::mem::replace(&mut leader.node, NodeId(successor));
                let vacancy = ElectedCoordinator { node: vacancy, term: leader.term };
                leader.term.0 += 1;
                world.elect(elected_at, leader, Some(vacancy), cause, node);
            }
            if fault == Fault::Simulated {
                world.change_state(node, down.end, NodeState::Recovering, leader);
            }
            world.push(node, down.end + 50, leader, NodeEventKind::CoordinatorKnown { coordinator: leader });
            if fault != Fault::Unplugged {
                world.change_state(node, down.end + RECOVERY_MS, NodeState::Active, leader);
            }
            world.failures.push(TrueFailure { node, fault, down, failover });
        }
        world.end = (at - rng.random_range(0..12_000)).max(START + 1000);
        world.end =
            world.pauses.iter().find(|pause| pause.contains(&world.end)).map_or(world.end, |pause| pause.end + 1000);
        world
    }

    fn push(&mut self, node: u16, at_unix_ms: u64, leader: ElectedCoordinator, what: NodeEventKind) {
        let (seq, state) = (self.events.len() as u64 + 1, NodeState::Active);
        self.events.push(NodeEvent { seq, at_unix_ms, node: NodeId(node), term: leader.term, state, what });
    }

    fn change_state(&mut self, node: u16, at: u64, to: NodeState, leader: ElectedCoordinator) {
        self.push(node, at, leader, NodeEventKind::StateChanged { from: NodeState::Active, to, why: String::new() });
    }

    fn elect(
        &mut self,
        at: u64,
        leader: ElectedCoordinator,
        vacancy: Option<ElectedCoordinator>,
        cause: ElectionCause,
        down: u16,
    ) {
        let mut what = test_fixtures::election_event(leader.node.0, 0, 0, leader.term.0, cause).what;
        if let NodeEventKind::Elected(result) = &mut what {
            (result.vacancy, result.took_micros) = (vacancy, 3000);
        }
        self.push(leader.node.0, at, leader, what);
        for node in self.nodes().filter(|node| *node != down) {
            self.push(node, at + 1, leader, NodeEventKind::CoordinatorKnown { coordinator: leader });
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
        Some(failure.down.start + if failure.fault == Fault::Stopped { 30 } else { 0 }).filter(|since| *since <= at)
    }

    fn started(&self, node: u16, at: u64) -> u64 {
        let restart = self.last_failure(node, at.saturating_sub(31), TrueFailure::restarts);
        restart.map_or(BOOT, |failure| failure.down.end)
    }

    /// Sends a request. Returns when the node handled it and when its response arrived, if it did.
    fn exchange(&self, node: u16, sent: u64, rng: &mut impl RngExt) -> Option<(u64, u64)> {
        let is_congested = self.congestion.iter().any(|period| period.contains(&sent));
        let mut delay = || self.latency + rng.random_range(0..=if is_congested { 700 } else { self.latency / 4 + 1 });
        let handled = sent + delay();
        let received = self.awake(handled + delay());
        let is_cut =
            |(cut, period): &(Option<u16>, Range<u64>)| cut.is_none_or(|cut| cut == node) && period.contains(&handled);
        let is_masked = self.masked.iter().any(|(masked, period)| *masked == node && period.contains(&handled));
        let is_reachable = !self.link_outages.iter().any(is_cut)
            && !is_masked
            && !self.is_firewalled(node, sent)
            && self.island(handled).is_none_or(|(host, _)| host == node);
        (is_reachable && self.down_since(node, handled).is_none()).then_some((handled, received))
    }

    fn is_firewalled(&self, node: u16, at: u64) -> bool {
        self.refusals
            .iter()
            .any(|(refused, period)| refused.is_none_or(|refused| refused == node) && period.contains(&at))
    }

    /// Returns the node that is disconnected together with the load generator, and since when.
    fn island(&self, at: u64) -> Option<(u16, u64)> {
        self.islands.iter().find(|(_, period)| period.contains(&at)).map(|(node, period)| (*node, period.start))
    }

    /// Returns the first time from `at` on when the load generator runs.
    fn awake(&self, at: u64) -> u64 {
        self.pauses.iter().find(|pause| pause.contains(&at)).map_or(at, |pause| pause.end)
    }

    fn status(&self, node: u16, at: u64) -> ClockedStatus {
        let is_recovering = self
            .last_failure(node, at, |_| true)
            .is_some_and(|failure| failure.fault != Fault::Unplugged && at < failure.down.end + RECOVERY_MS);
        let peer = |peer: u16| {
            // A node that has just returned still has the heartbeats from before its own failure.
            let own = self.last_failure(node, at, |_| true).filter(|failure| at < failure.down.end + 20);
            let since = self
                .down_since(peer, at)
                .or(self.island(at).map(|(_, since)| since))
                .or(own.map(|failure| failure.down.start));
            let age = at % 20 * u64::from(since.is_none()) + since.map_or(0, |since| at - since + since % 20);
            PeerStatus {
                node: NodeId(peer),
                address: None,
                state: NodeState::Active,
                load: IDLE.load,
                last_seen_ms: Some(age),
                problem: None,
            }
        };
        let status = NodeStatus {
            node: NodeId(node),
            state: if is_recovering { NodeState::Recovering } else { NodeState::Active },
            uptime_ms: at - self.started(node, at),
            peers: self.nodes().filter(|peer| *peer != node).map(peer).collect(),
            ..IDLE.clone()
        };
        let clock = at.saturating_add_signed(self.skews[usize::from(node) - 1]);
        ClockedStatus { status, clock: Some(clock..=clock), counters: None }
    }

    /// Polls the nodes and sends requests as the demo does, and returns what it would record.
    pub fn observe(&self, seed: u64) -> (RunManifest, Vec<NodeEvent>, Vec<LoadRequestRecord>) {
        type Step<'a> = (u64, Box<dyn FnOnce(&mut ClusterHistory) + 'a>);
        let (mut rng, mut steps, mut records) =
            (Xoshiro256PlusPlus::seed_from_u64(seed), Vec::<Step<'_>>::new(), Vec::new());
        steps.push((START, Box::new(|history| history.start_load(START))));
        for node in self.nodes() {
            let (id, soft_timeout, skew) =
                (NodeId(node), (self.latency * 9).max(300), self.skews[usize::from(node) - 1]);
            let (mut sent, mut read_until, mut wants_events) = (START - 2000 + rng.random_range(0..200), 0, false);
            while sent < self.end {
                let response = self.exchange(node, sent, &mut rng);
                let is_refused = self.is_firewalled(node, sent)
                    || self.down_since(node, sent).is_some()
                        && self.last_failure(node, sent, |_| true).is_some_and(TrueFailure::restarts);
                let overdue = self.awake(sent + if is_refused { 2 * self.latency } else { soft_timeout });
                if response.is_none_or(|(_, received)| received >= overdue) {
                    let was_refused = is_refused && response.is_none();
                    steps.push((
                        overdue,
                        Box::new(move |history| history.query_missed(id, "address", sent, was_refused)),
                    ));
                }
                let Some((handled, received_ms)) = response else {
                    (sent, wants_events) = (self.awake(overdue.max(sent + 200)), false);
                    continue;
                };
                let exchange = Exchange { sent_ms: sent, received_ms };
                if wants_events {
                    // A restart loses the events that nobody has read.
                    let unread = read_until.max(self.started(node, handled))..handled;
                    let events =
                        self.events.iter().filter(|event| event.node == id && unread.contains(&event.at_unix_ms));
                    let mut events: Vec<NodeEvent> = events
                        .map(|event| NodeEvent {
                            at_unix_ms: event.at_unix_ms.saturating_add_signed(skew),
                            ..event.clone()
                        })
                        .collect();
                    steps.push((
                        received_ms,
                        Box::new(move |history| history.events_received(id, &mut events, exchange)),
                    ));
                    read_until = handled;
                } else {
                    steps.push((
                        received_ms,
                        Box::new(move |history| {
                            history.status_received("address", self.status(node, handled), exchange);
                        }),
                    ));
                }
                (sent, wants_events) = (self.awake(received_ms + if wants_events { 200 } else { 0 }), !wants_events);
            }
            for sent in (START..self.end).step_by(250).filter(|sent| self.awake(*sent) == *sent) {
                let response = self.exchange(node, sent, &mut rng).filter(|(_, received)| *received < self.end);
                records.extend(
                    response
                        .map(|(_, received)| test_fixtures::success_record(0, node, sent - START, received - START)),
                );
            }
        }
        steps.sort_by_key(|(at, _)| *at);
        let mut history = ClusterHistory::default();
        steps.into_iter().take_while(|(at, _)| *at <= self.end).for_each(|(_, step)| step(&mut history));
        let pauses_ms = self.pauses.iter().map(|pause| (pause.start, pause.end)).collect();
        let manifest = RunManifest { cluster: history.observations(self.end), pauses_ms, ..test_fixtures::manifest() };
        (manifest, history.events().to_vec(), in_completion_order(&records))
    }
}
