//! Access rights for encrypted images: per-user view quotas, the commands that change them, and the audit chain.
//!
//! A *right* is one user's [`ViewBalance`] for one image. An image's *wrap* is the part of its header that only nodes
//! can decrypt. It holds the image's *terms*: the owner, the initial rights and the expiry. The *audit chain* is the
//! hash-chained log of the commands applied to an image. A [`Link`] is one hash of that chain, not a share link.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::id::{ImageId, NodeId, RequestId, UserId};
use crate::ledger_error::LedgerError;
pub use crate::ledger_error::{MAX_RIGHTS, MAX_VIEWS};
use crate::user::{SignatureKeyAndTime, UnixMillis};

/// The access terms stored in an image's wrap. Produced only by a node that has decrypted the wrap.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename = "WrapTerms")]
#[schema(as = WrapTerms)]
pub struct UnwrappedAccessTerms {
    /// The owner, who can change the permissions.
    pub owner: UserId,
    /// Number of views granted to each user.
    #[schema(value_type = BTreeMap<String, u64>)]
    pub rights: BTreeMap<UserId, u64>,
    /// The time at which the permissions expire.
    pub expires: Option<UnixMillis>,
    /// Whether unused leased views can be returned.
    pub leases_returnable: bool,
}

/// Validates the number of users and each user's view count.
///
/// # Errors
/// Returns [`LedgerError::TooManyRights`] or [`LedgerError::TooManyViews`]. The latter also covers a count of zero.
pub fn check_rights(rights: &BTreeMap<UserId, u64>) -> Result<(), LedgerError> {
    if rights.len() > MAX_RIGHTS {
        return Err(LedgerError::TooManyRights);
    }
    if rights.values().any(|views| !(1..=MAX_VIEWS).contains(views)) {
        return Err(LedgerError::TooManyViews);
    }
    Ok(())
}

/// A command for the image table of the ledger, the replicated state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "ImageCommand")]
pub struct ImageRightsCommand {
    pub image: ImageId,
    /// The terms from the image's wrap, from which the first authorized command creates the image's record in the
    /// ledger. `None` if the node knows that the record already exists.
    pub terms: Option<UnwrappedAccessTerms>,
    /// The node that received the request.
    pub node: NodeId,
    /// The user's signature metadata.
    pub signed: SignatureKeyAndTime,
    pub action: ImageRightsAction,
}

impl ImageRightsCommand {
    /// Returns the number of rights in the command's terms.
    pub fn rights_count(&self) -> usize {
        self.terms.as_ref().map_or(0, |terms| terms.rights.len())
    }
}

/// An operation on an image. Variants are encoded on disk by index, so new ones are appended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[serde(rename = "ImageAction")]
#[schema(as = ImageAction)]
pub enum ImageRightsAction {
    /// Spend one view. The owner's views are not counted.
    View,
    /// Grant additional views. Owner only.
    Grant {
        /// The recipient.
        user: UserId,
        /// Number of views to add.
        views: u64,
    },
    /// Set a user's remaining views. Owner only.
    SetQuota {
        /// The recipient.
        user: UserId,
        /// The new number of remaining views.
        left: u64,
    },
    /// Revoke all of a user's remaining views. Owner only.
    Revoke {
        /// The user whose views are revoked.
        user: UserId,
    },
    /// Set or clear the expiry time of all permissions. Owner only.
    Expire {
        /// The expiry time, or null for no expiry.
        at: Option<UnixMillis>,
    },
    /// Give up your remaining views.
    Burn,
    /// Reserve views for offline use.
    Lease {
        /// Number of views to reserve.
        views: u64,
        /// Lease duration, in milliseconds.
        for_ms: u64,
    },
    /// Return unused views from a lease.
    Return {
        /// The ID of the request that created the lease.
        lease: RequestId,
        /// Number of views to return.
        views: u64,
    },
    /// Set whether leased views can be returned. Owner only.
    AllowReturns {
        /// Whether returns are allowed.
        allowed: bool,
    },
}

impl ImageRightsAction {
    /// Returns whether only the owner may perform this action.
    pub const fn is_owner_only(&self) -> bool {
        match self {
            ImageRightsAction::Grant { .. }
            | ImageRightsAction::SetQuota { .. }
            | ImageRightsAction::Revoke { .. }
            | ImageRightsAction::Expire { .. }
            | ImageRightsAction::AllowReturns { .. } => true,
            ImageRightsAction::View
            | ImageRightsAction::Burn
            | ImageRightsAction::Lease { .. }
            | ImageRightsAction::Return { .. } => false,
        }
    }

    /// Returns whether a retry of a rejected request is evaluated again, instead of getting the stored rejection.
    ///
    /// A client reuses a view's request ID until it has the image. A stored rejection would therefore keep denying the
    /// view even after the owner has granted more views.
    pub const fn is_reevaluated_on_retry(&self) -> bool {
        matches!(self, ImageRightsAction::View)
    }

    /// Returns whether the action leaves someone without access, now or at a set time.
    pub const fn ends_access(&self) -> bool {
        matches!(
            self,
            ImageRightsAction::Revoke { .. }
                | ImageRightsAction::SetQuota { left: 0, .. }
                | ImageRightsAction::Expire { at: Some(_) }
        )
    }

    /// Returns whether the action can only reduce rights. Such actions are applied even when the ledger is full,
    /// provided the image already has a record.
    pub const fn only_reduces_rights(&self) -> bool {
        matches!(self, ImageRightsAction::Revoke { .. } | ImageRightsAction::Burn)
    }
}

/// A user's view counters for one image. Invariant: `granted = left + spent + revoked + burnt + leased`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename = "Right")]
#[schema(as = Right)]
pub struct ViewBalance {
    /// Total views ever granted.
    pub granted: u64,
    /// Views remaining.
    pub left: u64,
    /// Views used.
    pub spent: u64,
    /// Views revoked by the owner.
    pub revoked: u64,
    /// Views given up by the user.
    pub burnt: u64,
    /// Views reserved for offline use.
    pub leased: u64,
    /// Whether the owner revoked access and has not granted views since.
    pub is_revoked: bool,
}

impl ViewBalance {
    /// Creates a right with `views` unused views.
    pub fn with_views(views: u64) -> ViewBalance {
        ViewBalance { granted: views, left: views, ..ViewBalance::default() }
    }

    /// Returns whether the counters add up to `granted`.
    pub fn is_conserved(&self) -> bool {
        let counters = [self.left, self.spent, self.revoked, self.burnt, self.leased];
        counters.into_iter().try_fold(0_u64, u64::checked_add) == Some(self.granted)
    }
}

/// The result of an image command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "ImageDone")]
pub struct ImageRightsOutcome {
    /// The affected right after the command. `None` for the owner's own views and for image-wide commands.
    pub right: Option<ViewBalance>,
    /// For a lease, its expiry time.
    pub until: Option<UnixMillis>,
}

/// An entry in an image's audit log. Entries are hash-chained, so omissions and modifications are detectable.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename = "AuditEntry")]
#[schema(as = AuditEntry)]
pub struct ImageAuditEntry {
    /// Sequence number within the image's audit log, starting at 1.
    pub number: u64,
    /// Commit index of the operation.
    pub commit: u64,
    /// The time of the operation.
    pub at: UnixMillis,
    /// The user who performed the operation.
    pub by: UserId,
    /// The node that received the request.
    pub node: NodeId,
    /// The request ID.
    pub id: RequestId,
    /// The operation performed.
    pub action: ImageRightsAction,
    /// The affected user's view counters after the operation.
    pub right: Option<ViewBalance>,
    /// Hash of this entry and the previous entry's hash.
    pub link: Link,
}

crate::id::hexadecimal_id!(
    /// A BLAKE3-256 hash in an image's audit chain.
    Link, 32, "an audit chain hash", "^[0-9A-Fa-f]{64}$"
);

impl ImageAuditEntry {
    /// Computes this entry's chain hash from the previous one. For the first entry, pass the image's [`genesis_hash`].
    pub fn compute_hash(&self, previous: Link) -> Link {
        let ImageAuditEntry { number, commit, at, by, node, id, action, right, link: _ } = self;
        let mut hasher = blake3::Hasher::new_derive_key("image-cloud 2026 audit entry v1");
        hasher.update(&previous.0);
        for field in [*number, *commit, at.0, u64::from(node.0)] {
            hasher.update(&field.to_be_bytes());
        }
        hasher.update(&by.0).update(&id.0);
        action.hash_into(&mut hasher);

        let balance_fields = match *right {
            Some(ViewBalance { granted, left, spent, revoked, burnt, leased, is_revoked }) => {
                [granted, left, spent, revoked, burnt, leased, u64::from(is_revoked)]
            }
            // An entry without a balance hashes a placeholder for each field.
            None => [u64::MAX; 7],
        };
        for field in balance_fields {
            hasher.update(&field.to_be_bytes());
        }
        Link(*hasher.finalize().as_bytes())
    }
}

impl ImageRightsAction {
    /// Hashes the variant's tag, followed by its fixed-length fields.
    pub fn hash_into(&self, hasher: &mut blake3::Hasher) {
        match self {
            ImageRightsAction::View => hash_variant(hasher, 0, &[]),
            ImageRightsAction::Grant { user, views } => hash_variant(hasher, 1, &[&user.0, &views.to_be_bytes()]),
            ImageRightsAction::SetQuota { user, left } => hash_variant(hasher, 2, &[&user.0, &left.to_be_bytes()]),
            ImageRightsAction::Revoke { user } => hash_variant(hasher, 3, &[&user.0]),
            ImageRightsAction::Expire { at: None } => hash_variant(hasher, 4, &[]),
            ImageRightsAction::Expire { at: Some(at) } => hash_variant(hasher, 5, &[&at.0.to_be_bytes()]),
            ImageRightsAction::Burn => hash_variant(hasher, 6, &[]),
            ImageRightsAction::Lease { views, for_ms } => {
                hash_variant(hasher, 7, &[&views.to_be_bytes(), &for_ms.to_be_bytes()]);
            }
            ImageRightsAction::Return { lease, views } => hash_variant(hasher, 8, &[&lease.0, &views.to_be_bytes()]),
            ImageRightsAction::AllowReturns { allowed } => hash_variant(hasher, 9, &[&[u8::from(*allowed)]]),
        }
    }
}

fn hash_variant(hasher: &mut blake3::Hasher, tag: u8, fields: &[&[u8]]) {
    hasher.update(&[tag]);
    for field in fields {
        hasher.update(field);
    }
}

/// Returns the initial hash of an audit chain, computed from the image ID and its wrap terms.
pub fn genesis_hash(image: ImageId, terms: &UnwrappedAccessTerms) -> Link {
    let mut hasher = blake3::Hasher::new_derive_key("image-cloud 2026 audit chain v1");
    hasher.update(&image.0).update(&terms.owner.0);
    // Zero stands for no expiry, so actual expiry times are shifted by one.
    let expires = terms.expires.map_or(0, |expires_at| expires_at.0.saturating_add(1));
    hasher.update(&expires.to_be_bytes()).update(&[u8::from(terms.leases_returnable)]);
    for (user, views) in &terms.rights {
        hasher.update(&user.0).update(&views.to_be_bytes());
    }
    Link(*hasher.finalize().as_bytes())
}

/// What the owner can look up about an image: its wrap terms and its current ledger state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageRightsRecord {
    /// The terms from the image's wrap.
    pub terms: UnwrappedAccessTerms,
    /// The current expiry time, including changes by the owner.
    pub expires: Option<UnixMillis>,
    /// The rights of all users.
    pub rights: BTreeMap<UserId, ViewBalance>,
    /// Whether leased views can currently be returned.
    pub leases_returnable: bool,
    /// Length of the audit chain.
    pub entries: u64,
    /// The latest hash in the audit chain.
    pub link: Link,
}
