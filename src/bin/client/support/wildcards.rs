//! Expands `*` and `?` in image paths, because PowerShell, cmd.exe and `client shell` pass them on unchanged.

use std::path::{Component, Path, PathBuf};

use image_cloud_base::cli::ShellSyntax;

/// Replaces each pattern with its sorted matches. As in `sh`, a pattern without matches is kept unchanged, and hidden
/// files match only a pattern that starts with a dot. The name of an existing file is never a pattern.
pub fn expand(paths: &[PathBuf]) -> Vec<PathBuf> {
    paths.iter().flat_map(|path| expand_one(path, ShellSyntax::NATIVE)).collect()
}

/// Whether `path` contains a wildcard.
fn is_pattern(path: &Path) -> bool {
    path.components().any(|component| as_pattern(component).is_some())
}

fn expand_one(path: &Path, syntax: ShellSyntax) -> Vec<PathBuf> {
    let exists = |path: &Path| path.symlink_metadata().is_ok();
    if !is_pattern(path) || exists(path) {
        return vec![path.to_owned()];
    }
    let mut found = vec![PathBuf::new()];
    for component in path.components() {
        match as_pattern(component) {
            Some(pattern) => found = found.iter().flat_map(|parent| find_matches(parent, pattern, syntax)).collect(),
            None => {
                for parent in &mut found {
                    parent.push(component);
                }
            }
        }
    }

    // A trailing separator selects only directories. `components` omits it, so look at the original text.
    let wants_directories = path.to_string_lossy().ends_with(std::path::is_separator);
    found.retain(|candidate| if wants_directories { candidate.is_dir() } else { exists(candidate) });
    found.sort();
    if found.is_empty() { vec![path.to_owned()] } else { found }
}

/// Returns the component's name if it contains a wildcard. A Windows prefix such as `\\?\C:` is not a pattern.
fn as_pattern(component: Component<'_>) -> Option<&str> {
    let Component::Normal(name) = component else { return None };
    name.to_str().filter(|name| name.contains(['*', '?']))
}

/// Returns the entries of the directory `parent` that match `pattern`. Read errors are ignored.
fn find_matches(parent: &Path, pattern: &str, syntax: ShellSyntax) -> Vec<PathBuf> {
    let pattern = comparable_characters(pattern, syntax);
    // Appending "." turns an empty `parent` into the current directory.
    let Ok(entries) = parent.join(".").read_dir() else { return Vec::new() };
    let mut matches = Vec::new();
    for entry in entries.flatten() {
        let name = entry.file_name();
        if is_match(&pattern, &comparable_characters(&name.to_string_lossy(), syntax)) {
            matches.push(parent.join(name));
        }
    }
    matches
}

/// Returns the characters of `text`, in lowercase for Windows, where matching ignores case.
fn comparable_characters(text: &str, syntax: ShellSyntax) -> Vec<char> {
    match syntax {
        ShellSyntax::Posix => text.chars().collect(),
        ShellSyntax::Windows => text.chars().flat_map(char::to_lowercase).collect(),
    }
}

/// Whether `name` matches `pattern`. Dynamic programming keeps the time proportional to the product of their lengths.
fn is_match(pattern: &[char], name: &[char]) -> bool {
    if name.starts_with(&['.']) && !pattern.starts_with(&['.']) {
        return false;
    }

    // `matched[n]` is whether the symbols processed so far match the first `n` characters of `name`.
    let mut matched = vec![false; name.len() + 1];
    matched[0] = true;
    for &symbol in pattern {
        let mut next = vec![false; name.len() + 1];
        if symbol == '*' {
            // A star extends the shortest match by any number of characters.
            if let Some(shortest) = matched.iter().position(|is_matched| *is_matched) {
                next[shortest..].fill(true);
            }
        } else {
            // Any other symbol extends a match by exactly one character.
            for (index, &character) in name.iter().enumerate() {
                let accepts_character = symbol == '?' || symbol == character;
                next[index + 1] = matched[index] && accepts_character;
            }
        }
        matched = next;
    }
    matched[name.len()]
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn patterns_expand_to_sorted_matches() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        fs::create_dir(path("trip")).unwrap();
        for name in ["b.jpg", "a.jpg", "C.JPG", "é[1].png", ".hidden.jpg", "a.jpg.txt", "trip/d.jpg"] {
            fs::write(path(name), "").unwrap();
        }
        for (pattern, syntax, expected) in [
            ("*.jpg", ShellSyntax::Posix, &["a.jpg", "b.jpg"][..]),
            ("*.jpg", ShellSyntax::Windows, &["C.JPG", "a.jpg", "b.jpg"]),
            ("?[1].*", ShellSyntax::Windows, &["é[1].png"]),
            (".*.jpg", ShellSyntax::Windows, &[".hidden.jpg"]),
            ("*/d.jpg", ShellSyntax::Windows, &["trip/d.jpg"]),
            ("t*/*", ShellSyntax::Windows, &["trip/d.jpg"]),
            ("*/", ShellSyntax::Windows, &["trip"]),
            ("*.gif", ShellSyntax::Windows, &["*.gif"]),
            ("missing.jpg", ShellSyntax::Windows, &["missing.jpg"]),
        ] {
            let expected: Vec<PathBuf> = expected.iter().copied().map(path).collect();
            assert_eq!(expand_one(&path(pattern), syntax), expected, "{pattern}");
        }
    }

    #[test]
    #[cfg_attr(windows, ignore = "file names cannot contain wildcards")]
    fn existing_file_is_not_a_pattern() {
        let directory = tempfile::tempdir().unwrap();
        let paths = ["what?.jpg", "whats.jpg"].map(|name| directory.path().join(name));
        paths.iter().for_each(|path| fs::write(path, "").unwrap());
        assert_eq!(expand(&paths[..1]), paths[..1]);
    }

    #[test]
    fn many_stars_do_not_backtrack() {
        let pattern: Vec<char> = "*a".repeat(100).chars().collect();
        assert!(is_match(&pattern, &['a'; 100]) && !is_match(&pattern, &['a'; 99]));
    }
}
