//! The parameters in which kinds of calls differ.

use std::time::Duration;

use image_cloud_base::protocol::problem_details::ProblemCode;

use super::nodes::NodeUrl;
use crate::api::error::NodeRequestError;
use crate::api::settings::ClientSettings;

/// When a call may start an attempt while another one is open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hedging {
    /// The call is not idempotent.
    Never,
    OnSilence,
    /// Also after this long without progress at a live node, which may have a hung worker or be cut off from its peers.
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
    /// Whether to start over when every node has been excluded, instead of failing.
    pub outlasts_outages: bool,
    pub recovery: fn(&NodeRequestError) -> Recovery,
    pub backoff_cap: Duration,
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
            backoff_cap: settings.back_off_cap,
        }
    }

    pub fn for_job(settings: &ClientSettings) -> Self {
        let recovery = |error: &NodeRequestError| match error.problem_code() {
            // Each node has its own limits, and its own link.
            Some(ProblemCode::TooLarge | ProblemCode::TooSlow) => Recovery::OtherNodesOnly,
            _ if !error.is_retryable() => Recovery::Fail,
            // A new cluster has no ID until all of its nodes have started.
            Some(ProblemCode::Busy | ProblemCode::NoClusterId) => Recovery::Backoff,
            _ => Recovery::NextNode,
        };
        // Whatever the estimates say, a second attempt gets as much time as the first has had.
        let hedging = Hedging::OnSilenceOrAfter((settings.request_deadline / 2).max(settings.attempt_timeout));
        RetryRules { hedging, outlasts_outages: true, ..RetryRules::new(settings, recovery) }
    }
}
