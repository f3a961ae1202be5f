//! Builds the `client` command with which a user reaches the demo's own nodes from another terminal.

use std::env::consts::EXE_SUFFIX;
use std::path::Path;

use image_cloud_base::cli::ShellSyntax;

/// Returns the command that shows the status of the cluster in `config`. That file also leads to the admin token.
pub fn status_command(config: &Path) -> String {
    let demo = std::env::current_exe().unwrap_or_default();
    let is_under_cargo = std::env::var_os("CARGO_PKG_NAME").is_some_and(|package| package == "image-cloud");
    let client = if is_under_cargo { through_cargo(&demo) } else { installed_beside(&demo) };
    format!("{client} --config {} status", ShellSyntax::NATIVE.quote(&config.to_string_lossy()))
}

/// `cargo run --bin demo` does not build `client`. In the demo's profile, the libraries are compiled already.
fn through_cargo(demo: &Path) -> String {
    let directory_name = demo.parent().and_then(Path::file_name).and_then(|name| name.to_str());
    match directory_name {
        None | Some("debug") => "cargo run --bin client --".to_owned(),
        Some("release") => "cargo run --release --bin client --".to_owned(),
        Some(profile) => format!("cargo run --profile {profile} --bin client --"),
    }
}

/// Prefers a full path, because the other terminal may have another `PATH`.
fn installed_beside(demo: &Path) -> String {
    let client = demo.with_file_name(format!("client{EXE_SUFFIX}"));
    if client.is_file() { ShellSyntax::NATIVE.quote_program(&client.to_string_lossy()) } else { "client".to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cargo_builds_the_client_in_the_profile_of_the_demo() {
        for (directory, option) in [("debug", ""), ("release", "--release "), ("dist", "--profile dist ")] {
            let demo = Path::new("target").join(directory).join("demo");
            assert_eq!(through_cargo(&demo), format!("cargo run {option}--bin client --"));
        }
    }
}
