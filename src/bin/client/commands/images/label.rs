//! `client label`: embeds user names and a view quota in images.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use image_cloud_base::protocol::job::ImageLabel;
use image_cloud_base::protocol::problem_details::ProblemCode;
use image_cloud_base::units::parse::integer_parser;
use image_cloud_client::JobSpec;
use image_cloud_client::sharing::UserSession;
use image_cloud_client::sharing::output_file::{OutputDestination, truncate_file_name};
use tokio::sync::OnceCell;

use crate::support::batch::transfer_each;
use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::CommandError;
use crate::support::image_job::{ImageOutputArguments, run_job};
use crate::support::input_directories::RecursiveArgument;
use crate::support::input_files::{self, InputImagesArgument};
use crate::support::report::Reporter;
use crate::support::seal::resolve_outputs;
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
    #[command(flatten)]
    pub directories: RecursiveArgument,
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
    let EmbedLabelArguments { images, directories, to, quota, output, user } = &arguments;
    let inputs = directories.find_images(images.raw_paths(), reporter)?;
    let targets = match images.single() {
        Some(input) => vec![(input.to_owned(), output.sink(Path::new(DEFAULT_OUTPUT))?)],
        None => resolve_outputs(&inputs, output, labeled_name)?,
    };
    input_files::check_single_input(&inputs)?;
    let names = to.iter().flat_map(|names| names.split([',', ';']));
    let label = ImageLabel { usernames: names.map(|name| name.trim().to_owned()).collect(), quota: *quota };
    let limits = target.limits();
    let (cluster, is_reachable, session) = (target.open(None)?, OnceCell::new(), OnceCell::<UserSession>::new());
    let ping = || is_reachable.get_or_try_init(|| cluster.wait_for_any_node());
    let sign_in = || session.get_or_try_init(|| user.keys.open_with(cluster.clone(), user.user.as_deref()));
    let label_one = async |(input, sink): &(PathBuf, OutputDestination)| {
        let image = input_files::read_original(input, &limits)?;
        let submit = async |work: JobSpec| {
            let written = run_job(input, image.clone(), work, sink, &cluster, "labeled").await?;
            Ok::<_, CommandError>(written.report.field("usernames", &label.usernames).field("quota", label.quota))
        };
        if user.user.is_none() && !session.initialized() {
            ping().await?;
            match submit(JobSpec::Label(label.clone())).await {
                // The cluster requires authentication, so retry with a signed request.
                Err(CommandError { problem: Some(problem), .. }) if problem.code == ProblemCode::Unauthorized => {}
                result => return result,
            }
        }
        let session = sign_in().await?;
        submit(JobSpec::SignedLabel(label.clone(), Arc::new(session.signer().clone()))).await
    };
    // Connect once, so that an unreachable cluster or a wrong passphrase is one error.
    match (targets.len(), &user.user) {
        (1, _) => {}
        (_, None) => _ = ping().await?,
        (_, Some(_)) => _ = sign_in().await?,
    }
    transfer_each(&targets, "labeled", reporter, &cluster, async |item| {
        label_one(item).await.map_err(|error| if targets.len() == 1 { error } else { error.with_path(&item.0) })
    })
    .await
}

fn labeled_name(input: &Path) -> PathBuf {
    truncate_file_name(&format!("labelled_{}.png", input.file_stem().unwrap_or_default().display())).into()
}
