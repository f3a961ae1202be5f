//! The part of the user's configuration that applies to the demo's own nodes. It has no addresses, data or secrets.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::PathBuf;

use clap::ValueEnum;
use image_cloud_base::config::{
    ClusterConfig, ConfigError, ElectionConfig, FailureConfig, JobsConfig, LimitsConfig, RecoveryConfig, expand_tilde,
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
        type Setter = fn(&mut ClusterConfig, &str) -> Option<()>;
        let setters: [(&str, &str, Setter); 4] = [
            ("CLOUD_STRATEGY", "bully or raft", |config, text| {
                ValueEnum::from_str(text, false).ok().map(|name| config.election.strategy = name)
            }),
            ("CLOUD_WORKERS", "a number", |config, text| text.parse().ok().map(|count| config.jobs.workers = count)),
            ("CLOUD_SIMULATED_DELAY_MS", "a number", |config, text| {
                text.parse().ok().map(|ms| config.jobs.simulated_delay_ms = ms)
            }),
            ("CLOUD_FAILURES", "true or false", |config, text| {
                text.parse().ok().map(|on: bool| config.failures.random |= on)
            }),
        ];
        let variable = |name| variable(name).filter(|text| !text.is_empty());
        let path = |name| variable(name).map(PathBuf::from).map(expand_tilde);
        let mut config = ClusterConfig::load(path("CLOUD_CONFIG").as_deref())?;
        config.jobs.cover = path("CLOUD_COVER").or(config.jobs.cover);
        for (name, expected, set) in setters {
            if let Some(text) = variable(name).filter(|text| set(&mut config, &text.to_string_lossy()).is_none()) {
                return Err(ConfigError::Variable(format!("{name}: {text:?} is not valid; hint: use {expected}")));
            }
        }
        config.validate()?;
        if let Some(cover) = config.jobs.cover.as_ref().filter(|path| !path.is_file()) {
            return Err(ConfigError::Contradiction(format!(
                "jobs.cover: {} does not exist; hint: name an image file",
                cover.display()
            )));
        }
        let unused = |config: &ClusterConfig| json!({"http": config.http, "log": config.log});
        let unused = differences(&unused(&config), &unused(&ClusterConfig::default())).into_keys();
        let warnings = unused
            .map(|key| format!("the demo's own nodes ignore {key}"))
            .chain(config.origins.warning().map(String::from))
            .collect();
        let ClusterConfig { election, jobs, failures, recovery, limits, .. } = config;
        Ok((NodeSettings { election, jobs, failures, recovery, limits }, warnings))
    }

    pub fn into_config(self) -> ClusterConfig {
        let NodeSettings { election, jobs, failures, recovery, limits } = self;
        ClusterConfig { election, jobs, failures, recovery, limits, ..ClusterConfig::default() }
    }

    /// Returns the settings that differ from the defaults, by key.
    pub fn changed(&self) -> BTreeMap<String, Value> {
        differences(&serde_json::to_value(self).unwrap_or_default(), &json!(NodeSettings::default()))
    }
}

/// JSON holds only UTF-8. A process that opens the cover gets its exact path separately.
fn serialize_jobs<S: Serializer>(jobs: &JobsConfig, serializer: S) -> Result<S::Ok, S::Error> {
    let cover = jobs.cover.as_ref().map(|cover| cover.display().to_string().into());
    JobsConfig { cover, ..jobs.clone() }.serialize(serializer)
}

fn differences(sections: &Value, defaults: &Value) -> BTreeMap<String, Value> {
    let mut changed = BTreeMap::new();
    for (section, values) in sections.as_object().into_iter().flatten() {
        let values = values.as_object().into_iter().flatten().filter(|(key, value)| defaults[section][key] != **value);
        changed.extend(values.map(|(key, value)| (format!("{section}.{key}"), value.clone())));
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
    fn setting_takes_effect_or_is_named() {
        assert_eq!(load(include_str!("../../../../config/cluster.toml"), ""), Ok((json!({}), vec![])));
        let (changed, warnings) = load("kept = 's3://photos'\nlimits.side = 99\nhttp.upload_s = 9", "raft").unwrap();
        assert_eq!(changed, json!({"election.strategy": "raft", "limits.side": 99}));
        assert_eq!(warnings, ["the demo's own nodes ignore http.upload_s"]);
        assert!(load("failures.probability = 2", "").unwrap_err().contains("failures.probability"));
        assert!(load("", "best").unwrap_err().contains("CLOUD_STRATEGY"));
    }
}
