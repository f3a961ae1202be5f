//! The cluster version: the set of formats and rules that all nodes follow, whichever release each one runs.
//!
//! It lets nodes of two releases interoperate, and lets a node roll back to the older release. The version is stored in
//! the replicated state (the *ledger*) and raised by `client upgrade finish`.
//!
//! Two rules apply to any addition to what is sent, logged or stored:
//!
//! 1. The formats of a version never change. Additions are new variants at the end of an enum, or new parts at the end
//!    of a snapshot.
//! 2. An addition is not sent, logged or stored until the cluster version enables it. This also applies to rules that
//!    all nodes must agree on, such as the effect of a ledger command or a ledger limit.
//!
//! Nodes serve only from [`ClusterVersion::OLDEST`]. The versions before it exist only in stored data, which a leader
//! raises by itself.
//!
//! A release without such additions needs no new version. Versions 7 to 13 are frozen (`tests/levels/`), and version 14
//! is open. Gate each addition on a constant of its own below, never on `NEWEST`, which moves.

use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A cluster version. The same number is sent at the start of every connection between nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename = "Level")]
#[schema(as = Level)]
pub struct ClusterVersion(pub u16);

/// The first release of each cluster version, oldest first.
const RELEASES: [(ClusterVersion, &str); 8] = [
    (ClusterVersion(7), "0.1.0"),
    (ClusterVersion(8), "0.2.0"),
    (ClusterVersion(9), "0.3.0"),
    (ClusterVersion(10), "0.4.0"),
    (ClusterVersion(11), "0.5.0"),
    (ClusterVersion(12), "0.6.0"),
    (ClusterVersion(13), "0.7.0"),
    (ClusterVersion(14), "0.9.0"),
];

impl ClusterVersion {
    /// The version assumed for data and responses without one, as written by release 0.1.0.
    pub const UNVERSIONED: ClusterVersion = ClusterVersion(7);
    /// The oldest version at which this binary talks to peers and accepts writes. It still reads older data, and raises
    /// its version first.
    pub const OLDEST: ClusterVersion = ClusterVersion(13);
    /// The newest version that this binary supports.
    pub const NEWEST: ClusterVersion = ClusterVersion(14);

    // Stored logs and snapshots begin below `OLDEST`, so replaying them needs the rules of the older versions.

    /// The first version whose snapshots record the blobs whose last offer or share link was withdrawn.
    pub const WITHDRAWALS: ClusterVersion = ClusterVersion(9);
    /// The first version in which removed image records leave tombstones. These keep spent views from being restored,
    /// so the cluster's time may move back after a clock is corrected.
    pub const IMAGE_TOMBSTONES: ClusterVersion = ClusterVersion(9);
    /// The first version in which a key reset revokes the user's keys immediately.
    pub const KEY_REVOCATION: ClusterVersion = ClusterVersion(9);
    /// The first version in which a late duplicate of any command changes nothing.
    pub const COMMAND_DEDUPLICATION: ClusterVersion = ClusterVersion(10);
    /// The first version that limits a recipient's remaining views, rather than the total ever granted.
    pub const REMAINING_VIEWS_LIMIT: ClusterVersion = ClusterVersion(10);
    /// The first version in which an image keeps an earlier expiry of its own when its share link is extended.
    pub const OWN_IMAGE_EXPIRY: ClusterVersion = ClusterVersion(10);
    /// The first version in which the ledger remembers its latest key-value writes, however old they are.
    pub const WRITE_HISTORY: ClusterVersion = ClusterVersion(13);
    /// The first version in which members follow each other's admin token and key retirements.
    pub const SECRET_SYNC: ClusterVersion = ClusterVersion(14);
    /// The first version in which the ledger keeps each owner's fence and record.
    pub const OWNER_TABLE: ClusterVersion = ClusterVersion(14);
    /// The first version that accepts every way to take access away whenever it would accept a view.
    pub const TAKING_AWAY_FITS: ClusterVersion = ClusterVersion(14);
}

impl Default for ClusterVersion {
    fn default() -> Self {
        ClusterVersion::UNVERSIONED
    }
}

/// Displays the first release with this version, because users are familiar with release numbers rather than cluster
/// versions.
impl fmt::Display for ClusterVersion {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match RELEASES.iter().find(|(version, _)| version == self) {
            Some((_, release)) => formatter.write_str(release),
            None => write!(formatter, "an unknown release (protocol version {})", self.0),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newest_version_is_supported_by_this_release() {
        let parse_semver = |release: &str| -> Vec<u32> {
            release.trim_end_matches("-dev").split('.').map(|number| number.parse().unwrap()).collect()
        };
        assert!(parse_semver(env!("CARGO_PKG_VERSION")) >= parse_semver(&ClusterVersion::NEWEST.to_string()));
        assert!(
            RELEASES.is_sorted_by_key(|(version, _)| version) && RELEASES.last().unwrap().0 == ClusterVersion::NEWEST
        );
    }
}
