//! The error type for user and image sharing operations.

use std::time::Duration;

use image_cloud_base::config::secrets::SecretsError;
use image_cloud_base::time::format_local;
use image_cloud_client::api::{ClientError, NodeRequestError};
use image_cloud_client::jobs::JobError;
use image_cloud_client::keystore::ViewLeaseError;
use image_cloud_image::ImageError;
use image_cloud_protocol::problem_details::ProblemCode;
use image_cloud_protocol::share_links::MAX_IMAGES_PER_EDITABLE_LINK;
use image_cloud_protocol::units::format;
use image_cloud_protocol::user::UnixMillis;
use thiserror::Error;

use super::output_file::OutputWriteError;

#[derive(Debug, Error)]
pub enum SharingError {
    #[error(transparent)]
    Call(#[from] ClientError),
    #[error(transparent)]
    Job(#[from] JobError),
    #[error(transparent)]
    Keys(#[from] SecretsError),
    #[error(transparent)]
    Lease(#[from] ViewLeaseError),
    #[error(transparent)]
    Image(#[from] ImageError),
    /// The output could not be written.
    #[error(transparent)]
    Sink(#[from] OutputWriteError),
    /// The image was decrypted but could not be saved. Retrying the same request does not spend another view.
    #[error("{0}; hint: run the command again (retrying does not use another view)")]
    NotKept(OutputWriteError),

    #[error("user {} not found; hint: run `client users` to list users", .name.escape_debug())]
    NoSuchUser { name: String },
    /// A recipient is unknown or expelled.
    #[error("{0}")]
    NoReader(String),
    #[error("{name} is listed twice, by name and by ID")]
    NamedTwice { name: String },
    #[error(
        "no keys found for {} in this cluster; hint: run `client register NAME` to create keys, or `client keys \
         import` to import them",
        .name.escape_debug()
    )]
    NoKeysOf { name: String },
    #[error(
        "no keys found for this cluster; hint: run `client register NAME` to create keys, or `client keys import` to \
         import them"
    )]
    NoKeys,
    #[error("found keys for multiple users ({}); hint: select one with --user", .names.join(", "))]
    KeysOfSeveral { names: Vec<String> },

    #[error(
        "this cluster requires an invitation; hint: ask an administrator to run `client invite`, then pass \
         --invitation-file"
    )]
    NeedsInvitation,
    #[error(
        "the invitation for {name} expired on {}; hint: ask an administrator to run `client invite {name}` again",
        format_local(.until.0)
    )]
    InvitationEnded { name: String, until: UnixMillis },
    #[error(
        "{name} has already joined with this or another invitation; hint: if that was you on another computer, \
         transfer your keys with `client keys export` and `client keys import`; otherwise, ask for an invitation with \
         a different name"
    )]
    JoinedAlready { name: String },
    #[error("{name} is banned from this cluster; hint: choose a different name")]
    Expelled { name: String },
    #[error(
        "{name} is already registered with keys on this machine; hint: use the existing keys, e.g. `client whoami \
         --user {name}`"
    )]
    Registered { name: String },

    /// The user may not view the image. The *cover* is the Access Denied image, which may be saved instead. `cover` is
    /// its path, `Ok(None)` if none was saved, or the error from saving it.
    #[error("{why}{}", format_cover_suffix(.cover))]
    Denied { why: String, cover: Result<Option<String>, OutputWriteError> },
    #[error(
        "the response contains no key for this user and image; hint: run the command again (retrying does not use \
         another view)"
    )]
    NoKeyInAnswer,
    /// The inbox has no item with this number.
    #[error(
        "request or offer {number} is closed or is not in your inbox; hint: run `client inbox --all` to list \
         requests and offers"
    )]
    NoSuchLetter { number: u64 },
    #[error("only the image's owner can see this; hint: run `client rights` to see your own permissions")]
    NotTheOwner,
    #[error(
        "an earlier lease request for this image is still pending; hint: rerun with --views {views} --for {} to \
         complete it without being charged twice",
        format::format_duration(*.time)
    )]
    UnfinishedLease { views: u64, time: Duration },
    /// The cluster does not store images.
    #[error("share links require a cluster that stores images; hint: set limits.kept_user_mib")]
    KeepsNone,
    /// `have` is the number of images that the link would have.
    #[error(
        "too many images for one share link: {have} (maximum {MAX_IMAGES_PER_EDITABLE_LINK}); hint: split them \
         across several links"
    )]
    LargeLink { have: usize },
    /// Never returned.
    #[error("cannot {change} until the cluster's upgrade is finished")]
    LinkNeedsUpgrade { change: &'static str },
    #[error("a share link cannot be valid for more than a year; hint: pass a shorter duration to --expires")]
    LongLink,
    #[error("cannot fetch or decrypt the image list of share link {number}; hint: try again, or create a new link")]
    NoList { number: u64 },
    #[error("the cluster's public key is invalid; hint: check that the address belongs to an Image Cloud cluster")]
    NoClusterKey,
}

impl SharingError {
    /// Returns a short error code for metrics, like [`NodeRequestError::code`].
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
            SharingError::Job(JobError { last: NodeRequestError::Refused(problem), .. }) => Some(problem.code),
            _ => None,
        }
    }
}

/// Describes whether the Access Denied image was saved, for the end of a denial's message.
fn format_cover_suffix(cover: &Result<Option<String>, OutputWriteError>) -> String {
    match cover {
        Ok(Some(path)) => format!("; saved the Access Denied image as {path}"),
        Ok(None) => String::new(),
        Err(error) => format!("; {error}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_state_the_applicable_limit_or_terms() {
        let cases = [
            (SharingError::LargeLink { have: 1_001 }, "1001 (maximum 1000)"),
            (SharingError::UnfinishedLease { views: 3, time: Duration::from_secs(90) }, "--views 3 --for 90s"),
        ];
        for (error, expected) in cases {
            assert!(error.to_string().contains(expected), "{error}");
        }
    }

    #[test]
    fn metrics_tell_denials_from_other_errors() {
        let denied = SharingError::Denied { why: String::new(), cover: Ok(None) };
        let errors = [denied, SharingError::NoKeyInAnswer, SharingError::NoKeys];
        assert_eq!(errors.map(|error| error.code()), ["denied", "no_key", "client"]);
    }
}
