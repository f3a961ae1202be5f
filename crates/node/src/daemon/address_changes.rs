//! Watches for members that advertise other addresses than the membership records, and reports them to the leader.

use std::net::IpAddr;
use std::time::Duration;

use futures::future::join_all;
use image_cloud_base::config::ConfigError;
use image_cloud_base::id::{MemberId, NodeId};
use image_cloud_base::platform::net;
use image_cloud_base::protocol::membership::MemberAddresses;
use image_cloud_base::timer::Ticker;

use super::discovery::CONTACT_WINDOW;
use super::own_address::network_host;
use crate::admin::NodeError;
use crate::services::MembershipService;

const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// Backoff after the leader has declined every move, e.g. because a member has two host names.
const DECLINED_DELAY: Duration = Duration::from_secs(5);

/// `via` lists hosts at which to look for peers until this node is back in the cluster.
pub async fn track_address_changes(members: MembershipService, mut via: Vec<IpAddr>) {
    let (shared, memberships) = (&members.ledger.shared, members.ledger.raft.memberships());
    let mut ticker = Ticker::new(CHECK_INTERVAL);
    loop {
        let recorded = memberships.borrow().places.get(&shared.member).map(|recorded| recorded.peer.clone());
        let previous = recorded.filter(|recorded| *recorded != shared.place.peer);
        // After a restart, the coordinator is known from the log before any contact.
        let is_heard = |node| shared.reachable_members(CONTACT_WINDOW).iter().any(|member| member.node == node);
        if previous.is_none() && shared.view().coordinator.is_some_and(|coordinator| is_heard(coordinator.node)) {
            via.clear();
        }
        // After a swap, a peer has this node's previous address. A peer on this computer has its new one.
        let own_hosts = previous.iter().flat_map(|previous| [previous, &shared.place.peer]).filter_map(network_host);
        members.links.set_search_hosts(via.iter().copied().chain(own_hosts).collect());
        ticker.tick().await;

        let report = async |(member, advertised): (MemberId, MemberAddresses)| {
            let result = members.report_move(member, advertised).await;
            result.inspect_err(|error| verbose!("node {}: cannot record the move of {member}: {error}", shared.node()))
        };
        let results = join_all(find_moved_members(&members).into_iter().map(report)).await;
        if !results.is_empty() && results.iter().all(|result| *result == Ok(false)) {
            tokio::time::sleep(DECLINED_DELAY).await;
        }
    }
}

/// Resolves if this node is a copy after all, because the original, which was silent at first, responds at the recorded
/// address.
pub async fn wait_for_original(members: &MembershipService) -> NodeError {
    let (shared, memberships) = (&members.ledger.shared, members.ledger.raft.memberships());
    let mut ticker = Ticker::new(CHECK_INTERVAL);
    loop {
        ticker.tick().await;
        let recorded = memberships.borrow().places.get(&shared.member).cloned();
        // Any other address may lead to this process.
        let is_elsewhere = |recorded: &MemberAddresses| {
            recorded.peer != shared.place.peer
                && network_host(&shared.place.peer).is_some()
                && network_host(&recorded.peer).is_some_and(|host| !net::is_local(host))
        };
        if let Some(recorded) = recorded.filter(is_elsewhere)
            && members.links.is_at(shared.member, &recorded.peer).await
        {
            return copy_error(shared.node(), &recorded);
        }
    }
}

pub fn copy_error(node: NodeId, original: &MemberAddresses) -> NodeError {
    NodeError::Config(ConfigError::Contradiction(format!(
        "node {node} is already running at {}, so this data directory is a copy; hint: delete the copy, and add this \
         computer as a new node",
        original.http
    )))
}

/// Returns each member whose advertised addresses differ from the membership, with those addresses.
fn find_moved_members(members: &MembershipService) -> Vec<(MemberId, MemberAddresses)> {
    let shared = &members.ledger.shared;
    let places = members.ledger.raft.memberships().borrow().places.clone();
    let moved = places.into_iter().filter_map(|(member, recorded)| {
        let advertised = match member == shared.member {
            true => shared.place.clone(),
            false => members.links.verified_addresses(member)?,
        };
        // Ignore wildcard addresses and changes between loopback and non-loopback: other members may be unable to reach
        // the new address.
        let is_routable =
            !advertised.http.is_unspecified() && advertised.http.is_loopback() == recorded.http.is_loopback();
        (is_routable && !recorded.has_same_addresses(&advertised)).then_some((member, advertised))
    });
    moved.collect()
}
