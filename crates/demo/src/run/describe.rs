//! Describes a resolved run in a manifest, before its load starts. The header is printed from this manifest, and the
//! measurements are added to it after the load.

use std::time::Duration;

use image_cloud_base::cli::variants;
use image_cloud_base::config::JobsConfig;
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::reported_settings::CURRENT_BUILD;

use super::arguments::{Arrivals, DemoArguments, FailureInjectionMode};
use super::node_conditions::record_attached_failures;
use super::resolve::RunPlan;
use crate::cluster::node_stats::NodeConditions;
use crate::load::host_info::HostMachineSpecs;
use crate::load::input_images::InputImage;
use crate::load::request_plan::OperationMix;
use crate::record::manifest::{RunDetails, RunManifest};
use crate::record::settings::{InputImageStats, LoadTestSettings, RunConditions, ToolVersion};

const NO_LABELS: &str = "--op mix only encrypts, because no image can be labeled; hint: use larger images";

/// `node_urls` has the address of every member of the cluster.
pub(crate) fn describe_run(
    plan: &RunPlan,
    id: String,
    host: HostMachineSpecs,
    node_urls: Vec<String>,
    images: &[InputImage],
) -> RunManifest {
    let own_nodes = &plan.own_nodes;
    let arguments = &plan.arguments;
    let node_jobs = own_nodes.as_ref().map(|own| own.jobs.as_slice()).unwrap_or_default();
    let conditions = RunConditions::new(arguments, node_jobs);
    let mut run = LoadTestSettings {
        id,
        nodes: node_urls.len(),
        workers_per_node: conditions.uniform_workers(),
        attached: if own_nodes.is_some() { Vec::new() } else { node_urls },
        ..load_settings(plan)
    };
    let mut warnings = plan.warnings.clone();
    let falls_back_to_sealing = match arguments.op {
        OperationMix::Mix => true,
        OperationMix::Seal | OperationMix::Label | OperationMix::Share => false,
    };
    if falls_back_to_sealing && !images.iter().any(|image| image.takes_label) {
        run.operation = variants::name(&OperationMix::Seal);
        warnings.push(NO_LABELS.to_owned());
    }
    let details = RunDetails {
        has_generated_images: arguments.images.is_none(),
        has_attached_key: plan.cluster_key.is_some(),
        waiting_per_worker: node_jobs.iter().map(|jobs| jobs.waiting_per_worker).collect(),
        // The demo's own nodes run this binary.
        node_builds: vec![CURRENT_BUILD.to_owned(); node_jobs.len()],
        ..RunDetails::default()
    };
    let checksums = images.iter().map(|image| (image.name.clone(), blake3::hash(&image.bytes).to_string()));
    let mut manifest = RunManifest {
        tool: ToolVersion::current(),
        spec: plan.requested.clone(),
        command: Some(plan.arguments.command.clone()),
        not_reproduced: plan.not_reproduced(),
        node_settings: own_nodes.as_ref().map(|own| own.changed_settings.clone()).unwrap_or_default(),
        planned: conditions.duration_s.is_none().then(|| arguments.total()),
        target_in_flight: run.rate.is_none().then(|| arguments.concurrent_requests()),
        images: images.iter().map(initial_image_stats).collect(),
        image_checksums: checksums.collect(),
        thresholds: arguments.threshold.iter().map(|threshold| threshold.expression.clone()).collect(),
        details: Some(details),
        host,
        run,
        conditions,
        warnings,
        ..RunManifest::default()
    };
    if own_nodes.is_none() {
        // The option is believed until the nodes have responded.
        let has_random_failures = arguments.failures == Some(FailureInjectionMode::Random);
        record_attached_failures(&mut manifest, plan, has_random_failures);
    }
    manifest
}

fn load_settings(plan: &RunPlan) -> LoadTestSettings {
    let arguments = &plan.arguments;
    LoadTestSettings {
        seed: plan.seed,
        model: if arguments.rate.is_some() { "open".to_owned() } else { "closed".to_owned() },
        rate: arguments.rate,
        clients: arguments.clients,
        // Zero means that the time limits the run, and not a number of requests.
        requests_each: if arguments.duration.is_some() { 0 } else { arguments.requests },
        operation: variants::name(&arguments.op),
        failures: variants::name(&plan.failures),
        verify: arguments.verify.to_string(),
        ..LoadTestSettings::default()
    }
}

/// Describes an input image. The statistics of its responses are filled in when the report is computed.
fn initial_image_stats(image: &InputImage) -> InputImageStats {
    let (width, height) = image.size;
    InputImageStats {
        name: image.name.clone(),
        format: image.format.to_owned(),
        width,
        height,
        bytes: image.bytes.len() as u64,
        responses: 0,
        mean_response_bytes: None,
    }
}

impl RunConditions {
    /// Describes a run. `node_jobs` has the settings of the demo's own nodes, and is empty for an attached cluster.
    pub(crate) fn new(arguments: &DemoArguments, node_jobs: &[JobsConfig]) -> RunConditions {
        let mut nodes = Vec::new();
        for (id, jobs) in (1..).zip(node_jobs) {
            nodes.push(NodeConditions {
                node: NodeId(id),
                workers: jobs.workers,
                delay_ms: Some(jobs.simulated_delay_ms),
            });
        }
        let arrivals = if arguments.arrivals == Some(Arrivals::Poisson) { "poisson" } else { "uniform" };
        let seconds = |time: Option<Duration>| time.map(|time| time.as_secs_f64());
        RunConditions {
            duration_s: seconds(arguments.duration),
            fail_for_s: seconds(arguments.fail_for),
            placement: arguments.placement.to_string(),
            nodes,
            latency_ms: arguments.latency.clone(),
            bandwidth_mbit: arguments.bandwidth.clone(),
            down: arguments.down.unwrap_or(0),
            warm_up_s: seconds(arguments.warm_up),
            ramp_s: seconds(arguments.ramp),
            arrivals: arrivals.to_owned(),
            timeout_s: seconds(arguments.timeout),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_is_described_by_its_width_height_and_length() {
        let image =
            InputImage { name: String::new(), format: "png", size: (4, 3), takes_label: false, bytes: "12345".into() };
        let stats = initial_image_stats(&image);
        assert_eq!((stats.width, stats.height, stats.bytes), (4, 3, 5));
    }
}
