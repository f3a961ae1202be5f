//! Names two compared results after their directories, with as much of the paths as it takes to tell them apart.

use std::path::{Component, Path};

use crate::format::printable;

/// Returns two different names, e.g. `a/run-1` and `b/run-1` for `runs/a/run-1` and `runs/b/run-1/report.json`.
pub(crate) fn of(paths: [&Path; 2]) -> [String; 2] {
    let [before, after] = paths.map(components);
    for count in 1..=before.len().max(after.len()) {
        let names = [join_last(&before, count), join_last(&after, count)];
        if names[0] != names[1] {
            return names;
        }
    }
    let name = join_last(&before, 1);
    [format!("{name} (A)"), format!("{name} (B)")]
}

fn components(path: &Path) -> Vec<String> {
    // Links are not resolved, so that `latest` keeps its name.
    let absolute = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let mut names = Vec::new();
    for component in absolute.components() {
        if let Component::Normal(name) = component {
            names.push(printable(&name.to_string_lossy()));
        } else if component == Component::ParentDir {
            names.pop();
        }
    }
    if path.ends_with("report.json") || path.ends_with("sweep.json") {
        names.pop();
    }
    names
}

fn join_last(names: &[String], count: usize) -> String {
    names[names.len().saturating_sub(count)..].join("/")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_the_shortest_endings_that_differ() {
        for (paths, expected) in [
            (["runs/a/", "runs/b/sweep.json"], ["a", "b"]),
            (["runs/a/run-1", "runs/b/run-1/report.json"], ["a/run-1", "b/run-1"]),
            (["a/run-1/..", "old.json"], ["a", "old.json"]),
            (["a", "./a"], ["a (A)", "a (B)"]),
        ] {
            assert_eq!(of(paths.map(Path::new)), expected);
        }
    }

    #[test]
    fn any_two_paths_get_different_printable_names() {
        let paths = ["", ".", "..", "/", "/a", "a", "a/a", "a\n", "a\x1b", "report.json", "a/report.json"];
        for before in paths {
            for after in paths {
                let names = of([before, after].map(Path::new));
                assert!(names[0] != names[1] && !names.concat().contains(char::is_control), "{names:?}");
            }
        }
    }
}
