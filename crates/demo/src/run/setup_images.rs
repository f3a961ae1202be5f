//! Prepares the images that a run sends: the usable files in `--images`, or else generated ones.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use image_cloud_base::task::spawn_blocking;
use image_cloud_image::ImageSizeLimits;

use super::resolve::RunPlan;
use super::setup_error::SetupError;
use crate::format::format_count;
use crate::load::input_images::{self, InputImage};

/// Loads images from the user's directory, or generates them. Also returns notes that name the skipped files.
pub(super) async fn load_or_generate_images(plan: &RunPlan) -> Result<(Vec<InputImage>, Vec<String>)> {
    let directory = plan.arguments.images.clone();
    let mix = plan.arguments.op;
    let limits = input_limits(plan);
    let seed = plan.seed;
    // Generating the eight images takes about a second of CPU time, so use a blocking thread.
    let task = spawn_blocking(move || {
        let mut skipped_by_reason = BTreeMap::<_, Vec<_>>::new();
        let mut skip = |name, reason| skipped_by_reason.entry(reason).or_default().push(name);
        let images = match directory {
            Some(path) => input_images::load_usable(&path, mix, &limits, &mut skip),
            None => input_images::generate(seed),
        };
        (images, skipped_by_reason)
    });
    let (images, skipped_by_reason) = task.await.context("cannot prepare the images")?;

    let notes: Vec<String> =
        skipped_by_reason.iter().map(|(reason, names)| skipped_files_note(reason, names)).collect();
    match images {
        Ok(images) => Ok((images, notes)),
        Err(error) => {
            let mut message = error.to_string();
            for note in notes {
                message = format!("{message}; hint: {note}");
            }
            Err(SetupError::Usage(message).into())
        }
    }
}

/// Returns the limits for input images. An image must fit both the nodes' configured limits and the default limits,
/// which verification uses.
fn input_limits(plan: &RunPlan) -> ImageSizeLimits {
    /// Converts MiB to bytes.
    const MIB_SHIFT: u32 = 20;

    let mut limits = ImageSizeLimits::default();
    let Some(own) = &plan.own_nodes else { return limits };
    let configured = &own.settings.limits;
    limits.original_bytes = limits.original_bytes.min(configured.original_mib << MIB_SHIFT);
    limits.pixels = limits.pixels.min(configured.megapixels * 1_000_000);
    limits.side = limits.side.min(configured.side);
    limits
}

fn skipped_files_note(reason: &str, names: &[String]) -> String {
    const MAX_NAMES: usize = 10;
    let count = format_count(names.len() as u64, "file");
    let listed = names[..names.len().min(MAX_NAMES)].join(", ");
    let more = if names.len() > MAX_NAMES { ", …" } else { "" };
    format!("skipped {count} in --images ({reason}): {listed}{more}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn note_counts_all_skipped_files_and_names_the_first_ten() {
        let names: Vec<String> = ('a'..='k').map(String::from).collect();
        let note = |count: usize| skipped_files_note("empty", &names[..count]);
        assert_eq!(note(10), "skipped 10 files in --images (empty): a, b, c, d, e, f, g, h, i, j");
        assert_eq!(note(11), "skipped 11 files in --images (empty): a, b, c, d, e, f, g, h, i, j, …");
    }
}
