//! The level of a cluster is the version of the formats and rules that all its nodes keep to, whatever release each of them runs. So nodes
//! of two releases work together as equals, and a node can go back to the older release. The level stands in the replicated state, and
//! `client upgrade finish` raises it.
//!
//! Two rules hold for every addition to what is sent, logged or stored:
//!
//! 1. The formats of a level never change. Something new is a new variant at the end of its enum, or a new part at the end of a snapshot.
//! 2. Nothing new is sent, logged or stored before the cluster has the level for it. The same goes for rules on which the nodes must agree:
//!    what a command does in the ledger, and a limit there.
//!
//! A release that adds nothing needs no new level. Levels 7 and 8 are frozen (`tests/levels/`). Level 9 may change until
//! 0.3.0 is released.

use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A level; its number is also the version in the first bytes of a connection between two nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, ToSchema)]
pub struct Level(pub u16);

/// The first release of each level, the oldest first.
const RELEASES: [(Level, &str); 3] = [(Level(7), "0.1.0"), (Level(8), "0.2.0"), (Level(9), "0.3.0")];

impl Level {
    /// The level of data and answers that name none: release 0.1.0 wrote them.
    pub const UNNAMED: Level = Level(7);
    /// The oldest level that this program knows.
    pub const OLDEST: Level = Level(7);
    /// From this level on the cluster keeps pictures.
    pub const KEEPS_PICTURES: Level = Level(8);
    /// The newest level that this program knows.
    pub const NEWEST: Level = Level(9);
    /// The first level at which all nodes admit newcomers with an invitation for a single name.
    pub const NAMED_INVITATIONS: Level = Level(8);
    /// The first level whose snapshots record which blobs were withdrawn.
    pub const WITHDRAWALS: Level = Level(9);
    /// The first level whose nodes all find blobs in a per-cluster subdirectory.
    pub const BLOB_SUBDIRECTORIES: Level = Level(9);
}

impl Default for Level {
    fn default() -> Self {
        Level::UNNAMED
    }
}

/// Writes the first release of the level, because people know releases and not levels.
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
