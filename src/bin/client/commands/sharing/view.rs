//! `client view`: unseals an image for a user who has permission to view it.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use image_cloud_base::protocol::rights::Right;
use image_cloud_base::units::format::count;
use image_cloud_client::SealedFile;
use image_cloud_client::keystore::Identity;
use image_cloud_client::sharing::output_file::{Existing, is_directory};
use image_cloud_client::sharing::{self, Output, Person, Prepared};

use crate::support::batch::each;
use crate::support::exit::CommandError;
use crate::support::files::{PicturesArgument, remark_on_name};
use crate::support::identity::UserArguments;
use crate::support::image_job::{Force, one_file_for_several, refuse_format_as_file};
use crate::support::output::size;
use crate::support::sealed_files;
use crate::support::target::TargetArguments;

#[derive(Clone, Debug, clap::Args)]
#[command(before_help = "\
Examples:
  client view --input locked.png --user bob             spends a view
  client view --input locked.png --user bob -o cat.jpg
  client view --input locked.png --user bob --offline   spends a leased one
  client view received/ --user bob -o holiday/          under their own names

Only the header of the file is sent; with --offline nobody is asked (see `client lease`). Without a right to it the Access Denied \
picture is saved as a .png, and the exit code is 5. A view whose answer was lost is not spent again: call once more. `client view locked.png` is \
the same as with --input.")]
pub struct Arguments {
    #[command(flatten)]
    pub pictures: PicturesArgument,
    /// Output file or directory, or `-` for stdout [default: viewable_image with the original's extension, numbered if
    /// it already exists]
    #[arg(short, long, value_name = "FILE")]
    pub output: Option<PathBuf>,
    #[command(flatten)]
    pub force: Force,
    /// Use a leased view without contacting the cluster
    #[arg(long)]
    pub offline: bool,
    #[command(flatten)]
    pub user: UserArguments,
}

pub async fn run(arguments: &Arguments, target: &TargetArguments) -> Result<(), CommandError> {
    let Arguments { pictures, output, force, user, .. } = arguments;
    output.iter().try_for_each(|output| refuse_format_as_file(output))?;
    let existing = Existing::from(*force);
    let find = |locked_at: &Path| sealed_files::find_whole(locked_at, &user.keys, target);
    if let Some(locked_at) = pictures.single() {
        let file = find(locked_at)?;
        let place = Output::new(output.as_deref(), existing, locked_at)?.prepare(&file)?;
        let reader = Reader::of(&file, arguments, target).await?;
        eprintln!("{}", reader.view(locked_at, place).await?);
        return Ok(());
    }
    let several = pictures.locked()?;
    let directory = output.as_deref().unwrap_or(Path::new(""));
    if output.is_some() && !is_directory(directory)? {
        return Err(one_file_for_several(directory, several.len(), "opened/"));
    }
    let readable = several.iter().find_map(|locked_at| find(locked_at).ok());
    let reader = Reader::of(&readable.map_or_else(|| find(&several[0]), Ok)?, arguments, target).await?;
    let opened = RefCell::new(BTreeSet::new());
    let view = async |locked_at: &PathBuf| {
        let file = find(locked_at)?;
        // Two copies of the same image count as one view. The second would also deadlock waiting for the first.
        if !opened.borrow_mut().insert(file.image) {
            return Ok(format!("passed over {}: the same picture is among the others", locked_at.display()));
        }
        let place = Output::under_its_name(directory, existing, locked_at).prepare(&file)?;
        reader.view(locked_at, place).await
    };
    each(&several, "opened", async |locked_at| view(locked_at).await.map_err(|error| error.about(locked_at))).await
}

/// The user who opens the images, and how their views are counted.
enum Reader {
    /// The cluster counts the views.
    Counted(Box<Person>),
    /// Uses leased views without contacting the cluster.
    Offline(Box<Identity>),
}

impl Reader {
    /// `file` is any of the input images; it identifies the cluster.
    async fn of(file: &SealedFile, arguments: &Arguments, target: &TargetArguments) -> Result<Reader, CommandError> {
        let Arguments { user, offline, .. } = arguments;
        if *offline {
            return Ok(Reader::Offline(Box::new(user.load(file.header.public.cluster_id)?)));
        }
        Ok(Reader::Counted(Box::new(user.open(target, None).await?)))
    }

    /// Unseals an image and returns the status line.
    async fn view(&self, locked_at: &Path, place: Prepared<'_>) -> Result<String, CommandError> {
        let (place, bytes, left) = match self {
            Reader::Counted(person) => {
                let viewed = person.view(place).await?;
                (viewed.place, viewed.bytes, left(viewed.right))
            }
            Reader::Offline(identity) => {
                let viewed = sharing::view_offline(identity, place)?;
                let left = format!("{} left", count(viewed.left, "leased view", "leased views"));
                (viewed.place, viewed.bytes, left)
            }
        };
        let (locked_at, remark) = (locked_at.display(), remark_on_name(&place));
        Ok(format!("opened {locked_at} as {} ({}): {left}{remark}", place.name(), size(bytes)))
    }
}

/// Formats the remaining views, e.g. "2 of 3 views left".
pub fn left(right: Option<Right>) -> String {
    match right {
        Some(Right { left, granted, .. }) => format!("{left} of {} left", count(granted, "view", "views")),
        None => "the owner's views are not counted".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rest_of_the_views_is_shown_with_the_right_plural() {
        let right = Right { granted: 3, left: 2, spent: 1, ..Right::default() };
        assert_eq!(left(Some(right)), "2 of 3 views left");
        assert_eq!(left(Some(Right::of(1))), "1 of 1 view left");
    }
}
