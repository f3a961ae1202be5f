//! Finds the share links that were withdrawn or have expired. The ledger forgets such a link, but leaves its view
//! balances as they were, so the views appear to be available.

use std::collections::{BTreeMap, BTreeSet};

use image_cloud_protocol::id::UserId;
use image_cloud_protocol::rights::ViewBalance;

use super::{SharingError, UserSession};

/// Why each link is closed, in words for a table.
pub type ClosedLinks = BTreeMap<UserId, &'static str>;

/// Returns the closed links among the `holders` of permissions: those that are neither a user nor an active link.
pub async fn closed_links(owner: &UserSession, holders: &[UserId]) -> Result<ClosedLinks, SharingError> {
    let mut closed = ClosedLinks::new();
    let mut candidates: BTreeSet<UserId> = holders.iter().copied().collect();
    candidates.remove(&owner.identity.user());
    // Share links exist only in a cluster that stores images.
    if candidates.is_empty() || !owner.about.stores_images {
        return Ok(closed);
    }
    for link in owner.cluster.list_share_links(owner.signer()).await?.links {
        candidates.remove(&link.id);
    }
    for id in candidates {
        if owner.identity.has_withdrawn_link(id) {
            closed.insert(id, "withdrawn");
        } else if owner.find_user(&id.to_string()).await?.is_none() {
            closed.insert(id, "expired or withdrawn");
        }
    }
    Ok(closed)
}

/// Returns a closed link's balance, with its remaining views counted as revoked.
pub fn closed_balance(balance: ViewBalance) -> ViewBalance {
    ViewBalance { left: 0, revoked: balance.revoked + balance.left, is_revoked: true, ..balance }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remaining_views_are_added_to_the_revoked_ones() {
        let open = ViewBalance { granted: 31, left: 16, spent: 8, revoked: 4, burnt: 2, leased: 1, is_revoked: false };
        assert_eq!(closed_balance(open), ViewBalance { left: 0, revoked: 20, is_revoked: true, ..open });
    }
}
