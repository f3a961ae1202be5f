//! Maps errors to exit codes and messages.
//!
//! Every library error converts to a [`CommandError`], in `exit_codes/conversions.rs`. Its message has the form
//! "what failed; hint: next step", with any number of hints. Hints quote the commands that they suggest in backticks.

mod conversions;

use std::io;
use std::path::Path;
use std::process::ExitCode;

use image_cloud_base::cli::{ShellSyntax, format_error};
use image_cloud_base::terminal::{StandardStream, escape_for};
use image_cloud_base::{diagnostic, exit_code};
use image_cloud_client::ClientError;
use image_cloud_client::api::{CHECK_ADVICE, describe_command_error};
use image_cloud_protocol::id::RequestId;
use image_cloud_protocol::problem_details::ProblemDetails;
use image_cloud_sharing::output_file::OutputWriteError;
use serde_json::json;

use crate::support::output_format::OutputFormat;

/// The exit codes that `client` uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum CliExitCode {
    Success = exit_code::SUCCESS,
    Failure = exit_code::FAILURE,
    Usage = exit_code::USAGE,
    NotFound = exit_code::NOT_FOUND,
    Unavailable = exit_code::UNAVAILABLE,
    Denied = exit_code::DENIED,
    Corrupt = exit_code::CORRUPT,
    Interrupted = exit_code::INTERRUPTED,
    Terminated = exit_code::TERMINATED,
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

    /// Converts the error of a command that was sent to a node. The node may execute the command despite the error, so
    /// the message comes from [`describe_command_error`].
    pub fn from_node_command(error: ClientError) -> Self {
        let message = Some(describe_command_error(&error));
        CommandError { message, ..error.into() }
    }

    /// Prefixes the message with a file path, unless the part before the hints already contains it.
    pub fn with_path(mut self, path: &Path) -> Self {
        let name = path.display().to_string();
        if let Some(message) = &mut self.message
            && !without_hints(message).contains(&name)
        {
            *message = format!("{name}: {message}");
        }
        self.with_image(Some(name.as_str()))
    }

    /// Appends `hints`, each of which starts with "; hint: ".
    pub fn with_hints(mut self, hints: &str) -> Self {
        if let Some(message) = &mut self.message {
            message.push_str(hints);
        }
        self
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

    /// Adds `--user` to the commands that the hints suggest, where they need it.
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
            *message = match message.strip_suffix(CHECK_ADVICE) {
                // A retry with the ID needs no check.
                Some(start) => format!("{start}retry with --request-id {id}"),
                None => format!("{message}; hint: the request may have been applied, so retry with --request-id {id}"),
            };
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

    /// Prints the error with `prefix` before its message. Returns a silent error with the same exit code.
    pub fn print(mut self, prefix: &str, format: OutputFormat) -> CommandError {
        self.message = self.message.map(|text| format!("{prefix}{text}"));
        if let Some(line) = self.render(format) {
            diagnostic!("{line}");
        }
        CommandError::silent(self.exit)
    }

    /// Renders the error for stderr in the command's output format.
    pub fn render(&self, format: OutputFormat) -> Option<String> {
        let message = self.message.as_ref()?;
        if format == OutputFormat::Table {
            let lines: Vec<_> = self.causes.iter().chain([message]).map(format_error).collect();
            return Some(lines.join("\n"));
        }
        Some(escape_for(StandardStream::Stderr, &json!({ "error": self.to_json() }).to_string()))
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

pub fn all_withheld_error() -> CommandError {
    CommandError::new(
        CliExitCode::Denied,
        "nothing was given, because every image is withheld; hint: to give them all, add --restore; an expired \
         copy needs a later `client expire`, or, if --expires set its time, a share of the original",
    )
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
const USER_COMMANDS: &str = "album approve expire fetch grant images inbox lease links quota refuse request \
    revoke rights serve share view withdraw";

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

#[cfg(test)]
mod tests {
    use image_cloud_client::NodeRequestError;
    use image_cloud_protocol::problem_details::ProblemCode;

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
        let with_advice = CommandError::new(CliExitCode::Unavailable, format!("unknown; hint: {CHECK_ADVICE}"));
        let message = with_advice.with_unknown_outcome(id).message.unwrap();
        assert_eq!(message, format!("unknown; hint: retry with --request-id {id}"));

        let error = rejection(ProblemDetails::new(ProblemCode::OutcomeUnknown, "the outcome is unknown"))
            .with_unknown_outcome(id);
        assert_eq!(to_json(&error)["request_id"], id.to_string());
        let message = error.message.unwrap();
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
