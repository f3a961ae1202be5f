//! The background work on blobs: runs the surveys, repairs, scrub and collector, and publishes the node's blob status.
//!
//! A survey tells the core what has changed in the ledger and in the backend. It runs every second and for each status
//! request.

use std::pin::pin;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::{self, FuturesUnordered};
use image_cloud_base::protocol::blobs::BlobStatus;
use image_cloud_base::protocol::event::NodeEventKind;
use image_cloud_base::time::{now, unix_millis};
use image_cloud_core::blob_lifecycle::{BlobInput, RepairBatch};
use image_cloud_core::ledger::Ledger;
use tokio::time::{sleep, timeout};

use super::BlobService;
use super::backend::{SurveyRequest, SurveyResult};
use super::monitor::{BlobCounters, BlobReport};
use super::warnings::{BlobHealth, BlobWarnings};
use crate::supervisor::spawn_essential;

const SURVEY_INTERVAL: Duration = Duration::from_secs(1);

/// Delay before the first survey is attempted again, while the node has no quorum.
const STARTUP_RETRY_DELAY: Duration = Duration::from_millis(250);

/// Timeout for catching up with the ledger and the disk.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// The state that lasts from one survey to the next.
#[derive(Default)]
struct SurveyLoop {
    /// The ledger that the core was last told about.
    ledger: Option<Ledger>,
    warnings: BlobWarnings,
}

impl BlobService {
    /// Repairs, scrubs and collects blobs while the node runs.
    pub async fn run_resync_loop(&self) {
        // A node that is still replaying its log would fetch blobs that were withdrawn long ago.
        while self.ledger.read_barrier().await.is_err() {
            sleep(STARTUP_RETRY_DELAY).await;
        }
        tokio::join!(self.run_surveys_and_repairs(), self.backend.run_scrub(), self.run_collector());
    }

    /// Returns the node's blob status, which is current unless the node cannot catch up promptly. Only a thorough survey
    /// can show that no blob is missing.
    pub(crate) async fn status(&self) -> BlobStatus {
        let (mut since, demand) = (None, &self.monitor.demand);
        let survey = async {
            self.ledger.read_barrier().await.ok()?;
            let since = *since.insert(demand.lock().request(now()));
            self.wait_for_survey(|report| report.status.missing > 0 || report.verified >= since).await
        };
        let status = timeout(CATCH_UP_TIMEOUT, survey).await.ok().flatten();
        if since.is_some() {
            demand.lock().finish(now(), status.is_none());
        }
        status.unwrap_or_else(|| self.cached_status())
    }

    /// Returns the last known blob status.
    pub(crate) fn cached_status(&self) -> BlobStatus {
        let mut status = self.monitor.report.borrow().status.clone();
        (status.is_current, status.bucket) = (false, self.backend.profile().bucket);
        status
    }

    /// The result of the latest survey.
    pub(crate) fn report(&self) -> BlobReport {
        self.monitor.report.borrow().clone()
    }

    pub(crate) fn counters(&self) -> BlobCounters {
        *self.monitor.counters.lock()
    }

    /// Waits until the core knows every write that was committed before this call, and has checked the disk since.
    pub(super) async fn catch_up(&self) -> bool {
        let catch_up = async {
            self.ledger.read_barrier().await.ok()?;
            self.wait_for_survey(|_| true).await
        };
        matches!(timeout(CATCH_UP_TIMEOUT, catch_up).await, Ok(Some(_)))
    }

    /// Starts a survey, and waits for the first one from now on whose report satisfies `condition`.
    async fn wait_for_survey(&self, condition: impl Fn(&BlobReport) -> bool) -> Option<BlobStatus> {
        let (requested, mut reports) = (now(), self.monitor.report.subscribe());
        self.monitor.wake.notify_one();
        let report = reports.wait_for(|report| report.started >= requested && condition(report)).await;
        report.ok().map(|report| report.status.clone())
    }

    async fn run_surveys_and_repairs(&self) {
        self.monitor.wake.notify_one();
        let mut surveys = pin!(stream::unfold(SurveyLoop::default(), |mut state| async move {
            let _ = timeout(SURVEY_INTERVAL, self.monitor.wake.notified()).await;
            Some((self.survey(&mut state).await.unwrap_or_default(), state))
        }));
        let mut repairs = FuturesUnordered::new();
        loop {
            let batches = tokio::select! {
                Some(batches) = surveys.next() => batches,
                Some(batches) = repairs.next() => batches,
            };
            for blobs in batches {
                repairs.push(async move {
                    let (outcomes, monitor) = (self.repair(blobs).await, self.monitor.clone());
                    let finish = move || monitor.step(BlobInput::Repaired(outcomes));
                    spawn_essential(finish).await.unwrap_or_default()
                });
            }
        }
    }

    /// Publishes a report, and returns the repairs to start.
    async fn survey(&self, state: &mut SurveyLoop) -> Option<Vec<RepairBatch>> {
        let (started, verified) = (now(), self.monitor.report.borrow().verified);
        let is_demanded = self.monitor.demand.lock().since > verified;
        let (monitor, ledger, members) = (self.monitor.clone(), self.ledger.raft.ledger().1, self.members());
        let previous = state.ledger.replace(ledger.clone());
        let follow_ledger = move || {
            // While blobs are missing, the answer is known, and scans would only slow down the repair.
            let is_thorough = is_demanded && monitor.core.lock().status().missing == 0;
            let (is_first, previous) = (previous.is_none(), previous.unwrap_or_default());
            let (added, removed) = (ledger.blob_references_not_in(&previous), previous.blob_references_not_in(&ledger));
            let request =
                SurveyRequest { added: added.clone(), has_removals: !removed.is_empty(), is_first, is_thorough };
            monitor.step(BlobInput::Members(members));
            monitor.step(BlobInput::References { added, removed });
            request
        };
        let request = spawn_essential(follow_ledger).await?;
        let is_thorough = request.is_thorough;
        let SurveyResult { error, is_current, free_bytes } = self.backend.survey(request).await;
        let (monitor, can_repair) = (self.monitor.clone(), error.is_none());
        let tick = move || {
            let batches = if can_repair { monitor.step(BlobInput::Tick) } else { Vec::new() };
            (batches, monitor.core.lock().status())
        };
        let (batches, mut status) = spawn_essential(tick).await?;

        if status.missing == 0 {
            *self.monitor.store_error.lock() = None;
            if is_demanded && !is_thorough {
                self.monitor.wake.notify_one();
            }
        }
        let profile = self.backend.profile();
        let store_error = self.monitor.store_error.lock().clone();
        let collection_error = self.monitor.collection_error.lock().clone();
        status.problem = error.map(|error| error.to_string()).or(store_error).or(collection_error);
        (status.is_current, status.bucket) = (is_current, profile.bucket.clone());
        let health = BlobHealth {
            node: self.ledger.shared.node(),
            status: &status,
            corrupt: self.counters().corrupt,
            free_bytes: free_bytes.filter(|_| self.is_enabled()),
            store: &self.store,
            profile: &profile,
            max_blob_bytes: self.most_bytes,
        };
        for text in state.warnings.update(now(), unix_millis(), &health) {
            self.ledger.shared.record(log::Level::Warn, NodeEventKind::Alarm { text });
        }
        let (verified, warnings) = (if is_thorough { started } else { verified }, state.warnings.active());
        self.monitor.report.send_replace(BlobReport {
            started,
            verified,
            status,
            disk_free_bytes: free_bytes,
            warnings,
        });
        Some(batches)
    }
}
