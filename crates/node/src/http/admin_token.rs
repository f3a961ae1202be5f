//! Hot reloading of the admin token: a new token in the file replaces the old one without a restart.

use std::path::PathBuf;
use std::time::Duration;

use image_cloud_base::config::secrets::AdminToken;
use image_cloud_base::time::{Moment, now};
use parking_lot::Mutex;

/// Maximum age of the cached token.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// The admin token file and its cached contents.
#[derive(Debug)]
pub struct TokenFile {
    path: PathBuf,
    loaded: Mutex<Loaded>,
}

#[derive(Debug)]
struct Loaded {
    /// Time of the last read attempt.
    at: Moment,
    token: AdminToken,
    /// Error from the last read attempt, retained so that it is logged only once.
    fault: Option<String>,
}

impl TokenFile {
    pub fn new(path: PathBuf, token: AdminToken) -> TokenFile {
        TokenFile { path, loaded: Mutex::new(Loaded { at: now(), token, fault: None }) }
    }

    /// Returns the current token. If the file is unreadable, the previous token remains valid.
    pub fn token(&self) -> AdminToken {
        let mut loaded = self.loaded.lock();
        let now = now();
        if now.since(loaded.at) >= LOOK_EVERY {
            loaded.at = now;
            let fault = match AdminToken::read(&self.path) {
                Ok(token) => {
                    loaded.token = token;
                    None
                }
                Err(error) => Some(error.to_string()),
            };
            if let Some(fault) = fault.as_ref().filter(|fault| loaded.fault.as_ref() != Some(fault)) {
                log::warn!("the admin token stays as it was: {fault}");
            }
            loaded.fault = fault;
        }
        loaded.token.clone()
    }
}
