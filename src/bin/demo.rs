//! The `demo` binary: starts a cluster, sends it image jobs while injecting failures, verifies every response and
//! prints a report.

fn main() -> std::process::ExitCode {
    image_cloud_base::platform::console::run_main(image_cloud_demo::cli::main)
}
