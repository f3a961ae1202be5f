//! The `--keys` flag and the default location of the keystore.

use std::path::PathBuf;

use image_cloud_client::keystore::KeyStore;

use crate::support::exit_codes::{CliExitCode, CommandError};

/// The location of the key store.
#[derive(Clone, Debug, clap::Args)]
pub struct KeyStorePathArguments {
    /// Key directory [default: $XDG_DATA_HOME/image-cloud, or ~/.local/share/image-cloud]
    #[arg(long, env = "CLOUD_KEYS", value_name = "DIR", help_heading = "Keys")]
    pub keys: Option<PathBuf>,
}

impl KeyStorePathArguments {
    pub fn open(&self) -> Result<KeyStore, CommandError> {
        Ok(KeyStore::open(&self.directory()?)?)
    }

    pub fn directory(&self) -> Result<PathBuf, CommandError> {
        let env_path = |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
        let xdg_data_home = || env_path("XDG_DATA_HOME").filter(|path| path.is_absolute());
        let data_home = || xdg_data_home().or_else(|| Some(env_path("HOME")?.join(".local/share")));
        let directory = self.keys.clone().or_else(|| Some(data_home()?.join("image-cloud")));
        directory.ok_or_else(|| {
            CommandError::new(CliExitCode::Usage, "cannot determine the key directory; hint: specify it with --keys")
        })
    }
}
