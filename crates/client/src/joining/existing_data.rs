//! What the data directory holds before `create` or `join`, and how a new node takes its place.

use std::fs;
use std::path::{Path, PathBuf};

use image_cloud_base::config::secrets::{
    CA_CERT_FILE, CLUSTER_KEY_FILE, OLD_KEYS_FILE, SecretDirectory, SecretsError, read_certificates, read_cluster_keys,
    shared_files,
};
use image_cloud_base::config::{ClusterConfig, ConfiguredNode, JoinedNode};
use image_cloud_base::id::MemberId;
use image_cloud_base::protocol::invitation::CertificateFingerprint;
use image_cloud_base::protocol::join::JoinCode;
use image_cloud_base::protocol::membership::MemberStatus;

use super::JoinError;
use crate::node_runner::NodeRunnerError;

type MoveAside<'a> = Box<dyn FnMut() -> Result<(), JoinError> + 'a>;

pub struct ExistingData<'a> {
    members: Vec<MemberId>,
    pub(super) can_move: bool,
    /// Owns the directory's lock. The error says why it could not be taken.
    move_aside: Result<MoveAside<'a>, String>,
}

impl<'a> ExistingData<'a> {
    /// A directory with the data of `members`, which stays locked until `move_aside` is dropped.
    pub fn locked(
        members: Vec<MemberId>,
        can_move: bool,
        move_aside: impl FnMut() -> Result<(), JoinError> + 'a,
    ) -> Self {
        ExistingData { members, can_move, move_aside: Ok(Box::new(move_aside)) }
    }

    /// A directory that is in use or damaged. The command fails with `reason`, unless it finds a usage error first.
    pub fn unavailable(reason: String) -> Self {
        ExistingData { members: Vec::new(), can_move: false, move_aside: Err(reason) }
    }

    pub(super) fn require_lock(&self) -> Result<(), JoinError> {
        self.move_aside.as_ref().map(drop).map_err(|reason| JoinError::Unavailable(reason.clone()))
    }

    /// Fails unless the directory is empty, or its contents can be moved.
    pub(super) fn require_room(&self, config: &ClusterConfig) -> Result<(), JoinError> {
        if let Some(bundle) = &config.secrets {
            return Err(JoinError::Usage(format!(
                "the configuration names the secrets bundle {}; hint: run this command in another directory",
                bundle.display()
            )));
        }
        let nodes =
            config.node_directories().map_err(|source| NodeRunnerError::File { path: config.data.clone(), source })?;
        let is_empty = nodes.is_empty() && !config.secrets_directory().exists();
        if self.can_move || is_empty { self.require_lock() } else { Err(occupied(config)) }
    }

    pub(super) fn belongs_to_any(&self, members: &[MemberStatus]) -> bool {
        members
            .iter()
            .any(|member| self.members.contains(&MemberId { node: member.node, incarnation: member.incarnation }))
    }

    /// Installs the secrets that `fill` writes. The previous contents move only once those are complete.
    pub(super) fn replace(
        &mut self,
        config: &ClusterConfig,
        fill: impl FnOnce(&SecretDirectory) -> Result<(), SecretsError>,
    ) -> Result<(), JoinError> {
        shared_files::create_atomically(&config.secrets_directory(), |directory| {
            fill(directory)?;
            match &mut self.move_aside {
                Ok(move_aside) if self.can_move => move_aside(),
                _ => self.require_lock(),
            }
        })
    }
}

pub(super) fn occupied(config: &ClusterConfig) -> JoinError {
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
    let entries = fs::read_dir(&config.data).into_iter().flatten().flatten();
    let mut numbers: Vec<u32> =
        entries.filter_map(|entry| entry.file_name().to_str()?.strip_prefix("old-")?.parse().ok()).collect();
    numbers.sort_unstable();
    let moved = numbers.into_iter().map(|number| config.data.join(format!("old-{number}")).join("cluster"));
    moved.chain([config.secrets_directory()]).rev().filter(|path| is_same_cluster(path, code))
}

pub(super) fn earlier_nodes(config: &ClusterConfig, code: &JoinCode) -> Vec<ConfiguredNode> {
    let load = |secrets| JoinedNode::load(&ClusterConfig { secrets: Some(secrets), ..config.clone() }).ok()?;
    earlier_secrets(config, code).filter_map(load).map(|joined| joined.current().clone()).collect()
}

/// Starts a new ring with the keys of the earlier nodes, which may be the only copies, and the latest one's retirements.
pub(super) fn copy_earlier_keys(
    config: &ClusterConfig,
    code: &JoinCode,
    new: &SecretDirectory,
) -> Result<(), SecretsError> {
    let names = [CLUSTER_KEY_FILE, OLD_KEYS_FILE];
    // A damaged ring is a reason to start over, and it is preserved.
    let mut intact =
        earlier_secrets(config, code).filter(|path| read_cluster_keys(&path.join(CLUSTER_KEY_FILE)).is_ok());
    intact.try_for_each(|path| shared_files::write(new, &names, &shared_files::read(&path, &names)?))
}
