//! Verifies job output: a label must read back as requested, and a sealed image must unseal to the exact original
//! bytes.

use image_cloud_client::JobSpec;
use image_cloud_image::buffer_pool::process_pool;
use image_cloud_image::unseal::unseal_with;
use image_cloud_image::{ClusterKey, ImageSizeLimits, check_integrity, read_label};

use crate::load::input_images::InputImage;
use crate::load::verification_workers::{ResponseChecker, compare_bytes};

pub(crate) struct ImageChecker {
    /// The cluster key, if known. Without it, a sealed image is checked only for integrity.
    pub cluster_key: Option<ClusterKey>,
    pub limits: ImageSizeLimits,
}

impl ResponseChecker for ImageChecker {
    fn check(&self, work: &JobSpec, image: &InputImage, output: &[u8]) -> Result<(), String> {
        match work {
            JobSpec::Label(expected) | JobSpec::SignedLabel(expected, _) => {
                let actual =
                    read_label(output, &self.limits).map_err(|error| format!("no label in the response: {error}"))?;
                if actual == *expected { Ok(()) } else { Err(format!("label is {actual:?}, expected {expected:?}")) }
            }
            JobSpec::Seal(_) | JobSpec::SealOwned(..) => {
                let Some(key) = &self.cluster_key else {
                    return check_integrity(output, &self.limits).map_err(|error| format!("damaged image: {error}"));
                };
                let unsealed = unseal_with(output, &self.limits, &mut process_pool(), |header| header.open(key))
                    .map_err(|error| format!("cannot decrypt the image: {error}"))?;
                if unsealed.name != image.name {
                    return Err(format!("encrypted image contains \"{}\", expected \"{}\"", unsealed.name, image.name));
                }
                let verdict = compare_bytes(&unsealed.original, &image.bytes);
                process_pool().recycle(unsealed.original);
                verdict
            }
        }
    }
}

#[cfg(test)]
mod tests;
