//! Locates the binaries under test, by the paths that Cargo gives to a running test.

use std::env::consts::EXE_SUFFIX;
use std::path::PathBuf;

/// Cargo sets `CARGO_BIN_EXE_*` at run time since 1.94. Earlier versions, and a test that is run by hand, find the
/// binary in a directory above the test's own.
fn built_binary(name: &str) -> PathBuf {
    if let Some(path) = std::env::var_os(format!("CARGO_BIN_EXE_{name}")) {
        return path.into();
    }
    let test = std::env::current_exe().unwrap();
    let mut paths = test.ancestors().map(|directory| directory.join(format!("{name}{EXE_SUFFIX}")));
    paths.find(|path| path.is_file()).unwrap_or_else(|| panic!("cannot find {name}; hint: set TEST_PROGRAMS"))
}

/// Returns the path of the `client`, `cloud-node` or `demo` binary. `TEST_PROGRAMS` names a directory of binaries to test
/// instead of those that Cargo built.
pub fn binary(name: &str) -> PathBuf {
    match std::env::var_os("TEST_PROGRAMS") {
        Some(directory) => std::path::absolute(directory).unwrap().join(format!("{name}{EXE_SUFFIX}")),
        None => built_binary(name),
    }
}

/// Returns a path in `target/tmp`, which outlives the test run.
pub fn artifact(name: &str) -> PathBuf {
    let directory = built_binary("cloud-node").parent().unwrap().with_file_name("tmp");
    std::fs::create_dir_all(&directory).unwrap();
    directory.join(name)
}
