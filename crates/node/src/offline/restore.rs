//! Disaster recovery with `cloud-node restore` and `cloud-node rescue`, which restart a cluster as a single node from a
//! backup or from that node's disk.
//!
//! The node gets a new incarnation and all other members are marked as removed. If an old disk comes back, its node is
//! notified of its removal and cannot rejoin. The new data directory is built in a staging location and renamed into
//! place when complete. The cluster keeps its ID, because its images are encrypted under that ID. The caller must first
//! ensure that the cluster is not running anywhere else.
//!
//! An *incarnation* identifies one data directory of a node. A *replica* is one copy of the replicated state (the
//! ledger). A node's data is *stale* if it lacks log entries that the node once acknowledged.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use image_cloud_base::config::secrets::{self, CLUSTER_KEY_FILE, ClusterKeyBytes, read_cluster_keys};
use image_cloud_base::config::{ClusterConfig, ConfiguredNode};
use image_cloud_base::terminal::one_line;
use image_cloud_base::time::{format_local, unix_millis};
use image_cloud_protocol::backup::BackupMetadata;
use image_cloud_protocol::id::{ClusterId, KeyId, MemberId, NodeId};
use image_cloud_protocol::membership::{MemberAddresses, majority};
use image_cloud_protocol::units::format;

use super::backup_file::BackupFile;
use super::error::NodeError;
use super::restore_error::DisasterRecoveryError;
use super::restore_images::{BackupImageReport, BackupImages, ImageRestoreOptions};
use crate::data_dir::{DataDir, DataDirError, describe_process};
use crate::raft::{ExportedState, RaftError};

/// How many characters of the cluster ID the operator is shown.
const SHORT_CLUSTER_ID_LENGTH: usize = 12;

/// A validated plan for restarting a cluster as a single node.
#[derive(Debug)]
pub struct DisasterRecoveryPlan {
    node: NodeId,
    /// The node's advertised addresses.
    addresses: MemberAddresses,
    path: PathBuf,
    cluster: ClusterId,
    replica: ExportedState,
    source: DisasterRecoverySource,
    /// The backup's images, until they are restored.
    images: Option<BackupImages>,
}

#[derive(Debug)]
enum DisasterRecoverySource {
    Backup {
        created_unix_ms: u64,
        /// Source and destination of the secrets to copy, or `None` if the node's own are left unchanged.
        secrets: Option<(PathBuf, PathBuf)>,
    },
    /// The node's existing data directory, with its lock held.
    Disk(DataDir),
}

/// Another node of the cluster whose data is on this machine.
struct LocalPeer {
    member: MemberId,
    replica: ExportedState,
}

/// Verifies a backup and its images against the cluster's `secrets` without changing anything. Returns a human-readable
/// summary of the state, and where the images that it references are.
///
/// # Errors
/// Returns the [`DisasterRecoveryError`] that a restore from this file would fail with.
pub fn check_backup(
    file: &Path,
    config: &ClusterConfig,
    secrets: &Path,
    options: &ImageRestoreOptions<'_>,
) -> Result<(String, BackupImageReport), NodeError> {
    let (metadata, replica, images) = open_backup(file, config)?;
    check_keys(&metadata.keys, secrets)?;
    let report = images.verify(options)?;
    let nodes: Vec<String> = replica.members.keys().map(|member| member.node.to_string()).collect();
    let has_all_images = report.in_directory == 0 && report.missing == 0;
    let verdict = if report.damage.is_some() {
        "has an intact ledger"
    } else if has_all_images {
        "is intact"
    } else {
        "is intact, but lacks images"
    };
    let summary = format!(
        "{} {verdict}: {}, created {} on a cluster with nodes {}.\nThe keys in {} can decrypt its images.\n",
        one_line(file.display()),
        metadata.amount.summary(),
        format_local(metadata.made_unix_ms),
        nodes.join(", "),
        one_line(secrets.display())
    );
    Ok((summary, report))
}

/// Copies the images of a backup to this machine's blob directory, and leaves the nodes' data unchanged. The nodes may
/// be running.
///
/// # Errors
/// Returns [`DisasterRecoveryError`] if the backup has no images, is damaged, or cannot be written.
pub fn restore_images_only(
    file: &Path,
    config: &ClusterConfig,
    options: &ImageRestoreOptions<'_>,
) -> Result<BackupImageReport, NodeError> {
    let (.., images) = open_backup(file, config)?;
    if !images.reader.has_blobs() {
        return Err(DisasterRecoveryError::NoImages { path: file.to_owned() }.into());
    }
    images.restore(options)
}

fn open_backup(
    file: &Path,
    config: &ClusterConfig,
) -> Result<(BackupMetadata, ExportedState, BackupImages), NodeError> {
    let BackupFile { metadata, state: replica, blobs: reader } = BackupFile::open(file)?;
    let images = BackupImages {
        reader,
        root: config.blob_directory(),
        bucket: config.blob_bucket()?,
        cluster: metadata.cluster,
    };
    Ok((metadata, replica, images))
}

impl DisasterRecoveryPlan {
    /// Plans a restore of node `id`, which must have no data, from a backup. The cluster's `secrets` are copied to the
    /// node if it has none.
    pub fn from_backup(
        file: &Path,
        id: NodeId,
        config: &ClusterConfig,
        secrets: &Path,
    ) -> Result<DisasterRecoveryPlan, NodeError> {
        let (metadata, replica, images) = open_backup(file, config)?;
        check_keys(&metadata.keys, secrets)?;

        let local_secrets = config.secrets_directory();
        // Local secrets that share a key with `secrets` belong to the same cluster, so the two are merged. Unrelated
        // local secrets are left unchanged, so they must already contain the backup's keys.
        let has_local_secrets = local_secrets.join(CLUSTER_KEY_FILE).exists();
        let has_unrelated_secrets = has_local_secrets && known_keys(secrets)?.is_disjoint(&known_keys(&local_secrets)?);
        if has_unrelated_secrets {
            check_unrelated_secrets(&metadata.keys, &local_secrets)?;
        }

        let path = config.node_directory(id);
        if DataDir::open_existing(&path, id)?.is_some() {
            return Err(DisasterRecoveryError::HasData { path, id }.into());
        }
        let addresses = resolve_addresses(id, config, &replica.members)?;
        let secrets_to_copy = if has_unrelated_secrets { None } else { Some((secrets.to_owned(), local_secrets)) };
        let source =
            DisasterRecoverySource::Backup { created_unix_ms: metadata.made_unix_ms, secrets: secrets_to_copy };
        Ok(DisasterRecoveryPlan {
            node: id,
            addresses,
            path,
            cluster: metadata.cluster,
            replica,
            source,
            images: Some(images),
        })
    }

    /// Plans a rescue of node `id` from its own disk.
    ///
    /// # Errors
    /// Returns [`DataDirError::AlreadyRunning`] if the node is running, or [`DisasterRecoveryError`].
    pub async fn from_disk(id: NodeId, config: &ClusterConfig) -> Result<DisasterRecoveryPlan, NodeError> {
        let path = config.node_directory(id);
        let Some(directory) = DataDir::open_existing(&path, id)? else {
            return Err(DisasterRecoveryError::NothingThere { path }.into());
        };
        let member = directory.member();
        let replica = ExportedState::load_offline(member, &directory.raft()).await.map_err(|error| match error {
            // This error's usual hint assumes that the cluster is still running.
            RaftError::Corrupt { path, error, .. } => DisasterRecoveryError::Damaged { path, what: error }.into(),
            error => NodeError::Raft(error),
        })?;
        let Some(cluster) = replica.cluster_id() else { return Err(DisasterRecoveryError::NeverBegun { path }.into()) };
        let addresses = resolve_addresses(id, config, &replica.members)?;
        Ok(DisasterRecoveryPlan {
            node: id,
            addresses,
            path,
            cluster,
            replica,
            source: DisasterRecoverySource::Disk(directory),
            images: None,
        })
    }

    /// Checks that the other nodes on this machine neither have newer data nor form a majority.
    ///
    /// # Errors
    /// Returns [`DisasterRecoveryError`] if a check fails or their directories cannot be listed.
    pub async fn check_local_peers(&self, config: &ClusterConfig) -> Result<(), NodeError> {
        let peers = self.load_local_peers(config).await?;
        match &self.source {
            DisasterRecoverySource::Backup { .. } => self.check_backup_is_newest(peers)?,
            DisasterRecoverySource::Disk(directory) => {
                let is_stale = directory.stale_data()?.is_some();
                self.check_rescue_is_safe(directory.member(), is_stale, peers)?;
            }
        }
        Ok(())
    }

    /// Loads the state of the cluster's other nodes on this machine, skipping corrupt and stale ones.
    async fn load_local_peers(&self, config: &ClusterConfig) -> Result<Vec<LocalPeer>, NodeError> {
        let mut peers = Vec::new();
        let read_error = |source| DisasterRecoveryError::Unreadable { path: config.data.clone(), source };
        for (id, path) in config.node_directories().map_err(read_error)? {
            if id == self.node {
                continue;
            }
            let directory = match DataDir::open_existing(&path, id) {
                Ok(Some(directory)) => directory,
                // This member is running. The caller's check for a running cluster missed it, but it could start
                // responding at any moment.
                Err(DataDirError::AlreadyRunning { pid, .. }) if self.belongs_to_former_member(&path, id) => {
                    let nodes = format!("node {id} is running on this machine as {}", describe_process(&pid));
                    return Err(DisasterRecoveryError::Lives { nodes }.into());
                }
                // This binary cannot read the data, which may be more recent, so it is not safe to skip.
                Err(error @ DataDirError::FormatTooNew { .. }) => return Err(error.into()),
                // Skip directories without usable data of this cluster.
                _ => continue,
            };
            let member = directory.member();
            let is_data_usable = matches!(directory.stale_data(), Ok(None));
            let Ok(replica) = ExportedState::load_offline(member, &directory.raft()).await else { continue };
            if is_data_usable && replica.cluster_id() == Some(self.cluster) {
                peers.push(LocalPeer { member, replica });
            }
        }
        Ok(peers)
    }

    fn belongs_to_former_member(&self, directory: &Path, id: NodeId) -> bool {
        DataDir::member_at(directory, id).is_some_and(|member| self.former_members().contains_key(&member))
    }

    /// Rejects the backup if a local node's data is at least as recent.
    fn check_backup_is_newest(&self, mut peers: Vec<LocalPeer>) -> Result<(), DisasterRecoveryError> {
        peers.retain(|peer| self.may_supersede_backup(peer));
        if !peers.is_empty() {
            return Err(DisasterRecoveryError::NewerThanBackup { nodes: format_node_ids(&peers) });
        }
        Ok(())
    }

    fn may_supersede_backup(&self, peer: &LocalPeer) -> bool {
        let is_known_to_backup =
            self.former_members().contains_key(&peer.member) || has_removed(&self.replica, peer.member);
        if !is_known_to_backup {
            // This member's log may have diverged, so the positions are not comparable. Treat its data as newer.
            return true;
        }
        peer.replica.position >= self.replica.position
    }

    /// Rejects a rescue if a majority is still available or a local node has a more recent log.
    fn check_rescue_is_safe(
        &self,
        own_member: MemberId,
        is_own_data_stale: bool,
        mut peers: Vec<LocalPeer>,
    ) -> Result<(), DisasterRecoveryError> {
        let id = self.node;
        let voters = &self.replica.voters;
        // A peer that has removed this member already continues the cluster without it.
        if let Some(successor) = peers.iter().find(|peer| has_removed(&peer.replica, own_member)) {
            return Err(DisasterRecoveryError::WentOn { heir: successor.member.node, id });
        }
        // The only voter can simply be started.
        if *voters == BTreeSet::from([own_member]) {
            return Err(DisasterRecoveryError::IsAlone { id });
        }

        peers.retain(|peer| voters.contains(&peer.member));
        let mut available_voters = peers.len();
        if !is_own_data_stale && voters.contains(&own_member) {
            available_voters += 1;
        }
        if available_voters >= majority(voters.len()) {
            return Err(DisasterRecoveryError::MajorityIsHere { nodes: format_node_ids(&peers), id });
        }

        if let Some(newest) = peers.iter().max_by_key(|peer| peer.replica.position)
            && newest.replica.position > self.replica.position
        {
            let position = newest.replica.position;
            return Err(DisasterRecoveryError::NewerHere { newer: newest.member.node, position, id });
        }
        Ok(())
    }

    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Returns the cluster's previous members and their addresses.
    pub fn former_members(&self) -> &BTreeMap<MemberId, MemberAddresses> {
        &self.replica.members
    }

    /// Describes the node and data that the cluster would be recovered from, for the operator.
    ///
    /// # Errors
    /// Fails if a file cannot be read.
    pub fn describe(&self) -> Result<String, NodeError> {
        let node = self.node;
        let ledger = self.replica.ledger();
        let cluster = &self.cluster.to_string()[..SHORT_CLUSTER_ID_LENGTH];
        let contents = ledger.record_counts().summary();
        let origin = match &self.source {
            DisasterRecoverySource::Backup { created_unix_ms, .. } => {
                format!("from the backup taken {}", format_local(*created_unix_ms))
            }
            DisasterRecoverySource::Disk(directory) => {
                let stale_note = if directory.stale_data()?.is_some() { " (stale data)" } else { "" };
                let path = self.path.display();
                let position = self.replica.position;
                let date = format_local(ledger.date().0);
                format!("from {path}{stale_note}, with the log ending at {position} on {date}")
            }
        };
        Ok(format!("cluster {cluster} is restored as a single-member cluster (node {node}) {origin}: {contents}"))
    }

    /// Copies the backup's images to the blob directory, which [`execute`](Self::execute) otherwise does with the
    /// default options. Returns `None` for a rescue, or if the images are already restored.
    ///
    /// # Errors
    /// Returns [`DisasterRecoveryError`] if the images are damaged or cannot be written.
    pub fn restore_images(
        &mut self,
        options: &ImageRestoreOptions<'_>,
    ) -> Result<Option<BackupImageReport>, NodeError> {
        let Some(images) = self.images.take() else { return Ok(None) };
        Ok(Some(images.restore(options)?))
    }

    /// Creates the data directory from which the node starts as the only member. An existing directory is preserved
    /// under a new name, which is returned.
    ///
    /// # Errors
    /// Returns [`DataDirError`] or [`RaftError`], leaving any existing directory unchanged.
    pub async fn execute(mut self) -> Result<Option<PathBuf>, NodeError> {
        self.restore_images(&ImageRestoreOptions::default())?;
        if let DisasterRecoverySource::Backup { secrets: Some((backup_secrets, destination)), .. } = &self.source {
            secrets::restore_backup(backup_secrets, destination)?;
        }

        let extension = match &self.source {
            DisasterRecoverySource::Backup { .. } => "new".to_owned(),
            // The new directory is built under the name that will preserve the old one. The two then swap names.
            DisasterRecoverySource::Disk(old) => format!("old-{}", old.member().incarnation),
        };
        let staging = DataDir::create_beside(&self.path, &extension, self.node)?;
        let addresses = MemberAddresses { since_unix_ms: Some(unix_millis()), ..self.addresses };
        staging.set_cluster_version(self.replica.state().cluster_version())?;
        self.replica.restore_as_sole_member(staging.member(), addresses, &staging.raft()).await?;

        match &self.source {
            DisasterRecoverySource::Backup { .. } => {
                staging.rename(&self.path)?;
                Ok(None)
            }
            DisasterRecoverySource::Disk(old) => {
                staging.swap_names(old)?;
                // The staging path now holds the old data.
                Ok(Some(staging.path().to_owned()))
            }
        }
    }
}

/// Whether `replica` records that `member` was removed from the cluster.
fn has_removed(replica: &ExportedState, member: MemberId) -> bool {
    replica.state().removed().any(|removed| removed == member)
}

/// Returns e.g. `node 1` or `nodes 1 and 2`.
fn format_node_ids(peers: &[LocalPeer]) -> String {
    let noun = if peers.len() == 1 { "node" } else { "nodes" };
    format!("{noun} {}", format::format_list(peers.iter().map(|peer| peer.member.node)))
}

/// Checks that the secrets contain every required key. Keys retired since the backup are accepted, because the secrets
/// still list their IDs.
fn check_keys(required: &[KeyId], secrets: &Path) -> Result<(), NodeError> {
    let known = known_keys(secrets)?;
    match required.iter().find(|key| !known.contains(key)) {
        None => Ok(()),
        Some(key) => Err(DisasterRecoveryError::MissingKey { path: secrets.to_owned(), key: *key }.into()),
    }
}

/// Like [`check_keys`], but a missing key is blamed on outdated or foreign secrets.
fn check_unrelated_secrets(required: &[KeyId], secrets: &Path) -> Result<(), NodeError> {
    check_keys(required, secrets).map_err(|error| match error {
        NodeError::SoleMember(DisasterRecoveryError::MissingKey { path, key }) => {
            DisasterRecoveryError::ForeignSecrets { path, key }.into()
        }
        error => error,
    })
}

fn known_keys(secrets: &Path) -> Result<BTreeSet<KeyId>, NodeError> {
    let file = secrets.join(CLUSTER_KEY_FILE);
    if !file.exists() {
        return Ok(BTreeSet::new());
    }
    let keys = read_cluster_keys(&file)?;
    Ok(keys.old.iter().chain([&keys.current]).map(ClusterKeyBytes::id).chain(keys.retired).collect())
}

/// Chooses the node's advertised addresses. A former member keeps its previous addresses, unless the configuration
/// explicitly lists usable ones. Any other node needs configured addresses.
fn resolve_addresses(
    id: NodeId,
    config: &ClusterConfig,
    members: &BTreeMap<MemberId, MemberAddresses>,
) -> Result<MemberAddresses, NodeError> {
    let configured = config.node(id).map(ConfiguredNode::addresses);
    let previous = members.iter().find(|(member, _)| member.node == id).map(|(_, addresses)| addresses.clone());
    let usable_configured = match configured {
        Ok(addresses) if addresses.http.is_unspecified() => {
            Err(NodeError::UnspecifiedAddress { address: addresses.http })
        }
        Ok(addresses) => Ok(addresses),
        Err(error) => Err(NodeError::Config(error)),
    };
    let Some(previous) = previous else { return usable_configured };
    if config.has_explicit_nodes() && usable_configured.is_ok() { usable_configured } else { Ok(previous) }
}

#[cfg(test)]
mod tests;
