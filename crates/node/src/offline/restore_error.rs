//! Errors from restoring a backup or rescuing a node's disk.

use std::io;
use std::path::PathBuf;

use image_cloud_protocol::backup::BackupError;
use image_cloud_protocol::id::{KeyId, LogPosition, NodeId};
use thiserror::Error;

/// A restore or rescue that was rejected without changing any node's data.
#[derive(Debug, Error)]
pub enum DisasterRecoveryError {
    #[error("cannot read {path}: {source}; hint: pass a backup created by `client backup`")]
    Unreadable { path: PathBuf, source: io::Error },
    #[error("cannot restore {path}: {why}")]
    NoBackup { path: PathBuf, why: BackupError },
    #[error(
        "{path} is missing cluster key {key}, which is required to decrypt this backup's images; hint: pass a copy \
         of the cluster's secrets with --secrets; a server with read-only secrets has newer keys in data/keys-N-CLUSTER"
    )]
    MissingKey { path: PathBuf, key: KeyId },
    #[error(
        "{path} is missing cluster key {key}, so its secrets are outdated or belong to another cluster; hint: move \
         it aside (keep it, because the images encrypted with its keys need it), or pass an empty directory with --data"
    )]
    ForeignSecrets { path: PathBuf, key: KeyId },
    #[error(
        "this machine has data for {nodes} that is at least as recent as the backup; hint: run `cloud-node up` \
         if a majority of the nodes still have their data, or otherwise `cloud-node rescue NODE` (to use the backup \
         anyway, first delete that data with `cloud-node reset NODE`, which loses all changes since the backup); \
         hint: keep any --data and --config options"
    )]
    NewerThanBackup { nodes: String },
    /// The cluster has continued on node `heir`, which removed node `id`.
    #[error(
        "this cluster has already been recovered on node {heir} without node {id}; hint: start node {heir}, run \
         `cloud-node reset {id}` (keep any --data and --config options) to delete node {id}'s data, including any \
         changes that node {heir} lacks, then start node {id} and run `client members add {id} ADDRESS`"
    )]
    WentOn { heir: NodeId, id: NodeId },
    #[error(
        "this machine also has data for {nodes}, which forms a majority with node {id}; hint: run `cloud-node \
         up` to start them without data loss or, if they can no longer reach each other, move the other directories \
         aside first"
    )]
    MajorityIsHere { nodes: String, id: NodeId },
    #[error("node {id} is already the only member; hint: run `cloud-node up` to start it")]
    IsAlone { id: NodeId },
    #[error(
        "node {newer} has a more recent log than node {id}, ending at {position}; hint: run `cloud-node rescue \
         {newer}`"
    )]
    NewerHere { newer: NodeId, position: LogPosition, id: NodeId },
    #[error(
        "{path} already contains data for node {id}, which may be more recent than the backup; hint: run `cloud-node \
         reset {id}` (keep any --data and --config options) to see what would be lost, and add --yes to delete it"
    )]
    HasData { path: PathBuf, id: NodeId },
    #[error(
        "{path} does not exist; hint: specify a node that still has its data, or pass the data location with --data"
    )]
    NothingThere { path: PathBuf },
    #[error("nothing to rescue: {path} has never belonged to a cluster")]
    NeverBegun { path: PathBuf },
    #[error(
        "{path} is damaged ({what}); hint: rescue another node that still has its data, or restore a backup with \
         `cloud-node restore`"
    )]
    Damaged { path: PathBuf, what: String },
    /// The cluster is still running. Each copy of it would count the limited views of a shared image separately.
    #[error(
        "the cluster is still running ({nodes}), and a second copy would allow every view to be spent twice; hint: \
         if a majority of its nodes can run, start them and replace the rest with `client members replace`. Otherwise \
         stop these nodes and run `cloud-node rescue NODE` on one of them, since its data is more recent than a \
         backup"
    )]
    Lives { nodes: String },
    #[error("confirmation required (planned result: {0}); hint: add --yes to confirm")]
    NotConfirmed(String),
    #[error(
        "{path} is damaged: {what}; hint: use another copy, or pass --skip-damaged to continue with the intact images"
    )]
    ImagesDamaged { path: PathBuf, what: String },
    #[error(
        "cannot write images to {path}: {source}; hint: free up disk space, run the command as the directory's owner, \
         or set `kept` in the configuration to another directory"
    )]
    ImagesUnwritable { path: PathBuf, source: io::Error },
    #[error("{path} does not contain images; hint: pass a backup created without --ledger-only")]
    NoImages { path: PathBuf },
}

impl DisasterRecoveryError {
    /// Returns whether the error is caused by invalid usage rather than by the state of the machines.
    pub(crate) const fn is_usage(&self) -> bool {
        let is_caused_by_machine_state = matches!(
            self,
            DisasterRecoveryError::Lives { .. }
                | DisasterRecoveryError::NewerThanBackup { .. }
                | DisasterRecoveryError::WentOn { .. }
                | DisasterRecoveryError::MajorityIsHere { .. }
                | DisasterRecoveryError::IsAlone { .. }
                | DisasterRecoveryError::NewerHere { .. }
                | DisasterRecoveryError::ImagesUnwritable { .. }
        );
        !self.is_corruption() && !is_caused_by_machine_state
    }

    /// Returns whether the backup or disk is corrupt.
    pub(crate) const fn is_corruption(&self) -> bool {
        matches!(
            self,
            DisasterRecoveryError::NoBackup { why: BackupError::Damaged, .. }
                | DisasterRecoveryError::Damaged { .. }
                | DisasterRecoveryError::ImagesDamaged { .. }
        )
    }
}
