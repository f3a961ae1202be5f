//! The arguments that name images: files, directories, patterns and IDs.

use std::path::PathBuf;

use image_cloud_sharing::batch::{Scan, ScanOptions, Wanted, as_id_prefix};

use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::CommandError;
use crate::support::keystore::KeyStorePathArguments;
use crate::support::wildcards;

/// The flag of every command that takes directories.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct RecursiveArgument {
    /// Also include the images in subdirectories
    #[arg(short, long)]
    pub recursive: bool,
}

/// A command's image arguments, with wildcards expanded.
pub struct ImagePaths {
    pub paths: Vec<PathBuf>,
    is_recursive: bool,
}

impl ImagePaths {
    pub fn new(arguments: &[PathBuf], directories: RecursiveArgument) -> ImagePaths {
        ImagePaths { paths: wildcards::expand(arguments), is_recursive: directories.recursive }
    }

    /// Finds the unencrypted images that the paths refer to.
    pub fn scan_originals(&self, target: &ClusterConnectionArguments) -> Scan {
        let is_recursive = self.is_recursive;
        let options = ScanOptions { wanted: Wanted::Originals, is_recursive, limits: target.limits(), store: None };
        Scan::new(&self.paths, options)
    }

    /// Finds the sealed (encrypted) images that the paths or ID prefixes refer to.
    pub fn scan_sealed(
        &self,
        store: &KeyStorePathArguments,
        target: &ClusterConnectionArguments,
    ) -> Result<Scan, CommandError> {
        // Opening the key store creates it, so open it only if an ID has to be looked up.
        let has_id = self.paths.iter().any(|path| as_id_prefix(path).is_some());
        let store = if has_id { Some(store.open()?) } else { None };
        let is_recursive = self.is_recursive;
        let options = ScanOptions { wanted: Wanted::Sealed, is_recursive, limits: target.limits(), store };
        Ok(Scan::new(&self.paths, options))
    }
}

/// One or more input images, given positionally or with `--input`.
#[derive(Clone, Debug, clap::Args)]
pub struct InputImagesArgument {
    #[command(flatten)]
    given: PositionalOrInputArgument,
    #[command(flatten)]
    directories: RecursiveArgument,
}

#[derive(Clone, Debug, clap::Args)]
#[group(required = true, multiple = false)]
struct PositionalOrInputArgument {
    /// Input images or directories, or `-` for stdin
    #[arg(value_name = "FILE")]
    images: Vec<PathBuf>,
    /// Input images (alternative to the positional arguments)
    #[arg(short, long, value_name = "FILE", num_args = 1..)]
    input: Vec<PathBuf>,
}

impl InputImagesArgument {
    pub fn paths(&self) -> ImagePaths {
        let PositionalOrInputArgument { images, input } = &self.given;
        ImagePaths::new(if images.is_empty() { input } else { images }, self.directories)
    }
}

/// The encrypted images that a command applies to.
#[derive(Clone, Debug, clap::Args)]
pub struct EncryptedImagesArgument {
    /// Encrypted images, their originals, ID prefixes, or directories
    #[arg(value_name = "IMAGE", required = true)]
    images: Vec<PathBuf>,
    #[command(flatten)]
    directories: RecursiveArgument,
}

impl EncryptedImagesArgument {
    pub fn paths(&self) -> ImagePaths {
        ImagePaths::new(&self.images, self.directories)
    }
}

/// The encrypted images and the user that a command applies to.
#[derive(Clone, Debug, clap::Args)]
pub struct ImagesAndUserArgument {
    /// Encrypted images, their originals, ID prefixes, or directories
    #[arg(value_name = "IMAGE")]
    image: PathBuf,
    /// User name, user ID or share link name; must come after all images
    // Holds every image after the first, and then the user. If the user were a separate argument, clap would mistake an
    // image that precedes a flag for the user, e.g. `a.png` in `a.png --views 1 bob`.
    #[arg(value_name = "USER", required = true)]
    others_and_user: Vec<PathBuf>,
    #[command(flatten)]
    directories: RecursiveArgument,
}

impl ImagesAndUserArgument {
    /// `others_and_user` must not be empty.
    pub fn new(image: PathBuf, others_and_user: Vec<PathBuf>, directories: RecursiveArgument) -> ImagesAndUserArgument {
        ImagesAndUserArgument { image, others_and_user, directories }
    }

    pub fn paths(&self) -> ImagePaths {
        let (_, other_images) = self.user_and_other_images();
        let mut images = vec![self.image.clone()];
        images.extend_from_slice(other_images);
        ImagePaths::new(&images, self.directories)
    }

    pub fn grantee(&self) -> String {
        let (user, _) = self.user_and_other_images();
        user.to_string_lossy().into_owned()
    }

    /// Returns the user, and the images after the first.
    fn user_and_other_images(&self) -> (&PathBuf, &[PathBuf]) {
        self.others_and_user.split_last().expect("clap requires the user argument")
    }
}
