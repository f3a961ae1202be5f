//! Early warnings for a full ledger, a full or slow disk and an expiring certificate. Each warning includes the remedy.

use std::time::Duration;

use image_cloud_base::time::format_local;
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::status::{NodeResources, ResourceWarningKind};
use image_cloud_protocol::units::format::format_size;

use crate::raft::reserved_bytes;

/// Ledger usage above which a warning is raised, as a percentage of its limit.
const LEDGER_WARNING_PERCENT: u64 = 80;

/// A disk is slow if consecutive fsyncs take this long, and stalled if a single one takes [`MIN_STALLED_SYNC`].
const MIN_SLOW_SYNC: Duration = Duration::from_millis(250);
const MIN_STALLED_SYNC: Duration = Duration::from_secs(2);

/// The text is the same on all nodes, so that `client status` lists the affected nodes on one line.
pub(crate) const SLOW_DISK_WARNING: &str = "the data disk is slow (fsync takes 250 ms or more), which delays writes \
    and elections; hint: find competing I/O with `iostat -x 1`, or move the data directory to a faster disk";

/// Disk space is low if less than 1/20 (5%) of the disk is free.
const DISK_THRESHOLD_DIVISOR: u64 = 20;

/// Bounds of the low disk space threshold.
const MIN_DISK_THRESHOLD_BYTES: u64 = 1 << 30;
const MAX_DISK_THRESHOLD_BYTES: u64 = 10 << 30;

/// How long before the certificate expires to warn.
const CERTIFICATE_WARNING_WINDOW: Duration = Duration::from_secs(60 * 24 * 3600);

/// A node that holds the CA key renews its certificate a month before expiry, so it warns only once that is overdue.
const AUTO_RENEWAL_WARNING_WINDOW: Duration = Duration::from_secs(20 * 24 * 3600);

/// Returns the current warnings. `auto_renews` indicates that the node renews its own certificate.
pub(crate) fn health_warnings(
    node: NodeId,
    resources: &NodeResources,
    now_ms: u64,
    auto_renews: bool,
) -> impl Iterator<Item = (ResourceWarningKind, String)> + use<> {
    let ledger = full_ledger_warning(resources);
    let disk = full_disk_warning(node, resources);
    let window = if auto_renews { AUTO_RENEWAL_WARNING_WINDOW } else { CERTIFICATE_WARNING_WINDOW };
    let certificate = certificate_warning(node, resources.certificate_ends_unix_ms, now_ms, window);
    [ledger, disk, certificate].into_iter().flatten()
}

fn full_ledger_warning(resources: &NodeResources) -> Option<(ResourceWarningKind, String)> {
    let NodeResources { ledger_bytes, ledger_limit_bytes, .. } = *resources;
    let is_nearly_full = ledger_bytes * 100 > ledger_limit_bytes * LEDGER_WARNING_PERCENT;
    if !is_nearly_full {
        return None;
    }
    let percent = ledger_bytes * 100 / ledger_limit_bytes.max(1);
    let text = format!(
        "the ledger is at {percent}% of its {} limit: delete unused keys with `client delete`, or raise \
         limits.ledger_mib on all nodes",
        format_size(ledger_limit_bytes)
    );
    Some((ResourceWarningKind::Ledger, text))
}

fn full_disk_warning(node: NodeId, resources: &NodeResources) -> Option<(ResourceWarningKind, String)> {
    let NodeResources { disk_free_bytes, disk_bytes, .. } = *resources;
    let is_size_unknown = disk_bytes == 0;
    let threshold = (disk_bytes / DISK_THRESHOLD_DIVISOR).clamp(MIN_DISK_THRESHOLD_BYTES, MAX_DISK_THRESHOLD_BYTES);
    if is_size_unknown || disk_free_bytes >= threshold {
        return None;
    }
    let text = format!(
        "only {} is free on the data disk of node {node}: free up disk space or delete keys. The last {} is \
         reserved for views and deletions; other writes will be rejected",
        format_size(disk_free_bytes),
        format_size(reserved_bytes(disk_bytes))
    );
    Some((ResourceWarningKind::Disk, text))
}

fn certificate_warning(
    node: NodeId,
    expiry_ms: u64,
    now_ms: u64,
    window: Duration,
) -> Option<(ResourceWarningKind, String)> {
    let is_expiry_unknown = expiry_ms == 0;
    let remaining = Duration::from_millis(expiry_ms.saturating_sub(now_ms));
    if is_expiry_unknown || remaining >= window {
        return None;
    }
    let text = format!(
        "the certificate of node {node} expires on {}: run `cloud-node init --renew --out secrets` on the \
         machine with ca.key, and copy the bundle to the node (no restart is needed)",
        format_local(expiry_ms)
    );
    Some((ResourceWarningKind::Certificate, text))
}

/// Returns a warning if the log's disk is slow or stalled. It shares its kind with the warning for low disk space,
/// because released clients reject unknown kinds.
pub(crate) fn slow_disk_warning(
    sustained_latency: Duration,
    pending_sync: Duration,
) -> Option<(ResourceWarningKind, String)> {
    let is_slow = sustained_latency >= MIN_SLOW_SYNC || pending_sync >= MIN_STALLED_SYNC;
    is_slow.then(|| (ResourceWarningKind::Disk, SLOW_DISK_WARNING.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warns_about_slow_or_stalled_disk() {
        let warns = |sustained_ms, pending_ms| {
            slow_disk_warning(Duration::from_millis(sustained_ms), Duration::from_millis(pending_ms)).is_some()
        };
        assert_eq!([warns(249, 1_999), warns(250, 0), warns(0, 2_000)], [false, true, true]);
    }

    #[test]
    fn warns_before_resources_are_exhausted() {
        const DAY_MS: u64 = 24 * 3_600_000;
        let healthy = NodeResources {
            ledger_bytes: 79,
            ledger_limit_bytes: 100,
            disk_free_bytes: 2 << 30,
            disk_bytes: 20 << 30,
            certificate_ends_unix_ms: 61 * DAY_MS,
        };
        let topics = |resources: NodeResources, auto_renews| -> Vec<ResourceWarningKind> {
            health_warnings(NodeId(1), &resources, 0, auto_renews).map(|(topic, _)| topic).collect()
        };
        assert_eq!(topics(healthy, false), []);
        assert_eq!(topics(NodeResources { ledger_bytes: 81, ..healthy }, false), [ResourceWarningKind::Ledger]);
        assert_eq!(topics(NodeResources { disk_free_bytes: 1 << 29, ..healthy }, false), [ResourceWarningKind::Disk]);
        assert_eq!(topics(NodeResources { disk_bytes: 1 << 40, ..healthy }, false), [ResourceWarningKind::Disk]);
        let expiring = NodeResources { certificate_ends_unix_ms: 59 * DAY_MS, ..healthy };
        assert_eq!((topics(expiring, false), topics(expiring, true)), (vec![ResourceWarningKind::Certificate], vec![]));
    }

    #[test]
    fn warnings_state_their_figures() {
        let expiry_ms = 19 * 24 * 3_600_000;
        let resources = NodeResources {
            ledger_bytes: 9 << 20,
            ledger_limit_bytes: 10 << 20,
            disk_free_bytes: 100 << 20,
            disk_bytes: 20 << 30,
            certificate_ends_unix_ms: expiry_ms,
        };
        let texts: Vec<String> = health_warnings(NodeId(3), &resources, 1_000, true).map(|(_, text)| text).collect();
        let [ledger, disk, certificate] = texts.as_slice() else { panic!("{texts:?}") };
        assert!(ledger.contains("90% of its 10.0 MiB limit"), "{ledger}");
        assert!(disk.contains("100.0 MiB is free on the data disk of node 3"), "{disk}");
        assert!(disk.contains("64.0 MiB is reserved"), "{disk}");
        assert!(certificate.contains(&format!("node 3 expires on {}", format_local(expiry_ms))), "{certificate}");
    }

    #[test]
    fn disk_warning_starts_at_five_percent_but_between_1_and_10_gib() {
        for (disk_bytes, threshold) in [(4 << 30, 1 << 30), (100 << 30, 5 << 30), (1_000 << 30, 10 << 30)] {
            let warns = |disk_free_bytes: u64| {
                let resources = NodeResources { disk_free_bytes, disk_bytes, ..NodeResources::default() };
                full_disk_warning(NodeId(1), &resources).is_some()
            };
            assert_eq!([warns(threshold - 1), warns(threshold)], [true, false], "{disk_bytes}");
        }
    }
}
