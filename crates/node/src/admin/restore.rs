//! `cloud-node restore` and `cloud-node rescue`: a cluster goes on with a single node, from a backup or from that node's disk.
//!
//! The node gets a new incarnation, and all other members count as removed. If an old disk comes back, its node is told that it was
//! removed, and stays out. The new data directory is made beside its final place, and moved there when it is complete. The cluster keeps
//! its id, because its pictures are locked under that id. So the caller must first make sure that the cluster does not run anywhere else.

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

/// A cluster that can go on with one node.
#[derive(Debug)]
pub struct SoleMember {
    node: NodeId,
    /// The addresses at which others will find the node.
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
        /// The secrets to copy, and where to. None if the node has its own.
        secrets: Option<(PathBuf, PathBuf)>,
    },
    /// The node's own directory, which is locked.
    Disk(DataDir),
}

/// Reads a whole backup as a restore would, and changes nothing. `secrets` are the cluster's. Returns what it holds, for people.
///
/// # Errors
/// [`SoleMemberError`]: a restore from this file would fail for the same reason.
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
    /// Prepares node `id`, which must have no data, to go on from a backup. `secrets` has the cluster's secrets: the node gets a copy if it
    /// has none of its own.
    ///
    /// # Errors
    /// [`SoleMemberError`].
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

    /// Prepares node `id`, which must not run, to go on from its disk.
    ///
    /// # Errors
    /// [`SoleMemberError`]; [`DataDirError::AlreadyRunning`].
    pub async fn of_disk(id: NodeId, config: &ClusterConfig) -> Result<SoleMember, NodeError> {
        let path = config.node_directory(id);
        let Some(directory) = DataDir::open_existing(&path, id)? else {
            return Err(SoleMemberError::NothingThere { path }.into());
        };
        let member = directory.member();
        let replica = Replica::of_stopped(member, &directory.raft()).await.map_err(|error| match error {
            // The usual advice of this error is for a cluster that still runs.
            RaftError::Corrupt { path, error, .. } => SoleMemberError::Damaged { path, what: error }.into(),
            error => NodeError::Raft(error),
        })?;
        let Some(cluster) = replica.cluster_id() else { return Err(SoleMemberError::NeverBegun { path }.into()) };
        let place = place_of(id, config, &replica.members)?;
        Ok(SoleMember { node: id, place, path, cluster, replica, from: Origin::Disk(directory) })
    }

    /// Refuses if other nodes on this machine have newer data of the cluster, or are enough to go on with a majority.
    ///
    /// # Errors
    /// [`SoleMemberError`]; their directories cannot be listed.
    pub async fn check_neighbours(&self, config: &ClusterConfig) -> Result<(), NodeError> {
        let neighbours = self.neighbours(config).await?;
        match &self.from {
            Origin::Backup { .. } => self.check_for_backup(neighbours)?,
            Origin::Disk(own) => self.check_for_disk(own.member(), own.old_copy()?.is_none(), neighbours)?,
        }
        Ok(())
    }

    /// The other nodes on this machine that have data of the cluster, unless it is damaged or an older copy.
    async fn neighbours(&self, config: &ClusterConfig) -> Result<Vec<(MemberId, Replica)>, NodeError> {
        let mut neighbours = Vec::new();
        let unreadable = |source| SoleMemberError::Unreadable { path: config.data.clone(), source };
        for (id, path) in config.node_directories().map_err(unreadable)?.into_iter().filter(|(id, _)| *id != self.node)
        {
            let directory = match DataDir::open_existing(&path, id) {
                Ok(Some(directory)) => directory,
                // This member runs. It did not answer a moment ago, but may do so in the next.
                Err(DataDirError::AlreadyRunning { pid, .. })
                    if DataDir::member_at(&path, id).is_some_and(|member| self.former().contains_key(&member)) =>
                {
                    let nodes = format!("node {id} runs here as process {pid}");
                    return Err(SoleMemberError::Lives { nodes }.into());
                }
                // Data in a newer format may also be newer than ours.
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

    /// Refuses the backup if a neighbour's data is not older.
    fn check_for_backup(&self, mut neighbours: Vec<(MemberId, Replica)>) -> Result<(), SoleMemberError> {
        // Positions can only be compared if the backup knows the member. The log of any other member may have diverged, so its data counts
        // as newer.
        let is_known = |member: &MemberId| {
            self.former().contains_key(member) || self.replica.state().removed().any(|gone| gone == *member)
        };
        neighbours.retain(|(member, replica)| !is_known(member) || replica.position >= self.replica.position);
        match neighbours.is_empty() {
            true => Ok(()),
            false => Err(SoleMemberError::NewerThanBackup { nodes: nodes_of(&neighbours) }),
        }
    }

    /// Refuses a disk if the cluster can still go on with a majority, or if a neighbour knows more. `is_whole` is false if the disk has an
    /// older copy of the node's data.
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

    /// The members that the cluster had, and where they were found.
    pub fn former(&self) -> &BTreeMap<MemberId, Place> {
        &self.replica.members
    }

    /// Says for the operator with which node and data the cluster would go on.
    ///
    /// # Errors
    /// A file cannot be read.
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

    /// Makes the data directory with which the node starts as the only member. An earlier directory stays under another name, which is
    /// returned.
    ///
    /// # Errors
    /// [`DataDirError`], [`RaftError`]: an earlier directory is as it was.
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

/// Reads a backup from a file, or from standard input if the path is `-`. Reads no more than a backup may have, whatever the file is.
fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let input: Box<dyn Read> = if path == Path::new("-") { Box::new(io::stdin()) } else { Box::new(File::open(path)?) };
    input.take(BACKUP_LIMIT_BYTES as u64 + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Refuses secrets that lack one of the keys. A key that was retired since is not missed: the secrets still list its id.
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

/// Whether the directory has data of a node. An empty directory counts as none.
fn has_data(path: &Path, id: NodeId) -> Result<bool, DataDirError> {
    let is_empty = fs::read_dir(path).is_ok_and(|mut entries| entries.next().is_none());
    Ok(!is_empty && DataDir::open_existing(path, id)?.is_some())
}

/// The addresses at which others will find the node: the configured ones, or else those that it had before. If the configuration names no
/// nodes, the earlier addresses come first.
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
