//! Prints results to stdout, as a table or as JSON.

use comfy_table::{ColumnConstraint, ContentArrangement, Table, presets};
use serde::Serialize;
use serde_json::Value;

pub use super::output_format::OutputFormat;

use image_cloud_base::output::{StdoutError, write_result};
use image_cloud_base::terminal::{StandardStream, escape_for, escape_line_for, one_line, terminal_width};
use image_cloud_base::time;
use image_cloud_protocol::units::format;
use image_cloud_protocol::user::UnixMillis;

use crate::support::exit_codes::{CliExitCode, CommandError};

/// A hexadecimal string of at least this length is treated as an ID. No number in the output is that long.
const MIN_ID_DIGITS: usize = 32;

/// Writes a line to stdout, escaped if that is a terminal. On a broken pipe, the command exits silently.
pub fn print_line(line: &str) -> Result<(), CommandError> {
    print_lines(&escape_line_for(StandardStream::Stdout, line))
}

/// Like [`print_line`], but keeps line breaks. The caller passes any name in `text` through [`one_line`].
pub fn print_lines(text: &str) -> Result<(), CommandError> {
    print_bytes(format!("{text}\n").as_bytes())
}

/// Writes bytes to stdout, like [`print_lines`].
pub fn print_bytes(bytes: &[u8]) -> Result<(), CommandError> {
    if !StandardStream::Stdout.is_terminal() {
        return print_unescaped(bytes);
    }
    let escaped = escape_for(StandardStream::Stdout, &String::from_utf8_lossy(bytes));
    print_unescaped(escaped.as_bytes())
}

/// Writes output that has its own escape sequences, such as colors. The caller escapes any text from elsewhere.
pub fn print_unescaped(bytes: &[u8]) -> Result<(), CommandError> {
    write_result(bytes).map_err(|error| match error {
        StdoutError::Closed => CommandError::silent(CliExitCode::Failure),
        StdoutError::Failed(_) => CommandError::new(CliExitCode::Failure, error.to_string()),
    })
}

/// Serializes a value as one line of JSON.
pub fn json_line(value: &impl Serialize) -> Result<String, CommandError> {
    serde_json::to_string(value).map_err(|error| {
        CommandError::new(CliExitCode::Failure, format!("cannot serialize the result as JSON: {error}"))
    })
}

/// Table layout, chosen by terminal width.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TableLayout {
    /// The full table fits.
    Full,
    /// The terminal is narrow: abbreviate text and IDs.
    Compact,
}

impl TableLayout {
    /// Length of an abbreviated ID. Long enough to identify an image.
    const SHORT_ID_DIGITS: usize = 12;

    /// Formats an ID, abbreviating it in the compact layout.
    pub fn id(self, id: impl ToString) -> String {
        let mut id = id.to_string();
        if self == TableLayout::Compact {
            id.truncate(TableLayout::SHORT_ID_DIGITS);
        }
        id
    }
}

/// Prints a table that fits the terminal. Redirected output gets the full table.
pub fn print_table(build_table: impl Fn(TableLayout) -> Table, optional_columns: &[usize]) -> Result<(), CommandError> {
    print_lines(&fit_table(build_table, optional_columns, terminal_width()).to_string())
}

/// Builds a table at most `width` characters wide. If the full table is too wide, it is rebuilt with
/// [`TableLayout::Compact`], then `optional_columns` are hidden in order until it fits. As a last resort, cells are
/// wrapped.
pub fn fit_table(build_table: impl Fn(TableLayout) -> Table, optional_columns: &[usize], width: Option<u16>) -> Table {
    let full_table = build_table(TableLayout::Full);
    let Some(width) = width else { return full_table };
    if !is_too_wide(&full_table, width) {
        return full_table;
    }

    let mut table = build_table(TableLayout::Compact);
    for index in optional_columns {
        if !is_too_wide(&table, width) {
            break;
        }
        if let Some(column) = table.column_mut(*index) {
            column.set_constraint(ColumnConstraint::Hidden);
        }
    }
    if is_too_wide(&table, width) {
        table.set_content_arrangement(ContentArrangement::Dynamic).set_width(width);
    }
    table
}

fn is_too_wide(table: &Table, width: u16) -> bool {
    // The first line is a border, which spans the whole table.
    table.lines().next().is_some_and(|border| border.chars().count() > usize::from(width))
}

/// Prints a struct's fields as one row each, or as one JSON object.
pub fn print_values(values: &impl Serialize, format: OutputFormat) -> Result<(), CommandError> {
    if format == OutputFormat::Json {
        return print_line(&json_line(values)?);
    }
    let values = serde_json::to_value(values).map_err(|error| {
        CommandError::new(CliExitCode::Failure, format!("cannot format the result as a table: {error}"))
    })?;
    print_table(|layout| values_table(&values, layout), &[])
}

fn values_table(values: &Value, layout: TableLayout) -> Table {
    let is_id = |text: &str| text.len() >= MIN_ID_DIGITS && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    let mut table = new_table();
    if let Value::Object(fields) = values {
        for (name, value) in fields {
            let text = match value {
                Value::String(id) if is_id(id) => layout.id(id),
                Value::String(text) => one_line(text),
                Value::Null => "-".into(),
                Value::Array(items) if items.is_empty() => "-".into(),
                Value::Array(items) => items.iter().map(value_to_string).collect::<Vec<_>>().join("\n"),
                other => other.to_string(),
            };
            table.add_row([name.replace('_', " "), text]);
        }
    }
    table
}

fn value_to_string(value: &Value) -> String {
    match value {
        Value::String(text) => one_line(text),
        other => other.to_string(),
    }
}

/// Returns an empty table.
pub fn new_table() -> Table {
    let mut table = Table::new();
    table.load_style(presets::UTF8_FULL_CONDENSED);
    if !image_cloud_base::terminal::accepts_color(StandardStream::Stdout) {
        table.force_no_tty();
    }
    table
}

/// Formats a file size; see [`format::format_size`].
pub fn format_size(bytes: usize) -> String {
    format::format_size(bytes as u64)
}

/// Formats a timestamp in local time; see [`time::format_local`].
pub fn format_date(date: UnixMillis) -> String {
    time::format_local(date.0)
}

#[cfg(test)]
mod tests;
