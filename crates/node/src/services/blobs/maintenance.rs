//! The background work on blobs: runs the survey, the repairs and the scrub, and publishes the node's blob status.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::{self, FuturesUnordered};
use image_cloud_base::protocol::blobs::BlobStatus;
use image_cloud_base::protocol::event::NodeEventKind;
use image_cloud_base::time::{MonotonicTime, now, unix_millis};
use image_cloud_core::blob_lifecycle::{BlobEffect, BlobInput, COLLECTION_INTERVAL};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use super::monitor::{BlobCounters, BlobReport};
use super::store::BlobStoreError;
use super::survey::BlobSurvey;
use super::warnings::{BlobHealth, BlobWarnings};
use super::{BlobService, Bucket};

const SURVEY_INTERVAL: Duration = Duration::from_secs(1);

/// Delay before the first survey is attempted again, while the node has no quorum.
const STARTUP_RETRY_DELAY: Duration = Duration::from_millis(250);

/// Delay before garbage collection is attempted again, while the node has no quorum.
const COLLECTION_RETRY_DELAY: Duration = Duration::from_secs(5);

/// Timeout for catching up with the ledger and the disk.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// The state that lasts from one survey to the next.
struct SurveyLoop {
    survey: Arc<Mutex<BlobSurvey>>,
    warnings: BlobWarnings,
    next_collection: MonotonicTime,
    has_reported_subdirectory: bool,
    is_first: bool,
}

impl BlobService {
    /// Repairs, scrubs and collects blobs while the node runs.
    pub async fn run_resync_loop(&self) {
        // A node that is still replaying its log would fetch blobs that were withdrawn long ago.
        while self.ledger.read_barrier().await.is_err() {
            sleep(STARTUP_RETRY_DELAY).await;
        }
        match &self.bucket {
            Some(bucket) => tokio::join!(self.run_surveys_and_repairs(), self.run_bucket_gc(bucket)),
            None => tokio::join!(self.run_surveys_and_repairs(), self.run_scrub()),
        };
    }

    /// Returns the node's blob status, which is current unless the node cannot catch up promptly.
    pub(crate) async fn status(&self) -> BlobStatus {
        let is_current = self.catch_up().await;
        let mut status = self.monitor.report.borrow().status.clone();
        status.is_current &= is_current;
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
            let (requested, mut reports) = (now(), self.monitor.report.subscribe());
            self.monitor.wake.notify_one();
            reports.wait_for(|report| report.started >= requested).await.ok().map(drop)
        };
        matches!(timeout(CATCH_UP_TIMEOUT, catch_up).await, Ok(Some(())))
    }

    async fn run_surveys_and_repairs(&self) {
        let state = SurveyLoop {
            survey: Arc::new(Mutex::new(BlobSurvey::new(self.ledger.shared.node(), self.monitor.clone()))),
            warnings: BlobWarnings::default(),
            next_collection: now(),
            has_reported_subdirectory: false,
            is_first: true,
        };
        self.monitor.wake.notify_one();
        let mut surveys = pin!(stream::unfold(state, |mut state| async move {
            let _ = timeout(SURVEY_INTERVAL, self.monitor.wake.notified()).await;
            Some((self.survey_and_report(&mut state).await, state))
        }));
        let mut repairs = FuturesUnordered::new();
        loop {
            let effects = tokio::select! {
                Some(effects) = surveys.next() => effects,
                Some(effects) = repairs.next() => effects,
            };
            for effect in effects {
                let BlobEffect::Repair(blobs) = effect else { continue };
                repairs.push(async move {
                    let (outcomes, monitor) = (self.repair(blobs).await, self.monitor.clone());
                    self.run_blocking(move || Ok(monitor.step(BlobInput::Repaired(outcomes)))).await.unwrap_or_default()
                });
            }
        }
    }

    /// Returns the repairs to start.
    async fn survey_and_report(&self, state: &mut SurveyLoop) -> Vec<BlobEffect> {
        let mut should_collect = false;
        if self.bucket.is_none() && now() >= state.next_collection {
            // A partitioned node may have stale references, so it must not delete any blobs.
            should_collect = matches!(timeout(CATCH_UP_TIMEOUT, self.ledger.read_barrier()).await, Ok(Ok(())));
            state.next_collection = now() + if should_collect { COLLECTION_INTERVAL } else { COLLECTION_RETRY_DELAY };
        }
        let started = now();
        let result = self.survey(state, should_collect).await;
        let (survey, monitor, root) = (state.survey.clone(), self.monitor.clone(), self.store.clone());
        let (has_failed, has_bucket) = (result.is_err(), self.bucket.is_some());
        let measure = move || {
            if has_failed {
                survey.lock().forget_disk();
            }
            let status = monitor.core.lock().status();
            Ok((status, if has_failed || has_bucket { None } else { root.free_bytes().ok() }))
        };
        if let Ok((mut status, disk_free_bytes)) = self.run_blocking(measure).await {
            if status.missing == 0 {
                *self.monitor.store_error.lock() = None;
            }
            // The counts of an unreachable bucket are the last known ones.
            status.is_current = !(has_bucket && has_failed);
            let collection_error = self.bucket.as_ref().and_then(Bucket::collection_error);
            let store_error = self.monitor.store_error.lock().clone().or(collection_error);
            status.problem = result.as_ref().err().map(ToString::to_string).or(store_error);
            let health = BlobHealth {
                node: self.ledger.shared.node(),
                status: &status,
                corrupt: self.counters().corrupt,
                free_bytes: disk_free_bytes.filter(|_| self.is_enabled()),
                store: &self.store,
                has_bucket,
                max_blob_bytes: self.most_bytes,
            };
            for text in state.warnings.update(now(), unix_millis(), &health) {
                self.ledger.shared.record(log::Level::Warn, NodeEventKind::Alarm { text });
            }
            let warnings = state.warnings.active();
            self.monitor.report.send_replace(BlobReport { started, status, disk_free_bytes, warnings });
        }
        result.unwrap_or_default()
    }

    async fn survey(&self, state: &mut SurveyLoop, should_collect: bool) -> Result<Vec<BlobEffect>, BlobStoreError> {
        let (survey, monitor, ledger, members) =
            (state.survey.clone(), self.monitor.clone(), self.ledger.raft.ledger().1, self.members());
        if let Some(bucket) = &self.bucket {
            let follow_ledger = move || {
                let mut survey = survey.lock();
                survey.follow_ledger(ledger, members);
                Ok(survey.take_unchecked())
            };
            let (new, is_first) = (self.run_blocking(follow_ledger).await?, std::mem::take(&mut state.is_first));
            return self.survey_bucket(bucket, new, is_first).await.map_err(|error| bucket.error(error));
        }
        let (root, guard) = (self.store.clone(), self.disk_guard.clone());
        let follow_ledger = move || -> Result<bool, BlobStoreError> {
            survey.lock().follow_ledger(ledger, members);
            if let Some(guard) = guard {
                guard.check(&root)?;
                if let Err(error) = guard.arm(&root.directory) {
                    verbose!("cannot write {}: {error}", guard.marker.display());
                }
            }
            let is_unreferenced = monitor.core.lock().status().referenced == 0;
            Ok(is_unreferenced && !root.exists())
        };
        // A cluster that has never stored a blob gets no directory.
        if self.run_blocking(move || Ok(follow_ledger())).await?? {
            return Ok(Vec::new());
        }
        let directory = self.directory().await?;
        if directory.store.directory != directory.root && !std::mem::replace(&mut state.has_reported_subdirectory, true)
        {
            let (node, root) = (self.ledger.shared.node(), directory.root.display());
            let subdirectory = directory.store.directory.display();
            log::warn!("node {node}: {root} belongs to another cluster; storing blobs in {subdirectory}");
        }
        let survey = state.survey.clone();
        self.run_blocking(move || survey.lock().check_disk(&directory, should_collect)).await
    }
}
