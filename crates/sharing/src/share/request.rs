//! The inputs of a share: a [`ShareRequest`] has the recipients and options, and each [`ImageSource`] is one image.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use bytes::Bytes;
use image_cloud_base::platform::fs::file_id;
use image_cloud_image::seal::sanitize_name;
use image_cloud_image::{ImageSizeLimits, PreviewKind, has_sealed_prefix};
use image_cloud_protocol::job::SealedImageEncoding;
use image_cloud_protocol::rights::MAX_VIEWS;
use image_cloud_protocol::share_links::MAX_LINK_TTL_MS;
use image_cloud_protocol::units::parse::integer_parser;
use image_cloud_protocol::user::{MAX_SIGNATURE_SKEW_MS, UnixMillis};

use super::{ShareError, blocking};
use crate::batch::{file_name, read_first_bytes};
use crate::output_file::{OutputDestination, default_sealed_name};
use crate::photos::plan::Expiry;
use crate::{MAX_NAME_CHARS, time_after};

/// The default lifetime of a share link, the same as that of an offer.
const DEFAULT_LINK_TTL: Duration = Duration::from_secs(30 * 24 * 3600);

/// The recipients and options of a share. Start with [`ShareRequest::default`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct ShareRequest {
    /// Users, by name or ID, and their views per image.
    pub to: Vec<(String, u64)>,
    /// The share links to create. Each contains all the images.
    pub links: Vec<LinkRecipient>,
    /// The time until access expires. By default, links expire after 30 days and users' permissions never expire.
    pub expires_in: Option<Duration>,
    /// What recipients see of an image before they spend a view.
    pub preview: Option<PreviewKind>,
    /// The heading of the links' pages.
    pub title: Option<String>,
    /// Whether links serve the original files, including their location data, instead of resized copies.
    pub send_originals: bool,
    /// Whether users get the photos' locations. By default, they get files without them. This does not affect links.
    pub keep_location: bool,
    /// Whether to give back the photos that you took away from these recipients.
    pub restore: bool,
    pub storage: ClusterStorage,
    /// The encoding of the encrypted files.
    pub encoding: SealedImageEncoding,
    pub limits: ImageSizeLimits,
}

impl ShareRequest {
    /// Returns the requested expiry of users' permissions. `now` is the cluster's time.
    pub(super) fn expiry(&self, now: UnixMillis) -> Option<Expiry> {
        let at = time_after(now, self.expires_in?);
        Some(Expiry { at, lifetime_ms: at.0 - now.0 })
    }

    /// Returns the expiry of a link that is created at the cluster's time `now`.
    pub(crate) fn link_expiry(&self, now: UnixMillis) -> UnixMillis {
        let requested = time_after(now, self.expires_in.unwrap_or(DEFAULT_LINK_TTL));
        if requested.0 - now.0 > MAX_LINK_TTL_MS {
            // Leave an excessive lifetime as it is, so that creating the link fails instead of silently shortening it.
            return requested;
        }
        // Another node checks the lifetime. Keep a margin, so that its clock cannot push a valid one over the maximum.
        requested.min(UnixMillis(now.0 + MAX_LINK_TTL_MS - MAX_SIGNATURE_SKEW_MS))
    }
}

/// Whether the cluster stores offered images, so that recipients can fetch them while the owner is offline.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum ClusterStorage {
    /// Store each image if the cluster stores images at all. An image whose upload fails is not offered.
    #[default]
    Required,
    /// If an upload fails, offer the image from this machine and warn.
    Preferred,
    /// Offer the images from this machine only.
    Off,
}

/// The recipient of a share link. Parses from `Grandma=3`, or `Grandma` for unlimited views.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LinkRecipient {
    pub name: String,
    /// The views per image, or `None` for unlimited views.
    pub views: Option<u64>,
}

impl LinkRecipient {
    /// # Errors
    /// Describes what is wrong with the name or the number of views.
    pub fn new(name: &str, views: Option<u64>) -> Result<LinkRecipient, String> {
        if views.is_some_and(|views| !(1..=MAX_VIEWS).contains(&views)) {
            return Err(format!("expected 1 to {MAX_VIEWS} views"));
        }
        Ok(LinkRecipient { name: parse_display_name(name)?, views })
    }
}

impl FromStr for LinkRecipient {
    type Err = String;

    fn from_str(text: &str) -> Result<LinkRecipient, String> {
        let parse_views = integer_parser(1..=MAX_VIEWS);
        let (name, views) = match text.rsplit_once('=') {
            None => (text, None),
            Some((name, views)) => (name, Some(parse_views(views)?)),
        };
        LinkRecipient::new(name, views).map_err(|error| format!("{error}, e.g. Grandma=3"))
    }
}

/// Parses the name of a link recipient or an album: free-form text of limited length.
pub fn parse_display_name(text: &str) -> Result<String, String> {
    let name = text.trim();
    if name.is_empty() || name.chars().count() > MAX_NAME_CHARS || name.chars().any(char::is_control) {
        return Err(format!("expected a name of 1 to {MAX_NAME_CHARS} characters"));
    }
    Ok(name.to_owned())
}

/// An image to share: an original, or a file that you encrypted earlier, which is sent as it is, with any location. A file
/// is read only while it is processed.
#[derive(Clone, Debug)]
pub struct ImageSource {
    pub(crate) name: String,
    pub(super) contents: SourceContents,
    pub(super) destination: OutputDestination,
    pub(super) is_in_folder: bool,
}

#[derive(Clone, Debug)]
pub(super) enum SourceContents {
    File(PathBuf),
    Memory(Bytes),
    /// The encrypted file of a photo that the owner has selected by its name.
    OwnCopy(PathBuf),
}

impl ImageSource {
    /// An image file. Its encrypted copy is saved next to it as `locked_NAME.png`.
    pub fn file(path: impl Into<PathBuf>) -> ImageSource {
        let path = path.into();
        let name = file_name(&path);
        let destination = OutputDestination::Numbered(path.with_file_name(default_sealed_name(&path)));
        ImageSource { name, contents: SourceContents::File(path), destination, is_in_folder: false }
    }

    /// An image in memory. Its encrypted copy is saved in `directory` as `locked_NAME.png`.
    pub fn bytes(name: &str, contents: impl Into<Bytes>, directory: &Path) -> ImageSource {
        ImageSource::named(name, SourceContents::Memory(contents.into()), directory)
    }

    /// One of the owner's photos, by one of its encrypted files. It is shared like its original: links get their own copy,
    /// and users do not get its location.
    #[doc(hidden)]
    pub fn own_copy(name: &str, file: PathBuf) -> ImageSource {
        let directory = file.parent().unwrap_or(Path::new("")).to_owned();
        ImageSource { is_in_folder: true, ..ImageSource::named(name, SourceContents::OwnCopy(file), &directory) }
    }

    fn named(name: &str, contents: SourceContents, directory: &Path) -> ImageSource {
        let name = sanitize_name(name);
        let destination = OutputDestination::Numbered(directory.join(default_sealed_name(Path::new(&name))));
        ImageSource { name, contents, destination, is_in_folder: false }
    }

    /// Saves the encrypted copy at `destination` instead.
    #[must_use]
    pub fn with_destination(self, destination: OutputDestination) -> ImageSource {
        ImageSource { destination, ..self }
    }

    /// Marks a file that the owner did not name. If it is encrypted, users do not get its location.
    #[doc(hidden)]
    #[must_use]
    pub fn found_in_folder(self, is_in_folder: bool) -> ImageSource {
        ImageSource { is_in_folder, ..self }
    }

    /// Removes duplicates: if several paths lead to the same file, only the first is kept.
    pub(crate) fn distinct(sources: &[ImageSource]) -> Vec<&ImageSource> {
        let mut seen = BTreeSet::new();
        let mut distinct = Vec::from_iter(sources);
        distinct.retain(|source| source.path().and_then(|path| file_id(path).ok()).is_none_or(|id| seen.insert(id)));
        distinct
    }

    pub(crate) fn path(&self) -> Option<&Path> {
        match &self.contents {
            SourceContents::File(path) | SourceContents::OwnCopy(path) => Some(path),
            SourceContents::Memory(_) => None,
        }
    }

    /// Identifies the image in results and errors: the path that the owner gave, or else its name.
    pub(crate) fn label(&self) -> String {
        match &self.contents {
            SourceContents::File(path) => path.display().to_string(),
            SourceContents::Memory(_) | SourceContents::OwnCopy(_) => self.name.clone(),
        }
    }

    pub(super) fn is_own_copy(&self) -> bool {
        matches!(self.contents, SourceContents::OwnCopy(_))
    }

    pub(crate) async fn read(&self, limits: &ImageSizeLimits) -> Result<Bytes, ShareError> {
        match &self.contents {
            SourceContents::Memory(bytes) => Ok(bytes.clone()),
            SourceContents::File(path) | SourceContents::OwnCopy(path) => {
                let path = path.clone();
                let limits = limits.clone();
                blocking(move || read_image_file(path, &limits)).await
            }
        }
    }
}

/// Reads up to the general file size limit, because the file may be encrypted, or a photo that a link scales down. The
/// limit of its kind is checked when it is processed, so a file that exceeds both is rejected with that one.
fn read_image_file(path: PathBuf, limits: &ImageSizeLimits) -> Result<Bytes, ShareError> {
    let limit = limits.max_file_bytes();
    match read_first_bytes(&path, limit + 1) {
        Ok(bytes) if bytes.len() as u64 <= limit => Ok(bytes.into()),
        Ok(bytes) if has_sealed_prefix(&bytes) => {
            Err(ShareError::TooLarge { path, mebibytes: limits.sealed_bytes >> 20 })
        }
        Ok(_) => Err(ShareError::OriginalTooLarge { path, mebibytes: limits.original_bytes >> 20 }),
        Err(source) => Err(ShareError::Unreadable { path, source }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_recipient_parses_name_and_optional_views() {
        let link = |name: &str, views| Ok(LinkRecipient { name: name.to_owned(), views });
        assert_eq!("Grandma=3".parse(), link("Grandma", Some(3)));
        assert_eq!("Oma und Opa".parse(), link("Oma und Opa", None));
        for invalid in ["", "=3", "Grandma=", "Grandma=0", "Grandma=often", &"a".repeat(65)] {
            assert!(invalid.parse::<LinkRecipient>().is_err(), "{invalid}");
        }
    }

    #[test]
    fn link_views_must_be_within_the_limits() {
        let is_valid = |views| LinkRecipient::new("Grandma", Some(views)).is_ok();
        assert_eq!([0, 1, MAX_VIEWS, MAX_VIEWS + 1].map(is_valid), [false, true, true, false]);
    }

    #[test]
    fn file_size_limit_is_inclusive_and_reported_in_mebibytes() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("a.png");
        std::fs::File::create(&path).unwrap().set_len(3 << 20).unwrap();
        let limits = |sealed_mib| ImageSizeLimits::from_config(1, sealed_mib, 0, 1);
        assert_eq!(read_image_file(path.clone(), &limits(3)).unwrap().len(), 3 << 20);
        assert!(matches!(read_image_file(path, &limits(2)), Err(ShareError::OriginalTooLarge { mebibytes: 1, .. })));
    }
}
