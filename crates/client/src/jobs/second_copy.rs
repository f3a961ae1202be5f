//! Sends a job to a second node although its first node has not failed: to move it out of a long queue, or as a trial.
//! The client's [`ClusterView`](crate::api::cluster_view::ClusterView) decides both.

use std::time::Duration;

use image_cloud_base::time::{MonotonicTime, now};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use super::placement::Placement;
use super::{Job, JobPlacementSource, upload};
use crate::api::Cluster;
use crate::api::cluster_view::OpenJob;
use crate::api::job_announcer::AnnouncementKind;
use crate::api::node_state::NodeResponsiveness;
use crate::api::retry::{Liveness, UploadProgress};

/// Bounds of the interval at which a job looks for a better node. Within them, it is a quarter of the job's age.
const CHECK_INTERVAL: (Duration, Duration) = (Duration::from_millis(100), Duration::from_millis(500));

/// Older reports are renewed before a move. Otherwise, all waiting processes would move to the same node.
const MAX_REPORT_AGE: Duration = Duration::from_millis(200);

impl Cluster {
    /// Resolves once another node would complete the job much sooner. `current` returns the job's only open attempt.
    pub(super) async fn wait_for_better_node(
        &self,
        job: &Job,
        current: impl Fn() -> Option<(MonotonicTime, OpenJob)>,
        has_tried: impl Fn(usize) -> bool,
        progress: &UploadProgress,
    ) -> Placement {
        let (shared, start) = (&*self.shared, now());
        loop {
            sleep((now().since(start) / 4).clamp(CHECK_INTERVAL.0, CHECK_INTERVAL.1)).await;
            if current().is_some() {
                self.renew_reports(job).await;
            }
            let Some((sent_at, open)) = current() else { continue };
            let is_usable =
                |index| !has_tried(index) && shared.retry.monitor.liveness(&shared.urls[index]) == Liveness::Live;
            let usable: Vec<bool> = (0..shared.urls.len()).map(is_usable).collect();
            let upload_time = progress.last_moved_at().since(sent_at);
            let better = self.open(job, JobPlacementSource::Client, |view| {
                view.better_node(now(), &open, upload_time, |index| usable[index])
            });
            if let Some(placement) = better {
                self.announce_choice(job, &placement);
                return placement;
            }
        }
    }

    /// Sends a copy of the job to an unused node if one is due, and discards the result.
    pub(super) fn start_trial_if_due(&self, job: &Job) {
        let Some(trial) = self.open(job, JobPlacementSource::Client, |view| view.take_trial(now(), job.size())) else {
            return;
        };
        let (shared, job) = (self.shared.clone(), job.clone());
        tokio::spawn(async move {
            let (limit, progress) = (shared.settings.request_deadline, UploadProgress::default());
            let _ = timeout(limit, upload::upload(&shared, trial, &job, now() + limit, &progress)).await;
        });
    }

    async fn renew_reports(&self, job: &Job) {
        let shared = &*self.shared;
        let (update_tx, mut update_rx) = mpsc::channel(2 * shared.nodes.len());
        for (index, node) in shared.nodes.iter().enumerate() {
            if shared.view.lock().needs_report(now(), index, MAX_REPORT_AGE) {
                let is_awaited = node.health() == NodeResponsiveness::Responsive;
                self.announce(index, job, AnnouncementKind::Poll, is_awaited.then(|| update_tx.clone()));
            }
        }
        drop(update_tx);
        // The channel closes when the last poll has ended.
        let _ = timeout(shared.settings.announce_timeout, async { while update_rx.recv().await.is_some() {} }).await;
    }
}
