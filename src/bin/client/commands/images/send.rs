//! `client 1 5`: sends 5 sequential requests as client 1, using generated test images.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use image_cloud_base::id::NodeId;
use image_cloud_base::time::now;
use image_cloud_base::units::parse::integer_parser;
use image_cloud_client::api::new_request_id;
use image_cloud_client::sharing::output_file::{OutputDestination, OverwritePolicy};
use image_cloud_client::{Cluster, Job, JobError, JobOutput, JobSpec};

use crate::commands::images::test_images;
use crate::support::exit::{CliExitCode, CommandError};
use crate::support::image_job::{DeadlineArguments, ImageEncodingArgument};
use crate::support::output::{format_size, print_line};
use crate::support::target::ClusterConnectionArguments;

#[derive(Clone, Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  client 1 5               send 5 requests as client 1, into results/client-1/\n  client send 2 100 \
     --out /tmp/sealed --form stored\n\nResults from an earlier run with the same client number are overwritten."
)]
pub struct SendTestImagesArguments {
    /// Client number
    #[arg(value_name = "CLIENT", value_parser = clap::value_parser!(u32).range(1..))]
    pub client: u32,
    /// Number of requests to send
    #[arg(value_name = "REQUESTS", value_parser = integer_parser::<u32>(1..=1_000_000))]
    pub requests: u32,
    /// Output directory [default: results/client-CLIENT]
    #[arg(long, value_name = "DIR")]
    pub out: Option<PathBuf>,
    /// Encoding of the encrypted images
    #[arg(long, value_enum, default_value_t)]
    pub form: ImageEncodingArgument,
    #[command(flatten)]
    pub deadline: DeadlineArguments,
}

pub async fn run(arguments: SendTestImagesArguments, target: &ClusterConnectionArguments) -> Result<(), CommandError> {
    let SendTestImagesArguments { client, requests, .. } = arguments;
    let cluster = target.open(Some(arguments.deadline.deadline))?;
    cluster.ping_any().await?;
    let directory = arguments.out.unwrap_or_else(|| PathBuf::from(format!("results/client-{client}")));
    std::fs::create_dir_all(&directory).map_err(|error| {
        CommandError::from_io(
            format!("cannot create {}", directory.display()),
            &error,
            "choose another directory with --out",
        )
    })?;

    let start = now();
    let mut jobs_by_node: BTreeMap<NodeId, u32> = BTreeMap::new();
    let mut last_failure = None;
    for number in 1..=requests {
        match send_one(&cluster, client, number, arguments.form, &directory).await? {
            Ok((line, node)) => {
                *jobs_by_node.entry(node).or_default() += 1;
                print_line(&format!("request {number}/{requests}: {line}"))?;
            }
            Err(failure) => {
                print_line(&format!("request {number}/{requests}: failed: {failure}"))?;
                last_failure = Some(failure);
            }
        }
    }
    let succeeded: u32 = jobs_by_node.values().sum();
    let per_node: Vec<String> = jobs_by_node.iter().map(|(node, jobs)| format!("node {node}: {jobs}")).collect();
    print_line(&format!(
        "client {client}: {succeeded} of {requests} requests succeeded in {:.2} s ({}); results in {}",
        now().since(start).as_secs_f64(),
        if per_node.is_empty() { "no node".into() } else { per_node.join(", ") },
        directory.display()
    ))?;
    match last_failure {
        None => Ok(()),
        // If every request failed, exit with the code of the last failure. If only some failed, exit with code 1.
        Some(failure) if succeeded == 0 => Err(CommandError { message: None, ..failure.into() }),
        Some(_) => Err(CommandError::silent(CliExitCode::Failure)),
    }
}

/// Sends one request and writes its result. The inner error fails only this request; the outer error aborts the
/// command.
async fn send_one(
    cluster: &Cluster,
    client: u32,
    number: u32,
    form: ImageEncodingArgument,
    directory: &Path,
) -> Result<Result<(String, NodeId), JobError>, CommandError> {
    let image = test_images::generate(client, number)
        .map_err(|error| CommandError::new(CliExitCode::Failure, format!("cannot generate a test image: {error}")))?;
    let description = format!("{} ({})", image.name, format_size(image.file.len()));
    let work = JobSpec::Seal(form.into());
    let job = Job { id: new_request_id(), image: image.file.into(), name: image.name, work };
    let start = now();
    let job_output = match cluster.run(job).await {
        Ok(job_output) => job_output,
        Err(failure) => return Ok(Err(failure)),
    };
    let elapsed = now().since(start);
    let path = directory.join(format!("request-{number}.png"));
    OutputDestination::check(&path, OverwritePolicy::Replace)?.write(&job_output.image)?;
    let line = format!(
        "{description} -> {} ({}), node {}, {}, {:.1} ms",
        path.display(),
        format_size(job_output.image.len()),
        job_output.node,
        describe_placement(&job_output),
        elapsed.as_secs_f64() * 1e3
    );
    Ok(Ok((line, job_output.node)))
}

/// Describes how the request was placed and which attempts failed, e.g. "placed by the coordinator after busy,
/// timeout".
fn describe_placement(job_output: &JobOutput) -> String {
    let placed_by = job_output.attempts.last().map_or("client", |attempt| attempt.placed_by.as_str());
    let failures: Vec<&str> = job_output.attempts.iter().filter_map(|attempt| attempt.failure.as_deref()).collect();
    match failures.is_empty() {
        true => format!("placed by the {placed_by}"),
        false => format!("placed by the {placed_by} after {}", failures.join(", ")),
    }
}
