//! Verifies an image's audit chain by replay.
//!
//! The chain has one entry for each action on the image's rights. Each entry has a hash, called its `link`, that also
//! covers the previous entry's hash. The initial rights are in the *wrap*, the encrypted part of the image's header.
//! Applying every entry to them must yield the rights that the cluster reports.
//!
//! The cluster applies the same actions to its *ledger*, its replicated state. The rules are deliberately reimplemented
//! here, so that verification does not share the ledger's bugs.
//!
//! An image's *rights* are one *balance* per user: a set of view counters ([`ViewBalance`]). A user can spend a view,
//! *lease* views for offline use, or *burn* (give up) the remaining ones.

use std::collections::BTreeMap;

use image_cloud_client::ImageAuditReport;
use image_cloud_protocol::id::{RequestId, UserId};
use image_cloud_protocol::rights::{
    ImageAuditEntry, ImageRightsAction, UnwrappedAccessTerms, ViewBalance, genesis_hash,
};
use image_cloud_protocol::user::UnixMillis;
use thiserror::Error;

/// An audit chain verification failure.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum AuditError {
    #[error("entry {wanted} is missing: found entry {found} instead")]
    LeftOut { wanted: u64, found: u64 },
    #[error("the chain has {found} entries, but the cluster reports {told}")]
    Entries { found: u64, told: u64 },
    #[error("hash mismatch at entry {number}: the entry was altered or an earlier entry is missing")]
    Broken { number: u64 },
    #[error("entry {number} is invalid: {why}")]
    NotAllowed { number: u64, why: &'static str },
    #[error("entry {number} records permissions that do not match the preceding entries")]
    WrongRight { number: u64 },
    #[error("view counts for user {user} do not add up: granted != left + spent + revoked + burnt + leased")]
    NotConserved { user: UserId },
    #[error("the permissions reported by the cluster do not match the chain{}", .user.map_or(String::new(), |user| format!(": user {user}")))]
    WrongEnd { user: Option<UserId> },
    #[error("the last hash in the chain does not match the hash reported by the cluster")]
    WrongLink,
}

/// Verifies an audit chain.
///
/// # Errors
/// Returns the first inconsistency found.
pub fn verify(report: &ImageAuditReport) -> Result<(), AuditError> {
    let mut replay = AuditedImageRights::new(&report.terms);
    let mut last_hash = genesis_hash(report.image, &report.terms);
    let mut previous_log_index = 0;
    for (index, entry) in report.audit.iter().enumerate() {
        let number = index as u64 + 1;
        if entry.number != number {
            return Err(AuditError::LeftOut { wanted: number, found: entry.number });
        }
        if entry.link != entry.compute_hash(last_hash) {
            return Err(AuditError::Broken { number });
        }
        last_hash = entry.link;
        let log_index = entry.commit;
        if log_index < previous_log_index {
            return Err(AuditError::NotAllowed {
                number,
                why: "its log index is lower than that of the previous entry",
            });
        }
        previous_log_index = log_index;
        let balance = replay.apply(entry).map_err(|reason| AuditError::NotAllowed { number, why: reason })?;
        if balance != entry.right {
            return Err(AuditError::WrongRight { number });
        }
    }

    let entry_count = report.audit.len() as u64;
    if entry_count != report.entries {
        return Err(AuditError::Entries { found: entry_count, told: report.entries });
    }
    if last_hash != report.link {
        return Err(AuditError::WrongLink);
    }
    verify_final_rights(&replay, report)
}

/// Checks that all view counters add up, and that the replay ended in the state that the cluster reports.
fn verify_final_rights(replay: &AuditedImageRights, report: &ImageAuditReport) -> Result<(), AuditError> {
    let unbalanced = replay.rights.iter().chain(&report.rights).find(|(_, balance)| !balance.is_conserved());
    if let Some((user, _)) = unbalanced {
        return Err(AuditError::NotConserved { user: *user });
    }
    for user in replay.rights.keys().chain(report.rights.keys()) {
        if replay.rights.get(user) != report.rights.get(user) {
            return Err(AuditError::WrongEnd { user: Some(*user) });
        }
    }
    if replay.expires != report.expires || replay.leases_returnable != report.leases_returnable {
        return Err(AuditError::WrongEnd { user: None });
    }
    Ok(())
}

/// An image's rights after applying the entries so far.
struct AuditedImageRights {
    owner: UserId,
    rights: BTreeMap<UserId, ViewBalance>,
    expires: Option<UnixMillis>,
    leases_returnable: bool,
    leases: BTreeMap<(UserId, RequestId), AuditedLease>,
}

/// A lease seen during replay. `outstanding` counts the views that have not been returned.
struct AuditedLease {
    created_at: UnixMillis,
    duration_ms: u64,
    outstanding: u64,
}

/// The balance that an entry changed (`None` if it changed only the image's terms), or why the entry is invalid.
type AuditStepResult = Result<Option<ViewBalance>, &'static str>;

impl AuditedImageRights {
    fn new(terms: &UnwrappedAccessTerms) -> AuditedImageRights {
        let initial_balance = |views: u64| ViewBalance { granted: views, left: views, ..ViewBalance::default() };
        AuditedImageRights {
            owner: terms.owner,
            rights: terms.rights.iter().map(|(user, views)| (*user, initial_balance(*views))).collect(),
            expires: terms.expires,
            leases_returnable: terms.leases_returnable,
            leases: BTreeMap::new(),
        }
    }

    fn apply(&mut self, entry: &ImageAuditEntry) -> AuditStepResult {
        let actor = entry.by;
        if entry.action.is_owner_only() && actor != self.owner {
            return Err("only the owner can perform this action");
        }
        let balance = match entry.action {
            ImageRightsAction::View => {
                let balance = self.deduct_views(entry, 1)?;
                balance.spent += 1;
                *balance
            }
            ImageRightsAction::Lease { views, for_ms } => {
                self.leases.insert(
                    (actor, entry.id),
                    AuditedLease { created_at: entry.at, duration_ms: for_ms, outstanding: views },
                );
                let balance = self.deduct_views(entry, views)?;
                balance.leased = balance.leased.saturating_add(views);
                *balance
            }
            ImageRightsAction::Burn => {
                let balance = self.balance_mut(actor)?;
                balance.burnt += balance.left;
                balance.left = 0;
                *balance
            }
            ImageRightsAction::Return { lease, views } => self.return_views(entry, lease, views)?,
            ImageRightsAction::Grant { user, views } => {
                let left = self.rights.get(&user).map_or(0, |balance| balance.left);
                let new_left = left.checked_add(views).ok_or("the view count overflows")?;
                self.set_left(user, new_left)?
            }
            ImageRightsAction::SetQuota { user, left } => self.set_left(user, left)?,
            ImageRightsAction::Revoke { user } => {
                let balance = self.balance_mut(user)?;
                balance.revoked += balance.left;
                balance.left = 0;
                balance.is_revoked = true;
                *balance
            }
            ImageRightsAction::Expire { at } => {
                self.expires = at;
                return Ok(None);
            }
            ImageRightsAction::AllowReturns { allowed } => {
                self.leases_returnable = allowed;
                return Ok(None);
            }
        };
        Ok(Some(balance))
    }

    fn balance_mut(&mut self, user: UserId) -> Result<&mut ViewBalance, &'static str> {
        self.rights.get_mut(&user).ok_or("the user has no permissions for this image")
    }

    /// Takes `views` from the acting user's remaining views. The caller must count them as spent or leased.
    fn deduct_views(&mut self, entry: &ImageAuditEntry, views: u64) -> Result<&mut ViewBalance, &'static str> {
        if self.expires.is_some_and(|expires| expires <= entry.at) {
            return Err("the permissions had expired");
        }
        let balance = self.balance_mut(entry.by)?;
        if views == 0 || views > balance.left {
            return Err("not enough views were left");
        }
        balance.left -= views;
        Ok(balance)
    }

    fn return_views(
        &mut self,
        entry: &ImageAuditEntry,
        lease_id: RequestId,
        views: u64,
    ) -> Result<ViewBalance, &'static str> {
        if !self.leases_returnable {
            return Err("returning leased views was not allowed");
        }
        let lease = self.leases.get_mut(&(entry.by, lease_id)).ok_or("the lease does not exist")?;
        let lease_end = UnixMillis(lease.created_at.0.saturating_add(lease.duration_ms));
        let has_image_expired = self.expires.is_some_and(|expires| expires <= entry.at);
        if lease_end <= entry.at || has_image_expired {
            return Err("the lease had expired");
        }
        if views == 0 || views > lease.outstanding {
            return Err("not enough views were leased");
        }
        lease.outstanding -= views;
        let balance = self.balance_mut(entry.by)?;
        balance.leased = balance.leased.checked_sub(views).ok_or("not enough views were leased")?;
        // Returning a lease must not give views back to a user whose access was revoked in the meantime.
        if balance.is_revoked {
            balance.revoked = balance.revoked.saturating_add(views);
        } else {
            balance.left = balance.left.saturating_add(views);
        }
        Ok(*balance)
    }

    /// Sets a user's remaining views. An increase counts as granted, and a decrease as revoked.
    fn set_left(&mut self, user: UserId, left: u64) -> Result<ViewBalance, &'static str> {
        let balance = self.rights.entry(user).or_default();
        let added = left.saturating_sub(balance.left);
        let removed = balance.left.saturating_sub(left);
        balance.granted = balance.granted.checked_add(added).ok_or("the view count overflows")?;
        balance.revoked = balance.revoked.saturating_add(removed);
        balance.left = left;
        if added > 0 {
            balance.is_revoked = false;
        }
        Ok(*balance)
    }
}

#[cfg(test)]
mod tests {
    use image_cloud_protocol::id::{ImageId, NodeId};

    use super::*;

    const OWNER: UserId = UserId([1; 32]);
    const BOB: UserId = UserId([2; 32]);
    const CAROL: UserId = UserId([3; 32]);
    const IMAGE: ImageId = ImageId([9; 32]);

    fn terms() -> UnwrappedAccessTerms {
        let rights = BTreeMap::from([(BOB, 3), (CAROL, 1)]);
        UnwrappedAccessTerms { owner: OWNER, rights, expires: None, leases_returnable: false }
    }

    /// Builds a valid chain from `actions`, one second apart.
    fn build_report(actions: &[(UserId, ImageRightsAction)]) -> ImageAuditReport {
        let terms = terms();
        let mut replay = AuditedImageRights::new(&terms);
        let mut link = genesis_hash(IMAGE, &terms);
        let mut audit = Vec::new();
        for (index, (actor, action)) in actions.iter().enumerate() {
            let number = index as u64 + 1;
            let mut entry = ImageAuditEntry {
                number,
                commit: 10 + number,
                at: UnixMillis(1000 * number),
                by: *actor,
                node: NodeId(1),
                id: RequestId([number as u8; 16]),
                action: *action,
                right: None,
                link,
            };
            entry.right = replay.apply(&entry).unwrap();
            entry.link = entry.compute_hash(link);
            link = entry.link;
            audit.push(entry);
        }
        let AuditedImageRights { rights, expires, leases_returnable, .. } = replay;
        let entries = audit.len() as u64;
        ImageAuditReport { image: IMAGE, terms, expires, rights, leases_returnable, audit, entries, link }
    }

    fn long_chain() -> ImageAuditReport {
        build_report(&[
            (BOB, ImageRightsAction::View),
            (OWNER, ImageRightsAction::Grant { user: BOB, views: 2 }),
            (BOB, ImageRightsAction::Lease { views: 2, for_ms: 60_000 }),
            (OWNER, ImageRightsAction::AllowReturns { allowed: true }),
            (BOB, ImageRightsAction::Return { lease: RequestId([3; 16]), views: 1 }),
            (OWNER, ImageRightsAction::SetQuota { user: CAROL, left: 5 }),
            (OWNER, ImageRightsAction::Revoke { user: CAROL }),
            (OWNER, ImageRightsAction::Expire { at: Some(UnixMillis(1_000_000)) }),
            (BOB, ImageRightsAction::View),
            (BOB, ImageRightsAction::Burn),
        ])
    }

    /// Recomputes the hash chain, as an attacker who controls the ledger could.
    fn relink(mut report: ImageAuditReport) -> ImageAuditReport {
        let mut link = genesis_hash(IMAGE, &report.terms);
        for entry in &mut report.audit {
            entry.link = entry.compute_hash(link);
            link = entry.link;
        }
        report.entries = report.audit.len() as u64;
        report.link = link;
        report
    }

    #[test]
    fn valid_and_empty_chains_verify() {
        assert_eq!(verify(&build_report(&[])), Ok(()));
        let long_chain = long_chain();
        assert_eq!(verify(&long_chain), Ok(()));
        assert_eq!(
            long_chain.rights[&BOB],
            ViewBalance { granted: 5, spent: 2, burnt: 2, leased: 1, ..ViewBalance::default() }
        );
    }

    #[test]
    fn tampered_and_missing_entries_are_detected() {
        let long_chain = long_chain();
        for index in 0..long_chain.audit.len() {
            let mut missing_entry = long_chain.clone();
            missing_entry.audit.remove(index);
            assert!(verify(&missing_entry).is_err(), "missing entry {} was not detected", index + 1);
            let mut altered = long_chain.clone();
            altered.audit[index].at.0 += 1;
            assert_eq!(verify(&altered), Err(AuditError::Broken { number: index as u64 + 1 }));
            let mut altered = long_chain.clone();
            altered.audit[index].by = UserId([7; 32]);
            assert_eq!(verify(&altered), Err(AuditError::Broken { number: index as u64 + 1 }));
        }
        let mut truncated = long_chain.clone();
        truncated.audit.pop();
        truncated.entries -= 1;
        assert_eq!(verify(&truncated), Err(AuditError::WrongLink));
        let mut other_terms = long_chain.clone();
        other_terms.terms.rights.insert(BOB, 4);
        assert_eq!(verify(&other_terms), Err(AuditError::Broken { number: 1 }));
        let mut other_expiry = long_chain;
        other_expiry.expires = None;
        assert_eq!(verify(&other_expiry), Err(AuditError::WrongEnd { user: None }));
    }

    /// An attacker who controls the ledger can compute valid hashes for entries that break the rules.
    #[test]
    fn rule_violations_are_detected_despite_valid_hashes() {
        let mut forged = long_chain();
        forged.audit[1].action = ImageRightsAction::Grant { user: BOB, views: 3 };
        assert_eq!(verify(&relink(forged)), Err(AuditError::WrongRight { number: 2 }));
        let mut wrong_actor = long_chain();
        wrong_actor.audit[1].by = BOB;
        assert!(matches!(verify(&relink(wrong_actor)), Err(AuditError::NotAllowed { number: 2, .. })));
        let mut over_quota = build_report(&[(CAROL, ImageRightsAction::View)]);
        over_quota.audit.push(ImageAuditEntry { number: 2, ..over_quota.audit[0].clone() });
        assert!(matches!(verify(&relink(over_quota)), Err(AuditError::NotAllowed { number: 2, .. })));
        let mut unbalanced = long_chain();
        unbalanced.rights.get_mut(&BOB).unwrap().left = 1;
        assert_eq!(verify(&unbalanced), Err(AuditError::NotConserved { user: BOB }));
        let mut mismatched = long_chain();
        let bob = mismatched.rights.get_mut(&BOB).unwrap();
        (bob.left, bob.spent) = (1, 1);
        assert_eq!(verify(&mismatched), Err(AuditError::WrongEnd { user: Some(BOB) }));
    }

    #[test]
    fn revoked_and_burnt_views_accumulate() {
        let report = build_report(&[
            (BOB, ImageRightsAction::Burn),
            (OWNER, ImageRightsAction::Grant { user: BOB, views: 4 }),
            (BOB, ImageRightsAction::Burn),
            (OWNER, ImageRightsAction::Grant { user: BOB, views: 20 }),
            (BOB, ImageRightsAction::Lease { views: 5, for_ms: 60_000 }),
            (BOB, ImageRightsAction::Lease { views: 3, for_ms: 60_000 }),
            (OWNER, ImageRightsAction::SetQuota { user: BOB, left: 10 }),
            (OWNER, ImageRightsAction::SetQuota { user: BOB, left: 9 }),
            (OWNER, ImageRightsAction::Revoke { user: BOB }),
            (OWNER, ImageRightsAction::AllowReturns { allowed: true }),
            (BOB, ImageRightsAction::Return { lease: RequestId([5; 16]), views: 2 }),
        ]);
        let expected =
            ViewBalance { granted: 27, left: 0, spent: 0, revoked: 14, burnt: 7, leased: 6, is_revoked: true };
        assert_eq!(report.rights[&BOB], expected);
    }

    #[test]
    fn errors_say_which_entries_are_missing() {
        let mut report = long_chain();
        report.audit.truncate(7);
        assert_eq!(verify(&report).unwrap_err().to_string(), "the chain has 7 entries, but the cluster reports 10");
        report.audit.remove(2);
        assert_eq!(verify(&report).unwrap_err().to_string(), "entry 3 is missing: found entry 4 instead");
    }
}
