//! Locates the binaries under test. Cargo passes their paths at compile time only to the package that builds them.

use std::path::PathBuf;

/// `target/debug`, or the directory of another profile. Tests and benchmarks run from its `deps` subdirectory.
fn profile_directory() -> PathBuf {
    std::env::current_exe().unwrap().ancestors().nth(2).unwrap().to_owned()
}

/// Returns the path of the `client`, `cloud-node` or `demo` binary.
pub fn binary(name: &str) -> PathBuf {
    let in_profile = || profile_directory().join(name).with_extension(std::env::consts::EXE_EXTENSION);
    std::env::var_os(format!("CARGO_BIN_EXE_{name}")).map_or_else(in_profile, PathBuf::from)
}

/// Returns a path in `target/tmp`, which outlives the test run.
pub fn artifact(name: &str) -> PathBuf {
    let directory = profile_directory().with_file_name("tmp");
    std::fs::create_dir_all(&directory).unwrap();
    directory.join(name)
}
