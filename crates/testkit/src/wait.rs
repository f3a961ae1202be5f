//! Polls for conditions with a timeout. The failure message describes the condition.

use std::time::Duration;

use image_cloud_base::time::now;
use image_cloud_protocol::time::MonotonicTime;

/// Default timeout for a condition, generous enough for a busy machine.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// The polling interval grows between these bounds, so that short waits end promptly and long ones cost little CPU
/// time.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(5);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(100);

fn poll_interval(started: MonotonicTime) -> Duration {
    (now().since(started) / 5).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL)
}

/// Returns a test's path without the crate name, as the test binary's filter expects it. Used by tests that re-execute
/// themselves in a subprocess.
pub fn full_test_name(module: &str, test: &str) -> String {
    let (_program, path) = module.split_once("::").expect("tests are in modules");
    format!("{path}::{test}")
}

/// Polls until `condition` returns a value.
pub async fn wait_for<T>(description: &str, mut condition: impl AsyncFnMut() -> Option<T>) -> T {
    let started = now();
    loop {
        if let Some(value) = condition().await {
            return value;
        }
        assert!(now() < started + WAIT_TIMEOUT, "timed out after {WAIT_TIMEOUT:?} waiting until {description}");
        tokio::time::sleep(poll_interval(started)).await;
    }
}

/// Blocking version of [`wait_for`].
#[track_caller]
pub fn eventually<T>(description: &str, condition: impl FnMut() -> Option<T>) -> T {
    eventually_within(WAIT_TIMEOUT, description, condition)
}

/// Like [`eventually`], with a custom timeout.
#[track_caller]
pub fn eventually_within<T>(timeout: Duration, description: &str, mut condition: impl FnMut() -> Option<T>) -> T {
    let started = now();
    loop {
        if let Some(value) = condition() {
            return value;
        }
        assert!(now() < started + timeout, "timed out after {timeout:?} waiting until {description}");
        std::thread::sleep(poll_interval(started));
    }
}
