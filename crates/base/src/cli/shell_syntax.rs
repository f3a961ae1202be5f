//! Splits and quotes command lines the way the user's shell does.

use std::borrow::Cow;
use std::iter::Peekable;

use crate::platform::console::HAS_POSIX_SHELL;

/// The quoting rules of a family of shells.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShellSyntax {
    /// The rules of `sh`.
    Posix,
    /// The rules of PowerShell and cmd.exe, as far as paths need them: a backslash is an ordinary character, and a
    /// doubled quote inside quotes is a literal one. A single quote is special only in a word that starts with one, or
    /// after `--flag=`, because paths such as `C:\Users\O'Brien` are pasted without quotes.
    Windows,
}

impl ShellSyntax {
    /// The syntax of this system's shells.
    pub const NATIVE: ShellSyntax = if HAS_POSIX_SHELL { ShellSyntax::Posix } else { ShellSyntax::Windows };

    /// Splits a line into words, up to a `#` comment. Returns `None` on an unterminated quote.
    pub fn split(self, line: &[u8]) -> Option<Vec<Vec<u8>>> {
        match self {
            ShellSyntax::Posix => shlex::bytes::split(line),
            ShellSyntax::Windows => split_windows(line),
        }
    }

    /// Quotes `word` for a suggested command, if necessary.
    pub fn quote(self, word: &str) -> Cow<'_, str> {
        let punctuation = if self == ShellSyntax::Posix { "._-/=," } else { r"._-/=:\" };
        let is_plain = |character: char| character.is_alphanumeric() || punctuation.contains(character);
        if !word.is_empty() && word.chars().all(is_plain) {
            return word.into();
        }
        match self {
            ShellSyntax::Posix => format!("'{}'", word.replace('\'', r"'\''")).into(),
            // PowerShell would evaluate these characters inside double quotes.
            ShellSyntax::Windows if word.contains(['$', '`', '“', '”', '„']) => {
                format!("'{}'", escape_powershell_single_quotes(word)).into()
            }
            ShellSyntax::Windows => format!("\"{}\"", word.replace('"', "\"\"")).into(),
        }
    }

    /// Quotes the path of the program that starts a suggested command.
    pub fn quote_program(self, path: &str) -> String {
        let quoted = self.quote(path);
        // Without its call operator, PowerShell takes a quoted path for a string.
        if self == ShellSyntax::Windows && quoted != path { format!("& {quoted}") } else { quoted.into_owned() }
    }

    /// Returns the command that sets an environment variable. On Windows, the command is for PowerShell.
    pub fn set_variable(self, name: &str, value: &str) -> String {
        match self {
            ShellSyntax::Posix => format!("export {name}={value}"),
            ShellSyntax::Windows => format!("$env:{name} = \"{value}\""),
        }
    }
}

/// Escapes each single quote by doubling it. PowerShell treats the typographic forms as quotes too.
fn escape_powershell_single_quotes(word: &str) -> String {
    let mut escaped = String::new();
    for character in word.chars() {
        escaped.push(character);
        if "'‘’‚‛".contains(character) {
            escaped.push(character);
        }
    }
    escaped
}

/// Splits a line by the rules of [`ShellSyntax::Windows`].
fn split_windows(line: &[u8]) -> Option<Vec<Vec<u8>>> {
    let mut words = Vec::new();
    let mut bytes = line.iter().copied().peekable();
    loop {
        // Skip the whitespace before the next word.
        while bytes.next_if(u8::is_ascii_whitespace).is_some() {}
        if matches!(bytes.peek(), None | Some(b'#')) {
            return Some(words);
        }
        words.push(read_word(&mut bytes)?);
    }
}

/// Reads up to the next unquoted whitespace, and removes the quotes. Returns `None` on an unterminated quote.
fn read_word(bytes: &mut Peekable<impl Iterator<Item = u8>>) -> Option<Vec<u8>> {
    let is_flag = bytes.peek() == Some(&b'-');
    let starts_with_single_quote = bytes.peek() == Some(&b'\'');
    let mut word = Vec::new();
    while let Some(byte) = bytes.next_if(|byte| !byte.is_ascii_whitespace()) {
        let starts_flag_value = is_flag && word.ends_with(b"=");
        let opens_quote = match byte {
            b'"' => true,
            b'\'' => starts_with_single_quote || starts_flag_value,
            _ => false,
        };
        if opens_quote {
            word.extend(read_quoted(bytes, byte)?);
        } else {
            word.push(byte);
        }
    }
    Some(word)
}

/// Reads past the closing `quote`, and returns the bytes before it. Returns `None` if the line ends first.
fn read_quoted(bytes: &mut Peekable<impl Iterator<Item = u8>>, quote: u8) -> Option<Vec<u8>> {
    let mut contents = Vec::new();
    loop {
        let byte = bytes.next()?;
        if byte == quote {
            if bytes.peek() != Some(&quote) {
                return Some(contents);
            }
            // A doubled quote stands for one literal quote, so skip the second.
            bytes.next();
        }
        contents.push(byte);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn split(syntax: ShellSyntax, line: &str) -> Option<Vec<String>> {
        Some(syntax.split(line.as_bytes())?.into_iter().map(|word| String::from_utf8(word).unwrap()).collect())
    }

    #[test]
    fn windows_syntax_keeps_backslashes() {
        for (line, expected) in [
            (r"share C:\Users\a.jpg \\nas\photos\", &["share", r"C:\Users\a.jpg", r"\\nas\photos\"][..]),
            (r#"share "C:\My Photos\" 'D:\a b.jpg'"#, &["share", r"C:\My Photos\", r"D:\a b.jpg"]),
            (r#"view --input="C:\My Photos\"a.png"#, &["view", r"--input=C:\My Photos\a.png"]),
            (r"share C:\Users\O'Brien\#1.jpg # it's a comment", &["share", r"C:\Users\O'Brien\#1.jpg"]),
            (r#"set "" '' "say ""hi""" 'it''s "x"'"#, &["set", "", "", r#"say "hi""#, r#"it's "x""#]),
            (r"view --input='C:\a b.png'", &["view", r"--input=C:\a b.png"]),
            (" \t\r\n", &[]),
        ] {
            assert_eq!(split(ShellSyntax::Windows, line).unwrap(), expected, "{line}");
        }
        for line in [r#"share "C:\a.jpg"#, "set a 'b", r#"set a "b"""#] {
            assert_eq!(split(ShellSyntax::Windows, line), None, "{line}");
        }
    }

    #[test]
    fn quoted_words_split_to_themselves() {
        for syntax in [ShellSyntax::Posix, ShellSyntax::Windows] {
            for word in ["bob", "", "Zoë", r"C:\My Photos\", "it's", "'", "say \"hi\"", "#1", "$(it's)", "a`b"] {
                assert_eq!(split(syntax, &syntax.quote(word)).unwrap(), [word], "{syntax:?}");
            }
        }
    }

    #[test]
    fn windows_quotes_suit_both_shells_unless_powershell_would_evaluate_them() {
        let quoted = [r"C:\a.jpg", "my cat.jpg", "a&b", "$(calc)’"].map(|word| ShellSyntax::Windows.quote(word));
        assert_eq!(quoted, [r"C:\a.jpg", "\"my cat.jpg\"", "\"a&b\"", "'$(calc)’’'"]);
    }
}
