//! Seals (encrypts) an image for its owner and recipients, either on a node or locally.
//!
//! Each image is encrypted with its own data key. The image's header holds that key wrapped, i.e. encrypted so that
//! only the cluster can read it. Local sealing therefore still needs a node to create the header.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use image_cloud_base::config::secrets::random_bytes;
use image_cloud_base::identity::{HpkeBinding, seal};
use image_cloud_base::time::now;
use image_cloud_client::api::{Cluster, NodeRequestError, UserRequestSigner, new_request_id};
use image_cloud_client::jobs::{ImageOwnershipTerms, Job, JobError, JobOutput, JobSpec};
use image_cloud_image::{
    BufferPool, DataKey, ImageError, ImageFileFormat, ImageSizeLimits, SealOptions, SealedImageHeader,
};
use image_cloud_protocol::id::{ClusterId, RequestId, UserId};
use image_cloud_protocol::job::SealedImageEncoding;
use image_cloud_protocol::problem_details::ProblemCode;
use image_cloud_protocol::sharing_api::SealedImageHeaderRequest;
use image_cloud_protocol::user::{BodyHash, UnixMillis};
use zeroize::Zeroizing;

use super::{SharingError, UserSession, blocking};

/// How long to retry while a new user replicates from the leader to a node.
const USER_PROPAGATION_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// The recipients, access terms and output form of a sealed image.
#[derive(Clone, Debug, Default)]
pub struct ShareOptions {
    /// Recipients (by name or ID) and their view quotas.
    pub to: Vec<(String, u64)>,
    /// When the recipients' rights expire.
    pub expires: Option<UnixMillis>,
    /// Whether recipients may return leased views.
    pub leases_returnable: bool,
    /// The output form of the sealed image.
    pub form: SealedImageEncoding,
}

/// Seals an image on a node. Retries for a few seconds if one of the users has not replicated to that node yet.
///
/// # Errors
/// See [`Cluster::run`].
pub async fn seal_on_node(
    cluster: &Cluster,
    owner: &Arc<UserRequestSigner>,
    (name, original): (&str, Bytes),
    options: &ShareOptions,
    id: RequestId,
) -> Result<JobOutput, JobError> {
    let ownership = ImageOwnershipTerms {
        signer: owner.clone(),
        to: options.to.clone(),
        expires: options.expires,
        leases_returnable: options.leases_returnable,
        body: BodyHash::from_body(&original),
    };
    let work = JobSpec::SealOwned(options.form, ownership);
    let start = now();
    loop {
        let job = Job { id, image: original.clone(), name: name.to_owned(), work: work.clone() };
        let result = cluster.run(job).await;
        let should_retry =
            result.as_ref().is_err_and(is_unknown_user) && now().since(start) <= USER_PROPAGATION_TIMEOUT;
        if !should_retry {
            return result;
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// A node reports an unknown recipient as not found, and refuses the signature of an unknown owner.
fn is_unknown_user(error: &JobError) -> bool {
    let NodeRequestError::Refused(problem) = &error.last else { return false };
    matches!(problem.code, ProblemCode::NotFound | ProblemCode::SignatureRefused)
}

impl UserSession {
    /// Seals an image locally, without uploading it. A node only wraps the locally generated data key and returns the
    /// header.
    pub async fn seal_locally(
        &self,
        (name, original): (&str, &Bytes),
        recipients: &BTreeMap<UserId, u64>,
        options: &ShareOptions,
        limits: &ImageSizeLimits,
    ) -> Result<Bytes, SharingError> {
        let (header, data_key) = self.request_header(name, original, recipients, options, limits).await?;
        let seal_options = SealOptions { form: options.form, ..SealOptions::default() };
        let original = original.clone();
        let limits = limits.clone();
        // Use a blocking thread, so that images are sealed in parallel and overlap with uploads.
        let sealed_image = blocking(move || {
            // The pool serves only this image, so it need not keep any buffers.
            let max_pooled_bytes = 0;
            let mut buffers = BufferPool::new(max_pooled_bytes);
            image_cloud_image::seal_with_header(&original, &header, &data_key, &seal_options, &limits, &mut buffers)
        });
        Ok(sealed_image.await?.into())
    }

    /// Generates a data key and requests a header for it from a node. Returns both.
    pub(super) async fn request_header(
        &self,
        name: &str,
        original: &Bytes,
        recipients: &BTreeMap<UserId, u64>,
        options: &ShareOptions,
        limits: &ImageSizeLimits,
    ) -> Result<(SealedImageHeader, DataKey), SharingError> {
        limits.check_original(original.len())?;
        let format = ImageFileFormat::detect(original).ok_or_else(|| ImageError::unrecognized_format(original))?;
        let media_type = format.media_type().to_owned();

        let id = new_request_id();
        let cluster_id = self.about.cluster_id;
        let user = self.signer().user;
        let data_key = Zeroizing::new(random_bytes::<32>()?);
        // Encrypt the data key with the cluster's public key. The context ties the ciphertext to this request.
        let context = HpkeBinding::LocalSeal { cluster: cluster_id, user, id };
        let sealed_key = seal(&data_key[..], &self.about.public_key, &context).ok_or(SharingError::NoClusterKey)?;

        let payload_bytes = original.len() as u64;
        let request = SealedImageHeaderRequest {
            payload_bytes,
            media_type,
            name: image_cloud_image::seal::sanitize_name(name),
            rights: recipients.clone(),
            expires: options.expires,
            leases_returnable: options.leases_returnable,
            data_key: BASE64_STANDARD.encode(sealed_key),
        };
        let response = self.cluster.header(self.signer(), id, &request).await?;
        // Invalid base64 becomes an empty header, which `read_header` rejects.
        let header_bytes = BASE64_STANDARD.decode(response.header).unwrap_or_default();
        let header = read_header(&header_bytes, cluster_id, payload_bytes, limits)?;
        Ok((header, DataKey(*data_key)))
    }
}

/// Parses a header from a node, checking that it matches the cluster and payload size and has no trailing bytes.
fn read_header(
    bytes: &[u8],
    cluster: ClusterId,
    payload_bytes: u64,
    limits: &ImageSizeLimits,
) -> Result<SealedImageHeader, ImageError> {
    let header = SealedImageHeader::read(bytes, limits)?;
    let public = &header.public;
    let is_valid = public.cluster_id == cluster
        && public.payload_bytes == payload_bytes
        && public.header_bytes as usize == bytes.len();
    if is_valid { Ok(header) } else { Err(ImageError::Tampered { part: "header" }) }
}

#[cfg(test)]
mod tests {
    use image_cloud_image::{ClusterKey, ImageAccessTerms, ImageKeyWrap, ImageNonce};

    use super::*;

    #[test]
    fn mismatched_header_is_rejected() {
        let limits = ImageSizeLimits::default();
        let wrap = ImageKeyWrap {
            data_key: DataKey([1; 32]),
            terms: ImageAccessTerms::default(),
            media_type: "image/png".into(),
            name: "a.png".into(),
        };
        let (key, cluster) = (ClusterKey::new([2; 32]), ClusterId([3; 32]));
        let header = SealedImageHeader::create(&wrap, &key, cluster, ImageNonce([4; 32]), 100, &limits).unwrap();
        let bytes = header.as_bytes();
        assert_eq!(read_header(bytes, cluster, 100, &limits), Ok(header.clone()));
        assert!(read_header(bytes, ClusterId([4; 32]), 100, &limits).is_err());
        assert!(read_header(bytes, cluster, 101, &limits).is_err());
        assert!(read_header(&[bytes, b"x"].concat(), cluster, 100, &limits).is_err());
        assert!(read_header(&bytes[..bytes.len() - 1], cluster, 100, &limits).is_err());
    }
}
