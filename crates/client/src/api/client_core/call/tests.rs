//! Steps a call through attempts on the nodes `a`, `b` and `c`.

use image_cloud_protocol::id::{NodeId, RequestId};
use image_cloud_protocol::job::{EncryptionRequest, ImageJobKind};
use image_cloud_protocol::problem_details::ProblemDetails;

use super::*;
use crate::api::client_core::budget::CALLS_PER_ATTEMPT;
use crate::api::client_core::{AnnouncedJob, CallFailure, ClientInput, Health, Progress};
use crate::api::placement_policy::PlacementPolicy;
use crate::api::settings::{ClientSettings, NodeAddress};

const ID: CallId = 0;

/// One upload, without jitter. The retry budget starts empty, and no probe is answered.
struct Call {
    core: ClientCore,
    verdicts: BTreeMap<&'static str, Health>,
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
    NodeRequestError::Connection("Connection refused".into())
}

impl Call {
    fn start(rules: RetryRules, silent: &[&'static str]) -> Call {
        Call::upload(10_000, rules, silent)
    }

    fn upload(bytes: u64, rules: RetryRules, silent: &[&'static str]) -> Call {
        let nodes = ["a", "b", "c"].map(|url| NodeAddress { node: None, url: url.into() }).into();
        let mut core = ClientCore::new(
            ClientSettings { back_off_base: Duration::ZERO, ..ClientSettings::new(nodes, 0) }.into(),
            0,
        );
        while core.budget.try_spend() {}
        let (now, verdicts) = (MonotonicTime(0), silent.iter().map(|url| (*url, Health::Silent)).collect());
        let mut call = Call { core, verdicts, now, sent: Vec::new(), failure: None };
        let kind = CallKind::Upload { bytes, processing_time: Duration::ZERO };
        call.step(ClientInput::Call(ID, Box::new(CallSpec { kind, rules, started_at: now, preferred: None })));
        call
    }

    fn step(&mut self, input: ClientInput) -> &mut Call {
        for node in &mut self.core.nodes.all {
            (node.contact.verdict, node.contact.silence) =
                (self.verdicts.get(&*node.url).copied().unwrap_or_default(), None);
        }
        for effect in self.core.step(self.now, input) {
            match effect {
                ClientEffect::Send(_, attempt) => self.sent.push(format!("{}@{}", attempt.url, self.now.0 / 1000)),
                ClientEffect::Finish(_, outcome) => self.failure = outcome.result.err(),
                _ => {}
            }
        }
        self
    }

    /// Advances the time, waking the core only when it asks for it.
    fn at(&mut self, milliseconds: u64) -> &mut Call {
        let end = MonotonicTime::from_millis(milliseconds);
        while let Some(time) = self.core.wake_at().filter(|time| *time <= end) {
            self.now = time;
            self.step(ClientInput::Time);
        }
        self.now = end;
        self
    }

    fn add_budget(&mut self, attempts: u32) {
        (0..attempts * CALLS_PER_ATTEMPT).for_each(|_| self.core.budget.record_success());
    }

    fn progress(&mut self) -> &mut Call {
        self.step(ClientInput::Progress(self.core.calls[&ID].open[0].id, Progress::Received(2000)))
    }

    fn judge(&mut self, url: &'static str, health: Health) -> &mut Call {
        self.verdicts.insert(url, health);
        self.core.nodes.has_verdict_changed = true;
        self.step(ClientInput::Time)
    }

    fn fail(&mut self, url: &str, error: NodeRequestError) -> &mut Call {
        let attempt = self.core.calls[&ID].open.iter().find(|attempt| *self.core.nodes[attempt.node].url == *url);
        self.step(ClientInput::Ended(ID, attempt.unwrap().id, Err(error)))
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
    call.at(500).judge("a", Health::Silent).at(510).fail("b", busy(40)).at(5000);
    assert_eq!(call.sent, ["a@0", "b@500", "c@550"]);
}

#[test]
fn third_open_attempt_needs_budget_until_the_nodes_are_lost() {
    let mut call = Call::start(rules(), &[]);
    call.at(500).judge("a", Health::Silent).at(1000).judge("b", Health::Silent);
    call.at(2000).judge("a", Health::Lost).at(2600).judge("b", Health::Lost).at(5000);
    assert_eq!(call.sent, ["a@0", "b@500", "c@2600"]);
}

#[test]
fn hedge_against_a_live_node_needs_budget() {
    let mut call =
        Call::start(RetryRules { hedging: Hedging::OnSilenceOrAfter(Duration::from_secs(3)), ..rules() }, &[]);
    call.add_budget(1);
    assert_eq!(call.at(20_000).sent, ["a@0", "b@3000"]);
}

#[test]
fn call_that_is_not_idempotent_is_never_hedged() {
    let mut call = Call::start(RetryRules { hedging: Hedging::Never, ..rules() }, &[]);
    assert_eq!(call.at(2000).judge("a", Health::Lost).at(9000).sent, ["a@0"]);
}

#[test]
fn remembered_silent_node_is_the_last_resort() {
    let mut call = Call::start(rules(), &["a"]);
    call.fail("b", refused()).fail("c", refused()).fail("a", refused());
    assert_eq!(call.sent, ["b@0", "c@0", "a@0"]);
    assert_eq!(call.failure(), Some((None, "connection".into(), false)));
}

/// A running node closes its queued connections after a pause. A long transfer is not worth repeating.
#[test]
fn last_node_gets_one_more_attempt_if_it_drops_a_new_connection() {
    for error in [NodeRequestError::Broken("reset".into()), NodeRequestError::Connection("handshake eof".into())] {
        let mut call = Call::start(rules(), &[]);
        call.fail("a", no_quorum()).fail("b", refused()).at(100).fail("c", error.clone()).at(200);
        assert_eq!(call.sent, ["a@0", "b@0", "c@0", "c@110"]);
        assert!(call.fail("c", error.clone()).failure().is_some());

        let mut call = Call::start(rules(), &[]);
        assert!(call.fail("a", refused()).fail("b", refused()).at(500).fail("c", error).failure().is_some());
    }
}

#[test]
fn last_resort_gets_time_to_respond() {
    let mut call = Call::start(rules(), &["a"]);
    call.judge("a", Health::Lost).fail("b", refused()).fail("c", refused());
    assert_eq!(call.at(199).failure(), None);
    assert!(call.at(200).failure().is_some());
}

#[test]
fn no_quorum_is_reported_without_waiting_for_silent_nodes() {
    let mut call = Call::start(rules(), &[]);
    call.at(500).judge("b", Health::Silent).judge("a", Health::Silent).at(1000).fail("c", no_quorum());
    assert_eq!(call.failure(), Some((Some("c"), "no_quorum".into(), true)));
}

#[test]
fn rejected_hedge_does_not_end_an_attempt_at_a_live_node() {
    let mut call = Call::start(rules(), &[]);
    call.at(500).judge("a", Health::Silent).judge("a", Health::Live).fail("b", no_quorum());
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
    let mut longest = [0; 7];
    for seed in 0..50 {
        let mut call = Call::start(rules(), &[]);
        call.core.settings = ClientSettings::new(Vec::new(), 0).into();
        call.core.rng = rand::SeedableRng::seed_from_u64(seed);
        for (round, retry_after_ms) in [1, 1, 1, 1, 1, 1, 3_600_000].into_iter().enumerate() {
            let retry_at = call.fail(["a", "b", "c"][round % 3], busy(retry_after_ms)).core.calls[&ID].backoff_until;
            longest[round] = longest[round].max(retry_at.since(call.now).as_millis());
            call.at(retry_at.0 / 1000 + 1);
        }
    }
    let mut limits = longest.iter().zip([21, 41, 81, 161, 321, 501, 5500]);
    assert!(limits.all(|(delay, limit)| (limit * 8 / 10..=limit).contains(delay)), "{longest:?}");
}

#[test]
fn dropped_call_leaves_nothing_behind() {
    let mut call = Call::start(rules(), &[]);
    call.at(500).judge("a", Health::Silent).judge("a", Health::Live).at(900).step(ClientInput::Dropped(ID)).at(1000);
    assert_eq!((call.sent.len(), call.core.wake_at(), call.core.transfers.window.is_idle()), (2, None, true));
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
    let mut call = Call::start(RetryRules { hedging, ..rules() }, &[]);
    call.add_budget(budget);
    call
}

#[test]
fn leaving_a_node_that_was_overtaken_needs_no_budget() {
    let mut call = hedged_call(0);
    call.at(600).core.nodes[0].contact.overtaken_at = Some(MonotonicTime::from_millis(600));
    assert_eq!(call.at(5000).sent, ["a@0", "b@625"]);
}

#[test]
fn leaving_a_silent_node_that_was_overtaken_needs_no_budget_on_a_congested_link() {
    let mut call = Call::start(rules(), &[]);
    call.core.nodes.congested_at = Some(call.now);
    call.at(1700).core.nodes[0].contact.overtaken_at = Some(MonotonicTime::from_millis(1700));
    assert_eq!(call.judge("a", Health::Silent).sent, ["a@0", "b@1700"]);
}

#[test]
fn hedge_does_not_wait_behind_its_own_dead_upload() {
    let deadline = Duration::from_millis(2500);
    let hedging = Hedging::OnSilenceOrAfter(deadline / 4);
    for is_free in [false, true] {
        let mut call =
            Call::upload(1_000_000, RetryRules { deadline, hedging, has_stall_timeout: true, ..rules() }, &[]);
        if is_free {
            call.core.nodes[0].contact.overtaken_at = Some(call.now);
        } else {
            call.add_budget(1);
        }
        assert_eq!(call.at(2500).sent, ["a@0", "b@625"]);
    }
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
        call.core.nodes.congested_at = Some(call.now);
        call.add_budget(budget);
        call.at(2000).judge("a", Health::Silent).at(3500).judge("a", Health::Lost);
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
    call.at(500).judge("a", Health::Silent).fail("b", not_found()).fail("c", not_found());
    assert_eq!(call.at(2000).judge("a", Health::Lost).at(29_999).failure(), None);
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

#[test]
fn hedge_that_keeps_failing_needs_budget() {
    let request = EncryptionRequest { request_id: RequestId([0; 16]), operation: ImageJobKind::Seal, size_bytes: 1 };
    let mut call = hedged_call(1);
    let state = call.core.calls.get_mut(&ID).unwrap();
    (state.kind, state.rules.outlasts_outages) =
        (CallKind::Job(AnnouncedJob { request, signer: None }, PlacementPolicy::Single), true);
    for time in (0..20_000).step_by(100) {
        if let Some(hedge) = call.at(time).core.calls[&ID].open.get(1).copied() {
            call.step(ClientInput::Ended(ID, hedge.id, Err(NodeRequestError::Status(502))));
        }
    }
    assert_eq!(call.sent.len(), 4, "{:?}", call.sent);
}

#[test]
fn change_of_address_repeats_idempotent_calls_and_excludes_no_node() {
    for (hedging, sent) in
        [(Hedging::OnSilence, &["a@0", "b@0", "c@0", "c@100"][..]), (Hedging::Never, &["a@0", "b@0", "c@0"])]
    {
        let mut call = Call::start(RetryRules { hedging, ..rules() }, &[]);
        call.fail("a", no_quorum()).fail("b", no_quorum()).at(100).step(ClientInput::Disconnected(vec!["c".into()]));
        assert_eq!(call.at(1000).failure(), None);
        assert_eq!(call.sent, sent);
    }
}

fn foreign_node() -> NodeRequestError {
    rejection(ProblemDetails::new(ProblemCode::WrongCluster, "the node belongs to a different cluster than yours"))
}

#[test]
fn foreign_node_is_reported_only_if_no_member_responds() {
    for (member_error, expected) in [(no_quorum(), "no_quorum"), (refused(), "wrong_cluster")] {
        for foreign in ["a", "b", "c"] {
            let mut call = Call::start(rules(), &[]);
            for url in ["a", "b", "c"] {
                assert_eq!(call.failure(), None);
                call.fail(url, if url == foreign { foreign_node() } else { member_error.clone() });
            }
            let (_, code, _) = call.failure().unwrap();
            assert_eq!(code, expected);
        }
    }
}

#[test]
fn image_of_another_cluster_is_not_sent_to_other_nodes() {
    let mut call = Call::start(rules(), &[]);
    call.fail("a", rejection(ProblemDetails::new(ProblemCode::WrongCluster, "the image belongs to cluster 7")));
    assert_eq!(call.failure(), Some((Some("a"), "wrong_cluster".into(), false)));
}

/// A revocation would otherwise count as done, and a view as denied.
#[test]
fn foreign_node_gives_no_verdict_on_an_image() {
    let details = [
        ("the node belongs to a different cluster than yours", None),
        ("the image belongs to cluster 7", Some(ProblemCode::WrongCluster)),
    ];
    for (detail, expected) in details {
        let source = NodeRequestError::Refused(ProblemDetails::new(ProblemCode::WrongCluster, detail).into());
        let error = crate::ClientError::Exchange { address: String::new(), source };
        assert_eq!(error.member_problem_code(), expected);
    }
}
