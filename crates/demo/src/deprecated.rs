//! Forwarders that keep the released names of renamed methods working. New code must not call them.

use crate::analyze::in_memory::ReportInputs;
use crate::analyze::in_memory::ResponseTimestamps;
use crate::analyze::report::{LoadTestReport, ThresholdResult};
use crate::analyze::statistics::RequestStatistics;
use crate::analyze::threshold::MetricThreshold;
use crate::cluster::local_cluster::{LocalCluster, LocalClusterError};
use crate::cluster::observer::{DemoClusterObserver, PolledClusterState};
use crate::console::progress::{ProgressDisplay, RequestRateMeter};
use crate::load::input_images::InputImage;
use crate::load::request_record::LoadRequestRecord;
use crate::load::share_workload::ShareWorkload;
use crate::load::share_workload::plan::ShareWorkloadPlan;
use crate::load::share_workload::reconcile::{ImageViewAccounting, ViewReconciliationTotals};
use crate::record::metrics::LoadTestMetrics;
use crate::record::settings::ToolVersion;
use crate::run::options::DemoRunOptions;
use anyhow::Result;
use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::event::NodeEvent;
use image_cloud_client::api::Cluster;
use std::time::Duration;

impl LocalCluster {
    #[deprecated(note = "renamed to `stop_nodes`")]
    pub fn end_nodes(&mut self) {
        self.stop_nodes();
    }
}

impl PolledClusterState {
    #[deprecated(note = "renamed to `compact_line`")]
    pub fn marks(&self) -> String {
        self.compact_line()
    }
}

impl DemoClusterObserver {
    #[deprecated(note = "renamed to `poll`")]
    pub async fn look(&self) -> Vec<NodeEvent> {
        self.poll().await
    }

    #[deprecated(note = "renamed to `record_kill`")]
    pub fn note_killed(&self, node: NodeId, reason: &str) {
        self.record_kill(node, reason);
    }

    #[deprecated(note = "renamed to `wait_until_settled`")]
    pub async fn until_settled(
        &self,
        expected: usize,
        on_poll: impl FnMut(&[NodeEvent]) -> Result<(), LocalClusterError>,
    ) -> Result<PolledClusterState, LocalClusterError> {
        self.wait_until_settled(expected, on_poll).await
    }

    #[deprecated(note = "renamed to `start_measuring`")]
    pub fn begin_load(&self) {
        self.start_measuring();
    }
}

impl DemoRunOptions {
    #[deprecated(note = "renamed to `MAX_TOTAL_REQUESTS`")]
    pub const TOTAL_LIMIT: u64 = Self::MAX_TOTAL_REQUESTS;
}

impl ResponseTimestamps {
    #[deprecated(note = "renamed to `from_records`")]
    pub fn of(records: &[LoadRequestRecord]) -> ResponseTimestamps {
        Self::from_records(records)
    }
}

impl ProgressDisplay {
    #[deprecated(note = "renamed to `println`")]
    pub fn say(&self, text: &str) {
        self.println(text);
    }
}

impl RequestRateMeter {
    #[deprecated(note = "renamed to `record`")]
    pub fn look(&mut self, elapsed: Duration, done: u64) -> f64 {
        self.record(elapsed, done)
    }
}

impl LoadRequestRecord {
    #[deprecated(note = "renamed to `successful_node`")]
    pub fn answered_by(&self) -> Option<NodeId> {
        self.successful_node()
    }
}

impl ToolVersion {
    #[deprecated(note = "renamed to `current`")]
    pub const fn this() -> ToolVersion {
        Self::current()
    }
}

impl ThresholdResult {
    #[deprecated(note = "renamed to `evaluate_all`")]
    pub fn all(thresholds: &[MetricThreshold], metrics: &LoadTestMetrics) -> Vec<ThresholdResult> {
        Self::evaluate_all(thresholds, metrics)
    }
}

impl LoadTestReport {
    #[deprecated(note = "renamed to `new`")]
    pub fn of(statistics: &RequestStatistics, inputs: ReportInputs) -> LoadTestReport {
        Self::new(statistics, inputs)
    }

    #[deprecated(note = "renamed to `meets_thresholds`")]
    pub fn keeps_thresholds(&self) -> bool {
        self.meets_thresholds()
    }
}

impl ShareWorkload {
    #[deprecated(note = "renamed to `setup`")]
    pub async fn begin(
        plan: ShareWorkloadPlan,
        cluster: Cluster,
        originals: Vec<InputImage>,
        run_id: &str,
    ) -> Result<ShareWorkload> {
        Self::setup(plan, cluster, originals, run_id).await
    }
}

impl ViewReconciliationTotals {
    #[deprecated(note = "renamed to `from_accounts`")]
    pub fn of(accounts: &[ImageViewAccounting]) -> ViewReconciliationTotals {
        Self::from_accounts(accounts)
    }

    #[deprecated(note = "renamed to `is_valid`")]
    pub const fn hold(&self) -> bool {
        self.is_valid()
    }
}

impl RequestStatistics {
    #[deprecated(note = "renamed to `from_records`")]
    pub fn of(records: &[LoadRequestRecord]) -> RequestStatistics {
        Self::from_records(records)
    }
}

impl MetricThreshold {
    #[deprecated(note = "renamed to `is_met`")]
    pub fn is_kept(&self, metrics: &LoadTestMetrics) -> bool {
        self.is_met(metrics)
    }
}
