//! Tracks members that have moved to a new address with their data. The leader updates their addresses in the
//! membership, as `client members replace` does.

use std::time::Duration;

use image_cloud_base::id::MemberId;
use image_cloud_base::protocol::address::HostAndPort;
use image_cloud_base::protocol::membership::{MemberAddresses, MembershipChangeKind, MembershipChangeRequest};
use image_cloud_base::protocol::peer_frame::HandshakeRejection;

use crate::services::MembershipService;
use crate::transport::DialError;

/// Interval between address checks on the leader.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Backoff after a round in which no address could be updated, e.g. because a member has two host names or another
/// member still holds the address.
const RETRY_DELAY: Duration = Duration::from_secs(10);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(1);

pub async fn track_address_changes(members: MembershipService) {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let moved_members = find_moved_members(&members);
        let mut is_done = moved_members.is_empty();
        for (member, recorded, advertised) in moved_members {
            // A member that responds at both addresses has not moved: the address in the membership was chosen
            // deliberately.
            if is_reachable_at(&members, member, &recorded.peer).await
                || !is_reachable_at(&members, member, &advertised.peer).await
            {
                continue;
            }
            let request = MembershipChangeRequest {
                change: MembershipChangeKind::Replace,
                node: member.node,
                address: Some(advertised.http.clone()),
                peer_address: Some(advertised.peer),
                wait_ms: None,
            };
            match members.change(request).await {
                Ok(_) => is_done = true,
                Err(error) => {
                    log::warn!(
                        "node {member} moved to {}, but the membership cannot be updated yet: {error}",
                        advertised.http
                    );
                }
            }
        }
        if !is_done {
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

/// Returns `(member, recorded, advertised)` for each member whose advertised addresses differ from the membership.
/// Empty unless this node is the leader.
fn find_moved_members(members: &MembershipService) -> Vec<(MemberId, MemberAddresses, MemberAddresses)> {
    let ledger = &members.ledger;
    let local_member = ledger.shared.member;
    if ledger.raft.views().borrow().leader != Some(local_member.node) {
        return Vec::new();
    }
    let membership = ledger.raft.memberships().borrow().clone();
    let moved = membership.places.iter().filter_map(|(member, recorded)| {
        let advertised = match *member == local_member {
            true => ledger.shared.place.clone(),
            false => members.links.verified_addresses(*member)?,
        };
        // Ignore wildcard addresses and changes between loopback and non-loopback: other members may be unable to reach
        // the new address.
        let is_routable =
            !advertised.http.is_unspecified() && advertised.http.is_loopback() == recorded.http.is_loopback();
        (is_routable && !recorded.has_same_addresses(&advertised)).then(|| (*member, recorded.clone(), advertised))
    });
    moved.collect()
}

/// Whether `member` responds to a handshake at `address`.
async fn is_reachable_at(members: &MembershipService, member: MemberId, address: &HostAndPort) -> bool {
    let version = members.ledger.raft.cluster_version();
    match members.links.identify(member.node, address.clone(), version, HANDSHAKE_TIMEOUT).await {
        Ok(handshake) => handshake.member == member,
        // The leader dialed itself.
        Err(DialError::Unwelcome { refusal: HandshakeRejection::SameNode { node }, .. }) => node == member.node,
        Err(_) => false,
    }
}
