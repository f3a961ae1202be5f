//! Maps errors to exit codes and messages.
//!
//! Every library error converts to a [`CommandError`]. Its message has the form "what failed; hint: next step", with
//! any number of hints. Hints quote the commands that they suggest in backticks.

use std::io;
use std::path::Path;
use std::process::ExitCode;

use image_cloud_base::cli::{ShellSyntax, format_error};
use image_cloud_base::config::ConfigError;
use image_cloud_base::config::secrets::SecretsError;
use image_cloud_base::id::RequestId;
use image_cloud_base::protocol::problem_details::{ProblemCode, ProblemDetails};
use image_cloud_base::terminal::escape_for;
use image_cloud_client::api::describe_command_error;
use image_cloud_client::joining::JoinError;
use image_cloud_client::keystore::ViewLeaseError;
use image_cloud_client::node_runner::NodeRunnerError;
use image_cloud_client::p2p::P2pTransferError;
use image_cloud_client::sharing::batch::BatchError;
use image_cloud_client::sharing::output_file::OutputWriteError;
use image_cloud_client::sharing::{ShareError, SharingError};
use image_cloud_client::{ClientError, JobError, NodeRequestError};
use image_cloud_image::ImageError;
use serde_json::json;

use crate::support::output_format::OutputFormat;

/// Exit codes shared by all Image Cloud binaries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum CliExitCode {
    Success = 0,
    Failure = 1,
    Usage = 2,
    NotFound = 3,
    Unavailable = 4,
    Denied = 5,
    Corrupt = 6,
    Interrupted = 130,
    Terminated = 143,
}

impl CliExitCode {
    /// The `code` field of a JSON error, used when no node supplied one.
    const fn name(self) -> &'static str {
        match self {
            CliExitCode::Success => "done",
            CliExitCode::Failure => "failed",
            CliExitCode::Usage => "usage",
            CliExitCode::NotFound => "not_found",
            CliExitCode::Unavailable => "unavailable",
            CliExitCode::Denied => "denied",
            CliExitCode::Corrupt => "damaged",
            CliExitCode::Interrupted => "interrupted",
            CliExitCode::Terminated => "terminated",
        }
    }
}

impl From<CliExitCode> for ExitCode {
    fn from(exit: CliExitCode) -> ExitCode {
        ExitCode::from(exit as u8)
    }
}

/// A command failure.
#[derive(Clone, Debug)]
pub struct CommandError {
    pub exit: CliExitCode,
    /// The message for stderr, or `None` if there is nothing more to report.
    pub message: Option<String>,
    /// The error response from a node, if any.
    pub problem: Option<Box<ProblemDetails>>,
    /// Whether the same command may succeed later.
    pub is_retryable: bool,
    /// Set if the request may have been applied despite the error. Retrying with the same ID is idempotent.
    pub request_id: Option<RequestId>,
    /// The individual errors that the message summarizes, e.g. one per image.
    pub causes: Vec<String>,
    /// Whether the command failed because this machine has no keys for the user.
    pub is_unregistered: bool,
    pub is_timeout: bool,
}

impl CommandError {
    pub fn new(exit: CliExitCode, message: impl Into<String>) -> Self {
        CommandError { message: Some(message.into()), ..CommandError::silent(exit) }
    }

    pub fn silent(exit: CliExitCode) -> Self {
        CommandError {
            exit,
            message: None,
            problem: None,
            is_retryable: exit == CliExitCode::Unavailable,
            request_id: None,
            causes: Vec::new(),
            is_unregistered: false,
            is_timeout: false,
        }
    }

    fn from_request_error(error: &NodeRequestError, message: String) -> Self {
        let problem = if let NodeRequestError::Refused(problem) = error { Some(problem.clone()) } else { None };
        let is_retryable = error.is_retryable();
        let is_timeout = matches!(error, NodeRequestError::Timeout(_));
        CommandError { problem, is_retryable, is_timeout, ..CommandError::new(exit_for_request_error(error), message) }
    }

    /// Converts the error of a command that a node may still execute. See [`describe_command_error`].
    pub fn from_node_command(error: ClientError) -> Self {
        let message = Some(describe_command_error(&error));
        CommandError { message, ..error.into() }
    }

    /// Prefixes the message with a file path, unless it already contains it.
    pub fn with_path(mut self, path: &Path) -> Self {
        let name = path.display().to_string();
        if let Some(message) = &mut self.message
            && !message.contains(&name)
        {
            *message = format!("{name}: {message}");
        }
        self.with_image(Some(name.as_str()))
    }

    /// Replaces the `IMAGE` placeholder in hints with `image`. Nodes use the placeholder because they do not know the
    /// name of the user's file.
    pub fn with_image(mut self, image: Option<&str>) -> Self {
        let Some(image) = image else { return self };
        let would_garble_hint = image.contains(|character: char| character.is_control() || character == '`');
        if would_garble_hint {
            return self;
        }
        let image = ShellSyntax::NATIVE.quote(image);
        for text in self.message.iter_mut().chain(&mut self.causes) {
            for command in ["`client request", "`client lease"] {
                *text = text.replace(&format!("{command} IMAGE"), &format!("{command} {image}"));
            }
        }
        self
    }

    /// See [`with_user_flag`].
    pub fn with_user_flag(mut self, user: Option<&str>) -> Self {
        for text in self.message.iter_mut().chain(&mut self.causes) {
            *text = with_user_flag(text, user);
        }
        self
    }

    /// Marks the request's outcome as unknown and adds a hint for retrying safely.
    pub fn with_unknown_outcome(mut self, id: RequestId) -> Self {
        if let Some(message) = &mut self.message
            && !message.contains(&id.to_string())
        {
            *message += &format!("; hint: the request may have been applied, so retry with --request-id {id}");
        }
        self.request_id = Some(id);
        self
    }

    /// Adds where the cover was saved, or why it could not be saved. The cover is the Access Denied image, which a user
    /// gets in place of an image that they may not view.
    pub fn with_cover(self, cover: Result<Option<String>, OutputWriteError>) -> Self {
        let detail = match cover {
            Ok(Some(path)) => format!("; saved the Access Denied image as {path}"),
            Ok(None) => return self,
            Err(error) => format!("; {}", without_hints(&error.to_string())),
        };
        CommandError { message: self.message.map(|message| insert_before_hints(&message, &detail)), ..self }
    }

    /// Renders the error for stderr in the command's output format.
    pub fn render(&self, format: OutputFormat) -> Option<String> {
        let message = self.message.as_ref()?;
        if format == OutputFormat::Table {
            let lines: Vec<_> = self.causes.iter().chain([message]).map(format_error).collect();
            return Some(lines.join("\n"));
        }
        Some(escape_for(&io::stderr(), &json!({ "error": self.to_json() }).to_string()))
    }

    /// Returns the value of the `error` field in JSON output.
    pub fn to_json(&self) -> serde_json::Value {
        let causes: String = self.causes.iter().map(|cause| format!("\n  {cause}")).collect();
        let separator = if causes.is_empty() { "" } else { ":" };
        let problem = self.problem.as_deref();
        let code = match problem {
            Some(problem) => problem.code.name(),
            None => self.exit.name().to_owned(),
        };
        json!({
            "code": code,
            "message": self.message.as_ref().map(|message| format!("{message}{separator}{causes}")),
            "exit_code": self.exit as u8,
            // With a `request_id`, the request may have been applied. Repeating the command unchanged would use
            // a new ID, and could apply the request twice.
            "retryable": self.is_retryable && self.request_id.is_none(),
            "request_id": self.request_id,
            "retry_after_ms": problem.and_then(|problem| problem.retry_after_ms),
        })
    }

    /// Wraps a file system error. `context` describes the failed operation, e.g. "cannot read cat.jpg".
    pub fn from_io(context: impl std::fmt::Display, error: &io::Error, hint: &str) -> Self {
        CommandError::new(exit_for_io(error), format!("{context}: {error}; hint: {hint}"))
    }
}

/// Separates a message from its next step.
const HINT_SEPARATOR: &str = "; hint: ";

/// Returns the part of a message that says what failed, for embedding in another message.
pub fn without_hints(message: &str) -> &str {
    message.split_once(HINT_SEPARATOR).map_or(message, |(failure, _)| failure)
}

/// Appends `detail` to the part of a message that says what failed, so that its hints remain last.
pub fn insert_before_hints(message: &str, detail: &str) -> String {
    let (failure, hints) = message.split_at(without_hints(message).len());
    format!("{failure}{detail}{hints}")
}

/// The commands in hints that fail without `--user` on a machine with several users.
const USER_COMMANDS: &str =
    "album approve expire fetch grant images inbox lease links refuse request revoke rights serve share view withdraw";

/// Adds `--user` to each quoted `client` command in `message` that needs it.
pub fn with_user_flag(message: &str, user: Option<&str>) -> String {
    let Some(user) = user else { return message.to_owned() };
    let user = ShellSyntax::NATIVE.quote(user);
    let mut parts = Vec::new();
    // Commands are quoted in backticks, so each command becomes a part of its own.
    for part in message.split('`') {
        if lacks_user_flag(part) {
            parts.push(format!("{part} --user {user}"));
        } else {
            parts.push(part.to_owned());
        }
    }
    parts.join("`")
}

/// Whether `text` is a command line that runs one of the [`USER_COMMANDS`] without `--user`.
fn lacks_user_flag(text: &str) -> bool {
    let Some(arguments) = text.strip_prefix("client ") else { return false };
    let command = arguments.split(' ').next().unwrap_or_default();
    let needs_user = USER_COMMANDS.split(' ').any(|known| known == command);
    needs_user && !text.contains(" --user ")
}

fn exit_for_io(error: &io::Error) -> CliExitCode {
    match error.kind() {
        io::ErrorKind::NotFound => CliExitCode::NotFound,
        io::ErrorKind::PermissionDenied => CliExitCode::Denied,
        _ => CliExitCode::Failure,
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
        ProblemCode::TooLarge
        | ProblemCode::TooSlow
        | ProblemCode::CarrierTooSmall
        | ProblemCode::Conflict
        | ProblemCode::Forgotten
        | ProblemCode::StorageFull
        | ProblemCode::Internal => CliExitCode::Failure,
        ProblemCode::Busy
        | ProblemCode::NotActive
        | ProblemCode::NoClusterId
        | ProblemCode::Dropped
        | ProblemCode::NotLeader
        | ProblemCode::NoLeader
        | ProblemCode::NoQuorum
        | ProblemCode::OutcomeUnknown
        | ProblemCode::Overloaded => CliExitCode::Unavailable,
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

impl From<NodeRunnerError> for CommandError {
    fn from(error: NodeRunnerError) -> Self {
        match error {
            NodeRunnerError::Config(error) => error.into(),
            NodeRunnerError::Secrets(error) => error.into(),
            NodeRunnerError::Client(error) => error.into(),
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
            SecretsError::IsCurrent { .. }
            | SecretsError::TooManyKeys { .. }
            | SecretsError::Exists { .. }
            | SecretsError::KeysExist { .. }
            | SecretsError::NoRandomness
            | SecretsError::Issuing(_) => CliExitCode::Failure,
        };
        CommandError::new(exit, error.to_string())
    }
}

impl From<ViewLeaseError> for CommandError {
    fn from(error: ViewLeaseError) -> Self {
        let exit = match error {
            ViewLeaseError::Store(error) => return error.into(),
            ViewLeaseError::Unreadable { .. } => CliExitCode::Corrupt,
            ViewLeaseError::KeysReplaced { .. } => CliExitCode::Failure,
            ViewLeaseError::None => CliExitCode::NotFound,
            ViewLeaseError::Expired { .. } | ViewLeaseError::Spent => CliExitCode::Denied,
            ViewLeaseError::NotSoMany { .. } => CliExitCode::Usage,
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
            OutputWriteError::Exists { .. } | OutputWriteError::Directory { .. } => CliExitCode::Failure,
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
            ShareError::OwnerAsRecipient
            | ShareError::LinkToEncrypted { .. }
            | ShareError::ExpiryOfEncrypted { .. }
            | ShareError::AmbiguousImage { .. } => CliExitCode::Usage,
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
            BatchError::Unreadable { source, .. } | BatchError::UnreadableFolder { source, .. } => exit_for_io(&source),
            BatchError::TooLarge { .. } | BatchError::AlreadySealed { .. } => CliExitCode::Failure,
            BatchError::Moved { .. } | BatchError::UnknownId { .. } | BatchError::NotInLink { .. } => {
                CliExitCode::NotFound
            }
            BatchError::ModifiedRecord { .. } => CliExitCode::Corrupt,
            BatchError::NoImages { .. }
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
            P2pTransferError::Tls(_) | P2pTransferError::Stopped { .. } => CliExitCode::Failure,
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

#[cfg(test)]
mod tests {
    use super::*;

    fn to_json(error: &CommandError) -> serde_json::Value {
        let line = error.render(OutputFormat::Json).unwrap();
        assert!(!line.contains('\n'), "{line}");
        serde_json::from_str::<serde_json::Value>(&line).unwrap()["error"].take()
    }

    fn rejection(problem: ProblemDetails) -> CommandError {
        let source = NodeRequestError::Refused(Box::new(problem));
        ClientError::Exchange { address: "http://127.0.0.1:1".into(), source }.into()
    }

    /// The JSON `code` is the node's problem code if there is one, and otherwise the name of the exit code.
    #[test]
    fn json_errors_have_stable_codes() {
        let busy = ProblemDetails::new(ProblemCode::Overloaded, "256\nwait").retry_after(60);
        let expected = json!({
            "code": "overloaded", "message": "node at http://127.0.0.1:1: 256\nwait", "exit_code": 4, "retryable": true,
            "request_id": null, "retry_after_ms": 60
        });
        assert_eq!(to_json(&rejection(busy)), expected);
        let conflict = to_json(&rejection(ProblemDetails::new(ProblemCode::Conflict, "compare failed")));
        assert_eq!((&conflict["code"], &conflict["retryable"]), (&json!("conflict"), &json!(false)));
        for (exit, code, is_retryable) in [
            (CliExitCode::Failure, "failed", false),
            (CliExitCode::Usage, "usage", false),
            (CliExitCode::NotFound, "not_found", false),
            (CliExitCode::Unavailable, "unavailable", true),
            (CliExitCode::Denied, "denied", false),
            (CliExitCode::Corrupt, "damaged", false),
        ] {
            let error = to_json(&CommandError::new(exit, "x"));
            let actual = (&error["code"], &error["retryable"], &error["exit_code"]);
            assert_eq!(actual, (&json!(code), &json!(is_retryable), &json!(exit as u8)));
        }
        assert_eq!(CommandError::silent(CliExitCode::Interrupted).render(OutputFormat::Json), None);
    }

    #[test]
    fn causes_and_hints_get_their_own_lines() {
        let denied = CommandError::new(CliExitCode::Denied, "no views left; hint: request more");
        assert_eq!(
            denied.with_cover(Ok(Some("a.png".into()))).render(OutputFormat::Table).unwrap(),
            "error: no views left; saved the Access Denied image as a.png\nhint: request more"
        );
        let causes = vec!["a.png is corrupt; hint: download it again".to_owned(), "b.png is empty".to_owned()];
        let batch = CommandError { causes, ..CommandError::new(CliExitCode::Failure, "2 failed") };
        assert_eq!(
            batch.render(OutputFormat::Table).unwrap(),
            "error: a.png is corrupt\nhint: download it again\nerror: b.png is empty\nerror: 2 failed"
        );
        assert_eq!(
            to_json(&batch)["message"],
            "2 failed:\n  a.png is corrupt; hint: download it again\n  b.png is empty"
        );
    }

    #[test]
    fn unknown_outcome_hint_is_added_once() {
        let id = RequestId([7; 16]);
        let error = rejection(ProblemDetails::new(ProblemCode::OutcomeUnknown, "the outcome is unknown"))
            .with_unknown_outcome(id);
        assert_eq!(to_json(&error)["request_id"], id.to_string());
        let message = error.render(OutputFormat::Table).unwrap();
        assert!(message.ends_with(&format!("retry with --request-id {id}")), "{message}");
        assert_eq!(
            CommandError::new(CliExitCode::Unavailable, message.clone()).with_unknown_outcome(id).message,
            Some(message)
        );
    }

    #[test]
    fn hints_repeat_the_user_flag() {
        let hint = "hint: run `client inbox --all`, `client users` or `client serve --user bob`";
        let expected = "hint: run `client inbox --all --user bob`, `client users` or `client serve --user bob`";
        assert_eq!(with_user_flag(hint, Some("bob")), expected);
        assert_eq!(with_user_flag(hint, None), hint);
    }
}
