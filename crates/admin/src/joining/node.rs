//! Prepares the data directory of a new node. Once the node runs, `admission.rs` makes it a voter.
//!
//! The node's record, a [`JoinedNode`], holds its addresses and the stage that its join has reached. If the directory
//! already has a record, repeating the command resumes that node: it keeps its ID, and only its addresses are updated.
//!
//! In the record, `preferred` is the node's own ID and address, and `has_one_address` is whether the user has fixed
//! that address with `--address`.
//!
//! The stage is `Create`, `Add` or `Replace` until the node is a voter, and then `Done`. The directory's old contents
//! may be moved aside, e.g. with `--start-over`. *Redeeming* a join code returns the cluster's secrets and
//! members, and also assigns a node ID if the request describes a joining node.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::time::Duration;

use futures::future::join_all;
use image_cloud_base::config::secrets::shared_files::{self, NODE_FILES};
use image_cloud_base::config::secrets::{SecretDirectory, SecretsError};
use image_cloud_base::config::{ClusterConfig, ConfiguredNode, JoinStage, JoinedNode};
use image_cloud_base::platform::net;
use image_cloud_protocol::address::HostAndPort;
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::join::{JoinCode, JoiningNode, RELEASE};
use image_cloud_protocol::membership::{MAX_MEMBERS, MemberAddresses, MemberStatus};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::JoinError;
use super::contact::contact;
use super::existing_data::{ExistingData, copy_earlier_keys, earlier_nodes, is_same_cluster};

/// The HTTP port of the first node on a computer.
const FIRST_PORT: u16 = 8001;

/// The backlog of the sockets that occupy a new node's ports while it is prepared.
const LISTEN_BACKLOG: i32 = 16;

/// The placeholder ID for an address from a join code. The real ID is not needed to reach the node.
const UNKNOWN_NODE_ID: NodeId = NodeId(u16::MAX);

/// Timeout for connecting to a member's port. It covers one lost packet.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Where a new node listens.
#[derive(Clone, Copy, Debug)]
pub struct NodeLocation {
    pub host: IpAddr,
    /// Whether the user has chosen `host`. Otherwise it is a guess, which a detected address replaces.
    pub is_explicit: bool,
    /// The HTTP port. `None` selects the first free one from 8001.
    pub port: Option<u16>,
}

impl NodeLocation {
    /// Replaces a guessed host with `detected_host`, if there is one.
    fn corrected_by(self, detected_host: Option<IpAddr>) -> NodeLocation {
        match detected_host {
            Some(host) if !self.is_explicit => NodeLocation { host, ..self },
            _ => self,
        }
    }
}

/// Prepares node 1 of a new cluster, or resumes it.
///
/// # Errors
/// Fails if the data directory is in use or the ports are unavailable. Nothing is changed then.
pub fn prepare_first_node(
    config: &ClusterConfig,
    location: NodeLocation,
    mut data: ExistingData<'_>,
) -> Result<JoinedNode, JoinError> {
    // Data that may be moved aside is replaced instead of resumed.
    let existing = if data.may_move_aside { None } else { JoinedNode::load(config)? };
    match existing {
        Some(record) if record.stage == JoinStage::Create || can_repeat_create(config, &record, location) => {
            data.require_lock()?;
            // `create` has no join code, and contacts no cluster.
            let detected_host = None;
            let code_addresses = &[];
            return resume(config, record, location, detected_host, code_addresses);
        }
        Some(record) => {
            return Err(JoinError::Usage(format!(
                "{} already holds node {id} of a cluster; hint: start it with `cloud-node {id}`, and print a new join \
                 code with `cloud-node code`; hint: for a new cluster, add --start-over, which keeps the old data",
                config.data.display(),
                id = record.id()
            )));
        }
        None => data.require_empty_or_movable(config)?,
    }

    let members_to_avoid = &[];
    let (addresses, _sockets) = bind(config, location, members_to_avoid)?;
    let node = configured_node(NodeId(1), addresses);
    let record = JoinedNode {
        has_one_address: Some(location.is_explicit),
        stage: JoinStage::Create,
        preferred: node.clone(),
        nodes: vec![node],
    };
    data.replace(config, |directory| record.save(directory))?;
    Ok(record)
}

/// Whether the node has finished joining.
pub(super) fn is_voter(record: &JoinedNode) -> bool {
    record.stage == JoinStage::Done
}

/// Whether `create` may resume a node that is already a voter. It may while no other node has joined, or in order to
/// set or clear node 1's `--address`.
fn can_repeat_create(config: &ClusterConfig, record: &JoinedNode, location: NodeLocation) -> bool {
    if !is_voter(record) {
        return false;
    }
    let is_only_node = record.nodes.len() == 1;
    let was_explicit = record.has_one_address == Some(true);
    let changes_address = record.id() == NodeId(1) && (location.is_explicit || was_explicit);
    let is_allowed = is_only_node || changes_address;
    is_allowed && config.node_directory(record.id()).exists()
}

/// Prepares a node for the cluster in `code`, as a new member or in place of a lost one. If the data directory already
/// holds a node of that cluster, that node is resumed if possible.
///
/// # Errors
/// Fails if the node cannot join. Nothing is changed then.
pub async fn prepare_node(
    config: &ClusterConfig,
    code: &JoinCode,
    location: NodeLocation,
    replaces: Option<NodeId>,
    mut data: ExistingData<'_>,
) -> Result<JoinedNode, JoinError> {
    let existing = load_node_to_keep(config, code, replaces, &data).await?;
    match &existing {
        None => data.require_empty_or_movable(config)?,
        Some(record) if can_resume(config, record, replaces)? => {
            data.require_lock()?;
            // A voter skips contacting the cluster: it finds its peers by itself, and they may be waiting for it.
            let mut detected_host = None;
            if !is_voter(record)
                && let Ok((_, host)) = contact(code).await
            {
                detected_host = host;
            }
            return resume(config, record.clone(), location, detected_host, &code.nodes);
        }
        // The node cannot be resumed, so it joins again below, in the same directory.
        Some(_) => data.require_lock()?,
    }

    let (cluster, detected_host) = contact(code).await?;
    let location = location.corrected_by(detected_host);
    // The code is redeemed twice. The first time only lists the members, whose ports the new node must avoid.
    let no_joining_node = None;
    let mut members = cluster.redeem(code, no_joining_node).await?.members;
    if replaces.is_none() {
        check_not_already_member(config, code, existing.as_ref(), &data, &members)?;
    }
    members.retain(|member| Some(member.node) != replaces);
    let peers: Vec<ConfiguredNode> = members.iter().filter_map(parse_member).collect();
    check_peer_ports(&peers).await?;

    // The second time assigns the node ID. The sockets stay open, because the cluster connects to them to detect a
    // firewall.
    let (addresses, _sockets) = bind(config, location, &peers)?;
    let joining = JoiningNode {
        release: RELEASE.to_owned(),
        address: addresses.http.clone(),
        peer_address: addresses.peer.clone(),
        replaces,
    };
    let response = cluster.redeem(code, Some(joining)).await?;
    let Some(id) = response.node else {
        return Err(JoinError::Network("the cluster assigned no node ID; hint: install the same release".to_owned()));
    };

    let node = configured_node(id, addresses);
    let record = JoinedNode {
        stage: initial_stage(replaces),
        has_one_address: Some(location.is_explicit),
        preferred: node.clone(),
        nodes: [vec![node], peers].concat(),
    };
    if existing.is_some() {
        let directory = SecretDirectory::open(&config.secrets_directory())?;
        save_node(&directory, &response.secrets, &record)?;
    } else {
        data.replace(config, |directory| {
            copy_earlier_keys(config, code, directory)?;
            save_node(directory, &response.secrets, &record)
        })?;
    }
    Ok(record)
}

fn initial_stage(replaces: Option<NodeId>) -> JoinStage {
    if replaces.is_some() { JoinStage::Replace } else { JoinStage::Add }
}

/// Returns the record of the data directory's node, if that node belongs to the cluster of `code` and is to be kept.
///
/// If the data may be moved aside, a node is not kept when it is being replaced or is no longer a member.
async fn load_node_to_keep(
    config: &ClusterConfig,
    code: &JoinCode,
    replaces: Option<NodeId>,
    data: &ExistingData<'_>,
) -> Result<Option<JoinedNode>, JoinError> {
    if !is_same_cluster(&config.secrets_directory(), code) {
        return Ok(None);
    }
    let Some(record) = JoinedNode::load(config)? else { return Ok(None) };
    if !data.may_move_aside {
        return Ok(Some(record));
    }
    if is_voter(&record) && replaces == Some(record.id()) {
        return Ok(None);
    }
    match list_members(code).await {
        Ok(members) if data.belongs_to_any(&members) => Ok(Some(record)),
        Ok(_) => Ok(None),
        // Without a response, the node is kept: the cluster may need it for a quorum.
        Err(_) => Ok(Some(record)),
    }
}

async fn list_members(code: &JoinCode) -> Result<Vec<MemberStatus>, JoinError> {
    let (cluster, _) = contact(code).await?;
    let no_joining_node = None;
    Ok(cluster.redeem(code, no_joining_node).await?.members)
}

/// Fails if one of `members` used to run in this data directory. The new node must then replace that member.
fn check_not_already_member(
    config: &ClusterConfig,
    code: &JoinCode,
    existing: Option<&JoinedNode>,
    data: &ExistingData<'_>,
    members: &[MemberStatus],
) -> Result<(), JoinError> {
    let earlier = if data.may_move_aside { earlier_nodes(config, code) } else { Vec::new() };
    for member in members.iter().filter_map(parse_member) {
        let ran_here = match existing {
            Some(record) => record.id() == member.id,
            // Check the address too, because another computer may have replaced an earlier node and taken its ID.
            None => earlier.contains(&member) && local_ip(&member.http).is_some(),
        };
        if ran_here {
            let id = member.id;
            let directory = config.data.display();
            let option = if data.may_move_aside { " --start-over" } else { "" };
            return Err(JoinError::Usage(format!(
                "the data of node {id} is missing from {directory}; hint: run `cloud-node join --replace {id}{option}`"
            )));
        }
    }
    Ok(())
}

/// Returns the IP address in `address`, if it belongs to this computer.
fn local_ip(address: &HostAndPort) -> Option<IpAddr> {
    let ip = address.to_socket_addr()?.ip();
    net::is_local(ip).then_some(ip)
}

/// Writes the cluster's secrets, and then the node's record.
fn save_node(
    directory: &SecretDirectory,
    secrets: &BTreeMap<String, String>,
    record: &JoinedNode,
) -> Result<(), SecretsError> {
    shared_files::write(directory, NODE_FILES, secrets)?;
    record.save(directory)
}

/// Whether the node can be resumed. A voter that has lost its data or is being replaced must join again instead.
fn can_resume(config: &ClusterConfig, record: &JoinedNode, replaces: Option<NodeId>) -> Result<bool, JoinError> {
    let directory = config.data.display();
    let id = record.id();
    let has_lost_data = is_voter(record) && !config.node_directory(id).exists();
    match replaces {
        Some(other) if other != id => Err(JoinError::Usage(format!(
            "{directory} holds node {id}, not node {other}; hint: omit --replace, or run this command in another \
             directory"
        ))),
        None => Ok(!has_lost_data),
        // `--replace` names this node. That resumes an unfinished join, but makes a voter join again.
        Some(_) => Ok(!is_voter(record)),
    }
}

/// Applies `location` to an existing node. If its join is unfinished, also records the addresses from the join code,
/// because the cluster may have moved.
fn resume(
    config: &ClusterConfig,
    mut record: JoinedNode,
    location: NodeLocation,
    detected_host: Option<IpAddr>,
    code_addresses: &[HostAndPort],
) -> Result<JoinedNode, JoinError> {
    let previous_host = local_ip(&record.preferred.http);
    let mut location = location.corrected_by(detected_host.or(previous_host));
    if location.port.is_none() {
        location.port = Some(record.preferred.http.port());
    }
    // Bind only to check that the ports are available. The sockets close immediately.
    let members_to_avoid = &[];
    let (addresses, _) = bind(config, location, members_to_avoid)?;

    record.has_one_address = Some(location.is_explicit);
    record.preferred = configured_node(record.id(), addresses);
    record.nodes.retain(|node| node.id != record.preferred.id);
    record.nodes.insert(0, record.preferred.clone());
    if !is_voter(&record) {
        for http in code_addresses {
            let is_known = record.nodes.iter().any(|node| node.http == *http);
            if !is_known {
                record.nodes.push(ConfiguredNode { id: UNKNOWN_NODE_ID, http: http.clone(), peer: None });
            }
        }
    }
    record.save(&SecretDirectory::open(&config.secrets_directory())?)?;
    Ok(record)
}

/// Listens on the new node's ports, avoiding those that are recorded for `members`.
fn bind(
    config: &ClusterConfig,
    location: NodeLocation,
    members: &[ConfiguredNode],
) -> Result<(MemberAddresses, [TcpListener; 2]), JoinError> {
    let host = location.host;
    if host.is_unspecified() || !net::is_local(host) {
        let text = format!("{host} is not an address of this computer; hint: correct --address, or omit it");
        return Err(JoinError::Usage(text));
    }
    if !config.http.is_tls(&SocketAddr::new(host, 0).into()) {
        let text = format!("a node at {host} would not use TLS; hint: set `tls = \"always\"` in the configuration");
        return Err(JoinError::Usage(text));
    }

    let first_port = location.port.unwrap_or(FIRST_PORT);
    let first_error = match bind_ports(host, first_port, members) {
        Ok(bound) => return Ok(bound),
        Err(error) => error,
    };
    if location.port.is_none() {
        for port in (FIRST_PORT + 1..).take(MAX_MEMBERS) {
            if let Ok(bound) = bind_ports(host, port, members) {
                return Ok(bound);
            }
        }
    }
    let remedy = match first_error.kind() {
        io::ErrorKind::PermissionDenied => net::FORBIDDEN_PORT_HINT,
        _ => "stop the node if it is running",
    };
    Err(JoinError::Network(format!(
        "cannot listen on {host}:{first_port}: {first_error}; hint: {remedy}, or choose another port with --port"
    )))
}

/// Listens on `http_port`, and on the peer port that is derived from it.
fn bind_ports(
    host: IpAddr,
    http_port: u16,
    members: &[ConfiguredNode],
) -> io::Result<(MemberAddresses, [TcpListener; 2])> {
    let http_address = SocketAddr::new(host, http_port);
    let Some(addresses) = MemberAddresses::from_http(&http_address.into()) else {
        return Err(io::Error::other("the port is too high"));
    };
    if let Some(member) = members.iter().find(|member| member.addresses().overlaps(&addresses)) {
        return Err(io::Error::other(format!("it is the address of node {}", member.id)));
    }
    let listen = |port| net::listen(SocketAddr::new(host, port), LISTEN_BACKLOG);
    let sockets = [listen(http_port)?, listen(addresses.peer.port())?];
    Ok((addresses, sockets))
}

pub(super) async fn accepts_connections(address: &HostAndPort) -> bool {
    timeout(PROBE_TIMEOUT, TcpStream::connect(address.to_string())).await.is_ok_and(|stream| stream.is_ok())
}

/// Fails if a member accepts clients, but its firewall drops connections from nodes.
async fn check_peer_ports(members: &[ConfiguredNode]) -> Result<(), JoinError> {
    join_all(members.iter().map(check_peer_port)).await.into_iter().collect()
}

async fn check_peer_port(member: &ConfiguredNode) -> Result<(), JoinError> {
    let peer = member.peer_address();
    let (accepts_clients, accepts_peers) = tokio::join!(accepts_connections(&member.http), accepts_connections(&peer));
    if accepts_clients && !accepts_peers {
        return Err(JoinError::Network(format!(
            "cannot connect to node {} at {peer}, although its other port responds; hint: allow incoming TCP port \
             {} in that computer's firewall, or restart the node if it is on standby",
            member.id,
            peer.port()
        )));
    }
    Ok(())
}

fn parse_member(member: &MemberStatus) -> Option<ConfiguredNode> {
    Some(ConfiguredNode { id: member.node, http: member.address.parse().ok()?, peer: member.peer_address.parse().ok() })
}

fn configured_node(id: NodeId, addresses: MemberAddresses) -> ConfiguredNode {
    ConfiguredNode { id, http: addresses.http, peer: Some(addresses.peer) }
}

#[cfg(test)]
mod tests;
