//! Disaster recovery with `cloud-node restore` and `cloud-node rescue`, which restart a cluster as a single node from a
//! backup or from that node's disk.
//!
//! The node gets a new incarnation and all other members are marked as removed. If an old disk comes back, its node is
//! notified of its removal and cannot rejoin. The new data directory is built in a staging location and renamed into
//! place when complete. The cluster keeps its ID, because its images are sealed under that ID, so the caller must first
//! ensure that the cluster is not running anywhere else.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use image_cloud_base::config::secrets::{self, CLUSTER_KEY_FILE, KeyBytes, read_cluster_keys};
use image_cloud_base::config::{ClusterConfig, ConfiguredNode};
use image_cloud_base::id::{ClusterId, KeyId, MemberId, NodeId};
use image_cloud_base::protocol::backup::{self, BACKUP_LIMIT_BYTES, BackupError};
use image_cloud_base::protocol::membership::{Place, majority};
use image_cloud_base::time::{local_date, unix_millis};
use image_cloud_base::units::format;

use super::data_dir::{DataDir, DataDirError};
use super::error::NodeError;
use super::restore_error::SoleMemberError;
use crate::raft::{RaftError, Replica};

/// A validated plan for restarting a cluster as a single node.
#[derive(Debug)]
pub struct SoleMember {
    node: NodeId,
    /// The node's advertised addresses.
    place: Place,
    path: PathBuf,
    cluster: ClusterId,
    replica: Replica,
    from: Origin,
}

#[derive(Debug)]
enum Origin {
    Backup {
        made_unix_ms: u64,
        /// Source and destination of the secrets to copy, or `None` if the node already has secrets.
        secrets: Option<(PathBuf, PathBuf)>,
    },
    /// The node's existing data directory, with its lock held.
    Disk(DataDir),
}

/// Verifies a backup against the cluster's `secrets` without changing anything, and returns a human-readable summary.
///
/// # Errors
/// Returns the [`SoleMemberError`] that a restore from this file would fail with.
pub fn rehearse(file: &Path, secrets: &Path) -> Result<String, NodeError> {
    let refused = |why| SoleMemberError::NoBackup { path: file.to_owned(), why };
    let bytes = read(file).map_err(|source| SoleMemberError::Unreadable { path: file.to_owned(), source })?;
    let (description, state) = backup::read(&bytes).map_err(refused)?;
    let members: BTreeMap<MemberId, Place> =
        description.members.into_iter().map(|former| (former.member, former.place)).collect();
    let nodes: Vec<String> = members.keys().map(|member| member.node.to_string()).collect();
    Replica::read(description.position, members, state).map_err(|_| refused(BackupError::OtherRelease))?;
    check_keys(&description.keys, secrets)?;
    Ok(format!(
        "{} is whole: {}, as of {}, of a cluster of nodes {}.\nThe keys in {} open its pictures.\n",
        file.display(),
        description.amount.in_words(),
        local_date(description.made_unix_ms),
        nodes.join(", "),
        secrets.display()
    ))
}

impl SoleMember {
    /// Plans a restore of node `id`, which must have no data, from a backup. The cluster's `secrets` are copied to the
    /// node if it has none.
    pub fn of_backup(file: &Path, id: NodeId, config: &ClusterConfig, secrets: &Path) -> Result<SoleMember, NodeError> {
        let refused = |why| SoleMemberError::NoBackup { path: file.to_owned(), why };
        let bytes = read(file).map_err(|source| SoleMemberError::Unreadable { path: file.to_owned(), source })?;
        let (description, state) = backup::read(&bytes).map_err(refused)?;
        let members = description.members.into_iter().map(|former| (former.member, former.place)).collect();
        let replica =
            Replica::read(description.position, members, state).map_err(|_| refused(BackupError::OtherRelease))?;
        check_keys(&description.keys, secrets)?;
        let own = config.secrets_directory();
        let has_own = own.join(CLUSTER_KEY_FILE).exists();
        if has_own {
            check_keys(&description.keys, &own).map_err(|error| match error {
                NodeError::SoleMember(SoleMemberError::MissingKey { path, key }) => {
                    SoleMemberError::ForeignSecrets { path, key }.into()
                }
                error => error,
            })?;
        }
        let path = config.node_directory(id);
        if has_data(&path, id)? {
            return Err(SoleMemberError::HasData { path, id }.into());
        }
        let place = place_of(id, config, &replica.members)?;
        let secrets = (!has_own).then(|| (secrets.to_owned(), own));
        let from = Origin::Backup { made_unix_ms: description.made_unix_ms, secrets };
        Ok(SoleMember { node: id, place, path, cluster: description.cluster, replica, from })
    }

    /// Plans a rescue of node `id` from its own disk.
    ///
    /// # Errors
    /// Returns [`DataDirError::AlreadyRunning`] if the node is running, or [`SoleMemberError`].
    pub async fn of_disk(id: NodeId, config: &ClusterConfig) -> Result<SoleMember, NodeError> {
        let path = config.node_directory(id);
        let Some(directory) = DataDir::open_existing(&path, id)? else {
            return Err(SoleMemberError::NothingThere { path }.into());
        };
        let member = directory.member();
        let replica = Replica::of_stopped(member, &directory.raft()).await.map_err(|error| match error {
            // This error's usual hint assumes that the cluster is still running.
            RaftError::Corrupt { path, error, .. } => SoleMemberError::Damaged { path, what: error }.into(),
            error => NodeError::Raft(error),
        })?;
        let Some(cluster) = replica.cluster_id() else { return Err(SoleMemberError::NeverBegun { path }.into()) };
        let place = place_of(id, config, &replica.members)?;
        Ok(SoleMember { node: id, place, path, cluster, replica, from: Origin::Disk(directory) })
    }

    /// Checks that the other nodes on this machine neither have newer data nor form a majority.
    ///
    /// # Errors
    /// Returns [`SoleMemberError`] if a check fails or their directories cannot be listed.
    pub async fn check_neighbours(&self, config: &ClusterConfig) -> Result<(), NodeError> {
        let neighbours = self.neighbours(config).await?;
        match &self.from {
            Origin::Backup { .. } => self.check_for_backup(neighbours)?,
            Origin::Disk(own) => self.check_for_disk(own.member(), own.old_copy()?.is_none(), neighbours)?,
        }
        Ok(())
    }

    /// Loads the state of the cluster's other nodes on this machine, skipping corrupt and stale ones.
    async fn neighbours(&self, config: &ClusterConfig) -> Result<Vec<(MemberId, Replica)>, NodeError> {
        let mut neighbours = Vec::new();
        let unreadable = |source| SoleMemberError::Unreadable { path: config.data.clone(), source };
        for (id, path) in config.node_directories().map_err(unreadable)?.into_iter().filter(|(id, _)| *id != self.node)
        {
            let directory = match DataDir::open_existing(&path, id) {
                Ok(Some(directory)) => directory,
                // This member is running. It did not respond to the earlier check, but could at any moment.
                Err(DataDirError::AlreadyRunning { pid, .. })
                    if DataDir::member_at(&path, id).is_some_and(|member| self.former().contains_key(&member)) =>
                {
                    let nodes = format!("node {id} runs here as process {pid}");
                    return Err(SoleMemberError::Lives { nodes }.into());
                }
                // Data in a newer format may also be more recent.
                Err(error @ DataDirError::FormatTooNew { .. }) => return Err(error.into()),
                // Skip directories without usable data of this cluster.
                _ => continue,
            };
            if let (Ok(None), Ok(replica)) =
                (directory.old_copy(), Replica::of_stopped(directory.member(), &directory.raft()).await)
                && replica.cluster_id() == Some(self.cluster)
            {
                neighbours.push((directory.member(), replica));
            }
        }
        Ok(neighbours)
    }

    /// Rejects the backup if a local node's data is at least as recent.
    fn check_for_backup(&self, mut neighbours: Vec<(MemberId, Replica)>) -> Result<(), SoleMemberError> {
        // Log positions are comparable only for members known to the backup. Any other member's log may have diverged,
        // so treat it as newer.
        let is_known = |member: &MemberId| {
            self.former().contains_key(member) || self.replica.state().removed().any(|gone| gone == *member)
        };
        neighbours.retain(|(member, replica)| !is_known(member) || replica.position >= self.replica.position);
        match neighbours.is_empty() {
            true => Ok(()),
            false => Err(SoleMemberError::NewerThanBackup { nodes: nodes_of(&neighbours) }),
        }
    }

    /// Rejects a rescue if a majority is still available or a local node has a more recent log. `is_whole` is false if
    /// this node's data is stale.
    fn check_for_disk(
        &self,
        me: MemberId,
        is_whole: bool,
        mut neighbours: Vec<(MemberId, Replica)>,
    ) -> Result<(), SoleMemberError> {
        let (id, voters) = (self.node, &self.replica.voters);
        let has_removed = |replica: &Replica| replica.state().removed().any(|gone| gone == me);
        if let Some((heir, _)) = neighbours.iter().find(|(_, replica)| has_removed(replica)) {
            return Err(SoleMemberError::WentOn { heir: heir.node, id });
        }
        if *voters == BTreeSet::from([me]) {
            return Err(SoleMemberError::IsAlone { id });
        }
        neighbours.retain(|(member, _)| voters.contains(member));
        if neighbours.len() + usize::from(is_whole && voters.contains(&me)) >= majority(voters.len()) {
            return Err(SoleMemberError::MajorityIsHere { nodes: nodes_of(&neighbours), id });
        }
        match neighbours.iter().max_by_key(|(_, replica)| replica.position) {
            Some((member, Replica { position, .. })) if *position > self.replica.position => {
                Err(SoleMemberError::NewerHere { newer: member.node, position: *position, id })
            }
            _ => Ok(()),
        }
    }

    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Returns the cluster's previous members and their addresses.
    pub fn former(&self) -> &BTreeMap<MemberId, Place> {
        &self.replica.members
    }

    /// Describes the node and data that the cluster would be recovered from, for the operator.
    ///
    /// # Errors
    /// Fails if a file cannot be read.
    pub fn in_words(&self) -> Result<String, NodeError> {
        let Replica { position, .. } = self.replica;
        let (node, ledger) = (self.node, self.replica.ledger());
        let (cluster, has) = (&self.cluster.to_string()[..12], ledger.amount().in_words());
        let what = match &self.from {
            Origin::Backup { made_unix_ms, .. } => format!("as it was on {}", local_date(*made_unix_ms)),
            Origin::Disk(directory) => {
                let of_old_copy =
                    if directory.old_copy()?.is_some() { ", an older copy of the node's data" } else { "" };
                let (path, date) = (self.path.display(), local_date(ledger.date().0));
                format!("with the data in {path}{of_old_copy}, whose log ends at {position} on {date}")
            }
        };
        Ok(format!("cluster {cluster} goes on with node {node} alone, {what}: {has}"))
    }

    /// Creates the data directory from which the node starts as the only member. An existing directory is preserved
    /// under a new name, which is returned.
    ///
    /// # Errors
    /// Returns [`DataDirError`] or [`RaftError`], leaving any existing directory unchanged.
    pub async fn begin(self) -> Result<Option<PathBuf>, NodeError> {
        if let Origin::Backup { secrets: Some((copy, place)), .. } = &self.from {
            secrets::restore_copy(copy, place)?;
        }
        let name = match &self.from {
            Origin::Backup { .. } => "new".to_owned(),
            // After the swap below, the old directory has this name.
            Origin::Disk(old) => format!("old-{}", old.member().incarnation),
        };
        let directory = DataDir::create_beside(&self.path, &name, self.node)?;
        let place = Place { since_unix_ms: Some(unix_millis()), ..self.place };
        directory.note_level(self.replica.state().level())?;
        self.replica.leave_to(directory.member(), place, &directory.raft()).await?;
        match &self.from {
            Origin::Backup { .. } => directory.rename(&self.path).map(|()| None),
            Origin::Disk(old) => directory.swap_names(old).map(|()| Some(directory.path().to_owned())),
        }
        .map_err(NodeError::from)
    }
}

fn nodes_of(neighbours: &[(MemberId, Replica)]) -> String {
    let nodes: Vec<NodeId> = neighbours.iter().map(|(member, _)| member.node).collect();
    format::listed(nodes)
}

/// Reads a backup from a file, or from stdin if the path is `-`. Stops reading past the maximum backup size.
fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let input: Box<dyn Read> = if path == Path::new("-") { Box::new(io::stdin()) } else { Box::new(File::open(path)?) };
    input.take(BACKUP_LIMIT_BYTES as u64 + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Checks that the secrets contain every required key. Keys retired since the backup are accepted, because the secrets
/// still list their IDs.
fn check_keys(needed: &[KeyId], secrets: &Path) -> Result<(), NodeError> {
    let file = secrets.join(CLUSTER_KEY_FILE);
    let mut known = BTreeSet::new();
    if file.exists() {
        let keys = read_cluster_keys(&file)?;
        known.extend(keys.old.iter().chain([&keys.current]).map(KeyBytes::id).chain(keys.retired));
    }
    match needed.iter().find(|key| !known.contains(key)) {
        None => Ok(()),
        Some(key) => Err(SoleMemberError::MissingKey { path: secrets.to_owned(), key: *key }.into()),
    }
}

/// Returns whether the directory contains node data. An empty directory does not.
fn has_data(path: &Path, id: NodeId) -> Result<bool, DataDirError> {
    let is_empty = fs::read_dir(path).is_ok_and(|mut entries| entries.next().is_none());
    Ok(!is_empty && DataDir::open_existing(path, id)?.is_some())
}

/// Returns the node's advertised addresses: the configured ones, falling back to its previous ones. The previous
/// addresses take precedence if the configuration does not list any nodes.
fn place_of(id: NodeId, config: &ClusterConfig, members: &BTreeMap<MemberId, Place>) -> Result<Place, NodeError> {
    let configured = config.node(id).map(ConfiguredNode::place);
    let before = members.iter().find(|(member, _)| member.node == id).map(|(_, place)| place.clone());
    match (configured, before) {
        (_, Some(place)) if !config.names_nodes() => Ok(place),
        (Ok(place), _) if !place.http.is_unspecified() => Ok(place),
        (_, Some(place)) => Ok(place),
        (Ok(place), None) => Err(NodeError::FoundNowhere { address: place.http }),
        (Err(error), None) => Err(NodeError::Config(error)),
    }
}
