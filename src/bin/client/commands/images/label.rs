//! `client label`: embeds user names and a view quota in an image.

use std::path::Path;
use std::sync::Arc;

use image_cloud_base::protocol::job::Label;
use image_cloud_base::protocol::problem::ProblemCode;
use image_cloud_base::units::parse::whole;
use image_cloud_client::{Cluster, Work};

use crate::support::exit::CommandError;
use crate::support::files::{self, PictureArgument};
use crate::support::identity::UserArguments;
use crate::support::image_job::{DeadlineArguments, OutputArguments, send, with_slow_notice};
use crate::support::target::TargetArguments;

const DEFAULT_OUTPUT: &str = "labelled_image.png";

#[derive(Clone, Debug, clap::Args)]
#[command(before_help = "\
Examples:
  client label cat.jpg --to alice,bob --quota 5   writes labelled_image.png
  client read-label labelled_image.png

The picture is a PNG, JPEG or WebP.")]
pub struct Arguments {
    #[command(flatten)]
    pub picture: PictureArgument,
    /// Users allowed to view the image, comma-separated
    #[arg(long, value_name = "NAMES", required = true)]
    pub to: Vec<String>,
    /// Number of views per user
    #[arg(long, value_name = "N", value_parser = whole(0..=u64::MAX))]
    pub quota: u64,
    #[command(flatten)]
    pub output: OutputArguments,
    #[command(flatten)]
    pub deadline: DeadlineArguments,
    #[command(flatten)]
    pub user: UserArguments,
}

pub async fn run(arguments: Arguments, target: &TargetArguments) -> Result<(), CommandError> {
    let sink = arguments.output.sink(Path::new(DEFAULT_OUTPUT))?;
    let names = arguments.to.iter().flat_map(|names| names.split([',', ';']));
    let usernames = names.map(|name| name.trim().to_owned()).collect();
    let label = Label { usernames, quota: arguments.quota };
    let (input, deadline) = (arguments.picture.path(), Some(arguments.deadline.deadline));
    let image = files::read_original(input, &target.limits())?;
    let send = async |cluster: &Cluster, work| {
        let finished = with_slow_notice(cluster, send(input, image.clone(), work, &sink, cluster, "labelled")).await?;
        eprintln!("{}", finished.line);
        Ok(())
    };
    if arguments.user.user.is_none() {
        let cluster = target.open(deadline)?;
        cluster.anyone_answers().await?;
        match send(&cluster, Work::Label(label.clone())).await {
            // The cluster requires authentication, so retry with a signed request.
            Err(CommandError { refusal: Some(problem), .. }) if problem.code == ProblemCode::Unauthorized => {}
            result => return result,
        }
    }
    let person = arguments.user.open(target, deadline).await?;
    send(&person.cluster, Work::SignedLabel(label, Arc::new(person.signer().clone()))).await
}
