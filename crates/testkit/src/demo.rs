//! Runs the `demo` binary in a temporary directory and checks that it cleans up after itself.

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use serde_json::Value;

use crate::picture;
use crate::wait::eventually_within;

/// Timeout for any step, generous enough for a busy machine.
const DEADLINE: Duration = Duration::from_secs(120);

pub struct Place {
    pub directory: tempfile::TempDir,
}

impl Place {
    #[expect(clippy::new_without_default, reason = "it creates files")]
    pub fn new() -> Place {
        let directory = tempfile::tempdir().unwrap();
        fs::create_dir(directory.path().join("tmp")).unwrap();
        fs::create_dir(directory.path().join("pictures")).unwrap();
        for seed in [1, 2] {
            fs::write(directory.path().join(format!("pictures/{seed}.png")), picture(seed)).unwrap();
        }
        Place { directory }
    }

    pub fn out(&self) -> PathBuf {
        self.directory.path().join("out")
    }

    /// Returns a demo command whose temporary and working directories are in the sandbox. It uses small images by
    /// default to limit CPU load.
    pub fn demo(&self, arguments: &[&str]) -> Command {
        let mut command = self.program(&["--seed", "7"]);
        if !arguments.contains(&"--images") {
            command.args(["--images", "pictures"]);
        }
        command.args(arguments);
        command
    }

    /// Returns a `demo tour` command that runs in the sandbox.
    pub fn tour(&self) -> Command {
        self.program(&["tour"])
    }

    pub fn program(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(crate::paths::binary("demo"));
        command
            .args(arguments)
            .arg("--out")
            .arg(self.out())
            .env("TMPDIR", self.directory.path().join("tmp"))
            .env_remove("RUST_LOG")
            .current_dir(self.directory.path())
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        command
    }

    pub fn report(&self) -> Value {
        serde_json::from_str(&fs::read_to_string(self.out().join("report.json")).unwrap()).unwrap()
    }

    /// Returns the secrets of the cluster running in the sandbox.
    pub fn secrets(&self) -> Vec<String> {
        let cluster = fs::read_dir(self.directory.path().join("tmp")).unwrap().next().unwrap().unwrap().path();
        let read = |name| fs::read_to_string(cluster.join("data/cluster").join(name)).unwrap();
        let last_line = |text: String| text.lines().last().unwrap().to_owned();
        let secrets: Vec<String> = ["cluster.key", "admin.token"].map(|name| last_line(read(name))).into();
        assert!(secrets.iter().all(|secret| secret.len() >= 32));
        secrets
    }

    /// Counts the node processes whose command line refers to the sandbox.
    pub fn nodes(&self) -> usize {
        let mark = self.directory.path().display().to_string();
        let processes = fs::read_dir("/proc").unwrap().flatten();
        let lines = processes.filter_map(|entry| fs::read_to_string(entry.path().join("cmdline")).ok());
        lines.filter(|line| line.contains("__node") && line.contains(&mark)).count()
    }

    pub fn assert_nothing_is_left(&self) {
        wait_for("every node ends", || self.nodes() == 0);
        let directory = self.directory.path().join("tmp");
        wait_for("the temporary directory is removed", || fs::read_dir(&directory).unwrap().count() == 0);
    }
}

pub fn wait_for(what: &str, mut condition: impl FnMut() -> bool) {
    eventually_within(DEADLINE, what, || condition().then_some(()));
}

pub fn told(output: &Output) -> String {
    format!("{}\n{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr))
}

pub fn report_schema() -> Value {
    serde_json::from_str(include_str!("../../../docs/report.schema.json")).unwrap()
}
