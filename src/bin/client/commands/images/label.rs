//! `client label`: embeds user names and a view quota in an image.

use std::path::Path;
use std::sync::Arc;

use image_cloud_base::protocol::job::ImageLabel;
use image_cloud_base::protocol::problem_details::ProblemCode;
use image_cloud_base::units::parse::integer_parser;
use image_cloud_client::{Cluster, JobSpec};

use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::CommandError;
use crate::support::image_job::{ImageOutputArguments, run_job, with_slow_notice};
use crate::support::input_files::{self, InputImageArgument};
use crate::support::report::Reporter;
use crate::support::user_identity::UserIdentityArguments;

const DEFAULT_OUTPUT: &str = "labelled_image.png";

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client label cat.jpg --to alice,bob --quota 5   writes labelled_image.png
  client read-label labelled_image.png

Supported formats: PNG, JPEG and WebP.")]
pub struct EmbedLabelArguments {
    #[command(flatten)]
    pub image: InputImageArgument,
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
    let sink = arguments.output.sink(Path::new(DEFAULT_OUTPUT))?;
    let names = arguments.to.iter().flat_map(|names| names.split([',', ';']));
    let usernames = names.map(|name| name.trim().to_owned()).collect();
    let label = ImageLabel { usernames, quota: arguments.quota };
    let input = arguments.image.path();
    let image = input_files::read_original(input, &target.limits())?;
    let submit = async |cluster: &Cluster, work| {
        let processed =
            with_slow_notice(cluster, run_job(input, image.clone(), work, &sink, cluster, "labeled")).await?;
        reporter.print(&processed.report.field("usernames", &label.usernames).field("quota", label.quota))
    };
    if arguments.user.user.is_none() {
        let cluster = target.open(None)?;
        cluster.ping_any().await?;
        match submit(&cluster, JobSpec::Label(label.clone())).await {
            // The cluster requires authentication, so retry with a signed request.
            Err(CommandError { problem: Some(problem), .. }) if problem.code == ProblemCode::Unauthorized => {}
            result => return result,
        }
    }
    let session = arguments.user.open(target).await?;
    submit(&session.cluster, JobSpec::SignedLabel(label.clone(), Arc::new(session.signer().clone()))).await
}
