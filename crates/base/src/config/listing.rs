//! Lists every setting with its value and origin, for `cloud-node config`.

use std::collections::BTreeMap;
use std::fmt::Write;

use serde::Serialize;
use toml::{Table, Value};

use super::file::{ClusterConfig, ConfigError};

/// A setting's value and its origin.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Setting {
    /// `None` if an optional setting is unset.
    pub value: Option<Value>,
    /// `default`, a file path, a flag or an environment variable.
    pub origin: String,
}

/// Settings by key, such as `jobs.workers`. Each node is a single setting, such as `nodes.2`.
pub type Settings = BTreeMap<String, Setting>;

impl ClusterConfig {
    /// Lists all settings, including those left at their defaults.
    ///
    /// # Errors
    /// Fails if a path is not valid UTF-8.
    pub fn settings(&self) -> Result<Settings, ConfigError> {
        let table = Table::try_from(self).map_err(|error| ConfigError::Contradiction(error.to_string()))?;
        let mut values =
            BTreeMap::from(["secrets", "kept", "jobs.cover", "links.address"].map(|key| (key.to_owned(), None)));
        for (name, value) in table {
            match value {
                Value::Table(section) => {
                    values.extend(section.into_iter().map(|(key, value)| (format!("{name}.{key}"), Some(value))));
                }
                Value::Array(nodes) => {
                    let keys = self.nodes.iter().map(|node| format!("{name}.{}", node.id));
                    values.extend(keys.zip(nodes.into_iter().map(Some)));
                }
                value => _ = values.insert(name, Some(value)),
            }
        }
        let setting = |(key, value): (String, Option<Value>)| {
            let origin = self.origins.of(&key).to_owned();
            (key, Setting { value, origin })
        };
        Ok(values.into_iter().map(setting).collect())
    }
}

/// Formats the settings as a valid `cluster.toml`, with each setting's origin in a trailing comment.
pub fn as_file(settings: &Settings) -> String {
    let (mut text, mut is_among_nodes) = (String::new(), false);
    for (key, Setting { value, origin }) in settings {
        let is_node = key.starts_with("nodes.");
        if is_node != is_among_nodes {
            text += if is_node { "nodes = [\n" } else { "]\n" };
            is_among_nodes = is_node;
        }
        let setting = match value {
            Some(node) if is_node => format!("    {node},"),
            Some(value) => format!("{key} = {value}"),
            None => format!("# {key} is not set"),
        };
        // A file path may contain a newline, which would terminate the comment.
        let origin = origin.replace(char::is_control, "?");
        let _ = writeln!(text, "{setting:<44} # {origin}");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::tests::parse;

    #[test]
    fn the_listing_is_a_valid_file_with_the_same_settings() {
        let text = "data = \"a 'b' # \\u001b\"\nsecrets = \"s\"\nelection.prefer = [2, 1]\n[jobs]\nworkers = 3\n[[nodes]]\nid = 1\n\
            http = \"localhost:8002\"\n[[nodes]]\nid = 2\nhttp = \"[::1]:1\"\npeer = \"[::1]:2\"\n";
        let mut config = parse(text).unwrap();
        config.origins.note("nodes.2", "--listen");
        config.origins.note("jobs.workers", "a\nb");
        let shown = as_file(&config.settings().unwrap());
        let again = parse(&shown).unwrap();
        assert_eq!(ClusterConfig { origins: config.origins.clone(), ..again }, config, "{shown}");
        for (start, origin) in [
            ("election.heartbeat_ms = 20  ", " # default"),
            ("data = ", "cluster.toml"),
            ("{ http = \"localhost:8002\"", "cluster.toml"),
            ("{ http = \"[::1]:1\"", " # --listen"),
            ("jobs.workers = 3", " # a?b"),
            ("# jobs.cover is not set", " # default"),
        ] {
            let line = shown.lines().find(|line| line.trim().starts_with(start)).unwrap_or_else(|| panic!("{shown}"));
            assert!(line.ends_with(origin), "{line}");
        }
    }
}
