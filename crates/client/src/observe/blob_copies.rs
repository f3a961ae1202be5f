//! Waits for copies of the stored images, so that a membership change neither discards the only copy of an image nor
//! finishes with a node that lacks some.
//!
//! Each stored image is a blob. A blob is *missing* on a node that has yet to copy it, and *lost* if no member has an
//! intact copy.
//!
//! A node's status is *current* if the node has just caught up with the cluster and checked its disk. Otherwise, it
//! holds the last known counts. A node is *complete* if its status is current and no blob is missing. Lost blobs do not
//! count as missing.

use std::time::Duration;

use futures::future::join_all;
use image_cloud_base::time::now;
use image_cloud_protocol::blobs::BlobStatus;
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::time::MonotonicTime;
use image_cloud_protocol::units::format::{format_size, pluralize};
use thiserror::Error;
use tokio::time::sleep;

use super::ClusterOverview;
use crate::api::{ClientError, Cluster};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How long to wait for a coordinator, or for an unreachable node, before giving up.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a wait for copies ended early.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum BlobWaitError {
    /// Copying made no progress for too long. Holds a description of the last state.
    #[error("{0}")]
    Stalled(String),
    #[error(transparent)]
    Client(#[from] ClientError),
}

/// Describes what an incomplete node is doing, e.g. `copying images: 28 of 40 files stored, 36.0 MiB left`.
pub fn describe_blob_progress(status: &BlobStatus) -> String {
    let BlobStatus { stored, missing, missing_bytes, .. } = *status;
    match &status.problem {
        Some(problem) if missing == 0 => format!("unable to store images: {problem}"),
        Some(problem) => format!("missing {}: {problem}", pluralize(missing, "image file", "image files")),
        None if missing == 0 => "checking the stored images".to_owned(),
        None => {
            format!(
                "copying images: {stored} of {} files stored, {} left",
                stored + missing,
                format_size(missing_bytes)
            )
        }
    }
}

/// Waits until a member other than `leaving` stores every image, for as long as copying makes progress at least once
/// per `stall_timeout`. Calls `on_progress` with the current state while it waits.
///
/// # Errors
/// Returns [`BlobWaitError::Stalled`] if `leaving` may still hold the only copy of an image.
pub async fn wait_for_other_copies(
    cluster: &Cluster,
    leaving: NodeId,
    stall_timeout: Duration,
    mut on_progress: impl FnMut(&str),
) -> Result<(), BlobWaitError> {
    let members = cluster.members().await?.members;
    let is_member = members.iter().any(|member| member.node == leaving);
    let has_other_members = members.iter().any(|member| member.node != leaving);
    if !is_member || !has_other_members {
        // Waiting cannot help: a non-member has no copies to pass on, and a sole member has nobody to pass them to.
        return Ok(());
    }

    let mut timer = StallTimer::new(now(), stall_timeout);
    let mut coordinator_seen_at = now();
    loop {
        let overview = ClusterOverview::from_reports(&cluster.status().await);
        let queries =
            active_members(&overview).into_iter().map(async |node| (node, cluster.blob_status_of(node).await));
        let responses = join_all(queries).await;
        let mut leaving_status = None;
        let mut others = Vec::new();
        for (node, response) in responses {
            let Ok(status) = response else { continue };
            if node != leaving {
                others.push((node, status));
            } else if leaving_status.is_none() {
                leaving_status = Some(status);
            }
        }

        let has_coordinator = overview.coordinator.is_some();
        if is_safe_to_leave(leaving_status.as_ref(), &others, has_coordinator) {
            return Ok(());
        }
        if has_coordinator {
            coordinator_seen_at = now();
        } else if now().since(coordinator_seen_at) >= OUTAGE_TIMEOUT {
            return Err(ClientError::NoCoordinator.into());
        }

        let (description, stored) = match closest_to_complete(&others) {
            Some((node, status)) => (format!("node {node} is {}", describe_blob_progress(status)), status.stored),
            None => ("no other member is reachable".to_owned(), 0),
        };
        let has_stalled = timer.record_and_check(now(), stored);
        if has_stalled {
            return Err(BlobWaitError::Stalled(description));
        }
        on_progress(&description);
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns the reachable members that are not on standby.
fn active_members(overview: &ClusterOverview) -> Vec<NodeId> {
    let statuses = overview.nodes.iter().filter_map(|row| row.status.as_ref());
    statuses.filter(|status| !status.is_outsider && !status.stands_by).map(|status| status.node).collect()
}

/// Returns the member with the best progress: current statuses rank first, then those with the fewest missing blobs.
fn closest_to_complete(members: &[(NodeId, BlobStatus)]) -> Option<(NodeId, &BlobStatus)> {
    let known = members.iter().map(|(node, status)| (*node, status));
    known.min_by_key(|(_, status)| (!status.is_current, status.missing))
}

/// Decides whether a member can leave, given its status and those of the other reachable members.
fn is_safe_to_leave(leaving: Option<&BlobStatus>, others: &[(NodeId, BlobStatus)], has_coordinator: bool) -> bool {
    let reported: Vec<&BlobStatus> = others.iter().map(|(_, status)| status).collect();
    let knows_no_images = |status: &&BlobStatus| status.referenced == 0;
    if !has_coordinator && reported.iter().all(knows_no_images) {
        // No status becomes current without a quorum. As there are no images to lose, proceed and let the cluster
        // reject the change, which gives a clearer error than a timeout.
        return true;
    }
    reported.iter().any(|other| other.is_complete() && !lacks_recovered_blobs(other, leaving))
}

/// Whether the leaving member has a blob that `other` still counts as lost. That happens for a few seconds after the
/// leaving member recovers a lost blob. `other` is then complete, although it has yet to copy that blob.
fn lacks_recovered_blobs(other: &BlobStatus, leaving: Option<&BlobStatus>) -> bool {
    let Some(leaving) = leaving.filter(|status| status.is_current) else { return false };
    // If `other` counts more blobs as lost than the leaving member lacks, the leaving member has some of them.
    let absent_on_leaving = leaving.lost + leaving.missing;
    if other.lost > absent_on_leaving {
        return true;
    }

    // Equal counts can hide different sets of lost blobs, which the checksums reveal.
    let Some(leaving_checksum) = leaving.lost_checksum else { return false };
    let Some(other_checksum) = other.lost_checksum else { return false };
    let have_lost_equally_many = other.lost > 0 && other.lost == leaving.lost;
    have_lost_equally_many && other_checksum != leaving_checksum
}

/// Waits until `node`, whose URL is `url`, stores every image, like [`wait_for_other_copies`]. Returns its status.
///
/// # Errors
/// Returns [`BlobWaitError::Stalled`] if the node still lacks images, or the error of the last request.
pub async fn wait_for_own_copies(
    cluster: &Cluster,
    node: NodeId,
    url: &str,
    stall_timeout: Duration,
    mut on_progress: impl FnMut(&str),
) -> Result<BlobStatus, BlobWaitError> {
    let mut timer = StallTimer::new(now(), stall_timeout);
    let mut responded_at = now();
    loop {
        match cluster.query_blob_status(url).await {
            Ok(status) => {
                if status.is_complete() {
                    return Ok(status);
                }
                responded_at = now();
                let description = format!("node {node} is {}", describe_blob_progress(&status));
                let has_stalled = timer.record_and_check(responded_at, status.stored);
                if has_stalled {
                    return Err(BlobWaitError::Stalled(description));
                }
                on_progress(&description);
            }
            Err(source) => {
                if now().since(responded_at) >= OUTAGE_TIMEOUT {
                    return Err(ClientError::Exchange { address: url.to_owned(), source }.into());
                }
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Detects that the number of stored blobs has stopped growing.
struct StallTimer {
    stall_timeout: Duration,
    max_stored: u64,
    progressed_at: MonotonicTime,
}

impl StallTimer {
    fn new(now: MonotonicTime, stall_timeout: Duration) -> StallTimer {
        StallTimer { stall_timeout, max_stored: 0, progressed_at: now }
    }

    /// Records the number of `stored` blobs, and returns whether the timeout has passed since it last grew.
    fn record_and_check(&mut self, now: MonotonicTime, stored: u64) -> bool {
        if stored > self.max_stored {
            self.max_stored = stored;
            self.progressed_at = now;
        }
        now.since(self.progressed_at) >= self.stall_timeout
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(is_current: bool, stored: u64, missing: u64, lost: u64) -> BlobStatus {
        let mut status = BlobStatus::default();
        (status.is_current, status.stored, status.missing, status.lost) = (is_current, stored, missing, lost);
        status.referenced = stored + missing + lost;
        status
    }

    #[test]
    fn member_leaves_only_if_another_one_has_every_image() {
        let is_safe = |statuses: &[BlobStatus], has_coordinator| {
            let others: Vec<_> = statuses.iter().map(|status| (NodeId(1), status.clone())).collect();
            is_safe_to_leave(None, &others, has_coordinator)
        };
        assert!(is_safe(&[status(true, 5, 3, 0), status(true, 8, 0, 0)], true));
        assert!(is_safe(&[status(true, 7, 0, 1)], true), "a lost image has no copy to discard");
        assert!(is_safe(&[status(false, 0, 0, 0)], false));

        assert!(!is_safe(&[status(true, 5, 3, 0), status(true, 7, 1, 0)], true));
        assert!(!is_safe(&[status(false, 0, 0, 0)], true), "the first scan is still running");
        assert!(!is_safe(&[status(false, 8, 0, 0)], false));
        assert!(!is_safe(&[], true));
    }

    #[test]
    fn member_with_recovered_images_waits_until_they_are_copied() {
        let others = [(NodeId(1), status(true, 6, 0, 2))];
        let own = [status(true, 8, 0, 0), status(true, 6, 0, 2), status(true, 0, 8, 0), status(false, 0, 0, 0)];
        assert_eq!(own.map(|own| is_safe_to_leave(Some(&own), &others, true)), [false, true, true, true]);

        let with_checksum = |checksum| {
            let mut status = status(true, 6, 0, 2);
            status.lost_checksum = checksum;
            status
        };
        let others = [(NodeId(1), with_checksum(Some(1)))];
        let is_safe = |checksum| is_safe_to_leave(Some(&with_checksum(checksum)), &others, true);
        assert_eq!([Some(1), Some(2), None].map(is_safe), [true, false, true], "each may have recovered other images");
    }

    #[test]
    fn slow_copying_is_not_a_stall() {
        let at = |seconds: u64| MonotonicTime::from_millis(seconds * 1000);
        let mut timer = StallTimer::new(at(0), Duration::from_secs(60));
        let polls = [(50, 1), (100, 2), (150, 2), (160, 2)];
        assert_eq!(
            polls.map(|(seconds, stored)| timer.record_and_check(at(seconds), stored)),
            [false, false, false, true]
        );
    }

    #[test]
    fn progress_describes_the_current_member_that_misses_the_fewest_images() {
        let members = [
            (NodeId(1), status(false, 0, 0, 0)),
            (NodeId(2), status(true, 5, 3, 1)),
            (NodeId(3), status(true, 2, 6, 1)),
        ];
        let (node, closest) = closest_to_complete(&members).unwrap();
        assert_eq!(node, NodeId(2));
        let mut closest = closest.clone();
        closest.missing_bytes = 700;
        assert_eq!(describe_blob_progress(&closest), "copying images: 5 of 8 files stored, 700 B left");
        closest.problem = Some("the disk is full".into());
        assert_eq!(describe_blob_progress(&closest), "missing 3 image files: the disk is full");
    }
}
