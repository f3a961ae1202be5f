//! The user who runs a command: finds the user's keys on this machine, for the cluster that is called.

use std::path::PathBuf;
use std::time::Duration;

use image_cloud_base::config::secrets::{Passphrase, SecretsError, read_secret};
use image_cloud_base::id::ClusterId;
use image_cloud_base::protocol::sharing::ClusterIdentity;
use image_cloud_base::protocol::user::SIGNED_WITHIN_MS;
use image_cloud_base::time::unix_millis;
use image_cloud_client::Cluster;
use image_cloud_client::keystore::{Identity, KeyStore};
use image_cloud_client::sharing::{Person, keys_of};

use crate::support::exit::{CommandError, Exit};
use crate::support::keystore::StoreArguments;
use crate::support::target::TargetArguments;

/// Warn if this machine's clock is off by more than this, in milliseconds: half of what the nodes accept.
const CLOCK_WARNING_MS: u64 = SIGNED_WITHIN_MS / 2;

/// Where keys are, and what they lie under.
#[derive(Clone, Debug, clap::Args)]
pub struct KeyArguments {
    #[command(flatten)]
    pub store: StoreArguments,
    /// Read the passphrase of the keys from this file (mode 0600) instead of the terminal
    #[arg(long, value_name = "FILE", help_heading = "Keys")]
    pub passphrase_file: Option<PathBuf>,
}

/// Who acts.
#[derive(Clone, Debug, clap::Args)]
pub struct UserArguments {
    /// Whose keys are used [default: the only ones on this machine for this cluster]
    #[arg(long, value_name = "NAME")]
    pub user: Option<String>,
    #[command(flatten)]
    pub keys: KeyArguments,
}

impl KeyArguments {
    pub fn store(&self) -> Result<KeyStore, CommandError> {
        self.store.open()
    }

    /// Returns the passphrase of `name`'s keys: from the file, else typed at the terminal.
    pub fn passphrase(&self, name: &str) -> Result<Passphrase, SecretsError> {
        if let Some(path) = &self.passphrase_file {
            return read_secret(path).map(Passphrase);
        }
        let typed = rpassword::prompt_password(format!("Passphrase of {name}'s keys: "));
        typed.map(Passphrase).map_err(|_| SecretsError::NeedsPassphrase { name: name.to_owned() })
    }

    /// Returns a passphrase for new keys. At a terminal it must be typed twice.
    pub fn new_passphrase(&self, name: &str) -> Result<Passphrase, CommandError> {
        let passphrase = self.passphrase(name)?;
        if passphrase.0.is_empty() {
            return Err(CommandError::new(Exit::Usage, "an empty passphrase protects nothing; leave out --passphrase"));
        }
        if self.passphrase_file.is_none() {
            let again = rpassword::prompt_password("The same once more: ").map(Passphrase);
            if again.ok().as_ref() != Some(&passphrase) {
                return Err(CommandError::new(Exit::Usage, "the two passphrases differ; nothing was done"));
            }
        }
        Ok(passphrase)
    }

    pub async fn open(
        &self,
        user: Option<&str>,
        target: &TargetArguments,
        deadline: Option<Duration>,
    ) -> Result<Person, CommandError> {
        self.of(target.open(deadline)?, user).await
    }

    /// Like [`KeyArguments::open`], for a cluster that is open already.
    pub async fn of(&self, cluster: Cluster, user: Option<&str>) -> Result<Person, CommandError> {
        let about = identity_of(&cluster).await?;
        let ask = |name: &str| self.passphrase(name);
        let store = self.store()?;
        let person = Person::open(cluster, about, &store, user, &ask).await?;
        // The cluster may have other nodes than last time. If that cannot be kept, the command works all the same.
        if let Err(error) = store.remember(&person.cluster, &person.about) {
            log::warn!("the addresses of the cluster are not kept: {error}");
        }
        Ok(person)
    }
}

impl UserArguments {
    /// Loads the keys without a call to the cluster.
    pub fn load(&self, cluster: ClusterId) -> Result<Identity, CommandError> {
        let ask = |name: &str| self.keys.passphrase(name);
        Ok(keys_of(&self.keys.store()?, cluster, self.user.as_deref(), &ask)?)
    }

    /// Asks the cluster for its identity, and opens the user's keys for it.
    pub async fn open(&self, target: &TargetArguments, deadline: Option<Duration>) -> Result<Person, CommandError> {
        self.keys.open(self.user.as_deref(), target, deadline).await
    }
}

/// Asks the cluster for its identity. Warns if the two clocks differ much: nodes reject signatures whose time is far off.
pub async fn identity_of(cluster: &Cluster) -> Result<ClusterIdentity, CommandError> {
    let about = cluster.identity().await?;
    let off_ms = about.now.0.abs_diff(unix_millis());
    if off_ms > CLOCK_WARNING_MS {
        eprintln!(
            "warning: this clock differs by {} s from the cluster's; signatures are believed within {} s",
            off_ms / 1000,
            SIGNED_WITHIN_MS / 1000
        );
    }
    Ok(about)
}
