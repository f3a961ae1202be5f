//! Warnings about missing, lost and corrupt blobs, and about a blob disk that is full or unavailable.

use std::collections::BTreeMap;
use std::time::Duration;

use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::blobs::BlobStatus;
use image_cloud_base::protocol::status::{NodeHealthWarning, ResourceWarningKind};
use image_cloud_base::time::MonotonicTime;
use image_cloud_base::units::format::{format_size, pluralize};

use super::backend::BackendProfile;
use super::store::BlobStore;

/// A new upload reaches the last node a moment after the majority, which is no cause for a warning.
const MISSING_WARNING_DELAY: Duration = Duration::from_secs(5);

/// How long the warning about corruption lasts.
const CORRUPTION_WARNING_TTL: Duration = Duration::from_secs(24 * 3600);

/// Minimum interval between events about further lost or corrupt blobs.
const REPEAT_EVENT_INTERVAL: Duration = Duration::from_secs(60);

/// The measurements that the warnings are derived from.
pub(super) struct BlobHealth<'a> {
    pub node: NodeId,
    pub status: &'a BlobStatus,
    /// The number of corrupt copies found since the node started.
    pub corrupt: u64,
    pub free_bytes: Option<u64>,
    pub store: &'a BlobStore,
    pub profile: &'a BackendProfile,
    pub max_blob_bytes: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Topic {
    Lost,
    Missing,
    Corrupt,
    Disk,
}

struct ActiveWarning {
    warning: NodeHealthWarning,
    /// The time and text of the last event.
    recorded: (MonotonicTime, String),
}

#[derive(Default)]
pub(super) struct BlobWarnings {
    active: BTreeMap<Topic, ActiveWarning>,
    missing_since: Option<MonotonicTime>,
    /// The number of corrupt copies, and when it last grew.
    corrupt: (u64, MonotonicTime),
}

impl BlobWarnings {
    pub fn active(&self) -> Vec<NodeHealthWarning> {
        self.active.values().map(|active| active.warning.clone()).collect()
    }

    /// Updates the warnings, and returns the texts to record as events.
    pub fn update(&mut self, now: MonotonicTime, unix_ms: u64, health: &BlobHealth<'_>) -> Vec<String> {
        let (mut previous, mut events) = (std::mem::take(&mut self.active), Vec::new());
        for (topic, text) in self.describe(now, health) {
            let Some(text) = text else { continue };
            let old = previous.remove(&topic);
            let since_unix_ms = old.as_ref().map_or(unix_ms, |old| old.warning.since_unix_ms);
            let is_news = |(at, recorded): &(MonotonicTime, String)| {
                matches!(topic, Topic::Lost | Topic::Corrupt)
                    && *recorded != text
                    && now.since(*at) >= REPEAT_EVENT_INTERVAL
            };
            let recorded = old.map(|old| old.recorded).filter(|recorded| !is_news(recorded)).unwrap_or_else(|| {
                events.push(text.clone());
                (now, text.clone())
            });
            // All share one kind, because released clients reject unknown kinds.
            let warning = NodeHealthWarning { about: ResourceWarningKind::Disk, text, since_unix_ms };
            self.active.insert(topic, ActiveWarning { warning, recorded });
        }
        events
    }

    fn describe(&mut self, now: MonotonicTime, health: &BlobHealth<'_>) -> [(Topic, Option<String>); 4] {
        let BlobHealth { node, status, corrupt, free_bytes, store, profile, max_blob_bytes } = *health;
        let images = |count| pluralize(count, "stored image", "stored images");
        // An unreachable bucket has its own warning, and is not known to lack anything.
        let is_missing = status.missing > 0 && status.is_current;
        self.missing_since = is_missing.then(|| self.missing_since.unwrap_or(now));
        if corrupt != self.corrupt.0 {
            self.corrupt = (corrupt, now);
        }
        // The text is the same on all nodes, so that `client status` lists them on one line.
        let lost = (status.lost > 0).then(|| {
            format!(
                "the cluster has lost {}: no node has an intact copy; hint: {}run `cloud-node restore BACKUP \
                 --images-only` on a node's machine, or ask the owners to share the images again",
                images(status.lost),
                profile.recovery_hint
            )
        });
        let missing = self.missing_since.filter(|since| now.since(*since) >= MISSING_WARNING_DELAY).map(|_| {
            format!(
                "node {node} is missing {} of {} ({}), so the cluster has fewer copies than nodes; hint: wait for \
                 `cloud-node ready` before you replace or remove another node",
                status.missing,
                images(status.referenced),
                format_size(status.missing_bytes)
            )
        });
        let corrupt = (corrupt > 0 && now.since(self.corrupt.1) < CORRUPTION_WARNING_TTL).then(|| {
            format!(
                "node {node} found {} corrupt or unreadable, and replaces such copies from other nodes; hint: check \
                 {}",
                images(corrupt),
                profile.medium
            )
        });
        let full = free_bytes.filter(|free| *free < store.reserved.saturating_add(max_blob_bytes)).map(|free| {
            format!(
                "the disk for stored images of node {node} is full ({} free, {} reserved); hint: free up disk space in \
                 {}, e.g. by emptying quarantine/, or lower limits.kept_free_mib",
                format_size(free),
                format_size(store.reserved),
                store.directory.display()
            )
        });
        let failure = status.problem.as_ref().map(|problem| format!("node {node} cannot store images: {problem}"));
        [(Topic::Lost, lost), (Topic::Missing, missing), (Topic::Corrupt, corrupt), (Topic::Disk, full.or(failure))]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warnings_are_delayed_recorded_once_and_cleared() {
        let store = BlobStore { directory: "kept".into(), reserved: 100 };
        let profile = BackendProfile { bucket: None, medium: String::new(), recovery_hint: "", actions_per_read: 1 };
        let mut warnings = BlobWarnings::default();
        let mut update = |second: u64, missing, corrupt, free_bytes| {
            let mut status = BlobStatus::default();
            (status.is_current, status.missing) = (true, missing);
            let free_bytes = Some(free_bytes);
            let health = BlobHealth {
                node: NodeId(1),
                status: &status,
                corrupt,
                free_bytes,
                store: &store,
                profile: &profile,
                max_blob_bytes: 10,
            };
            let events = warnings.update(MonotonicTime::from_millis(second * 1000), 0, &health);
            (warnings.active().len(), events.len())
        };
        assert_eq!([update(0, 3, 0, 110), update(5, 3, 0, 110), update(99, 2, 0, 110)], [(0, 0), (1, 1), (1, 0)]);
        assert_eq!([update(100, 0, 0, 109), update(101, 0, 0, 110)], [(1, 1), (0, 0)]);
        assert_eq!([update(200, 0, 1, 110), update(201, 0, 2, 110), update(260, 0, 2, 110)], [(1, 1), (1, 0), (1, 1)]);
        assert_eq!(update(201 + 24 * 3600, 0, 2, 110), (0, 0));
    }
}
