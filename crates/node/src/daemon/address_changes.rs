//! Watches for members that advertise other addresses than the membership records, and reports them to the leader.
//!
//! A member's *recorded* addresses are those in the Raft membership. Its *advertised* addresses are those that it uses
//! now (`shared.addresses` for this node). The member has *moved* if the two differ.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use image_cloud_base::config::ConfigError;
use image_cloud_base::platform::net;
use image_cloud_base::timer::Ticker;
use image_cloud_core::membership::Membership;
use image_cloud_protocol::address::HostAndPort;
use image_cloud_protocol::id::{MemberId, NodeId};
use image_cloud_protocol::membership::MemberAddresses;
use tokio::sync::watch;

use super::discovery::CONTACT_WINDOW;
use super::own_address::network_host;
use crate::offline::NodeError;
use crate::services::MembershipService;
use crate::state::SharedNodeState;
use crate::transport::PeerPool;

const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// Backoff after the leader has declined every move, e.g. because a member has two host names.
const DECLINED_DELAY: Duration = Duration::from_secs(5);

/// Compares the addresses that the members advertise with those in the membership.
pub struct AddressTracker {
    pub shared: Arc<SharedNodeState>,
    pub memberships: watch::Receiver<Membership>,
    pub peers: PeerPool,
}

impl AddressTracker {
    /// Periodically reports moved members, and tells the peer pool at which hosts to search for unreachable ones.
    ///
    /// `hinted_hosts` come from `--via`. They are searched only until this node is back in the cluster.
    pub async fn report_moves(self, service: MembershipService, mut hinted_hosts: Vec<IpAddr>) {
        let AddressTracker { shared, memberships, peers } = &self;
        let mut ticker = Ticker::new(CHECK_INTERVAL);
        loop {
            let advertised_address = &shared.addresses.peer;
            let recorded_address =
                memberships.borrow().addresses.get(&shared.member).map(|addresses| addresses.peer.clone());
            let moved_from = recorded_address.filter(|address| address != advertised_address);
            let is_back_in_cluster = moved_from.is_none() && is_coordinator_reachable(shared);
            if is_back_in_cluster {
                hinted_hosts.clear();
            }
            peers.set_search_hosts(search_hosts(&hinted_hosts, moved_from.as_ref(), advertised_address));
            ticker.tick().await;

            let moved = self.find_moved_members();
            let reports =
                moved.into_iter().map(|(member, advertised)| report_move(&service, shared.node(), member, advertised));
            let outcomes = join_all(reports).await;
            let were_all_declined =
                !outcomes.is_empty() && outcomes.iter().all(|outcome| *outcome == MoveOutcome::Declined);
            if were_all_declined {
                tokio::time::sleep(DECLINED_DELAY).await;
            }
        }
    }

    /// Resolves with an error if this node turns out to run on a copy of another node's data directory.
    ///
    /// While the original node is unreachable, a copy looks like a node that has moved. The copy is detected once the
    /// original responds at the recorded address.
    pub async fn wait_for_original(self) -> NodeError {
        let AddressTracker { shared, memberships, peers } = &self;
        let mut ticker = Ticker::new(CHECK_INTERVAL);
        loop {
            ticker.tick().await;
            let recorded = memberships.borrow().addresses.get(&shared.member).cloned();
            if let Some(recorded) = recorded
                && is_on_other_computer(&recorded, &shared.addresses)
                && peers.responds_at(shared.member, &recorded.peer).await
            {
                return copy_error(shared.node(), &recorded);
            }
        }
    }

    /// Returns each member whose advertised addresses differ from the membership, with those addresses.
    fn find_moved_members(&self) -> Vec<(MemberId, MemberAddresses)> {
        let AddressTracker { shared, memberships, peers } = self;
        let recorded_addresses = memberships.borrow().addresses.clone();
        let mut moved = Vec::new();
        for (member, recorded) in recorded_addresses {
            let advertised =
                if member == shared.member { Some(shared.addresses.clone()) } else { peers.verified_addresses(member) };
            let Some(advertised) = advertised else { continue };
            // Ignore wildcard addresses and changes between loopback and non-loopback: other members may be unable to
            // reach the new address.
            let has_same_scope = advertised.http.is_loopback() == recorded.http.is_loopback();
            let is_routable = !advertised.http.is_unspecified() && has_same_scope;
            if is_routable && !recorded.has_same_addresses(&advertised) {
                moved.push((member, advertised));
            }
        }
        moved
    }
}

/// Returns the hosts at which to look for unreachable peers. `moved_from` is set if this node has moved to `current`.
fn search_hosts(hinted_hosts: &[IpAddr], moved_from: Option<&HostAndPort>, current: &HostAndPort) -> Vec<IpAddr> {
    let mut hosts = hinted_hosts.to_vec();
    if let Some(previous) = moved_from {
        // If two computers have swapped addresses, a peer is now at this node's previous host.
        hosts.extend(network_host(previous));
        // A peer on this computer has moved to the same host as this node.
        hosts.extend(network_host(current));
    }
    hosts
}

/// Whether this node has had recent contact with the coordinator. Knowing who the coordinator is would not be enough,
/// because a restarted node reads that from its own log.
fn is_coordinator_reachable(shared: &SharedNodeState) -> bool {
    let Some(coordinator) = shared.view().coordinator else { return false };
    shared.reachable_members(CONTACT_WINDOW).iter().any(|member| member.node == coordinator.node)
}

/// The result of reporting a move to the leader.
#[derive(PartialEq)]
enum MoveOutcome {
    Recorded,
    Declined,
    /// The membership cannot be changed at the moment.
    Failed,
}

async fn report_move(
    service: &MembershipService,
    node: NodeId,
    member: MemberId,
    advertised: MemberAddresses,
) -> MoveOutcome {
    match service.report_move(member, advertised).await {
        Ok(true) => MoveOutcome::Recorded,
        Ok(false) => MoveOutcome::Declined,
        Err(error) => {
            verbose!("node {node}: cannot record the move of {member}: {error}");
            MoveOutcome::Failed
        }
    }
}

/// Whether `recorded` certainly leads to another computer. With a host name, a wildcard or a local IP address, this
/// process could reach itself and mistake the response for the original's.
fn is_on_other_computer(recorded: &MemberAddresses, advertised: &MemberAddresses) -> bool {
    if recorded.peer == advertised.peer || network_host(&advertised.peer).is_none() {
        return false;
    }
    network_host(&recorded.peer).is_some_and(|host| !net::is_local(host))
}

/// Builds the error for a node that was started on a copy of a running node's data directory.
pub fn copy_error(node: NodeId, original: &MemberAddresses) -> NodeError {
    let hint = if original.http.is_loopback() {
        "stop the original, or for a separate, empty cluster, delete this copy's data and keys with `cloud-node reset \
         all` (keep any --data and --config options)"
    } else {
        "move the copy aside, and add this computer as a new node"
    };
    NodeError::Config(ConfigError::Contradiction(format!(
        "node {node} is already running at {}, so this data directory is a copy; hint: {hint}",
        original.http
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_error_names_the_originals_http_address_and_suggests_a_reset_only_on_loopback() {
        for (host, suggests_reset) in [("127.0.0.1", true), ("192.0.2.1", false)] {
            let address = |port: u16| format!("{host}:{port}").parse().unwrap();
            let original = MemberAddresses { http: address(8002), peer: address(9002), since_unix_ms: None };
            let text = copy_error(NodeId(2), &original).to_string();
            assert!(text.contains(&format!("node 2 is already running at {host}:8002,")), "{text}");
            assert_eq!(text.contains("`cloud-node reset all`"), suggests_reset, "{text}");
        }
    }

    #[test]
    fn moved_node_also_searches_its_previous_and_current_hosts() {
        let [hinted, previous, current] = [1, 2, 3].map(|host: u8| IpAddr::from([192, 0, 2, host]));
        let address = |host: IpAddr| HostAndPort::Ip((host, 9001).into());
        assert_eq!(search_hosts(&[hinted], None, &address(current)), [hinted]);
        assert_eq!(search_hosts(&[hinted], Some(&address(previous)), &address(current)), [hinted, previous, current]);
    }
}
