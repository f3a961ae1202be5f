//! Finds the pictures that a command names: locked files, directories with them, or ids of pictures that were locked on this machine.

use std::path::{Path, PathBuf};
use std::slice;

use bytes::Bytes;
use image_cloud_client::SealedFile;
use image_cloud_client::keystore::KeptPicture;
use image_cloud_image::Limits;

use crate::support::exit::{CommandError, Exit};
use crate::support::files;
use crate::support::identity::KeyArguments;
use crate::support::keystore::StoreArguments;
use crate::support::target::TargetArguments;

/// The shortest beginning of an id that is accepted. A shorter name is taken for a mistyped file name.
const MIN_ID_DIGITS: usize = 4;

/// The locked pictures that a command is about.
#[derive(Clone, Debug, clap::Args)]
pub struct ImagesArgument {
    /// Locked pictures, their originals, or the beginnings of their ids; of a directory, all locked pictures in it
    #[arg(value_name = "IMAGE", required = true)]
    images: Vec<PathBuf>,
}

impl ImagesArgument {
    /// The pictures, at least one.
    pub fn paths(&self) -> Result<Vec<PathBuf>, CommandError> {
        files::locked(&self.images)
    }
}

/// The locked pictures that a command is about, and the user whom it concerns.
#[derive(Clone, Debug, clap::Args)]
pub struct ImagesAndUserArgument {
    /// Locked pictures, their originals, or the beginnings of their ids; of a directory, all locked pictures in it
    #[arg(value_name = "IMAGE")]
    image: PathBuf,
    /// Name or id of the user, or whom a link is for: the last word, behind all pictures
    // It also takes the other pictures. As an argument of its own it would take the picture before a flag, as in `a.png --views 1 bob`.
    #[arg(value_name = "USER", required = true)]
    others_and_user: Vec<PathBuf>,
}

impl ImagesAndUserArgument {
    /// The pictures, at least one, and the user.
    pub fn parts(&self) -> Result<(Vec<PathBuf>, String), CommandError> {
        let (user, others) = self.others_and_user.split_last().expect("clap refuses a command line without a user");
        let images = [slice::from_ref(&self.image), others].concat();
        Ok((files::locked(&images)?, user.to_string_lossy().into_owned()))
    }
}

/// Finds a picture for commands that only concern rights. For an id they need no file: the header was kept on this machine.
pub fn find(named: &Path, keys: &KeyArguments, target: &TargetArguments) -> Result<SealedFile, CommandError> {
    let limits = target.limits();
    let Some(kept) = find_record(named, &keys.store)? else { return read(named, limits) };
    SealedFile::of_kept(&kept, limits).ok_or_else(|| {
        let text = format!("what was kept of {} was altered: name the locked file itself", kept.name);
        CommandError::new(Exit::Damaged, text)
    })
}

/// Finds a picture for commands that open it. An id stands for the file that was written when the picture was locked.
pub fn find_whole(named: &Path, keys: &KeyArguments, target: &TargetArguments) -> Result<SealedFile, CommandError> {
    match find_record(named, &keys.store)? {
        Some(kept) => read_locked_file(kept, &target.limits()),
        None => read(named, target.limits()),
    }
}

/// Like [`find_whole`], but returns the bytes of any picture file, locked or not.
pub fn file(named: &Path, store: &StoreArguments, target: &TargetArguments) -> Result<Bytes, CommandError> {
    match find_record(named, store)? {
        Some(kept) => Ok(read_locked_file(kept, &target.limits())?.bytes),
        None => files::read(named, &target.limits()),
    }
}

/// Reads the file that was written when the picture was locked, if it is still there.
pub fn read_locked_file(kept: KeptPicture, limits: &Limits) -> Result<SealedFile, CommandError> {
    let found = kept.file.as_ref().and_then(|path| read(path, limits.clone()).ok());
    found.filter(|file| file.image == kept.image).ok_or_else(|| {
        let place = kept.file.map_or_else(|| "a pipe".to_owned(), |path| path.display().to_string());
        let text = format!("{} was locked into {place}, and is not there any more: name the locked file", kept.name);
        CommandError::new(Exit::NotFound, text)
    })
}

fn read(path: &Path, limits: Limits) -> Result<SealedFile, CommandError> {
    Ok(SealedFile::of(files::read(path, &limits)?, limits)?)
}

/// Finds the record of a picture by the beginning of its id. `None` if `named` is a file name.
fn find_record(named: &Path, store: &StoreArguments) -> Result<Option<KeptPicture>, CommandError> {
    let is_id = |text: &&str| text.len() >= MIN_ID_DIGITS && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    let Some(beginning) = named.to_str().filter(is_id).filter(|_| !named.exists()) else { return Ok(None) };
    let mut found = store.open()?.pictures(&beginning.to_lowercase())?;
    // Several users of this machine may have a record of the same picture.
    found.sort_by_key(|kept| kept.image);
    found.dedup_by_key(|kept| kept.image);
    match found.len() {
        0 => {
            let text = format!(
                "there is no file {beginning}, and no picture whose id begins so was locked here: `client images` shows yours, and the \
                 locked file itself always does"
            );
            Err(CommandError::new(Exit::NotFound, text))
        }
        1 => Ok(found.pop()),
        _ => {
            let all: Vec<String> = found.iter().map(|kept| format!("{} ({})", kept.image, kept.name)).collect();
            let text = format!("{beginning} is the beginning of several ids: type more of it; {}", all.join(", "));
            Err(CommandError::new(Exit::Usage, text))
        }
    }
}
