//! Describes a resolved run in a manifest, before its load starts. The header is printed from this manifest, and the
//! measurements are added to it after the load.

use image_cloud_base::cli::variants;
use image_cloud_protocol::reported_settings::CURRENT_BUILD;

use super::node_conditions::record_attached_failures;
use super::options::{DemoRunOptions, FailureInjectionMode};
use super::resolve::ResolvedRun;
use crate::load::host_info::HostMachineSpecs;
use crate::load::input_images::InputImage;
use crate::load::request_plan::OperationMix;
use crate::record::manifest::{RunDetails, RunManifest};
use crate::record::settings::{InputImageStats, LoadTestSettings, RunConditions, ToolVersion};

const NO_LABELS: &str = "--op mix only encrypts, because no image can be labeled; hint: use larger images";

/// `node_urls` has the address of every member of the cluster.
pub(crate) fn describe_run(
    resolved: &ResolvedRun,
    id: String,
    host: HostMachineSpecs,
    node_urls: Vec<String>,
    images: &[InputImage],
) -> RunManifest {
    let ResolvedRun { options, own_nodes, .. } = resolved;
    let arguments = &options.arguments;
    let node_jobs = own_nodes.as_ref().map(|own| own.jobs.as_slice()).unwrap_or_default();
    let conditions = RunConditions::new(&arguments.conditions, node_jobs);
    let mut run = LoadTestSettings {
        id,
        nodes: node_urls.len(),
        workers_per_node: conditions.uniform_workers(),
        attached: if own_nodes.is_some() { Vec::new() } else { node_urls },
        ..load_settings(options)
    };
    let mut warnings = resolved.warnings.clone();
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
        has_attached_key: options.cluster_key.is_some(),
        waiting_per_worker: node_jobs.iter().map(|jobs| jobs.waiting_per_worker).collect(),
        // The demo's own nodes run this binary.
        node_builds: vec![CURRENT_BUILD.to_owned(); node_jobs.len()],
        ..RunDetails::default()
    };
    let checksums = images.iter().map(|image| (image.name.clone(), blake3::hash(&image.bytes).to_string()));
    let mut manifest = RunManifest {
        tool: ToolVersion::current(),
        spec: resolved.requested.clone(),
        command: Some(resolved.command.clone()),
        not_reproduced: resolved.not_reproduced(),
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
        record_attached_failures(&mut manifest, options, has_random_failures);
    }
    manifest
}

fn load_settings(options: &DemoRunOptions) -> LoadTestSettings {
    let arguments = &options.arguments;
    LoadTestSettings {
        seed: options.seed,
        model: if arguments.rate.is_some() { "open".to_owned() } else { "closed".to_owned() },
        rate: arguments.rate,
        clients: arguments.clients,
        // Zero means that the time limits the run, and not a number of requests.
        requests_each: if arguments.conditions.duration.is_some() { 0 } else { arguments.requests },
        operation: variants::name(&arguments.op),
        failures: variants::name(&options.failures),
        verify: arguments.verify.to_string(),
        ..LoadTestSettings::default()
    }
}

/// Describes an input image. The statistics of its responses (`answers`) are filled in when the report is computed.
fn initial_image_stats(image: &InputImage) -> InputImageStats {
    let (width, height) = image.size;
    InputImageStats {
        name: image.name.clone(),
        format: image.format.to_owned(),
        width,
        height,
        bytes: image.bytes.len() as u64,
        answers: 0,
        mean_answer_bytes: None,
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
