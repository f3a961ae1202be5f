//! Adds a build ID to `--version`, to distinguish builds of the same release.

use std::fs::File;
use std::io;

use clap::Command;

/// Appends the build ID to the command's version, but only if the version was requested, because computing it hashes
/// the entire binary.
pub fn with_build_id(command: Command) -> Command {
    let is_version_requested = std::env::args_os().any(|argument| argument == "--version" || argument == "-V");
    if !is_version_requested {
        return command;
    }
    let Ok(build_id) = compute_build_id() else { return command };
    let version: &'static str = format!("{} (build {build_id})", env!("CARGO_PKG_VERSION")).leak();
    command.version(version)
}

/// Returns the first hex digits of the binary's BLAKE3-256 hash.
fn compute_build_id() -> io::Result<String> {
    let mut hasher = blake3::Hasher::new();
    let mut binary = File::open(std::env::current_exe()?)?;
    io::copy(&mut binary, &mut hasher)?;
    Ok(hasher.finalize().to_hex()[..8].to_owned())
}
