//! Reports results and warnings. A command describes each result once, as a [`Report`], and the [`Reporter`] prints it
//! as text or, with `--json`, as one line of JSON.

use std::fmt::Display;
use std::path::Path;

use image_cloud_base::cli::{fit_terminal, format_message, format_warning, print_warning, wrap_for_terminal};
use image_cloud_base::diagnostic;
use image_cloud_base::platform::console;
use image_cloud_base::terminal::StandardStream;
use serde::Serialize;
use serde_json::{Map, Value, json};

use crate::support::exit_codes::{CliExitCode, CommandError};
use crate::support::output::{json_line, print_line, print_lines};

/// One result of a command, as both text and JSON.
#[derive(Clone, Debug)]
pub struct Report {
    fields: Map<String, Value>,
    warnings: Vec<String>,
    lines: Vec<ConsoleOutputLine>,
}

#[derive(Clone, Debug)]
enum ConsoleOutputLine {
    Stdout(String),
    Stderr(String),
}

impl Report {
    /// Creates a report without text. `kind` becomes the `type` field, followed by those of the JSON object `fields`.
    pub fn new(kind: &str, fields: Value) -> Report {
        let empty = Report { fields: Map::new(), warnings: Vec::new(), lines: Vec::new() };
        let mut report = empty.field("type", kind);
        if let Value::Object(fields) = fields {
            report.fields.extend(fields);
        }
        report
    }

    /// Sets a JSON field.
    pub fn field(mut self, name: &str, value: impl Serialize) -> Report {
        self.fields.insert(name.to_owned(), json!(value));
        self
    }

    /// Adds a line of text for stderr.
    pub fn message(mut self, text: impl Display) -> Report {
        self.lines.push(ConsoleOutputLine::Stderr(format_message(StandardStream::Stderr, text)));
        self
    }

    /// Adds a line of text for stdout.
    pub fn output(mut self, text: impl Display) -> Report {
        self.lines.push(ConsoleOutputLine::Stdout(format_message(StandardStream::Stdout, text)));
        self
    }

    /// Like [`Report::output`], but wraps a long line between words.
    pub fn wrapped_output(mut self, text: impl Display) -> Report {
        let line = format_message(StandardStream::Stdout, text);
        self.lines.push(ConsoleOutputLine::Stdout(wrap_for_terminal(&line)));
        self
    }

    /// Appends `suffix` to the first line of text.
    pub fn append(mut self, suffix: &str) -> Report {
        if let Some(ConsoleOutputLine::Stdout(line) | ConsoleOutputLine::Stderr(line)) = self.lines.first_mut() {
            line.push_str(suffix);
        }
        self
    }

    /// Adds warnings to the text and to the `warnings` field.
    pub fn warnings(mut self, warnings: impl IntoIterator<Item = String>) -> Report {
        for warning in warnings {
            self.lines.push(ConsoleOutputLine::Stderr(format_warning(&warning)));
            self.warnings.push(warning);
        }
        self
    }

    /// Adds warnings to the `warnings` field but not to the text, because the caller has already printed them.
    pub fn printed_warnings(mut self, warnings: impl IntoIterator<Item = String>) -> Report {
        self.warnings.extend(warnings);
        self
    }

    fn to_json(&self) -> Map<String, Value> {
        let mut fields = self.fields.clone();
        fields.insert("warnings".to_owned(), json!(self.warnings));
        fields
    }
}

/// Prints reports in the format that `--json` selects.
#[derive(Clone, Copy, Debug)]
pub struct Reporter {
    pub is_json: bool,
}

impl Reporter {
    pub fn print(self, report: &Report) -> Result<(), CommandError> {
        if self.is_json {
            return print_line(&json_line(&report.to_json())?);
        }
        for line in &report.lines {
            match line {
                ConsoleOutputLine::Stdout(text) => print_lines(text)?,
                ConsoleOutputLine::Stderr(text) => diagnostic!("{}", fit_terminal(text)),
            }
        }
        Ok(())
    }

    /// Fails if raw bytes written to `destination` would be mixed with JSON on stdout.
    pub fn check_raw_output(self, destination: &Path) -> Result<(), CommandError> {
        if self.is_json && is_stdout(destination) {
            let message =
                "cannot use --json when raw data is written to stdout; hint: write the data to a file, or omit --json";
            return Err(CommandError::new(CliExitCode::Usage, message));
        }
        Ok(())
    }
}

/// Prints a warning to stderr, with each hint on its own line.
pub fn warn(message: impl Display) {
    print_warning(message);
}

/// Prints a status message to stderr, with each hint on its own line.
pub fn notify(message: impl Display) {
    diagnostic!("{}", fit_terminal(&format_message(StandardStream::Stderr, message)));
}

/// Warns that a request is being retried until the cluster is available.
pub fn warn_waiting(reason: &str) {
    warn(format!("waiting for the cluster: {reason}"));
}

/// Whether `path` is `-` or another name for stdout, such as the file that it is redirected to.
fn is_stdout(path: &Path) -> bool {
    path == Path::new("-") || path == Path::new(console::STDOUT_PATH) || console::is_stdout(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Lets the tests of the commands read their reports.
    impl Report {
        pub fn json_fields(&self) -> Value {
            Value::Object(self.fields.clone())
        }

        /// Returns the text on one line, because wrapping depends on the terminal.
        pub fn unwrapped_text(&self) -> String {
            let mut words = Vec::new();
            for ConsoleOutputLine::Stdout(line) | ConsoleOutputLine::Stderr(line) in &self.lines {
                words.extend(line.split_whitespace());
            }
            words.join(" ")
        }
    }

    #[test]
    fn json_has_type_fields_and_single_line_warnings() {
        let report = Report::new("viewed", json!({"bytes": 7})).message("opened").field("views_left", 2);
        let report = report.warnings(["wrong extension; hint: rename it".to_owned()]).append(" cat.jpg");
        assert_eq!(
            json_line(&report.to_json()).unwrap(),
            r#"{"type":"viewed","bytes":7,"views_left":2,"warnings":["wrong extension; hint: rename it"]}"#
        );
        let lines: Vec<&str> = report
            .lines
            .iter()
            .map(|(ConsoleOutputLine::Stdout(line) | ConsoleOutputLine::Stderr(line))| line.as_str())
            .collect();
        assert_eq!(lines, ["opened cat.jpg", "warning: wrong extension\nhint: rename it"]);
    }
}
