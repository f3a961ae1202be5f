//! Records a process's file system operations, using the interposer library in `crates/testkit/src/interposer/`.

use std::path::Path;
use std::process::{Command, Stdio};

use testkit::interposer;
use testkit::wait::full_name;

/// The file to which the recorded process writes its progress marks.
pub const MARKS: &str = "marks";

/// A recorded operation. Paths are relative to the recording root.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    Create(String),
    MakeDirectory(String),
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

/// Runs `test` from this test binary in a subprocess and records its file operations under `root`.
pub fn record(test: &str, root: &Path, environment: &[(&str, String)]) -> Vec<Event> {
    let to = root.with_extension("recording");
    let output = Command::new(std::env::current_exe().unwrap())
        .args([&*full_name("model::crash_points", test), "--exact", "--nocapture", "--test-threads=1"])
        .env("LD_PRELOAD", interposer::library())
        .env("WATCHED_ROOT", root)
        .env("RECORD_TO", &to)
        .envs(environment.iter().map(|(name, value)| (name, value)))
        .stdin(Stdio::null())
        .output()
        .unwrap();
    let said = || testkit::demo::told(&output);
    assert!(output.status.success(), "the recorded process failed:\n{}", said());
    let events = parse(&std::fs::read(&to).unwrap());
    assert!(!events.is_empty(), "nothing was recorded:\n{}", said());
    events
}

fn parse(mut recording: &[u8]) -> Vec<Event> {
    let mut events = Vec::new();
    while !recording.is_empty() {
        let end = recording.iter().position(|byte| *byte == b'\n').unwrap();
        let line = std::str::from_utf8(&recording[..end]).unwrap();
        recording = &recording[end + 1..];
        let words: Vec<&str> = line.split(' ').collect();
        let name = words[1].to_owned();
        let number = |place: usize| words[place].parse::<usize>().unwrap();
        if words[0] == "write" {
            let (bytes, rest) = recording.split_at(number(3));
            recording = rest;
            events.push(if name == MARKS {
                Event::Mark(std::str::from_utf8(bytes).unwrap().trim_end().to_owned())
            } else {
                Event::Write { name, offset: number(2), bytes: bytes.to_vec() }
            });
            continue;
        }
        if name == MARKS {
            continue;
        }
        events.push(match words[0] {
            "create" => Event::Create(name),
            "mkdir" => Event::MakeDirectory(name),
            "truncate" => Event::Truncate { name, length: number(2) },
            "sync" => Event::Sync(name),
            "rename" => Event::Rename(name, words[2].to_owned()),
            "remove" => Event::Remove(name),
            other => panic!("{other}"),
        });
    }
    events
}
