//! Writes settings into the text of a configuration file.

use std::path::Path;

use toml::{Table, Value};

use super::effective_settings::{SettingWithOrigin, SettingsByKey};
use super::file::{ClusterConfig, ConfigError, read_config_file};
use super::{decode_text_file, legacy_defaults, toml_errors};

/// Returns the file at `path` with the given settings, which must not include nodes. A setting that is left at its
/// default is removed. The text loses its comments.
///
/// # Errors
/// Fails if the file is unreadable or invalid, or if the result would be invalid.
pub fn text_with_settings(path: &Path, settings: &SettingsByKey) -> Result<String, ConfigError> {
    let invalid = |reason: String| ConfigError::Invalid { path: path.to_owned(), reason };
    let bytes = read_config_file(path)?;
    let text = decode_text_file::decode(&bytes).map_err(|error| invalid(error.to_string()))?;
    let invalid_toml = |error| invalid(toml_errors::describe(&text, error));
    let mut table: Table = toml::from_str(&text).map_err(invalid_toml)?;
    for (key, setting) in settings {
        set(&mut table, key, setting);
    }
    let migrated = legacy_defaults::migrate_legacy_timings(table.clone());
    let config: ClusterConfig = migrated.try_into().map_err(invalid_toml)?;
    config.validate()?;
    toml::to_string(&table).map_err(|error| invalid(error.to_string()))
}

fn set(table: &mut Table, key: &str, setting: &SettingWithOrigin) {
    if let Some((section_name, key_in_section)) = key.split_once('.') {
        let section = table.entry(section_name).or_insert_with(|| Value::Table(Table::new()));
        if let Value::Table(section) = section {
            set(section, key_in_section, setting);
        }
    } else if let Some(value) = setting.explicit_value() {
        table.insert(key.to_owned(), value.clone());
    } else {
        table.remove(key);
    }
}
