//! The retry rules of a call: its deadline, when it may *hedge* (try a second node while the first attempt is still
//! open), and how it continues after each error.

use std::time::Duration;

use image_cloud_protocol::problem_details::ProblemCode;

use super::nodes::NodeUrl;
use crate::api::error::NodeRequestError;
use crate::api::settings::ClientSettings;

/// When a call may start an attempt while another one is open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hedging {
    /// The call is not idempotent.
    Never,
    /// Hedge when the node stops responding.
    OnSilence,
    /// Also hedge after this long without progress. A node that responds may still have a hung worker, or be
    /// partitioned from its peers.
    OnSilenceOrAfter(Duration),
}

impl Hedging {
    pub(super) fn progress_timeout(self) -> Option<Duration> {
        match self {
            Hedging::OnSilenceOrAfter(timeout) => Some(timeout),
            Hedging::Never | Hedging::OnSilence => None,
        }
    }
}

/// How a call continues after a failed attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Recovery {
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

#[derive(Clone, Copy, Debug)]
pub struct RetryRules {
    pub deadline: Duration,
    /// Whether the deadline counts from the last progress, instead of from the start.
    pub has_stall_timeout: bool,
    pub hedging: Hedging,
    /// Whether to start over when the call has failed at every node, instead of giving up.
    pub outlasts_outages: bool,
    pub recovery: fn(&NodeRequestError) -> Recovery,
    pub backoff_cap: Duration,
}

impl RetryRules {
    /// Returns the rules for an idempotent call.
    pub(crate) fn new(settings: &ClientSettings, recovery: fn(&NodeRequestError) -> Recovery) -> Self {
        RetryRules {
            deadline: settings.request_deadline,
            has_stall_timeout: false,
            hedging: Hedging::OnSilence,
            outlasts_outages: false,
            recovery,
            backoff_cap: settings.back_off_cap,
        }
    }

    pub fn for_job(settings: &ClientSettings) -> Self {
        // Hedging by half of the deadline leaves the second attempt as much time as the first has had.
        let progress_timeout = (settings.request_deadline / 2).max(settings.attempt_timeout);
        let hedging = Hedging::OnSilenceOrAfter(progress_timeout);
        RetryRules { hedging, outlasts_outages: true, ..RetryRules::new(settings, job_recovery) }
    }
}

fn job_recovery(error: &NodeRequestError) -> Recovery {
    match error.problem_code() {
        // Another node may have higher limits or a faster link.
        Some(ProblemCode::TooLarge | ProblemCode::TooSlow) => Recovery::OtherNodesOnly,
        _ if !error.is_retryable() => Recovery::Fail,
        // A new cluster has no ID until all of its nodes have started.
        Some(ProblemCode::Busy | ProblemCode::NoClusterId) => Recovery::Backoff,
        _ => Recovery::NextNode,
    }
}
