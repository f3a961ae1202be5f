//! Tab completion for the shell, using candidates that clap derives from the CLI definition.

use std::path::{Path, is_separator};

use clap_complete::engine::{CompletionCandidate, complete};
use image_cloud_base::cli::ShellSyntax;
use rustyline::completion::{Completer, Pair, Quote, escape};
use rustyline::highlight::Highlighter;
use rustyline::hint::Hinter;
use rustyline::validate::Validator;
use rustyline::{Context, Helper};

use crate::args;

pub struct ShellCompleter(pub ShellSyntax);

impl Completer for ShellCompleter {
    type Candidate = Pair;

    fn complete(&self, line: &str, position: usize, _: &Context<'_>) -> rustyline::Result<(usize, Vec<Pair>)> {
        let ShellCompleter(syntax) = *self;
        let start = start_of_last_word(&line[..position], syntax);
        let candidates = find_candidates(&line[..start], &line[start..position], syntax).unwrap_or_default();
        // Tab inserts the common prefix of the replacements, so they must all be quoted or all be plain.
        let needs_quotes = candidates.iter().any(|text| text.contains(is_special));

        let mut pairs = Vec::new();
        for text in &candidates {
            let mut replacement = match syntax {
                ShellSyntax::Posix => escape_with_backslashes(text),
                ShellSyntax::Windows if needs_quotes => format!("\"{}\"", text.replace('"', "\"\"")),
                ShellSyntax::Windows => text.clone(),
            };
            // A single candidate finishes the word, unless it is a directory.
            if candidates.len() == 1 && !text.ends_with(is_separator) {
                replacement.push(' ');
            }
            pairs.push(Pair { display: text.clone(), replacement });
        }
        Ok((start, pairs))
    }
}

impl Hinter for ShellCompleter {
    type Hint = String;
}

impl Highlighter for ShellCompleter {}
impl Validator for ShellCompleter {}
impl Helper for ShellCompleter {}

/// Returns the byte offset of the last word.
fn start_of_last_word(line: &str, syntax: ShellSyntax) -> usize {
    for (index, _) in line.rmatch_indices([' ', '\t', '\n']) {
        // Whitespace separates words only if it is neither quoted nor escaped. In that case, the text before it parses.
        if split(&line[..index], syntax).is_some() {
            return index + 1;
        }
    }
    0
}

/// Returns the completions for `prefix`, or `None` if the line cannot be parsed.
fn find_candidates(preceding: &str, prefix: &str, syntax: ShellSyntax) -> Option<Vec<String>> {
    let mut words = split(preceding, syntax)?;
    if words.first().is_none_or(|word| word != "client") {
        words.insert(0, "client".to_owned());
    }
    let prefix = unquote_partial_word(prefix, syntax)?;
    let word_index = words.len();
    words.push(prefix.clone());
    let words = words.into_iter().map(Into::into).collect();
    let candidates = complete(&mut cli_definition(), words, word_index, Some(Path::new("."))).ok()?;

    let to_text = |candidate: &CompletionCandidate| candidate.get_value().to_str().map(str::to_owned);
    // File names are untrusted: control characters could inject terminal escape sequences.
    let is_printable = |text: &String| !text.contains(char::is_control);
    let mut completions: Vec<String> = candidates.iter().filter_map(to_text).filter(is_printable).collect();
    let is_flag = |text: &String| text.starts_with('-');
    let has_only_flags = completions.iter().all(is_flag);
    if prefix.is_empty() && !has_only_flags {
        // Hide the flags until the user types a dash. Also hide ".", which is rarely wanted.
        completions.retain(|text| !is_flag(text) && text != ".");
    }
    Some(completions)
}

/// Removes the quotes and escapes from a word that is still being typed, and may therefore lack its closing quote.
fn unquote_partial_word(word: &str, syntax: ShellSyntax) -> Option<String> {
    for closing_quote in ["", "\"", "'"] {
        if let Some(mut words) = split(&format!("{word}{closing_quote}"), syntax) {
            return Some(words.pop().unwrap_or_default());
        }
    }
    None
}

/// Returns the CLI definition plus the shell-only `exit` command, hiding commands that do not run in the shell.
fn cli_definition() -> clap::Command {
    let exit = clap::Command::new("exit").visible_alias("quit");
    let hide = |command: clap::Command| command.hide(true);
    args::build_command().subcommand(exit).mut_subcommand("shell", hide).mut_subcommand("completions", hide)
}

fn split(line: &str, syntax: ShellSyntax) -> Option<Vec<String>> {
    syntax.split(line.as_bytes())?.into_iter().map(|word| String::from_utf8(word).ok()).collect()
}

fn escape_with_backslashes(text: &str) -> String {
    let needs_escape = |character| is_special(character) || character == '\\';
    escape(text.to_owned(), Some('\\'), needs_escape, Quote::None)
}

/// Whether a word that contains `character` needs quotes or escapes.
fn is_special(character: char) -> bool {
    matches!(character, ' ' | '"' | '\'' | '#')
}

#[cfg(test)]
mod tests {
    use rustyline::history::MemHistory;

    use super::*;

    /// Returns the suggestions for Tab at the end of `line`.
    fn suggestions(line: &str) -> Vec<String> {
        let history = MemHistory::new();
        let (_, pairs) =
            ShellCompleter(ShellSyntax::NATIVE).complete(line, line.len(), &Context::new(&history)).unwrap();
        pairs.into_iter().map(|pair| pair.display).collect()
    }

    /// Returns `line` after completing its only candidate.
    fn complete_line(line: &str) -> String {
        complete_with(line, ShellSyntax::NATIVE)
    }

    fn complete_with(line: &str, syntax: ShellSyntax) -> String {
        let history = MemHistory::new();
        let (start, pairs) = ShellCompleter(syntax).complete(line, line.len(), &Context::new(&history)).unwrap();
        assert_eq!(pairs.len(), 1, "{line}");
        format!("{}{}", &line[..start], pairs[0].replacement)
    }

    #[test]
    fn commands_flags_and_values_are_completed() {
        for (line, expected) in [
            ("stat", "status "),
            ("client stat", "client status "),
            ("members repl", "members replace "),
            ("help explain", "help explain-election "),
            ("status --wat", "status --watch "),
            ("status -o j", "status -o json "),
            ("status --output=j", "status --output=json "),
            ("--nodes 127.0.0.1:1 stat", "--nodes 127.0.0.1:1 status "),
            ("exi", "exit "),
        ] {
            assert_eq!(complete_line(line), expected);
        }
        let all = suggestions("");
        for name in args::build_command().get_subcommands().map(clap::Command::get_name) {
            let is_available = !["shell", "completions", "manpages"].contains(&name);
            assert_eq!(all.iter().any(|suggestion| suggestion == name), is_available, "{name}");
        }
    }

    #[test]
    fn windows_paths_are_quoted_instead_of_escaped() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name).display().to_string();
        std::fs::create_dir(path("My Photos")).unwrap();
        let photos = path("My Photos") + std::path::MAIN_SEPARATOR_STR;
        std::fs::write(format!("{photos}cat.jpg"), "").unwrap();
        for (typed, expected) in [
            (format!("\"{}", path("My P")), format!("\"{photos}\"")),
            (format!("\"{photos}\"c"), format!("\"{photos}cat.jpg\" ")),
            (format!("'{photos}c"), format!("\"{photos}cat.jpg\" ")),
        ] {
            assert_eq!(complete_with(&format!("share {typed}"), ShellSyntax::Windows), format!("share {expected}"));
        }
    }

    #[test]
    #[cfg_attr(windows, ignore = "needs Unix file names")]
    fn file_names_are_completed_where_a_path_is_expected() {
        let directory = tempfile::tempdir().unwrap();
        let unescaped_path = directory.path().to_str().unwrap();
        let dir_path = unescaped_path.replace(' ', "\\ ");
        for name in ["my cat.jpg", "it's a dog.jpg", "\u{1b}]0;evil\u{7}.jpg"] {
            std::fs::write(directory.path().join(name), "").unwrap();
        }
        std::fs::create_dir(directory.path().join("photos")).unwrap();
        for prefix in ["my", "\"my c", "'my ca", "my\\ c"] {
            let line = match prefix.strip_prefix(['"', '\'']) {
                Some(rest) => format!("encrypt {}{unescaped_path}/{rest}", &prefix[..1]),
                None => format!("encrypt {dir_path}/{prefix}"),
            };
            assert_eq!(complete_line(&line), format!("encrypt {dir_path}/my\\ cat.jpg "));
        }
        assert_eq!(
            complete_line(&format!("view --input={dir_path}/it")),
            format!("view --input={dir_path}/it\\'s\\ a\\ dog.jpg ")
        );
        assert_eq!(complete_line(&format!("view -i {dir_path}/ph")), format!("view -i {dir_path}/photos/"));
        assert_eq!(suggestions(&format!("encrypt {dir_path}/")).len(), 3);
    }
}
