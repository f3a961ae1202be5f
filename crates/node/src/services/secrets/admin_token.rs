//! The admin token that a node accepts. A new token in the file, or on another member, replaces it without a restart.
//!
//! The node saves its history in its data directory, so it keeps the newest token even if its secrets are read-only.

use std::path::{Path, PathBuf};
use std::time::Duration;

use image_cloud_base::config::secrets::{ADMIN_TOKEN_FILE, AdminToken, SecretDirectory, SecretsError};
use image_cloud_base::time::now;
use image_cloud_core::secret_sync::token::{self, DirectoryUpdate, NotedRanks, SavedHistory};
use image_cloud_protocol::secret_sync::{TokenHistory, TokenText};
use image_cloud_protocol::time::MonotonicTime;
use parking_lot::Mutex;

use super::records::{self, FailureLog};

/// Maximum age of the cached token.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// The node's [`SavedHistory`], among its own records.
const HISTORY_FILE: &str = "admin-token.json";

/// The [`NotedRanks`], in the secrets directory.
const RANKS_FILE: &str = "token-ranks.json";

/// The admin token file, and what the node knows besides.
#[derive(Debug)]
pub(crate) struct AdminTokenStore {
    secrets_directory: PathBuf,
    own_records: PathBuf,
    state: Mutex<TokenState>,
}

#[derive(Debug)]
struct TokenState {
    /// Time of the last attempt to read the file.
    checked_at: MonotonicTime,
    /// The token of `history`.
    token: AdminToken,
    history: TokenHistory,
    /// The history on disk.
    saved: Option<SavedHistory>,
    is_following: bool,
    read_failures: FailureLog,
    save_failures: FailureLog,
    update_failures: FailureLog,
}

impl AdminTokenStore {
    /// Opens the store of a node whose token file holds `file_token`.
    pub fn open(secrets_directory: PathBuf, own_records: PathBuf, file_token: AdminToken) -> AdminTokenStore {
        let loaded = records::read::<SavedHistory>(&own_records, HISTORY_FILE);
        let loaded = FailureLog::default().check("cannot read the newest admin token, using admin.token", loaded);
        let saved = loaded.flatten();
        let noted = read_noted_ranks(&secrets_directory);
        let resumed = saved.clone().map(|saved| token::resume(saved, &text_of(&file_token), &noted));
        let mut state = TokenState {
            checked_at: now(),
            history: resumed.filter(has_valid_token).unwrap_or_else(|| new_history(&file_token)),
            token: file_token,
            is_following: saved.is_some(),
            saved,
            read_failures: FailureLog::default(),
            save_failures: FailureLog::default(),
            update_failures: FailureLog::default(),
        };
        state.use_token_of_history();
        let store = AdminTokenStore { secrets_directory, own_records, state: Mutex::new(state) };
        store.reload();
        store
    }

    pub fn directory(&self) -> PathBuf {
        self.secrets_directory.clone()
    }

    /// Returns the current token. If the file is unreadable, the previous token remains valid.
    pub fn token(&self) -> AdminToken {
        self.reload_if_older_than(RELOAD_INTERVAL)
    }

    /// Like [`AdminTokenStore::token`], but always reads the file.
    pub fn reload(&self) -> AdminToken {
        self.reload_if_older_than(Duration::ZERO)
    }

    /// Returns the token, after reading the file again if the last attempt was at least `max_age` ago.
    pub(super) fn reload_if_older_than(&self, max_age: Duration) -> AdminToken {
        let mut state = self.state.lock();
        if now().since(state.checked_at) >= max_age {
            self.refresh(&mut state);
        }
        state.token.clone()
    }

    pub fn is_following(&self) -> bool {
        self.state.lock().is_following
    }

    /// Permanently enables ranking replacements and saving the history.
    pub fn start_following(&self) {
        let mut state = self.state.lock();
        state.is_following = true;
        self.refresh(&mut state);
    }

    /// Returns the history for another member.
    pub fn export(&self) -> TokenHistory {
        let mut state = self.state.lock();
        self.refresh(&mut state);
        state.history.clone()
    }

    /// Merges a member's history, and returns whether that has changed the token.
    pub fn merge(&self, peer: &TokenHistory) -> bool {
        self.change_as_member(|history| {
            if has_valid_token(peer) {
                token::merge(history, peer);
            }
        })
    }

    /// Confirms this voter's token if all `other_voters` have responded with it.
    pub fn confirm(&self, other_voters: &[Option<TokenText>]) {
        // Without any response, this node may have been removed.
        if other_voters.iter().all(Option::is_some) {
            self.change_as_member(|history| token::confirm(history, other_voters));
        }
    }

    /// Changes the history, brings the token file up to date, and returns whether the token has changed.
    ///
    /// The caller has evidence that this node is a member. A node that a restore has removed may share the directory,
    /// and must not overwrite the restored token.
    fn change_as_member(&self, change: impl FnOnce(&mut TokenHistory)) -> bool {
        let mut state = self.state.lock();
        self.refresh(&mut state);
        let previous_token = state.history.token.clone();
        change(&mut state.history);
        state.use_token_of_history();
        let updated = self.update_directory(&state.history, &[DirectoryUpdate::Note, DirectoryUpdate::NoteAndToken]);
        state
            .update_failures
            .check("the node accepts the newest admin token, but cannot store it with its secrets", updated);
        self.save(&mut state);
        state.history.token != previous_token
    }

    /// Observes the token file.
    fn refresh(&self, state: &mut TokenState) {
        state.checked_at = now();
        let read_result = AdminToken::read(&self.secrets_directory.join(ADMIN_TOKEN_FILE));
        let file_token =
            state.read_failures.check("cannot reload the admin token, keeping the current one", read_result);
        match file_token {
            Some(file_token) if !state.is_following => state.history = new_history(&file_token),
            Some(file_token) if !state.history.known.contains(&text_of(&file_token).digest()) => {
                token::observe_file(
                    &mut state.history,
                    &text_of(&file_token),
                    &read_noted_ranks(&self.secrets_directory),
                );
                // A failure is logged by the next exchange with a peer, which repeats this.
                let _ = self.update_directory(&state.history, &[DirectoryUpdate::Note]);
            }
            Some(_) | None => {}
        }
        state.use_token_of_history();
        self.save(state);
    }

    fn save(&self, state: &mut TokenState) {
        if !state.is_following {
            return;
        }
        let file_token = AdminToken::read(&self.secrets_directory.join(ADMIN_TOKEN_FILE)).ok();
        let saved = token::save(&state.history, file_token.as_ref().map(text_of).as_ref());
        if state.saved.as_ref() == Some(&saved) {
            return;
        }
        let written = records::write(&self.own_records, HISTORY_FILE, &saved);
        if state.save_failures.check("cannot save the newest admin token", written).is_some() {
            state.saved = Some(saved);
        }
    }

    /// Writes what the secrets directory lacks, if that update is `allowed`.
    fn update_directory(&self, history: &TokenHistory, allowed: &[DirectoryUpdate]) -> Result<(), SecretsError> {
        // The directory may be read-only, so take the lock only if there is something to write.
        if !allowed.contains(&self.plan_update(history)) {
            return Ok(());
        }
        let directory = SecretDirectory::open(&self.secrets_directory)?;
        // Requests wait for this store, so a busy directory is left to the next exchange.
        let Some(_lock) = directory.try_lock()? else { return Ok(()) };
        let update = self.plan_update(history);
        if !allowed.contains(&update) {
            return Ok(());
        }

        let mut noted = read_noted_ranks(&self.secrets_directory);
        noted.insert(history.token.digest(), history.rank);
        records::write(&self.secrets_directory, RANKS_FILE, &noted)?;
        if update == DirectoryUpdate::NoteAndToken
            && let Some(token) = AdminToken::parse(&history.token.0)
        {
            token.store(&directory)?;
            log::info!("wrote the cluster's newest admin token to {}", directory.path(ADMIN_TOKEN_FILE).display());
        }
        Ok(())
    }

    fn plan_update(&self, history: &TokenHistory) -> DirectoryUpdate {
        match AdminToken::read(&self.secrets_directory.join(ADMIN_TOKEN_FILE)) {
            Ok(file_token) => {
                token::plan_directory_update(history, &text_of(&file_token), &read_noted_ranks(&self.secrets_directory))
            }
            // Somebody may be copying a new file there.
            Err(_) => DirectoryUpdate::Nothing,
        }
    }
}

/// Damaged notes count as empty, so that they cannot block a replacement.
fn read_noted_ranks(secrets_directory: &Path) -> NotedRanks {
    records::read(secrets_directory, RANKS_FILE).ok().flatten().unwrap_or_default()
}

impl TokenState {
    fn use_token_of_history(&mut self) {
        if let Some(token) = AdminToken::parse(&self.history.token.0) {
            self.token = token;
        }
    }
}

fn text_of(token: &AdminToken) -> TokenText {
    TokenText(token.secret().to_owned())
}

fn new_history(token: &AdminToken) -> TokenHistory {
    token::new_history(text_of(token), token.is_replacement())
}

fn has_valid_token(history: &TokenHistory) -> bool {
    AdminToken::parse(&history.token.0).is_some()
}
