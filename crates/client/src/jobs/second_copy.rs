//! Sends a job to a second node although its first node has not failed: to move it out of a long queue, or as a trial.
//! The client's [`ClusterView`] decides both, and both spend the retry budget.

use std::time::Duration;

use futures::FutureExt;
use image_cloud_base::time::now;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use super::placement::Placement;
use super::{Job, JobPlacementSource, upload};
use crate::api::Cluster;
use crate::api::cluster_view::{ClusterView, OpenJob};
use crate::api::job_announcer::AnnouncementKind;
use crate::api::node_state::NodeResponsiveness;
use crate::api::retry::{Liveness, Upload};

/// Bounds of the interval at which a job looks for a better node. Within them, it is a quarter of the job's age.
const CHECK_INTERVAL: (Duration, Duration) = (Duration::from_millis(100), Duration::from_millis(500));

/// Older reports are renewed before a move. Otherwise, all waiting processes would move to the same node.
const MAX_REPORT_AGE: Duration = Duration::from_millis(200);

impl Cluster {
    /// Resolves once another node would complete the job much sooner. `current` returns the job's only open attempt.
    pub(super) async fn wait_for_better_node(
        &self,
        job: &Job,
        current: impl Fn() -> Option<OpenJob>,
        has_tried: impl Fn(usize) -> bool,
        upload: &Upload,
    ) -> Placement {
        let (shared, start) = (&*self.shared, now());
        loop {
            sleep((now().since(start) / 4).clamp(CHECK_INTERVAL.0, CHECK_INTERVAL.1)).await;
            if current().is_some() && !upload.may_be_moving() {
                self.renew_reports(job).await;
            }
            let Some(open) = current().filter(|_| !upload.may_be_moving()) else { continue };
            let is_usable =
                |index| !has_tried(index) && shared.retry.monitor.liveness(&shared.urls[index]) == Liveness::Live;
            let usable: Vec<bool> = (0..shared.urls.len()).map(is_usable).collect();
            let upload_time = upload.duration();
            let better = self.open(job, JobPlacementSource::Client, |view| {
                view.better_node(now(), &open, upload_time, |index| usable[index])
            });
            let Some(placement) = better else { continue };
            let link = self.link_status();
            let has_failed = !link.is_congested && shared.view.lock().is_hung(now(), open.node);
            if has_failed {
                upload.suspend();
            }
            if (has_failed || link.has_room) && upload.reserve().now_or_never().is_some() {
                if has_failed || shared.retry.try_spend_copy() {
                    self.announce_choice(job, &placement);
                    return placement;
                }
                drop(upload.take());
            }
        }
    }

    /// Sends a copy of the job to an unused node if one is due, and discards the result.
    pub(super) fn start_trial_if_due(&self, job: &Job) {
        let take_trial =
            |view: &mut ClusterView| view.take_trial(now(), job.size()).filter(|_| self.shared.retry.try_spend_copy());
        let Some(mut trial) = self.open(job, JobPlacementSource::Client, take_trial) else { return };
        let (shared, job) = (self.shared.clone(), job.clone());
        tokio::spawn(async move {
            let limit = shared.settings.request_deadline;
            let demand = job.demand(now(), Some(limit));
            let upload = Upload::new(&shared.retry.monitor, demand, Duration::ZERO);
            let send = async {
                upload.reserve().await;
                trial.job.opened_at = now();
                upload::upload(&shared, trial, &job, demand.deadline, upload.take()?).await.ok()
            };
            let _ = timeout(limit, send).await;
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
