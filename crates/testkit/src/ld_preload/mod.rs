//! Builds the `LD_PRELOAD` libraries that intercept a process's libc calls.

pub mod compiler;

use std::path::PathBuf;
use std::sync::OnceLock;

use crate::binary_paths::artifact;

/// Returns the library that records file operations and injects I/O errors. Built once per test binary.
pub fn file_io_library() -> PathBuf {
    static PATH: OnceLock<PathBuf> = OnceLock::new();
    PATH.get_or_init(|| build("files")).clone()
}

/// Returns the library that skews the wall clock. Built once per test binary.
pub fn clock_skew_library() -> PathBuf {
    static PATH: OnceLock<PathBuf> = OnceLock::new();
    PATH.get_or_init(|| build("clock")).clone()
}

/// Returns the library that drops large outgoing packets. Built once per test binary.
pub fn packet_loss_library() -> PathBuf {
    static PATH: OnceLock<PathBuf> = OnceLock::new();
    PATH.get_or_init(|| build("packets")).clone()
}

/// Returns the library that delays fsync. Built once per test binary.
pub fn slow_sync_library() -> PathBuf {
    static PATH: OnceLock<PathBuf> = OnceLock::new();
    PATH.get_or_init(|| build("slow_sync")).clone()
}

/// Builds and returns the library whose source is `NAME.c` in this directory.
pub fn build(name: &str) -> PathBuf {
    crate::require_linux("LD_PRELOAD");
    // Build under a unique name and then rename, because another test process may have the library loaded.
    // Process IDs are not unique across namespaces.
    let directory = tempfile::tempdir_in(artifact("")).unwrap();
    let (temporary, target) = (directory.path().join(name), artifact(&format!("{name}.so")));
    compiler::build(&format!("ld_preload/{name}.c"), &["-shared", "-fPIC"], &temporary);
    std::fs::rename(temporary, &target).unwrap();
    target
}
