//! Forwarders that keep the released names of renamed methods working. New code must not call them.

use crate::cluster::{ClusterError, LocalCluster};
use crate::images::InputImage;
use crate::observer::{ClusterSnapshot, Observer};
use crate::options::RunOptions;
use crate::outages::ResponseTimeline;
use crate::progress::{MovingRate, Progress};
use crate::record::RequestRecord;
use crate::report::{Report, ReportInputs, ThresholdRow, ToolInfo};
use crate::share::ShareWorkload;
use crate::share::plan::SharePlan;
use crate::share::reconcile::{ImageAccounting, RightsProof};
use crate::statistics::{Metrics, Statistics};
use crate::threshold::Threshold;
use anyhow::Result;
use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::event::Event;
use image_cloud_client::api::Cluster;
use std::time::Duration;

impl LocalCluster {
    #[deprecated(note = "renamed to `stop_nodes`")]
    pub fn end_nodes(&mut self) {
        self.stop_nodes()
    }
}

impl ClusterSnapshot {
    #[deprecated(note = "renamed to `compact_line`")]
    pub fn marks(&self) -> String {
        self.compact_line()
    }
}

impl Observer {
    #[deprecated(note = "renamed to `poll`")]
    pub async fn look(&self) -> Vec<Event> {
        self.poll().await
    }

    #[deprecated(note = "renamed to `record_kill`")]
    pub fn note_killed(&self, node: NodeId, reason: &str) {
        self.record_kill(node, reason)
    }

    #[deprecated(note = "renamed to `wait_until_settled`")]
    pub async fn until_settled(
        &self,
        expected: usize,
        on_poll: impl FnMut(&[Event]) -> Result<(), ClusterError>,
    ) -> Result<ClusterSnapshot, ClusterError> {
        self.wait_until_settled(expected, on_poll).await
    }

    #[deprecated(note = "renamed to `start_measuring`")]
    pub fn begin_load(&self) {
        self.start_measuring()
    }
}

impl RunOptions {
    #[deprecated(note = "renamed to `MAX_TOTAL_REQUESTS`")]
    pub const TOTAL_LIMIT: u64 = Self::MAX_TOTAL_REQUESTS;
}

impl ResponseTimeline {
    #[deprecated(note = "renamed to `from_records`")]
    pub fn of(records: &[RequestRecord]) -> ResponseTimeline {
        Self::from_records(records)
    }
}

impl Progress {
    #[deprecated(note = "renamed to `println`")]
    pub fn say(&self, text: &str) {
        self.println(text)
    }
}

impl MovingRate {
    #[deprecated(note = "renamed to `record`")]
    pub fn look(&mut self, elapsed: Duration, done: u64) -> f64 {
        self.record(elapsed, done)
    }
}

impl RequestRecord {
    #[deprecated(note = "renamed to `successful_node`")]
    pub fn answered_by(&self) -> Option<NodeId> {
        self.successful_node()
    }
}

impl ToolInfo {
    #[deprecated(note = "renamed to `current`")]
    pub const fn this() -> ToolInfo {
        Self::current()
    }
}

impl ThresholdRow {
    #[deprecated(note = "renamed to `evaluate_all`")]
    pub fn all(thresholds: &[Threshold], metrics: &Metrics) -> Vec<ThresholdRow> {
        Self::evaluate_all(thresholds, metrics)
    }
}

impl Report {
    #[deprecated(note = "renamed to `new`")]
    pub fn of(statistics: &Statistics, inputs: ReportInputs) -> Report {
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
        plan: SharePlan,
        cluster: Cluster,
        originals: Vec<InputImage>,
        run_id: &str,
    ) -> Result<ShareWorkload> {
        Self::setup(plan, cluster, originals, run_id).await
    }
}

impl RightsProof {
    #[deprecated(note = "renamed to `from_accounts`")]
    pub fn of(accounts: &[ImageAccounting]) -> RightsProof {
        Self::from_accounts(accounts)
    }

    #[deprecated(note = "renamed to `is_valid`")]
    pub const fn hold(&self) -> bool {
        self.is_valid()
    }
}

impl Statistics {
    #[deprecated(note = "renamed to `from_records`")]
    pub fn of(records: &[RequestRecord]) -> Statistics {
        Self::from_records(records)
    }
}

impl Threshold {
    #[deprecated(note = "renamed to `is_met`")]
    pub fn is_kept(&self, metrics: &Metrics) -> bool {
        self.is_met(metrics)
    }
}
