//! Adds the conditions that the nodes state about themselves to a run's manifest, and warns about those that the user
//! probably does not expect.

use std::collections::BTreeMap;

use image_cloud_base::cli::variants;
use image_cloud_client::observe::describe_events::format_nodes;
use image_cloud_protocol::id::{NodeId, NodeLoad};
use image_cloud_protocol::reported_settings::{CURRENT_BUILD, DEBUG_BUILD, RELEASE_BUILD, ReportedSettings};

use super::arguments::FailureInjectionMode;
use super::resolve::{ClusterTarget, RunPlan};
use crate::cluster::observer::DemoClusterObserver;
use crate::record::manifest::RunManifest;

const NO_RANDOM_FAILURES: &str = "--failures random has no effect with --attach, because no node fails at random; \
                                  hint: start each node with `cloud-node N --failures`, or use --failures scenario";
const UNWANTED_RANDOM_FAILURES: &str = "the attached nodes fail at random, which the demo cannot turn off; hint: \
                                        restart them without --failures, or pass --failures random";

type SettingsByNode = BTreeMap<NodeId, ReportedSettings>;

/// Records what the nodes have reported so far, in place of their earlier reports. Returns the warnings.
pub(super) fn record(manifest: &mut RunManifest, plan: &RunPlan, observer: &DemoClusterObserver) -> Vec<String> {
    let reported = observer.reported_settings();
    manifest.details.get_or_insert_default().node_builds = list(&reported, |node| node.build.clone());
    manifest.cluster.worker_limits = observer.worker_limits();

    let mut warnings = Vec::new();
    if matches!(plan.target, ClusterTarget::Attached { .. }) {
        manifest.conditions.nodes = observer.node_conditions();
        let details = manifest.details.get_or_insert_default();
        details.waiting_per_worker = list(&reported, |node| node.waiting_per_worker);
        details.attached_strategies = list(&reported, |node| node.strategy.clone());

        let has_random_failures = fail_at_random(&reported, plan);
        record_attached_failures(manifest, plan, has_random_failures);
        warnings.extend(failure_warning(plan, has_random_failures).map(str::to_owned));
    }
    warnings.extend(build_warning(&reported, CURRENT_BUILD));

    let limited_nodes: Vec<NodeId> = manifest.cluster.worker_limits.keys().copied().collect();
    set_not_reproduced(manifest, "worker limit", !limited_nodes.is_empty());
    if !limited_nodes.is_empty() {
        warnings.push(format!(
            "{} could not start all workers; hint: raise the limit on threads (`ulimit -u`), or use fewer workers",
            format_nodes(&limited_nodes)
        ));
    }
    warnings
}

/// Returns each node's value, or nothing if any node responded without it.
fn list<T>(reported: &SettingsByNode, value: impl Fn(&ReportedSettings) -> Option<T>) -> Vec<T> {
    let values: Option<Vec<T>> = reported.values().map(value).collect();
    values.unwrap_or_default()
}

/// Returns whether any attached node fails at random. For a node that does not say, `--failures random` is believed.
pub(super) fn fail_at_random(reported: &SettingsByNode, plan: &RunPlan) -> bool {
    let is_claimed = plan.arguments.failures == Some(FailureInjectionMode::Random);
    reported.values().any(|node| node.random_failures.unwrap_or(is_claimed))
}

pub(super) fn record_attached_failures(manifest: &mut RunManifest, plan: &RunPlan, has_random_failures: bool) {
    let mode = match plan.failures {
        FailureInjectionMode::Scenario => FailureInjectionMode::Scenario,
        _ if has_random_failures => FailureInjectionMode::Random,
        _ => FailureInjectionMode::None,
    };
    manifest.run.failures = variants::name(&mode);
    manifest.details.get_or_insert_default().has_random_failures = has_random_failures;
    set_not_reproduced(manifest, "failures", has_random_failures);
}

fn set_not_reproduced(manifest: &mut RunManifest, condition: &str, is_listed: bool) {
    manifest.not_reproduced.retain(|name| name != condition);
    if is_listed {
        manifest.not_reproduced.push(condition.to_owned());
    }
}

fn failure_warning(plan: &RunPlan, has_random_failures: bool) -> Option<&'static str> {
    match plan.arguments.failures? {
        FailureInjectionMode::Random if !has_random_failures => Some(NO_RANDOM_FAILURES),
        FailureInjectionMode::None if has_random_failures => Some(UNWANTED_RANDOM_FAILURES),
        _ => None,
    }
}

fn build_warning(reported: &SettingsByNode, demo_build: &str) -> Option<String> {
    let debug_builds = reported.iter().filter(|(_, settings)| settings.build.as_deref() == Some(DEBUG_BUILD));
    let nodes: Vec<NodeId> = debug_builds.map(|(node, _)| *node).collect();
    if demo_build != RELEASE_BUILD || nodes.is_empty() {
        return None;
    }
    Some(format!(
        "the results are those of a slow debug build on {}; hint: build the nodes with --release, and restart them",
        format_nodes(&nodes)
    ))
}

/// Returns the sum of each reachable node's `--simulated-load` and added load. Nodes with neither are left out.
pub(super) fn simulated_loads(observer: &DemoClusterObserver) -> BTreeMap<NodeId, NodeLoad> {
    let mut loads = BTreeMap::new();
    for status in observer.statuses() {
        let Some(parts) = status.load_parts else { continue };
        let hundredths = parts.simulated.hundredths().saturating_add(parts.added.hundredths());
        if hundredths > 0 {
            loads.insert(status.node, NodeLoad::from_hundredths(hundredths));
        }
    }
    loads
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::record::condition_list::ConditionList;
    use crate::test_fixtures::{manifest, parse_arguments};

    fn reports(key: &str, values: &Value) -> SettingsByNode {
        serde_json::from_value(json!({"1": {key: values[0]}, "2": {key: values[1]}})).unwrap()
    }

    #[test]
    fn nodes_decide_on_random_failures_unless_they_are_too_old() {
        for (mode, nodes, expected, warning) in [
            ("none", json!([false, null]), "none", None),
            ("none", json!([false, true]), "random", Some(UNWANTED_RANDOM_FAILURES)),
            ("random", json!([false, false]), "none", Some(NO_RANDOM_FAILURES)),
            ("random", json!([false, null]), "random", None),
            ("random", json!([true, true]), "random", None),
            ("scenario", json!([false, null]), "scenario", None),
            ("scenario", json!([true, null]), "scenario and random", None),
        ] {
            let arguments = parse_arguments(&["--attach", "h:1", "--op", "label", "--failures", mode]);
            let plan = arguments.resolve().unwrap();
            let mut manifest = manifest();
            manifest.run.attached.push("h:1".to_owned());
            let has_random_failures = fail_at_random(&reports("random_failures", &nodes), &plan);
            record_attached_failures(&mut manifest, &plan, has_random_failures);
            assert_eq!(ConditionList::of(&manifest).text("failures"), expected, "{mode} on {nodes}");
            assert_eq!(failure_warning(&plan, has_random_failures), warning, "{mode} on {nodes}");
        }
    }

    #[test]
    fn only_a_release_demo_warns_about_debug_nodes() {
        let mixed = reports("build", &json!([null, "debug"]));
        assert!(build_warning(&mixed, RELEASE_BUILD).unwrap().contains("debug build on node 2;"));
        assert_eq!(build_warning(&mixed, DEBUG_BUILD), None);
        assert_eq!(build_warning(&reports("build", &json!([null, "release"])), RELEASE_BUILD), None);
    }
}
