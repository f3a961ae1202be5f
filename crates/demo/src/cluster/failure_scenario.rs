//! Pure failure schedule: maps progress and node states to failure commands, with no clock or I/O.
//!
//! The coordinator fails from 25% to 45% of the requests. From 65%, once every node is Active again, another node fails
//! for the same fraction of the requests. Each failure lasts one to five seconds, and failures never overlap.
//! A timed run, which sends for a given duration, uses the same percentages of that duration. The user can also give
//! the failures a fixed length.
//!
//! A member may also be down for another reason. For as long as it is, no failure starts that would cost the quorum.
//!
//! A node that simulates a failure ignores the network, so the demo's own nodes receive the recover command on stdin.
//! That is not possible for an attached cluster, which the demo did not start. There, the fail command includes a
//! duration estimated from the progress so far.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::status::NodeState;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};

use super::members::Members;

/// Number of failures in the scenario.
const FAILURE_COUNT: u64 = 2;
/// Minimum duration of a scenario failure.
pub(crate) const MIN_FAILURE_DURATION: Duration = Duration::from_secs(1);
/// Maximum duration of a scenario failure.
pub(crate) const MAX_FAILURE_DURATION: Duration = Duration::from_secs(5);
/// Minimum duration of a failure in a timed run. It is long enough for the other nodes to detect the failure.
const MIN_TIMED_FAILURE_DURATION: Duration = Duration::from_millis(500);
/// Percentage of a timed run after which no failure starts, because too few requests would be affected.
const LAST_TIMED_START_PERCENT: u64 = 90;
/// Percentage of completed requests at which the first failure starts.
const FIRST_FAILURE_PERCENT: u64 = 25;
/// Percentage of completed requests after which the second failure can start.
const SECOND_FAILURE_PERCENT: u64 = 65;
/// Percentage of the requests that each failure spans.
const FAILURE_SPAN_PERCENT: u64 = 20;

/// How a failure ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FailureEndTrigger {
    /// The node receives [`FailureCommand::Recover`].
    OnCommand,
    /// The node recovers on its own after the duration in [`FailureCommand::Fail`].
    Estimated,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct FailureScenarioSettings {
    /// Total number of requests in the run.
    pub total: u64,
    pub ending: FailureEndTrigger,
}

/// A snapshot of the run's progress and node states.
#[derive(Clone, Debug)]
pub(crate) struct ScenarioObservation {
    /// Time since the load started.
    pub now: Duration,
    /// Number of completed requests.
    pub done: u64,
    /// Each node's state, or `None` if it is unreachable.
    pub nodes: BTreeMap<NodeId, Option<NodeState>>,
    pub coordinator: Option<NodeId>,
}

impl ScenarioObservation {
    /// Returns whether every node is Active.
    pub fn all_active(&self) -> bool {
        self.nodes.values().all(|state| *state == Some(NodeState::Active))
    }

    fn is_active(&self, node: NodeId) -> bool {
        self.nodes.get(&node) == Some(&Some(NodeState::Active))
    }
}

/// A command for the caller to execute.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum FailureCommand {
    /// Inject a failure into a node.
    Fail {
        node: NodeId,
        /// Duration of the failure, unless [`FailureCommand::Recover`] ends it early.
        duration: Duration,
    },
    /// End a node's failure.
    Recover { node: NodeId },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FailureScenarioPhase {
    Waiting { completed_failures: u64 },
    Failing { completed_failures: u64, node: NodeId, since: Duration, duration: Duration },
}

/// State machine for the failure scenario.
#[derive(Clone, Debug)]
pub(crate) struct FailureScenario {
    settings: FailureScenarioSettings,
    phase: FailureScenarioPhase,
    /// The nodes that were told to fail, in order.
    victims: Vec<NodeId>,
    /// The node whose failure has ended, until it is Active again.
    recovering: Option<NodeId>,
    /// The members that were down when the next failure was last held back to keep the quorum.
    blocked_by: BTreeSet<NodeId>,
    /// The duration of a timed run, in which progress is elapsed time.
    run_duration: Option<Duration>,
    /// The duration of every failure, if it does not depend on progress.
    fixed_duration: Option<Duration>,
}

impl FailureScenario {
    /// Creates a scenario with no failures yet.
    pub fn new(settings: FailureScenarioSettings) -> Self {
        let phase = FailureScenarioPhase::Waiting { completed_failures: 0 };
        FailureScenario {
            settings,
            phase,
            victims: Vec::new(),
            recovering: None,
            blocked_by: BTreeSet::new(),
            run_duration: None,
            fixed_duration: None,
        }
    }

    /// Follows elapsed time instead of completed requests if `run_duration` is set, and makes every failure last
    /// exactly `fail_for` if that is set.
    pub fn with_timing(self, run_duration: Option<Duration>, fail_for: Option<Duration>) -> Self {
        let fixed_duration = fail_for.or(run_duration.map(Self::timed_failure_duration));
        // `Estimated` means that the node recovers on its own after a given duration, so it also covers a fixed one.
        let ending = if fixed_duration.is_some() { FailureEndTrigger::Estimated } else { self.settings.ending };
        let settings = FailureScenarioSettings { ending, ..self.settings };
        FailureScenario { settings, run_duration, fixed_duration, ..self }
    }

    /// Returns whether an injected failure is still in progress.
    pub fn is_failing(&self) -> bool {
        matches!(self.phase, FailureScenarioPhase::Failing { .. })
    }

    /// Returns whether every node that the scenario failed has become Active again.
    pub(crate) fn have_victims_recovered(&self) -> bool {
        !self.is_failing() && self.recovering.is_none()
    }

    pub(crate) fn victims(&self) -> &[NodeId] {
        &self.victims
    }

    /// Returns the members that kept the next failure from starting, because they were down.
    pub(crate) fn blocked_by(&self) -> &BTreeSet<NodeId> {
        &self.blocked_by
    }

    /// Advances the scenario and returns the commands that are due.
    pub(crate) fn step(&mut self, observed: &ScenarioObservation, members: &Members) -> Vec<FailureCommand> {
        if self.recovering.is_some_and(|node| members.up.contains(&node)) {
            self.recovering = None;
        }
        match self.phase {
            FailureScenarioPhase::Waiting { completed_failures } => {
                self.try_start_failure(completed_failures, observed, members)
            }
            FailureScenarioPhase::Failing { completed_failures, node, since, duration } => {
                let elapsed = observed.now.saturating_sub(since);
                let is_over = match self.settings.ending {
                    FailureEndTrigger::OnCommand => self.is_recovery_due(completed_failures, elapsed, observed),
                    FailureEndTrigger::Estimated => elapsed >= duration,
                };
                if !is_over {
                    return Vec::new();
                }
                self.recovering = Some(node);
                self.phase = FailureScenarioPhase::Waiting { completed_failures: completed_failures + 1 };
                match self.settings.ending {
                    FailureEndTrigger::OnCommand => vec![FailureCommand::Recover { node }],
                    FailureEndTrigger::Estimated => Vec::new(),
                }
            }
        }
    }

    fn try_start_failure(
        &mut self,
        completed_failures: u64,
        observed: &ScenarioObservation,
        members: &Members,
    ) -> Vec<FailureCommand> {
        let is_due = completed_failures < FAILURE_COUNT
            && self.percent_done(observed) >= Self::start_percent(completed_failures);
        if !is_due || self.recovering.is_some() {
            return Vec::new();
        }
        // A complete cluster of one or two nodes cannot spare a node either, but there the user asked for that outage.
        if !members.down.is_empty() && !members.can_spare_one() {
            self.blocked_by.clone_from(&members.down);
            return Vec::new();
        }
        if self.is_too_late(observed) {
            return Vec::new();
        }
        let victim = if completed_failures == 0 { observed.coordinator } else { self.second_victim(observed) };
        let Some(node) = victim.filter(|node| observed.is_active(*node)) else { return Vec::new() };
        self.blocked_by.clear();
        self.victims.push(node);
        let duration = match self.settings.ending {
            // This is only an upper limit, because the recover command ends the failure.
            FailureEndTrigger::OnCommand => MAX_FAILURE_DURATION,
            FailureEndTrigger::Estimated => self.fixed_duration.unwrap_or_else(|| self.estimate_duration(observed)),
        };
        self.phase = FailureScenarioPhase::Failing { completed_failures, node, since: observed.now, duration };
        vec![FailureCommand::Fail { node, duration }]
    }

    /// Returns whether a failure that starts now would affect too few requests.
    fn is_too_late(&self, observed: &ScenarioObservation) -> bool {
        let are_all_requests_done = observed.done >= self.settings.total;
        if are_all_requests_done {
            return true;
        }
        self.run_duration.is_some() && self.percent_done(observed) >= LAST_TIMED_START_PERCENT
    }

    /// Picks an Active node that has not failed yet, preferring one that is not the coordinator.
    fn second_victim(&self, observed: &ScenarioObservation) -> Option<NodeId> {
        let active_nodes = observed.nodes.keys().copied().filter(|node| observed.is_active(*node));
        let mut candidates = active_nodes.filter(|node| !self.victims.contains(node));
        let follower = candidates.clone().find(|node| Some(*node) != observed.coordinator);
        follower.or_else(|| candidates.next())
    }

    /// Returns whether to end a failure that has lasted for `elapsed`. A failure ends when it has spanned its share of
    /// the requests, but not before the minimum duration and not after the maximum.
    fn is_recovery_due(&self, completed_failures: u64, elapsed: Duration, observed: &ScenarioObservation) -> bool {
        let end_percent = Self::start_percent(completed_failures) + FAILURE_SPAN_PERCENT;
        let is_span_complete = self.percent_done(observed) >= end_percent;
        (is_span_complete && elapsed >= MIN_FAILURE_DURATION) || elapsed >= MAX_FAILURE_DURATION
    }

    fn timed_failure_duration(run_duration: Duration) -> Duration {
        let span = run_duration * FAILURE_SPAN_PERCENT as u32 / 100;
        span.clamp(MIN_TIMED_FAILURE_DURATION, MAX_FAILURE_DURATION)
    }

    const fn start_percent(completed_failures: u64) -> u64 {
        if completed_failures == 0 { FIRST_FAILURE_PERCENT } else { SECOND_FAILURE_PERCENT }
    }

    fn percent_done(&self, observed: &ScenarioObservation) -> u64 {
        match self.run_duration {
            Some(duration) => (observed.now.as_millis() * 100 / duration.as_millis().max(1)) as u64,
            None => observed.done * 100 / self.settings.total.max(1),
        }
    }

    /// Estimates how long the next 20% of the requests will take at the current rate with one node down.
    fn estimate_duration(&self, observed: &ScenarioObservation) -> Duration {
        // Assume at least two nodes, so that the division by the remaining nodes is defined.
        let node_count = observed.nodes.len().max(2) as f64;
        let span_requests = self.settings.total as f64 * FAILURE_SPAN_PERCENT as f64 / 100.0;
        let seconds_per_request = observed.now.as_secs_f64() / observed.done.max(1) as f64;
        let seconds_with_all_nodes = seconds_per_request * span_requests;
        let seconds = seconds_with_all_nodes * node_count / (node_count - 1.0);
        Duration::from_millis((seconds * 1000.0) as u64).clamp(MIN_FAILURE_DURATION, MAX_FAILURE_DURATION)
    }
}

/// Schedules random failures for a cluster that keeps running after the report. Every 30 seconds, each Active node has
/// a 20% chance of failing for 10 to 20 seconds.
#[derive(Debug)]
pub(crate) struct RandomFailureScheduler {
    rng: Xoshiro256PlusPlus,
    next_draw: Duration,
}

impl RandomFailureScheduler {
    const DRAW_INTERVAL: Duration = Duration::from_secs(30);
    const PROBABILITY: f64 = 0.2;
    const DURATION_MS: std::ops::RangeInclusive<u64> = 10_000..=20_000;

    /// Creates the schedule. The first draw is 30 seconds after `now`.
    pub fn new(seed: u64, now: Duration) -> Self {
        RandomFailureScheduler { rng: Xoshiro256PlusPlus::seed_from_u64(seed), next_draw: now + Self::DRAW_INTERVAL }
    }

    /// Returns the commands that are due.
    pub fn step(&mut self, observed: &ScenarioObservation) -> Vec<FailureCommand> {
        if observed.now < self.next_draw {
            return Vec::new();
        }
        self.next_draw = observed.now + Self::DRAW_INTERVAL;
        let mut commands = Vec::new();
        for (node, state) in &observed.nodes {
            // Draw for every node, even one that is down, so that node states do not affect the random sequence.
            let should_fail = self.rng.random_bool(Self::PROBABILITY);
            let duration = Duration::from_millis(self.rng.random_range(Self::DURATION_MS));
            if should_fail && *state == Some(NodeState::Active) {
                commands.push(FailureCommand::Fail { node: *node, duration });
            }
        }
        commands
    }

    /// Like [`Self::step`], but never takes a second node down, which could cost the quorum during a user's experiment.
    pub(crate) fn step_without_overlap(&mut self, observed: &ScenarioObservation) -> Option<FailureCommand> {
        let commands = self.step(observed);
        if observed.all_active() { commands.into_iter().next() } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_fixtures::members_of;

    const ACTIVE: Option<NodeState> = Some(NodeState::Active);

    fn observe(now_ms: u64, done: u64, coordinator: u16, states: [Option<NodeState>; 3]) -> ScenarioObservation {
        let nodes = (1..).map(NodeId).zip(states).collect();
        ScenarioObservation { now: Duration::from_millis(now_ms), done, nodes, coordinator: Some(NodeId(coordinator)) }
    }

    fn run(ending: FailureEndTrigger, observations: &[ScenarioObservation]) -> Vec<Vec<FailureCommand>> {
        let mut scenario = FailureScenario::new(FailureScenarioSettings { total: 1000, ending });
        observations.iter().map(|observation| scenario.step(observation, &members_of(observation))).collect()
    }

    fn fail(node: u16, duration_ms: u64) -> Vec<FailureCommand> {
        vec![FailureCommand::Fail { node: NodeId(node), duration: Duration::from_millis(duration_ms) }]
    }

    fn recover(node: u16) -> Vec<FailureCommand> {
        vec![FailureCommand::Recover { node: NodeId(node) }]
    }

    #[test]
    fn coordinator_fails_at_25_percent_and_another_node_at_65() {
        let commands = run(
            FailureEndTrigger::OnCommand,
            &[
                observe(0, 0, 2, [ACTIVE; 3]),
                observe(2490, 249, 2, [ACTIVE; 3]),
                observe(2500, 250, 2, [ACTIVE; 3]),
                observe(3600, 400, 1, [ACTIVE, None, ACTIVE]),
                observe(4500, 450, 1, [ACTIVE, None, ACTIVE]),
                observe(6500, 650, 1, [ACTIVE, Some(NodeState::Recovering), ACTIVE]),
                observe(6600, 660, 1, [ACTIVE; 3]),
                observe(8500, 849, 1, [ACTIVE, ACTIVE, None]),
                observe(8600, 850, 1, [ACTIVE, ACTIVE, None]),
                observe(9900, 990, 1, [ACTIVE; 3]),
            ],
        );
        let no_commands = Vec::new;
        assert_eq!(
            commands,
            [
                no_commands(),
                no_commands(),
                fail(2, 5000),
                no_commands(),
                recover(2),
                no_commands(),
                fail(3, 5000),
                no_commands(),
                recover(3),
                no_commands()
            ]
        );
    }

    #[test]
    fn failure_lasts_between_one_and_five_seconds() {
        let fast = run(
            FailureEndTrigger::OnCommand,
            &[
                observe(100, 250, 1, [ACTIVE; 3]),
                observe(1099, 900, 2, [None, ACTIVE, ACTIVE]),
                observe(1100, 1000, 2, [None, ACTIVE, ACTIVE]),
            ],
        );
        assert_eq!(fast, [fail(1, 5000), vec![], recover(1)]);
        let slow = run(
            FailureEndTrigger::OnCommand,
            &[
                observe(100, 250, 1, [ACTIVE; 3]),
                observe(5099, 260, 2, [None, ACTIVE, ACTIVE]),
                observe(5100, 260, 2, [None, ACTIVE, ACTIVE]),
            ],
        );
        assert_eq!(slow, [fail(1, 5000), vec![], recover(1)]);
    }

    #[test]
    fn duration_is_estimated_without_recover_command() {
        // 250 requests took 2 s, so 200 more take 1.6 s with three nodes and 1.5 times as long with two.
        let commands = run(
            FailureEndTrigger::Estimated,
            &[
                observe(2000, 250, 1, [ACTIVE; 3]),
                observe(4399, 420, 2, [None, ACTIVE, ACTIVE]),
                observe(4400, 460, 2, [ACTIVE; 3]),
                observe(6500, 650, 2, [ACTIVE; 3]),
            ],
        );
        assert_eq!(commands, [fail(1, 2400), vec![], vec![], fail(3, 3000)]);
    }

    /// Steps a healthy cluster every 100 ms for a minute, at 10 requests per step. Returns each failure's start and
    /// duration in milliseconds.
    fn failure_times(total: u64, run_s: Option<u64>, fail_for_ms: Option<u64>) -> Vec<(u64, u128)> {
        let mut scenario =
            FailureScenario::new(FailureScenarioSettings { total, ending: FailureEndTrigger::OnCommand })
                .with_timing(run_s.map(Duration::from_secs), fail_for_ms.map(Duration::from_millis));
        let members = members_of(&observe(0, 0, 1, [ACTIVE; 3]));
        let step = |tick: u64| match scenario.step(&observe(tick * 100, tick * 10, 1, [ACTIVE; 3]), &members).pop()? {
            FailureCommand::Fail { duration, .. } => Some((tick * 100, duration.as_millis())),
            FailureCommand::Recover { .. } => panic!("a failure of fixed duration should end by itself"),
        };
        (0..600).filter_map(step).collect()
    }

    #[test]
    fn timed_run_follows_elapsed_time_and_scales_its_failures() {
        assert_eq!(failure_times(u64::MAX, Some(2), None), [(500, 500), (1300, 500)]);
        assert_eq!(failure_times(u64::MAX, Some(10), None), [(2500, 2000), (6500, 2000)]);
        assert_eq!(failure_times(u64::MAX, Some(60), None), [(15_000, 5000), (39_000, 5000)]);
    }

    #[test]
    fn fixed_failure_duration_is_exact_and_delays_or_skips_the_second_failure() {
        assert_eq!(failure_times(4000, None, Some(300)), [(10_000, 300), (26_000, 300)]);
        assert_eq!(failure_times(4000, None, Some(20_000)), [(10_000, 20_000), (30_100, 20_000)]);
        assert_eq!(failure_times(u64::MAX, Some(10), Some(7000)), [(2500, 7000)]);
    }

    #[test]
    fn no_failure_without_coordinator_or_remaining_requests() {
        let mut no_coordinator = observe(2500, 250, 1, [ACTIVE; 3]);
        no_coordinator.coordinator = None;
        assert_eq!(run(FailureEndTrigger::OnCommand, &[no_coordinator]), [vec![]]);
        assert_eq!(run(FailureEndTrigger::OnCommand, &[observe(900, 1000, 1, [ACTIVE; 3])]), [vec![]]);
    }

    #[test]
    fn single_node_fails_only_once() {
        let single_node = |now_ms, done| ScenarioObservation {
            now: Duration::from_millis(now_ms),
            done,
            nodes: [(NodeId(1), ACTIVE)].into(),
            coordinator: Some(NodeId(1)),
        };
        let commands =
            run(FailureEndTrigger::OnCommand, &[single_node(100, 250), single_node(1200, 450), single_node(2000, 700)]);
        assert_eq!(commands, [fail(1, 5000), recover(1), vec![]]);
    }

    #[test]
    fn random_failures_are_seeded_and_match_documented_distribution() {
        let commands_for = |seed| {
            let mut failures = RandomFailureScheduler::new(seed, Duration::ZERO);
            (1..=400u64).map(|tick| failures.step(&observe(tick * 15_000, 0, 1, [ACTIVE; 3]))).collect::<Vec<_>>()
        };
        assert_eq!(commands_for(5), commands_for(5));
        let commands: Vec<FailureCommand> = commands_for(5).into_iter().flatten().collect();
        // 200 draws for three nodes at 20% give an expected 120 failures, with a standard deviation of 10.
        assert!((80..=160).contains(&commands.len()), "seed 5: {}", commands.len());
        for command in commands {
            let FailureCommand::Fail { duration, .. } = command else {
                panic!("random failures should not need a recover command")
            };
            assert!((10.0..=20.0).contains(&duration.as_secs_f64()));
        }
        assert!(RandomFailureScheduler::new(5, Duration::ZERO).step(&observe(29_999, 0, 1, [ACTIVE; 3])).is_empty());
    }

    #[test]
    fn single_failures_wait_until_every_node_is_active() {
        let count = |states| {
            let mut failures = RandomFailureScheduler::new(5, Duration::ZERO);
            (1..=100).filter_map(|draw| failures.step_without_overlap(&observe(draw * 30_000, 0, 1, states))).count()
        };
        assert!(count([ACTIVE; 3]) > 0);
        assert_eq!(count([ACTIVE, None, ACTIVE]), 0);
    }

    /// Runs the scenario while the lowest `stopped` of `size` nodes are down from `stop_percent` of the run onward.
    fn run_with_stopped_members(size: u16, stopped: u16, stop_percent: u64) -> (FailureScenario, usize) {
        let settings = FailureScenarioSettings { total: 100, ending: FailureEndTrigger::Estimated };
        let mut scenario = FailureScenario::new(settings).with_timing(None, Some(Duration::from_secs(1)));
        let mut failure_count = 0;
        for done in 0..=100 {
            let mut members = Members::default();
            let mut nodes = BTreeMap::new();
            for id in 1..=size {
                let is_up = id > stopped || done < stop_percent;
                members.set(NodeId(id), is_up);
                // A node that was down from the start has never responded.
                if is_up || stop_percent > 0 {
                    nodes.insert(NodeId(id), is_up.then_some(NodeState::Active));
                }
            }
            let observed =
                ScenarioObservation { now: Duration::from_secs(done), done, nodes, coordinator: Some(NodeId(size)) };
            for command in scenario.step(&observed, &members) {
                assert!(matches!(command, FailureCommand::Fail { node, .. } if members.up.contains(&node)));
                failure_count += 1;
            }
        }
        (scenario, failure_count)
    }

    #[test]
    fn stopped_members_prevent_exactly_the_failures_that_would_cost_the_quorum() {
        for size in 2..=7 {
            for stopped in 1..size {
                for (stop_percent, earlier_failures) in [(0, 0), (10, 0), (50, 1), (80, 2)] {
                    let (scenario, failure_count) = run_with_stopped_members(size, stopped, stop_percent);
                    let case = format!("{stopped} of {size} stop at {stop_percent}%");
                    let keeps_quorum = 2 * (size - stopped - 1) > size;
                    assert_eq!(failure_count, if keeps_quorum { 2 } else { earlier_failures }, "{case}");
                    let named = if failure_count < 2 { (1..=stopped).map(NodeId).collect() } else { BTreeSet::new() };
                    assert_eq!(*scenario.blocked_by(), named, "{case}");
                    assert!(scenario.have_victims_recovered(), "{case}");
                }
            }
        }
    }
}
