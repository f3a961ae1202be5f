//! Builds small C programs and libraries with the C compiler that the project already requires.

use std::path::Path;
use std::process::Command;

/// Builds `target` from `source`, a path relative to this crate's `src`.
pub fn build(source: &str, arguments: &[&str], target: &Path) {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("src").join(source);
    let compiler = std::env::var("CC").unwrap_or_else(|_| "cc".to_owned());
    let status = Command::new(&compiler).args(arguments).args(["-O1", "-o"]).arg(target).arg(&source).status();
    let status = status.unwrap_or_else(|error| panic!("cannot run the C compiler {compiler}: {error}"));
    assert!(status.success(), "{compiler} failed to build {}", source.display());
}
