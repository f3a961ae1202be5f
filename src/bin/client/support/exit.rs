//! Maps errors to exit codes and messages.

use std::io;
use std::path::Path;
use std::process::ExitCode;

use image_cloud_base::config::ConfigError;
use image_cloud_base::config::secrets::SecretsError;
use image_cloud_base::id::RequestId;
use image_cloud_base::protocol::problem::{Problem, ProblemCode};
use image_cloud_client::keystore::LeaseError;
use image_cloud_client::p2p::PeerError;
use image_cloud_client::runner::RunnerError;
use image_cloud_client::sharing::PeopleError;
use image_cloud_client::sharing::output_file::SinkError;
use image_cloud_client::{AttemptError, ClientError, RequestFailed};
use image_cloud_image::ImageError;
use serde_json::json;

use crate::support::output_format::Format;

/// Exit codes shared by all Image Cloud binaries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Exit {
    Done = 0,
    Failed = 1,
    Usage = 2,
    NotFound = 3,
    Unavailable = 4,
    Denied = 5,
    Damaged = 6,
    Interrupted = 130,
    Terminated = 143,
}

impl Exit {
    /// The `code` field of a JSON error, used when no node supplied one.
    const fn name(self) -> &'static str {
        match self {
            Exit::Done => "done",
            Exit::Failed => "failed",
            Exit::Usage => "usage",
            Exit::NotFound => "not_found",
            Exit::Unavailable => "unavailable",
            Exit::Denied => "denied",
            Exit::Damaged => "damaged",
            Exit::Interrupted => "interrupted",
            Exit::Terminated => "terminated",
        }
    }
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> ExitCode {
        ExitCode::from(exit as u8)
    }
}

/// A command failure.
#[derive(Clone, Debug)]
pub struct CommandError {
    pub exit: Exit,
    /// The message for stderr, or `None` if there is nothing more to report.
    pub text: Option<String>,
    /// The error response from a node, if any.
    pub refusal: Option<Box<Problem>>,
    /// Whether the same command may succeed later.
    pub is_worth_a_retry: bool,
    /// Set if the request may have been applied despite the error. Retrying with the same ID is idempotent.
    pub request_id: Option<RequestId>,
}

impl CommandError {
    pub fn new(exit: Exit, text: impl Into<String>) -> Self {
        CommandError { text: Some(text.into()), ..CommandError::quiet(exit) }
    }

    pub fn quiet(exit: Exit) -> Self {
        CommandError { exit, text: None, refusal: None, is_worth_a_retry: exit == Exit::Unavailable, request_id: None }
    }

    fn from_attempt(error: &AttemptError, text: String) -> Self {
        let refusal = if let AttemptError::Refused(problem) = error { Some(problem.clone()) } else { None };
        let is_worth_a_retry = error.is_worth_a_retry();
        CommandError { refusal, is_worth_a_retry, ..CommandError::new(exit_of_attempt(error), text) }
    }

    /// Prefixes the message with a file path, unless it already contains it.
    pub fn about(self, picture: &Path) -> Self {
        let name = picture.display().to_string();
        let text = self.text.map(|text| if text.contains(&name) { text } else { format!("{name}: {text}") });
        CommandError { text, ..self }
    }

    /// Marks the request's outcome as unknown and adds a hint for retrying safely.
    pub fn left_open(mut self, id: RequestId) -> Self {
        if let Some(text) = &mut self.text
            && !text.contains(&id.to_string())
        {
            *text += &format!("; whether it was done is open: repeat it with --request-id {id}");
        }
        self.request_id = Some(id);
        self
    }

    /// Renders the error for stderr in the command's output format.
    pub fn line(&self, format: Format) -> Option<String> {
        let text = self.text.as_ref()?;
        if format == Format::Table {
            return Some(format!("client: {text}"));
        }
        let refusal = self.refusal.as_deref();
        let error = json!({
            "code": refusal.map_or_else(|| self.exit.name().to_owned(), |problem| problem.code.name()),
            "message": text,
            "exit_code": self.exit as u8,
            // A blind retry would use a new ID and could apply the request twice.
            "retryable": self.is_worth_a_retry && self.request_id.is_none(),
            "request_id": self.request_id,
            "retry_after_ms": refusal.and_then(|problem| problem.retry_after_ms),
        });
        Some(json!({ "error": error }).to_string())
    }

    /// Wraps a file system error. `what` describes the failed operation, e.g. "cannot read cat.jpg".
    pub fn file(what: impl std::fmt::Display, error: &io::Error, what_to_do: &str) -> Self {
        CommandError::new(exit_of_io(error), format!("{what}: {error}; {what_to_do}"))
    }
}

fn exit_of_io(error: &io::Error) -> Exit {
    match error.kind() {
        io::ErrorKind::NotFound => Exit::NotFound,
        io::ErrorKind::PermissionDenied => Exit::Denied,
        _ => Exit::Failed,
    }
}

fn exit_of_problem(code: ProblemCode) -> Exit {
    match code {
        ProblemCode::BadRequest | ProblemCode::MethodNotAllowed => Exit::Usage,
        ProblemCode::NotFound => Exit::NotFound,
        ProblemCode::Unauthorized
        | ProblemCode::Forbidden
        | ProblemCode::SignatureRefused
        | ProblemCode::Denied
        | ProblemCode::WrongCluster => Exit::Denied,
        ProblemCode::BadImage => Exit::Damaged,
        ProblemCode::TooLarge
        | ProblemCode::TooSlow
        | ProblemCode::CarrierTooSmall
        | ProblemCode::Conflict
        | ProblemCode::Forgotten
        | ProblemCode::StorageFull
        | ProblemCode::Internal => Exit::Failed,
        ProblemCode::Busy
        | ProblemCode::NotActive
        | ProblemCode::NoClusterId
        | ProblemCode::Dropped
        | ProblemCode::NotLeader
        | ProblemCode::NoLeader
        | ProblemCode::NoQuorum
        | ProblemCode::OutcomeUnknown
        | ProblemCode::Overloaded => Exit::Unavailable,
    }
}

fn exit_of_attempt(error: &AttemptError) -> Exit {
    match error {
        AttemptError::Refused(problem) => exit_of_problem(problem.code),
        AttemptError::NoNode
        | AttemptError::Timeout(_)
        | AttemptError::Connection(_)
        | AttemptError::Certificate(_)
        | AttemptError::Broken(_)
        | AttemptError::Status(_) => Exit::Unavailable,
        AttemptError::BadAnswer(_) | AttemptError::AnswerTooLarge { .. } => Exit::Failed,
    }
}

impl From<RequestFailed> for CommandError {
    fn from(error: RequestFailed) -> Self {
        CommandError::from_attempt(&error.last, error.to_string())
    }
}

impl From<ClientError> for CommandError {
    fn from(error: ClientError) -> Self {
        let exit = match &error {
            ClientError::NoNodes | ClientError::BadAddress { .. } | ClientError::NoAuthority { .. } => Exit::Usage,
            ClientError::NoRuntime | ClientError::Setup(_) => Exit::Failed,
            ClientError::UnknownNode { .. } => Exit::NotFound,
            ClientError::NoCoordinator | ClientError::NobodyAnswers { .. } | ClientError::NotYet { .. } => {
                Exit::Unavailable
            }
            ClientError::Exchange { source, .. } => return CommandError::from_attempt(source, error.to_string()),
        };
        CommandError::new(exit, error.to_string())
    }
}

impl From<ConfigError> for CommandError {
    fn from(error: ConfigError) -> Self {
        let exit = match &error {
            ConfigError::Unreadable { source, .. } => exit_of_io(source),
            ConfigError::UnknownNode { .. } => Exit::NotFound,
            ConfigError::Invalid { .. } | ConfigError::Contradiction(_) | ConfigError::Variable(_) => Exit::Usage,
        };
        CommandError::new(exit, error.to_string())
    }
}

impl From<RunnerError> for CommandError {
    fn from(error: RunnerError) -> Self {
        match error {
            RunnerError::Config(error) => error.into(),
            RunnerError::Secrets(error) => error.into(),
            RunnerError::Client(error) => error.into(),
            error => CommandError::new(Exit::Failed, error.to_string()),
        }
    }
}

impl From<SecretsError> for CommandError {
    fn from(error: SecretsError) -> Self {
        let exit = match &error {
            SecretsError::Unusable { source, .. } => exit_of_io(source),
            SecretsError::TooOpen { .. }
            | SecretsError::CurrentRetired { .. }
            | SecretsError::NeedsPassphrase { .. }
            | SecretsError::WrongPassphrase { .. } => Exit::Denied,
            SecretsError::Missing { .. }
            | SecretsError::NoCluster { .. }
            | SecretsError::NoKeys { .. }
            | SecretsError::NoSuchKey { .. } => Exit::NotFound,
            SecretsError::NotText { .. }
            | SecretsError::Damaged { .. }
            | SecretsError::DamagedRing { .. }
            | SecretsError::NotAToken { .. }
            | SecretsError::Certificate { .. }
            | SecretsError::NoIdentity { .. } => Exit::Damaged,
            SecretsError::IsCurrent { .. }
            | SecretsError::TooManyKeys { .. }
            | SecretsError::Exists { .. }
            | SecretsError::KeysExist { .. }
            | SecretsError::NoRandomness
            | SecretsError::Issuing(_) => Exit::Failed,
        };
        CommandError::new(exit, error.to_string())
    }
}

impl From<LeaseError> for CommandError {
    fn from(error: LeaseError) -> Self {
        let exit = match error {
            LeaseError::Store(error) => return error.into(),
            LeaseError::Unreadable { .. } => Exit::Damaged,
            LeaseError::KeysReplaced { .. } => Exit::Failed,
            LeaseError::None => Exit::NotFound,
            LeaseError::Expired { .. } | LeaseError::Spent => Exit::Denied,
            LeaseError::NotSoMany { .. } => Exit::Usage,
        };
        CommandError::new(exit, error.to_string())
    }
}

impl From<SinkError> for CommandError {
    fn from(error: SinkError) -> Self {
        let exit = match &error {
            // The reader closed the pipe, so exit silently.
            SinkError::Closed => return CommandError::quiet(Exit::Failed),
            SinkError::Io { source, .. } => exit_of_io(source),
            SinkError::Terminal => Exit::Usage,
            SinkError::Exists { .. } | SinkError::Directory { .. } => Exit::Failed,
        };
        CommandError::new(exit, error.to_string())
    }
}

impl From<PeopleError> for CommandError {
    fn from(error: PeopleError) -> Self {
        let text = error.to_string();
        let exit = match error {
            PeopleError::Call(error) => return error.into(),
            PeopleError::Job(error) => return error.into(),
            PeopleError::Keys(error) => return error.into(),
            PeopleError::Lease(error) => return error.into(),
            PeopleError::Image(error) => return error.into(),
            PeopleError::Sink(error) => return error.into(),
            PeopleError::NotKept(error) => {
                let error = CommandError::from(error);
                return CommandError { text: error.text.map(|_| text), ..error };
            }
            PeopleError::NoSuchUser { .. }
            | PeopleError::NoSuchLetter { .. }
            | PeopleError::NoReader(_)
            | PeopleError::NoKeysOf { .. }
            | PeopleError::NoKeys => Exit::NotFound,
            PeopleError::NamedTwice { .. }
            | PeopleError::KeysOfSeveral { .. }
            | PeopleError::UnfinishedLease { .. } => Exit::Usage,
            PeopleError::NeedsInvitation
            | PeopleError::InvitationEnded { .. }
            | PeopleError::JoinedAlready { .. }
            | PeopleError::Denied { .. }
            | PeopleError::NotTheOwner => Exit::Denied,
            PeopleError::Expelled { .. }
            | PeopleError::Registered { .. }
            | PeopleError::NoKeyInAnswer
            | PeopleError::KeepsNone
            | PeopleError::LargeLink { .. }
            | PeopleError::LongLink
            | PeopleError::NoList { .. }
            | PeopleError::NoClusterKey => Exit::Failed,
        };
        CommandError::new(exit, text)
    }
}

impl From<PeerError> for CommandError {
    fn from(error: PeerError) -> Self {
        let exit = match error {
            PeerError::People(error) => return error.into(),
            PeerError::Sink(error) => return error.into(),
            PeerError::NoOffer { .. } | PeerError::Over { .. } | PeerError::Gone { .. } => Exit::NotFound,
            PeerError::Away { .. }
            | PeerError::NoCopy { .. }
            | PeerError::NotReached { .. }
            | PeerError::Twice { .. } => Exit::Unavailable,
            PeerError::SomebodyElse { .. } | PeerError::Denied { .. } => Exit::Denied,
            PeerError::Wrong { .. } => Exit::Damaged,
            PeerError::Disk { ref source, .. } | PeerError::Port { ref source, .. } => exit_of_io(source),
            PeerError::Tls(_) | PeerError::Stopped { .. } => Exit::Failed,
        };
        CommandError::new(exit, error.to_string())
    }
}

impl From<ImageError> for CommandError {
    fn from(error: ImageError) -> Self {
        let exit = match &error {
            ImageError::NotSealed | ImageError::NoLabel => Exit::NotFound,
            ImageError::WrongKey { .. } | ImageError::RetiredKey { .. } => Exit::Denied,
            ImageError::NotAnImage
            | ImageError::Empty
            | ImageError::NotALockedPicture
            | ImageError::Truncated { .. }
            | ImageError::Damaged { .. }
            | ImageError::ChangedCopy
            | ImageError::Tampered { .. } => Exit::Damaged,
            _ => Exit::Failed,
        };
        CommandError::new(exit, error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn json_of(error: &CommandError) -> serde_json::Value {
        let line = error.line(Format::Json).unwrap();
        assert!(!line.contains('\n'), "{line}");
        serde_json::from_str::<serde_json::Value>(&line).unwrap()["error"].take()
    }

    fn refused(problem: Problem) -> CommandError {
        let source = AttemptError::Refused(Box::new(problem));
        ClientError::Exchange { address: "http://127.0.0.1:1".into(), source }.into()
    }

    /// The JSON `code` is the node's problem code if there is one, and otherwise the name of the exit code.
    #[test]
    fn json_errors_have_stable_codes() {
        let busy = Problem::new(ProblemCode::Overloaded, "256\nwait").retry_after(60);
        let expected = json!({
            "code": "overloaded", "message": "node at http://127.0.0.1:1: 256\nwait", "exit_code": 4, "retryable": true,
            "request_id": null, "retry_after_ms": 60
        });
        assert_eq!(json_of(&refused(busy)), expected);
        let conflict = json_of(&refused(Problem::new(ProblemCode::Conflict, "it is another value")));
        assert_eq!((&conflict["code"], &conflict["retryable"]), (&json!("conflict"), &json!(false)));
        for (exit, code, is_retryable) in [
            (Exit::Failed, "failed", false),
            (Exit::Usage, "usage", false),
            (Exit::NotFound, "not_found", false),
            (Exit::Unavailable, "unavailable", true),
            (Exit::Denied, "denied", false),
            (Exit::Damaged, "damaged", false),
        ] {
            let error = json_of(&CommandError::new(exit, "x"));
            let found = (&error["code"], &error["retryable"], &error["exit_code"]);
            assert_eq!(found, (&json!(code), &json!(is_retryable), &json!(exit as u8)));
        }
        assert_eq!(CommandError::quiet(Exit::Interrupted).line(Format::Json), None);
    }

    #[test]
    fn the_id_of_a_request_with_unknown_outcome_is_added_once() {
        let id = RequestId([7; 16]);
        let error = refused(Problem::new(ProblemCode::OutcomeUnknown, "it may be done later")).left_open(id);
        assert_eq!(json_of(&error)["request_id"], id.to_string());
        let text = error.line(Format::Table).unwrap();
        assert!(text.ends_with(&format!("repeat it with --request-id {id}")), "{text}");
        assert_eq!(CommandError::new(Exit::Unavailable, text.clone()).left_open(id).text, Some(text));
    }
}
