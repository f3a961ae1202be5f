//! Converts each library error to a [`CommandError`], and chooses its exit code.
//!
//! A message has the form "what failed; hint: next step", with any number of hints.

use image_cloud_admin::joining::JoinError;
use image_cloud_base::config::ConfigError;
use image_cloud_base::config::secrets::SecretsError;
use image_cloud_client::keystore::ViewLeaseError;
use image_cloud_client::selection::LocalClusterError;
use image_cloud_client::{ClientError, JobError, NodeRequestError};
use image_cloud_image::ImageError;
use image_cloud_protocol::problem_details::ProblemCode;
use image_cloud_sharing::batch::BatchError;
use image_cloud_sharing::output_file::OutputWriteError;
use image_cloud_sharing::p2p::P2pTransferError;
use image_cloud_sharing::{ShareError, SharingError};

use super::{CliExitCode, CommandError, all_withheld_error, exit_for_io, insert_before_hints};
use crate::support::image_hints::{input_name, labeled_image_hint};

impl CommandError {
    fn from_request_error(error: &NodeRequestError, message: String) -> Self {
        let problem = if let NodeRequestError::Refused(problem) = error { Some(problem.clone()) } else { None };
        let is_retryable = error.is_retryable();
        let is_timeout = matches!(error, NodeRequestError::Timeout(_));
        CommandError { problem, is_retryable, is_timeout, ..CommandError::new(exit_for_request_error(error), message) }
    }
}

fn exit_for_problem(code: ProblemCode) -> CliExitCode {
    match code {
        ProblemCode::BadRequest | ProblemCode::MethodNotAllowed => CliExitCode::Usage,
        ProblemCode::NotFound => CliExitCode::NotFound,
        ProblemCode::Unauthorized
        | ProblemCode::Forbidden
        | ProblemCode::SignatureRefused
        | ProblemCode::Denied
        | ProblemCode::WrongCluster => CliExitCode::Denied,
        ProblemCode::BadImage => CliExitCode::Corrupt,
        ProblemCode::Busy
        | ProblemCode::NotActive
        | ProblemCode::NoClusterId
        | ProblemCode::Dropped
        | ProblemCode::NotLeader
        | ProblemCode::NoLeader
        | ProblemCode::NoQuorum
        | ProblemCode::OutcomeUnknown
        | ProblemCode::Overloaded => CliExitCode::Unavailable,
        _ => CliExitCode::Failure,
    }
}

fn exit_for_request_error(error: &NodeRequestError) -> CliExitCode {
    match error {
        NodeRequestError::Refused(problem) => exit_for_problem(problem.code),
        NodeRequestError::NoNode
        | NodeRequestError::Timeout(_)
        | NodeRequestError::Connection(_)
        | NodeRequestError::Certificate(_)
        | NodeRequestError::Broken(_)
        | NodeRequestError::Status(_) => CliExitCode::Unavailable,
        NodeRequestError::BadAnswer(_) | NodeRequestError::AnswerTooLarge { .. } => CliExitCode::Failure,
    }
}

impl From<JobError> for CommandError {
    fn from(error: JobError) -> Self {
        // The message consists of the last attempt's error, then the node and the number of attempts. That error may
        // end with hints, so move the node and the attempts in front of them.
        let last_error = error.last.to_string();
        let mut message = error.to_string();
        if let Some(node_and_attempts) = message.strip_prefix(&last_error) {
            message = insert_before_hints(&last_error, node_and_attempts);
        }
        CommandError::from_request_error(&error.last, message)
    }
}

impl From<ClientError> for CommandError {
    fn from(error: ClientError) -> Self {
        let exit = match &error {
            ClientError::NoNodes | ClientError::BadAddress { .. } | ClientError::NoAuthority { .. } => {
                CliExitCode::Usage
            }
            ClientError::NoRuntime | ClientError::Setup(_) => CliExitCode::Failure,
            ClientError::UnknownNode { .. } => CliExitCode::NotFound,
            ClientError::NoCoordinator | ClientError::NobodyAnswers { .. } | ClientError::NotYet { .. } => {
                CliExitCode::Unavailable
            }
            ClientError::Exchange { source, .. } => return CommandError::from_request_error(source, error.to_string()),
        };
        CommandError::new(exit, error.to_string())
    }
}

impl From<ConfigError> for CommandError {
    fn from(error: ConfigError) -> Self {
        let exit = match &error {
            ConfigError::Unreadable { source, .. } => exit_for_io(source),
            ConfigError::UnknownNode { .. } => CliExitCode::NotFound,
            ConfigError::Invalid { .. } | ConfigError::Contradiction(_) | ConfigError::Variable(_) => {
                CliExitCode::Usage
            }
        };
        CommandError::new(exit, error.to_string())
    }
}

impl From<LocalClusterError> for CommandError {
    fn from(error: LocalClusterError) -> Self {
        match error {
            LocalClusterError::Config(error) => error.into(),
            LocalClusterError::Secrets(error) => error.into(),
            LocalClusterError::Client(error) => error.into(),
            error => CommandError::new(CliExitCode::Failure, error.to_string()),
        }
    }
}

impl From<JoinError> for CommandError {
    fn from(error: JoinError) -> Self {
        match error {
            JoinError::Local(error) => error.into(),
            JoinError::Client(error) => error.into(),
            JoinError::Input { ref source, .. } => CommandError::new(exit_for_io(source), error.to_string()),
            JoinError::Usage(message) => CommandError::new(CliExitCode::Usage, message),
            error => CommandError::new(CliExitCode::Unavailable, error.to_string()),
        }
    }
}

impl From<SecretsError> for CommandError {
    fn from(error: SecretsError) -> Self {
        let exit = match &error {
            SecretsError::Unusable { source, .. } if source.kind() == std::io::ErrorKind::InvalidData => {
                CliExitCode::Corrupt
            }
            SecretsError::Unusable { source, .. } => exit_for_io(source),
            SecretsError::TooOpen { .. }
            | SecretsError::CurrentRetired { .. }
            | SecretsError::NeedsPassphrase { .. }
            | SecretsError::WrongPassphrase { .. } => CliExitCode::Denied,
            SecretsError::Missing { .. }
            | SecretsError::NoCluster { .. }
            | SecretsError::NoKeys { .. }
            | SecretsError::NoSuchKey { .. } => CliExitCode::NotFound,
            SecretsError::NotText { .. }
            | SecretsError::Damaged { .. }
            | SecretsError::DamagedRing { .. }
            | SecretsError::NotAToken { .. }
            | SecretsError::Certificate { .. }
            | SecretsError::NoIdentity { .. } => CliExitCode::Corrupt,
            _ => CliExitCode::Failure,
        };
        CommandError::new(exit, error.to_string())
    }
}

impl From<ViewLeaseError> for CommandError {
    fn from(error: ViewLeaseError) -> Self {
        let exit = match error {
            ViewLeaseError::Store(error) => return error.into(),
            ViewLeaseError::Unreadable { .. } => CliExitCode::Corrupt,
            ViewLeaseError::None => CliExitCode::NotFound,
            ViewLeaseError::Expired { .. } | ViewLeaseError::Spent => CliExitCode::Denied,
            ViewLeaseError::NotSoMany { .. } => CliExitCode::Usage,
            _ => CliExitCode::Failure,
        };
        CommandError::new(exit, error.to_string())
    }
}

impl From<OutputWriteError> for CommandError {
    fn from(error: OutputWriteError) -> Self {
        let exit = match &error {
            // The reader closed the pipe, so exit silently.
            OutputWriteError::Closed => return CommandError::silent(CliExitCode::Failure),
            OutputWriteError::Io { source, .. } => exit_for_io(source),
            OutputWriteError::Terminal => CliExitCode::Usage,
            _ => CliExitCode::Failure,
        };
        CommandError::new(exit, error.to_string())
    }
}

impl From<SharingError> for CommandError {
    fn from(error: SharingError) -> Self {
        let message = error.to_string();
        let exit = match error {
            SharingError::Call(error) => return error.into(),
            SharingError::Job(error) => return error.into(),
            SharingError::Keys(error) => return error.into(),
            SharingError::Lease(error) => return error.into(),
            SharingError::Image(error) => return error.into(),
            SharingError::Sink(error) => return error.into(),
            SharingError::NotKept(error) => {
                // Use the cause's exit code with the outer message. A silent error stays silent.
                let mut cause = CommandError::from(error);
                if cause.message.is_some() {
                    cause.message = Some(message);
                }
                return cause;
            }
            SharingError::NoKeysOf { .. } | SharingError::NoKeys => {
                return CommandError { is_unregistered: true, ..CommandError::new(CliExitCode::NotFound, message) };
            }
            SharingError::Denied { why, cover } => {
                return CommandError::new(CliExitCode::Denied, why).with_cover(cover);
            }
            SharingError::NoSuchUser { .. } | SharingError::NoSuchLetter { .. } | SharingError::NoReader(_) => {
                CliExitCode::NotFound
            }
            SharingError::NamedTwice { .. }
            | SharingError::KeysOfSeveral { .. }
            | SharingError::UnfinishedLease { .. } => CliExitCode::Usage,
            SharingError::NeedsInvitation
            | SharingError::InvitationEnded { .. }
            | SharingError::JoinedAlready { .. }
            | SharingError::NotTheOwner => CliExitCode::Denied,
            SharingError::Expelled { .. }
            | SharingError::Registered { .. }
            | SharingError::NoKeyInAnswer
            | SharingError::KeepsNone
            | SharingError::LargeLink { .. }
            | SharingError::LinkNeedsUpgrade { .. }
            | SharingError::LongLink
            | SharingError::NoList { .. }
            | SharingError::NoClusterKey => CliExitCode::Failure,
        };
        CommandError::new(exit, message)
    }
}

impl From<ShareError> for CommandError {
    fn from(error: ShareError) -> Self {
        let message = error.to_string();
        let exit = match error {
            ShareError::Sharing(error) | ShareError::LinkStorage(error) => return error.into(),
            ShareError::NotOffered { source, .. } => {
                return CommandError { message: Some(message), ..CommandError::from(*source) };
            }
            ShareError::Unreadable { source, .. } => exit_for_io(&source),
            ShareError::AllWithheld => return all_withheld_error(),
            ShareError::OwnerAsRecipient
            | ShareError::TooManyRecipients
            | ShareError::LinkToEncrypted { .. }
            | ShareError::ExpiryOfEncrypted { .. }
            | ShareError::AmbiguousImage { .. } => CliExitCode::Usage,
            ShareError::LocationNotRemoved { .. } | ShareError::LinkLocationNotRemoved { .. } => CliExitCode::Corrupt,
            ShareError::NoSuchAlbum { .. }
            | ShareError::NotInAlbum { .. }
            | ShareError::RecipientGone { .. }
            | ShareError::EncryptedFileMissing { .. } => CliExitCode::NotFound,
            _ => CliExitCode::Failure,
        };
        CommandError::new(exit, message)
    }
}

impl From<BatchError> for CommandError {
    fn from(error: BatchError) -> Self {
        let message = error.to_string();
        let exit = match error {
            BatchError::Sharing(error) => return error.into(),
            BatchError::LatePipe(error) => return (*error).into(),
            BatchError::Labeled { path } => {
                let message = format!("{} is labeled, not encrypted{}", input_name(&path), labeled_image_hint(&path));
                return CommandError::new(CliExitCode::NotFound, message);
            }
            BatchError::Unreadable { source, .. } | BatchError::UnreadableFolder { source, .. } => exit_for_io(&source),
            BatchError::TooLarge { .. } | BatchError::AlreadySealed { .. } => CliExitCode::Failure,
            BatchError::Moved { .. }
            | BatchError::UnknownId { .. }
            | BatchError::UnsharedEdit { .. }
            | BatchError::NotInLink { .. } => CliExitCode::NotFound,
            BatchError::ModifiedRecord { .. } => CliExitCode::Corrupt,
            BatchError::NotTheOwner => CliExitCode::Denied,
            BatchError::NoImages { .. }
            | BatchError::Duplicate
            | BatchError::AmbiguousId { .. }
            | BatchError::AmbiguousOriginal { .. }
            | BatchError::AmbiguousLink { .. }
            | BatchError::ImageAsUser { .. } => CliExitCode::Usage,
        };
        CommandError::new(exit, message)
    }
}

impl From<P2pTransferError> for CommandError {
    fn from(error: P2pTransferError) -> Self {
        let exit = match error {
            P2pTransferError::People(error) => return error.into(),
            P2pTransferError::Sink(error) => return error.into(),
            P2pTransferError::NoOffer { .. } | P2pTransferError::Over { .. } | P2pTransferError::Gone { .. } => {
                CliExitCode::NotFound
            }
            P2pTransferError::Away { .. }
            | P2pTransferError::NoCopy { .. }
            | P2pTransferError::NotReached { .. }
            | P2pTransferError::Twice { .. } => CliExitCode::Unavailable,
            P2pTransferError::SomebodyElse { .. } | P2pTransferError::Denied { .. } => CliExitCode::Denied,
            P2pTransferError::Wrong { .. } => CliExitCode::Corrupt,
            P2pTransferError::Disk { ref source, .. } | P2pTransferError::Port { ref source, .. } => {
                exit_for_io(source)
            }
            _ => CliExitCode::Failure,
        };
        CommandError::new(exit, error.to_string())
    }
}

impl From<ImageError> for CommandError {
    fn from(error: ImageError) -> Self {
        let exit = match &error {
            ImageError::NotSealed | ImageError::NoLabel => CliExitCode::NotFound,
            ImageError::WrongKey { .. } | ImageError::RetiredKey { .. } => CliExitCode::Denied,
            ImageError::NotAnImage
            | ImageError::Empty
            | ImageError::NotALockedPicture
            | ImageError::Truncated { .. }
            | ImageError::Damaged { .. }
            | ImageError::ChangedCopy
            | ImageError::Tampered { .. } => CliExitCode::Corrupt,
            _ => CliExitCode::Failure,
        };
        CommandError::new(exit, error.to_string())
    }
}
