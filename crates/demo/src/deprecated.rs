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
use image_cloud_base::forward;
use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::event::NodeEvent;
use image_cloud_client::api::Cluster;
use std::time::Duration;

impl LocalCluster {
    forward! {
        fn end_nodes(self: &mut Self) => stop_nodes;
    }
}

impl PolledClusterState {
    forward! {
        fn marks(self: &Self) -> String => compact_line;
    }
}

impl DemoClusterObserver {
    forward! {
        async fn look(self: &Self) -> Vec<NodeEvent> => poll.await;
        fn note_killed(self: &Self, node: NodeId, reason: &str) => record_kill;
        async fn until_settled(
            self: &Self, expected: usize, on_poll: impl FnMut(&[NodeEvent]) -> Result<(), LocalClusterError>
        ) -> Result<PolledClusterState, LocalClusterError> => wait_until_settled.await;
        fn begin_load(self: &Self) => start_measuring;
    }
}

impl DemoRunOptions {
    #[deprecated(note = "renamed to `MAX_TOTAL_REQUESTS`")]
    pub const TOTAL_LIMIT: u64 = Self::MAX_TOTAL_REQUESTS;
}

impl ResponseTimestamps {
    forward! {
        fn of(records: &[LoadRequestRecord]) -> ResponseTimestamps => from_records;
    }
}

impl ProgressDisplay {
    forward! {
        fn say(self: &Self, text: &str) => println;
    }
}

impl RequestRateMeter {
    forward! {
        fn look(self: &mut Self, elapsed: Duration, done: u64) -> f64 => record;
    }
}

impl LoadRequestRecord {
    forward! {
        fn answered_by(self: &Self) -> Option<NodeId> => successful_node;
    }
}

impl ToolVersion {
    forward! {
        const fn this() -> ToolVersion => current;
    }
}

impl ThresholdResult {
    forward! {
        fn all(thresholds: &[MetricThreshold], metrics: &LoadTestMetrics) -> Vec<ThresholdResult> => evaluate_all;
    }
}

impl LoadTestReport {
    forward! {
        fn of(statistics: &RequestStatistics, inputs: ReportInputs) -> LoadTestReport => new;
        fn keeps_thresholds(self: &Self) -> bool => meets_thresholds;
    }
}

impl ShareWorkload {
    forward! {
        async fn begin(plan: ShareWorkloadPlan, cluster: Cluster, originals: Vec<InputImage>, run_id: &str)
            -> Result<ShareWorkload> => setup.await;
    }
}

impl ViewReconciliationTotals {
    forward! {
        fn of(accounts: &[ImageViewAccounting]) -> ViewReconciliationTotals => from_accounts;
        const fn hold(self: &Self) -> bool => is_valid;
    }
}

impl RequestStatistics {
    forward! {
        fn of(records: &[LoadRequestRecord]) -> RequestStatistics => from_records;
    }
}

impl MetricThreshold {
    forward! {
        fn is_kept(self: &Self, metrics: &LoadTestMetrics) -> bool => is_met;
    }
}
