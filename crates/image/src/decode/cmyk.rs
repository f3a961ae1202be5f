//! Converts the inks of a CMYK JPEG to sRGB. Only the file's ICC profile tells what colors its inks have.

use std::sync::Arc;

use moxcms::{CmsError, ColorProfile, DataColorSpace, Layout, Transform8BitExecutor, TransformOptions};

const CMYK_CHANNELS: usize = 4;
const RGB_CHANNELS: usize = 3;
const BATCH_PIXELS: usize = 4096;

/// A conversion from the inks of one profile to sRGB.
pub(super) struct CmykConverter {
    transform: Arc<Transform8BitExecutor>,
}

impl CmykConverter {
    /// Returns `None` if the profile is malformed or is not for CMYK. Viewers ignore such a profile.
    pub fn new(profile: &[u8]) -> Option<CmykConverter> {
        let profile = ColorProfile::new_from_slice(profile).ok()?;
        if profile.color_space != DataColorSpace::Cmyk {
            return None;
        }
        // The library uses its RGBA layout for any four channels.
        let srgb = ColorProfile::new_srgb();
        let transform = profile.create_transform_8bit(Layout::Rgba, &srgb, Layout::Rgb, TransformOptions::default());
        Some(CmykConverter { transform: transform.ok()? })
    }

    /// Replaces CMYK samples with RGB samples. These are fewer, so they can overwrite the buffer from its start.
    pub fn convert(&self, samples: &mut Vec<u8>) -> Result<(), CmsError> {
        let pixels = samples.len() / CMYK_CHANNELS;
        for start in (0..pixels).step_by(BATCH_PIXELS) {
            let end = pixels.min(start + BATCH_PIXELS);
            // A JPEG stores 255 for no ink, and a profile expects 0.
            let stored = &samples[start * CMYK_CHANNELS..end * CMYK_CHANNELS];
            let inks: Vec<u8> = stored.iter().map(|sample| u8::MAX - sample).collect();
            self.transform.transform(&inks, &mut samples[start * RGB_CHANNELS..end * RGB_CHANNELS])?;
        }
        samples.truncate(pixels * RGB_CHANNELS);
        // The estimate of a job's memory allows for three channels.
        samples.shrink_to_fit();
        Ok(())
    }
}
