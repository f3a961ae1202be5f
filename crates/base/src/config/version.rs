//! `--version`, which tells two builds of one release apart.

use std::fs::File;
use std::io;

use clap::Command;

/// Adds the build to the version of the command line. It does so only if the version is asked for, because it must hash the whole program.
pub fn with_build(command: Command) -> Command {
    let is_asked = std::env::args_os().any(|argument| argument == "--version" || argument == "-V");
    match is_asked.then(build) {
        Some(Ok(build)) => command.version(format!("{} (build {build})", env!("CARGO_PKG_VERSION")).leak() as &str),
        _ => command,
    }
}

/// The first digits of the BLAKE3-256 of the program.
fn build() -> io::Result<String> {
    let mut hasher = blake3::Hasher::new();
    io::copy(&mut File::open(std::env::current_exe()?)?, &mut hasher)?;
    Ok(hasher.finalize().to_hex()[..8].to_owned())
}
