//! Early warnings for a full ledger, low disk space and an expiring certificate. Each warning includes the remedy.

use std::time::Duration;

use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::status::{Resources, WarningAbout};
use image_cloud_base::time::local_date;
use image_cloud_base::units::format::size;

use crate::raft::reserved;

/// Ledger usage above which a warning is raised, as a percentage of its limit.
const LEDGER_PERCENT: u64 = 80;

/// Bounds of the low disk space threshold, which is 5% of the disk size.
const DISK_BYTES: u64 = 1 << 30;
const MOST_DISK_BYTES: u64 = 10 << 30;

/// How long before the certificate expires to warn.
const CERTIFICATE_TIME: Duration = Duration::from_secs(60 * 24 * 3600);

/// Returns the current warnings. `renews_itself` indicates that the node renews its own certificate.
pub fn warnings(
    node: NodeId,
    has: &Resources,
    now_ms: u64,
    renews_itself: bool,
) -> impl Iterator<Item = (WarningAbout, String)> + use<> {
    let Resources { ledger_bytes, ledger_limit_bytes, disk_free_bytes, disk_bytes, certificate_ends_unix_ms } = *has;
    let ledger = (ledger_bytes * 100 > ledger_limit_bytes * LEDGER_PERCENT).then(|| {
        let text = format!(
            "the ledger has taken {} % of its {}: delete keys that nobody needs (`client delete`), or raise limits.ledger_mib on all nodes",
            ledger_bytes * 100 / ledger_limit_bytes.max(1),
            size(ledger_limit_bytes)
        );
        (WarningAbout::Ledger, text)
    });
    let least = (disk_bytes / 20).clamp(DISK_BYTES, MOST_DISK_BYTES);
    let disk = (disk_free_bytes < least && disk_bytes > 0).then(|| {
        let text = format!(
            "{} are free on the disk with the data of node {node}: make room there, or delete keys; the last {} are for views and deletions \
             only, and other writes are refused then",
            size(disk_free_bytes),
            size(reserved(disk_bytes))
        );
        (WarningAbout::Disk, text)
    });
    let left = Duration::from_millis(certificate_ends_unix_ms.saturating_sub(now_ms));
    // A node that holds the CA key renews its certificate a month before expiry.
    let ahead = if renews_itself { CERTIFICATE_TIME / 3 } else { CERTIFICATE_TIME };
    let certificate = (left < ahead && certificate_ends_unix_ms > 0).then(|| {
        let text = format!(
            "the certificate of node {node} ends on {}: make new ones with `cloud-node init --renew --out secrets` where ca.key is, and copy the bundle to \
             the node, which takes it without a restart",
            local_date(certificate_ends_unix_ms)
        );
        (WarningAbout::Certificate, text)
    });
    [ledger, disk, certificate].into_iter().flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_warning_comes_before_something_has_run_out() {
        const DAY_MS: u64 = 24 * 3_600_000;
        let healthy = Resources {
            ledger_bytes: 79,
            ledger_limit_bytes: 100,
            disk_free_bytes: 2 << 30,
            disk_bytes: 20 << 30,
            certificate_ends_unix_ms: 61 * DAY_MS,
        };
        let about = |has: Resources, renews| -> Vec<WarningAbout> {
            warnings(NodeId(1), &has, 0, renews).map(|(about, _)| about).collect()
        };
        assert_eq!(about(healthy, false), []);
        assert_eq!(about(Resources { ledger_bytes: 81, ..healthy }, false), [WarningAbout::Ledger]);
        assert_eq!(about(Resources { disk_free_bytes: 1 << 29, ..healthy }, false), [WarningAbout::Disk]);
        assert_eq!(about(Resources { disk_bytes: 1 << 40, ..healthy }, false), [WarningAbout::Disk]);
        let near = Resources { certificate_ends_unix_ms: 59 * DAY_MS, ..healthy };
        assert_eq!((about(near, false), about(near, true)), (vec![WarningAbout::Certificate], vec![]));
    }
}
