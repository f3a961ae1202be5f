//! The `--keys` flag and the default location of the keystore.

use std::path::PathBuf;

use image_cloud_base::platform::console::HAS_POSIX_SHELL;
use image_cloud_client::keystore::KeyStore;

use crate::support::exit_codes::{CliExitCode, CommandError};

const DEFAULT_DIRECTORY: &str =
    if HAS_POSIX_SHELL { "~/.local/share/image-cloud" } else { r"%LOCALAPPDATA%\image-cloud" };

/// The location of the key store.
#[derive(Clone, Debug, clap::Args)]
pub struct KeyStorePathArguments {
    #[arg(long, env = "CLOUD_KEYS", value_name = "DIR", help_heading = "Keys")]
    #[arg(help = format!("Key directory [default: $XDG_DATA_HOME/image-cloud, or {DEFAULT_DIRECTORY}]"))]
    pub keys: Option<PathBuf>,
}

impl KeyStorePathArguments {
    pub fn open(&self) -> Result<KeyStore, CommandError> {
        Ok(KeyStore::open(&self.directory()?)?)
    }

    pub fn directory(&self) -> Result<PathBuf, CommandError> {
        let directory = self.keys.clone().or_else(KeyStore::default_directory);
        directory.ok_or_else(|| {
            CommandError::new(CliExitCode::Usage, "cannot determine the key directory; hint: specify it with --keys")
        })
    }
}
