//! `client 1 5`: sends 5 sequential requests as client 1, using generated test images. It exists to show the protocol,
//! so it asks the coordinator about every job.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use image_cloud_base::time::now;
use image_cloud_client::api::new_request_id;
use image_cloud_client::jobs::PlacementPolicy;
use image_cloud_client::{Cluster, ImageOwnershipTerms, Job, JobOutput, JobSpec, UserRequestSigner};
use image_cloud_image::{ImageSizeLimits, test_images};
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::problem_details::ProblemCode;
use image_cloud_protocol::units::parse::integer_parser;
use image_cloud_protocol::user::BodyHash;
use image_cloud_sharing::output_file::{OutputDestination, OverwritePolicy};
use serde_json::json;

use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::{CliExitCode, CommandError, without_hints};
use crate::support::formation_wait::{FORMATION_HINT, FormationWait};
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
    let cluster = target.open()?.with_placement(PlacementPolicy::Coordinator);
    cluster.wait_for_any_node().await?;
    let signer = sign_in_if_needed(&cluster, &arguments.user).await?;
    let directory = create_output_directory(&arguments)?;

    let limits = target.limits();
    let start = now();
    let mut jobs_by_node: BTreeMap<NodeId, u32> = BTreeMap::new();
    let mut last_failure = None;
    let formation = FormationWait::default();
    for number in 1..=requests {
        let outcome = match formation.check() {
            Ok(()) => send_one(&cluster, signer.as_ref(), &arguments, number, &directory, &limits).await?,
            Err(not_sent) => RequestOutcome::Failed(not_sent),
        };
        let report = match outcome {
            RequestOutcome::Succeeded { report, node } => {
                formation.record_success();
                *jobs_by_node.entry(node).or_default() += 1;
                report
            }
            RequestOutcome::Failed(failure) => {
                formation.record_failure(&failure);
                // Hints are omitted to keep each request on one line.
                let message = without_hints(failure.message.as_deref().unwrap_or_default());
                let report = Report::new("failed", json!({ "error": failure.to_json() }))
                    .output(format!("request {number}/{requests}: failed: {message}"));
                last_failure = Some(failure);
                report
            }
        };
        reporter.print(&report.field("client", client).field("request", number))?;
    }
    let elapsed = now().since(start);
    reporter.print(&summary_report(&arguments, &jobs_by_node, elapsed, &directory))?;

    let Some(failure) = last_failure else { return Ok(()) };
    // If every request failed, exit with the code of the last failure. If only some failed, exit with code 1.
    let succeeded: u32 = jobs_by_node.values().sum();
    let mut error = if succeeded == 0 { failure } else { CommandError::silent(CliExitCode::Failure) };
    // In both cases, the message is only a count, because each failure has been printed above.
    error.message = Some(format!("{} of {requests} requests failed", requests - succeeded));
    if formation.check().is_err() {
        error = error.with_hints(FORMATION_HINT);
    }
    Err(error)
}

fn create_output_directory(arguments: &SendTestImagesArguments) -> Result<PathBuf, CommandError> {
    let client = arguments.client;
    let directory = arguments.out.clone().unwrap_or_else(|| PathBuf::from(format!("results/client-{client}")));
    std::fs::create_dir_all(&directory).map_err(|error| {
        CommandError::from_io(
            format!("cannot create {}", directory.display()),
            &error,
            "choose another directory with --out",
        )
    })?;
    Ok(directory)
}

fn summary_report(
    arguments: &SendTestImagesArguments,
    jobs_by_node: &BTreeMap<NodeId, u32>,
    elapsed: Duration,
    directory: &Path,
) -> Report {
    let SendTestImagesArguments { client, requests, .. } = *arguments;
    let succeeded: u32 = jobs_by_node.values().sum();
    let node_texts: Vec<String> = jobs_by_node.iter().map(|(node, jobs)| format!("node {node}: {jobs}")).collect();
    let nodes_json: Vec<_> =
        jobs_by_node.iter().map(|(node, jobs)| json!({ "node": node, "requests": jobs })).collect();
    let fields = json!({
        "client": client, "requests": requests, "succeeded": succeeded, "failed": requests - succeeded,
        "duration_ms": elapsed.as_millis() as u64, "nodes": nodes_json, "output": directory.to_string_lossy()
    });
    let line = format!(
        "client {client}: {succeeded} of {requests} requests succeeded in {:.2} s ({}); results in {}",
        elapsed.as_secs_f64(),
        if node_texts.is_empty() { "no node".into() } else { node_texts.join(", ") },
        directory.display()
    );
    Report::new("summary", fields).wrapped_output(line)
}

/// Returns the signer for the requests, or `None` if they need no signature. They are signed if `--user` is given, or
/// if the nodes have rejected this client as unauthorized.
async fn sign_in_if_needed(
    cluster: &Cluster,
    identity: &UserIdentityArguments,
) -> Result<Option<Arc<UserRequestSigner>>, CommandError> {
    let rejection = cluster.non_retryable_error().and_then(|error| error.problem_code());
    let has_user_flag = identity.user.is_some();
    let needs_signature = has_user_flag || rejection == Some(ProblemCode::Unauthorized);
    if !needs_signature {
        return Ok(None);
    }
    match identity.keys.open_with(cluster.clone(), identity.user.as_deref()).await {
        Ok(session) => Ok(Some(Arc::new(session.signer().clone()))),
        Err(error) if !has_user_flag && error.exit == CliExitCode::NotFound => Err(CommandError::new(
            CliExitCode::Denied,
            "the cluster requires the admin token or a user's keys, and this computer has neither; hint: run `client \
             join` with a code, or pass --admin-token-file",
        )),
        Err(error) => Err(error),
    }
}

enum RequestOutcome {
    Succeeded {
        report: Report,
        node: NodeId,
    },
    /// The job failed. The command continues with the next request.
    Failed(CommandError),
}

/// Sends one request and writes its result. A local error, such as an unwritable file, aborts the command.
async fn send_one(
    cluster: &Cluster,
    signer: Option<&Arc<UserRequestSigner>>,
    arguments: &SendTestImagesArguments,
    number: u32,
    directory: &Path,
    limits: &ImageSizeLimits,
) -> Result<RequestOutcome, CommandError> {
    let SendTestImagesArguments { client, requests, encoding, .. } = *arguments;
    let image = test_images::generate(client, number)
        .map_err(|error| CommandError::new(CliExitCode::Failure, format!("cannot generate a test image: {error}")))?;
    let input = image.name.clone();
    let input_bytes = image.file.len();
    let work = job_spec(signer, encoding, &image.file);
    let job = Job { id: new_request_id(), image: image.file.into(), name: image.name, work };

    let start = now();
    let job_output = match cluster.run(job).await {
        Ok(job_output) => job_output,
        Err(failure) => return Ok(RequestOutcome::Failed(failure.into())),
    };
    let elapsed = now().since(start);
    let path = directory.join(format!("request-{number}.png"));
    OutputDestination::check(&path, OverwritePolicy::Replace)?.write(&job_output.image)?;

    let JobOutput { image: sealed, node, attempts, .. } = job_output;
    // To place a job is to choose the node that runs it.
    let placed_by = attempts.last().map_or("client", |attempt| attempt.placed_by.as_str());
    let failures: Vec<&str> = attempts.iter().filter_map(|attempt| attempt.failure.as_deref()).collect();
    let retries = describe_retries(&failures).map(|retries| format!(" ({retries})")).unwrap_or_default();
    let line = format!(
        "request {number}/{requests}: {input} -> node {node}, placed by the {placed_by}, {:.1} ms{retries}",
        elapsed.as_secs_f64() * 1e3
    );
    let fields = json!({
        "input": input, "input_bytes": input_bytes, "output": path.to_string_lossy(), "output_bytes": sealed.len(),
        "node": node, "duration_ms": elapsed.as_millis() as u64, "image": image_id(&sealed, limits),
        "placed_by": placed_by, "failed_attempts": failures
    });
    Ok(RequestOutcome::Succeeded { report: Report::new("encrypted", fields).output(line), node })
}

/// Describes how to encrypt `image`. A signer becomes its owner, with no recipients.
fn job_spec(signer: Option<&Arc<UserRequestSigner>>, encoding: ImageEncodingArgument, image: &[u8]) -> JobSpec {
    let Some(signer) = signer else { return JobSpec::Seal(encoding.into()) };
    let terms = ImageOwnershipTerms {
        signer: signer.clone(),
        to: Vec::new(),
        expires: None,
        leases_returnable: false,
        body: BodyHash::from_body(image),
    };
    JobSpec::SealOwned(encoding.into(), terms)
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    use super::*;
    use crate::args::{ClientSubcommand, parse};

    #[test]
    fn summary_adds_up_the_jobs_of_all_nodes() {
        let cli = parse(["client", "4", "20"].map(OsString::from)).unwrap();
        let ClientSubcommand::Send(arguments) = cli.command else { panic!("expected a send command") };
        let jobs_by_node = BTreeMap::from([(NodeId(1), 5), (NodeId(3), 9)]);
        let report = summary_report(&arguments, &jobs_by_node, Duration::from_millis(2500), Path::new("out"));
        assert_eq!(
            report.unwrapped_text(),
            "client 4: 14 of 20 requests succeeded in 2.50 s (node 1: 5, node 3: 9); results in out"
        );
        let expected = json!({
            "type": "summary", "client": 4, "requests": 20, "succeeded": 14, "failed": 6, "duration_ms": 2500,
            "nodes": [{"node": 1, "requests": 5}, {"node": 3, "requests": 9}], "output": "out",
        });
        assert_eq!(report.json_fields(), expected);
    }
}
