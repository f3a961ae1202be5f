//! Reuses an output directory: replaces the files of an earlier run, and no others.

use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};

use super::request_csv;
use super::run_directory::{REPORT_FILES, TAGGED_LOG_FILE};
use super::run_record::{EVENTS_FILE, MANIFEST_FILE, read_json};

/// The subdirectory of a run that holds each machine's own record.
pub(crate) const PARTS: &str = "machines";

fn run_files() -> impl Iterator<Item = &'static str> {
    REPORT_FILES.into_iter().chain([request_csv::FILE_NAME, MANIFEST_FILE, TAGGED_LOG_FILE])
}

fn has_report(directory: &Path) -> bool {
    read_json(&directory.join("report.json")).is_ok_and(|report| report.pointer("/run/id").is_some())
}

/// A run that was killed has only these, and its logs.
fn has_requests(directory: &Path) -> bool {
    let mut start = [0; 25];
    let read = File::open(directory.join(request_csv::FILE_NAME)).and_then(|mut file| file.read_exact(&mut start));
    read.is_ok() && start == *b"request,client,operation,"
}

/// Returns whether a new run would replace one, or an error if it would overwrite anything else.
pub(crate) fn check(directory: &Path) -> Result<bool, String> {
    let has_requests = has_requests(directory);
    // A single file may be a copy among the user's own. A run writes its events before any report.
    let is_whole = (has_requests || has_report(directory)) && directory.join(EVENTS_FILE).is_file();
    let is_replaced = |name: &str| is_whole || (has_requests && name == request_csv::FILE_NAME);
    check_unused(directory, run_files().filter(|name| !is_replaced(name))).map(|()| is_whole || has_requests)
}

pub(crate) fn check_unused<'a>(directory: &Path, names: impl Iterator<Item = &'a str>) -> Result<(), String> {
    let has_content = |path: &PathBuf| path.metadata().is_ok_and(|file| file.is_file() && file.len() > 0);
    let Some(path) = names.map(|name| directory.join(name)).find(has_content) else { return Ok(()) };
    Err(format!(
        "{} already exists, and would be overwritten; hint: move it, or choose another --out DIR",
        path.display()
    ))
}

/// Returns the number of nodes whose logs belong to a finished run. An attached run has none.
fn logged_nodes(directory: &Path) -> u64 {
    let run = read_json(&directory.join("report.json")).unwrap_or_default()["run"].clone();
    run["nodes"].as_u64().filter(|_| run["attached"][0].is_null()).unwrap_or(0)
}

/// Makes room for the logs of `nodes` nodes. Those of no finished run may be the user's, so they get a number appended.
pub(crate) fn rotate_logs(directory: &Path, nodes: u16) -> std::io::Result<()> {
    let was_killed = directory.join(request_csv::FILE_NAME).is_file() && !has_report(directory);
    let logs = (logged_nodes(directory).saturating_add(1)..u64::MAX)
        .map(|node| (node, directory.join(format!("node-{node}.log"))));
    let logs = logs.take_while(|(node, log)| *node <= nodes.into() || (was_killed && log.is_file()));
    for (_, log) in logs.filter(|(_, log)| log.is_file()) {
        let unused =
            (1..u32::MAX).map(|number| log.with_added_extension(number.to_string())).find(|path| !path.exists());
        fs::rename(&log, unused.unwrap_or_default())?;
    }
    Ok(())
}

/// Removes an earlier run, except for the logs of the first `nodes` nodes and a machine's record, which the new run is
/// already writing. If a file cannot be removed, writing its replacement reports the reason.
pub(crate) fn remove(directory: &Path, nodes: usize, own_part: Option<&Path>) {
    let entries = |directory: &Path| directory.read_dir().into_iter().flatten().flatten().map(|entry| entry.path());
    let name = |path: &PathBuf| path.file_name().unwrap_or_default().to_string_lossy().into_owned();
    // A run that the user has put beside the parts has a report, or a name other than a label such as `2-laptop`.
    let has_label =
        |part: &PathBuf| name(part).split_once('-').is_some_and(|(position, _)| position.parse::<u8>().is_ok());
    let is_earlier = |part: &PathBuf| Some(part.as_path()) != own_part && !part.is_symlink() && !has_report(part);
    for part in entries(&directory.join(PARTS)).filter(has_label).filter(is_earlier).filter(|part| has_requests(part)) {
        remove(&part, 0, None);
        let _ = fs::remove_dir(part).and_then(|()| fs::remove_dir(directory.join(PARTS)));
    }
    if check(directory) == Ok(true) {
        let node_of = |log: &PathBuf| name(log).strip_prefix("node-")?.strip_suffix(".log")?.parse().ok();
        let earlier_nodes = logged_nodes(directory);
        let logs = entries(directory)
            .filter(|log| node_of(log).is_some_and(|node| (nodes as u64 + 1..=earlier_nodes).contains(&node)));
        logs.chain(run_files().map(|name| directory.join(name))).for_each(|path| _ = fs::remove_file(path));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_fixtures::{manifest, write_run};

    #[test]
    fn copied_file_does_not_make_a_run() {
        let run = tempfile::tempdir().unwrap();
        write_run(run.path(), manifest(), Vec::new(), &[]);
        for name in ["requests.csv", "report.json"] {
            let out = tempfile::tempdir().unwrap();
            fs::copy(run.path().join(name), out.path().join(name)).unwrap();
            fs::write(out.path().join("report.txt"), "mine").unwrap();
            assert!(check(out.path()).is_err(), "{name}");
        }
    }

    #[test]
    fn only_an_earlier_run_is_replaced() {
        let temporary = tempfile::tempdir().unwrap();
        let out = temporary.path();
        let names = ["report.txt", "node-1.log", "node-3.log", "node-4.log", "notes.txt"];
        names.iter().for_each(|name| fs::write(out.join(name), "mine").unwrap());
        assert!(check(out).unwrap_err().contains("report.txt already exists"));
        rotate_logs(out, 1).unwrap();
        fs::rename(out.join("node-1.log.1"), out.join("node-1.log")).unwrap();

        let parts = ["1-own", "2-earlier", "laptop", "20261227-120719-00aa", "3-with-report"]
            .map(|name| out.join(PARTS).join(name));
        parts
            .iter()
            .chain([&out.to_owned()])
            .for_each(|directory| _ = write_run(directory, manifest(), Vec::new(), &[]));
        parts[..4].iter().for_each(|part| fs::remove_file(part.join("report.json")).unwrap());
        assert_eq!(check(out), Ok(true));
        rotate_logs(out, 4).unwrap();
        fs::rename(out.join("node-4.log.1"), out.join("node-4.log")).unwrap();
        remove(out, 1, Some(&parts[0]));
        assert_eq!(check(out), Ok(false));
        assert_eq!(names.map(|name| out.join(name).exists()), [false, true, false, true, true]);
        assert_eq!(parts.map(|part| part.exists()), [true, false, true, true, true]);
    }
}
