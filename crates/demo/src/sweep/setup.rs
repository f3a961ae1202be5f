//! Derives the description of each run from that of the sweep, so that only the swept options vary.

use super::axis::Axis;
use super::plan::{PlannedRun, SweepPlan};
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
    pub fn new(mut spec: RunSpec, plan: SweepPlan, cores: usize) -> Result<Sweep, SetupError> {
        let usage_error = |message: &str| Err(SetupError::Usage(message.to_owned()));
        let (command, arguments, mut notes) = (spec.command.to_string(), &mut spec.arguments, Vec::new());
        let conditions = &mut arguments.conditions;
        if arguments.keep_running {
            return usage_error("--keep-running cannot be used in a sweep; hint: omit it, or start a single run");
        }
        if let Some(machines @ 2..) = conditions.team.machines {
            notes.push(format!("The load comes from {machines} machines."));
        }
        if arguments.failures.is_none() && conditions.down.is_none() && !plan.varies(Axis::ELECTION) {
            if conditions.fail_for.is_some() {
                return usage_error("--fail-for requires --failures in a sweep; hint: add --failures scenario");
            }
            arguments.failures = Some(FailureInjectionMode::None);
            spec.command = spec.command.with("failures", "none");
            notes.push("Failure injection is off in a sweep; turn it on with --failures scenario.".to_owned());
        }
        if plan.varies(Axis::ELECTION) && spec.simulated_load.len() < 2 {
            notes.push("Nodes may tie for the lowest load; give them unequal loads with --simulated-load.".to_owned());
        }
        let sizes = plan.combinations.iter().filter_map(|values| values.value(Axis::NODES)?.parse::<usize>().ok());
        if let Some(largest) =
            sizes.max().filter(|_| conditions.workers.is_empty() && spec.configured.jobs.workers == 0)
        {
            conditions.workers = vec![(cores / largest).max(1) as u32];
            spec.command = spec.command.with("workers", conditions.workers[0]);
            notes.push(format!("Every node has {}.", format_count(conditions.workers[0].into(), "worker")));
        }
        let mut sweep = Sweep { plan, spec, command, notes };
        for run in sweep.plan.runs.iter().filter(|run| run.repeat == 1) {
            let spec = sweep.spec_for(run)?;
            spec.resolve()?;
            let note = spec.election_note().filter(|note| !sweep.notes.contains(note));
            sweep.notes.extend(note);
        }
        let settings = describe_settings(&RunSpec { election: None, ..sweep.spec.clone() }.changed_settings());
        sweep.notes.extend(settings.map(|list| format!("Node settings: {list}.")));
        Ok(sweep)
    }

    pub fn spec_for(&self, run: &PlannedRun) -> Result<RunSpec, SetupError> {
        let mut shared = self.spec.shared();
        shared.extend(self.plan.combinations[run.combination].fields());
        let mut spec = RunSpec::from_parts(shared, self.spec.local())?;
        spec.arguments.seed = Some(run.seed);
        let (single, values) =
            (spec.command.with("seed", run.seed).without("repeat"), &self.plan.combinations[run.combination].0);
        spec.command = values.iter().fold(single, |command, (axis, value)| command.with(axis.name, value));
        spec.arguments.conditions.team.more_runs = run.number < self.plan.runs.len();
        Ok(spec)
    }
}
