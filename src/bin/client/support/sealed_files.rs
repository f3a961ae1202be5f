//! Resolves image arguments: sealed files, directories of sealed files, or IDs of images sealed on this machine.

use std::path::{Path, PathBuf};
use std::slice;

use bytes::Bytes;
use image_cloud_client::SealedImageFile;
use image_cloud_client::keystore::CatalogEntry;
use image_cloud_image::ImageSizeLimits;

use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::{CliExitCode, CommandError};
use crate::support::input_files;
use crate::support::keystore::KeyStorePathArguments;
use crate::support::user_identity::KeyUnlockArguments;
use crate::support::wildcards;

/// Minimum length of an ID prefix. A shorter argument is treated as a mistyped file name.
const MIN_ID_DIGITS: usize = 4;

/// The encrypted images that a command applies to.
#[derive(Clone, Debug, clap::Args)]
pub struct EncryptedImagesArgument {
    /// Encrypted images, their originals, ID prefixes, or directories of encrypted images
    #[arg(value_name = "IMAGE", required = true)]
    images: Vec<PathBuf>,
}

impl EncryptedImagesArgument {
    /// Returns the image paths. Never empty.
    pub fn paths(&self) -> Result<Vec<PathBuf>, CommandError> {
        input_files::collect_sealed(&wildcards::expand(&self.images))
    }
}

/// The encrypted images and the user that a command applies to.
#[derive(Clone, Debug, clap::Args)]
pub struct ImagesAndUserArgument {
    /// Encrypted images, their originals, ID prefixes, or directories of encrypted images
    #[arg(value_name = "IMAGE")]
    image: PathBuf,
    /// User name, user ID or share link name; must come after all images
    // Also collects the remaining images. As a separate argument, the user would match an image that precedes a flag,
    // e.g. in `a.png --views 1 bob`.
    #[arg(value_name = "USER", required = true)]
    others_and_user: Vec<PathBuf>,
}

impl ImagesAndUserArgument {
    /// Returns the image paths (never empty) and the user.
    pub fn parts(&self) -> Result<(Vec<PathBuf>, String), CommandError> {
        let (user, others) = self.others_and_user.split_last().expect("clap requires the user argument");
        let images = wildcards::expand(&[slice::from_ref(&self.image), others].concat());
        Ok((input_files::collect_sealed(&images)?, user.to_string_lossy().into_owned()))
    }
}

/// Resolves an image for commands that only deal with rights. An ID needs no file because the catalog stores the
/// header.
pub fn find(
    path_or_id: &Path,
    keys: &KeyUnlockArguments,
    target: &ClusterConnectionArguments,
) -> Result<SealedImageFile, CommandError> {
    let limits = target.limits();
    let Some(entry) = find_catalog_entry(path_or_id, &keys.store)? else { return read(path_or_id, limits) };
    SealedImageFile::from_catalog_entry(&entry, limits).ok_or_else(|| {
        let text =
            format!("the local record of {} has been modified; hint: specify the encrypted file instead", entry.name);
        CommandError::new(CliExitCode::Corrupt, text)
    })
}

/// Resolves an image for commands that unseal it. An ID refers to the file written when the image was sealed.
pub fn find_with_contents(
    path_or_id: &Path,
    keys: &KeyUnlockArguments,
    target: &ClusterConnectionArguments,
) -> Result<SealedImageFile, CommandError> {
    match find_catalog_entry(path_or_id, &keys.store)? {
        Some(entry) => read_sealed_file(entry, &target.limits()),
        None => read(path_or_id, target.limits()),
    }
}

/// Like [`find_with_contents`], but returns the bytes of any image file, sealed or not.
pub fn read_bytes(
    path_or_id: &Path,
    store: &KeyStorePathArguments,
    target: &ClusterConnectionArguments,
) -> Result<Bytes, CommandError> {
    match find_catalog_entry(path_or_id, store)? {
        Some(entry) => Ok(read_sealed_file(entry, &target.limits())?.bytes),
        None => input_files::read(path_or_id, &target.limits()),
    }
}

/// Reads the sealed file that a catalog entry points to, if it still exists.
fn read_sealed_file(entry: CatalogEntry, limits: &ImageSizeLimits) -> Result<SealedImageFile, CommandError> {
    let sealed = entry.file.as_ref().and_then(|path| read(path, limits.clone()).ok());
    sealed.filter(|file| file.image == entry.image).ok_or_else(|| {
        let location = entry.file.map_or_else(|| "a pipe".to_owned(), |path| path.display().to_string());
        let text = format!(
            "the encrypted copy of {} was written to {location} but is no longer there; hint: specify the path of the \
             encrypted file",
            entry.name
        );
        CommandError::new(CliExitCode::NotFound, text)
    })
}

fn read(path: &Path, limits: ImageSizeLimits) -> Result<SealedImageFile, CommandError> {
    Ok(SealedImageFile::parse(input_files::read(path, &limits)?, limits)?)
}

/// Returns the argument as a lowercase ID prefix, unless it is a file name.
pub fn id_prefix(path_or_id: &Path) -> Option<String> {
    let is_id = |text: &&str| text.len() >= MIN_ID_DIGITS && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    path_or_id.to_str().filter(is_id).filter(|_| !path_or_id.exists()).map(str::to_lowercase)
}

/// Looks up a catalog entry by ID prefix. Returns `None` if `path_or_id` is a file name.
fn find_catalog_entry(path_or_id: &Path, store: &KeyStorePathArguments) -> Result<Option<CatalogEntry>, CommandError> {
    let Some(prefix) = id_prefix(path_or_id) else { return Ok(None) };
    let mut entries = store.open()?.catalog_entries(&prefix)?;
    // Multiple local users may have an entry for the same image.
    entries.sort_by_key(|entry| entry.image);
    entries.dedup_by_key(|entry| entry.image);
    match entries.len() {
        0 => {
            let text = format!(
                "no file or local image ID matches {prefix}; hint: run `client images` to list your images, or \
                 specify the encrypted file"
            );
            Err(CommandError::new(CliExitCode::NotFound, text))
        }
        1 => Ok(entries.pop()),
        _ => {
            let candidates: Vec<String> =
                entries.iter().map(|entry| format!("{} ({})", entry.image, entry.name)).collect();
            let text = format!(
                "ID prefix {prefix} is ambiguous, matching {}; hint: use a longer prefix",
                candidates.join(", ")
            );
            Err(CommandError::new(CliExitCode::Usage, text))
        }
    }
}
