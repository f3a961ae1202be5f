//! Locates the binaries under test. Cargo passes their paths at compile time only to the package that builds them.

use std::path::PathBuf;

/// `target/debug`, or the directory of another profile. Tests and benchmarks run from its `deps` subdirectory.
fn profile_directory() -> PathBuf {
    std::env::current_exe().unwrap().ancestors().nth(2).unwrap().to_owned()
}

/// Returns the path of the `client`, `cloud-node` or `demo` binary. `TEST_PROGRAMS` names a directory of binaries to test
/// instead of those that Cargo built.
pub fn binary(name: &str) -> PathBuf {
    let file_name = format!("{name}{}", std::env::consts::EXE_SUFFIX);
    if let Some(directory) = std::env::var_os("TEST_PROGRAMS") {
        return std::path::absolute(directory).unwrap().join(file_name);
    }
    match std::env::var_os(format!("CARGO_BIN_EXE_{name}")) {
        Some(path) => PathBuf::from(path),
        None => profile_directory().join(file_name),
    }
}

/// Returns a path in `target/tmp`, which outlives the test run.
pub fn artifact(name: &str) -> PathBuf {
    let directory = profile_directory().with_file_name("tmp");
    std::fs::create_dir_all(&directory).unwrap();
    directory.join(name)
}
