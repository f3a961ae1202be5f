//! One of the two results of a comparison, and the measurements that its runs give.

use image_cloud_protocol::id::NodeId;

use crate::analyze::comparison::{BucketMetric, median, standard_error};
use crate::analyze::judge::{Evidence, MeasuredLoad};
use crate::analyze::noise::Estimate;
use crate::analyze::report::RunReport;
use crate::record::condition_list::ConditionList;

pub(crate) struct Side {
    pub name: String,
    /// At least one run.
    pub runs: Vec<RunReport>,
    /// Whether the noise comes from repeats. Otherwise, it comes from the seconds of the only run.
    pub is_repeated: bool,
    /// Caveats that the runs' reports do not show, e.g. that a repeat is missing.
    pub problems: Vec<String>,
}

/// As in a sweep, the median is shown and the mean is judged.
#[derive(Clone, Copy)]
pub(super) struct Measurement {
    pub median: f64,
    pub evidence: Evidence,
}

impl Side {
    pub fn single(name: String, run: RunReport) -> Side {
        Side { name, runs: vec![run], is_repeated: false, problems: Vec::new() }
    }

    pub fn repeated(name: String, runs: Vec<RunReport>, problems: Vec<String>) -> Side {
        Side { name, runs, is_repeated: true, problems }
    }

    /// Returns `None` if no run has the value. Without `per_second`, the noise of a single run is unknown.
    pub(super) fn measure(
        &self,
        value: &dyn Fn(&RunReport) -> Option<f64>,
        per_second: Option<BucketMetric>,
    ) -> Option<Measurement> {
        let mut values: Vec<f64> = self.runs.iter().filter_map(value).collect();
        values.sort_by(f64::total_cmp);
        let median = median(&values)?;
        let mut estimate = Estimate::mean_of(&values);
        if !self.is_repeated {
            estimate.error = per_second.and_then(|metric| standard_error(&self.runs[0], metric));
        }
        let load = self.runs.iter().map(MeasuredLoad::of).reduce(MeasuredLoad::combine)?;
        Some(Measurement { median, evidence: Evidence { estimate, load } })
    }

    /// Returns the winner of each election. If a winner transferred the leadership, only the recipient counts.
    pub(super) fn winners(&self) -> Vec<NodeId> {
        let mut winners = Vec::new();
        for run in &self.runs {
            for (index, election) in run.elections.iter().enumerate() {
                let recipient = election.result.transferred_to;
                let next = run.elections.get(index + 1);
                let is_transfer_listed = next.is_some_and(|next| Some(next.coordinator()) == recipient);
                if !is_transfer_listed {
                    winners.push(recipient.unwrap_or(election.coordinator()));
                }
            }
        }
        winners
    }

    pub(super) fn conditions(&self) -> Vec<&ConditionList> {
        self.runs.iter().map(|run| &run.effective_conditions).collect()
    }
}
