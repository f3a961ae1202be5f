//! Hot reloading of the admin token: a new token in the file replaces the old one without a restart.

use std::path::{Path, PathBuf};
use std::time::Duration;

use image_cloud_base::config::secrets::AdminToken;
use image_cloud_base::time::{MonotonicTime, now};
use parking_lot::Mutex;

/// Maximum age of the cached token.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// The admin token file and its cached contents.
#[derive(Debug)]
pub(crate) struct AdminTokenFile {
    path: PathBuf,
    cached: Mutex<CachedAdminToken>,
}

#[derive(Debug)]
struct CachedAdminToken {
    /// Time of the last read attempt.
    checked_at: MonotonicTime,
    token: AdminToken,
    /// Error from the last read attempt, retained so that it is logged only once.
    read_error: Option<String>,
}

impl AdminTokenFile {
    pub fn new(path: PathBuf, token: AdminToken) -> AdminTokenFile {
        AdminTokenFile { path, cached: Mutex::new(CachedAdminToken { checked_at: now(), token, read_error: None }) }
    }

    /// Returns the secrets directory that holds the file.
    pub(super) fn directory(&self) -> PathBuf {
        self.path.parent().map(Path::to_owned).unwrap_or_default()
    }

    /// Returns the current token. If the file is unreadable, the previous token remains valid.
    pub fn token(&self) -> AdminToken {
        self.reload_if_older_than(RELOAD_INTERVAL)
    }

    /// Like [`AdminTokenFile::token`], but always reads the file.
    pub(super) fn reload(&self) -> AdminToken {
        self.reload_if_older_than(Duration::ZERO)
    }

    /// Returns the token, after reading the file again if the last attempt was at least `max_age` ago.
    fn reload_if_older_than(&self, max_age: Duration) -> AdminToken {
        let mut cached = self.cached.lock();
        let now = now();
        if now.since(cached.checked_at) >= max_age {
            cached.checked_at = now;
            match AdminToken::read(&self.path) {
                Ok(token) => {
                    cached.token = token;
                    cached.read_error = None;
                }
                Err(error) => {
                    let message = error.to_string();
                    if cached.read_error.as_ref() != Some(&message) {
                        log::warn!("cannot reload the admin token, keeping the current one: {message}");
                    }
                    cached.read_error = Some(message);
                }
            }
        }
        cached.token.clone()
    }
}

#[cfg(test)]
mod tests {
    use image_cloud_base::config::secrets;
    use image_cloud_base::id::NodeId;

    use super::*;

    #[test]
    fn each_reload_caches_the_new_token() {
        let temp_dir = tempfile::tempdir().unwrap();
        let directory = temp_dir.path().join("cluster");
        secrets::load_or_create(&directory, NodeId(1)).unwrap();
        let path = directory.join(secrets::ADMIN_TOKEN_FILE);
        let mut token = AdminToken::read(&path).unwrap();
        let file = AdminTokenFile::new(path.clone(), token.clone());
        for _ in 0..2 {
            AdminToken::renew(&directory).unwrap();
            assert_eq!(file.reload_if_older_than(Duration::MAX).secret(), token.secret());
            token = AdminToken::read(&path).unwrap();
            assert_eq!(file.reload().secret(), token.secret());
        }
        std::fs::remove_file(&path).unwrap();
        assert_eq!(file.reload().secret(), token.secret(), "the last token outlasts its file");
    }
}
