//! Tracks the origin of each setting: a file, a flag or an environment variable.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use toml::{Table, Value};

/// The origin reported for a setting left at its default.
pub const DEFAULT_ORIGIN: &str = "default";

/// The origins of all explicitly set settings. Keys match the configuration file, such as `jobs.workers`. `nodes` is
/// the node list, and `nodes.2` is the entry for node 2.
#[derive(Clone, Debug, Default)]
pub struct SettingOrigins {
    by_key: BTreeMap<String, String>,
    file: Option<PathBuf>,
    pub(super) warning: Option<String>,
}

/// Ignores the file's path and the warning, so a file that sets nothing is equivalent to the defaults.
impl PartialEq for SettingOrigins {
    fn eq(&self, other: &SettingOrigins) -> bool {
        self.by_key == other.by_key
    }
}

impl SettingOrigins {
    /// Records `path` as the origin of every setting in the file.
    pub(super) fn from_file(path: &Path, table: &Table) -> SettingOrigins {
        let mut origins = SettingOrigins { file: Some(path.to_owned()), ..SettingOrigins::default() };
        for (name, value) in table {
            match value {
                Value::Table(section) => {
                    for key in section.keys() {
                        origins.record(&format!("{name}.{key}"), path.display());
                    }
                }
                _ => origins.record(name, path.display()),
            }
        }
        origins
    }

    /// Records the origin of a setting: a file, a flag or an environment variable.
    pub fn record(&mut self, key: &str, origin: impl ToString) {
        self.by_key.insert(key.to_owned(), origin.to_string());
    }

    /// Returns the path of the loaded configuration file, if any.
    pub fn file(&self) -> Option<&Path> {
        self.file.as_deref()
    }

    /// Returns a warning if values in the file were replaced by defaults.
    pub fn warning(&self) -> Option<&str> {
        self.warning.as_deref()
    }

    /// Returns the origin of a setting. A node entry falls back to the origin of the `nodes` list.
    pub fn get(&self, key: &str) -> &str {
        let parent_key = key.split('.').next().unwrap_or_default();
        let origin = self.by_key.get(key).or_else(|| self.by_key.get(parent_key));
        origin.map_or(DEFAULT_ORIGIN, String::as_str)
    }
}
