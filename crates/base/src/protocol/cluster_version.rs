//! The cluster version: the set of formats and rules that all nodes follow, whichever release each one runs.
//!
//! It lets nodes of two releases interoperate, and lets a node roll back to the older release. The version is stored in
//! the replicated state and raised by `client upgrade finish`.
//!
//! Two rules apply to any addition to what is sent, logged or stored:
//!
//! 1. The formats of a version never change. Additions are new variants at the end of an enum, or new parts at the end
//!    of a snapshot.
//! 2. An addition is not sent, logged or stored until the cluster version enables it. This also applies to rules that
//!    all nodes must agree on, such as the effect of a ledger command or a ledger limit.
//!
//! A release without such additions needs no new version. Versions 7 and 8 are frozen (`tests/levels/`). Version 9 may
//! change until 0.3.0 is released.

use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A cluster version. The same number is sent at the start of every connection between nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, ToSchema)]
pub struct Level(pub u16);

/// The first release of each cluster version, oldest first.
const RELEASES: [(Level, &str); 3] = [(Level(7), "0.1.0"), (Level(8), "0.2.0"), (Level(9), "0.3.0")];

impl Level {
    /// The version assumed for data and responses without one, as written by release 0.1.0.
    pub const UNNAMED: Level = Level(7);
    /// The oldest version that this binary supports.
    pub const OLDEST: Level = Level(7);
    /// The first version with blob storage.
    pub const KEEPS_PICTURES: Level = Level(8);
    /// The newest version that this binary supports.
    pub const NEWEST: Level = Level(9);
    /// The first version in which all nodes accept invitations bound to a user name.
    pub const NAMED_INVITATIONS: Level = Level(8);
    /// The first version whose snapshots record which blobs were withdrawn.
    pub const WITHDRAWALS: Level = Level(9);
    /// The first version in which all nodes look up blobs in a per-cluster subdirectory.
    pub const BLOB_SUBDIRECTORIES: Level = Level(9);
}

impl Default for Level {
    fn default() -> Self {
        Level::UNNAMED
    }
}

/// Displays the first release with this version, because users are familiar with release numbers rather than cluster
/// versions.
impl fmt::Display for Level {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match RELEASES.iter().find(|(level, _)| level == self) {
            Some((_, release)) => formatter.write_str(release),
            None => write!(formatter, "a release of level {}", self.0),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_level_belongs_to_this_release() {
        let numbers = |release: &str| -> Vec<u32> {
            release.trim_end_matches("-dev").split('.').map(|number| number.parse().unwrap()).collect()
        };
        assert!(numbers(env!("CARGO_PKG_VERSION")) >= numbers(&Level::NEWEST.to_string()));
        assert!(RELEASES.is_sorted_by_key(|(level, _)| level) && RELEASES.last().unwrap().0 == Level::NEWEST);
    }
}
