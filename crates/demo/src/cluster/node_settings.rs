//! The part of the user's configuration that applies to the demo's own nodes. It has no addresses, data or secrets.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::path::PathBuf;

use image_cloud_base::cli::variants;
use image_cloud_base::config::{
    ClusterConfig, ConfigError, ElectionConfig, ElectionStrategyName, FailureConfig, JobsConfig, LimitsConfig,
    RecoveryConfig, expand_tilde,
};
use serde::{Deserialize, Serialize, Serializer};
use serde_json::{Value, json};

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct NodeSettings {
    pub election: ElectionConfig,
    #[serde(serialize_with = "serialize_jobs")]
    pub jobs: JobsConfig,
    pub failures: FailureConfig,
    pub recovery: RecoveryConfig,
    pub limits: LimitsConfig,
}

impl NodeSettings {
    /// Reads the file and the variables that `cloud-node` would read. Also returns warnings about unused settings.
    pub fn load(variable: impl Fn(&str) -> Option<OsString>) -> Result<(NodeSettings, Vec<String>), ConfigError> {
        let non_empty_variable = |name: &str| variable(name).filter(|text| !text.is_empty());
        let config_path = non_empty_variable("CLOUD_CONFIG").map(PathBuf::from).map(expand_tilde);
        let mut config = ClusterConfig::load(config_path.as_deref())?;
        apply_variables(&mut config, &non_empty_variable)?;

        config.validate()?;
        if let Some(cover) = &config.jobs.cover
            && !cover.is_file()
        {
            return Err(ConfigError::Contradiction(format!(
                "jobs.cover: {} does not exist; hint: name an image file",
                cover.display()
            )));
        }

        let mut warnings = unused_setting_warnings(&config);
        if non_empty_variable("CLOUD_SEED").is_some() {
            warnings.push("the demo's own nodes ignore CLOUD_SEED; hint: use --seed instead".to_owned());
        }
        let ClusterConfig { election, jobs, failures, recovery, limits, .. } = config;
        Ok((NodeSettings { election, jobs, failures, recovery, limits }, warnings))
    }

    pub fn into_config(self) -> ClusterConfig {
        let NodeSettings { election, jobs, failures, recovery, limits } = self;
        ClusterConfig { election, jobs, failures, recovery, limits, ..ClusterConfig::default() }
    }

    /// Returns the settings that differ from the defaults, by key.
    pub fn changed(&self) -> BTreeMap<String, Value> {
        let settings = serde_json::to_value(self).unwrap_or_default();
        let defaults = json!(NodeSettings::default());
        differences(&settings, &defaults)
    }
}

/// Overrides the file's settings with those from environment variables.
fn apply_variables(config: &mut ClusterConfig, variable: &dyn Fn(&str) -> Option<OsString>) -> Result<(), ConfigError> {
    if let Some(path) = variable("CLOUD_COVER") {
        config.jobs.cover = Some(expand_tilde(PathBuf::from(path)));
    }
    if let Some(text) = variable("CLOUD_STRATEGY") {
        let parsed = variants::parse(&text.to_string_lossy());
        let choices = variants::format_choices::<ElectionStrategyName>();
        config.election.strategy = parsed.ok_or_else(|| invalid_variable("CLOUD_STRATEGY", &text, &choices))?;
    }
    if let Some(text) = variable("CLOUD_WORKERS") {
        let parsed = text.to_string_lossy().parse();
        config.jobs.workers = parsed.map_err(|_| invalid_variable("CLOUD_WORKERS", &text, "a number"))?;
    }
    if let Some(text) = variable("CLOUD_SIMULATED_DELAY_MS") {
        let parsed = text.to_string_lossy().parse();
        config.jobs.simulated_delay_ms =
            parsed.map_err(|_| invalid_variable("CLOUD_SIMULATED_DELAY_MS", &text, "a number"))?;
    }
    if let Some(text) = variable("CLOUD_FAILURES") {
        let parsed = text.to_string_lossy().parse::<bool>();
        let is_enabled = parsed.map_err(|_| invalid_variable("CLOUD_FAILURES", &text, "true or false"))?;
        // The variable can enable random failures, but cannot disable them.
        if is_enabled {
            config.failures.random = true;
        }
    }
    Ok(())
}

fn invalid_variable(name: &str, text: &OsStr, expected: &str) -> ConfigError {
    ConfigError::Variable(format!("{name}: {text:?} is not valid; hint: use {expected}"))
}

/// Warns about settings that the demo's nodes ignore, and about values in the file that were replaced by defaults.
fn unused_setting_warnings(config: &ClusterConfig) -> Vec<String> {
    let ignored_settings = differences(&ignored_sections(config), &ignored_sections(&ClusterConfig::default()));
    let mut warnings: Vec<String> =
        ignored_settings.keys().map(|key| format!("the demo's own nodes ignore {key}")).collect();
    if config.log_level.is_some() {
        warnings.push("the demo's own nodes ignore log_level; hint: set RUST_LOG instead".to_owned());
    }
    if let Some(warning) = config.origins.warning() {
        warnings.push(warning.into());
    }
    warnings
}

fn ignored_sections(config: &ClusterConfig) -> Value {
    json!({"http": config.http, "log": config.log})
}

/// Serializes the cover image's path lossily, because JSON holds only UTF-8. A process that opens the image gets its
/// exact path separately.
fn serialize_jobs<S: Serializer>(jobs: &JobsConfig, serializer: S) -> Result<S::Ok, S::Error> {
    let cover = jobs.cover.as_ref().map(|cover| cover.display().to_string().into());
    JobsConfig { cover, ..jobs.clone() }.serialize(serializer)
}

/// Compares two JSON objects of sections, and returns the values that differ from `defaults`, by `section.key`.
fn differences(sections: &Value, defaults: &Value) -> BTreeMap<String, Value> {
    let mut changed = BTreeMap::new();
    let Some(sections) = sections.as_object() else { return changed };
    for (section, values) in sections {
        let Some(values) = values.as_object() else { continue };
        for (key, value) in values {
            if defaults[section][key] != *value {
                changed.insert(format!("{section}.{key}"), value.clone());
            }
        }
    }
    changed
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(text: &str, strategy: &str) -> Result<(Value, Vec<String>), String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, text).unwrap();
        let variables = BTreeMap::from([("CLOUD_CONFIG", file.path().to_str().unwrap()), ("CLOUD_STRATEGY", strategy)]);
        let loaded = NodeSettings::load(|name| variables.get(name).map(OsString::from));
        loaded.map(|(settings, warnings)| (json!(settings.changed()), warnings)).map_err(|error| error.to_string())
    }

    #[test]
    fn variables_override_their_settings() {
        let variables = BTreeMap::from([
            ("CLOUD_COVER", "cover.png"),
            ("CLOUD_WORKERS", "5"),
            ("CLOUD_SIMULATED_DELAY_MS", "6"),
            ("CLOUD_FAILURES", "true"),
        ]);
        let mut config = ClusterConfig::default();
        apply_variables(&mut config, &|name| variables.get(name).map(OsString::from)).unwrap();
        assert_eq!(config.jobs.cover, Some("cover.png".into()));
        assert_eq!(config.jobs.workers, 5);
        assert_eq!(config.jobs.simulated_delay_ms, 6);
        assert!(config.failures.random);
    }

    #[test]
    fn setting_takes_effect_or_is_named() {
        let all_defaults = toml::to_string(&ClusterConfig::default()).unwrap();
        assert_eq!(load(&all_defaults, ""), Ok((json!({}), vec![])));
        let (changed, warnings) = load("kept = 's3://photos'\nlimits.side = 99\nhttp.upload_s = 9", "raft").unwrap();
        assert_eq!(changed, json!({"election.strategy": "raft", "limits.side": 99}));
        assert_eq!(warnings, ["the demo's own nodes ignore http.upload_s"]);
        assert!(load("failures.probability = 2", "").unwrap_err().contains("failures.probability"));
        assert!(load("", "best").unwrap_err().contains("CLOUD_STRATEGY"));
    }
}
