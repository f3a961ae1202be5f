//! Routes requests to the leader: remembers it, follows redirects, and decides which errors to retry.
//!
//! A call consists of attempts at single nodes, starting at the leader hint: the URL of the last known leader. A hedge
//! is an attempt that starts while another is still open. The caller supplies two functions: `build_request` creates
//! the request for a node's base URL, and `read_response` decodes a successful response.

mod call_kind;

use std::time::Duration;

use image_cloud_protocol::job::route as job_route;
use image_cloud_protocol::problem_details::ProblemCode;
use reqwest::{RequestBuilder, Response};

pub(super) use self::call_kind::{CallKind, LeaderCallFailure};
use super::client_core::{Health, Hedging, NodeUrl, Recovery, RetryRules};
use super::cluster_client::Cluster;
use super::error::{ClientError, NodeRequestError};
use super::http;
use super::write_guard::WriteGuard;

/// How long a request waits at a responsive node before it is also sent to another one. A leader that is partitioned
/// from its peers still responds to liveness checks, but cannot commit. This delay gives its peers time to replace it.
pub(super) const HEDGE_DELAY: Duration = Duration::from_millis(500);

/// The start of the error message for an unsafe redirect: one that switches between `https` and `http`.
const UNSAFE_REDIRECT: &str = "not following the redirect to";

impl Cluster {
    /// Sends an idempotent request to the leader or, if the leader is unknown, to any node, which forwards it. A node
    /// that reports no quorum may be in a minority partition, so the other nodes are tried before that error is
    /// returned.
    pub(super) async fn call_leader<T: Send, Read: Future<Output = Result<T, NodeRequestError>> + Send>(
        &self,
        kind: CallKind<'_>,
        build_request: impl Fn(&str) -> RequestBuilder + Sync,
        read_response: impl Fn(Response) -> Read + Sync,
    ) -> Result<T, ClientError> {
        self.call_leader_with(kind, Hedging::OnSilenceOrAfter(HEDGE_DELAY), build_request, read_response).await
    }

    /// Like [`call_leader`](Self::call_leader), with another hedging rule.
    pub(super) async fn call_leader_with<T: Send, Read: Future<Output = Result<T, NodeRequestError>> + Send>(
        &self,
        kind: CallKind<'_>,
        hedging: Hedging,
        build_request: impl Fn(&str) -> RequestBuilder + Sync,
        read_response: impl Fn(Response) -> Read + Sync,
    ) -> Result<T, ClientError> {
        let result = self.run_attempts(kind.guard(), hedging, build_request, read_response).await;
        result.map_err(|failure| kind.error_for(failure))
    }

    /// Runs the attempts of a call. A `guard` ends the call before a retry could apply a write again. Report a failure
    /// with [`CallKind::error_for`].
    pub(super) async fn run_attempts<T: Send, Read: Future<Output = Result<T, NodeRequestError>> + Send>(
        &self,
        guard: Option<&WriteGuard>,
        hedging: Hedging,
        build_request: impl Fn(&str) -> RequestBuilder + Sync,
        read_response: impl Fn(Response) -> Read + Sync,
    ) -> Result<T, LeaderCallFailure> {
        let shared = &*self.shared;
        let mut rules = RetryRules::new(&shared.settings, choose_recovery);
        rules.hedging = hedging;
        // Cap the backoff at its initial value, because every millisecond of backoff prolongs a failover.
        rules.backoff_cap = shared.settings.back_off_base.min(rules.backoff_cap);

        // Each attempt's `async move` block takes what it captures, so give it references, which can be copied.
        let build_request = &build_request;
        let read_response = &read_response;
        let send = move |url: NodeUrl| async move {
            let attempt = send_attempt(guard, &url, build_request(&url));
            let attempt_result = match hedging {
                // Without a hedge, the only way to leave a hung node is to abandon the attempt.
                Hedging::Never => shared.driver.run_while_healthy(&url, Health::Lost, rules.deadline, attempt).await,
                _ => attempt.await,
            };
            let response = attempt_result.map_err(|error| self.handle_attempt_error(&url, error))?;
            let reported_leader = self.reported_leader(&response);
            let value = read_response(response).await?;
            Ok((reported_leader, value))
        };

        let hint = shared.leader_url.lock().clone();
        let result = tokio::select! {
            biased;
            result = shared.driver.request(rules, hint, send) => result,
            error = stopped_by(guard) => return Err(LeaderCallFailure { error, outcome_unknown: true }),
        };
        let (responder, attempt_output) = result.map_err(|failure| LeaderCallFailure {
            outcome_unknown: failure.outcome_unknown,
            error: self.call_error(failure),
        })?;
        let (reported_leader, value) = attempt_output;
        *shared.leader_url.lock() = Some(reported_leader.unwrap_or(responder));
        Ok(value)
    }

    /// Returns the URL of the last known leader, or of the node that served the last call.
    pub(crate) fn leader_hint(&self) -> Option<String> {
        self.shared.leader_url.lock().as_deref().map(str::to_owned)
    }

    /// Returns the leader that `response` names, if it is a configured address. Other addresses may be unreachable from
    /// this client.
    fn reported_leader(&self, response: &Response) -> Option<NodeUrl> {
        let leader = response.headers().get(job_route::LEADER)?.to_str().ok()?;
        let is_configured = self.shared.index_of(leader).is_some();
        is_configured.then(|| NodeUrl::from(leader))
    }

    /// Updates the leader hint after an error from the node at `url`. Returns the same error, except that an unsafe
    /// redirect is replaced by a final error.
    fn handle_attempt_error(&self, url: &str, error: NodeRequestError) -> NodeRequestError {
        let mut hint = self.shared.leader_url.lock();
        // Another request may have replaced the hint already, in which case it must not be cleared.
        let is_hinted_node = hint.as_deref() == Some(url);
        match choose_recovery(&error) {
            // Requests carry credentials, so a node must not be able to redirect the client from TLS to plain HTTP.
            Recovery::Redirect(leader) if scheme(&leader) != scheme(url) => {
                if is_hinted_node {
                    *hint = None;
                }
                let detail = format!("{UNSAFE_REDIRECT} {leader}, which does not use {}", scheme(url));
                return NodeRequestError::BadAnswer(detail);
            }
            Recovery::Redirect(leader) => *hint = Some(leader),
            // A final error does not indicate a leader change.
            Recovery::Fail => {}
            Recovery::NextNode | Recovery::OtherNodesOnly | Recovery::Backoff => {
                if is_hinted_node {
                    *hint = None;
                }
            }
        }
        error
    }
}

async fn send_attempt(
    guard: Option<&WriteGuard>,
    url: &str,
    request: RequestBuilder,
) -> Result<Response, NodeRequestError> {
    match guard {
        Some(guard) => guard.send(url, request).await,
        None => http::send(request).await,
    }
}

/// Resolves when `guard` ends the call. Never resolves without a guard.
async fn stopped_by(guard: Option<&WriteGuard>) -> ClientError {
    match guard {
        Some(guard) => guard.stopped().await,
        None => std::future::pending().await,
    }
}

/// Decides how a call to the leader continues after a failed attempt.
fn choose_recovery(error: &NodeRequestError) -> Recovery {
    if !error.is_retryable() || is_unsafe_redirect(error) {
        return Recovery::Fail;
    }
    let NodeRequestError::Refused(problem) = error else { return Recovery::NextNode };
    match problem.code {
        ProblemCode::NotLeader => match &problem.leader {
            Some(leader) => Recovery::Redirect(leader.as_str().into()),
            None => Recovery::Backoff,
        },
        // A node requests a retry delay if it expects to have a quorum soon. Otherwise, another node may have a quorum.
        ProblemCode::NoQuorum if error.retry_after().is_some() => Recovery::Backoff,
        ProblemCode::NoQuorum => Recovery::NextNode,
        // A node in standby does not know the leader.
        ProblemCode::NotActive => Recovery::NextNode,
        _ => Recovery::Backoff,
    }
}

/// Recognizes the error with which `handle_attempt_error` replaces an unsafe redirect.
fn is_unsafe_redirect(error: &NodeRequestError) -> bool {
    matches!(error, NodeRequestError::BadAnswer(detail) if detail.starts_with(UNSAFE_REDIRECT))
}

/// Returns the URL's scheme: `http` or `https`.
fn scheme(url: &str) -> &str {
    url.split_once("://").map_or("", |(scheme, _)| scheme)
}
