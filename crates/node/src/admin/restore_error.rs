//! Errors from restoring a backup or rescuing a node's disk.

use std::io;
use std::path::PathBuf;

use image_cloud_base::id::{KeyId, LogPosition, NodeId};
use image_cloud_base::protocol::backup::BackupError;
use thiserror::Error;

/// A restore or rescue that was rejected without changing anything.
#[derive(Debug, Error)]
pub enum DisasterRecoveryError {
    #[error("cannot read {path}: {source}; name a backup that `client backup` has made")]
    Unreadable { path: PathBuf, source: io::Error },
    #[error("{path} cannot be restored: {why}")]
    NoBackup { path: PathBuf, why: BackupError },
    #[error(
        "{path} lacks the cluster key {key}, without which the locked pictures of this backup would not open: name a copy of its cluster's \
         secrets with --secrets"
    )]
    MissingKey { path: PathBuf, key: KeyId },
    #[error(
        "{path} lacks the cluster key {key}: it has the secrets of another cluster, or old ones. Move it away, or name an empty place with --data"
    )]
    ForeignSecrets { path: PathBuf, key: KeyId },
    #[error(
        "this machine has data of the cluster that is not older than the backup, that of node {nodes}: `cloud-node up` goes on with it if a majority of \
         the nodes has theirs, else `cloud-node rescue NODE`. To go back to the backup, delete it first with `cloud-node reset NODE`"
    )]
    NewerThanBackup { nodes: String },
    #[error(
        "node {heir} has gone on with this cluster, without node {id}: start it, and take node {id} in anew (`cloud-node reset {id} --yes`, start \
         it, `client members add {id} ADDRESS`)"
    )]
    WentOn { heir: NodeId, id: NodeId },
    #[error(
        "the data of node {nodes} is here too, and with that of node {id} it is a majority: `cloud-node up` starts them, and nothing is lost. If \
         they do not find one another any more, move the other directories away first"
    )]
    MajorityIsHere { nodes: String, id: NodeId },
    #[error("node {id} is the only member already: `cloud-node up` starts it")]
    IsAlone { id: NodeId },
    #[error("node {newer} knows more than node {id}, its log ends at {position}: `cloud-node rescue {newer}`")]
    NewerHere { newer: NodeId, position: LogPosition, id: NodeId },
    #[error(
        "{path} has data of node {id} already: `cloud-node reset {id}` says what would be lost without it, and deletes it with --yes"
    )]
    HasData { path: PathBuf, id: NodeId },
    #[error("there is no {path}: name a node that has its data, or where that is with --data")]
    NothingThere { path: PathBuf },
    #[error("{path} has never belonged to a cluster: there is nothing to rescue")]
    NeverBegun { path: PathBuf },
    #[error(
        "{path} is damaged ({what}): rescue another node that has its data, or go on from a backup with `cloud-node restore`"
    )]
    Damaged { path: PathBuf, what: String },
    #[error(
        "the cluster still lives: {nodes}. With two of it, every view could be spent twice. If a majority of its nodes can run, start them, and \
         take in others with `client members replace`. Else stop these nodes first; `cloud-node rescue NODE` goes on from what one of them \
         has on its disk, which is newer than a backup"
    )]
    Lives { nodes: String },
    #[error("{0}; to do so, add --yes")]
    NotConfirmed(String),
}

impl DisasterRecoveryError {
    /// Returns whether the error is caused by invalid usage rather than by the state of the machines.
    pub const fn is_usage(&self) -> bool {
        let is_cluster_state_error = matches!(
            self,
            DisasterRecoveryError::Lives { .. }
                | DisasterRecoveryError::NewerThanBackup { .. }
                | DisasterRecoveryError::WentOn { .. }
                | DisasterRecoveryError::MajorityIsHere { .. }
                | DisasterRecoveryError::IsAlone { .. }
                | DisasterRecoveryError::NewerHere { .. }
        );
        !self.is_corruption() && !is_cluster_state_error
    }

    /// Returns whether the backup or disk is corrupt.
    pub const fn is_corruption(&self) -> bool {
        matches!(
            self,
            DisasterRecoveryError::NoBackup { why: BackupError::Damaged, .. } | DisasterRecoveryError::Damaged { .. }
        )
    }
}
