//! Compares a permission in the ledger with the owner's note of it.
//!
//! The ledger's `granted` and `revoked` counters only grow. If they are behind the note, the cluster was restored from
//! a backup, or the noted change was interrupted. If they are ahead, the owner has changed the permission since, e.g.
//! on another computer.

use image_cloud_base::protocol::rights::ViewBalance;
use serde::{Deserialize, Serialize};

/// What a recipient or a link may still do with an image, ordered from least to most.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Allowance {
    Revoked,
    Views(u64),
}

impl Allowance {
    pub fn of(balance: ViewBalance) -> Allowance {
        if balance.is_revoked { Allowance::Revoked } else { Allowance::Views(balance.left) }
    }

    pub fn views(self) -> u64 {
        match self {
            Allowance::Revoked => 0,
            Allowance::Views(views) => views,
        }
    }

    /// Returns the counters that the ledger has after changing `balance` to this allowance.
    pub fn applied_to(self, balance: ViewBalance) -> ViewBalance {
        let (left, increase) = (self.views(), self.views().saturating_sub(balance.left));
        ViewBalance {
            granted: balance.granted.saturating_add(increase),
            revoked: balance.revoked.saturating_add(balance.left.saturating_sub(left)),
            left,
            is_revoked: self == Allowance::Revoked || (balance.is_revoked && increase == 0),
            ..balance
        }
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub struct Permission {
    pub actual: Option<ViewBalance>,
    pub noted: Option<ViewBalance>,
}

impl Permission {
    pub fn left(&self) -> u64 {
        self.actual.map_or(0, |actual| actual.left)
    }

    /// Whether the ledger has the permission and has not revoked it.
    pub fn is_active(&self) -> bool {
        self.actual.is_some_and(|actual| !actual.is_revoked)
    }

    /// Whether the ledger lacks the noted change.
    pub fn is_behind(&self) -> bool {
        let (Some(actual), Some(noted)) = (self.actual, self.noted) else { return false };
        let lacks_change = if noted.is_revoked {
            !actual.is_revoked
        } else {
            actual.revoked <= noted.revoked && (actual.granted, actual.revoked) != (noted.granted, noted.revoked)
        };
        actual.granted <= noted.granted && lacks_change
    }

    /// Returns what the owner last allowed, less the views that the ledger knows to be spent. Returns `None` if nothing
    /// is known.
    pub fn intended(&self) -> Option<Allowance> {
        match (self.actual, self.noted) {
            (Some(actual), Some(noted)) if self.is_behind() => {
                let left = noted.left.min(actual.left.saturating_add(noted.granted - actual.granted));
                let is_revoked = noted.is_revoked || (actual.is_revoked && left == 0);
                Some(if is_revoked { Allowance::Revoked } else { Allowance::Views(left) })
            }
            (actual, noted) => actual.or(noted).map(Allowance::of),
        }
    }
}
