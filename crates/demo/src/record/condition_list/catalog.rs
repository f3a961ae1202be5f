//! Defines each condition: its name, its topic, its rule for merging, and how to read it from a manifest.

use image_cloud_base::cli::variants;
use image_cloud_base::config::ElectionStrategyName;
use image_cloud_protocol::units::format::format_size;
use serde_json::{Value, json};

use self::MergeRule::{Any, PerMachine, Same, Sum};
use self::Topic::{Checks, Cluster, Failures, Host, Load};
use super::{Condition, ConditionList, NONE, SCENARIO_AND_RANDOM};
use crate::cluster::election_rule::ElectionRule;
use crate::format::format_count;
use crate::load::request_plan::OperationMix;
use crate::record::manifest::RunManifest;
use crate::record::settings::{DEFAULT_REQUEST_TIMEOUT, describe_operation};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Topic {
    Load,
    Cluster,
    Failures,
    Checks,
    Host,
}

/// How the values of concurrent runs combine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MergeRule {
    /// The runs should agree. If they do not, all values are listed, with a warning.
    Same,
    /// The runs may differ, and all values are listed.
    PerMachine,
    /// What any run did affects all of them, so every value wins over `none`.
    Any,
    Sum,
}

struct Definition {
    name: &'static str,
    topic: Topic,
    rule: MergeRule,
    read: ReadValue,
}

/// Returns `None` if the value is unknown.
type ReadValue = fn(&RunManifest) -> Option<String>;

const fn define(name: &'static str, topic: Topic, rule: MergeRule, read: ReadValue) -> Definition {
    Definition { name, topic, rule, read }
}

const CATALOG: &[Definition] = &[
    define("operation", Load, Same, |manifest| text(describe_operation(&manifest.run.operation))),
    define("clients", Load, Sum, |manifest| count(manifest.run.clients.into())),
    define("requests", Load, Same, |manifest| count_or_none(manifest.run.requests_each)),
    define("duration", Load, Same, |manifest| seconds(manifest.conditions.duration_s)),
    define("rate", Load, Sum, |manifest| manifest.run.rate.map_or(text(NONE), text)),
    define("arrivals", Load, Same, |manifest| text(&manifest.conditions.arrivals)),
    define("warm-up", Load, Same, |manifest| seconds(manifest.conditions.warm_up_s)),
    define("ramp", Load, Same, |manifest| seconds(manifest.conditions.ramp_s)),
    define("timeout", Load, Same, |manifest| timeout(manifest.conditions.timeout_s)),
    define("machines", Load, Sum, |manifest| text(manifest.merged_from.len().max(1))),
    define("images", Load, Same, images),
    define("nodes", Cluster, Same, |manifest| count(manifest.run.nodes as u64)),
    define("cluster", Cluster, Same, |manifest| text(if has_own_nodes(manifest) { "local" } else { "attached" })),
    define("placement", Cluster, Same, |manifest| text(&manifest.conditions.placement)),
    define("election", Cluster, Same, election),
    define("workers", Cluster, Same, workers),
    define("worker limit", Cluster, Same, worker_limit),
    define("delay", Cluster, Same, delay),
    define("queue limit", Cluster, Same, queue_limit),
    define("latency", Cluster, Same, |manifest| link(&manifest.conditions.latency_ms, "ms")),
    define("bandwidth", Cluster, Same, |manifest| link(&manifest.conditions.bandwidth_mbit, "Mbit/s")),
    define("failures", Failures, Any, failures),
    define("fail-for", Failures, Any, |manifest| seconds(manifest.conditions.fail_for_s)),
    define("down", Failures, Any, |manifest| count_or_none(manifest.conditions.down.into())),
    define("nodes kept down", Failures, Any, nodes_kept_down),
    define("verify", Checks, Same, |manifest| text(&manifest.run.verify)),
    define("decrypted", Checks, Same, decrypted),
    define("image checksum", Checks, Same, image_checksum),
    define("seed", Host, PerMachine, |manifest| text(manifest.run.seed)),
    define("version", Host, PerMachine, |manifest| text(manifest.tool.version.clone())),
    define("build", Host, Same, |manifest| text(manifest.tool.profile.trim_end_matches(" build"))),
    define("node build", Host, Same, node_build),
    define("cores", Host, PerMachine, |manifest| count(manifest.host.cores as u64)),
    define("CPU quota", Host, PerMachine, cpu_quota),
    define("memory", Host, PerMachine, memory),
    define("os", Host, PerMachine, |manifest| text(manifest.host.os.clone())),
    define("addresses", Host, PerMachine, addresses),
];

/// For these conditions, the `demo merge` of older releases recorded only the first run's value.
const LOST_BY_OLDER_MERGES: [&str; 7] = ["arrivals", "ramp", "timeout", "placement", "latency", "bandwidth", "verify"];

impl ConditionList {
    /// Returns the conditions of a recorded run. Whatever an older release did not record is unknown.
    pub fn of(manifest: &RunManifest) -> ConditionList {
        if !manifest.inherited_conditions.is_empty() {
            return manifest.inherited_conditions.clone();
        }
        let mut list = Vec::new();
        let is_older_merge = !manifest.merged_from.is_empty() && manifest.command.is_none();
        for definition in CATALOG {
            let is_lost = is_older_merge && LOST_BY_OLDER_MERGES.contains(&definition.name);
            let value = if is_lost { None } else { (definition.read)(manifest) };
            list.push(Condition { name: definition.name.to_owned(), value });
        }
        for (key, value) in &manifest.node_settings {
            let value = setting(value);
            let is_zero_load = key == "jobs.simulated_load" && value.as_deref() == Some("0.0");
            if name_of_setting(key) == key && !is_zero_load {
                list.push(Condition { name: key.clone(), value });
            }
        }
        ConditionList(list)
    }
}

/// Returns the name of the condition that a node setting determines.
pub(crate) fn name_of_setting(key: &str) -> &str {
    match key {
        "election.strategy" => "election",
        "failures.random" => "failures",
        "jobs.simulated_delay_ms" => "delay",
        "jobs.waiting_per_worker" => "queue limit",
        "jobs.workers" => "workers",
        other => other,
    }
}

/// Node settings are not in the catalog, and come last.
pub(super) fn position(name: &str) -> usize {
    CATALOG.iter().position(|definition| definition.name == name).unwrap_or(CATALOG.len())
}

pub(crate) fn topic(name: &str) -> Topic {
    CATALOG.get(position(name)).map_or(Cluster, |definition| definition.topic)
}

pub(super) fn merge_rule(name: &str) -> MergeRule {
    CATALOG.get(position(name)).map_or(Same, |definition| definition.rule)
}

pub(super) fn goes_without_saying(condition: &Condition) -> bool {
    match condition.name.as_str() {
        "failures" | "verify" => false,
        "arrivals" => condition.text() == "uniform",
        "machines" => condition.text() == "1",
        "timeout" => condition.value == timeout(None),
        _ => condition.text() == NONE,
    }
}

/// A text that was not recorded is read as empty.
fn text(value: impl ToString) -> Option<String> {
    Some(value.to_string()).filter(|text| !text.is_empty())
}

/// A number that was not recorded is read as zero.
fn count(number: u64) -> Option<String> {
    (number > 0).then(|| number.to_string())
}

fn count_or_none(number: u32) -> Option<String> {
    if number == 0 { text(NONE) } else { text(number) }
}

fn seconds(time_s: Option<f64>) -> Option<String> {
    time_s.map_or(text(NONE), |time_s| Some(format!("{time_s} s")))
}

fn timeout(requested_s: Option<f64>) -> Option<String> {
    seconds(requested_s.or(Some(DEFAULT_REQUEST_TIMEOUT.as_secs_f64())))
}

fn join(values: &[impl ToString]) -> String {
    values.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

/// Formats the value that all nodes share, or else each node's value.
fn per_node<T: PartialEq + ToString>(values: &[T]) -> Option<String> {
    let first = values.first()?;
    let are_equal = values.iter().all(|value| value == first);
    Some(if are_equal { first.to_string() } else { join(values) })
}

fn link<T: PartialEq + ToString>(values: &[T], unit: &str) -> Option<String> {
    per_node(values).map_or(text(NONE), |values| Some(format!("{values} {unit}")))
}

fn setting(value: &Value) -> Option<String> {
    match value {
        Value::Array(values) => per_node(values),
        Value::String(value) => text(value),
        other => text(other),
    }
}

fn has_own_nodes(manifest: &RunManifest) -> bool {
    manifest.run.attached.is_empty()
}

fn has_generated_images(manifest: &RunManifest) -> Option<bool> {
    match &manifest.details {
        Some(details) => Some(details.has_generated_images),
        None => Some(!manifest.command.as_ref()?.has("images")),
    }
}

/// Generated images count as equal, because the seed changes only their pixels.
fn images(manifest: &RunManifest) -> Option<String> {
    let count = manifest.images.len() as u64;
    if has_generated_images(manifest)? {
        return Some(format!("{count} generated"));
    }
    let bytes = manifest.images.iter().map(|image| image.bytes).fold(0, u64::saturating_add);
    Some(format!("{} ({})", format_count(count, "file"), format_size(bytes)))
}

fn image_checksum(manifest: &RunManifest) -> Option<String> {
    if has_generated_images(manifest)? {
        return text(NONE);
    }
    let mut hasher = blake3::Hasher::new();
    for image in &manifest.images {
        hasher.update(manifest.image_checksums.get(&image.name)?.as_bytes());
    }
    Some(format!("{:.8}", hasher.finalize().to_hex().as_str()))
}

/// Names the rule as `--election` does.
fn election(manifest: &RunManifest) -> Option<String> {
    if !has_own_nodes(manifest) {
        let strategies = &manifest.details.as_ref()?.attached_strategies;
        // Attached nodes do not report which nodes they prefer.
        let prefers_highest_id = false;
        let rules: Vec<String> = strategies.iter().map(|strategy| rule_name(strategy, prefers_highest_id)).collect();
        return per_node(&rules);
    }
    let settings = &manifest.node_settings;
    let descending_ids: Vec<_> = manifest.conditions.nodes.iter().rev().map(|node| node.node).collect();
    let prefers_highest_id = settings.get("election.prefer") == Some(&json!(descending_ids));
    let default_strategy = variants::name(&ElectionStrategyName::default());
    let strategy = settings.get("election.strategy").and_then(Value::as_str).unwrap_or(&default_strategy);
    Some(rule_name(strategy, prefers_highest_id))
}

/// A strategy that this build does not know keeps its recorded name.
fn rule_name(strategy: &str, prefers_highest_id: bool) -> String {
    match variants::parse(strategy) {
        Some(strategy) => variants::name(&ElectionRule::from_settings(strategy, prefers_highest_id)),
        None => strategy.to_owned(),
    }
}

fn workers(manifest: &RunManifest) -> Option<String> {
    let workers: Vec<u32> = manifest.conditions.nodes.iter().map(|node| node.workers).collect();
    per_node(&workers).or_else(|| text(manifest.run.workers_per_node?))
}

fn node_build(manifest: &RunManifest) -> Option<String> {
    per_node(&manifest.details.as_ref()?.node_builds)
}

fn worker_limit(manifest: &RunManifest) -> Option<String> {
    // A node that is too old to report its build would not report a limit either.
    let without_limit = node_build(manifest).map(|_| NONE.to_owned());
    let mut limits = Vec::new();
    for conditions in &manifest.conditions.nodes {
        let limit = manifest.cluster.worker_limits.get(&conditions.node).map(u32::to_string);
        limits.push(limit.or(without_limit.clone())?);
    }
    per_node(&limits)
}

fn delay(manifest: &RunManifest) -> Option<String> {
    let delays: Vec<u64> = manifest.conditions.nodes.iter().map(|node| node.delay_ms).collect::<Option<_>>()?;
    match per_node(&delays) {
        Some(values) if values == "0" => text(NONE),
        Some(values) => Some(format!("{values} ms")),
        // The releases that did not list their own nodes could not delay them.
        None if has_own_nodes(manifest) => text(NONE),
        None => None,
    }
}

fn queue_limit(manifest: &RunManifest) -> Option<String> {
    let limits = per_node(&manifest.details.as_ref()?.waiting_per_worker)?;
    Some(format!("{limits} per worker"))
}

fn failures(manifest: &RunManifest) -> Option<String> {
    let has_random_failures = manifest.details.as_ref().is_some_and(|details| details.has_random_failures);
    let has_both = manifest.run.failures == "scenario" && has_random_failures;
    if has_both { text(SCENARIO_AND_RANDOM) } else { text(&manifest.run.failures) }
}

fn nodes_kept_down(manifest: &RunManifest) -> Option<String> {
    match &manifest.details {
        Some(details) if details.nodes_kept_down.is_empty() => text(NONE),
        Some(details) => {
            let names: Vec<String> = details.nodes_kept_down.iter().map(|node| format!("node {node}")).collect();
            Some(join(&names))
        }
        None if manifest.conditions.down == 0 => text(NONE),
        None => None,
    }
}

fn decrypted(manifest: &RunManifest) -> Option<String> {
    let may_encrypt = manifest.run.operation_mix().is_none_or(OperationMix::encrypts);
    if !may_encrypt || manifest.run.verify == NONE {
        return text(NONE);
    }
    let has_key = has_own_nodes(manifest) || manifest.details.as_ref()?.has_attached_key;
    text(if has_key { "yes" } else { "no" })
}

fn cpu_quota(manifest: &RunManifest) -> Option<String> {
    match manifest.processors.quota_cores {
        Some(cores) => Some(format!("{cores:.2} cores")),
        None if manifest.details.is_some() => text(NONE),
        None => None,
    }
}

fn memory(manifest: &RunManifest) -> Option<String> {
    let bytes = manifest.host.memory_bytes;
    (bytes > 0).then(|| format_size(bytes))
}

fn addresses(manifest: &RunManifest) -> Option<String> {
    let mut addresses = manifest.run.attached.clone();
    addresses.sort();
    if addresses.is_empty() { text(NONE) } else { Some(join(&addresses)) }
}
