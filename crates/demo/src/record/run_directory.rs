//! The run directory: naming, report files and the `runs/latest` link.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Result, anyhow};
use image_cloud_base::cli::format_warning;
use image_cloud_base::diagnostic;
use image_cloud_base::platform::fs::{link_directory, remove_dir_all, rename};
use image_cloud_base::time::format_utc_compact;

use super::request_csv::{self, RequestCsv};
use super::settings::InputImageStats;

/// Default parent of run directories.
const RUNS_DIR: &str = "runs";
/// Marks `runs/latest` as a copy of a run, which the next run may delete.
const COPY_MARKER_FILE: &str = ".copy";

/// The files written after the load for every report, complete or partial, in the order the report lists them.
pub(crate) const REPORT_FILES: [&str; 7] =
    ["report.html", "report.txt", "report.json", "run.svg", "latency.hgrm", "run.hlog", "events.jsonl"];

/// The charts of `report.html` besides the timeline. A run has only those for which it has data.
pub(crate) const LOAD_CHART_FILE: &str = "load.svg";
pub(crate) const HISTOGRAM_CHART_FILE: &str = "latency-histogram.svg";
pub(crate) const PERCENTILE_CHART_FILE: &str = "latency-percentiles.svg";

/// Like `run.hlog`, with further histograms that are tagged by operation and node. They need a separate file, because
/// some tools ignore the tags and would add all histograms up.
pub(crate) const TAGGED_LOG_FILE: &str = "tagged.hlog";

/// Returns a run ID: the UTC start time plus four hex digits that distinguish runs started in the same second.
pub(crate) fn run_id(unix_ms: u64, pid: u32) -> String {
    let digest = blake3::hash(format!("{unix_ms} {pid}").as_bytes()).to_hex();
    format!("{}-{}", format_utc_compact(unix_ms), &digest[..4])
}

/// Creates the run directory: the one the user specified, or a new one under `runs/`.
///
/// # Errors
/// Fails if the directory cannot be created.
pub(crate) fn create(requested: Option<&Path>, run_id: &str) -> Result<PathBuf> {
    let directory = match requested {
        Some(directory) => directory.to_path_buf(),
        None => Path::new(RUNS_DIR).join(run_id),
    };
    fs::create_dir_all(&directory).map_err(|error| {
        anyhow!("cannot create the run directory {}: {error}; hint: choose another with --out DIR", directory.display())
    })?;
    Ok(directory)
}

/// Creates `requests.csv`.
pub(crate) fn start_recording(directory: &Path, images: &[InputImageStats]) -> Result<RequestCsv> {
    RequestCsv::create(directory, images).map_err(|error| {
        let path = directory.join(request_csv::FILE_NAME);
        anyhow!("cannot create {}: {error}; hint: choose another directory with --out DIR", path.display())
    })
}

/// Points `runs/latest` at a run. Call this only after writing the report, so that failed runs, tours and lessons do
/// not move the link.
pub(crate) fn update_latest_link(run_id: &str) {
    if let Err(error) = replace_latest(Path::new(RUNS_DIR), run_id, link_directory) {
        let warning = format!(
            "cannot update {RUNS_DIR}/latest, so it does not show this run: {error}; hint: open {RUNS_DIR}/{run_id} \
             instead, and rename {RUNS_DIR}/latest before the next run"
        );
        diagnostic!("{}", format_warning(warning));
    }
}

/// Links `latest` to a run, or copies the run on a file system without links, such as exFAT.
fn replace_latest(runs: &Path, run_id: &str, link: fn(&Path, &Path) -> io::Result<()>) -> io::Result<()> {
    let latest = runs.join("latest");
    if latest.join(COPY_MARKER_FILE).exists() {
        remove_dir_all(&latest)?;
    } else if is_run_directory(&latest) {
        // Tools such as `scp -r` and zip turn the link into a directory. It may be the only copy of that run.
        let kept = runs.join(format!("before-{run_id}"));
        rename(&latest, &kept)?;
        diagnostic!("{} was a directory instead of a link; moved it to {}", latest.display(), kept.display());
    }
    if let Err(link_error) = link(Path::new(run_id), &latest) {
        // Fall back to a copy. If `latest` is the user's own directory, `create_dir` fails and nothing is overwritten.
        // The link's error is reported then, because it is the original cause.
        fs::create_dir(&latest).map_err(|_| link_error)?;
        File::create(latest.join(COPY_MARKER_FILE))?;
        copy_contents(&runs.join(run_id), &latest)?;
    }
    Ok(())
}

/// Returns whether `path` is itself the directory of a run, sweep or merge, rather than a link to one.
fn is_run_directory(path: &Path) -> bool {
    let [html_file, ..] = REPORT_FILES;
    !path.is_symlink() && path.join(html_file).exists()
}

fn copy_contents(from: &Path, to: &Path) -> io::Result<()> {
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let copy = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            fs::create_dir(&copy)?;
            copy_contents(&entry.path(), &copy)?;
        } else {
            fs::copy(entry.path(), copy)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn run_id_starts_with_utc_timestamp() {
        let time_of = |unix_ms| run_id(unix_ms, 1)[..15].to_owned();
        assert_eq!(time_of(0), "19700101-000000");
        assert_eq!(time_of(1_795_230_886_000), "20261121-031446");
        assert_ne!(run_id(0, 1), run_id(0, 2));
    }

    #[test]
    fn latest_follows_most_recent_run_with_or_without_links() {
        let no_links: fn(&Path, &Path) -> io::Result<()> = |_, _| Err(io::ErrorKind::Unsupported.into());
        for link in [link_directory, no_links] {
            let runs = tempfile::tempdir().unwrap();
            for id in ["a", "b"] {
                fs::create_dir_all(runs.path().join(id).join("run-1")).unwrap();
                fs::write(runs.path().join(id).join("run-1/report.txt"), id).unwrap();
                replace_latest(runs.path(), id, link).unwrap();
                assert_eq!(fs::read_to_string(runs.path().join("latest/run-1/report.txt")).unwrap(), id);
            }
            assert!(runs.path().join("a/run-1/report.txt").exists());
            assert_eq!(fs::read_dir(runs.path()).unwrap().count(), 3, "no temporary link should remain");
        }
    }

    #[test]
    fn users_own_latest_directory_is_kept() {
        let runs = tempfile::tempdir().unwrap();
        for name in ["a", "latest"] {
            fs::create_dir(runs.path().join(name)).unwrap();
            fs::write(runs.path().join(name).join("report.txt"), name).unwrap();
        }
        assert!(replace_latest(runs.path(), "a", link_directory).is_err());
        assert_eq!(fs::read_to_string(runs.path().join("latest/report.txt")).unwrap(), "latest");
    }

    #[test]
    fn copied_run_in_place_of_the_link_is_moved_aside() {
        let runs = tempfile::tempdir().unwrap();
        let report = |name: &str| runs.path().join(name).join("report.html");
        for name in ["a", "b", "latest"] {
            fs::create_dir(runs.path().join(name)).unwrap();
            fs::write(report(name), name).unwrap();
        }
        for id in ["a", "b"] {
            replace_latest(runs.path(), id, link_directory).unwrap();
            assert_eq!(fs::read_to_string(report("latest")).unwrap(), id);
        }
        assert_eq!(fs::read_to_string(report("before-a")).unwrap(), "latest");
        assert!(!report("before-b").exists(), "a link should be replaced");
    }
}
