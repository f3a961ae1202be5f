//! Verifies an image's audit chain by replay. Starting from the rights in the wrap, applying every entry must yield the
//! rights that the cluster reports.
//!
//! The ledger's rules are deliberately reimplemented here, so that verification does not share the ledger's bugs.

use std::collections::BTreeMap;

use image_cloud_base::id::{ImageId, RequestId, UserId};
use image_cloud_base::protocol::rights::{AuditEntry, ImageAction, Link, Right, WrapTerms, first_link};
use image_cloud_base::protocol::user::Date;
use thiserror::Error;

/// An image's rights and audit chain, as reported by the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReportedImage {
    pub image: ImageId,
    /// The rights and terms in the image's wrap.
    pub terms: WrapTerms,
    /// The current expiration time of the rights.
    pub expires: Option<Date>,
    /// Each user's current right.
    pub rights: BTreeMap<UserId, Right>,
    /// Whether leased views can currently be returned.
    pub leases_returnable: bool,
    /// All entries of the chain.
    pub audit: Vec<AuditEntry>,
    /// The reported chain length.
    pub entries: u64,
    /// The reported hash of the last entry.
    pub link: Link,
}

/// An audit chain verification failure.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum AuditFault {
    #[error("entry {wanted} is missing: entry {found} stands in its place")]
    LeftOut { wanted: u64, found: u64 },
    #[error("the chain has {found} entries, but the cluster speaks of {told}")]
    Entries { found: u64, told: u64 },
    #[error("entry {number} does not follow from the one before: it was altered, or something was left out")]
    Broken { number: u64 },
    #[error("entry {number} could not be done: {why}")]
    NotAllowed { number: u64, why: &'static str },
    #[error("entry {number} tells a right that does not follow from the entries before")]
    WrongRight { number: u64 },
    #[error("user {user}: granted is not left + spent + revoked + burnt + leased")]
    NotConserved { user: UserId },
    #[error("the rights that the cluster tells do not follow from the chain{}", .user.map_or(String::new(), |user| format!(": user {user}")))]
    WrongEnd { user: Option<UserId> },
    #[error("the last link is not the one that the cluster tells")]
    WrongLink,
}

/// Verifies an audit chain.
///
/// # Errors
/// Returns the first inconsistency found.
pub fn verify(reported: &ReportedImage) -> Result<(), AuditFault> {
    let mut replay = Replay::new(&reported.terms);
    let mut link = first_link(reported.image, &reported.terms);
    let mut commit = 0;
    for (index, entry) in reported.audit.iter().enumerate() {
        let number = index as u64 + 1;
        if entry.number != number {
            return Err(AuditFault::LeftOut { wanted: number, found: entry.number });
        }
        if entry.link != entry.link_behind(link) {
            return Err(AuditFault::Broken { number });
        }
        link = entry.link;
        if entry.commit < commit {
            return Err(AuditFault::NotAllowed { number, why: "it stands before an earlier one in the log" });
        }
        commit = entry.commit;
        let right = replay.perform(entry).map_err(|why| AuditFault::NotAllowed { number, why })?;
        if right != entry.right {
            return Err(AuditFault::WrongRight { number });
        }
    }
    let found = reported.audit.len() as u64;
    if found != reported.entries {
        return Err(AuditFault::Entries { found, told: reported.entries });
    }
    if link != reported.link {
        return Err(AuditFault::WrongLink);
    }
    let broken = replay.rights.iter().chain(&reported.rights).find(|(_, right)| !right.is_conserved());
    if let Some((user, _)) = broken {
        return Err(AuditFault::NotConserved { user: *user });
    }
    let users = replay.rights.keys().chain(reported.rights.keys());
    if let Some(user) = users.into_iter().find(|user| replay.rights.get(user) != reported.rights.get(user)) {
        return Err(AuditFault::WrongEnd { user: Some(*user) });
    }
    if (replay.expires, replay.leases_returnable) != (reported.expires, reported.leases_returnable) {
        return Err(AuditFault::WrongEnd { user: None });
    }
    Ok(())
}

/// An image's rights after applying the entries so far.
struct Replay {
    owner: UserId,
    rights: BTreeMap<UserId, Right>,
    expires: Option<Date>,
    leases_returnable: bool,
    leases: BTreeMap<(UserId, RequestId), PaidLease>,
}

/// A lease seen during replay. `out` counts the views that have not been returned.
struct PaidLease {
    at: Date,
    for_ms: u64,
    out: u64,
}

type Outcome = Result<Option<Right>, &'static str>;

impl Replay {
    fn new(terms: &WrapTerms) -> Replay {
        let right = |views: u64| Right { granted: views, left: views, ..Right::default() };
        Replay {
            owner: terms.owner,
            rights: terms.rights.iter().map(|(user, views)| (*user, right(*views))).collect(),
            expires: terms.expires,
            leases_returnable: terms.leases_returnable,
            leases: BTreeMap::new(),
        }
    }

    fn perform(&mut self, entry: &AuditEntry) -> Outcome {
        let by = entry.by;
        if entry.action.is_the_owners() && by != self.owner {
            return Err("only the owner may do it");
        }
        let right = match entry.action {
            ImageAction::View => self.spend(entry, 1, |right| right.spent += 1)?,
            ImageAction::Lease { views, for_ms } => {
                self.leases.insert((by, entry.id), PaidLease { at: entry.at, for_ms, out: views });
                self.spend(entry, views, |right| right.leased = right.leased.saturating_add(views))?
            }
            ImageAction::Burn => {
                let right = self.right_of(by)?;
                right.burnt += std::mem::take(&mut right.left);
                *right
            }
            ImageAction::Return { lease, views } => self.give_back(entry, lease, views)?,
            ImageAction::Grant { user, views } => {
                let left = self.rights.get(&user).map_or(0, |right| right.left);
                self.set_left(user, left.checked_add(views).ok_or("more views than there can be")?)?
            }
            ImageAction::SetQuota { user, left } => self.set_left(user, left)?,
            ImageAction::Revoke { user } => {
                let right = self.right_of(user)?;
                right.revoked += std::mem::take(&mut right.left);
                right.is_revoked = true;
                *right
            }
            ImageAction::Expire { at } => {
                self.expires = at;
                return Ok(None);
            }
            ImageAction::AllowReturns { allowed } => {
                self.leases_returnable = allowed;
                return Ok(None);
            }
        };
        Ok(Some(right))
    }

    fn right_of(&mut self, user: UserId) -> Result<&mut Right, &'static str> {
        self.rights.get_mut(&user).ok_or("the user has no right")
    }

    fn spend(&mut self, entry: &AuditEntry, views: u64, take: impl FnOnce(&mut Right)) -> Result<Right, &'static str> {
        if self.expires.is_some_and(|expires| expires <= entry.at) {
            return Err("the rights had ended");
        }
        let right = self.right_of(entry.by)?;
        if views == 0 || views > right.left {
            return Err("not so many views were left");
        }
        right.left -= views;
        take(right);
        Ok(*right)
    }

    fn give_back(&mut self, entry: &AuditEntry, lease: RequestId, views: u64) -> Result<Right, &'static str> {
        if !self.leases_returnable {
            return Err("leases could not be given back");
        }
        let expires = self.expires;
        let leased = self.leases.get_mut(&(entry.by, lease)).ok_or("there was no such lease")?;
        let until = Date(leased.at.0.saturating_add(leased.for_ms));
        if expires.map_or(until, |expires| expires.min(until)) <= entry.at {
            return Err("the lease was over");
        }
        if views == 0 || views > leased.out {
            return Err("not so many views were leased");
        }
        leased.out -= views;
        let right = self.right_of(entry.by)?;
        right.leased = right.leased.checked_sub(views).ok_or("not so many views were leased")?;
        let counter = if right.is_revoked { &mut right.revoked } else { &mut right.left };
        *counter = counter.saturating_add(views);
        Ok(*right)
    }

    fn set_left(&mut self, user: UserId, left: u64) -> Result<Right, &'static str> {
        let right = self.rights.entry(user).or_default();
        let more = left.saturating_sub(right.left);
        right.granted = right.granted.checked_add(more).ok_or("more views than there can be")?;
        right.revoked = right.revoked.saturating_add(right.left.saturating_sub(left));
        right.left = left;
        right.is_revoked = right.is_revoked && more == 0;
        Ok(*right)
    }
}

#[cfg(test)]
mod tests {
    use image_cloud_base::id::NodeId;

    use super::*;

    const OWNER: UserId = UserId([1; 32]);
    const BOB: UserId = UserId([2; 32]);
    const CAROL: UserId = UserId([3; 32]);
    const IMAGE: ImageId = ImageId([9; 32]);

    fn terms() -> WrapTerms {
        let rights = BTreeMap::from([(BOB, 3), (CAROL, 1)]);
        WrapTerms { owner: OWNER, rights, expires: None, leases_returnable: false }
    }

    /// Builds a valid chain from `actions`, one second apart.
    fn reported(actions: &[(UserId, ImageAction)]) -> ReportedImage {
        let terms = terms();
        let mut replay = Replay::new(&terms);
        let mut link = first_link(IMAGE, &terms);
        let mut audit = Vec::new();
        for (index, (by, action)) in actions.iter().enumerate() {
            let number = index as u64 + 1;
            let mut entry = AuditEntry {
                number,
                commit: 10 + number,
                at: Date(1000 * number),
                by: *by,
                node: NodeId(1),
                id: RequestId([number as u8; 16]),
                action: *action,
                right: None,
                link,
            };
            entry.right = replay.perform(&entry).unwrap();
            entry.link = entry.link_behind(link);
            link = entry.link;
            audit.push(entry);
        }
        let Replay { rights, expires, leases_returnable, .. } = replay;
        let entries = audit.len() as u64;
        ReportedImage { image: IMAGE, terms, expires, rights, leases_returnable, audit, entries, link }
    }

    fn long_chain() -> ReportedImage {
        reported(&[
            (BOB, ImageAction::View),
            (OWNER, ImageAction::Grant { user: BOB, views: 2 }),
            (BOB, ImageAction::Lease { views: 2, for_ms: 60_000 }),
            (OWNER, ImageAction::AllowReturns { allowed: true }),
            (BOB, ImageAction::Return { lease: RequestId([3; 16]), views: 1 }),
            (OWNER, ImageAction::SetQuota { user: CAROL, left: 5 }),
            (OWNER, ImageAction::Revoke { user: CAROL }),
            (OWNER, ImageAction::Expire { at: Some(Date(1_000_000)) }),
            (BOB, ImageAction::View),
            (BOB, ImageAction::Burn),
        ])
    }

    /// Recomputes the hash chain, as an attacker who controls the ledger could.
    fn relinked(mut reported: ReportedImage) -> ReportedImage {
        let mut link = first_link(IMAGE, &reported.terms);
        for entry in &mut reported.audit {
            entry.link = entry.link_behind(link);
            link = entry.link;
        }
        reported.entries = reported.audit.len() as u64;
        reported.link = link;
        reported
    }

    #[test]
    fn a_valid_chain_passes_and_so_does_an_empty_one() {
        assert_eq!(verify(&reported(&[])), Ok(()));
        let long_chain = long_chain();
        assert_eq!(verify(&long_chain), Ok(()));
        assert_eq!(long_chain.rights[&BOB], Right { granted: 5, spent: 2, burnt: 2, leased: 1, ..Right::default() });
    }

    #[test]
    fn altered_and_missing_entries_are_found() {
        let long_chain = long_chain();
        for index in 0..long_chain.audit.len() {
            let mut without = long_chain.clone();
            without.audit.remove(index);
            assert!(verify(&without).is_err(), "entry {} left out", index + 1);
            let mut altered = long_chain.clone();
            altered.audit[index].at.0 += 1;
            assert_eq!(verify(&altered), Err(AuditFault::Broken { number: index as u64 + 1 }));
            let mut altered = long_chain.clone();
            altered.audit[index].by = UserId([7; 32]);
            assert_eq!(verify(&altered), Err(AuditFault::Broken { number: index as u64 + 1 }));
        }
        let mut shorter = long_chain.clone();
        shorter.audit.pop();
        shorter.entries -= 1;
        assert_eq!(verify(&shorter), Err(AuditFault::WrongLink));
        let mut other_terms = long_chain.clone();
        other_terms.terms.rights.insert(BOB, 4);
        assert_eq!(verify(&other_terms), Err(AuditFault::Broken { number: 1 }));
        let mut other_expiry = long_chain;
        other_expiry.expires = None;
        assert_eq!(verify(&other_expiry), Err(AuditFault::WrongEnd { user: None }));
    }

    /// An attacker who controls the ledger can compute valid hashes for entries that break the rules.
    #[test]
    fn a_chain_with_valid_links_must_also_follow_the_rules() {
        let mut made_up = long_chain();
        made_up.audit[1].action = ImageAction::Grant { user: BOB, views: 3 };
        assert_eq!(verify(&relinked(made_up)), Err(AuditFault::WrongRight { number: 2 }));
        let mut not_the_owner = long_chain();
        not_the_owner.audit[1].by = BOB;
        assert!(matches!(verify(&relinked(not_the_owner)), Err(AuditFault::NotAllowed { number: 2, .. })));
        let mut too_many = reported(&[(CAROL, ImageAction::View)]);
        too_many.audit.push(AuditEntry { number: 2, ..too_many.audit[0].clone() });
        assert!(matches!(verify(&relinked(too_many)), Err(AuditFault::NotAllowed { number: 2, .. })));
        let mut lost = long_chain();
        lost.rights.get_mut(&BOB).unwrap().left = 1;
        assert_eq!(verify(&lost), Err(AuditFault::NotConserved { user: BOB }));
        let mut moved = long_chain();
        let bob = moved.rights.get_mut(&BOB).unwrap();
        (bob.left, bob.spent) = (1, 1);
        assert_eq!(verify(&moved), Err(AuditFault::WrongEnd { user: Some(BOB) }));
    }
}
