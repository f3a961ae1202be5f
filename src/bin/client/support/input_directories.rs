//! Finds the images in directories, and reports what was skipped.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use image_cloud_client::sharing::output_file::default_sealed_name;
use serde_json::json;

use crate::support::exit_codes::{CliExitCode, CommandError};
use crate::support::input_files::{is_original, is_sealed};
use crate::support::report::{Report, Reporter, warn};

/// The number of skipped files that a warning names.
const MAX_LISTED_FILES: usize = 5;

/// The flag of commands that take directories of originals.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct RecursiveArgument {
    /// Also include the images in subdirectories
    #[arg(short, long)]
    pub recursive: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum SkipReason {
    Directory,
    Unsupported,
    Encrypted,
}

impl SkipReason {
    /// Returns the `reason` field of the JSON output, and the explanation.
    const fn describe(self) -> (&'static str, &'static str) {
        match self {
            SkipReason::Directory => ("directory", "subdirectory; hint: pass --recursive to include subdirectories"),
            SkipReason::Unsupported => ("unsupported", "not a readable image (videos are not supported)"),
            SkipReason::Encrypted => ("encrypted", "already encrypted; hint: specify encrypted files by name"),
        }
    }
}

#[derive(Default)]
struct DirectoryScan {
    originals: Vec<PathBuf>,
    sealed: Vec<PathBuf>,
    skipped: BTreeMap<SkipReason, Vec<PathBuf>>,
}

impl DirectoryScan {
    /// Hidden files are ignored. Symbolic links to directories are not followed, because they can form a cycle.
    fn scan(&mut self, directory: &Path, is_recursive: bool) -> Result<(), CommandError> {
        let paths = directory.read_dir().and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
        let mut paths: Vec<PathBuf> = paths.map_err(|error| {
            CommandError::from_io(format!("cannot read {}", directory.display()), &error, "check its permissions")
        })?;
        paths.retain(|path| !path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b".")));
        paths.sort();
        for path in paths {
            match path.is_dir() {
                true if !is_recursive => self.skipped.entry(SkipReason::Directory).or_default().push(path),
                true if !path.is_symlink() => self.scan(&path, true)?,
                false if is_original(&path) => self.originals.push(path),
                false if is_sealed(&path) => self.sealed.push(path),
                _ => self.skipped.entry(SkipReason::Unsupported).or_default().push(path),
            }
        }
        Ok(())
    }

    /// Takes the originals or, if there are none, the sealed images.
    fn take_images(&mut self) -> Vec<PathBuf> {
        let (originals, sealed) = (std::mem::take(&mut self.originals), std::mem::take(&mut self.sealed));
        if originals.is_empty() {
            return sealed;
        }
        // The sealed copies of these originals are not worth mentioning. They may have a numeric suffix.
        let without_extension = |path: &Path| path.with_extension("").to_string_lossy().into_owned();
        let copies: BTreeSet<String> =
            originals.iter().map(|path| without_extension(&path.with_file_name(default_sealed_name(path)))).collect();
        for path in sealed {
            let name = without_extension(&path);
            if !copies.contains(&name) && name.rsplit_once('-').is_none_or(|(name, _)| !copies.contains(name)) {
                self.skipped.entry(SkipReason::Encrypted).or_default().push(path);
            }
        }
        originals
    }

    fn report_skipped(&self, reporter: Reporter) -> Result<(), CommandError> {
        for (reason, paths) in &self.skipped {
            let (code, explanation) = reason.describe();
            for path in paths {
                reporter.print(&Report::new("skipped", json!({ "input": path.to_string_lossy(), "reason": code })))?;
            }
            let names =
                paths.iter().take(MAX_LISTED_FILES).map(|path| path.to_string_lossy().replace(char::is_control, "?"));
            let more = paths.len().saturating_sub(MAX_LISTED_FILES);
            let more = if more > 0 { format!(" and {more} more") } else { String::new() };
            warn(format!("skipped {}{more}: {explanation}", names.collect::<Vec<_>>().join(", ")));
        }
        Ok(())
    }
}

impl RecursiveArgument {
    /// Replaces each directory with its unsealed images or, if it has none, its sealed ones.
    pub fn find_images(self, paths: &[PathBuf], reporter: Reporter) -> Result<Vec<PathBuf>, CommandError> {
        let (mut images, mut scan) = (Vec::new(), DirectoryScan::default());
        for path in paths {
            if !path.is_dir() {
                images.push(path.clone());
                continue;
            }
            scan.scan(path, self.recursive)?;
            let found = scan.take_images();
            if found.is_empty() {
                scan.report_skipped(reporter)?;
                let message = format!("no images found in directory {}", path.display());
                return Err(CommandError::new(CliExitCode::Usage, message));
            }
            images.extend(found);
        }
        let named: BTreeSet<&PathBuf> = paths.iter().collect();
        scan.skipped.retain(|_, skipped| {
            skipped.retain(|path| !named.contains(path));
            !skipped.is_empty()
        });
        scan.report_skipped(reporter)?;
        Ok(images)
    }
}
