//! The `demo` binary: starts a cluster, sends it image jobs while injecting failures, verifies every response and
//! prints a report.

#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

fn main() -> std::process::ExitCode {
    image_cloud_base::cli::run_main(image_cloud_demo::cli::main)
}
