//! The error type for user and image sharing operations.

use std::time::Duration;

use image_cloud_base::config::secrets::SecretsError;
use image_cloud_base::protocol::problem::ProblemCode;
use image_cloud_base::protocol::share_links::MAX_IMAGES_PER_LINK;
use image_cloud_base::protocol::user::UnixMillis;
use image_cloud_base::time::format_local;
use image_cloud_base::units::format;
use image_cloud_image::ImageError;
use thiserror::Error;

use super::output_file::SinkError;
use crate::api::{AttemptError, ClientError};
use crate::jobs::JobError;
use crate::keystore::LeaseError;

#[derive(Debug, Error)]
pub enum SharingError {
    #[error(transparent)]
    Call(#[from] ClientError),
    #[error(transparent)]
    Job(#[from] JobError),
    #[error(transparent)]
    Keys(#[from] SecretsError),
    #[error(transparent)]
    Lease(#[from] LeaseError),
    #[error(transparent)]
    Image(#[from] ImageError),
    #[error(transparent)]
    Sink(#[from] SinkError),
    /// The image was unsealed but could not be saved. Retrying the same request does not spend another view.
    #[error("{0}; the view is not lost: call once more")]
    NotKept(SinkError),

    #[error("there is no user {}: `client users` shows who there is", .name.escape_debug())]
    NoSuchUser { name: String },
    /// A recipient is unknown or expelled.
    #[error("{0}")]
    NoReader(String),
    #[error("{name} is named twice, by name and by id")]
    NamedTwice { name: String },
    #[error(
        "{} has no keys for this cluster here: `client register NAME` makes keys, `client keys import` takes them",
        .name.escape_debug()
    )]
    NoKeysOf { name: String },
    #[error(
        "there are no keys for this cluster here: `client register NAME` makes keys, `client keys import` takes them"
    )]
    NoKeys,
    #[error("there are keys of {} here: say whose to use with --user", .names.join(", "))]
    KeysOfSeveral { names: Vec<String> },

    #[error(
        "this cluster takes only who is invited: ask its administrator for `client invite`, and use --invitation-file"
    )]
    NeedsInvitation,
    #[error(
        "the invitation for {name} ended on {}: ask for another one, which `client invite {name}` makes",
        format_local(.until.0)
    )]
    InvitationEnded { name: String, until: UnixMillis },
    #[error(
        "{name} has joined already, with this invitation or another one: if that was you on another computer, bring your keys from there with \
         `client keys export` and `client keys import`; otherwise ask for an invitation with another name"
    )]
    JoinedAlready { name: String },
    #[error("{name} was expelled from this cluster: take another name")]
    Expelled { name: String },
    #[error(
        "{name} is registered already, with keys on this machine: go on with them, as in `client whoami --user {name}`"
    )]
    Registered { name: String },

    /// The user has no right to view the image. `cover` is the path of the Access Denied image if one was saved
    /// instead, or the error from saving it.
    #[error("{why}{}", format_cover_suffix(.cover))]
    Denied { why: String, cover: Result<Option<String>, SinkError> },
    #[error("the answer holds no key for this user and this image; nothing is lost: call once more")]
    NoKeyInAnswer,
    #[error(
        "there is no request or offer {number} from you or for you, or it is over: `client inbox --all` shows them"
    )]
    NoSuchLetter { number: u64 },
    #[error("only the owner of an image sees this; `client rights` tells your own")]
    NotTheOwner,
    #[error(
        "a lease of this image has no answer yet: finish it first, with --views {views} --for {}; it is not paid twice",
        format::format_duration(*.time)
    )]
    UnfinishedLease { views: u64, time: Duration },
    #[error(
        "links need a cluster that keeps pictures: finish its upgrade with `client upgrade finish`, or set limits.kept_user_mib"
    )]
    KeepsNone,
    #[error("a link has at most {MAX_IMAGES_PER_LINK} pictures, not {have}: make several links")]
    LargeLink { have: usize },
    #[error("a link works for at most a year: give a shorter time with --expires")]
    LongLink,
    #[error(
        "the list of link {number} does not come, or cannot be read with the keys that are here: try again, or make another link"
    )]
    NoList { number: u64 },
    #[error("nothing can be encrypted to the public key that this cluster names: is it an Image Cloud?")]
    NoClusterKey,
}

fn format_cover_suffix(cover: &Result<Option<String>, SinkError>) -> String {
    match cover {
        Ok(Some(path)) => format!("; saved the Access Denied picture as {path}"),
        Ok(None) => String::new(),
        Err(error) => format!("; {error}"),
    }
}

impl SharingError {
    /// Returns a short error code for metrics, like [`AttemptError::code`].
    pub fn code(&self) -> String {
        match self {
            SharingError::Call(error) => error.code(),
            SharingError::Job(error) => error.last.code(),
            SharingError::Denied { .. } => "denied".to_owned(),
            SharingError::NoKeyInAnswer => "no_key".to_owned(),
            _ => "client".to_owned(),
        }
    }

    /// Returns the problem code if a node rejected the request.
    pub fn problem_code(&self) -> Option<ProblemCode> {
        match self {
            SharingError::Call(error) => error.problem_code(),
            SharingError::Job(JobError { last: AttemptError::Refused(problem), .. }) => Some(problem.code),
            _ => None,
        }
    }
}
