//! `client 1 5`: sends 5 sequential requests as client 1, using generated test images.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use image_cloud_base::cli::wrap_for_terminal;
use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::problem_details::ProblemCode;
use image_cloud_base::protocol::user::BodyHash;
use image_cloud_base::time::now;
use image_cloud_base::units::parse::integer_parser;
use image_cloud_client::api::new_request_id;
use image_cloud_client::sharing::output_file::{OutputDestination, OverwritePolicy};
use image_cloud_client::{Cluster, ImageOwnershipTerms, Job, JobError, JobOutput, JobSpec, UserRequestSigner};
use image_cloud_image::ImageSizeLimits;
use image_cloud_image::test_images;
use serde_json::json;

use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::{CliExitCode, CommandError, without_hints};
use crate::support::image_job::{ImageEncodingArgument, image_id};
use crate::support::report::{Report, Reporter};
use crate::support::retries::describe_retries;
use crate::support::user_identity::UserIdentityArguments;

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client 1 5               send 5 requests as client 1, into results/client-1/
  client send 2 100 --out /tmp/sealed --form stored

Results from an earlier run with the same client number are overwritten.")]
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
    #[arg(long = "form", value_name = "FORM", value_enum, default_value_t)]
    pub encoding: ImageEncodingArgument,
    #[command(flatten)]
    pub user: UserIdentityArguments,
}

pub async fn run(
    arguments: SendTestImagesArguments,
    target: &ClusterConnectionArguments,
    reporter: Reporter,
) -> Result<(), CommandError> {
    let SendTestImagesArguments { client, requests, .. } = arguments;
    let cluster = target.open(None)?;
    cluster.wait_for_any_node().await?;
    let signer = find_signer(&cluster, &arguments.user).await?;
    let directory = arguments.out.clone().unwrap_or_else(|| PathBuf::from(format!("results/client-{client}")));
    std::fs::create_dir_all(&directory).map_err(|error| {
        CommandError::from_io(
            format!("cannot create {}", directory.display()),
            &error,
            "choose another directory with --out",
        )
    })?;

    let limits = target.limits();
    let start = now();
    let mut jobs_by_node: BTreeMap<NodeId, u32> = BTreeMap::new();
    let mut last_failure = None;
    for number in 1..=requests {
        let report = match send_one(&cluster, signer.as_ref(), &arguments, number, &directory, &limits).await? {
            Ok((report, node)) => {
                *jobs_by_node.entry(node).or_default() += 1;
                report
            }
            Err(failure) => {
                let failure = CommandError::from(failure);
                // One line per request; the final error has the hints.
                let message = without_hints(failure.message.as_deref().unwrap_or_default());
                let report = Report::new("failed", json!({ "error": failure.to_json() }))
                    .output(format!("request {number}/{requests}: failed: {message}"));
                last_failure = Some(failure);
                report
            }
        };
        reporter.print(&report.field("client", client).field("request", number))?;
    }
    let (succeeded, elapsed): (u32, _) = (jobs_by_node.values().sum(), now().since(start));
    let per_node: Vec<String> = jobs_by_node.iter().map(|(node, jobs)| format!("node {node}: {jobs}")).collect();
    let nodes: Vec<_> = jobs_by_node.iter().map(|(node, jobs)| json!({ "node": node, "requests": jobs })).collect();
    let fields = json!({
        "client": client, "requests": requests, "succeeded": succeeded, "failed": requests - succeeded,
        "duration_ms": elapsed.as_millis() as u64, "nodes": nodes, "output": directory.to_string_lossy()
    });
    reporter.print(&Report::new("summary", fields).output(wrap_for_terminal(&format!(
        "client {client}: {succeeded} of {requests} requests succeeded in {:.2} s ({}); results in {}",
        elapsed.as_secs_f64(),
        if per_node.is_empty() { "no node".into() } else { per_node.join(", ") },
        directory.display()
    ))))?;
    match last_failure {
        None => Ok(()),
        // If every request failed, exit with the code of the last failure. If only some failed, exit with code 1.
        Some(failure) => {
            let error = if succeeded == 0 { failure } else { CommandError::silent(CliExitCode::Failure) };
            Err(CommandError {
                message: Some(format!("{} of {requests} requests failed", requests - succeeded)),
                ..error
            })
        }
    }
}

/// Returns the user who signs the requests, if one is specified, or if the nodes require credentials and this client has
/// no admin token.
async fn find_signer(
    cluster: &Cluster,
    user: &UserIdentityArguments,
) -> Result<Option<Arc<UserRequestSigner>>, CommandError> {
    let rejection = cluster.non_retryable_error().and_then(|error| error.problem_code());
    if user.user.is_none() && rejection != Some(ProblemCode::Unauthorized) {
        return Ok(None);
    }
    let session = user.keys.open_with(cluster.clone(), user.user.as_deref()).await.map_err(|error| match user.user {
        None if error.exit == CliExitCode::NotFound => CommandError::new(
            CliExitCode::Denied,
            "the cluster requires the admin token or a user's keys, and this computer has neither; hint: run `client \
             join` with a code, or pass --admin-token-file",
        ),
        _ => error,
    })?;
    Ok(Some(Arc::new(session.signer().clone())))
}

/// Sends one request and writes its result. The inner error fails only this request; the outer error aborts the
/// command.
async fn send_one(
    cluster: &Cluster,
    signer: Option<&Arc<UserRequestSigner>>,
    arguments: &SendTestImagesArguments,
    number: u32,
    directory: &Path,
    limits: &ImageSizeLimits,
) -> Result<Result<(Report, NodeId), JobError>, CommandError> {
    let SendTestImagesArguments { client, requests, encoding: form, .. } = *arguments;
    let image = test_images::generate(client, number)
        .map_err(|error| CommandError::new(CliExitCode::Failure, format!("cannot generate a test image: {error}")))?;
    let (input, input_bytes) = (image.name.clone(), image.file.len());
    let work = signer.map_or(JobSpec::Seal(form.into()), |signer| {
        let (signer, body) = (signer.clone(), BodyHash::from_body(&image.file));
        let terms = ImageOwnershipTerms { signer, to: Vec::new(), expires: None, leases_returnable: false, body };
        JobSpec::SealOwned(form.into(), terms)
    });
    let job = Job { id: new_request_id(), image: image.file.into(), name: image.name, work };
    let start = now();
    let job_output = match cluster.run(job).await {
        Ok(job_output) => job_output,
        Err(failure) => return Ok(Err(failure)),
    };
    let elapsed = now().since(start);
    let path = directory.join(format!("request-{number}.png"));
    OutputDestination::check(&path, OverwritePolicy::Replace)?.write(&job_output.image)?;
    let JobOutput { image, node, attempts, .. } = job_output;
    let placed_by = attempts.last().map_or("client", |attempt| attempt.placed_by.as_str());
    let failures: Vec<&str> = attempts.iter().filter_map(|attempt| attempt.failure.as_deref()).collect();
    let retries = describe_retries(&failures).map(|retries| format!(" ({retries})")).unwrap_or_default();
    let line = format!(
        "request {number}/{requests}: {input} -> node {node}, placed by the {placed_by}, {:.1} ms{retries}",
        elapsed.as_secs_f64() * 1e3
    );
    let fields = json!({
        "input": input, "input_bytes": input_bytes, "output": path.to_string_lossy(), "output_bytes": image.len(),
        "node": node, "duration_ms": elapsed.as_millis() as u64, "image": image_id(&image, limits),
        "placed_by": placed_by, "failed_attempts": failures
    });
    Ok(Ok((Report::new("encrypted", fields).output(line), node)))
}
