//! The plan of a sweep: every combination of the listed values, and the order of the runs.
//!
//! Repeats are interleaved (A B C, A B C), so that a machine that gets slower or busier affects all combinations alike.
//! The runs of one repeat share a seed, and therefore their images.

use std::time::Duration;

use thiserror::Error;

use super::axis::Axis;

/// Maximum number of runs in a sweep.
pub const MAX_RUNS: u32 = 1000;

/// One value for each axis, which is an option that the sweep varies.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Combination(pub Vec<(Axis, String)>);

impl Combination {
    pub fn value(&self, axis: Axis) -> Option<&str> {
        self.0.iter().find(|(other, _)| *other == axis).map(|(_, value)| value.as_str())
    }

    /// Returns the values as JSON fields, named after their options. Numeric values become JSON numbers.
    pub fn fields(&self) -> impl Iterator<Item = (String, serde_json::Value)> {
        self.0.iter().map(|(axis, text)| {
            let value = text.parse().unwrap_or_else(|_| serde_json::Value::String(text.clone()));
            (axis.name.to_owned(), value)
        })
    }

    pub fn without(&self, axis: Axis) -> Combination {
        Combination(self.0.iter().filter(|(other, _)| *other != axis).cloned().collect())
    }

    /// Describes the combination, e.g. `10 clients, load placement`. Empty if no axis is swept.
    pub fn describe(&self) -> String {
        self.0.iter().map(|(axis, value)| axis.describe(value)).collect::<Vec<_>>().join(", ")
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlannedRun {
    /// Position in the sweep, from 1.
    pub number: usize,
    /// Index into [`SweepPlan::combinations`].
    pub combination_index: usize,
    /// Repeat number, from 1.
    pub repeat: u32,
    pub seed: u64,
    /// Name of the run directory inside the sweep's directory.
    pub directory: String,
}

#[derive(Debug, Error, PartialEq, Eq)]
pub enum PlanError {
    #[error("--{} lists {value} twice; hint: list each value once, and use --repeat N for repeats", .axis.name)]
    Duplicate { axis: Axis, value: String },
    #[error("the sweep has {0} runs, but the limit is {MAX_RUNS}; hint: shorten the lists or lower --repeat")]
    TooManyRuns(u64),
}

#[derive(Clone, Debug)]
pub struct SweepPlan {
    /// The swept axes and their values.
    pub axes: Vec<(Axis, Vec<String>)>,
    pub combinations: Vec<Combination>,
    pub repeats: u32,
    /// The seed of the first repeat. Each later repeat adds 1.
    pub seed: u64,
    pub runs: Vec<PlannedRun>,
}

impl SweepPlan {
    /// Plans `repeats` runs of every combination. The values must be in canonical form, to detect duplicates.
    pub fn new(axes: Vec<(Axis, Vec<String>)>, repeats: u32, seed: u64) -> Result<SweepPlan, PlanError> {
        let mut run_count = u64::from(repeats);
        for (_, values) in &axes {
            run_count = run_count.saturating_mul(values.len() as u64);
        }
        if run_count > u64::from(MAX_RUNS) {
            return Err(PlanError::TooManyRuns(run_count));
        }
        check_no_duplicates(&axes)?;
        let combinations = all_combinations(&axes);

        let digits = run_count.to_string().len();
        let mut runs = Vec::new();
        for repeat in 1..=repeats {
            for (combination_index, combination) in combinations.iter().enumerate() {
                let number = runs.len() + 1;
                let suffix: String =
                    combination.0.iter().map(|(axis, value)| format!("-{}-{value}", axis.name)).collect();
                runs.push(PlannedRun {
                    number,
                    combination_index,
                    repeat,
                    seed: seed.wrapping_add(u64::from(repeat - 1)),
                    directory: format!("run-{number:0digits$}{suffix}"),
                });
            }
        }
        Ok(SweepPlan { axes, combinations, repeats, seed, runs })
    }

    pub fn varies(&self, axis: Axis) -> bool {
        self.axes.iter().any(|(swept, _)| *swept == axis)
    }

    /// Describes a run, e.g. `10 clients, load placement, repeat 2`.
    pub fn describe(&self, run: &PlannedRun) -> String {
        let combination = self.combinations[run.combination_index].describe();
        if combination.is_empty() {
            format!("repeat {}", run.repeat)
        } else if self.repeats == 1 {
            combination
        } else {
            format!("{combination}, repeat {}", run.repeat)
        }
    }

    /// Estimates the time for the remaining runs, given the `run_times` of the finished ones. A run should take as
    /// long as the last one of its combination. If that combination has not run yet, the mean of all finished runs is
    /// used. Before any run has finished, `expected` is used.
    pub fn remaining_time(&self, run_times: &[Duration], expected: Option<Duration>) -> Option<Duration> {
        let fallback =
            if run_times.is_empty() { expected? } else { run_times.iter().sum::<Duration>() / run_times.len() as u32 };
        let mut time_by_combination = vec![fallback; self.combinations.len()];
        for (run, duration) in self.runs.iter().zip(run_times) {
            time_by_combination[run.combination_index] = *duration;
        }
        let remaining = self.runs.iter().skip(run_times.len()).map(|run| time_by_combination[run.combination_index]);
        Some(remaining.fold(Duration::ZERO, Duration::saturating_add))
    }
}

fn check_no_duplicates(axes: &[(Axis, Vec<String>)]) -> Result<(), PlanError> {
    for (axis, values) in axes {
        for (index, value) in values.iter().enumerate() {
            if values[..index].contains(value) {
                return Err(PlanError::Duplicate { axis: *axis, value: value.clone() });
            }
        }
    }
    Ok(())
}

/// Returns the Cartesian product of the axes' values, in which the last axis changes most often.
fn all_combinations(axes: &[(Axis, Vec<String>)]) -> Vec<Combination> {
    let mut combinations = vec![Combination::default()];
    for (axis, values) in axes {
        let mut extended = Vec::new();
        for Combination(earlier_settings) in &combinations {
            for value in values {
                let mut settings = earlier_settings.clone();
                settings.push((*axis, value.clone()));
                extended.push(Combination(settings));
            }
        }
        combinations = extended;
    }
    combinations
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Plans a sweep from comma-separated lists.
    pub fn plan(lists: &[(Axis, &str)], repeats: u32) -> Result<SweepPlan, PlanError> {
        let axes = lists.iter().map(|(axis, list)| (*axis, list.split(',').map(str::to_owned).collect()));
        SweepPlan::new(axes.collect(), repeats, 7)
    }

    #[test]
    fn repeats_are_interleaved_and_share_their_seed() {
        let plan = plan(&[(Axis::CLIENTS, "1,10"), (Axis::PLACEMENT, "load,single")], 3).unwrap();
        let order: Vec<_> = plan.runs.iter().map(|run| (run.combination_index, run.seed)).collect();
        assert_eq!(order.len(), 12);
        assert_eq!(order[..6], [(0, 7), (1, 7), (2, 7), (3, 7), (0, 8), (1, 8)]);
        assert_eq!(plan.describe(&plan.runs[5]), "1 client, single placement, repeat 2");
        assert_eq!(plan.runs[2].directory, "run-03-clients-10-placement-load");
    }

    #[test]
    fn duplicates_and_huge_sweeps_are_rejected() {
        let duplicate = PlanError::Duplicate { axis: Axis::RATE, value: "5".to_owned() };
        assert_eq!(plan(&[(Axis::RATE, "5,9,5")], 1).unwrap_err(), duplicate);
        assert_eq!(plan(&[(Axis::RATE, "5,9")], 501).unwrap_err(), PlanError::TooManyRuns(1002));
        assert_eq!(plan(&[], MAX_RUNS).unwrap().runs.len(), 1000);
    }

    #[test]
    fn remaining_time_follows_each_combination() {
        let plan = plan(&[(Axis::CLIENTS, "1,50")], 2).unwrap();
        let remaining = |took: &[u64], expected: Option<u64>| {
            let took: Vec<_> = took.iter().copied().map(Duration::from_secs).collect();
            plan.remaining_time(&took, expected.map(Duration::from_secs)).map(|time| time.as_secs())
        };
        assert_eq!((remaining(&[], None), remaining(&[], Some(10))), (None, Some(40)));
        assert_eq!((remaining(&[2], None), remaining(&[2, 30, 2], None)), (Some(6), Some(30)));
    }
}
