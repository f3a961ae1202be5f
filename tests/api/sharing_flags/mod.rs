//! The effect of each flag of the image, sharing and user commands that no scenario elsewhere depends on. The checks of
//! one topic share a node.

mod images;
mod messages;
mod permissions;
mod users;

use image_cloud_base::time::unix_millis;
use serde_json::Value;
use testkit::SharingFixture;

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;

/// Runs a command with `-o json`, and returns the one value that it prints.
async fn run_json(fixture: &SharingFixture, command: &str) -> Value {
    run_json_without_keys(fixture, &fixture.expand_args(command)).await
}

/// Like [`run_json`], for a command that has no `--keys` flag.
async fn run_json_without_keys(fixture: &SharingFixture, command: &str) -> Value {
    let (code, stdout, stderr) = fixture.cluster.run_client(&format!("{command} -o json")).await;
    assert_eq!(code, 0, "{command}: {stderr}");
    serde_json::from_str(&stdout).expect(command)
}

/// Asserts that `expiry` is `hours` after some moment between `start_ms` and now. The ledger has its own clock, so a
/// minute's difference is allowed.
#[track_caller]
fn assert_lifetime(expiry: &Value, start_ms: u64, hours: u64) {
    let earliest = start_ms + hours * HOUR_MS - MINUTE_MS;
    let latest = unix_millis() + hours * HOUR_MS + MINUTE_MS;
    let expiry = expiry.as_u64().unwrap();
    assert!((earliest..=latest).contains(&expiry), "{expiry} is not {hours} h after {start_ms}");
}
