//! Verifies job output: a label must read back as requested, and a sealed image must unseal to the exact original
//! bytes.

use image_cloud_client::Work;
use image_cloud_image::{ClusterKey, Limits, read_label, unseal};

use crate::images::Picture;
use crate::verifier::{Checker, same_bytes};

pub struct ImageChecker {
    /// The cluster key, if known. Required only for verifying sealed images.
    pub cluster_key: Option<ClusterKey>,
    pub limits: Limits,
}

impl Checker for ImageChecker {
    fn check(&self, work: &Work, picture: &Picture, answer: &[u8]) -> Result<(), String> {
        match work {
            Work::Label(wanted) | Work::SignedLabel(wanted, _) => {
                let found =
                    read_label(answer, &self.limits).map_err(|error| format!("no label in the answer: {error}"))?;
                if found == *wanted { Ok(()) } else { Err(format!("the label is {found:?} instead of {wanted:?}")) }
            }
            Work::Seal(_) | Work::SealOwned(..) => {
                let key =
                    self.cluster_key.as_ref().ok_or("a locked picture cannot be opened without the cluster key")?;
                let opened = unseal(answer, key, &self.limits)
                    .map_err(|error| format!("the locked picture does not open: {error}"))?;
                if opened.name != picture.name {
                    return Err(format!(
                        "the locked picture holds \"{}\" instead of \"{}\"",
                        opened.name, picture.name
                    ));
                }
                same_bytes(&opened.original, &picture.bytes)
            }
        }
    }
}
