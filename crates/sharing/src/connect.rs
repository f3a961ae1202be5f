//! Opens a user's session with the cluster and the keys that `client` uses without options.

use image_cloud_base::config::secrets::{Passphrase, SecretsError};
use image_cloud_base::task::spawn_blocking;
use image_cloud_client::api::follow_members;
use image_cloud_client::keystore::KeyStore;
use image_cloud_client::selection::ClusterOptions;
use image_cloud_client::{ClientSettings, Cluster};

use crate::limits::configured_limits;
use crate::{SharingError, UserSession};

/// Why [`UserSession::connect`] failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// The environment, the configuration and this computer's records do not identify one cluster.
    #[error("{detail}")]
    NoCluster { detail: String },
    #[error("cannot determine the key directory; hint: set CLOUD_KEYS")]
    NoKeyDirectory,
    /// The cluster is unavailable, or the user's keys are missing or need a passphrase.
    #[error(transparent)]
    Session(#[from] SharingError),
}

impl UserSession {
    /// Opens a session for a user whose keys are on this computer, e.g. after `client register alice`.
    ///
    /// The cluster and the key directory are those that `client` uses in the current directory. `CLOUD_NODES`,
    /// `CLOUD_CONFIG`, `CLOUD_CA` and `CLOUD_KEYS` select others.
    ///
    /// # Errors
    /// Fails if the cluster is unavailable, or if the keys are missing or
    /// [have a passphrase](Self::connect_with_passphrase).
    pub async fn connect(user: &str) -> Result<UserSession, ConnectError> {
        connect(user, None).await
    }

    /// Like [`connect`](Self::connect), for keys that have a passphrase.
    pub async fn connect_with_passphrase(user: &str, passphrase: &Passphrase) -> Result<UserSession, ConnectError> {
        connect(user, Some(passphrase)).await
    }
}

async fn connect(user: &str, passphrase: Option<&Passphrase>) -> Result<UserSession, ConnectError> {
    let options = ClusterOptions::from_env();
    let key_directory = options.keys.clone().ok_or(ConnectError::NoKeyDirectory)?;
    let cluster = open_cluster(options).await?;
    let about = cluster.identity().await.map_err(SharingError::from)?;
    let store = KeyStore::open(&key_directory).map_err(SharingError::from)?;
    let prompt =
        |name: &str| passphrase.cloned().ok_or_else(|| SecretsError::NeedsPassphrase { name: name.to_owned() });
    Ok(UserSession::open(cluster, about, &store, Some(user), &prompt).await?)
}

async fn open_cluster(options: ClusterOptions) -> Result<Cluster, ConnectError> {
    let has_explicit_addresses = options.has_explicit_addresses();
    let selection = match spawn_blocking(move || options.select()).await {
        Ok(Ok(selection)) => selection,
        Ok(Err(error)) => return Err(ConnectError::NoCluster { detail: error.to_string() }),
        Err(error) => std::panic::resume_unwind(error.into_panic()),
    };
    let mut settings = ClientSettings::new(selection.nodes, rand::random());
    settings.credentials = selection.credentials;
    settings.answer_limit = configured_limits(None).max_file_bytes();
    let cluster = Cluster::new(settings).map_err(SharingError::from)?;
    if !has_explicit_addresses {
        follow_members(&cluster);
    }
    Ok(cluster.with_stall_timeout())
}
