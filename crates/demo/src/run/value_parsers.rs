//! Parses the values of the demo's options. Clap prints the errors.

use std::time::Duration;

use image_cloud_base::cli::split_hints;
use image_cloud_protocol::units::parse::{integer_parser, parse_duration, parse_millis};

use crate::analyze::threshold::MetricThreshold;

pub(crate) const MAX_CLIENTS: u32 = 10_000;

/// Clients abandon a request after 30 s, so no job with a longer delay could succeed.
const MAX_DELAY_MS: u64 = 29_999;

const MAX_LATENCY_MS: u64 = 2000;

pub(super) fn parse_clients(text: &str) -> Result<u32, String> {
    // A leading zero is what a thousands separator leaves behind: `1,050` arrives as `1` and `050`.
    if text.len() == 3 && text.starts_with('0') {
        return Err("a comma separates the values of a list, so write a number such as 1000 without one".to_owned());
    }
    integer_parser(1..=MAX_CLIENTS)(text)
}

/// Parses a threshold. Clap prints the error, so its hint must already be on a separate line.
pub(super) fn parse_threshold(text: &str) -> Result<MetricThreshold, String> {
    text.parse().map_err(split_hints)
}

pub(super) fn parse_run_duration(text: &str) -> Result<Duration, String> {
    let range = Duration::from_secs(1)..=Duration::from_secs(24 * 3600);
    let duration = parse_duration(text)?;
    if range.contains(&duration) { Ok(duration) } else { Err("expected 1s to 24h".into()) }
}

pub(super) fn parse_failure_duration(text: &str) -> Result<Duration, String> {
    let range = Duration::from_millis(100)..=Duration::from_secs(600);
    let duration = parse_duration(text)?;
    if range.contains(&duration) { Ok(duration) } else { Err("expected 100ms to 10m".into()) }
}

pub(super) fn parse_delay(text: &str) -> Result<u64, String> {
    let millis = parse_millis(text)?;
    if millis <= MAX_DELAY_MS { Ok(millis) } else { Err("expected less than 30s, which is the request timeout".into()) }
}

pub(super) fn parse_latency(text: &str) -> Result<u64, String> {
    let millis = parse_millis(text)?;
    if millis <= MAX_LATENCY_MS { Ok(millis) } else { Err("expected at most 2s".into()) }
}

pub(super) fn parse_bandwidth(text: &str) -> Result<f64, String> {
    match text.parse() {
        Ok(mbit) if (0.1..=100_000.0).contains(&mbit) => Ok(mbit),
        _ => Err("expected a number of Mbit/s from 0.1 to 100000, e.g. 20".into()),
    }
}

pub(super) fn parse_time(text: &str) -> Result<Duration, String> {
    let range = Duration::from_millis(1)..=Duration::from_secs(24 * 3600);
    let time = parse_duration(text)?;
    if range.contains(&time) { Ok(time) } else { Err("expected 1ms to 24h".into()) }
}

pub(super) fn parse_team(text: &str) -> Result<String, String> {
    let has_valid_length = (1..=32).contains(&text.len());
    let has_valid_characters = text.chars().all(|ch| ch.is_ascii_alphanumeric() || "-_".contains(ch));
    if has_valid_length && has_valid_characters {
        Ok(text.to_ascii_lowercase())
    } else {
        Err("expected 1 to 32 letters, digits, - or _".into())
    }
}

pub(super) fn parse_load(text: &str) -> Result<f64, &'static str> {
    match text.parse() {
        Ok(load) if (0.0..=1000.0).contains(&load) => Ok(load),
        _ => Err("expected a number from 0 to 1000"),
    }
}
