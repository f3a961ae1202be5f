//! The values and combinations of options that are usage errors.

use image_cloud_base::platform::process::max_open_file_limit;
use image_cloud_client::jobs::PlacementPolicy;

use super::error::{CliUsageError, MAX_TOTAL_REQUESTS};
use crate::load::generator_limits;
use crate::run::arguments::{DemoArguments, FailureInjectionMode};
use crate::run::setup_error::SetupError;

/// Checks that the options fit each other and the cluster. Only the first conflict is reported.
pub(super) fn check(arguments: &DemoArguments, failures: FailureInjectionMode) -> Result<(), CliUsageError> {
    check_load(arguments)?;
    check_down(arguments)?;
    check_machines_and_shape(arguments)?;
    check_own_node_options(arguments)?;
    check_duration_and_placement(arguments)?;
    check_fail_for(arguments, failures)?;
    check_list_lengths(arguments)?;
    check_open_files(arguments, max_open_file_limit())
}

/// Checks that an assistant was given none of the options that it receives from the leading machine.
pub(crate) fn check_assistant(arguments: &DemoArguments, is_typed: impl Fn(&str) -> bool) -> Result<(), SetupError> {
    if arguments.assist
        && let Some(id) = arguments.shared_options().keys().find(|id| is_typed(id))
    {
        let flag = id.replace('_', "-");
        return Err(SetupError::Usage(format!(
            "--assist cannot be used with --{flag}; hint: omit --{flag}, because the first machine defines the run"
        )));
    }
    Ok(())
}

/// Checks the rate and the numbers of requests and clients.
fn check_load(arguments: &DemoArguments) -> Result<(), CliUsageError> {
    if let Some(rate) = arguments.rate
        && !(0.1..=100_000.0).contains(&rate)
    {
        return Err(CliUsageError::Rate(rate.to_string()));
    }
    let total = arguments.total();
    if total > MAX_TOTAL_REQUESTS && arguments.duration.is_none() {
        return Err(CliUsageError::TooMany { clients: arguments.clients, requests: arguments.requests, total });
    }
    if arguments.op.is_sharing() && arguments.clients < 2 {
        return Err(CliUsageError::Alone);
    }
    Ok(())
}

/// Returns the error "`flag` cannot be used with `other`".
fn conflict(flag: &'static str, other: &'static str, hint: &'static str) -> CliUsageError {
    CliUsageError::Conflict { flag, other, hint }
}

fn conflict_with_share(flag: &'static str) -> CliUsageError {
    conflict(flag, "--op share", "use another --op, e.g. seal")
}

fn check_down(arguments: &DemoArguments) -> Result<(), CliUsageError> {
    if arguments.down.is_some() && arguments.failures.is_some_and(|mode| mode != FailureInjectionMode::None) {
        return Err(conflict("--down", "--failures scenario or random", "omit one of the two options"));
    }
    if arguments.down.is_some() && arguments.fail_for.is_some() {
        return Err(conflict("--down", "--fail-for", "omit --fail-for"));
    }

    let is_attached = !arguments.attach.is_empty();
    // Even `--down 0` conflicts with the options above. The remaining checks concern the number of nodes.
    let nodes_down = arguments.down.unwrap_or(0);
    if !is_attached && nodes_down >= arguments.nodes {
        return Err(conflict("--down", "--nodes that leave no node running", "lower --down or raise --nodes"));
    }
    if is_attached && nodes_down > 0 {
        if arguments.op.is_sharing() {
            return Err(conflict("--down", "both --attach and --op share", "omit --down"));
        }
        // The demo cannot tell attached nodes to recover, so the whole run must fit in one failure of a known length.
        if arguments.down_duration().is_none() {
            return Err(conflict(
                "--down",
                "--attach unless the run has a short --duration",
                "use a --duration instead of --requests, of at most 9m54s with its --warm-up, so that the nodes \
                 return by themselves",
            ));
        }
    }
    Ok(())
}

/// Checks `--machines` and the options that shape the load over time.
fn check_machines_and_shape(arguments: &DemoArguments) -> Result<(), CliUsageError> {
    let machines = arguments.machines.unwrap_or(1);
    if machines > arguments.clients {
        return Err(conflict("--machines", "a lower number of --clients", "use at least one client per machine"));
    }
    if arguments.op.is_sharing() {
        if machines > 1 {
            return Err(conflict_with_share("--machines"));
        }
        if arguments.warm_up.is_some() {
            return Err(conflict_with_share("--warm-up"));
        }
        if arguments.timeout.is_some() {
            return Err(conflict_with_share("--timeout"));
        }
        if arguments.ramp.is_some() {
            return Err(conflict_with_share("--ramp"));
        }
    }
    Ok(())
}

fn check_own_node_options(arguments: &DemoArguments) -> Result<(), CliUsageError> {
    let is_attached = !arguments.attach.is_empty();
    // Either all nodes have an emulated link or none has, so checking the first is enough.
    let emulates_links = arguments.link(0).is_some();
    if emulates_links {
        let flag = if arguments.latency.is_empty() { "--bandwidth" } else { "--latency" };
        if is_attached {
            return Err(conflict(flag, "--attach", "omit --latency and --bandwidth, which need the demo's own nodes"));
        }
        if arguments.op.is_sharing() {
            return Err(conflict_with_share(flag));
        }
    }
    if is_attached && !arguments.delay.is_empty() {
        return Err(conflict(
            "--delay",
            "--attach",
            "start each node with `cloud-node N --simulated-delay MS` instead",
        ));
    }
    if is_attached && !arguments.workers.is_empty() {
        return Err(conflict("--workers", "--attach", "start each node with `cloud-node N --workers COUNT` instead"));
    }
    if is_attached && arguments.election.is_some() {
        let hint = "omit --election, and set election.strategy or election.prefer on each node";
        return Err(conflict("--election", "--attach", hint));
    }
    if is_attached && !arguments.simulated_load.is_empty() {
        return Err(conflict("--simulated-load", "--attach", "run `client load NODE --add LOAD --for TIME` instead"));
    }
    Ok(())
}

fn check_duration_and_placement(arguments: &DemoArguments) -> Result<(), CliUsageError> {
    let is_share = arguments.op.is_sharing();
    if is_share && arguments.duration.is_some() {
        let hint = "replace --duration with --requests, which determines the number of views to grant";
        return Err(conflict("--duration", "--op share", hint));
    }
    if is_share && arguments.placement != PlacementPolicy::Load {
        let hint = "use another --op, because views always go to the coordinator";
        return Err(conflict("--placement", "--op share", hint));
    }
    Ok(())
}

fn check_fail_for(arguments: &DemoArguments, failures: FailureInjectionMode) -> Result<(), CliUsageError> {
    let Some(fail_for) = arguments.fail_for else { return Ok(()) };
    let is_attached = !arguments.attach.is_empty();
    if is_attached && failures != FailureInjectionMode::Scenario {
        return Err(conflict("--fail-for", "--attach unless the demo injects failures", "set --failures to scenario"));
    }
    if failures == FailureInjectionMode::None {
        return Err(conflict("--fail-for", "--failures none", "omit --fail-for, or set --failures to scenario"));
    }
    if arguments.duration.is_some_and(|duration| fail_for >= duration) {
        return Err(conflict(
            "--fail-for",
            "a --duration that is not longer",
            "shorten --fail-for or lengthen --duration",
        ));
    }
    Ok(())
}

/// Checks that each per-node option has one value for all nodes, or one for each.
fn check_list_lengths(arguments: &DemoArguments) -> Result<(), CliUsageError> {
    let lengths = [
        ("--delay", arguments.delay.len()),
        ("--workers", arguments.workers.len()),
        ("--latency", arguments.latency.len()),
        ("--bandwidth", arguments.bandwidth.len()),
        ("--simulated-load", arguments.simulated_load.len()),
    ];
    for (flag, values) in lengths {
        if values > 1 && values != usize::from(arguments.nodes) {
            return Err(CliUsageError::ListLength { flag, values, nodes: arguments.nodes });
        }
    }
    Ok(())
}

/// Checks that all clients can connect within the `limit` on open files. With `--rate` (an open loop), the demo lowers
/// its number of requests in flight to fit the limit, so only one request needs to fit.
pub(in crate::run) fn check_open_files(arguments: &DemoArguments, limit: u64) -> Result<(), CliUsageError> {
    let in_flight = if arguments.rate.is_some() { 1 } else { arguments.concurrent_requests() };
    let in_flight_per_machine = in_flight.div_ceil(arguments.machines.unwrap_or(1));
    let sockets = in_flight_per_machine * arguments.sockets_per_connection();
    // The size of an attached cluster is not known yet, so assume at least the default of `--nodes`.
    let nodes = arguments.attach.len().max(arguments.nodes.into());
    let needed = generator_limits::files_needed(sockets, nodes);
    if needed > limit { Err(CliUsageError::OpenFiles { clients: arguments.clients, needed, limit }) } else { Ok(()) }
}
