//! Carries the user's edits over to the configuration that `cloud-node up -n` generated.
//!
//! The nodes read the *generated* file, which starts as a copy of the user's *own* file with other nodes. The user may
//! edit either one. A record of both files at the last merge shows which of them changed a setting:
//!
//! | `jobs.workers` at the last merge | Now | Result |
//! |---|---|---|
//! | own 1, generated 1 | own 7, generated 1 | 7 is copied |
//! | own 1, generated 1 | own 1, generated 3 | 3 stays |
//! | own 1, generated 3 | own 7, generated 3 | 7 is copied |
//! | own 1, generated 1 | own 7, generated 3 | A conflict |
//!
//! Nodes are never copied, because the two lists are meant to differ. An edit of the own list is a conflict until the
//! generated file has it too.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use image_cloud_base::config::node_ports::config_path;
use image_cloud_base::config::{ClusterConfig, ConfigError, SettingsByKey, text_with_settings};
use image_cloud_base::fs::{Staging, replace_file};
use image_cloud_client::selection::LocalClusterError;
use serde::{Deserialize, Serialize};

/// The file beside the generated one that holds the [`MergeRecord`].
const RECORD_FILE: &str = "last-merge.json";

/// The two files, as they are now.
#[derive(Debug)]
pub struct SettingsMerge {
    pub own_file: PathBuf,
    pub generated_file: PathBuf,
    own: SettingsByKey,
    generated: SettingsByKey,
}

/// What both files set at the last merge. Defaults are left out, so that a new release does not look like an edit.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct MergeRecord {
    own_file: String,
    own: BTreeMap<String, String>,
    generated: BTreeMap<String, String>,
}

/// What to do about a setting in which the files differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Resolution {
    Copy,
    Keep,
    Conflict,
}

impl SettingsMerge {
    /// Reads both files. `own_path` is the path that the user passed with `--config`.
    ///
    /// # Errors
    /// Fails if a file is invalid.
    pub fn load(own_path: Option<&Path>, generated_file: &Path) -> Result<SettingsMerge, ConfigError> {
        Ok(SettingsMerge {
            own_file: config_path(own_path).to_owned(),
            generated_file: generated_file.to_owned(),
            own: ClusterConfig::load(own_path)?.settings()?,
            generated: ClusterConfig::load(Some(generated_file))?.settings()?,
        })
    }

    /// Copies the edited settings to the generated file, and returns their keys.
    ///
    /// # Errors
    /// Fails on an I/O error, or without changing anything on a conflict.
    pub fn apply(&mut self) -> Result<Vec<String>, LocalClusterError> {
        let conflicts = self.keys_with(Resolution::Conflict);
        if !conflicts.is_empty() {
            return Err(self.conflict_error(conflicts));
        }
        let keys = self.keys_with(Resolution::Copy);
        if !keys.is_empty() {
            let mut edits = self.own.clone();
            edits.retain(|key, _| keys.contains(key));
            let text = match text_with_settings(&self.generated_file, &edits) {
                Ok(text) => text,
                // Each file is valid alone, so the edits contradict settings that only the generated file has.
                Err(ConfigError::Contradiction(_)) => return Err(self.conflict_error(self.differing_settings())),
                Err(error) => return Err(error.into()),
            };
            write(&self.generated_file, text.as_bytes())?;
            self.generated = ClusterConfig::load(Some(&self.generated_file))?.settings()?;
        }
        self.save_record()?;
        Ok(keys)
    }

    /// Returns the keys, apart from nodes, for which the generated file keeps another value than the own file has.
    pub fn overridden_settings(&self) -> Vec<String> {
        let copied = self.keys_with(Resolution::Copy);
        let mut keys = self.differing_settings();
        keys.retain(|key| !copied.contains(key));
        keys
    }

    /// Accepts the current differences as intended.
    pub(super) fn save_record(&self) -> Result<(), LocalClusterError> {
        let record = self.current_record();
        if self.read_record().as_ref() == Some(&record) {
            return Ok(());
        }
        let json = serde_json::to_vec_pretty(&record).map_err(std::io::Error::from)?;
        write(&self.record_file(), &json)
    }

    fn keys_with(&self, wanted: Resolution) -> Vec<String> {
        let last = self.read_record();
        let current = self.current_record();
        let mut keys = self.differing_keys();
        keys.retain(|key| {
            let resolution = match &last {
                Some(last) => resolve(key, last, &current),
                None => self.resolve_without_record(key),
            };
            resolution == wanted
        });
        keys
    }

    /// Without a record, only the files' times remain. If the generated file has the later edit, it is as intended.
    fn resolve_without_record(&self, key: &str) -> Resolution {
        let modified = |path: &Path| fs::metadata(path).and_then(|metadata| metadata.modified()).ok();
        let has_later_edit = modified(&self.own_file) > modified(&self.generated_file);
        if has_later_edit && !is_node(key) { Resolution::Conflict } else { Resolution::Keep }
    }

    fn differing_keys(&self) -> Vec<String> {
        let keys: BTreeSet<&String> = self.own.keys().chain(self.generated.keys()).collect();
        let differs = |key: &&String| {
            let own_value = self.own.get(*key).map(|setting| &setting.value);
            let generated_value = self.generated.get(*key).map(|setting| &setting.value);
            own_value != generated_value
        };
        keys.into_iter().filter(differs).cloned().collect()
    }

    fn differing_settings(&self) -> Vec<String> {
        let mut keys = self.differing_keys();
        keys.retain(|key| !is_node(key));
        keys
    }

    fn current_record(&self) -> MergeRecord {
        MergeRecord {
            own_file: self.own_file.display().to_string(),
            own: recorded_values(&self.own),
            generated: recorded_values(&self.generated),
        }
    }

    /// Returns `None` if the record is missing or damaged, or describes another own file.
    fn read_record(&self) -> Option<MergeRecord> {
        let json = fs::read(self.record_file()).ok()?;
        let record: MergeRecord = serde_json::from_slice(&json).ok()?;
        let is_about_own_file = record.own_file == self.own_file.display().to_string();
        is_about_own_file.then_some(record)
    }

    fn record_file(&self) -> PathBuf {
        self.generated_file.with_file_name(RECORD_FILE)
    }

    fn conflict_error(&self, keys: Vec<String>) -> LocalClusterError {
        LocalClusterError::SettingsConflict { own: self.own_file.clone(), generated: self.generated_file.clone(), keys }
    }
}

fn resolve(key: &str, last: &MergeRecord, current: &MergeRecord) -> Resolution {
    let is_own_edited = last.own.get(key) != current.own.get(key);
    let is_generated_edited = last.generated.get(key) != current.generated.get(key);
    if !is_own_edited {
        return Resolution::Keep;
    }
    if is_node(key) {
        // After `up -n 1`, the addresses of nodes 2 and 3 do not matter.
        let is_left_out = last.own.contains_key(key) && !current.generated.contains_key(key);
        return if is_left_out { Resolution::Keep } else { Resolution::Conflict };
    }
    if is_generated_edited { Resolution::Conflict } else { Resolution::Copy }
}

/// Returns the values that a file sets, and its nodes even if they are the default ones.
fn recorded_values(settings: &SettingsByKey) -> BTreeMap<String, String> {
    let mut values = BTreeMap::new();
    for (key, setting) in settings {
        let value = if is_node(key) { setting.value.as_ref() } else { setting.explicit_value() };
        if let Some(value) = value {
            values.insert(key.clone(), value.to_string());
        }
    }
    values
}

fn is_node(key: &str) -> bool {
    key.starts_with("nodes.")
}

fn write(path: &Path, contents: &[u8]) -> Result<(), LocalClusterError> {
    let file_error = |source| LocalClusterError::File { path: path.to_owned(), source };
    replace_file(path, Staging::Shared, contents).map_err(file_error)
}

#[cfg(test)]
mod tests;
