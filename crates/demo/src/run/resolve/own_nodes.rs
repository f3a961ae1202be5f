//! The settings of the nodes that the demo starts. Options win over the configuration.

use std::collections::BTreeMap;

use image_cloud_base::config::{FailureConfig, JobsConfig};
use serde_json::Value;

use crate::cluster::node_settings::NodeSettings;
use crate::record::condition_list::catalog::name_of_setting;
use crate::record::settings::value_for_node;
use crate::run::arguments::{DemoArguments, FailureInjectionMode};

#[derive(Clone, Debug)]
pub(crate) struct OwnNodes {
    /// What all nodes have in common.
    pub settings: NodeSettings,
    /// The job settings of each node.
    pub jobs: Vec<JobsConfig>,
    /// The settings that differ from the defaults, by key.
    pub changed_settings: BTreeMap<String, Value>,
    /// The names of the conditions that the configuration or a variable determined.
    pub configured_conditions: Vec<String>,
    pub election_note: Option<String>,
}

impl OwnNodes {
    pub(super) fn new(arguments: &DemoArguments, nodes: u16, failures: FailureInjectionMode, cores: usize) -> OwnNodes {
        let settings = apply_options(arguments.configured.clone(), arguments, nodes, failures);
        let concurrent_requests = arguments.concurrent_requests();
        let mut jobs = arguments.node_jobs(&settings.jobs, nodes, cores, concurrent_requests);
        for (index, jobs) in jobs.iter_mut().enumerate() {
            jobs.simulated_load = value_for_node(&arguments.simulated_load, index).unwrap_or(jobs.simulated_load);
        }

        let mut changed_settings = settings.changed();
        let mut from_options = apply_options(NodeSettings::default(), arguments, nodes, failures).changed();
        if arguments.failures.is_none() {
            from_options.remove("failures.random");
        }
        let configured = changed_settings.iter().filter(|(key, value)| from_options.get(*key) != Some(value));
        let configured_conditions = configured.map(|(key, _)| name_of_setting(key).to_owned()).collect();
        if !arguments.simulated_load.is_empty() {
            changed_settings.insert("jobs.simulated_load".to_owned(), arguments.simulated_load.clone().into());
        }
        let election_note = arguments.election.and_then(|rule| rule.note(&settings.election));
        OwnNodes { settings, jobs, changed_settings, configured_conditions, election_note }
    }

    /// Warns about each configured value that a node does not get.
    pub(super) fn setting_warnings(&self, arguments: &DemoArguments) -> Vec<String> {
        let settings_of = |jobs: &JobsConfig| NodeSettings { jobs: jobs.clone(), ..self.settings.clone() }.changed();
        let by_node: Vec<_> = self.jobs.iter().map(settings_of).collect();
        let mut warnings = arguments.configuration_warnings.clone();
        for (key, value) in arguments.configured.changed() {
            if by_node.iter().all(|settings| settings.get(&key) == Some(&value)) {
                continue;
            }
            let warning = if key.starts_with("failures.") && !self.settings.failures.random {
                "the [failures] settings have no effect; hint: they apply only to --failures random".to_owned()
            } else if key == "election.prefer" && arguments.election.is_none() {
                format!("{key} = {value} names a node that this run does not start; hint: raise --nodes")
            } else {
                format!("an option overrides {key} = {value} from the configuration or a variable")
            };
            warnings.push(warning);
        }
        warnings.dedup();
        warnings
    }
}

fn apply_options(
    mut settings: NodeSettings,
    arguments: &DemoArguments,
    nodes: u16,
    failures: FailureInjectionMode,
) -> NodeSettings {
    // Node IDs go from 1 to `nodes`.
    settings.election.prefer.retain(|node| node.0 <= nodes);
    if let Some(rule) = arguments.election {
        rule.apply(&mut settings.election, nodes);
    }

    // These options have a value per node, so the common setting returns to its default, which is zero.
    if !arguments.workers.is_empty() {
        settings.jobs.workers = 0;
    }
    if !arguments.delay.is_empty() {
        settings.jobs.simulated_delay_ms = 0;
    }
    if !arguments.simulated_load.is_empty() {
        settings.jobs.simulated_load = 0.0;
    }

    if failures == FailureInjectionMode::Random {
        settings.failures.random = true;
        if let Some(fail_for) = arguments.fail_for {
            settings.failures.min_s = fail_for.as_secs_f64();
            settings.failures.max_s = fail_for.as_secs_f64();
        }
    } else {
        settings.failures = FailureConfig::default();
    }
    settings
}

impl DemoArguments {
    /// Returns the job settings of each of the demo's own nodes.
    ///
    /// Every node can queue all `concurrent_requests`. With shorter queues, a run with many clients would measure their
    /// backoff after rejections instead of the cluster.
    ///
    /// They start from the `configured` settings, whose queues are lengthened only if they have the default length.
    pub(crate) fn node_jobs(
        &self,
        configured: &JobsConfig,
        nodes: u16,
        cores: usize,
        concurrent_requests: u32,
    ) -> Vec<JobsConfig> {
        let default_workers = match configured.workers {
            // Zero means that the number is not configured, so the nodes divide the cores among them.
            0 => (cores / usize::from(nodes)).max(1) as u32,
            workers => workers,
        };
        let has_default_queue = configured.waiting_per_worker == JobsConfig::default().waiting_per_worker;

        let mut node_jobs = Vec::new();
        for index in 0..usize::from(nodes) {
            let workers = value_for_node(&self.workers, index).unwrap_or(default_workers);
            let mut waiting_per_worker = configured.waiting_per_worker;
            if has_default_queue {
                let requests_per_worker = concurrent_requests.div_ceil(workers);
                waiting_per_worker = waiting_per_worker.max(requests_per_worker);
            }
            node_jobs.push(JobsConfig {
                workers,
                waiting_per_worker,
                simulated_delay_ms: value_for_node(&self.delay, index).unwrap_or(configured.simulated_delay_ms),
                ..configured.clone()
            });
        }
        node_jobs
    }
}
