//! Keeps the [`JoinedNode`] record up to date.
//!
//! A node that was set up with `cloud-node create` or `join` saves the members' addresses and the progress of its join
//! in this record, for its next start. Other nodes have no record, so nothing is saved for them.

use image_cloud_base::config::secrets::SecretDirectory;
use image_cloud_base::config::{ConfiguredNode, JoinStage, JoinedNode};
use image_cloud_base::task::spawn_blocking;
use image_cloud_core::membership::Membership;
use image_cloud_protocol::id::{MemberId, NodeId};
use image_cloud_protocol::membership::MemberAddresses;
use tokio::sync::watch;

use super::options::NodeOptions;
use crate::offline::NodeError;

/// Saves each membership, until Raft stops.
pub async fn save_memberships(options: NodeOptions, member: MemberId, mut memberships: watch::Receiver<Membership>) {
    loop {
        let options = options.clone();
        let membership = memberships.borrow_and_update().clone();
        if let Ok(Err(error)) = spawn_blocking(move || save(&options, member, &membership)).await {
            log::warn!("node {}: cannot save the members' addresses: {error}", member.node);
        }
        if memberships.changed().await.is_err() {
            return;
        }
    }
}

/// Makes later starts use the address in `options`.
pub fn prefer_current_address(options: &NodeOptions) -> Result<(), NodeError> {
    let Some(mut joined) = JoinedNode::load(&options.config)? else { return Ok(()) };
    joined.preferred = options.config.node(options.id)?.clone();
    let directory = SecretDirectory::open(&options.config.secrets_directory())?;
    joined.save(&directory)?;
    Ok(())
}

fn save(options: &NodeOptions, member: MemberId, membership: &Membership) -> Result<(), String> {
    let Some(saved) = JoinedNode::load(&options.config).map_err(|error| error.to_string())? else { return Ok(()) };
    let mut updated = saved.clone();
    // While the node catches up, it passes through memberships from before it joined. Ignore those.
    if membership.addresses.contains_key(&member) {
        let recorded = |id| Some(node_at(id, membership.addresses_of(id)?));
        updated.nodes = membership.nodes().into_iter().filter_map(recorded).collect();
    }
    // This node comes first, with the addresses that it uses now.
    updated.nodes.retain(|node| node.id != member.node);
    updated.nodes.insert(0, node_at(member.node, &options.addresses));
    if membership.voters.contains(&member) && !membership.is_changing() {
        updated.stage = JoinStage::Done;
    }

    if updated == saved {
        return Ok(());
    }
    let directory = SecretDirectory::open(&options.config.secrets_directory()).map_err(|error| error.to_string())?;
    updated.save(&directory).map_err(|error| error.to_string())
}

fn node_at(id: NodeId, addresses: &MemberAddresses) -> ConfiguredNode {
    ConfiguredNode { id, http: addresses.http.clone(), peer: Some(addresses.peer.clone()) }
}

#[cfg(test)]
mod tests {
    use image_cloud_base::config::ClusterConfig;

    use super::*;
    use crate::daemon::settings_tests::node_options;

    fn node(id: u16, host: &str) -> ConfiguredNode {
        let address = |port: u16| format!("{host}.example:{port}").parse().unwrap();
        ConfiguredNode { id: NodeId(id), http: address(8000 + id), peer: Some(address(7000 + id)) }
    }

    #[test]
    fn record_follows_the_join_and_this_nodes_current_address() {
        let root = tempfile::tempdir().unwrap();
        let config =
            ClusterConfig { data: root.path().to_owned(), nodes: vec![node(1, "new")], ..ClusterConfig::default() };
        let options = node_options(config);
        let nodes = vec![node(1, "new"), node(3, "third")];
        let mut expected =
            JoinedNode { stage: JoinStage::Add, has_one_address: None, preferred: node(1, "old"), nodes };
        expected.save(&SecretDirectory::create(&options.config.secrets_directory()).unwrap()).unwrap();
        let member = MemberId::from(1);
        let saved = |membership: &Membership| {
            save(&options, member, membership).unwrap();
            JoinedNode::load(&options.config).unwrap().unwrap()
        };

        let mut membership = Membership::default();
        membership.addresses.insert(MemberId::from(2), node(2, "second").addresses());
        assert_eq!(saved(&membership), expected, "a membership from before the join is ignored");

        membership.addresses.insert(member, node(1, "old").addresses());
        membership.next_voters.insert(member);
        expected.nodes = vec![node(1, "new"), node(2, "second")];
        assert_eq!(saved(&membership), expected);

        membership.voters.insert(member);
        expected.stage = JoinStage::Done;
        assert_eq!(saved(&membership), expected);

        prefer_current_address(&options).unwrap();
        expected.preferred = node(1, "new");
        assert_eq!(saved(&membership), expected);
    }
}
