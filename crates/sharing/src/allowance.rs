//! Compares a permission in the ledger with the owner's note of it.
//!
//! A permission is the set of view counters that one recipient or share link has for one image. The ledger, which is
//! the cluster's replicated state, holds the actual counters. A note is a local copy of the counters as they should be
//! after the owner's last change (`keystore/permission_notes.rs`).
//!
//! `granted` and `revoked` count the views ever given and taken away, and `left` counts those that remain. The flag
//! `is_revoked` means that the owner revoked the whole permission and has not granted views since.
//!
//! The ledger's `granted` and `revoked` counters only grow. If they are behind the note, the cluster was restored from
//! a backup, or the noted change was interrupted. If they are ahead, the owner has changed the permission since, e.g.
//! on another computer.

use image_cloud_protocol::rights::{MAX_VIEWS, ViewBalance};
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
        let left = self.views();
        let increase = left.saturating_sub(balance.left);
        let decrease = balance.left.saturating_sub(left);
        let stays_revoked = balance.is_revoked && increase == 0;
        ViewBalance {
            granted: balance.granted.saturating_add(increase),
            revoked: balance.revoked.saturating_add(decrease),
            left,
            is_revoked: self == Allowance::Revoked || stays_revoked,
            ..balance
        }
    }
}

/// One permission, according to the ledger and according to the owner.
#[derive(Clone, Copy, Debug, Default)]
pub struct Permission {
    /// The counters in the ledger, if it has the permission.
    pub actual: Option<ViewBalance>,
    /// The counters in the owner's note, if there is one.
    pub noted: Option<ViewBalance>,
}

impl Permission {
    /// Returns the remaining views according to the ledger.
    pub fn left(&self) -> u64 {
        self.actual.map_or(0, |actual| actual.left)
    }

    /// Returns the views ever given, as far as the ledger or the note knows.
    pub fn granted(&self) -> u64 {
        self.actual.into_iter().chain(self.noted).map(|balance| balance.granted).max().unwrap_or(0)
    }

    /// Returns the views that were spent, leased or burned.
    pub fn used(&self) -> u64 {
        self.actual.or(self.noted).map_or(0, |balance| balance.spent + balance.leased + balance.burnt)
    }

    /// Whether the ledger has the permission and has not revoked it.
    pub fn is_active(&self) -> bool {
        self.actual.is_some_and(|actual| !actual.is_revoked)
    }

    /// Whether the ledger lacks the noted change.
    pub fn is_behind(&self) -> bool {
        let (Some(actual), Some(noted)) = (self.actual, self.noted) else { return false };
        if actual.granted > noted.granted {
            // A later grant supersedes the note.
            return false;
        }
        if noted.is_revoked {
            return !actual.is_revoked;
        }
        if actual.revoked > noted.revoked {
            // A later reduction supersedes the note.
            return false;
        }
        actual.granted < noted.granted || actual.revoked < noted.revoked
    }

    /// Whether the owner has revoked the permission or set its views to zero. Returns `None` if nothing is known.
    pub fn was_taken_away(&self) -> Option<bool> {
        let latest = if self.is_behind() { self.noted } else { self.actual.or(self.noted) };
        let latest = latest?;
        // The note tells a quota of zero from a lowered quota that the recipient then used up.
        let was_used_up = self.noted.is_some_and(|note| note.revoked == latest.revoked && note.left > 0);
        let was_cleared = latest.left == 0 && latest.revoked > 0 && !was_used_up;
        Some(latest.is_revoked || was_cleared)
    }

    /// Returns what the owner last allowed, less the views that the ledger knows to be spent. Returns `None` if nothing
    /// is known.
    pub fn intended(&self) -> Option<Allowance> {
        let Some(actual) = self.actual else { return self.noted.map(Allowance::of) };
        let Some(noted) = self.noted else { return Some(Allowance::of(actual)) };
        if !self.is_behind() {
            return Some(Allowance::of(actual));
        }
        if noted.is_revoked {
            return Some(Allowance::Revoked);
        }

        // Give back the grants that the ledger lacks, but never more views than were left when the note was written.
        // The ledger is behind the note here, so `actual.granted` is at most `noted.granted`.
        let missing_views = noted.granted - actual.granted;
        let left_after_repair = actual.left.saturating_add(missing_views);
        let left = left_after_repair.min(noted.left);
        let stays_revoked = actual.is_revoked && left == 0;
        if stays_revoked { Some(Allowance::Revoked) } else { Some(Allowance::Views(left)) }
    }
}

/// An unlimited link starts with [`MAX_VIEWS`] views and counts down, so any number near that means no limit.
pub fn limit(views: Option<u64>) -> Option<u64> {
    views.filter(|views| *views <= MAX_VIEWS / 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn balance(granted: u64, left: u64, revoked: u64) -> ViewBalance {
        ViewBalance { granted, left, revoked, spent: granted - left - revoked, ..ViewBalance::default() }
    }

    #[test]
    fn increase_counts_as_granted_and_decrease_as_revoked() {
        let before = balance(12, 7, 2);
        assert_eq!(Allowance::Views(11).applied_to(before), balance(16, 11, 2));
        assert_eq!(Allowance::Views(1).applied_to(before), balance(12, 1, 8));
        let revoked = Allowance::Revoked.applied_to(before);
        assert_eq!(revoked, ViewBalance { is_revoked: true, ..balance(12, 0, 9) });
        assert_eq!(Allowance::Views(0).applied_to(revoked), revoked);
        assert_eq!(Allowance::Views(5).applied_to(revoked), balance(17, 5, 9));
    }

    #[test]
    fn lost_changes_are_repeated_without_refunding_views() {
        let cases = [
            ("lost grant, views spent since", balance(15, 3, 4), 8),
            ("lost grant and lost views", balance(15, 11, 4), 10),
            ("lost reduction", balance(20, 13, 1), 10),
            ("later grant", balance(25, 18, 1), 18),
            ("later reduction", balance(15, 2, 7), 2),
        ];
        for (case, actual, views) in cases {
            let permission = Permission { actual: Some(actual), noted: Some(balance(20, 10, 4)) };
            assert_eq!(permission.intended(), Some(Allowance::Views(views)), "{case}");
        }
    }
}
