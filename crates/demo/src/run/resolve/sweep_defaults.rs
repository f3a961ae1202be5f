//! Replaces the defaults that would disturb a sweep's comparison. Each replacement is added to the runs' command as if
//! the user had typed it, so that the command repeats the run.

use crate::format::format_count;
use crate::run::arguments::{DemoArguments, FailureInjectionMode};
use crate::run::setup_error::SetupError;

/// What a sweep varies.
pub(crate) struct Variation {
    pub compares_elections: bool,
    /// Whether some runs have random failures and others do not.
    pub toggles_random_failures: bool,
    /// `None` unless the number of nodes varies.
    pub largest_cluster: Option<usize>,
}

/// Adapts `arguments` to a sweep, and returns notes for the user.
pub(crate) fn apply(
    arguments: &mut DemoArguments,
    variation: &Variation,
    cores: usize,
) -> Result<Vec<String>, SetupError> {
    if arguments.keep_running {
        let message = "--keep-running cannot be used in a sweep; hint: omit it, or start a single run";
        return Err(SetupError::Usage(message.to_owned()));
    }
    if variation.toggles_random_failures && !arguments.attach.is_empty() {
        let message =
            "a sweep cannot turn random failures on and off with --attach; hint: use --failures none,scenario";
        return Err(SetupError::Usage(message.to_owned()));
    }
    let mut notes = Vec::new();

    let has_chosen_failures =
        arguments.failures.is_some() || arguments.down.is_some() || arguments.configured.failures.random;
    if !has_chosen_failures && !variation.compares_elections {
        if arguments.fail_for.is_some() {
            let message = "--fail-for requires --failures in a sweep; hint: add --failures scenario";
            return Err(SetupError::Usage(message.to_owned()));
        }
        arguments.failures = Some(FailureInjectionMode::None);
        arguments.command = arguments.command.with("failures", "none");
        notes.push("Failure injection is off in a sweep; turn it on with --failures scenario.".to_owned());
    }

    let has_load_per_node = arguments.simulated_load.len() > 1;
    if variation.compares_elections && !has_load_per_node {
        notes.push("Nodes may tie for the lowest load; give them unequal loads with --simulated-load.".to_owned());
    }

    // A node gets the same number of workers in every run: its share of the cores in the largest cluster.
    let has_chosen_workers = !arguments.workers.is_empty() || arguments.configured.jobs.workers > 0;
    if !has_chosen_workers && let Some(nodes) = variation.largest_cluster {
        let workers = (cores / nodes).max(1) as u32;
        arguments.workers = vec![workers];
        arguments.command = arguments.command.with("workers", workers);
        notes.push(format!("Every node has {}.", format_count(workers.into(), "worker")));
    }
    Ok(notes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_fixtures::parse_arguments;

    #[test]
    fn nodes_get_their_share_of_the_cores_in_the_largest_cluster() {
        let variation =
            Variation { compares_elections: false, toggles_random_failures: false, largest_cluster: Some(5) };
        for (cores, workers, note) in [(17, 3, "Every node has 3 workers."), (2, 1, "Every node has 1 worker.")] {
            let mut arguments = parse_arguments(&["--failures", "none"]);
            assert_eq!(apply(&mut arguments, &variation, cores).unwrap(), [note]);
            assert_eq!(arguments.workers, [workers]);
        }
    }
}
