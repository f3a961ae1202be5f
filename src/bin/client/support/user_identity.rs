//! Arguments that select the current user and load that user's local keys for the target cluster.

use std::path::PathBuf;

use image_cloud_base::config::secrets::{Passphrase, SecretsError, read_secret};
use image_cloud_base::time::unix_millis;
use image_cloud_client::Cluster;
use image_cloud_client::keystore::{KeyStore, UserIdentity};
use image_cloud_protocol::id::ClusterId;
use image_cloud_protocol::sharing_api::ClusterIdentityResponse;
use image_cloud_protocol::user::MAX_SIGNATURE_SKEW_MS;
use image_cloud_sharing::{UserSession, load_identity};

use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::{CliExitCode, CommandError};
use crate::support::keystore::KeyStorePathArguments;
use crate::support::report::warn;

/// The clock skew that triggers a warning: half of what the nodes accept.
const CLOCK_SKEW_WARNING_MS: u64 = MAX_SIGNATURE_SKEW_MS / 2;

/// The key store and the source of its passphrase.
#[derive(Clone, Debug, clap::Args)]
pub struct KeyUnlockArguments {
    #[command(flatten)]
    pub store: KeyStorePathArguments,
    /// Read the key passphrase from this file (readable only by you) instead of prompting
    #[arg(long, value_name = "FILE", help_heading = "Keys")]
    pub passphrase_file: Option<PathBuf>,
}

/// The user that a command runs as.
#[derive(Clone, Debug, clap::Args)]
pub struct UserIdentityArguments {
    /// User to act as [default: the only user with local keys for this cluster]
    #[arg(long, value_name = "NAME")]
    pub user: Option<String>,
    #[command(flatten)]
    pub keys: KeyUnlockArguments,
}

impl KeyUnlockArguments {
    pub fn store(&self) -> Result<KeyStore, CommandError> {
        self.store.open()
    }

    /// Reads the passphrase for `name` from the passphrase file, or prompts for it.
    pub fn passphrase(&self, name: &str) -> Result<Passphrase, SecretsError> {
        if let Some(path) = &self.passphrase_file {
            return read_secret(path).map(Passphrase);
        }
        let input = rpassword::prompt_password(format!("Passphrase for {name}'s keys: "));
        input.map(Passphrase).map_err(|_| SecretsError::NeedsPassphrase { name: name.to_owned() })
    }

    /// Reads a passphrase for new keys, with confirmation when prompting.
    pub fn new_passphrase(&self, name: &str) -> Result<Passphrase, CommandError> {
        let passphrase = self.passphrase(name)?;
        if passphrase.0.is_empty() {
            return Err(CommandError::new(
                CliExitCode::Usage,
                "the passphrase is empty; hint: enter a passphrase, or omit --passphrase",
            ));
        }
        if self.passphrase_file.is_none() {
            let confirmation = rpassword::prompt_password("Confirm passphrase: ").map(Passphrase);
            let is_confirmed = confirmation.is_ok_and(|repeated| repeated == passphrase);
            if !is_confirmed {
                return Err(CommandError::new(
                    CliExitCode::Usage,
                    "the passphrases do not match; no changes were made",
                ));
            }
        }
        Ok(passphrase)
    }

    /// Connects to the cluster and opens a session as `user`, or by default as the only user with local keys.
    pub async fn open(
        &self,
        user: Option<&str>,
        target: &ClusterConnectionArguments,
    ) -> Result<UserSession, CommandError> {
        self.open_with(target.open()?, user).await
    }

    /// Like [`KeyUnlockArguments::open`], with an existing cluster client.
    pub async fn open_with(&self, cluster: Cluster, user: Option<&str>) -> Result<UserSession, CommandError> {
        let cluster_identity = fetch_cluster_identity(&cluster).await?;
        let prompt = |name: &str| self.passphrase(name);
        let store = self.store()?;
        let session = UserSession::open(cluster, cluster_identity, &store, user, &prompt).await?;
        // Refresh the saved node addresses, which may have changed. A failure is not fatal.
        if let Err(error) = store.remember_cluster(&session.cluster, &session.about) {
            log::warn!("cannot save the cluster's addresses: {error}");
        }
        Ok(session)
    }
}

impl UserIdentityArguments {
    /// Loads the keys without contacting the cluster.
    pub fn load(&self, cluster: ClusterId) -> Result<UserIdentity, CommandError> {
        let prompt = |name: &str| self.keys.passphrase(name);
        Ok(load_identity(&self.keys.store()?, cluster, self.user.as_deref(), &prompt)?)
    }

    /// Fetches the cluster's identity and opens a session with the user's keys.
    pub async fn open(&self, target: &ClusterConnectionArguments) -> Result<UserSession, CommandError> {
        self.keys.open(self.user.as_deref(), target).await
    }
}

/// Fetches the cluster's identity. Warns about large clock skew, which makes nodes reject signatures.
pub async fn fetch_cluster_identity(cluster: &Cluster) -> Result<ClusterIdentityResponse, CommandError> {
    let cluster_identity = cluster.identity().await?;
    if let Some(warning) = clock_skew_warning(cluster_identity.now.0, unix_millis()) {
        warn(warning);
    }
    Ok(cluster_identity)
}

fn clock_skew_warning(cluster_ms: u64, local_ms: u64) -> Option<String> {
    let skew_ms = cluster_ms.abs_diff(local_ms);
    if skew_ms <= CLOCK_SKEW_WARNING_MS {
        return None;
    }
    Some(format!(
        "the local clock differs from the cluster's by {} s, and signed requests are rejected if the skew \
         exceeds {} s; hint: synchronize the clocks",
        skew_ms / 1000,
        MAX_SIGNATURE_SKEW_MS / 1000
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skew_of_over_a_minute_in_either_direction_is_reported() {
        assert_eq!(clock_skew_warning(500_000, 560_000), None);
        for local_ms in [439_000, 561_000] {
            let warning = clock_skew_warning(500_000, local_ms).unwrap();
            assert!(warning.contains("by 61 s") && warning.contains("exceeds 120 s"), "{warning}");
        }
    }
}
