//! Follows members that have moved with their data. The leader writes their new addresses into the membership, as `client members replace`
//! does.

use std::time::Duration;

use image_cloud_base::id::MemberId;
use image_cloud_base::protocol::address::Address;
use image_cloud_base::protocol::frame::Refusal;
use image_cloud_base::protocol::membership::{Change, ChangeRequest, Place};

use crate::services::MembershipService;
use crate::transport::DialError;

/// How often the leader compares the addresses.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// The pause after no address could be changed. A member may have two names, or another member must leave the address first.
const PAUSE: Duration = Duration::from_secs(10);
/// How long a greeting may take.
const GREETING: Duration = Duration::from_secs(1);

pub async fn follow(members: MembershipService) {
    loop {
        tokio::time::sleep(CHECK_EVERY).await;
        let moved_members = moved_members(&members);
        let mut is_done = moved_members.is_empty();
        for (member, known, place) in moved_members {
            // A member that answers at both addresses has not moved: somebody chose the one in the membership.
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

/// On the leader: the members whose own addresses differ from those in the membership, each with its known and its new place. Empty on
/// other nodes.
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
        // Ignore an unspecified address, and a change between loopback and the network: the other members may not reach it.
        let is_for_others = !place.http.is_unspecified() && place.http.is_loopback() == known.http.is_loopback();
        (is_for_others && !known.is_at(&place)).then(|| (*member, known.clone(), place))
    });
    compared.collect()
}

/// Whether this member answers at an address.
async fn answers(members: &MembershipService, member: MemberId, address: &Address) -> bool {
    let level = members.ledger.raft.level();
    match members.links.introduce(member.node, address.clone(), level, GREETING).await {
        Ok(introduction) => introduction.member == member,
        // This is the leader's answer to itself.
        Err(DialError::Unwelcome { refusal: Refusal::SameNode { node }, .. }) => node == member.node,
        Err(_) => false,
    }
}
