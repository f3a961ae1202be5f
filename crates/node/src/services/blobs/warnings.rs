//! Warnings about missing, lost and corrupt blobs, and about a blob disk that is full or unavailable.
//!
//! A blob is *missing* if this node has no intact copy, and *lost* if no node has one. A warning is shown for as long
//! as its cause lasts, and is also recorded as an event when it first appears.

use std::collections::BTreeMap;
use std::time::Duration;

use image_cloud_protocol::blobs::BlobStatus;
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::status::{NodeHealthWarning, ResourceWarningKind};
use image_cloud_protocol::time::MonotonicTime;
use image_cloud_protocol::units::format::{format_size, pluralize};

use super::backend::BackendProfile;
use super::store::BlobStore;

/// How long blobs must be missing before a warning. A new upload normally reaches the last node a moment after the
/// majority.
const MISSING_WARNING_DELAY: Duration = Duration::from_secs(5);

/// How long the warning about corruption lasts.
const CORRUPTION_WARNING_TTL: Duration = Duration::from_secs(24 * 3600);

/// Minimum interval between events about further lost or corrupt blobs.
const REPEAT_EVENT_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct BlobWarnings {
    active: BTreeMap<Topic, ActiveWarning>,
    missing_since: Option<MonotonicTime>,
    corrupt_count: u64,
    /// When `corrupt_count` last grew.
    last_corruption: MonotonicTime,
}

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
    last_event: RecordedEvent,
}

struct RecordedEvent {
    at: MonotonicTime,
    text: String,
}

impl RecordedEvent {
    /// Whether this event still suffices for the warning, which now reads `text`. The texts about lost and corrupt
    /// blobs contain a count. If it changes, another event is due, but at most once per [`REPEAT_EVENT_INTERVAL`].
    fn still_suffices(&self, topic: Topic, text: &str, now: MonotonicTime) -> bool {
        match topic {
            Topic::Missing | Topic::Disk => true,
            Topic::Lost | Topic::Corrupt => self.text == text || now.since(self.at) < REPEAT_EVENT_INTERVAL,
        }
    }
}

impl BlobWarnings {
    pub fn active(&self) -> Vec<NodeHealthWarning> {
        self.active.values().map(|active| active.warning.clone()).collect()
    }

    /// Updates the warnings, and returns the texts to record as events.
    pub fn update(&mut self, now: MonotonicTime, unix_ms: u64, health: &BlobHealth<'_>) -> Vec<String> {
        self.track_changes(now, health);
        let texts = [
            (Topic::Lost, describe_lost(health)),
            (Topic::Missing, self.describe_missing(now, health)),
            (Topic::Corrupt, self.describe_corrupt(now, health)),
            (Topic::Disk, describe_disk(health)),
        ];

        let mut previously_active = std::mem::take(&mut self.active);
        let mut events = Vec::new();
        for (topic, text) in texts {
            let Some(text) = text else { continue };
            let previous = previously_active.remove(&topic);
            let since_unix_ms = previous.as_ref().map_or(unix_ms, |previous| previous.warning.since_unix_ms);
            let last_event = match previous {
                Some(previous) if previous.last_event.still_suffices(topic, &text, now) => previous.last_event,
                _ => {
                    events.push(text.clone());
                    RecordedEvent { at: now, text: text.clone() }
                }
            };
            // All topics share one kind, because released clients reject unknown kinds.
            let warning = NodeHealthWarning { about: ResourceWarningKind::Disk, text, since_unix_ms };
            self.active.insert(topic, ActiveWarning { warning, last_event });
        }
        events
    }

    /// Records since when blobs have been missing, and when the last corrupt copy was found.
    fn track_changes(&mut self, now: MonotonicTime, health: &BlobHealth<'_>) {
        // If the blobs are stored in an S3 bucket that is unreachable, the count is outdated. It is ignored, because
        // the unreachable bucket has its own warning.
        let is_missing = health.status.missing > 0 && health.status.is_current;
        if !is_missing {
            self.missing_since = None;
        } else if self.missing_since.is_none() {
            self.missing_since = Some(now);
        }
        if health.corrupt != self.corrupt_count {
            self.corrupt_count = health.corrupt;
            self.last_corruption = now;
        }
    }

    fn describe_missing(&self, now: MonotonicTime, health: &BlobHealth<'_>) -> Option<String> {
        let missing_since = self.missing_since?;
        if now.since(missing_since) < MISSING_WARNING_DELAY {
            return None;
        }
        let BlobHealth { node, status, .. } = *health;
        Some(format!(
            "node {node} is missing {} of {} ({}), so the cluster has fewer copies than nodes; hint: wait for \
             `cloud-node ready` before you replace or remove another node",
            status.missing,
            stored_images(status.referenced),
            format_size(status.missing_bytes)
        ))
    }

    fn describe_corrupt(&self, now: MonotonicTime, health: &BlobHealth<'_>) -> Option<String> {
        let BlobHealth { node, corrupt, profile, .. } = *health;
        if corrupt == 0 || now.since(self.last_corruption) >= CORRUPTION_WARNING_TTL {
            return None;
        }
        Some(format!(
            "node {node} found {} corrupt or unreadable, and replaces such copies from other nodes; hint: check {}",
            stored_images(corrupt),
            profile.medium
        ))
    }
}

fn describe_lost(health: &BlobHealth<'_>) -> Option<String> {
    if health.status.lost == 0 {
        return None;
    }
    // The text is the same on all nodes, so that `client status` lists them on one line.
    Some(format!(
        "the cluster has lost {}: no node has an intact copy; hint: {}run `cloud-node restore BACKUP \
         --images-only` on a node's machine, or ask the owners to share the images again",
        stored_images(health.status.lost),
        health.profile.recovery_hint
    ))
}

/// Describes a disk that has no space for a blob of the maximum size, or else any other failure to store blobs.
fn describe_disk(health: &BlobHealth<'_>) -> Option<String> {
    let BlobHealth { node, status, free_bytes, store, max_blob_bytes, .. } = *health;
    let needed_bytes = store.reserved.saturating_add(max_blob_bytes);
    if let Some(free) = free_bytes
        && free < needed_bytes
    {
        return Some(format!(
            "the disk for stored images of node {node} is full ({} free, {} reserved); hint: free up disk space in \
             {}, e.g. by emptying quarantine/, or lower limits.kept_free_mib",
            format_size(free),
            format_size(store.reserved),
            store.directory.display()
        ));
    }
    let problem = status.problem.as_ref()?;
    Some(format!("node {node} cannot store images: {problem}"))
}

fn stored_images(count: u64) -> String {
    pluralize(count, "stored image", "stored images")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warnings_are_delayed_recorded_once_and_cleared() {
        let store = BlobStore { directory: "kept".into(), reserved: 100 };
        let profile = BackendProfile { bucket: None, medium: String::new(), recovery_hint: "", gc_batch_size: 1 };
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

    #[test]
    fn warnings_state_their_figures_and_when_they_first_appeared() {
        let status = r#"{"is_current": true, "referenced": 9, "missing": 3, "missing_bytes": 700, "lost": 2}"#;
        let health = BlobHealth {
            node: NodeId(6),
            status: &serde_json::from_str::<BlobStatus>(status).unwrap(),
            corrupt: 5,
            free_bytes: Some(40),
            store: &BlobStore { directory: "kept".into(), reserved: 100 },
            profile: &BackendProfile { bucket: None, medium: String::new(), recovery_hint: "", gc_batch_size: 1 },
            max_blob_bytes: 10,
        };
        let mut warnings = BlobWarnings::default();
        warnings.update(MonotonicTime::from_millis(0), 70_000, &health);
        warnings.update(MonotonicTime::from_millis(5_000), 75_000, &health);

        let expected = [
            ("lost 2 stored images", 70_000),
            ("node 6 is missing 3 of 9 stored images (700 B)", 75_000),
            ("node 6 found 5 stored images corrupt", 70_000),
            ("node 6 is full (40 B free, 100 B reserved)", 70_000),
        ];
        let active = warnings.active();
        assert_eq!(active.len(), expected.len());
        for (warning, (figures, since_unix_ms)) in active.iter().zip(expected) {
            assert!(warning.text.contains(figures), "{warning:?}");
            assert_eq!(warning.since_unix_ms, since_unix_ms, "{warning:?}");
        }
    }
}
