//! Turns a node's [`Outage`] into a failure for the report. The history of terms shows whether the node was the
//! coordinator, and if so, how long it took to replace it.
//!
//! An outage starts at `from` and ends at `active_again`. Its start may be an estimate, but the node was still
//! running at `running_at`. Times are milliseconds on the load generator's clock.

use image_cloud_protocol::election::ElectionCause;
use image_cloud_protocol::id::NodeId;

use super::Outage;
use crate::analyze::failure::{Failover, NodeFailureReport, NodeRole};
use crate::analyze::leadership::{TermHistory, TermStart};
use crate::format::seconds_since;
use crate::record::manifest::RunManifest;

/// How long a node that has transferred leadership for a planned stop may keep running to finish its jobs.
const MAX_STOP_MS: u64 = 35_000;

/// Describes an outage for the report. `active_since` is the end of the node's previous outage.
pub(super) fn failure_report(
    node: NodeId,
    outage: Outage,
    active_since: u64,
    terms: &TermHistory<'_>,
    manifest: &RunManifest,
) -> NodeFailureReport {
    let (role, next_term) = find_role(node, &outage, active_since, terms, manifest);
    // A coordinator that won the next term itself was not replaced.
    let successor = next_term.filter(|start| start.coordinator.node != node);
    let from = match successor {
        // The node must have failed before it was replaced.
        Some(successor) if outage.has_unknown_start() => successor.at_ms.min(outage.from),
        _ => outage.from,
    };
    let seconds = |at_ms: u64| seconds_since(manifest.run.started_unix_ms, at_ms);
    NodeFailureReport {
        node,
        loss: outage.kind,
        was_coordinator: role == NodeRole::Coordinator,
        role,
        failover: successor.map(|successor| measure_failover(node, &outage, successor, manifest)),
        has_unknown_start: outage.has_unknown_start(),
        why: outage.why,
        from_s: seconds(from),
        until_s: outage.down_until.map(seconds),
        active_again_s: outage.active_again.map(seconds),
        recovery: outage.recovery,
        ..NodeFailureReport::default()
    }
}

/// Returns the node's role when it failed. For a coordinator, also returns the term that followed its own, if that term
/// started before the outage ended.
///
/// Clocks differ between nodes, so the best evidence is an election record that names the node as the lost coordinator.
/// Only elections around the time of the outage are considered, with a margin for the errors of two clocks.
fn find_role<'a>(
    node: NodeId,
    outage: &Outage,
    active_since: u64,
    terms: &'a TermHistory<'a>,
    manifest: &RunManifest,
) -> (NodeRole, Option<&'a TermStart<'a>>) {
    let max_clock_error = manifest.cluster.clocks.iter().map(|clock| clock.error_ms).max().unwrap_or(0);
    let margin = 2 * max_clock_error;
    let earliest_failure = outage.running_at.saturating_sub(margin);
    let latest_end = outage.active_again.unwrap_or(u64::MAX).saturating_add(margin);
    let is_term_known = outage.term.is_some();
    let (initial_term, later_terms) = terms.split(earliest_failure, outage.term);

    // A coordinator transfers leadership before a planned stop, and may exit before its Stopping event can be read. The
    // outage then has no term, and the successor's term has started shortly before the outage.
    if !is_term_known && let Some(start) = initial_term {
        let earliest_transfer = outage.running_at.saturating_sub(MAX_STOP_MS).max(active_since);
        if start.at_ms >= earliest_transfer && cause_of_replacing(node, start) == Some(ElectionCause::PlannedStop) {
            return (NodeRole::Coordinator, Some(start));
        }
    }

    // Look for an election during the outage that replaced the node. If the node's last term is known, only the very
    // next term is a candidate.
    let candidate_count = if is_term_known { 1 } else { later_terms.len() };
    let candidates = later_terms.iter().take(candidate_count).take_while(|start| start.at_ms <= latest_end);
    for start in candidates {
        if cause_of_replacing(node, start).is_some_and(is_coordinator_loss) {
            return (NodeRole::Coordinator, Some(start));
        }
    }

    // No record names the node, so its role depends on who led the term that was current when it failed. If the node
    // reported its term, an early time is safe, because `split` skips ahead to the reported term.
    // Otherwise, only the time can decide, so use the best estimate without the margin.
    let failed_at = if is_term_known { earliest_failure } else { outage.running_at };
    let (term_at_failure, terms_after_failure) = terms.split(failed_at, outage.term);
    match term_at_failure {
        Some(term) if term.coordinator.node == node => {
            let next_term = terms_after_failure.first().filter(|start| start.at_ms <= latest_end);
            (NodeRole::Coordinator, next_term)
        }
        Some(_) => (NodeRole::Follower, None),
        None => (NodeRole::Unknown, None),
    }
}

/// Returns the cause of a term's election, if its record names `node` as the previous coordinator.
fn cause_of_replacing(node: NodeId, start: &TermStart<'_>) -> Option<ElectionCause> {
    let election = start.election?;
    let previous_coordinator = election.vacancy?;
    if previous_coordinator.node == node { Some(election.cause) } else { None }
}

/// Whether the previous coordinator failed or stopped, as opposed to transferring leadership and continuing to run.
fn is_coordinator_loss(cause: ElectionCause) -> bool {
    cause == ElectionCause::PlannedStop || !cause.is_leadership_transfer()
}

fn measure_failover(node: NodeId, outage: &Outage, successor: &TermStart<'_>, manifest: &RunManifest) -> Failover {
    let elapsed_ms = successor.at_ms.saturating_sub(outage.from) as f64;
    // The election began after the failure, so its duration is a lower bound that does not depend on comparing clocks.
    let election_ms = successor.election.map_or(0.0, |result| result.took_micros as f64 / 1000.0);

    let clocks = &manifest.cluster.clocks;
    let clock_error = |node| clocks.iter().find(|clock| clock.node == node).map_or(0, |clock| clock.error_ms);
    // An unknown start can be anywhere between `running_at` and `from`.
    let start_error = outage.start_error.unwrap_or(outage.from.saturating_sub(outage.running_at));
    Failover {
        coordinator: successor.coordinator,
        took_ms: elapsed_ms.max(election_ms),
        error_ms: (start_error + clock_error(node) + clock_error(successor.reporter)) as f64,
    }
}
