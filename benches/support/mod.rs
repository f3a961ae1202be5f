//! Helpers for the benchmarks: arguments, closed-loop load, quantiles and process statistics.

#![allow(dead_code, reason = "no benchmark uses every helper")]

use std::str::FromStr;
use std::time::Duration;

use futures::future::join_all;
use image_cloud_base::time::now;

/// One call of a closed-loop client. Times are relative to the start of the run.
pub struct Call<T> {
    pub sent: Duration,
    pub finished: Duration,
    pub result: T,
}

impl<T> Call<T> {
    pub fn latency(&self) -> Duration {
        self.finished - self.sent
    }
}

/// Makes each client start its next call as soon as the last one has finished, until `duration` has passed.
pub async fn run_closed_loop<C, T>(
    clients: impl IntoIterator<Item = C>,
    duration: Duration,
    call: impl AsyncFn(&mut C) -> T,
) -> Vec<Call<T>> {
    let start = now();
    let run_client = async |mut client: C| {
        let mut calls = Vec::new();
        while let sent = now().since(start)
            && sent < duration
        {
            let result = call(&mut client).await;
            calls.push(Call { sent, finished: now().since(start), result });
        }
        calls
    };
    join_all(clients.into_iter().map(run_client)).await.into_iter().flatten().collect()
}

/// Whether `word` is on the command line.
pub fn has_arg(word: &str) -> bool {
    std::env::args().any(|arg| arg == word)
}

/// Parses the value that follows the flag `name` on the command line, or returns `default`.
pub fn arg_or<T: FromStr>(name: &str, default: T) -> T {
    let Some(text) = std::env::args().skip_while(|arg| arg != name).nth(1) else { return default };
    text.parse().unwrap_or_else(|_| panic!("invalid value for {name}: \"{text}\" is not a number"))
}

/// Prints `help` and returns `true` if `--help` or `-h` was passed.
pub fn print_help_if_requested(help: &str) -> bool {
    let is_requested = has_arg("--help") || has_arg("-h");
    if is_requested {
        println!("{help}");
    }
    is_requested
}

/// Returns the nearest-rank quantile of `samples`.
pub fn quantile(samples: &[f64], fraction: f64) -> f64 {
    let mut sorted = samples.to_vec();
    sorted.sort_by(f64::total_cmp);
    sorted[((fraction * sorted.len() as f64).ceil() as usize).clamp(1, sorted.len()) - 1]
}

/// Formats a target and whether it was met.
pub fn format_verdict(target: &str, is_met: impl FnOnce() -> bool) -> String {
    format!("target {target}: {}", if is_met() { "ok" } else { "MISSED" })
}

/// Returns a process's resident memory, in MiB.
pub fn memory_mib(pid: u32) -> f64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap();
    line.trim().trim_end_matches(" kB").parse::<f64>().unwrap() / 1024.0
}

/// Returns a process's total CPU time, in seconds.
pub fn cpu_seconds(pid: u32) -> f64 {
    // Linux reports user and kernel time in hundredths of a second on every architecture.
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
    let after_comm = stat.rsplit_once(')').unwrap().1;
    after_comm.split_whitespace().skip(11).take(2).map(|ticks| ticks.parse::<f64>().unwrap() / 100.0).sum()
}

/// Describes the host in one line. Includes the load average, because background work degrades every result.
pub fn describe_machine() -> String {
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let load = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    format!("{cores} cores, initial load average {}", load.split(' ').next().unwrap_or("unknown"))
}
