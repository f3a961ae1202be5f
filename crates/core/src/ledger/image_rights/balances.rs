//! The rules for one image's view balances: who may perform an action, and how it changes the counts.
//!
//! A *right* is one user's view counts, a [`ViewBalance`]. A *lease* reserves views for offline use. An image's *terms*
//! are the owner, rights and expiry that it was encrypted with.

use std::collections::BTreeMap;

use image_cloud_protocol::cluster_version::ClusterVersion;
use image_cloud_protocol::id::UserId;
use image_cloud_protocol::ledger::LedgerError;
use image_cloud_protocol::rights::{ImageRightsAction, MAX_RIGHTS, MAX_VIEWS, UnwrappedAccessTerms, ViewBalance};
use image_cloud_protocol::user::UnixMillis;
use serde::{Deserialize, Serialize};

use super::ImageCommandContext;

/// The current rights to an image. Commands modify a cheap copy, which is discarded if the command is rejected midway.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "RightsState")]
pub(super) struct ImageRightsState {
    pub expires: Option<UnixMillis>,
    pub rights: BTreeMap<UserId, ViewBalance>,
    pub leases_returnable: bool,
}

/// A lease whose views can still be returned.
pub(super) struct ReturnableViewLease {
    pub leased_at: UnixMillis,
    pub duration_ms: u64,
    pub returnable_views: u64,
}

impl ImageRightsState {
    pub fn new(terms: &UnwrappedAccessTerms) -> ImageRightsState {
        let rights = terms.rights.iter().map(|(user, views)| (*user, ViewBalance::with_views(*views))).collect();
        let UnwrappedAccessTerms { expires, leases_returnable, .. } = *terms;
        ImageRightsState { expires, rights, leases_returnable }
    }

    /// Whether the action lets nobody do more than before.
    pub fn is_only_reduced_by(&self, action: &ImageRightsAction, now: UnixMillis) -> bool {
        match *action {
            ImageRightsAction::Revoke { .. } | ImageRightsAction::Burn => true,
            ImageRightsAction::SetQuota { user, left } => left <= self.rights.get(&user).map_or(0, |right| right.left),
            ImageRightsAction::Expire { at: Some(at) } => at <= now || self.expires.is_none_or(|expires| at <= expires),
            ImageRightsAction::AllowReturns { allowed } => !allowed,
            ImageRightsAction::Expire { at: None }
            | ImageRightsAction::Grant { .. }
            | ImageRightsAction::View
            | ImageRightsAction::Lease { .. }
            | ImageRightsAction::Return { .. } => false,
        }
    }

    /// Performs the action if the rights permit it. `lease` is the lease that an [`ImageRightsAction::Return`] refers
    /// to. Returns the affected user's new balance, or `None` if the action applies to the whole image.
    pub fn perform(
        &mut self,
        context: &ImageCommandContext<'_>,
        owner: UserId,
        lease: Option<ReturnableViewLease>,
    ) -> Result<Option<ViewBalance>, LedgerError> {
        let caller = context.caller;
        let is_owner = caller == owner;
        let action = &context.command.action;
        if !is_owner && !self.rights.contains_key(&caller) {
            return Err(LedgerError::NoRight);
        }
        if !is_owner && action.is_owner_only() {
            return Err(LedgerError::NotTheOwner);
        }
        match *action {
            ImageRightsAction::View => {
                let views = 1;
                let right = self.deduct_views(caller, context.latest_timestamp, views)?;
                right.spent += views;
                Ok(Some(*right))
            }
            ImageRightsAction::Lease { views, .. } => {
                let right = self.deduct_views(caller, context.latest_timestamp, views)?;
                right.leased += views;
                Ok(Some(*right))
            }
            ImageRightsAction::Burn => {
                // The caller gives up their remaining views.
                let right = self.rights.get_mut(&caller).ok_or(LedgerError::NoRight)?;
                right.burnt += right.left;
                right.left = 0;
                Ok(Some(*right))
            }
            ImageRightsAction::Return { views, .. } => {
                self.return_views(caller, context.entry_timestamp, lease, views).map(Some)
            }
            ImageRightsAction::Grant { user, views } => {
                let left = self.rights.get(&user).map_or(0, |right| right.left);
                let new_left = left.checked_add(views).ok_or(LedgerError::TooManyViews)?;
                self.set_views_left(user, new_left, context.version).map(Some)
            }
            ImageRightsAction::SetQuota { user, left } => self.set_views_left(user, left, context.version).map(Some),
            ImageRightsAction::Revoke { user } => {
                let right = self.rights.get_mut(&user).ok_or(LedgerError::NotNamed)?;
                right.revoked += right.left;
                right.left = 0;
                right.is_revoked = true;
                Ok(Some(*right))
            }
            ImageRightsAction::Expire { at } => {
                self.expires = at;
                Ok(None)
            }
            ImageRightsAction::AllowReturns { allowed } => {
                self.leases_returnable = allowed;
                Ok(None)
            }
        }
    }

    /// Deducts `views` from the user's remaining views. Returns the balance, in which the deducted views must then be
    /// counted as spent or leased.
    fn deduct_views(
        &mut self,
        caller: UserId,
        latest_timestamp: UnixMillis,
        views: u64,
    ) -> Result<&mut ViewBalance, LedgerError> {
        let right = self.rights.get_mut(&caller).ok_or(LedgerError::NoRight)?;
        if self.expires.is_some_and(|expires| expires <= latest_timestamp) {
            return Err(LedgerError::Expired);
        }
        if right.left == 0 {
            return Err(if right.is_revoked { LedgerError::RightRevoked } else { LedgerError::NoneLeft });
        }
        if views == 0 || views > right.left {
            return Err(LedgerError::NotSoMany { left: right.left });
        }
        right.left -= views;
        Ok(right)
    }

    fn return_views(
        &mut self,
        caller: UserId,
        entry_timestamp: UnixMillis,
        lease: Option<ReturnableViewLease>,
        views: u64,
    ) -> Result<ViewBalance, LedgerError> {
        let lease = lease.ok_or(LedgerError::NotReturnable)?;
        let has_ended = lease_end(lease.leased_at, lease.duration_ms, self.expires) <= entry_timestamp;
        if !self.leases_returnable || has_ended {
            return Err(LedgerError::NotReturnable);
        }
        if views == 0 || views > lease.returnable_views {
            return Err(LedgerError::NotSoMany { left: lease.returnable_views });
        }
        let right = self.rights.get_mut(&caller).ok_or(LedgerError::NoRight)?;
        right.leased = right.leased.checked_sub(views).ok_or(LedgerError::NotReturnable)?;
        // A revoked right stays revoked: views returned to it count as revoked.
        if right.is_revoked {
            right.revoked += views;
        } else {
            right.left += views;
        }
        Ok(*right)
    }

    /// Sets the number of remaining views. An increase counts as granted, a decrease as revoked.
    fn set_views_left(&mut self, user: UserId, left: u64, version: ClusterVersion) -> Result<ViewBalance, LedgerError> {
        let existing = self.rights.get(&user).copied();
        if existing.is_none() && self.rights.len() >= MAX_RIGHTS {
            return Err(LedgerError::TooManyRights);
        }
        let previous = existing.unwrap_or_default();
        let right = with_views_left(previous, left);
        let is_too_many = if version >= ClusterVersion::REMAINING_VIEWS_LIMIT {
            left > MAX_VIEWS
        } else {
            // Earlier versions limit the total ever granted. A total that is already over the limit must not grow.
            right.granted > MAX_VIEWS && right.granted > previous.granted
        };
        if is_too_many {
            return Err(LedgerError::TooManyViews);
        }
        self.rights.insert(user, right);
        Ok(right)
    }
}

/// Returns the balance with `left` remaining views. An increase also lifts a revocation.
pub(super) fn with_views_left(right: ViewBalance, left: u64) -> ViewBalance {
    let increase = left.saturating_sub(right.left);
    let decrease = right.left.saturating_sub(left);
    ViewBalance {
        granted: right.granted.saturating_add(increase),
        revoked: right.revoked + decrease,
        left,
        is_revoked: right.is_revoked && increase == 0,
        ..right
    }
}

/// Returns when a lease ends: after `duration_ms`, or when the image expires if that is earlier.
pub(super) fn lease_end(leased_at: UnixMillis, duration_ms: u64, expires: Option<UnixMillis>) -> UnixMillis {
    let end = UnixMillis(leased_at.0.saturating_add(duration_ms));
    expires.map_or(end, |expires| expires.min(end))
}
