//! What a call to the leader can change, and the error that its failure therefore becomes.
//!
//! A call fails with the error of one attempt, such as `no_quorum`, which says that this attempt was not applied. If
//! another attempt of a write may have been applied, the caller must get `outcome_unknown` instead.

use image_cloud_protocol::id::RequestId;
use image_cloud_protocol::problem_details::ProblemCode;

use super::is_unsafe_redirect;
use crate::api::error::{ClientError, NodeRequestError, describe_unknown_outcome};
use crate::api::write_guard::{CHECK_ADVICE, WriteGuard};

/// Every call to the leader states its kind.
#[derive(Clone, Copy)]
pub(in crate::api) enum CallKind<'a> {
    Read,
    /// A write that is retried until the deadline. `advice` is the next step if its outcome is unknown.
    Write {
        advice: &'static str,
    },
    /// A write whose request ID the cluster remembers only for a limited time.
    GuardedWrite(&'a WriteGuard),
    /// A guarded write that the user can retry with its request ID. A bulk request has no single `id`.
    StoreWrite {
        guard: &'a WriteGuard,
        id: Option<RequestId>,
    },
}

/// The final error of a call to the leader.
pub(in crate::api) struct LeaderCallFailure {
    pub error: ClientError,
    /// Whether an attempt may have been applied.
    pub outcome_unknown: bool,
}

impl<'a> CallKind<'a> {
    pub fn guard(self) -> Option<&'a WriteGuard> {
        match self {
            CallKind::Read | CallKind::Write { .. } => None,
            CallKind::GuardedWrite(guard) | CallKind::StoreWrite { guard, .. } => Some(guard),
        }
    }

    /// Returns the error to report for a failed call of this kind.
    pub fn error_for(self, failure: LeaderCallFailure) -> ClientError {
        let LeaderCallFailure { error, outcome_unknown } = failure;
        if !outcome_unknown {
            return error;
        }
        match self {
            CallKind::Read => error,
            CallKind::Write { advice } => add_unknown_outcome(error, advice),
            CallKind::GuardedWrite(_) => add_unknown_outcome(error, CHECK_ADVICE),
            CallKind::StoreWrite { guard, id } => error.into_outcome_unknown(&guard.advice(id)),
        }
    }
}

/// Like [`ClientError::into_outcome_unknown`], but changes only the message of an internal error or a malformed
/// response. Their codes do not deny that the write was applied, and scripts rely on their different exit code.
fn add_unknown_outcome(mut error: ClientError, advice: &str) -> ClientError {
    let detail = match &mut error {
        // A redirect shows that the node has not applied the request.
        ClientError::Exchange { source, .. } if is_unsafe_redirect(source) => return error,
        ClientError::Exchange { source: NodeRequestError::BadAnswer(detail), .. } => detail,
        ClientError::Exchange { source: NodeRequestError::Refused(problem), .. }
            if problem.code == ProblemCode::Internal =>
        {
            &mut problem.detail
        }
        _ => return error.into_outcome_unknown(advice),
    };
    *detail = describe_unknown_outcome(detail, advice);
    error
}
