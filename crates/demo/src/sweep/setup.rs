//! Validates a sweep, and derives each run's options (its [`DemoArguments`]) from those of the sweep.
//!
//! A sweep runs the load test for every *combination* of the values of some options, which are its *axes*.

use std::collections::BTreeSet;

use super::axis::Axis;
use super::plan::{Combination, PlannedRun, SweepPlan};
use crate::record::condition_list::NONE;
use crate::run::arguments::DemoArguments;
use crate::run::resolve::sweep_defaults::{self, Variation};
use crate::run::setup::SetupError;

/// A validated sweep.
#[derive(Debug)]
pub struct Sweep {
    pub plan: SweepPlan,
    /// What all runs have in common.
    pub arguments: DemoArguments,
    /// The command line that reproduces the sweep.
    pub command: String,
    /// Notes on the conditions, for the terminal and the report.
    pub notes: Vec<String>,
    /// The warnings about the options of any run.
    pub warnings: BTreeSet<String>,
}

impl Sweep {
    pub fn new(mut arguments: DemoArguments, plan: SweepPlan, cores: usize) -> Result<Sweep, SetupError> {
        let command = arguments.command.to_string();
        let sizes = plan.combinations.iter().filter_map(|combination| combination.value(Axis::NODES));
        let mut modes = plan.combinations.iter().filter_map(|combination| combination.value(Axis::FAILURES));
        let variation = Variation {
            compares_elections: plan.varies(Axis::ELECTION),
            toggles_random_failures: modes.any(|mode| mode == "random"),
            largest_cluster: sizes.filter_map(|size| size.parse().ok()).max(),
        };
        let notes = sweep_defaults::apply(&mut arguments, &variation, cores)?;
        let mut sweep = Sweep { plan, arguments, command, notes, warnings: BTreeSet::new() };
        sweep.validate_combinations()?;
        Ok(sweep)
    }

    /// Returns the options of one run: those of the sweep, with the run's own combination and seed.
    pub fn arguments_for(&self, run: &PlannedRun) -> Result<DemoArguments, SetupError> {
        let combination = &self.plan.combinations[run.combination_index];
        // The combination's values overwrite the options of the same name, which is done in their JSON form.
        let mut json_options = self.arguments.shared_options();
        json_options.extend(combination.fields());
        let machine_specific_options = self.arguments.local_options();
        let mut arguments = DemoArguments::from_parts(json_options, machine_specific_options)?;
        arguments.seed = Some(run.seed);
        arguments.more_runs = run.number < self.plan.runs.len();

        // The command line must reproduce this run alone.
        arguments.command = arguments.command.with("seed", run.seed).without("repeat");
        let Combination(settings) = combination;
        for (axis, value) in settings {
            arguments.command = arguments.command.with(axis.name, value);
        }
        // In a list of failure modes, `--fail-for` applies to those that have failures.
        if combination.value(Axis::FAILURES) == Some(NONE) {
            arguments.fail_for = None;
            arguments.command = arguments.command.without("fail-for");
        }
        Ok(arguments)
    }

    /// Checks the options of each combination before anything runs, and collects their warnings and notes.
    fn validate_combinations(&mut self) -> Result<(), SetupError> {
        for run in self.plan.runs.iter().filter(|run| run.repeat == 1) {
            let plan = self.arguments_for(run)?.resolve()?;
            self.warnings.extend(plan.warnings);
            if let Some(note) = plan.own_nodes.and_then(|own| own.election_note)
                && !self.notes.contains(&note)
            {
                self.notes.push(note);
            }
        }
        Ok(())
    }
}
