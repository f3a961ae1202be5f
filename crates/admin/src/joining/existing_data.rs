//! What the data directory holds before `create` or `join`, and how a new node takes its place.
//!
//! With `--start-over`, or if no other computer needs them, the previous contents are moved aside, to a numbered
//! subdirectory `old-N`. The nodes whose data has been or will be moved there are this computer's "earlier nodes".

use std::fs;
use std::path::{Path, PathBuf};

use image_cloud_base::config::secrets::{
    CA_CERT_FILE, CLUSTER_KEY_FILE, OLD_KEYS_FILE, SecretDirectory, SecretsError, read_certificates, read_cluster_keys,
    shared_files,
};
use image_cloud_base::config::{ClusterConfig, ConfiguredNode, JoinedNode};
use image_cloud_client::selection::LocalClusterError;
use image_cloud_protocol::id::MemberId;
use image_cloud_protocol::invitation::CertificateFingerprint;
use image_cloud_protocol::join::JoinCode;
use image_cloud_protocol::membership::MemberStatus;

use super::JoinError;

/// A callback that moves the data directory's contents to `old-N`.
type MoveAside<'a> = Box<dyn FnMut() -> Result<(), JoinError> + 'a>;

/// Whether this process has locked the data directory.
enum DirectoryLock<'a> {
    /// The callback owns the lock.
    Held(MoveAside<'a>),
    Unavailable {
        reason: String,
    },
}

/// The contents of the data directory.
pub struct ExistingData<'a> {
    /// The members whose data the directory holds.
    members: Vec<MemberId>,
    pub(super) may_move_aside: bool,
    lock: DirectoryLock<'a>,
}

impl<'a> ExistingData<'a> {
    /// A directory with the data of `members`, which stays locked until `move_aside` is dropped.
    pub fn locked(
        members: Vec<MemberId>,
        may_move_aside: bool,
        move_aside: impl FnMut() -> Result<(), JoinError> + 'a,
    ) -> Self {
        ExistingData { members, may_move_aside, lock: DirectoryLock::Held(Box::new(move_aside)) }
    }

    /// A directory that is in use or damaged. The command fails with `reason`, unless it finds a usage error first.
    pub fn unavailable(reason: String) -> Self {
        ExistingData { members: Vec::new(), may_move_aside: false, lock: DirectoryLock::Unavailable { reason } }
    }

    /// Fails if the directory could not be locked.
    pub(super) fn require_lock(&self) -> Result<(), JoinError> {
        match &self.lock {
            DirectoryLock::Held(_) => Ok(()),
            DirectoryLock::Unavailable { reason } => Err(JoinError::Unavailable(reason.clone())),
        }
    }

    /// Fails unless the directory is empty, or its contents can be moved.
    pub(super) fn require_empty_or_movable(&self, config: &ClusterConfig) -> Result<(), JoinError> {
        if let Some(bundle) = &config.secrets {
            return Err(JoinError::Usage(format!(
                "the configuration names the secrets bundle {}; hint: run this command in another directory",
                bundle.display()
            )));
        }
        let nodes = config
            .node_directories()
            .map_err(|source| LocalClusterError::File { path: config.data.clone(), source })?;
        let is_empty = nodes.is_empty() && !config.secrets_directory().exists();
        if !is_empty && !self.may_move_aside {
            return Err(other_cluster_error(config));
        }
        self.require_lock()
    }

    /// Whether the directory holds the data of one of `members`.
    pub(super) fn belongs_to_any(&self, members: &[MemberStatus]) -> bool {
        members
            .iter()
            .any(|member| self.members.contains(&MemberId { node: member.node, incarnation: member.incarnation }))
    }

    /// Installs a new secrets directory. The previous contents are moved aside only after `write_secrets` succeeds.
    pub(super) fn replace(
        &mut self,
        config: &ClusterConfig,
        write_secrets: impl FnOnce(&SecretDirectory) -> Result<(), SecretsError>,
    ) -> Result<(), JoinError> {
        shared_files::create_atomically(&config.secrets_directory(), |directory| {
            write_secrets(directory)?;
            self.require_lock()?;
            if self.may_move_aside
                && let DirectoryLock::Held(move_aside) = &mut self.lock
            {
                move_aside()?;
            }
            Ok(())
        })
    }
}

/// Returns the error for a data directory that belongs to another cluster.
pub(super) fn other_cluster_error(config: &ClusterConfig) -> JoinError {
    JoinError::Usage(format!(
        "{} belongs to another cluster; hint: stop its nodes and add --start-over, which keeps the old data, or run this \
         command in another directory",
        config.data.display()
    ))
}

/// Whether the secrets in `directory` belong to the cluster of `code`.
pub(super) fn is_same_cluster(directory: &Path, code: &JoinCode) -> bool {
    let authorities = read_certificates(&directory.join(CA_CERT_FILE)).unwrap_or_default();
    authorities.iter().any(|ca| CertificateFingerprint::from_certificate(ca) == code.authority)
}

/// Returns the secrets directories of this computer's earlier nodes of the same cluster, latest first.
fn earlier_secrets(config: &ClusterConfig, code: &JoinCode) -> impl Iterator<Item = PathBuf> {
    // The current secrets count as earlier ones too, because they are about to be moved aside.
    let mut directories = vec![config.secrets_directory()];
    for number in old_directory_numbers(&config.data).into_iter().rev() {
        directories.push(config.data.join(format!("old-{number}")).join("cluster"));
    }
    directories.into_iter().filter(|path| is_same_cluster(path, code))
}

/// Returns the number of each `old-N` entry in the data directory, in ascending order.
fn old_directory_numbers(data: &Path) -> Vec<u32> {
    let Ok(entries) = fs::read_dir(data) else { return Vec::new() };
    let mut numbers = Vec::new();
    for entry in entries.flatten() {
        if let Some(name) = entry.file_name().to_str()
            && let Some(suffix) = name.strip_prefix("old-")
            && let Ok(number) = suffix.parse()
        {
            numbers.push(number);
        }
    }
    numbers.sort_unstable();
    numbers
}

/// Returns the IDs and addresses of the earlier nodes of the same cluster. Skips unreadable records.
pub(super) fn earlier_nodes(config: &ClusterConfig, code: &JoinCode) -> Vec<ConfiguredNode> {
    let mut nodes = Vec::new();
    for secrets in earlier_secrets(config, code) {
        let earlier_config = ClusterConfig { secrets: Some(secrets), ..config.clone() };
        if let Ok(Some(joined)) = JoinedNode::load(&earlier_config) {
            nodes.push(joined.current().clone());
        }
    }
    nodes
}

/// Merges the cluster keys of the earlier nodes into `destination`, because they may be the only copies. The
/// latest of those nodes determines which keys are marked as retired.
pub(super) fn copy_earlier_keys(
    config: &ClusterConfig,
    code: &JoinCode,
    destination: &SecretDirectory,
) -> Result<(), SecretsError> {
    let names = [CLUSTER_KEY_FILE, OLD_KEYS_FILE];
    for path in earlier_secrets(config, code) {
        // Damaged keys may be why the user is starting over, so skip them. Their files are preserved in `old-N`.
        if read_cluster_keys(&path.join(CLUSTER_KEY_FILE)).is_err() {
            continue;
        }
        let contents = shared_files::read(&path, &names)?;
        shared_files::write(destination, &names, &contents)?;
    }
    Ok(())
}
