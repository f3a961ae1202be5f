//! Resolves the grantee of a permission command (a user or a share link) and maps originals to their sealed images.

use std::path::{Path, PathBuf};

use image_cloud_base::id::{ImageId, UserId};
use image_cloud_client::SealedFile;
use image_cloud_client::api::fresh_id;
use image_cloud_client::keystore::{KeptPicture, OriginalHash};
use image_cloud_client::sharing::{OwnLink, PeopleError, Person};

use crate::support::exit::{CommandError, Exit};
use crate::support::identity::KeyArguments;
use crate::support::target::TargetArguments;
use crate::support::{files, sealed_files};

/// Length of the ID prefix that replaces the path of an original.
const DIGITS: usize = 12;

/// Pairs each original with the images sealed from it on this machine. Other paths get an empty list.
fn by_original(
    named: Vec<PathBuf>,
    person: &Person,
    target: &TargetArguments,
) -> Result<Vec<(PathBuf, Vec<KeptPicture>)>, CommandError> {
    if !named.iter().any(|path| files::is_original(path)) {
        return Ok(named.into_iter().map(|path| (path, Vec::new())).collect());
    }
    let kept = person.identity.pictures()?;
    let find = |path: PathBuf| {
        if !files::is_original(&path) {
            return Ok((path, Vec::new()));
        }
        let hash = Some(OriginalHash::of(&files::read(&path, &target.limits())?));
        let locked = kept.iter().filter(|kept| kept.original == hash).cloned().collect();
        Ok((path, locked))
    };
    named.into_iter().map(find).collect()
}

fn id_of(kept: &KeptPicture) -> PathBuf {
    kept.image.to_string()[..DIGITS].into()
}

/// Replaces each original with all images sealed from it on this machine.
pub fn locked_from(
    named: Vec<PathBuf>,
    person: &Person,
    target: &TargetArguments,
) -> Result<Vec<PathBuf>, CommandError> {
    let found = by_original(named, person, target)?.into_iter();
    // Keep a path that has no sealed image, so that the command reports the error.
    Ok(found
        .flat_map(|(path, kept)| if kept.is_empty() { vec![path] } else { kept.iter().map(id_of).collect() })
        .collect())
}

/// Resolves the images and the grantee. If `named` is not a user, it is treated as the name or number of one of the
/// owner's share links. `is_new` allows a user who has no rights to the images yet.
pub async fn whose(
    images: Vec<PathBuf>,
    named: &str,
    is_new: bool,
    person: &Person,
    keys: &KeyArguments,
    target: &TargetArguments,
) -> Result<(Vec<PathBuf>, UserId), CommandError> {
    let user = if is_new { person.reader(named).await } else { person.user(named).await };
    match user {
        Ok(user) => Ok((of_user(images, user, person, target).await?, user)),
        Err(error) => of_link(images, (named, error), person, keys, target).await,
    }
}

/// Resolves the images for a user. If an original was sealed several times, selects the copies that the user has rights
/// to.
async fn of_user(
    images: Vec<PathBuf>,
    user: UserId,
    person: &Person,
    target: &TargetArguments,
) -> Result<Vec<PathBuf>, CommandError> {
    let mut found = Vec::new();
    for (path, mut kept) in by_original(images, person, target)? {
        kept.retain(|kept| kept.link.is_none());
        if kept.len() > 1 {
            let mut with_right = Vec::new();
            for kept in &kept {
                let Some(file) = SealedFile::of_kept(kept, target.limits()) else { continue };
                let look = person.cluster.look(person.signer(), fresh_id(), &file.look(u64::MAX)).await;
                if look.is_ok_and(|look| look.owned.is_some_and(|owned| owned.rights.contains_key(&user))) {
                    with_right.push(kept.clone());
                }
            }
            if with_right.is_empty() {
                let files = kept.iter().filter_map(|kept| Some(kept.file.as_ref()?.display().to_string()));
                let files = files.collect::<Vec<_>>().join(", ");
                let text = format!("{} was locked several times: name one of {files}", path.display());
                return Err(CommandError::new(Exit::Usage, text));
            }
            kept = with_right;
        }
        if kept.is_empty() { found.push(path) } else { found.extend(kept.iter().map(id_of)) }
    }
    Ok(found)
}

/// Resolves the images for a share link.
async fn of_link(
    images: Vec<PathBuf>,
    (named, no_user): (&str, PeopleError),
    person: &Person,
    keys: &KeyArguments,
    target: &TargetArguments,
) -> Result<(Vec<PathBuf>, UserId), CommandError> {
    let links = if person.about.keeps_pictures { person.links().await.unwrap_or_default() } else { Vec::new() };
    let is_named = |link: &&OwnLink| {
        link.name.as_ref().is_some_and(|name| name.to_lowercase() == named.to_lowercase())
            || link.number.to_string() == named
    };
    let links: Vec<&OwnLink> = links.iter().filter(is_named).collect();
    if links.is_empty() {
        return Err(not_a_user(no_user, named));
    }
    let mut found: Vec<(PathBuf, ImageId)> = Vec::new();
    for path in locked_from(images, person, target)? {
        let image = sealed_files::find(&path, keys, target)?.image;
        found.push((path, image));
    }
    let has = |link: &&&OwnLink| found.iter().any(|(_, image)| link.rights.contains_key(image));
    match links.iter().filter(has).collect::<Vec<_>>()[..] {
        [link] => {
            found.retain(|(_, image)| link.rights.contains_key(image));
            Ok((found.into_iter().map(|(path, _)| path).collect(), link.id))
        }
        [] => {
            let text = format!("the link for {named} does not have this picture: `client links` shows what each has");
            Err(CommandError::new(Exit::NotFound, text))
        }
        ref several => {
            let numbers: Vec<String> = several.iter().map(|link| link.number.to_string()).collect();
            let numbers = numbers.join(" or ");
            let text = format!("{named} has several links with this picture: say {numbers} instead of the name");
            Err(CommandError::new(Exit::Usage, text))
        }
    }
}

/// Returns the error for a last argument that is not a user. If it is a file, the user was probably omitted.
fn not_a_user(error: PeopleError, named: &str) -> CommandError {
    if Path::new(named).is_file() && !matches!(error, PeopleError::Call(_)) {
        let text = format!("{named} is a picture: name the user as the last word, behind all pictures");
        return CommandError::new(Exit::Usage, text);
    }
    error.into()
}
