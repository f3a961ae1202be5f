//! The `compare` command: reads two runs, or two sweeps that each repeat one run, and prints their [`Comparison`].
//! With `--out`, it also writes a [`page`] and its charts.

mod page;
mod sides;

use std::fs;
use std::path::Path;

use anyhow::{Result, anyhow};
use image_cloud_base::cli::{ShellSyntax, print_error};
use image_cloud_base::output::print_result;
use image_cloud_base::time::unix_millis;

use self::page::PAGE_FILE;
use crate::compare_runs::{CompareArguments, Comparison};
use crate::record::earlier_run;
use crate::run::setup::SetupError;

/// Returns the exit code.
pub fn run(arguments: &CompareArguments) -> Result<u8> {
    let paths = [arguments.before.as_path(), arguments.after.as_path()];
    let sides = match sides::read(paths) {
        Ok(sides) => sides,
        Err(error) => {
            print_error(&error);
            return Ok(error.exit_code());
        }
    };
    let comparison = Comparison::of(sides.each_ref());
    let mut text = comparison.to_text();
    if let Some(out) = &arguments.out {
        let [before, after] = paths.map(quote);
        let command = format!("demo compare {before} {after}");
        write_files(out, &page::render_files(&comparison, sides, command, unix_millis()))?;
        text += &format!("\nHTML report: {}\n", out.join(PAGE_FILE).display());
    }
    print_result(&text);
    Ok(0)
}

fn quote(path: &Path) -> String {
    ShellSyntax::NATIVE.quote(&path.to_string_lossy()).into_owned()
}

/// Replaces an earlier comparison, and refuses to overwrite anything else.
fn write_files(out: &Path, files: &[(String, String)]) -> Result<()> {
    let earlier_page = fs::read_to_string(out.join(PAGE_FILE)).unwrap_or_default();
    let earlier_files = page::files_of(&earlier_page);
    let new_names = files.iter().map(|(name, _)| name).filter(|name| !earlier_files.contains(name));
    earlier_run::check_unused(out, new_names.map(String::as_str)).map_err(SetupError::Usage)?;

    for name in &earlier_files {
        // The user may have moved the file. If the directory is read-only, the first write reports that.
        let _ = fs::remove_file(out.join(name));
    }
    let write_error = |error| anyhow!("cannot write to {}: {error}; hint: choose another --out DIR", out.display());
    fs::create_dir_all(out).map_err(write_error)?;
    for (name, content) in files {
        fs::write(out.join(name), content).map_err(write_error)?;
    }
    Ok(())
}
