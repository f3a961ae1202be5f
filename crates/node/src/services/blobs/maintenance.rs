//! The background work on blobs: runs the surveys, repairs, scrub and collector, and publishes the node's blob status.
//!
//! A *survey* tells the core (`blob_lifecycle`) what has changed in the ledger and the backend, and the core responds
//! with the repairs to start. A survey runs every second, and may check only a sample of the blobs. A status request
//! demands a *thorough* survey, which does not rely on a sample.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::{self, FuturesUnordered};
use image_cloud_base::time::{now, unix_millis};
use image_cloud_core::blob_lifecycle::{BlobInput, RepairBatch};
use image_cloud_core::ledger::Ledger;
use image_cloud_protocol::blobs::BlobStatus;
use image_cloud_protocol::event::NodeEventKind;
use image_cloud_protocol::id::MemberId;
use tokio::time::{sleep, timeout};

use super::BlobService;
use super::backend::{SurveyRequest, SurveyResult};
use super::monitor::{BlobCounters, BlobMonitor, BlobReport};
use super::store::BlobStoreError;
use super::warnings::{BlobHealth, BlobWarnings};
use crate::supervisor::spawn_essential;

const SURVEY_INTERVAL: Duration = Duration::from_secs(1);

/// Delay before the first survey is attempted again, while the node has no quorum.
const STARTUP_RETRY_DELAY: Duration = Duration::from_millis(250);

/// Timeout for catching up with the ledger and the disk.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// The state that lasts from one survey to the next.
#[derive(Default)]
struct SurveyState {
    last_surveyed_ledger: Option<Ledger>,
    warnings: BlobWarnings,
}

impl BlobService {
    /// Repairs, scrubs and collects blobs while the node runs.
    pub async fn run(self: Arc<Self>) {
        // A node that is still replaying its log would fetch blobs that were withdrawn long ago.
        while self.ledger.read_barrier().await.is_err() {
            sleep(STARTUP_RETRY_DELAY).await;
        }
        tokio::join!(self.run_surveys_and_repairs(), self.backend.run_background_work(), self.run_collector());
    }

    /// Returns the node's blob status, which is current unless the node cannot catch up promptly. Only a thorough survey
    /// can show that no blob is missing.
    pub(crate) async fn status(&self) -> BlobStatus {
        // If the read barrier fails or times out, no demand is registered, and there is none to finish below.
        let mut has_demanded_survey = false;
        let survey = async {
            self.ledger.read_barrier().await.ok()?;
            let earliest_start = self.monitor.thorough_demand.lock().request(now());
            has_demanded_survey = true;
            self.trigger_and_await_survey(|report| {
                // Any survey can show that blobs are missing. Otherwise, wait for a recent enough thorough survey.
                report.status.missing > 0 || report.last_thorough_start >= earliest_start
            })
            .await
        };
        let status = timeout(CATCH_UP_TIMEOUT, survey).await.ok().flatten();
        if has_demanded_survey {
            // After a timeout, the retry of this request may use the survey that is already running.
            let has_timed_out = status.is_none();
            self.monitor.thorough_demand.lock().finish(now(), has_timed_out);
        }
        status.unwrap_or_else(|| self.cached_status())
    }

    /// Returns the last known blob status.
    pub(crate) fn cached_status(&self) -> BlobStatus {
        let mut status = self.monitor.report.borrow().status.clone();
        status.is_current = false;
        status.bucket = self.backend.profile().bucket;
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
    /// Returns `false` if that fails or takes too long.
    pub(super) async fn catch_up(&self) -> bool {
        let catch_up = async {
            self.ledger.read_barrier().await.ok()?;
            let accept_any_report = |_: &BlobReport| true;
            self.trigger_and_await_survey(accept_any_report).await
        };
        matches!(timeout(CATCH_UP_TIMEOUT, catch_up).await, Ok(Some(_)))
    }

    /// Starts a survey, and waits for the first one from now on whose report satisfies `condition`.
    async fn trigger_and_await_survey(&self, condition: impl Fn(&BlobReport) -> bool) -> Option<BlobStatus> {
        let requested_at = now();
        let mut reports = self.monitor.report.subscribe();
        self.monitor.wake.notify_one();
        let report = reports.wait_for(|report| report.started >= requested_at && condition(report)).await;
        report.ok().map(|report| report.status.clone())
    }

    async fn run_surveys_and_repairs(&self) {
        // Start the first survey immediately.
        self.monitor.wake.notify_one();
        // The surveys are a stream, so that `select!` does not cancel a survey in progress when a repair finishes.
        let mut surveys = pin!(stream::unfold(SurveyState::default(), |mut state| async move {
            // Wait for the interval to pass, or for an earlier wake-up.
            let _ = timeout(SURVEY_INTERVAL, self.monitor.wake.notified()).await;
            let batches = self.survey(&mut state).await.unwrap_or_default();
            Some((batches, state))
        }));
        let mut repairs = FuturesUnordered::new();
        loop {
            let batches = tokio::select! {
                Some(batches) = surveys.next() => batches,
                Some(batches) = repairs.next() => batches,
            };
            for batch in batches {
                repairs.push(self.run_repair(batch));
            }
        }
    }

    /// Repairs one batch, reports the outcomes to the core, and returns the repairs to start next.
    async fn run_repair(&self, batch: RepairBatch) -> Vec<RepairBatch> {
        let outcomes = self.repair(batch).await;
        let monitor = self.monitor.clone();
        spawn_essential(move || monitor.step(BlobInput::Repaired(outcomes))).await.unwrap_or_default()
    }

    /// Runs one survey, publishes its report, and returns the repairs to start.
    async fn survey(&self, state: &mut SurveyState) -> Option<Vec<RepairBatch>> {
        let started = now();
        let last_thorough_start = self.monitor.report.borrow().last_thorough_start;
        let is_thorough_demanded = self.monitor.thorough_demand.lock().earliest_start > last_thorough_start;

        // Bring the core up to date, first with the ledger and then with the backend.
        let monitor = self.monitor.clone();
        let (_, ledger) = self.ledger.raft().ledger();
        let members = self.ledger.members();
        let previous = state.last_surveyed_ledger.replace(ledger.clone());
        let request =
            spawn_essential(move || report_ledger_to_core(&monitor, &ledger, previous, members, is_thorough_demanded))
                .await?;
        let is_thorough = request.is_thorough;
        let SurveyResult { error, is_current, free_bytes } = self.backend.survey(request).await;

        // A tick makes the core start repairs. It is skipped while the backend is failing.
        let monitor = self.monitor.clone();
        let can_repair = error.is_none();
        let (batches, mut status) = spawn_essential(move || {
            let batches = if can_repair { monitor.step(BlobInput::Tick) } else { Vec::new() };
            (batches, monitor.core.lock().status())
        })
        .await?;

        if status.missing == 0 {
            // Nothing is left to repair, so the error of an earlier repair is obsolete.
            *self.monitor.store_error.lock() = None;
            // A thorough survey is postponed while blobs are missing, and can start now.
            let was_thorough_postponed = is_thorough_demanded && !is_thorough;
            if was_thorough_postponed {
                self.monitor.wake.notify_one();
            }
        }

        status.problem = self.current_problem(error);
        status.is_current = is_current;
        status.bucket = self.backend.profile().bucket;
        self.update_warnings(&mut state.warnings, &status, free_bytes);
        self.monitor.report.send_replace(BlobReport {
            started,
            last_thorough_start: if is_thorough { started } else { last_thorough_start },
            status,
            disk_free_bytes: free_bytes,
            warnings: state.warnings.active(),
        });
        Some(batches)
    }

    /// Returns the error to show in the status. The survey's error takes precedence.
    fn current_problem(&self, survey_error: Option<BlobStoreError>) -> Option<String> {
        let store_error = self.monitor.store_error.lock().clone();
        let collection_error = self.monitor.collection_error.lock().clone();
        survey_error.map(|error| error.to_string()).or(store_error).or(collection_error)
    }

    /// Updates the warnings, and records the new ones as events.
    fn update_warnings(&self, warnings: &mut BlobWarnings, status: &BlobStatus, free_bytes: Option<u64>) {
        let profile = self.backend.profile();
        let health = BlobHealth {
            node: self.ledger.shared().node(),
            status,
            corrupt: self.counters().corrupt,
            free_bytes: if self.is_enabled() { free_bytes } else { None },
            store: &self.store,
            profile: &profile,
            max_blob_bytes: self.limits.max_blob_bytes,
        };
        for text in warnings.update(now(), unix_millis(), &health) {
            self.ledger.shared().record(log::Level::Warn, NodeEventKind::Alarm { text });
        }
    }
}

/// Tells the core the members, and which references have changed since the `previous` ledger. Returns what the backend
/// must check. `is_thorough_demanded` says whether a status request has asked for a thorough survey.
fn report_ledger_to_core(
    monitor: &BlobMonitor,
    ledger: &Ledger,
    previous: Option<Ledger>,
    members: BTreeSet<MemberId>,
    is_thorough_demanded: bool,
) -> SurveyRequest {
    // The purpose of a thorough survey is to prove that no blob is missing. While some are known to be missing, it
    // would only slow their repair, so it is postponed.
    let is_thorough = is_thorough_demanded && monitor.core.lock().status().missing == 0;
    let is_first = previous.is_none();
    let previous = previous.unwrap_or_default();
    let added = ledger.blob_references_not_in(&previous);
    let removed = previous.blob_references_not_in(ledger);
    let request = SurveyRequest { added: added.clone(), has_removals: !removed.is_empty(), is_first, is_thorough };

    monitor.step(BlobInput::Members(members));
    monitor.step(BlobInput::References { added, removed });
    request
}
