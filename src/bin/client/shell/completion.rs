//! Tab completion for the shell, using candidates that clap derives from the CLI definition.

use std::path::Path;

use clap_complete::engine::{CompletionCandidate, complete};
use rustyline::completion::{Completer, Pair, Quote, escape};
use rustyline::highlight::Highlighter;
use rustyline::hint::Hinter;
use rustyline::validate::Validator;
use rustyline::{Context, Helper};

use crate::args;

pub struct Completion;

impl Completer for Completion {
    type Candidate = Pair;

    fn complete(&self, line: &str, position: usize, _: &Context<'_>) -> rustyline::Result<(usize, Vec<Pair>)> {
        let start = start_of_last_word(&line[..position]);
        let candidates = candidates(&line[..start], &line[start..position]).unwrap_or_default();
        let end = |text: &str| if candidates.len() == 1 && !text.ends_with('/') { " " } else { "" };
        let pair = |text: &String| Pair { display: text.clone(), replacement: escaped(text) + end(text) };
        Ok((start, candidates.iter().map(pair).collect()))
    }
}

impl Hinter for Completion {
    type Hint = String;
}

impl Highlighter for Completion {}
impl Validator for Completion {}
impl Helper for Completion {}

/// Returns the byte offset of the last word.
fn start_of_last_word(line: &str) -> usize {
    // Quoted or escaped whitespace is part of the word.
    let is_between = |at: &usize| shlex::split(&line[..*at]).is_some();
    line.rmatch_indices([' ', '\t', '\n']).map(|(at, _)| at).find(is_between).map_or(0, |at| at + 1)
}

/// Returns the completions for `prefix`, or `None` if the line cannot be parsed.
fn candidates(before: &str, prefix: &str) -> Option<Vec<String>> {
    let mut words = shlex::split(before)?;
    if words.first().is_none_or(|word| word != "client") {
        words.insert(0, "client".to_owned());
    }
    let closed = ["", "\"", "'"].iter().find_map(|quote| shlex::split(&format!("{prefix}{quote}")));
    let prefix = closed?.pop().unwrap_or_default();
    let place = words.len();
    words.push(prefix.clone());
    let words = words.into_iter().map(Into::into).collect();
    let found = complete(&mut command_line(), words, place, Some(Path::new("."))).ok()?;
    let text = |candidate: &CompletionCandidate| candidate.get_value().to_str().map(str::to_owned);
    // File names are untrusted: control characters could inject terminal escape sequences.
    let is_text = |text: &String| !text.contains(char::is_control);
    let mut found: Vec<String> = found.iter().filter_map(text).filter(is_text).collect();
    if prefix.is_empty() && found.iter().any(|text| !text.starts_with('-')) {
        // Suggest flags only after a dash, and omit ".", which is rarely wanted.
        found.retain(|text| !text.starts_with('-') && text != ".");
    }
    Some(found)
}

/// Returns the CLI definition plus the shell-only `exit` command.
fn command_line() -> clap::Command {
    let exit = clap::Command::new("exit").visible_alias("quit");
    args::command_line().subcommand(exit).mut_subcommand("shell", |shell| shell.hide(true))
}

/// Escapes `text` so that it parses as a single word.
fn escaped(text: &str) -> String {
    escape(text.to_owned(), Some('\\'), |letter| matches!(letter, ' ' | '"' | '\'' | '\\' | '#'), Quote::None)
}

#[cfg(test)]
mod tests {
    use rustyline::history::MemHistory;

    use super::*;

    /// Returns the suggestions for Tab at the end of `line`.
    fn shown(line: &str) -> Vec<String> {
        let history = MemHistory::new();
        let (_, pairs) = Completion.complete(line, line.len(), &Context::new(&history)).unwrap();
        pairs.into_iter().map(|pair| pair.display).collect()
    }

    /// Returns `line` after completing its only candidate.
    fn completed(line: &str) -> String {
        let history = MemHistory::new();
        let (start, pairs) = Completion.complete(line, line.len(), &Context::new(&history)).unwrap();
        assert_eq!(pairs.len(), 1, "{line}");
        format!("{}{}", &line[..start], pairs[0].replacement)
    }

    #[test]
    fn commands_flags_and_values_are_completed() {
        for (line, whole) in [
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
            assert_eq!(completed(line), whole);
        }
        let all = shown("");
        for command in args::command_line().get_subcommands().filter(|command| command.get_name() != "shell") {
            assert!(all.iter().any(|shown| shown == command.get_name()), "{}", command.get_name());
        }
    }

    #[test]
    fn file_names_are_completed_where_a_path_is_expected() {
        let directory = tempfile::tempdir().unwrap();
        let place = directory.path().to_str().unwrap();
        for name in ["my cat.jpg", "it's a dog.jpg", "\u{1b}]0;evil\u{7}.jpg"] {
            std::fs::write(directory.path().join(name), "").unwrap();
        }
        std::fs::create_dir(directory.path().join("photos")).unwrap();
        for prefix in ["my", "\"my c", "'my ca", "my\\ c"] {
            let line = match prefix.strip_prefix(['"', '\'']) {
                Some(rest) => format!("encrypt {}{place}/{rest}", &prefix[..1]),
                None => format!("encrypt {place}/{prefix}"),
            };
            assert_eq!(completed(&line), format!("encrypt {place}/my\\ cat.jpg "));
        }
        assert_eq!(
            completed(&format!("view --input={place}/it")),
            format!("view --input={place}/it\\'s\\ a\\ dog.jpg ")
        );
        assert_eq!(completed(&format!("view -i {place}/ph")), format!("view -i {place}/photos/"));
        assert_eq!(shown(&format!("encrypt {place}/")).len(), 3);
    }
}
