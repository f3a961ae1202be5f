//! Runs the `demo` binary in a temporary directory and checks that it cleans up after itself.

use std::ffi::OsStr;
use std::fs;
use std::path::PathBuf;
use std::process::Output;
use std::time::Duration;

use serde_json::Value;
use sysinfo::{Process, ProcessRefreshKind, ProcessesToUpdate, System, UpdateKind};

use crate::config::WORKERS;
use crate::program::Program;
use crate::test_png;
use crate::wait::eventually_within;

/// Timeout for any step, generous enough for a busy machine.
const STEP_TIMEOUT: Duration = Duration::from_secs(120);

pub struct DemoSandbox {
    pub directory: tempfile::TempDir,
}

impl DemoSandbox {
    #[expect(clippy::new_without_default, reason = "the constructor creates files")]
    pub fn new() -> DemoSandbox {
        let directory = tempfile::tempdir().unwrap();
        fs::create_dir(directory.path().join("tmp")).unwrap();
        fs::create_dir(directory.path().join("pictures")).unwrap();
        for seed in [1, 2] {
            fs::write(directory.path().join(format!("pictures/{seed}.png")), test_png(seed)).unwrap();
        }
        DemoSandbox { directory }
    }

    pub fn output_dir(&self) -> PathBuf {
        self.directory.path().join("out")
    }

    /// Returns a demo command whose temporary and working directories are in the sandbox. It uses small images by
    /// default to limit CPU load.
    pub fn demo_command(&self, arguments: &[&str]) -> Program {
        let mut command = self.base_command(&["--seed", "7"]);
        if !arguments.contains(&"--images") {
            command = command.args(["--images", "pictures"]);
        }
        command.args(arguments)
    }

    /// Returns a `demo tour` command that runs in the sandbox.
    pub fn tour_command(&self) -> Program {
        self.base_command(&["tour"])
    }

    pub fn base_command(&self, arguments: &[&str]) -> Program {
        Program::new("demo", &self.directory)
            .args(arguments)
            .arg("--out")
            .arg(self.output_dir())
            .env("CLOUD_WORKERS", WORKERS.to_string())
            .env(if cfg!(windows) { "TMP" } else { "TMPDIR" }, self.directory.path().join("tmp"))
    }

    pub fn report(&self) -> Value {
        serde_json::from_str(&fs::read_to_string(self.output_dir().join("report.json")).unwrap()).unwrap()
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
    pub fn count_node_processes(&self) -> usize {
        let marker = self.directory.path().display().to_string();
        let mut system = System::new();
        let details = ProcessRefreshKind::nothing().without_tasks().with_cmd(UpdateKind::Always);
        system.refresh_processes_specifics(ProcessesToUpdate::All, true, details);
        let command_line = |process: &Process| process.cmd().join(OsStr::new(" ")).to_string_lossy().into_owned();
        let command_lines = system.processes().values().map(command_line);
        command_lines.filter(|line| line.contains("__node") && line.contains(&marker)).count()
    }

    pub fn assert_cleaned_up(&self) {
        wait_for("all nodes exit", || self.count_node_processes() == 0);
        let directory = self.directory.path().join("tmp");
        wait_for("the temporary directory is removed", || fs::read_dir(&directory).unwrap().count() == 0);
    }
}

pub fn wait_for(description: &str, mut condition: impl FnMut() -> bool) {
    eventually_within(STEP_TIMEOUT, description, || condition().then_some(()));
}

pub fn combined_output(output: &Output) -> String {
    format!("{}\n{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr))
}

pub fn report_schema() -> Value {
    serde_json::from_str(include_str!("../../../docs/report.schema.json")).unwrap()
}
