//! The results, warnings and failures of a share or an album edit.

use std::collections::BTreeSet;
use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use image_cloud_base::time::format_local;
use image_cloud_protocol::id::ImageId;
use image_cloud_protocol::units::format::pluralize;
use image_cloud_protocol::user::{UnixMillis, User};

use super::ShareError;
use super::error::quote;
use crate::LinkImageWarning;
use crate::photos::{RecordWarning, WithheldImage};

/// What a share or an album edit did. It did everything that was requested only if `failures` is empty, and no warning is
/// [`Withheld`](ShareWarning::Withheld).
#[derive(Debug, Default)]
#[non_exhaustive]
#[must_use = "the outcome may contain failures and warnings"]
pub struct ShareOutcome {
    pub images: Vec<SharedImage>,
    pub links: Vec<SharedLink>,
    pub removals: Vec<AlbumRemoval>,
    /// Every warning, including those of the images and links, without duplicates.
    pub warnings: Vec<ShareWarning>,
    pub failures: Vec<ShareFailure>,
}

impl ShareOutcome {
    /// Returns the number of inputs that users get without their location.
    pub fn removed_location_count(&self) -> usize {
        let cleaned = self.images.iter().filter(|image| image.is_location_removed);
        cleaned.map(|image| &image.input).collect::<BTreeSet<_>>().len()
    }
}

/// An image that was encrypted and offered.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct SharedImage {
    pub image: ImageId,
    /// The path or name of the input.
    pub input: String,
    /// The path of the encrypted file.
    pub file: PathBuf,
    pub file_bytes: usize,
    /// The size of the original and the time taken to encrypt it, or `None` if it was already encrypted.
    pub encryption: Option<(usize, Duration)>,
    /// Whether the encrypted file lacks the original's location, and so is not an exact copy.
    pub is_location_removed: bool,
    /// Whether the users get a location that the request did not ask for: they had this copy, or you named its file.
    pub reveals_location: bool,
    pub offers: Vec<SentOffer>,
    pub expires: Option<UnixMillis>,
    /// Whether recipients can fetch the image while this machine is offline.
    pub is_stored: bool,
    pub warnings: Vec<ShareWarning>,
}

/// An offer in a recipient's inbox.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct SentOffer {
    pub user: String,
    /// The views that the user has left.
    pub views: u64,
    /// The offer's number in the inbox.
    pub number: Option<u64>,
}

/// A share link that was created or changed.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct SharedLink {
    pub change: LinkChange,
    pub number: u64,
    pub recipient: String,
    /// The full URL, including the secret.
    pub url: String,
    /// Whether the URL is reachable from other machines.
    pub is_public: bool,
    /// The views per image, or `None` for unlimited views.
    pub views: Option<u64>,
    pub until: UnixMillis,
    pub image_count: usize,
    pub warnings: Vec<ShareWarning>,
}

/// What happened to a share link.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum LinkChange {
    Created,
    /// The link's views were reset, or got a new number. If the request has an expiry, that was applied too.
    Reset,
    /// These images of the album were added.
    Extended(Vec<ImageId>),
    /// The link keeps its views. If the request has an expiry, that was applied.
    Renewed,
}

/// What an edit removed from an album.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum AlbumRemoval {
    /// A user or a share link.
    Recipient(String),
    Image {
        /// The argument by which the user named the image.
        selector: String,
        image: ImageId,
    },
    /// The whole album.
    Album,
}

/// Something that was requested but not done.
#[derive(Debug)]
#[non_exhaustive]
pub struct ShareFailure {
    /// The path or name of the image, or `None` if the failure is not specific to one image.
    pub image: Option<String>,
    pub error: ShareError,
}

impl fmt::Display for ShareFailure {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let message = self.error.to_string();
        match &self.image {
            Some(image) if !message.contains(image.as_str()) => write!(formatter, "{image}: {message}"),
            _ => formatter.write_str(&message),
        }
    }
}

/// Something that the sender should know, although the request was carried out.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ShareWarning {
    /// A recipient's keys were replaced with an administrator's approval.
    KeysReset { user: String, at: UnixMillis },
    /// The original is damaged, and was encrypted as is.
    Corrupt { image: String, damage: String },
    /// The upload failed, so the image is offered from this machine.
    NotStored { image: String, reason: String },
    /// A link serves an image with less color, or in a format that some browsers cannot display.
    LinkImage(LinkImageWarning),
    /// The nodes have no public address for links.
    LinkNotPublic,
    /// A recipient keeps the images that were also shared with them outside the album.
    DirectShareKept { user: String, images: usize },
    /// Work left over from an earlier album edit failed again.
    AlbumIncomplete { reason: String },
    /// The cluster differed from the album before the edit, e.g. after a restore.
    AlbumDiffered { difference: String },
    /// Removed images no longer open, but the link's image list still has their names.
    LinkListNotUpdated { link: u64, reason: String },
    /// These images were not given, because you had taken them away.
    Withheld(Vec<WithheldImage>),
    /// An input was skipped, because it is a duplicate or an earlier version of the input `same_as`.
    SamePhoto { image: String, same_as: String },
    /// The exchange of your record with the cluster failed, or made this command close other images again.
    OwnerRecord { detail: String },
    /// A name was removed from an album, but another share link with that name still opens some of its images.
    OtherLinkOpen { name: String, link: u64, images: usize },
    /// An album on another of your computers still has the recipient, and gives them the photos that you add to it.
    AlbumElsewhere { album: String },
}

impl From<RecordWarning> for ShareWarning {
    fn from(warning: RecordWarning) -> ShareWarning {
        ShareWarning::OwnerRecord { detail: warning.to_string() }
    }
}

impl ShareWarning {
    /// Returns the warning for sharing with `user`, if there is one.
    pub fn for_recipient(user: &User) -> Option<ShareWarning> {
        user.reset.map(|at| ShareWarning::KeysReset { user: user.name.clone(), at })
    }
}

impl fmt::Display for ShareWarning {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ShareWarning::KeysReset { user, at } => write!(
                formatter,
                "{user}'s keys were reset on {} with an administrator's approval; hint: if this is unexpected, check \
                 with {user}",
                format_local(at.0)
            ),
            ShareWarning::Corrupt { image, damage } => {
                // Insert the remark before any hints, which must end the message.
                let hints_start = damage.find("; hint: ").unwrap_or(damage.len());
                let (failure, hints) = damage.split_at(hints_start);
                write!(formatter, "{image}: {failure}; the image was encrypted as is{hints}")
            }
            ShareWarning::NotStored { image, reason } => write!(
                formatter,
                "recipients can download {image} only while `client serve` is running, because the cluster did not \
                 store it: {reason}"
            ),
            ShareWarning::LinkImage(warning) => write!(formatter, "{warning}"),
            ShareWarning::LinkNotPublic => formatter.write_str(
                "this link works only on the machine running the node; hint: run `cloud-node up --link-address \
                 URL` there, or set links.address (see docs/links.md)",
            ),
            ShareWarning::DirectShareKept { user, images } => write!(
                formatter,
                "{user} can still view {} that you also shared directly; hint: run `client images --to {}` to list \
                 them, and `client revoke` to close them",
                pluralize(*images as u64, "image", "images"),
                quote(user)
            ),
            ShareWarning::OtherLinkOpen { name, link, images } => write!(
                formatter,
                "another share link for {name} still opens {} of this album; hint: run `client withdraw {link}` to close it",
                pluralize(*images as u64, "image", "images")
            ),
            ShareWarning::AlbumElsewhere { album } => write!(
                formatter,
                "album {album} is on another computer, and gives this recipient the photos that you add to it; hint: \
                 end their access there too"
            ),
            ShareWarning::AlbumIncomplete { reason } => {
                write!(formatter, "an earlier edit of this album is still incomplete: {reason}")
            }
            ShareWarning::AlbumDiffered { difference } => {
                write!(formatter, "updating the album because {difference}")
            }
            ShareWarning::Withheld(images) => {
                let inputs: BTreeSet<&String> = images.iter().map(|image| &image.input).collect();
                let count = pluralize(inputs.len() as u64, "image", "images");
                write!(formatter, "withheld {count} that you had taken away")
            }
            ShareWarning::SamePhoto { image, same_as } => {
                write!(formatter, "skipped {image}: it is the same photo as {same_as}")
            }
            ShareWarning::OwnerRecord { detail } => formatter.write_str(detail),
            ShareWarning::LinkListNotUpdated { link, reason } => {
                write!(formatter, "removed images no longer open, but link {link} still has their names: {reason}")
            }
        }
    }
}

/// Progress, or a part of the [`ShareOutcome`] as soon as it is known.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum ShareEvent<'a> {
    /// Progress of the current step, such as encrypting the images or uploading them for a link.
    Progress {
        done: usize,
        total: usize,
    },
    /// Another share or album edit of this user has to finish first.
    Waiting,
    Warning(&'a ShareWarning),
    Image(&'a SharedImage),
    Link(&'a SharedLink),
    Removal(&'a AlbumRemoval),
    /// An image could not be shared. [`ShareOutcome::failures`] has the error as a value.
    ImageFailed {
        image: &'a str,
        reason: &'a str,
    },
}

/// A callback that receives [`ShareEvent`]s.
pub type ShareEventFn<'a> = dyn Fn(ShareEvent<'_>) + Sync + 'a;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warnings_put_each_value_in_its_place() {
        let cases = [
            (
                ShareWarning::Corrupt { image: "a.png".into(), damage: "truncated; hint: copy it".into() },
                "a.png: truncated; the image was encrypted as is; hint: copy it",
            ),
            (ShareWarning::NotStored { image: "a.png".into(), reason: "full".into() }, "download a.png only"),
            (ShareWarning::LinkListNotUpdated { link: 7, reason: "full".into() }, "link 7 still has their names: full"),
        ];
        for (warning, expected) in cases {
            assert!(warning.to_string().contains(expected), "{warning}");
        }
    }

    #[test]
    fn failure_names_its_image_once() {
        for error in [ShareError::OwnerAsRecipient, ShareError::LinkToEncrypted { image: "a.png".into() }] {
            let failure = ShareFailure { image: Some("a.png".into()), error };
            assert_eq!(failure.to_string().matches("a.png").count(), 1, "{failure}");
        }
    }
}
