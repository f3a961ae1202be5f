//! Resolves the grantee of a permission command (a user or a share link) and maps originals to their sealed images.

use std::path::{Path, PathBuf};

use image_cloud_base::id::{ImageId, UserId};
use image_cloud_client::SealedImageFile;
use image_cloud_client::api::new_request_id;
use image_cloud_client::keystore::{CatalogEntry, OriginalImageHash};
use image_cloud_client::sharing::names::{fold_name, normalize_name};
use image_cloud_client::sharing::{DecryptedShareLink, SharingError, UserSession};

use crate::commands::sharing::image_target::ImageTarget;
use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::{CliExitCode, CommandError};
use crate::support::input_files;
use crate::support::user_identity::KeyUnlockArguments;

/// Length of the ID prefix that replaces the path of an original.
const ID_PREFIX_DIGITS: usize = 12;

/// Fails if an image record is unreadable, because an original may then have a copy that the command did not find.
pub fn check_catalog(paths: &[PathBuf], session: &UserSession) -> Result<(), CommandError> {
    if paths.iter().any(|path| input_files::is_original(path)) {
        session.identity.catalog_entries()?;
    }
    Ok(())
}

/// Pairs each original with the images sealed from it on this machine. Other paths get an empty list.
fn match_originals(
    paths: Vec<PathBuf>,
    session: &UserSession,
    target: &ClusterConnectionArguments,
) -> Result<Vec<(PathBuf, Vec<CatalogEntry>)>, CommandError> {
    if !paths.iter().any(|path| input_files::is_original(path)) {
        return Ok(paths.into_iter().map(|path| (path, Vec::new())).collect());
    }
    let catalog = session.identity.readable_catalog_entries().readable;
    let find = |path: PathBuf| {
        if !input_files::is_original(&path) {
            return Ok((path, Vec::new()));
        }
        let hash = Some(OriginalImageHash::from_bytes(&input_files::read(&path, &target.limits())?));
        let entries = catalog.iter().filter(|entry| entry.original == hash).cloned().collect();
        Ok((path, entries))
    };
    paths.into_iter().map(find).collect()
}

fn id_prefix(entry: &CatalogEntry) -> PathBuf {
    entry.image.to_string()[..ID_PREFIX_DIGITS].into()
}

/// Keeps only the entries that satisfy `is_preferred`, unless there are none.
fn prefer(entries: &mut Vec<CatalogEntry>, is_preferred: impl Fn(&CatalogEntry) -> bool) {
    if entries.iter().any(&is_preferred) {
        entries.retain(is_preferred);
    }
}

/// A link's copy of an image may have another extension.
fn has_same_stem(entry: &CatalogEntry, original: &Path) -> bool {
    let stem = |path: &Path| path.file_stem().map(|stem| normalize_name(&stem.to_string_lossy()));
    stem(Path::new(&entry.name)) == stem(original)
}

/// Replaces each original with all images sealed from it on this machine.
pub fn expand_originals(
    paths: Vec<PathBuf>,
    session: &UserSession,
    target: &ClusterConnectionArguments,
) -> Result<Vec<PathBuf>, CommandError> {
    check_catalog(&paths, session)?;
    let matches = match_originals(paths, session, target)?.into_iter();
    // Keep a path that has no sealed image, so that the command reports the error.
    Ok(matches
        .flat_map(
            |(path, entries)| if entries.is_empty() { vec![path] } else { entries.iter().map(id_prefix).collect() },
        )
        .collect())
}

/// Resolves the images and the grantee. If `grantee` is not a user, it is treated as the name or number of one of the
/// owner's share links. With `adds_views`, the user needs no rights to the images yet, and an original selects only the
/// images that were most likely meant. Otherwise it selects every image with the same contents.
pub async fn resolve_grantee(
    images: Vec<PathBuf>,
    grantee: &str,
    adds_views: bool,
    session: &UserSession,
    keys: &KeyUnlockArguments,
    target: &ClusterConnectionArguments,
) -> Result<(Vec<PathBuf>, UserId), CommandError> {
    if adds_views {
        check_catalog(&images, session)?;
    }
    let user = if adds_views { session.resolve_recipient(grantee).await } else { session.resolve_user(grantee).await };
    match user {
        Ok(user) => Ok((resolve_user_images(images, user, adds_views, session, target).await?, user)),
        Err(error) => resolve_link_images(images, (grantee, error), adds_views, session, keys, target).await,
    }
}

/// Resolves the images for a user. If an original was sealed several times, selects the copies that the user has rights
/// to.
async fn resolve_user_images(
    images: Vec<PathBuf>,
    user: UserId,
    adds_views: bool,
    session: &UserSession,
    target: &ClusterConnectionArguments,
) -> Result<Vec<PathBuf>, CommandError> {
    let mut resolved = Vec::new();
    for (path, mut entries) in match_originals(images, session, target)? {
        entries.retain(|entry| entry.link.is_none());
        if adds_views {
            prefer(&mut entries, |entry| has_same_stem(entry, &path));
        }
        if entries.len() > 1 {
            let mut granted = Vec::new();
            for entry in &entries {
                let Some(file) = SealedImageFile::from_catalog_entry(entry, target.limits()) else { continue };
                let info = session
                    .cluster
                    .query_rights(session.signer(), new_request_id(), &file.rights_query(u64::MAX))
                    .await;
                let info = match info {
                    // Skipping this copy would leave it open after a revocation that reports success.
                    Err(error) if error.problem_code().is_none_or(|code| code.is_retryable()) => {
                        return Err(error.into());
                    }
                    info => info.ok(),
                };
                let right = info.and_then(|info| info.owned?.rights.get(&user).copied());
                if right.is_some_and(|right| !(adds_views && right.is_revoked)) {
                    granted.push(entry.clone());
                }
            }
            if granted.is_empty() {
                let files = entries.iter().filter_map(|entry| Some(entry.file.as_ref()?.display().to_string()));
                let files = files.collect::<Vec<_>>().join(", ");
                let text = format!("{} was encrypted more than once; hint: specify one of {files}", path.display());
                return Err(CommandError::new(CliExitCode::Usage, text));
            }
            entries = granted;
        }
        if entries.is_empty() { resolved.push(path) } else { resolved.extend(entries.iter().map(id_prefix)) }
    }
    Ok(resolved)
}

/// Resolves the images for a share link.
async fn resolve_link_images(
    images: Vec<PathBuf>,
    (grantee, user_error): (&str, SharingError),
    adds_views: bool,
    session: &UserSession,
    keys: &KeyUnlockArguments,
    target: &ClusterConnectionArguments,
) -> Result<(Vec<PathBuf>, UserId), CommandError> {
    let links = if session.about.keeps_pictures { session.share_links().await.unwrap_or_default() } else { Vec::new() };
    let matches_name = |link: &&DecryptedShareLink| {
        link.name.as_ref().is_some_and(|name| fold_name(name) == fold_name(grantee))
            || link.number.to_string() == grantee
    };
    let links: Vec<&DecryptedShareLink> = links.iter().filter(matches_name).collect();
    if links.is_empty() {
        return Err(unknown_user_error(user_error, grantee));
    }
    let mut resolved: Vec<(PathBuf, ImageId)> = Vec::new();
    for (path, mut entries) in match_originals(images, session, target)? {
        if entries.is_empty() {
            let image = ImageTarget::find(&path, session, keys, target).await?.image();
            resolved.push((path, image));
            continue;
        }
        if adds_views {
            prefer(&mut entries, |entry| has_same_stem(entry, &path));
        }
        resolved.extend(entries.iter().map(|entry| (id_prefix(entry), entry.image)));
    }
    let contains_image =
        |link: &&&DecryptedShareLink| resolved.iter().any(|(_, image)| link.rights.contains_key(image));
    match links.iter().filter(contains_image).collect::<Vec<_>>()[..] {
        [link] => {
            resolved.retain(|(_, image)| link.rights.contains_key(image));
            Ok((resolved.into_iter().map(|(path, _)| path).collect(), link.id))
        }
        [] => {
            let text = format!(
                "the share link for {grantee} does not include this image; hint: run `client links` to see the images \
                 in each link"
            );
            Err(CommandError::new(CliExitCode::NotFound, text))
        }
        ref candidates => {
            let numbers: Vec<String> = candidates.iter().map(|link| link.number.to_string()).collect();
            let numbers = numbers.join(" or ");
            let text = format!(
                "{grantee} has multiple share links with this image; hint: use the link number ({numbers}) instead of \
                 the name"
            );
            Err(CommandError::new(CliExitCode::Usage, text))
        }
    }
}

/// Returns the error for a last argument that is not a user. If it is a file, the user was probably omitted.
fn unknown_user_error(error: SharingError, grantee: &str) -> CommandError {
    if Path::new(grantee).is_file() && !matches!(error, SharingError::Call(_)) {
        let text =
            format!("{grantee} is an image, not a user; hint: specify the user as the last argument, after all images");
        return CommandError::new(CliExitCode::Usage, text);
    }
    error.into()
}
