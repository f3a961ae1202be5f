//! Checks reports against the truth, in seeded histories with failures, wrong clocks, latency, congestion, lost
//! connections, pauses and interruptions. `SEEDS=1000` runs more.

mod world;

use std::ops::Range;

use self::world::{Fault, TrueFailure, World};
use super::failure::{NodeFailureReport, NodeRole};
use super::report::RunReport;
use super::run_analysis::analyze;
use crate::format::seconds_since;
use crate::render::text::render_run_report;
use crate::test_fixtures::START_UNIX_MS;

fn seconds(at_ms: u64) -> f64 {
    seconds_since(START_UNIX_MS, at_ms)
}

/// Whether the run observed enough of a failure to be sure of it.
fn has_evidence(world: &World, failure: &TrueFailure) -> bool {
    let observed_from_ms = failure.down.start.max(START_UNIX_MS - 1800);
    let observed_until_ms = failure.down.end.min(world.end);
    let observed_ms = observed_until_ms.saturating_sub(observed_from_ms);
    let is_reported_by_node = failure.fault != Fault::Unplugged && failure.down.end + 3000 < world.end;
    failure.down.end > START_UNIX_MS && (is_reported_by_node || observed_ms > 3000 + 9 * world.latency)
}

/// Checks the report of one generated history, and returns its number of failures.
fn check(seed: u64) -> usize {
    let world = World::generate(seed, 6);
    let (manifest, events, records) = world.observe(seed);
    let report = analyze(&manifest, &events, &records);
    let context = format!("seed {seed}: {:?}\n{:?}\n{:?}", world.failures, report.failures, report.connection_losses);
    check_failures(&world, &report, &context);
    check_connection_losses(&world, &report, &context);
    for clock in &report.clocks {
        let skew = world.skews[usize::from(clock.node.0) - 1];
        assert!(clock.offset_ms.abs_diff(skew) <= clock.error_ms, "{clock:?} should be {skew}; seed {seed}");
    }
    let text = render_run_report(&report.clone().with_derived_conditions());
    let has_negative_number =
        text.split(" -").skip(1).any(|rest| rest.starts_with(|first: char| first.is_ascii_digit()));
    assert!(!has_negative_number, "seed {seed}: {text}");
    report.failures.len()
}

fn check_failures(world: &World, report: &RunReport, context: &str) {
    let mut reported = report.failures.iter().peekable();
    for truth in &world.failures {
        let (from_s, until_s) = (seconds(truth.down.start), seconds(truth.down.end));
        // Without an event or a heartbeat, a failure is dated by the last response.
        let tolerance_s = if from_s < 0.0 { 3.0 } else { 0.3 + 0.004 * world.latency as f64 };
        let is_start_right = |found: &NodeFailureReport| {
            // On a slow link, a node can restart before a poll is overdue. The report then gives the latest possible time.
            let is_unobserved = found.has_unknown_start && until_s - from_s < 0.01 * world.latency as f64;
            let expected_s = if is_unobserved { until_s } else { from_s };
            (found.from_s - expected_s).abs() < tolerance_s
        };
        let found = reported.next_if(|found| found.node.0 == truth.node && is_start_right(found));
        let Some(found) = found else {
            assert!(!has_evidence(world, truth), "{truth:?} is missing or out of order; {context}");
            continue;
        };
        let is_end_right = match found.until_s {
            Some(found_s) => (found_s - until_s).abs() < 0.6 + 0.014 * world.latency as f64,
            None => truth.down.end + 1000 + 14 * world.latency > world.end,
        };
        assert!(is_end_right, "{truth:?} has the wrong end; {context}");
        let role = if truth.failover.is_some() { NodeRole::Coordinator } else { NodeRole::Follower };
        assert!(
            found.role == role || (found.role == NodeRole::Unknown && from_s < 0.0),
            "{truth:?} has the wrong role; {context}"
        );
        if let Some(failover) = found.failover {
            let (successor, elected_ms) = truth.failover.unwrap();
            let error_ms = (failover.took_ms - (elected_ms - truth.down.start) as f64).abs();
            assert!(
                failover.coordinator.node.0 == successor && error_ms <= failover.error_ms,
                "{truth:?} has the wrong failover; {context}"
            );
        }
        let is_failover_known = truth.failover.is_some() && from_s > 0.0 && truth.down.start + 2000 < world.end;
        assert!(found.failover.is_some() || !is_failover_known, "{truth:?} has no failover; {context}");
    }
    assert_eq!(reported.next(), None, "a failure was invented; {context}");
}

fn check_connection_losses(world: &World, report: &RunReport, context: &str) {
    for (node, period) in world.link_outages.iter().filter(|(_, period)| period.end + 3000 < world.end) {
        let mut losses =
            report.connection_losses.iter().filter(|loss| (loss.from_s - seconds(period.start)).abs() < 1.5);
        let is_right =
            losses.any(|loss| node.is_none_or(|node| node == loss.node.0) && loss.was_running == node.is_some());
        assert!(is_right, "the lost connection to {node:?} at {period:?} is wrong; {context}");
    }
    for loss in &report.connection_losses {
        let mut possible_causes: Vec<&Range<u64>> = Vec::new();
        possible_causes.extend(world.link_outages.iter().chain(&world.rejections).map(|(_, period)| period));
        possible_causes.extend(&world.congestion);
        possible_causes.extend(world.outages_around_failures.iter().chain(&world.islands).map(|(_, period)| period));
        if !loss.was_running {
            possible_causes.extend(world.failures.iter().map(|failure| &failure.down));
        }
        // Responses to earlier requests still arrive for one round trip, so a short loss can be noticed after its end.
        let round_trip = 2 * world.latency;
        let overlaps = possible_causes.iter().any(|period| {
            seconds(period.start) < loss.until_s.unwrap_or(f64::MAX) && loss.from_s < seconds(period.end + round_trip)
        });
        assert!(overlaps, "{loss:?} was invented; {context}");
    }
}

#[test]
fn report_finds_every_failure_with_evidence_and_invents_none() {
    let seeds = std::env::var("SEEDS").ok().and_then(|text| text.parse().ok()).unwrap_or(0).max(30);
    let failures: usize = (0..seeds).map(check).sum();
    assert!(failures as u64 > seeds, "only {failures} failures were checked");
}
