//! The run directory: naming, report files and the `runs/latest` link.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Result, anyhow};
use image_cloud_base::platform::fs::{link_directory, remove_dir_all};

use super::request_csv::{self, RequestCsv};
use super::settings::InputImageStats;

/// Default parent of run directories.
const RUNS_DIR: &str = "runs";
/// Marks `runs/latest` as a copy of a run, which the next run may delete.
const COPY_MARKER_FILE: &str = ".copy";
const SECONDS_PER_DAY: u64 = 86_400;

/// The files written after the load for every report, complete or partial, in the order the report lists them.
pub const REPORT_FILES: [&str; 7] =
    ["report.html", "report.txt", "report.json", "run.svg", "latency.hgrm", "run.hlog", "events.jsonl"];

/// Like `run.hlog`, with further histograms that are tagged by operation and node. They need a separate file, because
/// some tools ignore the tags and would add all histograms up.
pub(crate) const TAGGED_LOG_FILE: &str = "tagged.hlog";

/// Returns a run ID: the UTC start time plus four hex digits that distinguish runs started in the same second.
pub fn run_id(unix_ms: u64, pid: u32) -> String {
    let digest = blake3::hash(format!("{unix_ms} {pid}").as_bytes()).to_hex();
    let unix_seconds = unix_ms / 1000;
    let (year, month, day) = civil_from_days(unix_seconds / SECONDS_PER_DAY);
    let second_of_day = unix_seconds % SECONDS_PER_DAY;
    let hour = second_of_day / 3600;
    let minute = second_of_day / 60 % 60;
    let second = second_of_day % 60;
    format!("{year:04}{month:02}{day:02}-{hour:02}{minute:02}{second:02}-{}", &digest[..4])
}

/// Creates the run directory: the one the user specified, or a new one under `runs/`.
///
/// # Errors
/// Fails if the directory cannot be created.
pub fn create(requested: Option<&Path>, run_id: &str) -> Result<PathBuf> {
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
pub fn update_latest_link(run_id: &str) {
    if let Err(error) = replace_latest(Path::new(RUNS_DIR), run_id, link_directory) {
        log::warn!("cannot update {RUNS_DIR}/latest: {error}");
    }
}

/// Links `latest` to a run, or copies the run on a file system without links, such as exFAT.
fn replace_latest(runs: &Path, run_id: &str, link: fn(&Path, &Path) -> io::Result<()>) -> io::Result<()> {
    let latest = runs.join("latest");
    if latest.join(COPY_MARKER_FILE).exists() {
        remove_dir_all(&latest)?;
    }
    if let Err(link_error) = link(Path::new(run_id), &latest) {
        // This fails if `latest` is the user's own directory, which must not be overwritten.
        fs::create_dir(&latest).map_err(|_| link_error)?;
        File::create(latest.join(COPY_MARKER_FILE))?;
        copy_contents(&runs.join(run_id), &latest)?;
    }
    Ok(())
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

/// Converts days since the Unix epoch to a Gregorian year, month and day, using the algorithm from Howard Hinnant's
/// "chrono-compatible low-level date algorithms".
///
/// The calendar repeats every 400 years, which is called an era. The algorithm starts each year on March 1, so that a
/// leap day is the last day of its year.
fn civil_from_days(days: u64) -> (u64, u64, u64) {
    /// The days from 0000-03-01 to 1970-01-01.
    const DAYS_BEFORE_EPOCH: u64 = 719_468;
    const DAYS_PER_ERA: u64 = 146_097;
    const DAYS_PER_CENTURY: u64 = 36_524;
    /// From March on, the lengths of the months repeat: 31, 30, 31, 30, 31.
    const DAYS_PER_FIVE_MONTHS: u64 = 153;

    let days_since_year_zero = days + DAYS_BEFORE_EPOCH;
    let era = days_since_year_zero / DAYS_PER_ERA;
    let day_of_era = days_since_year_zero % DAYS_PER_ERA;

    // Every fourth year has a leap day. The last year of a century has none, unless it also ends the era.
    let leap_days = day_of_era / (4 * 365) - day_of_era / DAYS_PER_CENTURY + day_of_era / (DAYS_PER_ERA - 1);
    let year_of_era = (day_of_era - leap_days) / 365;
    let days_before_year = 365 * year_of_era + year_of_era / 4 - year_of_era / 100;
    let day_of_year = day_of_era - days_before_year;

    // Adding 2 makes the divisions round to the actual month boundaries.
    let months_since_march = (5 * day_of_year + 2) / DAYS_PER_FIVE_MONTHS;
    let days_before_month = (DAYS_PER_FIVE_MONTHS * months_since_march + 2) / 5;
    let day = day_of_year - days_before_month + 1;

    let year = era * 400 + year_of_era;
    let month = months_since_march + 3;
    // Months 13 and 14 are January and February of the next calendar year.
    if month > 12 { (year + 1, month - 12, day) } else { (year, month, day) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn run_id_starts_with_utc_timestamp() {
        let time_of = |unix_ms| run_id(unix_ms, 1)[..15].to_owned();
        assert_eq!(time_of(0), "19700101-000000");
        assert_eq!(time_of(951_782_399_000), "20000228-235959");
        assert_eq!(time_of(951_782_400_000), "20000229-000000");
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
}
