//! Decides what a call does next: wait, start an attempt, start over or give up.
//!
//! | Situation | Action |
//! |---|---|
//! | No attempt is open, because the call is new or was rejected | Start one. It is not a hedge, so it is free. |
//! | An attempt is open | Wait, unless `hedge.rs` plans a second one. |
//! | No responsive node is left | Try a silent node, start over or give up; see `last_resort`. |
//! | The call is a *trial*, a copy of a job that only measures one node | Never hedge, and never change the node. |

use std::time::Duration;

use image_cloud_protocol::time::MonotonicTime;

use super::ClientCore;
use super::attempt::{OpenAttempt, Status};
use super::call::{Call, Failure};
use super::contact::Health;
use super::estimates::seconds;
use super::health::JITTER;
use super::hedge::{MIN_SPEEDUP, NextAttempt};
use crate::api::error::NodeRequestError;

/// An open call is assessed at least this often. The client needs the same time to notice a silent node.
const MAX_ASSESSMENT_INTERVAL: Duration = Duration::from_millis(500);

/// A trial runs for at least this long, which measures even a very slow link once.
const MIN_TRIAL_TIME: Duration = Duration::from_secs(1);

pub(super) struct Decision {
    pub action: Action,
    /// When to decide again, unless something happens earlier.
    pub recheck_at: Option<MonotonicTime>,
}

pub(super) enum Action {
    Wait,
    Start(NextAttempt),
    /// Try all nodes again after a backoff.
    StartOver,
    GiveUp(Failure),
}

impl ClientCore {
    /// Decides what a call does next. Its open attempts must just have been assessed, if it may hedge.
    pub(super) fn decide(&self, now: MonotonicTime, call: &Call) -> Decision {
        if call.is_trial()
            && let Some(attempt) = call.open.first()
        {
            return Decision { action: self.review_trial(now, call, attempt), recheck_at: Some(now + MIN_TRIAL_TIME) };
        }
        if now < call.backoff_until {
            return Decision { action: Action::Wait, recheck_at: Some(call.backoff_until) };
        }
        if call.open.is_empty() {
            return Decision { action: self.choose_action(now, call), recheck_at: None };
        }
        if !call.may_hedge(now) {
            return Decision { action: Action::Wait, recheck_at: None };
        }
        // The older a call is, the less a short delay matters, so the interval is a quarter of its age.
        let interval = (now.since(call.started_at) / 4).clamp(JITTER, MAX_ASSESSMENT_INTERVAL);
        Decision { action: self.choose_action(now, call), recheck_at: Some(now + interval) }
    }

    fn choose_action(&self, now: MonotonicTime, call: &Call) -> Action {
        let candidates = call.candidates(&self.nodes);
        // A trial is pointless without its preferred node, which is the one to measure.
        let is_preferred_available = candidates.first() == call.preferred.as_ref();
        if call.is_trial() && !is_preferred_available {
            return Action::GiveUp(call.timeout_failure(now));
        }
        // No responsive node is left: none to try, and none with an open attempt.
        if candidates.is_empty() && call.open.iter().all(|attempt| attempt.status() == Status::Silent) {
            return self.last_resort(now, call);
        }
        if call.open.is_empty() {
            return Action::Start(NextAttempt { candidates, targets_faster_node: false, spends_budget: false });
        }
        match self.plan_hedge(now, call, candidates) {
            Some(hedge) => Action::Start(hedge),
            None => Action::Wait,
        }
    }

    /// Ends a trial whose link is still slow or stuck, because it occupies the link and prevents the next trial.
    fn review_trial(&self, now: MonotonicTime, call: &Call, attempt: &OpenAttempt) -> Action {
        let Some(size) = call.job_size() else { return Action::Wait };
        let Some(usual_seconds) = self.usual_seconds(size) else { return Action::Wait };
        let time_limit = seconds(MIN_SPEEDUP * usual_seconds).max(MIN_TRIAL_TIME);
        let is_slow = now.since(attempt.sent_at) >= time_limit;
        let waits_for_network =
            self.transfers.get(attempt.id).is_some_and(|transfer| self.transfers.is_on_link(transfer));
        if is_slow && waits_for_network { Action::GiveUp(call.timeout_failure(now)) } else { Action::Wait }
    }

    /// Decides for a call whose nodes have all failed it or are silent.
    fn last_resort(&self, now: MonotonicTime, call: &Call) -> Action {
        // Silent nodes are tried only if no attempt is open, so that a call waits at no more than one of them.
        let untried = if call.open.is_empty() { call.eligible(&self.nodes).collect() } else { Vec::new() };
        let may_start_over = call.rules.outlasts_outages;
        if !untried.is_empty() {
            // The untried nodes are all silent. A node that rejected the call but still responds is more promising.
            let has_responsive_node = call.excluded().any(|node| !self.nodes[node].contact.is_silent());
            if may_start_over && has_responsive_node {
                return Action::StartOver;
            }
            let next = NextAttempt { candidates: untried, targets_faster_node: false, spends_budget: false };
            return Action::Start(next);
        }

        // If no node of this cluster responds and another cluster has one of the addresses, waiting will not help.
        if call.open.is_empty()
            && self.nodes.are_all_silent()
            && let Some(failure) = call.find_exclusion(NodeRequestError::is_foreign_node)
        {
            return Action::GiveUp(failure);
        }

        // The only option is to retry the excluded nodes, which have already failed this call.
        let has_excluded_nodes = call.excluded().next().is_some();
        if may_start_over && has_excluded_nodes {
            return Action::StartOver;
        }
        let are_attempts_lost = call.open.iter().all(|attempt| self.nodes.health(now, attempt.node) == Health::Lost);
        match call.final_failure(are_attempts_lost) {
            Some(failure) => Action::GiveUp(failure),
            None => Action::Wait,
        }
    }
}
