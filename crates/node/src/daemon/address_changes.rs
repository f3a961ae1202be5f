//! Tracks members that have moved to a new address with their data. The leader updates their addresses in the
//! membership, as `client members replace` does.

use std::time::Duration;

use image_cloud_base::id::MemberId;
use image_cloud_base::protocol::address::Address;
use image_cloud_base::protocol::frame::Refusal;
use image_cloud_base::protocol::membership::{Change, ChangeRequest, Place};

use crate::services::MembershipService;
use crate::transport::DialError;

/// Interval between address checks on the leader.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// Backoff after a round in which no address could be updated, e.g. because a member has two host names or another
/// member still holds the address.
const PAUSE: Duration = Duration::from_secs(10);
const GREETING: Duration = Duration::from_secs(1);

pub async fn follow(members: MembershipService) {
    loop {
        tokio::time::sleep(CHECK_EVERY).await;
        let moved_members = moved_members(&members);
        let mut is_done = moved_members.is_empty();
        for (member, known, place) in moved_members {
            // A member that responds at both addresses has not moved: the address in the membership was chosen
            // deliberately.
            if answers(&members, member, &known.peer).await || !answers(&members, member, &place.peer).await {
                continue;
            }
            let request = ChangeRequest {
                change: Change::Replace,
                node: member.node,
                address: Some(place.http.clone()),
                peer_address: Some(place.peer),
                wait_ms: None,
            };
            match members.change(request).await {
                Ok(_) => is_done = true,
                Err(error) => {
                    log::warn!("node {member} has moved to {}, which cannot be noted yet: {error}", place.http);
                }
            }
        }
        if !is_done {
            tokio::time::sleep(PAUSE).await;
        }
    }
}

/// Returns `(member, recorded, advertised)` for each member whose advertised addresses differ from the membership.
/// Empty unless this node is the leader.
fn moved_members(members: &MembershipService) -> Vec<(MemberId, Place, Place)> {
    let ledger = &members.ledger;
    let me = ledger.shared.member;
    if ledger.raft.views().borrow().leader != Some(me.node) {
        return Vec::new();
    }
    let membership = ledger.raft.memberships().borrow().clone();
    let compared = membership.places.iter().filter_map(|(member, known)| {
        let place = match *member == me {
            true => ledger.shared.place.clone(),
            false => members.links.found(*member)?,
        };
        // Ignore wildcard addresses and changes between loopback and non-loopback: other members may be unable to reach
        // the new address.
        let is_for_others = !place.http.is_unspecified() && place.http.is_loopback() == known.http.is_loopback();
        (is_for_others && !known.is_at(&place)).then(|| (*member, known.clone(), place))
    });
    compared.collect()
}

/// Whether `member` responds to a handshake at `address`.
async fn answers(members: &MembershipService, member: MemberId, address: &Address) -> bool {
    let level = members.ledger.raft.level();
    match members.links.introduce(member.node, address.clone(), level, GREETING).await {
        Ok(introduction) => introduction.member == member,
        // The leader dialed itself.
        Err(DialError::Unwelcome { refusal: Refusal::SameNode { node }, .. }) => node == member.node,
        Err(_) => false,
    }
}
