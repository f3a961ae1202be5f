//! The state machine of one call: decides when and where to start an attempt, and when to give up.
//!
//! - An attempt has no timeout of its own. It stays open until the call ends.
//! - When every open attempt is on a silent node, the call *hedges*: it starts another attempt on a live node.
//! - Leaving a failed node is free: one that is lost, or the first that is silent on a link without congestion. Other
//!   hedges are speculative and spend the retry budget. Replacing a rejected hedge is free, and so is leaving a node
//!   at which another call's attempt was *overtaken* by its hedge.
//! - The caller can *move* a call, which starts another attempt at a node that it knows to be faster.
//! - A node that cannot serve the call is *excluded*, and the next one is tried immediately. Other transient errors
//!   are retried with exponential backoff and full jitter (M. Brooker, "Exponential Backoff and Jitter", 2015).

use std::time::Duration;

use image_cloud_base::protocol::problem_details::ProblemCode;
use image_cloud_base::time::MonotonicTime;

use super::silence_detector::{Liveness, NodeUrl};
use crate::api::error::NodeRequestError;
use crate::api::settings::ClientSettings;

/// Upper bound on the retry delay that a node can request.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(5);

/// Bounds of the delay when the node does not request one. Within them, it is a tenth of the call's age.
const DELAY_BOUNDS: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(500));

/// Minimum time that must remain after a backoff to make another attempt. A node without a leader holds a request for
/// up to 200 ms, and an attempt cut short by the deadline would have an unknown outcome.
const MIN_ATTEMPT_TIME: Duration = Duration::from_millis(250);

/// How long a call is retried before the reason is reported to the caller.
const WAIT_REPORT_DELAY: Duration = Duration::from_millis(500);

/// A call that reaches its deadline this soon after a rejection reports that rejection instead of a timeout. A node may
/// hold the next attempt for this long before it rejects that too.
const REJECTION_TTL: Duration = Duration::from_secs(5);

/// A call whose progress has extended its deadline gives up after this many interrupted transfers.
const MAX_INTERRUPTIONS: u32 = 3;

/// Maximum number of addresses that one call learns from redirects.
const MAX_REDIRECT_TARGETS: usize = 16;

/// When a call may start an attempt while another one is open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Hedging {
    /// The call is not idempotent.
    Never,
    OnSilence,
    /// Also after this long without progress at a live node, which may have a hung worker or be cut off from its peers.
    OnSilenceOrAfter(Duration),
}

/// How a call continues after a failed attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Recovery {
    /// Try the node at this address.
    Redirect(NodeUrl),
    /// This node cannot serve the call, but another one might.
    NextNode,
    /// This node will never serve the call. The error is final unless another node can serve it now.
    OtherNodesOnly,
    /// Retry after a delay, which the node may have requested.
    Backoff,
    /// The error is final.
    Fail,
}

/// The parameters in which kinds of calls differ.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RetryRules {
    pub deadline: Duration,
    /// Whether the deadline counts from the last progress, instead of from the start.
    pub has_stall_timeout: bool,
    pub hedging: Hedging,
    /// Whether to start over when every node has been excluded, instead of failing.
    pub outlasts_outages: bool,
    pub recovery: fn(&NodeRequestError) -> Recovery,
    pub backoff_base: Duration,
    pub backoff_cap: Duration,
    /// How long an attempt is open before its node is probed.
    pub probe_delay: Duration,
}

impl RetryRules {
    /// Returns the rules for an idempotent call.
    pub fn new(settings: &ClientSettings, recovery: fn(&NodeRequestError) -> Recovery) -> Self {
        RetryRules {
            deadline: settings.request_deadline,
            has_stall_timeout: false,
            hedging: Hedging::OnSilence,
            outlasts_outages: false,
            recovery,
            backoff_base: settings.back_off_base,
            backoff_cap: settings.back_off_cap,
            probe_delay: settings.probe_interval,
        }
    }
}

/// The state that a call shares with the client's other calls.
pub(super) trait CallEnvironment {
    fn liveness(&self, url: &str) -> Liveness;
    fn is_congested(&self) -> bool;
    /// Returns when an attempt at this node last lost to its hedge.
    fn overtaken_at(&self, url: &str) -> Option<MonotonicTime>;
    /// Spends one attempt of the retry budget, if any is left.
    fn try_spend_budget(&self) -> bool;
    /// Returns a number in `[0, 1)`.
    fn random(&self) -> f64;
}

#[derive(Debug)]
pub(super) enum CallInput {
    /// The call has started, [`CallState::wake_at`] has passed, or a node's liveness has changed.
    Wake,
    /// The result of [`CallEffect::Select`].
    Selected(Result<NodeUrl, NodeRequestError>),
    /// The selection has waited for the link, and the attempt may no longer be needed.
    Reconsider,
    Failed(NodeUrl, NodeRequestError),
    /// Start an attempt at this node, whatever the state of the others.
    Move(NodeUrl),
}

#[derive(Debug)]
pub(super) enum CallEffect {
    /// Choose one of these nodes, which are in order of preference.
    Select(Vec<NodeUrl>),
    Send(NodeUrl),
    /// Probe the node until its attempt ends.
    Watch(NodeUrl),
    /// Tell the user why the call is waiting.
    ReportWait(NodeRequestError),
    Fail(CallFailure),
}

/// Why a call gave up.
#[derive(Clone, Debug)]
pub(crate) struct CallFailure {
    /// The node that caused the error, or `None` if the error concerns all nodes.
    pub url: Option<NodeUrl>,
    pub error: NodeRequestError,
    /// Whether an attempt may have been applied.
    pub outcome_unknown: bool,
}

#[derive(Debug)]
struct Target {
    url: NodeUrl,
    /// When the open attempt started. A node has at most one.
    opened_at: Option<MonotonicTime>,
    is_watched: bool,
    exclusion: Option<NodeRequestError>,
}

impl Target {
    fn new(url: NodeUrl) -> Self {
        Target { url, opened_at: None, is_watched: false, exclusion: None }
    }

    fn is_eligible(&self) -> bool {
        self.opened_at.is_none() && self.exclusion.is_none()
    }
}

#[derive(Debug)]
pub(super) struct CallState {
    rules: RetryRules,
    started_at: MonotonicTime,
    /// The listed nodes, followed by the addresses that are used only when preferred.
    targets: Vec<Target>,
    listed: usize,
    /// Where the rotation through the listed nodes continues.
    cursor: usize,
    preferred: Option<usize>,
    is_selecting: bool,
    /// The end of the current backoff.
    not_before: MonotonicTime,
    /// When to ask an exhausted retry budget again.
    budget_check_at: MonotonicTime,
    /// The number of concurrent hedges that the retry budget has granted.
    granted_hedges: usize,
    /// When a transfer of the call last moved.
    progress_at: MonotonicTime,
    stalled_since: MonotonicTime,
    interruptions: u32,
    backoffs: u32,
    has_redirected: bool,
    last_failure: Option<(MonotonicTime, Option<NodeUrl>, NodeRequestError)>,
    /// The first error that led to [`Recovery::OtherNodesOnly`].
    final_rejection: Option<(Option<NodeUrl>, NodeRequestError)>,
    outcome_unknown: bool,
}

impl CallState {
    /// Creates a call that tries `preferred` first, and then `nodes` in order.
    pub fn new(now: MonotonicTime, rules: RetryRules, nodes: &[NodeUrl], preferred: Option<NodeUrl>) -> Self {
        let mut call = CallState {
            rules,
            started_at: now,
            targets: nodes.iter().cloned().map(Target::new).collect(),
            listed: nodes.len(),
            cursor: 0,
            preferred: None,
            is_selecting: false,
            not_before: now,
            budget_check_at: now,
            granted_hedges: 0,
            progress_at: now,
            stalled_since: now,
            interruptions: 0,
            backoffs: 0,
            has_redirected: false,
            last_failure: None,
            final_rejection: None,
            outcome_unknown: false,
        };
        call.preferred = preferred.and_then(|url| call.find_or_add(url));
        call
    }

    pub fn step(
        &mut self,
        now: MonotonicTime,
        input: CallInput,
        environment: &impl CallEnvironment,
    ) -> Vec<CallEffect> {
        let mut effects = Vec::new();
        match input {
            CallInput::Wake => {}
            CallInput::Reconsider => self.is_selecting = false,
            CallInput::Selected(Ok(url)) => {
                self.is_selecting = false;
                effects.extend(self.open(now, url));
            }
            CallInput::Move(url) => effects.extend(self.open(now, url)),
            CallInput::Selected(Err(error)) => {
                self.is_selecting = false;
                if let Some((url, rejection)) = self.final_rejection.clone().filter(|_| !self.has_open_attempt()) {
                    return vec![self.fail(url, rejection)];
                }
                self.clear_exclusions();
                let recovery = if error.is_retryable() { Recovery::Backoff } else { Recovery::Fail };
                effects.extend(self.recover(now, None, error, recovery, environment));
            }
            CallInput::Failed(url, error) => {
                let index = self.targets.iter().position(|target| target.url == url && target.opened_at.is_some());
                if let Some(index) = index {
                    let has_moved = self.targets[index].opened_at < Some(self.progress_at);
                    self.interruptions += u32::from(has_moved && now > self.started_at + self.rules.deadline);
                    self.targets[index] = Target::new(url);
                }
                self.outcome_unknown |= error.is_outcome_unknown();
                let is_hopeless = self.interruptions >= MAX_INTERRUPTIONS && !self.has_open_attempt();
                let recovery = if is_hopeless { Recovery::Fail } else { (self.rules.recovery)(&error) };
                effects.extend(self.recover(now, index, error, recovery, environment));
            }
        }
        if matches!(effects.last(), Some(CallEffect::Fail(_))) {
            return effects;
        }
        for target in self.targets.iter_mut().filter(|target| !target.is_watched) {
            if target.opened_at.is_some_and(|opened_at| now >= opened_at + self.rules.probe_delay) {
                target.is_watched = true;
                effects.push(CallEffect::Watch(target.url.clone()));
            }
        }
        effects.extend(self.next_attempt(now, environment));
        effects
    }

    /// Returns when the call needs its next [`CallInput::Wake`], after a step at `now`.
    pub fn wake_at(&self, now: MonotonicTime) -> MonotonicTime {
        let opened = self.targets.iter().filter_map(|target| target.opened_at);
        let timers =
            opened.flat_map(|opened_at| [Some(opened_at + self.rules.probe_delay), self.overdue_at(opened_at)]);
        timers
            .flatten()
            .chain([self.not_before, self.budget_check_at])
            .filter(|time| *time > now)
            .fold(self.deadline(), MonotonicTime::min)
    }

    /// Records when a transfer last moved, which postpones a hedge against a live node, and the start of the stall.
    pub fn record_progress(&mut self, moved_at: MonotonicTime, stalled_since: MonotonicTime) {
        (self.progress_at, self.stalled_since) = (self.progress_at.max(moved_at), self.started_at.max(stalled_since));
    }

    /// Returns the nodes whose open attempt started before the one at `winner`.
    pub fn overtaken_by(&self, winner: &str) -> Vec<NodeUrl> {
        let open = || self.targets.iter().filter(|target| target.opened_at.is_some());
        let winner_opened_at = open().find(|target| &*target.url == winner).and_then(|target| target.opened_at);
        open().filter(|target| target.opened_at < winner_opened_at).map(|target| target.url.clone()).collect()
    }

    fn open(&mut self, now: MonotonicTime, url: NodeUrl) -> Option<CallEffect> {
        // A node that is listed twice has two targets.
        let index = self.targets.iter().position(|target| target.url == url && target.is_eligible())?;
        (self.targets[index].opened_at, self.preferred) = (Some(now), None);
        self.cursor = if index < self.listed { index + 1 } else { self.cursor };
        Some(CallEffect::Send(url))
    }

    fn recover(
        &mut self,
        now: MonotonicTime,
        index: Option<usize>,
        error: NodeRequestError,
        recovery: Recovery,
        environment: &impl CallEnvironment,
    ) -> Option<CallEffect> {
        let url = index.map(|index| self.targets[index].url.clone());
        self.last_failure = Some((now, url.clone(), error.clone()));
        let mut exclusion = None;
        match recovery {
            Recovery::Fail => return Some(self.fail(url, error)),
            Recovery::NextNode => exclusion = Some(error),
            Recovery::OtherNodesOnly => {
                self.rules.outlasts_outages = false;
                self.final_rejection.get_or_insert((url, error.clone()));
                exclusion = Some(error);
            }
            Recovery::Redirect(leader) => {
                self.preferred = self.find_or_add(leader);
                if let Some(leader) = self.preferred.map(|leader| &mut self.targets[leader]) {
                    // A redirect to a node that has rejected the call is stale. An unreachable node may be back.
                    leader.exclusion.take_if(|error| error.problem_code().is_none());
                    exclusion = leader.exclusion.clone();
                }
                // A node keeps redirecting to a failed leader until it detects the failure.
                if exclusion.is_none() && std::mem::replace(&mut self.has_redirected, true) {
                    self.not_before = now + self.default_delay(now);
                }
            }
            Recovery::Backoff => {
                self.back_off(now, error.retry_after(), environment);
                if !self.has_open_attempt() && self.not_before + MIN_ATTEMPT_TIME >= self.deadline() {
                    return Some(self.fail(url, error));
                }
                let is_cluster_state = error.problem_code().is_some_and(|code| code != ProblemCode::Busy);
                let is_long = self.not_before.since(self.started_at) >= WAIT_REPORT_DELAY;
                return (is_cluster_state && is_long).then_some(CallEffect::ReportWait(error));
            }
        }
        self.targets[index?].exclusion = exclusion;
        None
    }

    fn next_attempt(&mut self, now: MonotonicTime, environment: &impl CallEnvironment) -> Option<CallEffect> {
        if now >= self.deadline() {
            return Some(self.time_out(now));
        }
        if self.is_selecting || now < self.not_before {
            return None;
        }
        // The number of open attempts, and the best verdict on their nodes.
        let (mut open, mut best) = (0, Liveness::Lost);
        let mut is_overtaken = true;
        for target in &self.targets {
            let Some(opened_at) = target.opened_at else { continue };
            let liveness = if target.is_watched { environment.liveness(&target.url) } else { Liveness::Live };
            let is_overdue = self.overdue_at(opened_at).is_some_and(|overdue_at| now >= overdue_at);
            if self.rules.hedging == Hedging::Never || (liveness == Liveness::Live && !is_overdue) {
                return None;
            }
            is_overtaken &= environment.overtaken_at(&target.url).is_some_and(|time| time >= opened_at);
            (open, best) = (open + 1, best.min(liveness));
        }
        let is_live = |target: &&Target| environment.liveness(&target.url) == Liveness::Live;
        let mut candidates: Vec<NodeUrl> = self.eligible().filter(is_live).map(|target| target.url.clone()).collect();
        if candidates.is_empty() {
            if best == Liveness::Live {
                return None;
            }
            let mut excluded = self.targets.iter().filter(|target| target.exclusion.is_some());
            let is_last_resort_left = open == 0 && self.eligible().next().is_some();
            if self.rules.outlasts_outages && excluded.any(|target| !is_last_resort_left || is_live(&target)) {
                self.clear_exclusions();
                self.back_off(now, None, environment);
                return None;
            }
            if !is_last_resort_left {
                return self.give_up(best);
            }
            candidates = self.eligible().map(|target| target.url.clone()).collect();
        }
        let is_doubtful = open > 1 || environment.is_congested();
        let is_speculative = best == Liveness::Live || (best == Liveness::Silent && is_doubtful);
        if is_speculative && open > self.granted_hedges {
            let is_free = open == 1 && is_overtaken;
            if !is_free && !environment.try_spend_budget() {
                self.budget_check_at = now + self.rules.probe_delay.max(DELAY_BOUNDS.0);
                return None;
            }
            self.granted_hedges = open;
        }
        self.is_selecting = true;
        Some(CallEffect::Select(candidates))
    }

    /// Ends a call that has no node left to try. `best` is the best verdict on the nodes with an open attempt.
    fn give_up(&self, best: Liveness) -> Option<CallEffect> {
        if self.rules.outlasts_outages {
            return None;
        }
        if let Some((url, rejection)) = self.final_rejection.clone() {
            return (best == Liveness::Lost).then(|| self.fail(url, rejection));
        }
        let exclusions = || self.targets.iter().filter_map(|target| Some((&target.url, target.exclusion.as_ref()?)));
        // The node that has not responded may be the only one that has the resource.
        if self.has_open_attempt() && exclusions().any(|(_, error)| is_not_found(error)) {
            return None;
        }
        match exclusions().find(|(_, error)| error.is_diagnostic()) {
            Some((url, rejection)) => Some(self.fail(Some(url.clone()), rejection.clone())),
            None if best == Liveness::Lost => {
                let error = exclusions().next_back().map(|(_, error)| error.clone());
                (error.is_some() || !self.has_open_attempt())
                    .then(|| self.fail(None, error.unwrap_or(NodeRequestError::NoNode)))
            }
            None => None,
        }
    }

    fn time_out(&self, now: MonotonicTime) -> CallEffect {
        let open = self.targets.iter().find(|target| target.opened_at.is_some());
        match &self.last_failure {
            Some((failed_at, url, error))
                if open.is_none()
                    || (error.is_diagnostic() && !is_not_found(error) && now.since(*failed_at) <= REJECTION_TTL) =>
            {
                self.fail(url.clone(), error.clone())
            }
            _ => self.fail(open.map(|target| target.url.clone()), NodeRequestError::Timeout(self.rules.deadline)),
        }
    }

    fn fail(&self, url: Option<NodeUrl>, error: NodeRequestError) -> CallEffect {
        CallEffect::Fail(CallFailure { url, error, outcome_unknown: self.outcome_unknown || self.has_open_attempt() })
    }

    fn back_off(&mut self, now: MonotonicTime, retry_after: Option<Duration>, environment: &impl CallEnvironment) {
        let max_jitter = self.rules.backoff_base.saturating_mul(1 << self.backoffs.min(20)).min(self.rules.backoff_cap);
        let delay = retry_after.map_or_else(|| self.default_delay(now), |delay| delay.min(MAX_RETRY_AFTER));
        self.backoffs = self.backoffs.saturating_add(1);
        self.not_before = now + delay + max_jitter.mul_f64(environment.random());
    }

    fn default_delay(&self, now: MonotonicTime) -> Duration {
        (now.since(self.started_at) / 10).clamp(DELAY_BOUNDS.0, DELAY_BOUNDS.1)
    }

    /// Returns the nodes that can take an attempt, in order of preference.
    fn eligible(&self) -> impl Iterator<Item = &Target> {
        let rotation = (0..self.listed).map(|offset| (self.cursor + offset) % self.listed);
        let indexes = self.preferred.into_iter().chain(rotation.filter(|index| Some(*index) != self.preferred));
        indexes.map(|index| &self.targets[index]).filter(|target| target.is_eligible())
    }

    fn find_or_add(&mut self, url: NodeUrl) -> Option<usize> {
        self.targets.iter().position(|target| target.url == url).or_else(|| {
            let index = self.targets.len();
            (index < self.listed + MAX_REDIRECT_TARGETS).then(|| {
                self.targets.push(Target::new(url));
                index
            })
        })
    }

    fn clear_exclusions(&mut self) {
        self.targets.iter_mut().for_each(|target| target.exclusion = None);
    }

    fn has_open_attempt(&self) -> bool {
        self.targets.iter().any(|target| target.opened_at.is_some())
    }

    fn overdue_at(&self, opened_at: MonotonicTime) -> Option<MonotonicTime> {
        let Hedging::OnSilenceOrAfter(delay) = self.rules.hedging else { return None };
        Some(opened_at.max(self.progress_at) + delay)
    }

    pub fn deadline(&self) -> MonotonicTime {
        let start = if self.rules.has_stall_timeout { self.stalled_since } else { self.started_at };
        start + self.rules.deadline
    }
}

fn is_not_found(error: &NodeRequestError) -> bool {
    error.problem_code() == Some(ProblemCode::NotFound)
}

#[cfg(test)]
mod tests;
