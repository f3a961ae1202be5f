//! Steps a call through attempts on the nodes `a`, `b` and `c`.

use std::cell::Cell;
use std::collections::BTreeMap;

use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::problem_details::ProblemDetails;

use super::*;

#[derive(Default)]
struct Environment {
    verdicts: BTreeMap<&'static str, Liveness>,
    overtaken_at: Option<MonotonicTime>,
    budget: Cell<u32>,
    is_congested: bool,
    random: f64,
}

impl CallEnvironment for Environment {
    fn liveness(&self, url: &str) -> Liveness {
        self.verdicts.get(url).copied().unwrap_or_default()
    }

    fn is_congested(&self) -> bool {
        self.is_congested
    }

    fn overtaken_at(&self, _: &str) -> Option<MonotonicTime> {
        self.overtaken_at
    }

    fn try_spend_budget(&self) -> bool {
        self.budget.replace(self.budget.get().saturating_sub(1)) > 0
    }

    fn random(&self) -> f64 {
        self.random
    }
}

/// A call that always selects its first candidate. The retry budget starts empty.
struct Call {
    state: CallState,
    environment: Environment,
    now: MonotonicTime,
    /// The node and time of each attempt, e.g. `b@500`.
    sent: Vec<String>,
    failure: Option<CallFailure>,
}

fn rules() -> RetryRules {
    RetryRules::new(&ClientSettings::new(Vec::new(), 0), |error| match error {
        NodeRequestError::Refused(problem) => match (problem.code, &problem.leader) {
            (_, Some(leader)) => Recovery::Redirect(leader.as_str().into()),
            (ProblemCode::NoQuorum | ProblemCode::NotFound, _) => Recovery::NextNode,
            (code, _) if code.is_retryable() => Recovery::Backoff,
            _ => Recovery::Fail,
        },
        _ => Recovery::NextNode,
    })
}

fn rejection(problem: ProblemDetails) -> NodeRequestError {
    NodeRequestError::Refused(Box::new(problem))
}

fn no_quorum() -> NodeRequestError {
    rejection(ProblemDetails::new(ProblemCode::NoQuorum, ""))
}

fn busy(retry_after_ms: u64) -> NodeRequestError {
    rejection(ProblemDetails::new(ProblemCode::Busy, "").retry_after(retry_after_ms))
}

fn redirect(leader: &str) -> NodeRequestError {
    rejection(ProblemDetails::not_leader(NodeId(9), leader.to_owned()))
}

fn refused() -> NodeRequestError {
    NodeRequestError::Connection("refused".into())
}

impl Call {
    fn start(rules: RetryRules, silent: &[&'static str]) -> Call {
        let now = MonotonicTime::default();
        let verdicts = silent.iter().map(|url| (*url, Liveness::Silent)).collect();
        let state = CallState::new(now, rules, &["a", "b", "c"].map(NodeUrl::from), None);
        let environment = Environment { verdicts, ..Environment::default() };
        let mut call = Call { state, environment, now, sent: Vec::new(), failure: None };
        call.step(CallInput::Wake);
        call
    }

    fn step(&mut self, input: CallInput) {
        for effect in self.state.step(self.now, input, &self.environment) {
            match effect {
                CallEffect::Select(candidates) => self.step(CallInput::Selected(Ok(candidates[0].clone()))),
                CallEffect::Send(url) => self.sent.push(format!("{url}@{}", self.now.0 / 1000)),
                CallEffect::Fail(failure) => self.failure = Some(failure),
                CallEffect::Watch(_) | CallEffect::ReportWait(_) => {}
            }
        }
    }

    /// Advances the time, waking the call only when it asks for it.
    fn at(&mut self, milliseconds: u64) -> &mut Call {
        let end = MonotonicTime::from_millis(milliseconds);
        while self.failure.is_none() && self.state.wake_at(self.now) <= end {
            self.now = self.state.wake_at(self.now);
            self.step(CallInput::Wake);
        }
        self.now = end;
        self
    }

    fn progress(&mut self) -> &mut Call {
        self.state.record_progress(self.now, self.now);
        self
    }

    fn judge(&mut self, url: &'static str, liveness: Liveness) -> &mut Call {
        self.environment.verdicts.insert(url, liveness);
        self.step(CallInput::Wake);
        self
    }

    fn fail(&mut self, url: &str, error: NodeRequestError) -> &mut Call {
        self.step(CallInput::Failed(url.into(), error));
        self
    }

    /// Returns the failure's node, error code and whether the outcome is unknown.
    fn failure(&self) -> Option<(Option<&str>, String, bool)> {
        self.failure.as_ref().map(|failure| (failure.url.as_deref(), failure.error.code(), failure.outcome_unknown))
    }
}

#[test]
fn waits_at_a_live_node_until_the_deadline() {
    let mut call = Call::start(rules(), &[]);
    assert_eq!(call.at(29_999).failure(), None);
    assert_eq!(call.at(30_000).failure(), Some((Some("a"), "timeout".into(), true)));
    assert_eq!(call.sent, ["a@0"]);
}

#[test]
fn failover_from_a_silent_node_needs_no_budget() {
    let mut call = Call::start(rules(), &[]);
    call.at(500).judge("a", Liveness::Silent).at(510).fail("b", busy(40)).at(5000);
    assert_eq!(call.sent, ["a@0", "b@500", "c@550"]);
}

#[test]
fn third_open_attempt_needs_budget_until_the_nodes_are_lost() {
    let mut call = Call::start(rules(), &[]);
    call.at(500).judge("a", Liveness::Silent).at(1000).judge("b", Liveness::Silent);
    call.at(2000).judge("a", Liveness::Lost).at(2600).judge("b", Liveness::Lost).at(5000);
    assert_eq!(call.sent, ["a@0", "b@500", "c@2600"]);
}

#[test]
fn hedge_against_a_live_node_needs_budget() {
    let mut call =
        Call::start(RetryRules { hedging: Hedging::OnSilenceOrAfter(Duration::from_secs(3)), ..rules() }, &[]);
    call.environment.budget.set(1);
    assert_eq!(call.at(20_000).sent, ["a@0", "b@3000"]);
}

#[test]
fn call_that_is_not_idempotent_is_never_hedged() {
    let mut call = Call::start(RetryRules { hedging: Hedging::Never, ..rules() }, &[]);
    assert_eq!(call.at(2000).judge("a", Liveness::Lost).at(9000).sent, ["a@0"]);
}

#[test]
fn remembered_silent_node_is_the_last_resort() {
    let mut call = Call::start(rules(), &["a"]);
    call.fail("b", refused()).fail("c", refused()).fail("a", refused());
    assert_eq!(call.sent, ["b@0", "c@0", "a@0"]);
    assert_eq!(call.failure(), Some((None, "connection".into(), false)));
}

#[test]
fn no_quorum_is_reported_without_waiting_for_silent_nodes() {
    let mut call = Call::start(rules(), &[]);
    call.at(500).judge("b", Liveness::Silent).judge("a", Liveness::Silent).at(1000).fail("c", no_quorum());
    assert_eq!(call.failure(), Some((Some("c"), "no_quorum".into(), true)));
}

#[test]
fn rejected_hedge_does_not_end_an_attempt_at_a_live_node() {
    let mut call = Call::start(rules(), &[]);
    call.at(500).judge("a", Liveness::Silent).judge("a", Liveness::Live).fail("b", no_quorum());
    assert_eq!(call.at(9000).failure(), None);
}

#[test]
fn only_the_first_redirect_is_followed_immediately() {
    let mut call = Call::start(rules(), &[]);
    call.at(100).fail("a", redirect("x")).fail("x", refused()).fail("b", redirect("x")).at(200);
    assert_eq!(call.sent, ["a@0", "x@100", "b@100", "x@110"]);
}

#[test]
fn redirect_to_a_node_that_rejected_the_call_is_stale() {
    let mut call = Call::start(rules(), &[]);
    call.fail("a", no_quorum()).fail("b", redirect("a")).fail("c", redirect("a"));
    assert_eq!(call.sent, ["a@0", "b@0", "c@0"]);
    assert_eq!(call.failure(), Some((Some("a"), "no_quorum".into(), false)));
}

#[test]
fn jitter_doubles_up_to_its_cap_and_requested_delays_are_capped() {
    let mut call = Call::start(rules(), &[]);
    call.environment.random = 1.0;
    let mut delays = Vec::new();
    for (url, retry_after_ms) in ["a", "b", "c"].into_iter().cycle().zip([1, 1, 1, 1, 1, 1, 3_600_000]) {
        let now = call.fail(url, busy(retry_after_ms)).now;
        let retry_at = call.state.wake_at(now);
        delays.push(retry_at.since(now).as_millis());
        call.at(retry_at.0 / 1000);
    }
    assert_eq!(delays, [21, 41, 81, 161, 321, 501, 5500]);
}

#[test]
fn call_that_outlasts_outages_starts_over_after_a_backoff() {
    let mut call = Call::start(RetryRules { outlasts_outages: true, ..rules() }, &[]);
    call.at(100).fail("a", refused()).fail("b", refused()).fail("c", refused()).at(200);
    assert_eq!(call.sent, ["a@0", "b@100", "c@100", "a@110"]);
}

#[test]
fn deadline_reports_a_recent_rejection_instead_of_a_timeout() {
    for (failed_at, code) in [(1000, "timeout"), (29_000, "busy")] {
        let mut call = Call::start(rules(), &[]);
        assert_eq!(call.at(failed_at).fail("a", busy(1)).at(30_000).failure().unwrap().1, code);
    }
}

fn hedged_call(budget: u32) -> Call {
    let hedging = Hedging::OnSilenceOrAfter(Duration::from_millis(500));
    let call = Call::start(RetryRules { hedging, ..rules() }, &[]);
    call.environment.budget.set(budget);
    call
}

#[test]
fn leaving_a_node_that_was_overtaken_needs_no_budget() {
    let mut call = hedged_call(0);
    call.at(600).environment.overtaken_at = Some(MonotonicTime::from_millis(600));
    assert_eq!(call.at(5000).sent, ["a@0", "b@700"]);
    assert_eq!(call.state.overtaken_by("b"), [NodeUrl::from("a")]);
    assert!(call.state.overtaken_by("a").is_empty());
}

#[test]
fn hedge_that_is_redirected_to_the_open_attempt_continues_elsewhere_for_free() {
    let mut call = hedged_call(1);
    call.at(500).fail("b", redirect("a")).fail("c", redirect("a")).at(600);
    assert_eq!(call.sent, ["a@0", "b@500", "c@500", "b@550"]);
}

#[test]
fn moving_upload_is_not_hedged() {
    let mut call = hedged_call(1);
    for time in [400, 800, 1200] {
        call.at(time).progress();
    }
    assert_eq!(call.at(2000).sent, ["a@0", "b@1700"]);
}

#[test]
fn silence_on_a_congested_link_needs_budget_until_the_node_is_lost() {
    for (budget, hedge) in [(1, "b@2000"), (0, "b@3500")] {
        let mut call = Call::start(rules(), &[]);
        (call.environment.is_congested, call.environment.budget) = (true, budget.into());
        call.at(2000).judge("a", Liveness::Silent).at(3500).judge("a", Liveness::Lost);
        assert_eq!(call.sent, ["a@0", hedge]);
    }
}

#[test]
fn progress_extends_only_a_stall_timeout() {
    for (has_stall_timeout, end) in [(false, 30_000), (true, 50_000)] {
        let mut call = Call::start(RetryRules { has_stall_timeout, ..rules() }, &[]);
        assert_eq!(call.at(20_000).progress().at(end - 1).failure(), None);
        assert_eq!(call.at(end).failure().unwrap().1, "timeout");
    }
}

#[test]
fn transfer_that_is_always_interrupted_is_not_repeated_forever() {
    let mut call = Call::start(RetryRules { has_stall_timeout: true, outlasts_outages: true, ..rules() }, &[]);
    for (url, round) in ["a", "b", "c", "a"].into_iter().zip(1..) {
        assert_eq!(call.failure(), None);
        call.at(round * 20_000).progress().fail(url, NodeRequestError::Broken("reset".into()));
    }
    assert_eq!(call.failure().unwrap().1, "connection");
}

#[test]
fn not_found_is_not_reported_while_a_node_is_silent() {
    let not_found = || rejection(ProblemDetails::new(ProblemCode::NotFound, ""));
    let mut call = Call::start(rules(), &[]);
    call.at(500).judge("a", Liveness::Silent).fail("b", not_found()).fail("c", not_found());
    assert_eq!(call.at(2000).judge("a", Liveness::Lost).at(29_999).failure(), None);
    assert_eq!(call.at(30_000).failure(), Some((Some("a"), "timeout".into(), true)));
}

/// On a slow network, a node holds each attempt for seconds, and its rejection names the cause.
#[test]
fn deadline_during_a_slow_attempt_reports_the_previous_rejection() {
    let mut call =
        Call::start(RetryRules { deadline: Duration::from_secs(10), hedging: Hedging::Never, ..rules() }, &[]);
    call.at(6_000).fail("a", busy(50)).at(10_000);
    let failure = call.failure.unwrap();
    assert!(failure.outcome_unknown && failure.error.problem_code() == Some(ProblemCode::Busy), "{failure:?}");
}
