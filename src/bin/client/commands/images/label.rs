//! `client label`: embeds user names and a view quota in images.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use image_cloud_base::protocol::job::ImageLabel;
use image_cloud_base::protocol::problem_details::ProblemCode;
use image_cloud_base::units::parse::integer_parser;
use image_cloud_client::sharing::UserSession;
use image_cloud_client::sharing::output_file::{OutputDestination, truncate_file_name};
use image_cloud_client::{Cluster, JobSpec};
use tokio::sync::OnceCell;

use crate::support::batch::run_each;
use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::CommandError;
use crate::support::image_job::{ImageOutputArguments, run_job, with_slow_notice};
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
    let (anonymous, session) = (OnceCell::<Cluster>::new(), OnceCell::<UserSession>::new());
    let label_one = async |(input, sink): &(PathBuf, OutputDestination)| {
        let image = input_files::read_original(input, &limits)?;
        let submit = async |cluster: &Cluster, work: JobSpec| {
            let job = run_job(input, image.clone(), work, sink, cluster, "labeled");
            let written = if inputs.len() == 1 { with_slow_notice(cluster, job).await? } else { job.await? };
            Ok::<_, CommandError>(written.report.field("usernames", &label.usernames).field("quota", label.quota))
        };
        if user.user.is_none() && !session.initialized() {
            match submit(anonymous.get_or_try_init(|| connect(target)).await?, JobSpec::Label(label.clone())).await {
                // The cluster requires authentication, so retry with a signed request.
                Err(CommandError { problem: Some(problem), .. }) if problem.code == ProblemCode::Unauthorized => {}
                result => return result,
            }
        }
        let session = session.get_or_try_init(|| user.open(target)).await?;
        submit(&session.cluster, JobSpec::SignedLabel(label.clone(), Arc::new(session.signer().clone()))).await
    };
    if let [single] = &targets[..] {
        return reporter.print(&label_one(single).await?);
    }
    // Connect once, so that an unreachable cluster or a wrong passphrase is one error.
    if user.user.is_none() {
        anonymous.get_or_try_init(|| connect(target)).await?;
    } else {
        session.get_or_try_init(|| user.open(target)).await?;
    }
    run_each(&targets, "labeled", reporter, async |item| {
        label_one(item).await.map_err(|error| error.with_path(&item.0))
    })
    .await
}

async fn connect(target: &ClusterConnectionArguments) -> Result<Cluster, CommandError> {
    let cluster = target.open(None)?;
    cluster.ping_any().await?;
    Ok(cluster)
}

fn labeled_name(input: &Path) -> PathBuf {
    truncate_file_name(&format!("labelled_{}.png", input.file_stem().unwrap_or_default().display())).into()
}
