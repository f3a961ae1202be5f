//! The admin token in a running node, which follows its file: a new token counts at once, and the old one no more.

use std::path::PathBuf;
use std::time::Duration;

use image_cloud_base::config::secrets::AdminToken;
use image_cloud_base::time::{Moment, now};
use parking_lot::Mutex;

/// How old the token in memory may be.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// The file of the admin token, and what it held last.
#[derive(Debug)]
pub struct TokenFile {
    path: PathBuf,
    loaded: Mutex<Loaded>,
}

#[derive(Debug)]
struct Loaded {
    /// When the file was looked at last.
    at: Moment,
    token: AdminToken,
    /// Why the file could not be read then. The log says so once, not with each look.
    fault: Option<String>,
}

impl TokenFile {
    pub fn new(path: PathBuf, token: AdminToken) -> TokenFile {
        TokenFile { path, loaded: Mutex::new(Loaded { at: now(), token, fault: None }) }
    }

    /// The token as it is on disk. If the file cannot be read, the previous one counts on.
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
