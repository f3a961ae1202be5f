//! Reuses an output directory: replaces the files of an earlier run, and no others.
//!
//! The directory may also hold the user's own files, so a run is recognized by its files' contents. A finished run has
//! its events and reports. A killed run has only `requests.csv` and the node logs. A run on several machines also has
//! *parts*: one directory per machine, with that machine's own record.

use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};

use super::request_csv;
use super::run_directory::{
    HISTOGRAM_CHART_FILE, LOAD_CHART_FILE, PERCENTILE_CHART_FILE, REPORT_FILES, TAGGED_LOG_FILE,
};
use super::run_record::{EVENTS_FILE, MANIFEST_FILE, read_json};

/// The subdirectory of a run that holds each machine's own record.
pub(crate) const PARTS_DIRECTORY: &str = "machines";
/// The first bytes of every `requests.csv`.
const REQUESTS_HEADER_START: &[u8] = b"request,client,operation,";
/// The first bytes of every chart file.
const CHART_START: &[u8] = br#"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 680 "#;
/// The files that not every finished run has.
const OPTIONAL_CHARTS: [&str; 3] = [LOAD_CHART_FILE, HISTOGRAM_CHART_FILE, PERCENTILE_CHART_FILE];

/// Returns whether `directory` holds an earlier run. Fails if a new run would overwrite any other file.
pub(crate) fn check_replaceable(directory: &Path) -> Result<bool, String> {
    let has_requests = has_requests(directory);
    // A `requests.csv` or `report.json` alone may be a copy among the user's own files. A finished run also has an
    // events file, because it writes that file before any report.
    let is_finished_run = (has_requests || has_report(directory)) && directory.join(EVENTS_FILE).is_file();
    if is_finished_run {
        let is_users_file = |name: &&str| !starts_with(&directory.join(name), CHART_START);
        check_unused(directory, OPTIONAL_CHARTS.into_iter().filter(is_users_file))?;
        return Ok(true);
    }
    if has_requests {
        // A killed run has written none of the other files.
        check_unused(directory, run_files().filter(|name| *name != request_csv::FILE_NAME))?;
        return Ok(true);
    }
    check_unused(directory, run_files())?;
    Ok(false)
}

/// Fails if `directory` has a non-empty file with one of these names.
pub(crate) fn check_unused<'a>(directory: &Path, names: impl Iterator<Item = &'a str>) -> Result<(), String> {
    for name in names {
        let path = directory.join(name);
        let has_content = path.metadata().is_ok_and(|file| file.is_file() && file.len() > 0);
        if has_content {
            return Err(format!(
                "{} already exists, and would be overwritten; hint: move it, or choose another --out DIR",
                path.display()
            ));
        }
    }
    Ok(())
}

/// Renames the node logs that a new run must not overwrite, e.g. to `node-1.log.1`.
///
/// If an earlier run's report lists a node, its log belongs to that run and may be overwritten. The log of an
/// *unreported* node may be the user's, so it is renamed.
pub(crate) fn rotate_logs(directory: &Path, new_node_count: u16) -> std::io::Result<()> {
    let was_killed = directory.join(request_csv::FILE_NAME).is_file() && !has_report(directory);
    let first_unreported_node = reported_node_count(directory).saturating_add(1);
    let log_of = |node: u64| directory.join(format!("node-{node}.log"));

    let last_new_node = u64::from(new_node_count);
    for node in first_unreported_node..=last_new_node {
        if log_of(node).is_file() {
            rename_with_unused_number(&log_of(node))?;
        }
    }

    // A killed run may have had more nodes than the new one. It left no report that says how many, so the surplus
    // logs are renamed in order until one is missing.
    if was_killed {
        let first_surplus_node = first_unreported_node.max(last_new_node + 1);
        let surplus_logs = (first_surplus_node..u64::MAX).map(log_of).take_while(|log| log.is_file());
        for log in surplus_logs {
            rename_with_unused_number(&log)?;
        }
    }
    Ok(())
}

fn rename_with_unused_number(log: &Path) -> std::io::Result<()> {
    let mut candidates = (1..u32::MAX).map(|number| log.with_added_extension(number.to_string()));
    let unused = candidates.find(|path| !path.exists()).unwrap_or_default();
    fs::rename(log, unused)
}

/// Removes an earlier run, except for what the new run is already writing: the first `logs_to_keep` node logs, and
/// `part_to_keep`. Errors are ignored, because writing a file's replacement reports them.
pub(crate) fn remove(directory: &Path, logs_to_keep: usize, part_to_keep: Option<&Path>) {
    remove_parts(&directory.join(PARTS_DIRECTORY), part_to_keep);
    let has_earlier_run = check_replaceable(directory) == Ok(true);
    if !has_earlier_run {
        return;
    }

    let surplus_nodes = (logs_to_keep as u64 + 1)..=reported_node_count(directory);
    for path in list_directory(directory) {
        if let Some(node) = node_of_log(&path)
            && surplus_nodes.contains(&node)
        {
            let _ = fs::remove_file(path);
        }
    }
    for name in run_files() {
        let _ = fs::remove_file(directory.join(name));
    }
}

fn remove_parts(parts_directory: &Path, part_to_keep: Option<&Path>) {
    for path in list_directory(parts_directory) {
        if Some(path.as_path()) == part_to_keep || !is_part(&path) {
            continue;
        }
        // A part is laid out like a run, and nothing in it is in use.
        let logs_to_keep = 0;
        let nested_part_to_keep = None;
        remove(&path, logs_to_keep, nested_part_to_keep);
        // Each directory is removed only if it is empty.
        if fs::remove_dir(path).is_ok() {
            let _ = fs::remove_dir(parts_directory);
        }
    }
}

/// Distinguishes a part from a run that the user has put beside the parts. A part has a numbered name such as
/// `2-laptop`, and has requests but no report.
fn is_part(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let is_numbered = name.split_once('-').is_some_and(|(number, _)| number.parse::<u8>().is_ok());
    is_numbered && !path.is_symlink() && !has_report(path) && has_requests(path)
}

/// Returns the names of the files that a run writes, apart from the node logs.
fn run_files() -> impl Iterator<Item = &'static str> {
    REPORT_FILES.into_iter().chain([request_csv::FILE_NAME, MANIFEST_FILE, TAGGED_LOG_FILE]).chain(OPTIONAL_CHARTS)
}

fn has_report(directory: &Path) -> bool {
    read_json(&directory.join("report.json")).is_ok_and(|report| report.pointer("/run/id").is_some())
}

fn has_requests(directory: &Path) -> bool {
    starts_with(&directory.join(request_csv::FILE_NAME), REQUESTS_HEADER_START)
}

fn starts_with(path: &Path, expected: &[u8]) -> bool {
    let Ok(mut file) = File::open(path) else { return false };
    let mut start = vec![0; expected.len()];
    let result = file.read_exact(&mut start);
    result.is_ok() && start == expected
}

/// Returns the number of nodes whose logs belong to a finished run. A run that attached to an existing cluster has no
/// node logs.
fn reported_node_count(directory: &Path) -> u64 {
    let Ok(report) = read_json(&directory.join("report.json")) else { return 0 };
    let run = &report["run"];
    // `attached` lists the addresses of the existing cluster. Indexing an empty or missing list gives null.
    let started_own_nodes = run["attached"][0].is_null();
    if started_own_nodes { run["nodes"].as_u64().unwrap_or(0) } else { 0 }
}

/// Returns the node ID in a file name such as `node-3.log`.
fn node_of_log(path: &Path) -> Option<u64> {
    let name = path.file_name()?.to_string_lossy();
    name.strip_prefix("node-")?.strip_suffix(".log")?.parse().ok()
}

/// Returns the paths in a directory, ignoring errors.
fn list_directory(directory: &Path) -> impl Iterator<Item = PathBuf> {
    let entries = directory.read_dir().into_iter().flatten();
    entries.filter_map(Result::ok).map(|entry| entry.path())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_fixtures::{manifest, sample_records, write_run};

    #[test]
    fn copied_file_does_not_make_a_run() {
        let run = tempfile::tempdir().unwrap();
        write_run(run.path(), manifest(), Vec::new(), &[]);
        for name in ["requests.csv", "report.json"] {
            let out = tempfile::tempdir().unwrap();
            fs::copy(run.path().join(name), out.path().join(name)).unwrap();
            fs::write(out.path().join("report.txt"), "mine").unwrap();
            assert!(check_replaceable(out.path()).is_err(), "{name}");
        }
    }

    #[test]
    fn only_an_earlier_run_is_replaced() {
        let temporary = tempfile::tempdir().unwrap();
        let out = temporary.path();
        let names = ["report.txt", "node-1.log", "node-3.log", "node-4.log", "notes.txt"];
        names.iter().for_each(|name| fs::write(out.join(name), "mine").unwrap());
        assert!(check_replaceable(out).unwrap_err().contains("report.txt already exists"));
        rotate_logs(out, 1).unwrap();
        fs::rename(out.join("node-1.log.1"), out.join("node-1.log")).unwrap();

        let parts = ["1-own", "2-earlier", "laptop", "20261227-120719-00aa", "3-with-report"]
            .map(|name| out.join(PARTS_DIRECTORY).join(name));
        parts
            .iter()
            .chain([&out.to_owned()])
            .for_each(|directory| _ = write_run(directory, manifest(), Vec::new(), &[]));
        parts[..4].iter().for_each(|part| fs::remove_file(part.join("report.json")).unwrap());
        assert_eq!(check_replaceable(out), Ok(true));
        rotate_logs(out, 4).unwrap();
        fs::rename(out.join("node-4.log.1"), out.join("node-4.log")).unwrap();
        remove(out, 1, Some(&parts[0]));
        assert_eq!(check_replaceable(out), Ok(false));
        assert_eq!(names.map(|name| out.join(name).exists()), [false, true, false, true, true]);
        assert_eq!(parts.map(|part| part.exists()), [true, false, true, true, true]);
    }

    #[test]
    fn all_logs_of_a_killed_run_are_renamed() {
        let temporary = tempfile::tempdir().unwrap();
        let out = temporary.path();
        for name in ["requests.csv", "node-1.log", "node-2.log", "node-2.log.1", "node-3.log"] {
            fs::write(out.join(name), name).unwrap();
        }
        rotate_logs(out, 1).unwrap();
        let renamed = ["node-1.log.1", "node-2.log.2", "node-3.log.1"].map(|name| fs::read_to_string(out.join(name)));
        assert_eq!(renamed.map(Result::unwrap), ["node-1.log", "node-2.log", "node-3.log"]);
    }

    #[test]
    fn earlier_runs_charts_are_replaced_but_not_the_users_files_of_those_names() {
        let temporary = tempfile::tempdir().unwrap();
        let out = temporary.path();
        write_run(out, manifest(), Vec::new(), &sample_records());
        assert!(out.join(HISTOGRAM_CHART_FILE).exists());
        fs::write(out.join(LOAD_CHART_FILE), "<svg>mine</svg>").unwrap();
        assert!(check_replaceable(out).unwrap_err().contains("load.svg already exists"));

        fs::remove_file(out.join(LOAD_CHART_FILE)).unwrap();
        remove(out, 0, None);
        assert_eq!(list_directory(out).count(), 0);
    }
}
