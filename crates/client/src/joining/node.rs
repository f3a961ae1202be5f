//! Prepares the data directory of a new node, and makes the node a voter.

use std::net::{IpAddr, SocketAddr, TcpListener};
use std::time::Duration;

use futures::future::join_all;
use image_cloud_base::config::secrets::SecretDirectory;
use image_cloud_base::config::secrets::shared_files::{self, NODE_FILES};
use image_cloud_base::config::{ClusterConfig, ConfiguredNode, JoinStage, JoinedNode};
use image_cloud_base::id::NodeId;
use image_cloud_base::platform::net;
use image_cloud_base::protocol::address::HostAndPort;
use image_cloud_base::protocol::join::{JoinCode, JoiningNode, RELEASE};
use image_cloud_base::protocol::membership::{
    MAX_MEMBERS, MemberAddresses, MemberStatus, MembershipChangeKind, MembershipChangeRequest,
};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::contact::contact;
use super::existing_data::{ExistingData, copy_earlier_keys, earlier_nodes, is_same_cluster, occupied};
use super::{JoinError, connect};
use crate::node_runner::SelectedCluster;
use crate::{ClientSettings, Cluster, MEMBERSHIP_CHANGE_TIMEOUT};

/// The HTTP port of the first node on a computer.
const FIRST_PORT: u16 = 8001;

/// Timeout for connecting to a member's port. It covers one lost packet.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Number of consecutive failed attempts after which [`finish_joining`] reports the error. The first few may precede the
/// node's start, or collide with another join.
const QUIET_ATTEMPTS: u32 = 15;

/// Where a new node listens.
#[derive(Clone, Copy, Debug)]
pub struct NodeLocation {
    pub host: IpAddr,
    /// Whether the user has chosen `host`. Otherwise it is a guess, which any evidence replaces.
    pub is_explicit: bool,
    /// The HTTP port. `None` selects the first free one from 8001.
    pub port: Option<u16>,
}

impl NodeLocation {
    fn corrected_by(self, evidence: Option<IpAddr>) -> NodeLocation {
        NodeLocation { host: evidence.filter(|_| !self.is_explicit).unwrap_or(self.host), ..self }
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
    match if data.can_move { None } else { JoinedNode::load(config)? } {
        Some(joined) if joined.stage == JoinStage::Create || can_repeat_create(config, &joined, location) => {
            data.require_lock()?;
            return resume(config, joined, location, None, &[]);
        }
        Some(joined) => {
            return Err(JoinError::Usage(format!(
                "{} already holds node {id} of a cluster; hint: start it with `cloud-node {id}`, and print a new join \
                 code with `cloud-node code`; hint: for a new cluster, add --start-over, which keeps the old data",
                config.data.display(),
                id = joined.id()
            )));
        }
        None => data.require_room(config)?,
    }
    let (addresses, _sockets) = bind(config, location, &[])?;
    let node = configured_node(NodeId(1), addresses);
    let joined = JoinedNode {
        has_one_address: Some(location.is_explicit),
        stage: JoinStage::Create,
        preferred: node.clone(),
        nodes: vec![node],
    };
    data.replace(config, |directory| joined.save(directory))?;
    Ok(joined)
}

/// Whether `create` continues the cluster: while no other node has joined, or to change node 1's `--address`.
fn can_repeat_create(config: &ClusterConfig, joined: &JoinedNode, location: NodeLocation) -> bool {
    let changes_address = joined.id() == NodeId(1) && (location.is_explicit || joined.has_one_address == Some(true));
    joined.stage == JoinStage::Done
        && (joined.nodes.len() == 1 || changes_address)
        && config.node_directory(joined.id()).exists()
}

/// Prepares a node for the cluster in `code`, as a new member or in place of a lost one. If the data directory already
/// holds a node of that cluster, that node is resumed, unless it may be moved and is no longer a member.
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
    let existing = if is_same_cluster(&config.secrets_directory(), code) { JoinedNode::load(config)? } else { None };
    let is_obsolete = match existing.as_ref().filter(|_| data.can_move) {
        None => false,
        Some(joined) if joined.stage == JoinStage::Done && replaces == Some(joined.id()) => true,
        // Without a response, the node is resumed: the cluster may need it for a quorum.
        Some(_) => list_members(code).await.is_ok_and(|members| !data.belongs_to_any(&members)),
    };
    let existing = existing.filter(|_| !is_obsolete);
    match &existing {
        None => data.require_room(config)?,
        Some(joined) if can_resume(config, joined, replaces)? => {
            data.require_lock()?;
            // A voter finds its peers by itself, and they may be waiting for it.
            let reached = if joined.stage == JoinStage::Done { None } else { contact(code).await.ok() };
            return resume(config, joined.clone(), location, reached.and_then(|(_, host)| host), &code.nodes);
        }
        Some(_) => data.require_lock()?,
    }
    let (cluster, host) = contact(code).await?;
    let location = location.corrected_by(host);
    let mut members = cluster.redeem(code, None).await?.members;
    if replaces.is_none() {
        // A member with an earlier node's ID may also be its replacement, on another computer.
        let earlier = if data.can_move { earlier_nodes(config, code) } else { Vec::new() };
        let is_own = |member: &ConfiguredNode| match &existing {
            Some(joined) => joined.id() == member.id,
            None => earlier.contains(member) && member.http.to_socket_addr().is_some_and(|at| net::is_local(at.ip())),
        };
        if let Some(ConfiguredNode { id, .. }) = members.iter().filter_map(parse_member).find(is_own) {
            let (option, data) = (if data.can_move { " --start-over" } else { "" }, config.data.display());
            return Err(JoinError::Usage(format!(
                "the data of node {id} is missing from {data}; hint: run `cloud-node join --replace {id}{option}`"
            )));
        }
    }
    members.retain(|member| Some(member.node) != replaces);
    let members: Vec<ConfiguredNode> = members.iter().filter_map(parse_member).collect();
    check_peer_ports(&members).await?;

    // The cluster connects to both sockets, to detect a firewall.
    let (addresses, _sockets) = bind(config, location, &members)?;
    let (address, peer_address) = (addresses.http.clone(), addresses.peer.clone());
    let joining = JoiningNode { release: RELEASE.to_owned(), address, peer_address, replaces };
    let response = cluster.redeem(code, Some(joining)).await?;
    let no_id = || JoinError::Network("the cluster assigned no node ID; hint: install the same release".to_owned());
    let node = configured_node(response.node.ok_or_else(no_id)?, addresses);
    let stage = if replaces.is_some() { JoinStage::Replace } else { JoinStage::Add };
    let joined = JoinedNode {
        stage,
        has_one_address: Some(location.is_explicit),
        preferred: node.clone(),
        nodes: [vec![node], members].concat(),
    };
    let fill = |directory: &SecretDirectory| {
        shared_files::write(directory, NODE_FILES, &response.secrets).and_then(|()| joined.save(directory))
    };
    match existing {
        None => {
            data.replace(config, |directory| {
                copy_earlier_keys(config, code, directory).and_then(|()| fill(directory))
            })?;
        }
        Some(_) => fill(&SecretDirectory::open(&config.secrets_directory())?)?,
    }
    Ok(joined)
}

async fn list_members(code: &JoinCode) -> Result<Vec<MemberStatus>, JoinError> {
    Ok(contact(code).await?.0.redeem(code, None).await?.members)
}

/// Whether `joined` continues as it is. Otherwise it has lost its data, and joins again.
fn can_resume(config: &ClusterConfig, joined: &JoinedNode, replaces: Option<NodeId>) -> Result<bool, JoinError> {
    let (data, id) = (config.data.display(), joined.id());
    let has_lost_data = joined.stage == JoinStage::Done && !config.node_directory(id).exists();
    match replaces {
        Some(other) if other != id => Err(JoinError::Usage(format!(
            "{data} holds node {id}, not node {other}; hint: omit --replace, or run this command in another directory"
        ))),
        None => Ok(!has_lost_data),
        Some(_) => Ok(joined.stage != JoinStage::Done),
    }
}

/// Applies `location` to an existing node. An unfinished join also learns `addresses`, because the cluster may have moved.
fn resume(
    config: &ClusterConfig,
    mut joined: JoinedNode,
    location: NodeLocation,
    reached_from: Option<IpAddr>,
    addresses: &[HostAndPort],
) -> Result<JoinedNode, JoinError> {
    let previous =
        joined.preferred.http.to_socket_addr().map(|address| address.ip()).filter(|host| net::is_local(*host));
    let location = location.corrected_by(reached_from.or(previous));
    joined.has_one_address = Some(location.is_explicit);
    let port = location.port.or(Some(joined.preferred.http.port()));
    joined.preferred = configured_node(joined.id(), bind(config, NodeLocation { port, ..location }, &[])?.0);
    joined.nodes.retain(|node| node.id != joined.preferred.id);
    joined.nodes.insert(0, joined.preferred.clone());
    for http in addresses.iter().filter(|_| joined.stage != JoinStage::Done) {
        if joined.nodes.iter().all(|node| node.http != *http) {
            // The ID is unknown, and is not needed to reach the node.
            joined.nodes.push(ConfiguredNode { id: NodeId(u16::MAX), http: http.clone(), peer: None });
        }
    }
    joined.save(&SecretDirectory::open(&config.secrets_directory())?)?;
    Ok(joined)
}

/// Listens on the new node's ports, avoiding those that are recorded for `members`.
fn bind(
    config: &ClusterConfig,
    NodeLocation { host, port, .. }: NodeLocation,
    members: &[ConfiguredNode],
) -> Result<(MemberAddresses, [TcpListener; 2]), JoinError> {
    if host.is_unspecified() || !net::is_local(host) {
        let text = format!("{host} is not an address of this computer; hint: correct --address, or omit it");
        return Err(JoinError::Usage(text));
    }
    if !config.http.is_tls(&SocketAddr::new(host, 0).into()) {
        let text = format!("a node at {host} would not use TLS; hint: set `tls = \"always\"` in the configuration");
        return Err(JoinError::Usage(text));
    }
    let try_port = |port: u16| {
        let addresses =
            MemberAddresses::from_http(&SocketAddr::new(host, port).into()).ok_or("the port is too high")?;
        if let Some(member) = members.iter().find(|member| member.addresses().overlaps(&addresses)) {
            return Err(format!("it is the address of node {}", member.id));
        }
        let listen = |port| net::listen(SocketAddr::new(host, port), 16).map_err(|error| error.to_string());
        let sockets = [listen(port)?, listen(addresses.peer.port())?];
        Ok((addresses, sockets))
    };
    let first = port.unwrap_or(FIRST_PORT);
    try_port(first).or_else(|error| {
        let mut further = (FIRST_PORT + 1..).take(if port.is_some() { 0 } else { MAX_MEMBERS });
        further.find_map(|port| try_port(port).ok()).ok_or_else(|| {
            JoinError::Network(format!(
                "cannot listen on {host}:{first}: {error}; hint: stop the node if it is running, or choose another port with --port"
            ))
        })
    })
}

async fn accepts(address: &HostAndPort) -> bool {
    timeout(PROBE_TIMEOUT, TcpStream::connect(address.to_string())).await.is_ok_and(|stream| stream.is_ok())
}

/// Fails if a member accepts clients, but its firewall drops connections from nodes.
async fn check_peer_ports(members: &[ConfiguredNode]) -> Result<(), JoinError> {
    let check = async |member: &ConfiguredNode| {
        let peer = member.peer_address();
        match tokio::join!(accepts(&member.http), accepts(&peer)) {
            (true, false) => Err(JoinError::Network(format!(
                "cannot connect to node {} at {peer}, although its other port responds; hint: allow incoming TCP port \
                 {} in that computer's firewall, or restart the node if it is on standby",
                member.id,
                peer.port()
            ))),
            _ => Ok(()),
        }
    };
    join_all(members.iter().map(check)).await.into_iter().collect()
}

fn parse_member(member: &MemberStatus) -> Option<ConfiguredNode> {
    Some(ConfiguredNode { id: member.node, http: member.address.parse().ok()?, peer: member.peer_address.parse().ok() })
}

fn configured_node(id: NodeId, addresses: MemberAddresses) -> ConfiguredNode {
    ConfiguredNode { id, http: addresses.http, peer: Some(addresses.peer) }
}

/// Asks the cluster to admit the node that is starting on this computer, until the node records that it is a voter.
/// Returns the number of members. Calls `on_error` whenever the reason for the delay changes.
///
/// # Errors
/// Fails if the node's record is unreadable, or another member is running with its ID.
pub async fn finish_joining(selected: &SelectedCluster, on_error: impl Fn(&str)) -> Result<usize, JoinError> {
    let (mut failures, mut reported) = (0, String::new());
    loop {
        let Some(joined) = JoinedNode::load(&selected.config)? else { return Err(occupied(&selected.config)) };
        let change = match joined.stage {
            // A resumed node is a voter even before it listens.
            JoinStage::Done if accepts(&joined.current().http).await => return Ok(joined.nodes.len()),
            JoinStage::Done | JoinStage::Create => None,
            JoinStage::Add => Some(MembershipChangeKind::Add),
            JoinStage::Replace => Some(MembershipChangeKind::Replace),
        };
        if let Some(change) = change
            && let Err(error) = request_admission(selected, change, joined.current()).await
        {
            if error.is_usage_error() {
                return Err(error);
            }
            failures += 1;
            if failures >= QUIET_ATTEMPTS && reported != error.to_string() {
                reported = error.to_string();
                on_error(&reported);
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn request_admission(
    selected: &SelectedCluster,
    change: MembershipChangeKind,
    node: &ConfiguredNode,
) -> Result<(), JoinError> {
    let (address, peer_address) = (Some(node.http.clone()), Some(node.peer_address()));
    let request = MembershipChangeRequest { change, node: node.id, address, peer_address, wait_ms: None };
    let mut settings = ClientSettings::clone(&connect(selected)?.shared.settings);
    settings.request_deadline = request.catch_up_timeout() + MEMBERSHIP_CHANGE_TIMEOUT;
    settings.nodes.retain(|other| other.url != selected.config.url(node));
    let cluster = Cluster::new(settings)?;
    // The lost node may have returned, or another computer may have been faster.
    for report in cluster.status().await.iter().filter(|report| report.address != selected.config.url(node)) {
        if report.result.as_ref().is_ok_and(|status| status.node == node.id && !status.is_outsider) {
            return Err(JoinError::Usage(format!(
                "node {} is already running at {}; hint: run `cloud-node join --start-over`",
                node.id, report.address
            )));
        }
    }
    cluster.change_members(&request).await?;
    Ok(())
}
