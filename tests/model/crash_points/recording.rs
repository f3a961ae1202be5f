//! Records a process's file system operations, using the interposer library in `crates/testkit/src/ld_preload/`.

use std::path::Path;

use testkit::ld_preload;
use testkit::program::Program;
use testkit::wait::full_test_name;

/// The file to which the recorded process writes its progress marks.
pub const MARKS_FILE: &str = "marks";

/// A recorded operation. Paths are relative to the recording root.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FileSystemEvent {
    Create(String),
    CreateDirectory(String),
    Write {
        name: String,
        offset: usize,
        bytes: Vec<u8>,
    },
    Truncate {
        name: String,
        length: usize,
    },
    Sync(String),
    Rename(String, String),
    Remove(String),
    /// A progress mark written by the process.
    Mark(String),
}

/// Runs `test_name` from this test binary in a subprocess and records its file operations under `root`.
pub fn record(test_name: &str, root: &Path, environment: &[(&str, String)]) -> Vec<FileSystemEvent> {
    let recording_path = root.with_extension("recording");
    let output = Program::at(std::env::current_exe().unwrap(), root.parent().unwrap())
        .args([&*full_test_name("model::crash_points", test_name), "--exact", "--nocapture", "--test-threads=1"])
        .preload(&[ld_preload::file_io_library()])
        .env("WATCHED_ROOT", root)
        .env("RECORD_TO", &recording_path)
        .envs(environment.iter().cloned())
        .output();
    let process_output = || testkit::demo::combined_output(&output);
    assert!(output.status.success(), "the recorded process failed:\n{}", process_output());
    let events = parse(&std::fs::read(&recording_path).unwrap());
    assert!(!events.is_empty(), "no events were recorded:\n{}", process_output());
    events
}

fn parse(mut recording: &[u8]) -> Vec<FileSystemEvent> {
    let mut events = Vec::new();
    while !recording.is_empty() {
        let end = recording.iter().position(|byte| *byte == b'\n').unwrap();
        let line = std::str::from_utf8(&recording[..end]).unwrap();
        recording = &recording[end + 1..];
        let fields: Vec<&str> = line.split(' ').collect();
        let name = fields[1].to_owned();
        let numeric_field = |index: usize| fields[index].parse::<usize>().unwrap();
        if fields[0] == "write" {
            let (bytes, rest) = recording.split_at(numeric_field(3));
            recording = rest;
            events.push(if name == MARKS_FILE {
                FileSystemEvent::Mark(std::str::from_utf8(bytes).unwrap().trim_end().to_owned())
            } else {
                FileSystemEvent::Write { name, offset: numeric_field(2), bytes: bytes.to_vec() }
            });
            continue;
        }
        if name == MARKS_FILE {
            continue;
        }
        events.push(match fields[0] {
            "create" => FileSystemEvent::Create(name),
            "mkdir" => FileSystemEvent::CreateDirectory(name),
            "truncate" => FileSystemEvent::Truncate { name, length: numeric_field(2) },
            "sync" => FileSystemEvent::Sync(name),
            "rename" => FileSystemEvent::Rename(name, fields[2].to_owned()),
            "remove" => FileSystemEvent::Remove(name),
            other => panic!("unknown event type: {other}"),
        });
    }
    events
}
