//! The baseline on a saturated link: a fixed number of curl processes, each of which keeps one connection busy.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread;
use std::time::Duration;

use image_cloud_base::time::now;
use image_cloud_protocol::job::route;
use image_cloud_protocol::time::MonotonicTime;
use testkit::namespaces::{NODES, address};

use crate::support::Call;

pub struct CurlLoops<'a> {
    /// The directory with `ca.pem` and `admin.token`.
    pub credentials: &'a Path,
    pub photo: &'a Path,
    /// The time between the starts of two loops. Loops that start together would all upload and then all download,
    /// which leaves half of the link idle.
    pub stagger: Duration,
    pub duration: Duration,
}

impl CurlLoops<'_> {
    pub fn run(&self, loops: usize) -> Vec<Call<bool>> {
        let start = now();
        thread::scope(|scope| {
            let mut threads = Vec::new();
            for node in NODES.into_iter().cycle().take(loops) {
                threads.push(scope.spawn(move || self.run_loop(node, start)));
                thread::sleep(self.stagger);
            }
            threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
        })
    }

    fn run_loop(&self, node: u16, start: MonotonicTime) -> Vec<Call<bool>> {
        let mut sent = now().since(start);
        let mut curl = self.command(node).spawn().expect("cannot run curl");
        let mut calls = Vec::new();
        for line in BufReader::new(curl.stderr.take().unwrap()).lines() {
            let finished = now().since(start);
            calls.push(Call { sent, finished, result: line.unwrap() == "200 0" });
            if finished >= self.duration {
                break;
            }
            sent = finished;
        }
        curl.kill().unwrap();
        curl.wait().unwrap();
        calls
    }

    /// The command prints each request's HTTP status and error number. It has our client's default deadline.
    fn command(&self, node: u16) -> Command {
        let token = std::fs::read_to_string(self.credentials.join("admin.token")).unwrap();
        let mut command = Command::new("curl");
        command.args(["--disable", "--silent", "--http1.1", "--noproxy", "*", "--max-time", "30"]);
        command.arg("--cacert").arg(self.credentials.join("ca.pem"));
        command.args(["--header", &format!("authorization: Bearer {}", token.trim())]);
        // Otherwise, curl waits for one round trip before each large upload.
        command.args(["--header", "expect:"]);
        command.args(["--data-binary", &format!("@{}", self.photo.display())]);
        command.args(["--write-out", "%{stderr}%{http_code} %{exitcode}\n"]);
        command.arg(format!("https://{}:8001{}?form=compact&name=[1-9999].png", address(node), route::SEAL));
        command.stdout(Stdio::null()).stderr(Stdio::piped());
        command
    }
}
