//! Sets up this computer for a cluster on several computers: `cloud-node create`, `join` and `code`, and `client join`.
//!
//! A node joins in two steps. [`prepare_node`] checks everything that can fail permanently, and then writes the secrets
//! and the node's record together. [`finish_joining`] adds the running node to the membership. The second step does not
//! need the join code, so it can resume whenever the node starts.

mod admission;
mod contact;
mod existing_data;
mod node;
pub mod read_code;

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use image_cloud_base::config::ConfigError;
use image_cloud_base::config::secrets::{ClusterConnectionDetails, SecretsError};
use image_cloud_client::keystore::KeyStore;
use image_cloud_client::selection::{LocalClusterError, SelectedCluster};
use image_cloud_client::{ClientCredentials, ClientError, ClientSettings, Cluster, selection};
use image_cloud_protocol::join::JoinCode;

pub use self::admission::finish_joining;
pub use self::existing_data::ExistingData;
pub use self::node::{NodeLocation, prepare_first_node, prepare_node};

/// The deadline for requests to the cluster of this computer's node.
const REQUEST_DEADLINE: Duration = Duration::from_secs(8);

/// The failure of a command that creates or joins a cluster.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum JoinError {
    #[error(transparent)]
    Local(#[from] LocalClusterError),
    #[error("{}", .0.reason())]
    Client(#[from] ClientError),
    /// The arguments or the data directory do not fit the command.
    #[error("{0}")]
    Usage(String),
    #[error("{0}")]
    Network(String),
    /// The data directory is in use or damaged.
    #[error("{0}")]
    Unavailable(String),
    #[error("cannot read the code from {}: {source}; hint: pass a file that contains it, or paste it at the prompt", .path.display())]
    Input { path: PathBuf, source: io::Error },
}

impl From<SecretsError> for JoinError {
    fn from(error: SecretsError) -> Self {
        JoinError::Local(error.into())
    }
}

impl From<ConfigError> for JoinError {
    fn from(error: ConfigError) -> Self {
        JoinError::Local(error.into())
    }
}

impl JoinError {
    pub fn is_usage_error(&self) -> bool {
        match self {
            JoinError::Usage(_) => true,
            JoinError::Local(error) => error.is_usage_error(),
            _ => false,
        }
    }
}

/// Stores the CA certificate, admin token and addresses of the cluster in `code`, and returns its record.
///
/// # Errors
/// Fails if the cluster is unreachable or rejects the code.
pub async fn join_as_administrator(code: &JoinCode, store: &KeyStore) -> Result<ClusterConnectionDetails, JoinError> {
    let (cluster, _) = contact::contact(code).await?;
    // Redeeming the code without a node returns the secrets for an administrator's client.
    let joining_node = None;
    let response = cluster.redeem(code, joining_node).await?;
    let identity = cluster.identity().await?;
    store.save_admin_files(identity.cluster_id, &response.secrets)?;
    store.remember_cluster(&cluster, &identity)?;
    selection::record_join(store, identity.cluster_id)?;

    // The store records only clusters that use TLS.
    match store.find_cluster(identity.cluster_id)? {
        Some(details) => Ok(details),
        None => {
            Err(JoinError::Network("the cluster has no TLS address; hint: check `http.tls` on its nodes".to_owned()))
        }
    }
}

/// Creates a join code for the cluster whose node is on this computer. It replaces the previous code.
///
/// # Errors
/// Fails if the cluster is unreachable or has no quorum.
pub async fn create_code(selected: &SelectedCluster, ttl: Duration) -> Result<String, JoinError> {
    Ok(connect(selected)?.create_join_code(ttl).await?)
}

/// Revokes the join code of the cluster whose node is on this computer.
///
/// # Errors
/// See [`create_code`].
pub async fn revoke_code(selected: &SelectedCluster) -> Result<(), JoinError> {
    Ok(connect(selected)?.revoke_join_code().await?)
}

/// Creates a client that uses the admin token of this computer's node.
fn connect(selected: &SelectedCluster) -> Result<Cluster, JoinError> {
    // Without explicit paths, the token and the CA come from the node's secrets directory.
    let credentials = ClientCredentials::load(&selected.config, None, None)?;
    if credentials.token.is_none() {
        return Err(JoinError::Usage(format!(
            "{} holds no node; hint: run this command in a node's directory, or start with `cloud-node create`",
            selected.config.data.display()
        )));
    }
    let settings = ClientSettings::new(selected.addresses()?, rand::random());
    Ok(Cluster::new(ClientSettings { credentials, request_deadline: REQUEST_DEADLINE, ..settings })?)
}
