//! Lists every setting with its value and origin, for `cloud-node config`.

use std::collections::BTreeMap;
use std::fmt::Write;

use serde::Serialize;
use toml::{Table, Value};

use super::file::{ClusterConfig, ConfigError};
use super::setting_origins::DEFAULT_ORIGIN;
use crate::terminal::one_line;

/// A setting's value and its origin.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct SettingWithOrigin {
    /// `None` if an optional setting is unset.
    pub value: Option<Value>,
    /// `default`, a file path, a flag or an environment variable.
    pub origin: String,
}

impl SettingWithOrigin {
    /// Returns the value, unless the setting is left at its default.
    pub fn explicit_value(&self) -> Option<&Value> {
        if self.origin == DEFAULT_ORIGIN { None } else { self.value.as_ref() }
    }
}

/// Settings by key, such as `jobs.workers`. Each node is a single setting, such as `nodes.2`.
pub type SettingsByKey = BTreeMap<String, SettingWithOrigin>;

impl ClusterConfig {
    /// Lists all settings, including those left at their defaults. In paths, bytes that are not UTF-8 become U+FFFD.
    ///
    /// # Errors
    /// Fails if TOML cannot represent a value.
    pub fn settings(&self) -> Result<SettingsByKey, ConfigError> {
        let printable = self.with_utf8_paths();
        let table = Table::try_from(&printable).map_err(|error| ConfigError::Contradiction(error.to_string()))?;

        let mut settings = SettingsByKey::new();
        // The table omits optional settings that are unset. Those that are set replace these entries below.
        for key in ["secrets", "kept", "log_level", "jobs.cover", "links.address", "links.listen"] {
            self.add_setting(&mut settings, key.to_owned(), None);
        }
        for (name, entry) in table {
            match entry {
                Value::Table(section) => {
                    for (key, value) in section {
                        self.add_setting(&mut settings, format!("{name}.{key}"), Some(value));
                    }
                }
                // The only top-level array is the node list.
                Value::Array(values) => {
                    for (node, value) in self.nodes.iter().zip(values) {
                        self.add_setting(&mut settings, format!("{name}.{}", node.id), Some(value));
                    }
                }
                value => self.add_setting(&mut settings, name, Some(value)),
            }
        }
        Ok(settings)
    }

    fn add_setting(&self, settings: &mut SettingsByKey, key: String, value: Option<Value>) {
        let origin = self.origins.get(&key).to_owned();
        settings.insert(key, SettingWithOrigin { value, origin });
    }

    /// Returns a copy whose paths are valid UTF-8, as TOML requires.
    fn with_utf8_paths(&self) -> ClusterConfig {
        let mut printable = self.clone();
        let paths = [
            Some(&mut printable.data),
            printable.secrets.as_mut(),
            printable.blob_root.as_mut(),
            printable.jobs.cover.as_mut(),
        ];
        for path in paths.into_iter().flatten() {
            *path = path.display().to_string().into();
        }
        printable
    }
}

/// Formats the settings as a valid `cluster.toml`, with each setting's origin in a trailing comment.
pub fn format_settings(settings: &SettingsByKey) -> String {
    let mut text = String::new();
    // The keys are sorted, so the nodes are adjacent. The first key after them closes their array. There always is such
    // a key, because `secrets` is listed even if it is unset.
    let mut in_nodes_array = false;
    for (key, SettingWithOrigin { value, origin }) in settings {
        let is_node = key.starts_with("nodes.");
        if is_node && !in_nodes_array {
            text += "nodes = [\n";
        } else if !is_node && in_nodes_array {
            text += "]\n";
        }
        in_nodes_array = is_node;
        let line = match value {
            Some(node) if is_node => format!("    {node},"),
            Some(value) => format!("{key} = {value}"),
            None => format!("# {key} is not set"),
        };
        // A file path may contain a newline, which would terminate the comment.
        let origin = one_line(origin);
        let _ = writeln!(text, "{line:<44} # {origin}");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::tests::parse;

    #[test]
    fn every_unset_setting_is_listed() {
        let config = ClusterConfig::default();
        let listing = format_settings(&config.settings().unwrap());
        // Unlike TOML, JSON keeps the unset settings, as nulls.
        let json = serde_json::to_value(&config).unwrap();
        let mut unset_keys = Vec::new();
        for (name, entry) in json.as_object().unwrap() {
            if entry.is_null() {
                unset_keys.push(name.clone());
            }
            let Some(section) = entry.as_object() else { continue };
            for (key, value) in section {
                if value.is_null() {
                    unset_keys.push(format!("{name}.{key}"));
                }
            }
        }
        assert!(unset_keys.iter().any(|key| key == "log_level"), "{unset_keys:?}");
        for key in unset_keys {
            assert!(listing.contains(&format!("# {key} is not set")), "{key} is missing:\n{listing}");
        }
    }

    #[test]
    fn listing_round_trips_as_config_file() {
        let text = "data = \"a 'b' # \\u0022\"\nsecrets = \"s\"\nelection.prefer = [2, 1]\n[jobs]\nworkers = 3\n[[nodes]]\n\
             id = 1\nhttp = \"localhost:8002\"\n[[nodes]]\nid = 2\nhttp = \"[::1]:1\"\npeer = \"[::1]:2\"\n";
        let mut config = parse(text).unwrap();
        config.origins.record("nodes.2", "--listen");
        config.origins.record("jobs.workers", "a\nb");
        let listing = format_settings(&config.settings().unwrap());
        let reparsed = parse(&listing).unwrap();
        assert_eq!(ClusterConfig { origins: config.origins.clone(), ..reparsed }, config, "{listing}");
        for (prefix, origin) in [
            ("election.heartbeat_ms = 20  ", " # default"),
            ("data = ", "cluster.toml"),
            ("{ http = \"localhost:8002\"", "cluster.toml"),
            ("{ http = \"[::1]:1\"", " # --listen"),
            ("jobs.workers = 3", " # a␊b"),
            ("# jobs.cover is not set", " # default"),
        ] {
            let line =
                listing.lines().find(|line| line.trim().starts_with(prefix)).unwrap_or_else(|| panic!("{listing}"));
            assert!(line.ends_with(origin), "{line}");
        }
    }
}
