//! Stops a write's retries before they could apply it twice.
//!
//! The cluster detects a duplicate by its request ID, but remembers the ID only for a limited time. Once an attempt may
//! have been applied, further attempts are therefore safe only within a [`RetryWindow`].

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;

use image_cloud_base::time::now_with_sleep;
use image_cloud_protocol::id::RequestId;
use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};
use parking_lot::Mutex;
use reqwest::{RequestBuilder, Response};
use tokio::sync::SetOnce;

use super::client_core::{RETRY_WINDOW, RetryWindow};
use super::error::{ClientError, NodeRequestError};
use super::http;

pub const CHECK_ADVICE: &str = "check whether it was applied before you send it again";

/// Enforces the retry window for the attempts of one write.
#[derive(Default)]
pub(super) struct WriteGuard {
    window: Mutex<RetryWindow>,
    /// The URL of the first attempt that was stopped because the window had closed.
    stopped_url: SetOnce<String>,
}

impl WriteGuard {
    /// Sends one attempt to the node at `url`. If the window has closed, this future stays pending forever, so the
    /// caller must also wait for [`Self::stopped`].
    pub async fn send(&self, url: &str, request: RequestBuilder) -> Result<Response, NodeRequestError> {
        let attempt = self.window.lock().start_attempt(now_with_sleep());
        let mut open_request = pin!(http::send(request));
        // The computer may sleep while the request waits for a connection, and wake up after the window has closed. So
        // check the window before every poll, with a clock that includes the time asleep.
        let guarded_request = poll_fn(|context| {
            if self.window.lock().may_send(now_with_sleep(), attempt) {
                return open_request.as_mut().poll(context);
            }
            // Setting the URL wakes `stopped`. It fails harmlessly if another attempt has been stopped already.
            let _ = self.stopped_url.set(url.to_owned());
            Poll::Pending
        });
        let result = guarded_request.await;
        let certainly_not_applied = result.as_ref().is_err_and(|error| !error.is_outcome_unknown());
        if certainly_not_applied {
            self.window.lock().rule_out(attempt);
        }
        result
    }

    /// Resolves with the write's error once an attempt has been stopped because the window had closed.
    pub async fn stopped(&self) -> ClientError {
        let address = self.stopped_url.wait().await.clone();
        let detail = format!(
            "no result arrived while retries were safe, but the request may have been applied; hint: {CHECK_ADVICE}"
        );
        let problem = ProblemDetails::new(ProblemCode::OutcomeUnknown, detail);
        ClientError::Exchange { address, source: NodeRequestError::Refused(Box::new(problem)) }
    }

    /// Returns the next step after an unknown outcome. `id` is `None` for a bulk request, which has one ID per write.
    ///
    /// The text must contain `id` even if a retry is unsafe, because the `client` command appends its own advice
    /// to an error message that lacks the ID.
    pub fn advice(&self, id: Option<RequestId>) -> String {
        if !self.window.lock().is_open(now_with_sleep()) {
            let ids = id.map_or("its request IDs".to_owned(), |id| format!("request ID {id}"));
            return format!("{CHECK_ADVICE}, because the cluster may have forgotten {ids}");
        }
        let ids = id.map_or("the same request IDs".to_owned(), |id| format!("--request-id {id}"));
        // This call may itself be a retry, so only the user knows when the first attempt was.
        format!("retry with {ids} within {} s of your first attempt, or else {CHECK_ADVICE}", RETRY_WINDOW.as_secs())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advice_states_the_retry_window() {
        assert!(WriteGuard::default().advice(None).starts_with("retry with the same request IDs within 30 s "));
    }
}
