//! `client label`: embeds user names and a view quota in images.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use image_cloud_base::time::now;
use image_cloud_client::api::new_request_id;
use image_cloud_client::{Cluster, Job, JobOutput, JobSpec};
use image_cloud_protocol::job::ImageLabel;
use image_cloud_protocol::problem_details::ProblemCode;
use image_cloud_protocol::units::parse::integer_parser;
use image_cloud_sharing::UserSession;
use image_cloud_sharing::batch::{PlannedImage, Turn, file_name, is_pipe, is_sealed_input, read_original};
use image_cloud_sharing::output_file::prefixed_png_name;
use tokio::sync::OnceCell;

use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::CommandError;
use crate::support::image_arguments::InputImagesArgument;
use crate::support::image_batch::Planner;
use crate::support::image_hints::{encrypted_image_hints, input_name};
use crate::support::image_job::{ImageOutputArguments, WrittenImage};
use crate::support::report::Reporter;
use crate::support::user_identity::UserIdentityArguments;

const DEFAULT_OUTPUT: &str = "labelled_image.png";

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client label cat.jpg --to alice,bob --quota 5   writes labelled_image.png
  client label *.jpg --to bob --quota 5 -o out/   writes out/labelled_NAME.png
  client read-label labelled_image.png

Supported formats: PNG, JPEG and WebP.")]
pub struct EmbedLabelArguments {
    #[command(flatten)]
    pub images: InputImagesArgument,
    /// Users allowed to view the image, comma-separated
    #[arg(long, value_name = "NAMES", required = true)]
    pub to: Vec<String>,
    /// Number of views per user
    #[arg(long, value_name = "N", value_parser = integer_parser(0..=u64::MAX))]
    pub quota: u64,
    #[command(flatten)]
    pub output: ImageOutputArguments,
    #[command(flatten)]
    pub user: UserIdentityArguments,
}

pub async fn run(
    arguments: EmbedLabelArguments,
    target: &ClusterConnectionArguments,
    reporter: Reporter,
) -> Result<(), CommandError> {
    let EmbedLabelArguments { images, to, quota, output, user } = &arguments;
    let scan = images.paths().scan_originals(target);
    let batch = Planner::new("labeled", target).with_reporter(reporter).plan(scan)?;
    let directory_in_hint = "labeled/";
    let outputs = output.resolve(&batch.inputs, directory_in_hint)?;
    let names = to.iter().flat_map(|list| list.split([',', ';']));
    let label = ImageLabel { usernames: names.map(|name| name.trim().to_owned()).collect(), quota: *quota };
    let is_single = batch.inputs.is_single();
    let labeler = Labeler { cluster: target.open()?, label, identity: user, session: OnceCell::new() };
    labeler.connect().await?;

    let label_one = async |image: &PlannedImage, turn: Turn| {
        let input = image.path.as_path();
        let original = read_original(input, batch.inputs.limits())?;
        let is_sealed = is_sealed_input(image, &original, batch.inputs.limits());
        let start = now();
        let labeled = match labeler.embed_label(input, &original).await {
            Err(error) if is_sealed => {
                return Err(error.with_hints(&encrypted_image_hints(input, target.local_cluster_key())));
            }
            result => result?,
        };
        let duration = now().since(start);

        // Images are labeled concurrently but saved in input order, so that every run gives them the same file names.
        turn.wait().await;
        // A pipe has no name of its own.
        let has_default_name = is_single && (output.output.is_none() || is_pipe(input));
        let name = if has_default_name { DEFAULT_OUTPUT.into() } else { labeled_name(input) };
        let saved_file = outputs.save(&name, &labeled.image)?;
        let written = WrittenImage {
            input,
            input_bytes: original.len(),
            output: &saved_file,
            output_bytes: labeled.image.len(),
            node: Some(labeled.node),
            duration,
        };
        let mut report = written.report("labeled").field("usernames", &labeler.label.usernames).field("quota", quota);
        // A node does not recognize an encrypted image that other software has saved again.
        if is_sealed {
            let hints = encrypted_image_hints(input, target.local_cluster_key());
            let warning = format!("{} is encrypted, and its labeled copy cannot be opened{hints}", input_name(input));
            report = report.warnings([warning]);
        }
        Ok(report)
    };
    batch.run_and_print_reports(reporter, Some(&labeler.cluster), label_one).await
}

/// Submits label jobs, and signs them if the user or the cluster asks for that.
struct Labeler<'a> {
    cluster: Cluster,
    label: ImageLabel,
    identity: &'a UserIdentityArguments,
    session: OnceCell<UserSession>,
}

impl Labeler<'_> {
    /// Connects before the first job, so that an unreachable cluster or a wrong passphrase is reported once, not for
    /// each image.
    async fn connect(&self) -> Result<(), CommandError> {
        if self.identity.user.is_some() {
            self.sign_in().await?;
        } else {
            self.cluster.wait_for_any_node().await?;
        }
        Ok(())
    }

    /// Labels one image. Unless the user is signed in, the job is first sent unsigned. If the cluster rejects it as
    /// unauthorized, it is sent again with a signature.
    async fn embed_label(&self, input: &Path, original: &Bytes) -> Result<JobOutput, CommandError> {
        let is_signed_in = self.session.initialized();
        if !is_signed_in {
            let result = self.submit(input, original, JobSpec::Label(self.label.clone())).await;
            let needs_signature = result.as_ref().is_err_and(is_unauthorized);
            if !needs_signature {
                return result;
            }
        }
        let signer = Arc::new(self.sign_in().await?.signer().clone());
        self.submit(input, original, JobSpec::SignedLabel(self.label.clone(), signer)).await
    }

    async fn submit(&self, input: &Path, original: &Bytes, work: JobSpec) -> Result<JobOutput, CommandError> {
        let job = Job { id: new_request_id(), image: original.clone(), name: file_name(input), work };
        Ok(self.cluster.run(job).await?)
    }

    async fn sign_in(&self) -> Result<&UserSession, CommandError> {
        let open = || self.identity.keys.open_with(self.cluster.clone(), self.identity.user.as_deref());
        self.session.get_or_try_init(open).await
    }
}

fn is_unauthorized(error: &CommandError) -> bool {
    error.problem.as_ref().is_some_and(|problem| problem.code == ProblemCode::Unauthorized)
}

fn labeled_name(input: &Path) -> PathBuf {
    prefixed_png_name("labelled_", input).into()
}
