//! Validates a sweep, and derives each run's options (its [`RunSpec`]) from those of the sweep. Defaults that would
//! disturb the comparison are replaced, so that only the swept options vary.
//!
//! A sweep runs the load test for every *combination* of the values of some options, which are its *axes*.

use super::axis::Axis;
use super::plan::{Combination, PlannedRun, SweepPlan};
use crate::format::format_count;
use crate::render::run_conditions::describe_settings;
use crate::run::options::FailureInjectionMode;
use crate::run::setup::SetupError;
use crate::run::spec::RunSpec;

/// A validated sweep.
#[derive(Debug)]
pub struct Sweep {
    pub plan: SweepPlan,
    /// What all runs have in common.
    pub spec: RunSpec,
    /// The command line that reproduces the sweep.
    pub command: String,
    /// Notes on the conditions, for the terminal and the report.
    pub notes: Vec<String>,
}

impl Sweep {
    pub fn new(spec: RunSpec, plan: SweepPlan, cores: usize) -> Result<Sweep, SetupError> {
        if spec.arguments.keep_running {
            let message = "--keep-running cannot be used in a sweep; hint: omit it, or start a single run";
            return Err(SetupError::Usage(message.to_owned()));
        }
        let command = spec.command.to_string();
        let mut sweep = Sweep { plan, spec, command, notes: Vec::new() };

        let machines = sweep.spec.arguments.conditions.team.machines.unwrap_or(1);
        if machines > 1 {
            sweep.notes.push(format!("The load comes from {machines} machines."));
        }
        sweep.disable_default_failures()?;
        let has_load_per_node = sweep.spec.simulated_load.len() > 1;
        if sweep.plan.varies(Axis::ELECTION) && !has_load_per_node {
            let note = "Nodes may tie for the lowest load; give them unequal loads with --simulated-load.";
            sweep.notes.push(note.to_owned());
        }
        sweep.pin_workers_per_node(cores);
        sweep.validate_combinations()?;

        // The election rule can differ between the runs, so it is not listed among their common settings.
        let common = RunSpec { election: None, ..sweep.spec.clone() };
        if let Some(list) = describe_settings(&common.changed_settings()) {
            sweep.notes.push(format!("Node settings: {list}."));
        }
        Ok(sweep)
    }

    /// Returns the options of one run: those of the sweep, with the run's own combination and seed.
    pub fn spec_for(&self, run: &PlannedRun) -> Result<RunSpec, SetupError> {
        let combination = &self.plan.combinations[run.combination_index];
        // The combination's values overwrite the options of the same name, which is done in the spec's JSON form.
        let mut json_options = self.spec.shared_options();
        json_options.extend(combination.fields());
        let machine_specific_options = self.spec.local_options();
        let mut spec = RunSpec::from_parts(json_options, machine_specific_options)?;
        spec.arguments.seed = Some(run.seed);
        spec.arguments.conditions.team.more_runs = run.number < self.plan.runs.len();

        // The command line must reproduce this run alone.
        spec.command = spec.command.with("seed", run.seed).without("repeat");
        let Combination(settings) = combination;
        for (axis, value) in settings {
            spec.command = spec.command.with(axis.name, value);
        }
        Ok(spec)
    }

    /// Turns failure injection off, unless the user configured failures or the sweep compares election rules.
    fn disable_default_failures(&mut self) -> Result<(), SetupError> {
        let arguments = &mut self.spec.arguments;
        let is_configured = arguments.failures.is_some() || arguments.conditions.down.is_some();
        if is_configured || self.plan.varies(Axis::ELECTION) {
            return Ok(());
        }
        if arguments.conditions.fail_for.is_some() {
            let message = "--fail-for requires --failures in a sweep; hint: add --failures scenario";
            return Err(SetupError::Usage(message.to_owned()));
        }
        arguments.failures = Some(FailureInjectionMode::None);
        self.spec.command = self.spec.command.with("failures", "none");
        self.notes.push("Failure injection is off in a sweep; turn it on with --failures scenario.".to_owned());
        Ok(())
    }

    /// If the number of nodes varies, gives a node the same number of workers in every run: its share of the cores in
    /// the largest cluster. A number that the user configured is kept.
    fn pin_workers_per_node(&mut self, cores: usize) {
        let sizes = self.plan.combinations.iter().filter_map(|combination| combination.value(Axis::NODES));
        let Some(largest) = sizes.filter_map(|size| size.parse::<usize>().ok()).max() else { return };
        let conditions = &mut self.spec.arguments.conditions;
        let is_set_by_flag = !conditions.workers.is_empty();
        let is_set_by_configuration = self.spec.configured.jobs.workers > 0;
        if is_set_by_flag || is_set_by_configuration {
            return;
        }
        let workers = (cores / largest).max(1) as u32;
        conditions.workers = vec![workers];
        self.spec.command = self.spec.command.with("workers", workers);
        self.notes.push(format!("Every node has {}.", format_count(workers.into(), "worker")));
    }

    /// Checks the options of each combination before anything runs, and adds the notes on their election rules.
    fn validate_combinations(&mut self) -> Result<(), SetupError> {
        for run in self.plan.runs.iter().filter(|run| run.repeat == 1) {
            let spec = self.spec_for(run)?;
            spec.resolve()?;
            if let Some(note) = spec.election_note()
                && !self.notes.contains(&note)
            {
                self.notes.push(note);
            }
        }
        Ok(())
    }
}
