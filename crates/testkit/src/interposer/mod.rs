//! Builds the `LD_PRELOAD` libraries that stand between a program and the system's calls.

pub mod compiler;

use std::path::PathBuf;
use std::sync::OnceLock;

use crate::paths::artifact;

/// The library that records what a program does to its files, and can let that fail. It is built once per test program.
pub fn library() -> PathBuf {
    static BUILT: OnceLock<PathBuf> = OnceLock::new();
    BUILT.get_or_init(|| build("files")).clone()
}

/// The library that sets a program's wall clock wrong. It is built once per test program.
pub fn clock() -> PathBuf {
    static BUILT: OnceLock<PathBuf> = OnceLock::new();
    BUILT.get_or_init(|| build("clock")).clone()
}

/// The library that loses large packets which a program sends. It is built once per test program.
pub fn packets() -> PathBuf {
    static BUILT: OnceLock<PathBuf> = OnceLock::new();
    BUILT.get_or_init(|| build("packets")).clone()
}

fn build(name: &str) -> PathBuf {
    // Built under a unique name and then renamed, because another test process may have the library loaded.
    let (temporary, target) = (artifact(&format!("{name}.{}", std::process::id())), artifact(&format!("{name}.so")));
    compiler::build(&format!("interposer/{name}.c"), &["-shared", "-fPIC"], &temporary);
    std::fs::rename(temporary, &target).unwrap();
    target
}
