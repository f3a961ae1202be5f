//! Crash-consistency tests: a power loss never loses an acknowledged write or a vote.
//!
//! The interposer (`crates/testkit/src/ld_preload/`) records a process at the system call boundary: every write, fsync
//! and namespace operation in order, along with the acknowledgments that the process received. Every position in the
//! recording is a crash point. Data synced by that point survives; the rest is lost, truncated, zero-filled or
//! persisted. The resulting directory is reopened and must contain everything that was acknowledged and nothing that
//! was never written. The next process then continues from such a directory, or from that of a killed process, whose
//! unsynced writes are visible but not durable.
//!
//! For a full run, use `CRASH_POINTS=5000 cargo test --profile optimized --test model crash_points -- --nocapture`.
#![expect(clippy::disallowed_methods, reason = "test deadlines use real time")]

mod disk;
mod expected_state;
mod log_workload;
mod node_workload;
mod recording;
mod secrets_workload;

use std::collections::BTreeSet;
use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Instant;

use image_cloud_base::test_effort::quick_or_thorough;
use openraft::storage::{RaftLogStorage, RaftLogStorageExt};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use disk::{FileContentsByPath, SimFileSystem, UnsyncedDataFate, is_all_zeros};
use expected_state::{AllowedRecoveryStates, WorkloadProgressMarker};
use recording::FileSystemEvent;

const ROOT_VAR: &str = "CRASH_POINTS_ROOT";
const SEED_VAR: &str = "CRASH_POINTS_SEED";

const DEFAULT_POINTS: u64 = 400;

/// Number of crash points checked per recording.
const POINTS_PER_RUN: usize = 120;

/// Number of consecutive recordings. Each starts from the state that the previous one left.
const RUNS_PER_ROUND: usize = 3;

/// Number of operations that a recorded process performs.
const OPERATIONS_PER_RUN: usize = 120;

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap()
}

fn env_u64(name: &str, default: u64) -> u64 {
    let parse = |text: String| text.parse().unwrap_or_else(|_| panic!("{name}={text} is not a number"));
    std::env::var(name).map_or(default, parse)
}

/// This and the next two functions are not tests, but entry points for the recorded subprocesses.
#[test]
fn recorded_log_process() {
    let Ok(root) = std::env::var(ROOT_VAR) else { return };
    runtime().block_on(log_workload::run(Path::new(&root), env_u64(SEED_VAR, 0), OPERATIONS_PER_RUN));
}

#[test]
fn recorded_node_process() {
    let Ok(root) = std::env::var(ROOT_VAR) else { return };
    runtime().block_on(node_workload::run(Path::new(&root), env_u64(SEED_VAR, 0), OPERATIONS_PER_RUN));
}

#[test]
fn recorded_secrets_process() {
    let Ok(root) = std::env::var(ROOT_VAR) else { return };
    secrets_workload::run(Path::new(&root));
}

/// The expected contents of a recorded process's directory.
#[derive(Clone)]
enum ExpectedDiskState {
    Log(AllowedRecoveryStates),
    Node(Vec<String>),
    Secrets(Vec<String>),
}

impl ExpectedDiskState {
    fn test_name(&self) -> &'static str {
        match self {
            ExpectedDiskState::Log(_) => "recorded_log_process",
            ExpectedDiskState::Node(_) => "recorded_node_process",
            ExpectedDiskState::Secrets(_) => "recorded_secrets_process",
        }
    }

    fn directories(&self) -> &'static [&'static str] {
        match self {
            ExpectedDiskState::Log(_) => &log_workload::DIRECTORIES,
            ExpectedDiskState::Node(_) => &node_workload::DIRECTORIES,
            ExpectedDiskState::Secrets(_) => &secrets_workload::DIRECTORIES,
        }
    }

    /// Returns the expected state after the process has also written `marks`.
    fn with_marks(&self, marks: &[&String]) -> ExpectedDiskState {
        match self {
            ExpectedDiskState::Log(previous) => {
                let marks: Vec<WorkloadProgressMarker> =
                    marks.iter().map(|mark| serde_json::from_str(mark).unwrap()).collect();
                ExpectedDiskState::Log(AllowedRecoveryStates::from_marks(previous, &marks))
            }
            ExpectedDiskState::Node(previous) => {
                ExpectedDiskState::Node(previous.iter().chain(marks.iter().copied()).cloned().collect())
            }
            ExpectedDiskState::Secrets(previous) => {
                ExpectedDiskState::Secrets(previous.iter().chain(marks.iter().copied()).cloned().collect())
            }
        }
    }

    /// Opens the directory and checks it against this expected state.
    async fn check(&self, root: &Path) -> Result<(), String> {
        match self {
            ExpectedDiskState::Log(possible) => {
                let (_store, _snapshots, log, snapshot) = log_workload::open(root).await?;
                possible.check(&log, snapshot)
            }
            ExpectedDiskState::Node(marks) => node_workload::check(root, marks).await,
            ExpectedDiskState::Secrets(marks) => secrets_workload::check(root, marks),
        }
    }

    /// Verifies that a new process can start from the directory and make progress.
    async fn verify_usable(&self, root: &Path) {
        match self {
            ExpectedDiskState::Log(_) => {
                let (mut store, _, log, _) = log_workload::open(root).await.unwrap();
                let next = log.last().map_or(0, |id| id.1 + 1);
                let term = log.vote.max(log.last().map(|id| id.0)).unwrap_or(0) + 1;
                store.save_vote(&image_cloud_node::raft::types::Vote::new(term, log_workload::member())).await.unwrap();
                store.blocking_append([log_workload::entry((term, next))]).await.unwrap();
                drop(store);
                let (_, _, log, _) = log_workload::open(root).await.unwrap();
                assert_eq!((log.vote, log.last()), (Some(term), Some((term, next))));
            }
            ExpectedDiskState::Node(_) => node_workload::start_leader(root).await.shutdown().await,
            ExpectedDiskState::Secrets(_) => secrets_workload::init_secrets(root).unwrap(),
        }
    }
}

/// A recorded process and the disk state that it started from.
struct RecordedFsTrace {
    initial_disk: SimFileSystem,
    initial_state: ExpectedDiskState,
    events: Vec<FileSystemEvent>,
}

impl RecordedFsTrace {
    fn record(initial_disk: SimFileSystem, initial_state: ExpectedDiskState, seed: u64) -> RecordedFsTrace {
        let temp_dir = tempfile::tempdir().unwrap();
        let root = temp_dir.path().canonicalize().unwrap().join("root");
        disk::write_files(&root, &initial_disk.visible_files(), initial_state.directories());
        let environment = [(ROOT_VAR, root.display().to_string()), (SEED_VAR, seed.to_string())];
        let events = recording::record(initial_state.test_name(), &root, &environment);
        RecordedFsTrace { initial_disk, initial_state, events }
    }

    /// Returns the expected state after the first `event_count` events.
    fn expected_after(&self, event_count: usize) -> ExpectedDiskState {
        let marks = self.events[..event_count].iter().filter_map(|event| match event {
            FileSystemEvent::Mark(mark) => Some(mark),
            _ => None,
        });
        let marks: Vec<&String> = marks.collect();
        self.initial_state.with_marks(&marks)
    }

    /// Returns the disk state after the first `event_count` events.
    fn disk_after(&self, event_count: usize) -> SimFileSystem {
        let mut disk = self.initial_disk.clone();
        self.events[..event_count].iter().for_each(|event| disk.apply(event));
        disk
    }
}

/// Coverage statistics.
#[derive(Default)]
struct CrashCoverageStats {
    points: usize,
    runs: usize,
    syncs: usize,
    modes: Vec<UnsyncedDataFate>,
}

impl fmt::Display for CrashCoverageStats {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let count = |mode: UnsyncedDataFate| self.modes.iter().filter(|other| **other == mode).count();
        write!(
            formatter,
            "{} crash points in {} recorded processes with {} fsyncs: {} fully synced or lost, {} persisted, {} \
             truncated, {} zero-filled, {} with a hole",
            self.points,
            self.runs,
            self.syncs,
            count(UnsyncedDataFate::Lost),
            count(UnsyncedDataFate::Persisted),
            count(UnsyncedDataFate::Truncated),
            count(UnsyncedDataFate::ZeroFilled),
            count(UnsyncedDataFate::Hole)
        )
    }
}

fn write_temp_dir(files: &FileContentsByPath, expected: &ExpectedDiskState) -> (tempfile::TempDir, PathBuf) {
    let temp_dir = tempfile::tempdir().unwrap();
    let root = temp_dir.path().join("root");
    disk::write_files(&root, files, expected.directories());
    (temp_dir, root)
}

/// Checks evenly spaced crash points of one run, and returns an error for the first that fails.
fn check_crash_points(
    run: &RecordedFsTrace,
    points: usize,
    rng: &mut SmallRng,
    stats: &mut CrashCoverageStats,
) -> Result<(), String> {
    const MODES: [UnsyncedDataFate; 8] = [
        UnsyncedDataFate::Lost,
        UnsyncedDataFate::Truncated,
        UnsyncedDataFate::ZeroFilled,
        UnsyncedDataFate::Lost,
        UnsyncedDataFate::Truncated,
        UnsyncedDataFate::ZeroFilled,
        UnsyncedDataFate::Hole,
        UnsyncedDataFate::Persisted,
    ];
    let runtime = runtime();
    stats.runs += 1;
    stats.syncs += run.events.iter().filter(|event| matches!(event, FileSystemEvent::Sync(_))).count();
    let mut checked_files = BTreeSet::new();
    let mut disk = run.initial_disk.clone();
    let mut applied = 0;
    for point in 0..points {
        let event_count = (point + 1) * run.events.len() / points;
        run.events[applied..event_count].iter().for_each(|event| disk.apply(event));
        if event_count > applied {
            checked_files.clear();
        }
        applied = event_count;
        let mode = if disk.is_synced() { UnsyncedDataFate::Lost } else { MODES[point % MODES.len()] };
        let files = disk.after_power_loss(mode, rng);
        // Several crashes after the same event often leave the same files.
        let is_new = checked_files.insert(files.clone());
        let should_restart = point % 20 == 0;
        if !is_new && !should_restart {
            continue;
        }
        let expected = run.expected_after(event_count);
        let (_temp_dir, root) = write_temp_dir(&files, &expected);
        match runtime.block_on(expected.check(&root)) {
            Err(error) => {
                let recent_events = &run.events[event_count.saturating_sub(4)..event_count];
                let recent_events: Vec<String> =
                    recent_events.iter().map(|event| format!("{event:?}").chars().take(200).collect()).collect();
                return Err(format!("after event {event_count}, {mode:?}: {error}\nrecent events: {recent_events:#?}"));
            }
            Ok(()) if should_restart => runtime.block_on(expected.verify_usable(&root)),
            Ok(()) => {}
        }
        stats.points += 1;
        stats.modes.push(mode);
    }
    Ok(())
}

/// For any workload and any crash point, the next process recovers everything that was acknowledged.
#[test]
fn acknowledged_writes_survive_every_crash_point() {
    let target_points = env_u64("CRASH_POINTS", DEFAULT_POINTS) as usize;
    let seed = env_u64("SEED", 1);
    let start = Instant::now();
    let mut rng = SmallRng::seed_from_u64(seed);
    let mut stats = CrashCoverageStats::default();
    for round in 0.. {
        let mut expected = if round % 2 == 0 {
            ExpectedDiskState::Log(AllowedRecoveryStates::initial())
        } else {
            ExpectedDiskState::Node(Vec::new())
        };
        let mut initial_disk = SimFileSystem::default();
        for run_index in 0..RUNS_PER_ROUND {
            if stats.points >= target_points {
                println!("SEED={seed}: {stats}; {:.1?}", start.elapsed());
                return;
            }
            let run_seed = seed * 1_000_000 + round * 1000 + run_index as u64;
            let run = RecordedFsTrace::record(initial_disk, expected, run_seed);
            let points = POINTS_PER_RUN.min(target_points - stats.points);
            if let Err(error) = check_crash_points(&run, points, &mut rng, &mut stats) {
                panic!("SEED={seed}, round {round}: {error}");
            }
            let end = rng.random_range(run.events.len() / 3..=run.events.len());
            (initial_disk, expected) = (run.disk_after(end), run.expected_after(end));
            if rng.random_bool(0.5) {
                initial_disk =
                    SimFileSystem::from_files(&initial_disk.after_power_loss(UnsyncedDataFate::Truncated, &mut rng));
            }
        }
    }
}

/// A key is durable before anything is sealed under it, including on first start, when its directories are new too.
#[test]
fn keys_are_durable_before_use() {
    let seed = env_u64("SEED", 1);
    let mut stats = CrashCoverageStats::default();
    let run = RecordedFsTrace::record(SimFileSystem::default(), ExpectedDiskState::Secrets(Vec::new()), seed);
    let points = 4 * run.events.len();
    let result = check_crash_points(&run, points, &mut SmallRng::seed_from_u64(seed), &mut stats);
    result.unwrap_or_else(|error| panic!("SEED={seed}: {error}"));
    println!("SEED={seed}: {stats}");

    for parent in ["home", "home/data", "home/share"] {
        let should_keep = |event: &&FileSystemEvent| !matches!(event, FileSystemEvent::Sync(name) if name == parent);
        let events = run.events.iter().filter(should_keep).cloned().collect();
        let faulty = RecordedFsTrace {
            initial_disk: SimFileSystem::default(),
            initial_state: run.initial_state.clone(),
            events,
        };
        let result =
            check_crash_points(&faulty, points, &mut SmallRng::seed_from_u64(seed), &mut CrashCoverageStats::default());
        let error = result.expect_err(&format!("omitting the fsyncs of {parent} should be detected"));
        println!("without the fsyncs of {parent}: {}", error.lines().next().unwrap());
    }
}

/// A described predicate over fsyncs (by index and file name) or over events.
type FsyncFilter<'a> = (&'static str, &'a dyn Fn(usize, &str) -> bool);
type FsEventFilter<'a> = (&'static str, &'a dyn Fn(&FileSystemEvent) -> bool);

/// Self-test of the checker: removing fsyncs from a recording makes some crash point fail.
#[test]
fn omitted_fsync_is_detected() {
    let run =
        RecordedFsTrace::record(SimFileSystem::default(), ExpectedDiskState::Log(AllowedRecoveryStates::initial()), 7);
    let is_log = |name: &str| name.ends_with(".wal");
    let cases: [FsyncFilter<'_>; 5] = [
        ("log fsyncs", &|_, name| is_log(name)),
        ("every fifth log fsync", &|sync_index, name| is_log(name) && sync_index % 5 == 0),
        ("snapshot file fsyncs", &|_, name| name == "snapshot/snapshot.new"),
        ("snapshot directory fsyncs", &|_, name| name == "snapshot"),
        ("log directory fsyncs", &|_, name| name == "log"),
    ];
    for (description, is_omitted) in cases {
        let mut sync_index = 0;
        let keep = |event: &&FileSystemEvent| {
            let FileSystemEvent::Sync(name) = event else { return true };
            sync_index += 1;
            !is_omitted(sync_index, name)
        };
        let events = run.events.iter().filter(keep).cloned().collect::<Vec<_>>();
        assert!(events.len() < run.events.len(), "no events matched: {description}");
        let faulty = RecordedFsTrace {
            initial_disk: SimFileSystem::default(),
            initial_state: run.initial_state.clone(),
            events,
        };
        let result =
            check_crash_points(&faulty, 800, &mut SmallRng::seed_from_u64(1), &mut CrashCoverageStats::default());
        let error = result.expect_err(&format!("omitting {description} should be detected"));
        println!("without {description}: {}", error.lines().next().unwrap());
    }
}

/// A killed process leaves unsynced writes, such as a vote, that its successor can read. The successor does not rewrite
/// them, so it must fsync them before relying on them. Otherwise a power loss would roll back state that it has already
/// observed.
#[test]
fn recovery_syncs_inherited_writes_before_use() {
    // A quick run checks only the start of the second process, as densely as a thorough one.
    let divisor: usize = quick_or_thorough(4, 1);
    let points = env_u64("CRASH_POINTS", DEFAULT_POINTS) as usize / 3 / divisor;
    let first =
        RecordedFsTrace::record(SimFileSystem::default(), ExpectedDiskState::Log(AllowedRecoveryStates::initial()), 13);
    // Matches frames that contain an entry. Excludes commit positions (safe to lose), the file header at offset 0, and
    // zero padding.
    let is_entry_write = |event: &FileSystemEvent| match event {
        FileSystemEvent::Write { name, offset, bytes } => {
            name.ends_with(".wal") && *offset > 0 && bytes.len() > 300 && !is_all_zeros(bytes)
        }
        _ => false,
    };
    let is_snapshot_rename = |event: &FileSystemEvent| matches!(event, FileSystemEvent::Rename(..));
    let cases: [FsEventFilter<'_>; 2] = [("the log", &is_entry_write), ("the snapshot", &is_snapshot_rename)];
    for (description, is_unsynced) in cases {
        let killed_after = first.events.iter().rposition(is_unsynced).unwrap() + 1;
        let mut second =
            RecordedFsTrace::record(first.disk_after(killed_after), first.expected_after(killed_after), 14);
        second.events.truncate(second.events.len() / divisor);
        let mut rng = SmallRng::seed_from_u64(1);
        check_crash_points(&second, points, &mut rng, &mut CrashCoverageStats::default()).unwrap();

        let mut has_started = false;
        let should_keep = |event: &&FileSystemEvent| {
            has_started |= matches!(event, FileSystemEvent::Mark(_));
            has_started || !matches!(event, FileSystemEvent::Sync(_))
        };
        // A later fsync of the same file masks the omitted one, so only the first few events can expose the bug.
        let events = second.events.iter().filter(should_keep).take(16).cloned().collect();
        let faulty = RecordedFsTrace { events, ..second };
        let result = check_crash_points(&faulty, 400, &mut rng, &mut CrashCoverageStats::default());
        let error = result.expect_err(&format!("omitting the fsync of {description} should be detected"));
        println!("without the fsync of {description}: {}", error.lines().next().unwrap());
    }
}

/// Corruption in the middle of the log cannot result from a crash, so opening fails with an explicit error and leaves
/// the file unmodified.
#[test]
fn mid_log_corruption_is_rejected_without_modifying_file() {
    let run =
        RecordedFsTrace::record(SimFileSystem::default(), ExpectedDiskState::Log(AllowedRecoveryStates::initial()), 11);
    let expected = run.expected_after(run.events.len());
    let files = run.disk_after(run.events.len()).visible_files();
    // The last nonzero write to each file is its final frame, which is left intact.
    let mut last_frame_offsets: std::collections::BTreeMap<&String, usize> = Default::default();
    for event in &run.events {
        if let FileSystemEvent::Write { name, offset, bytes } = event
            && files.contains_key(name)
            && name.ends_with(".wal")
            && !is_all_zeros(bytes)
        {
            last_frame_offsets.insert(name, *offset);
        }
    }
    let mut rng = SmallRng::seed_from_u64(3);
    let runtime = runtime();
    let mut corruptions = 0;
    for (name, end) in last_frame_offsets.into_iter().filter(|(_, end)| *end > 0) {
        for _ in 0..30 {
            let mut files = files.clone();
            let offset = rng.random_range(0..end);
            let content = files.get_mut(name).unwrap();
            content[offset] ^= rng.random_range(1..=255u8);
            let content = content.clone();
            let (_temp_dir, root) = write_temp_dir(&files, &expected);
            let error = runtime.block_on(log_workload::open(&root)).err();
            let error = error.unwrap_or_else(|| panic!("{name} opened despite corruption at byte {offset}"));
            assert!(std::fs::read(root.join(name)).unwrap() == content, "{name}, byte {offset}: {error}");
            corruptions += 1;
        }
    }
    assert!(corruptions >= 200, "{corruptions}");
}
