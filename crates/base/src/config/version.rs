//! Adds a build ID to `--version`, to distinguish builds of the same release.

use std::fs::File;
use std::io;

use clap::Command;

/// Appends the build ID to the command's version, but only if the version was requested, because computing it hashes
/// the entire binary.
pub fn with_build(command: Command) -> Command {
    let is_asked = std::env::args_os().any(|argument| argument == "--version" || argument == "-V");
    match is_asked.then(build) {
        Some(Ok(build)) => command.version(format!("{} (build {build})", env!("CARGO_PKG_VERSION")).leak() as &str),
        _ => command,
    }
}

/// Returns the first hex digits of the binary's BLAKE3-256 hash.
fn build() -> io::Result<String> {
    let mut hasher = blake3::Hasher::new();
    io::copy(&mut File::open(std::env::current_exe()?)?, &mut hasher)?;
    Ok(hasher.finalize().to_hex()[..8].to_owned())
}
