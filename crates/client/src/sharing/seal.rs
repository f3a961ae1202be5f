//! Seals an image for its owner and recipients, either on a node or locally.

use std::collections::BTreeMap;
use std::panic::resume_unwind;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use image_cloud_base::config::secrets::random;
use image_cloud_base::id::{ClusterId, RequestId, UserId};
use image_cloud_base::identity::{SealedFor, seal};
use image_cloud_base::protocol::job::SealForm;
use image_cloud_base::protocol::problem::ProblemCode;
use image_cloud_base::protocol::sharing::HeaderRequest;
use image_cloud_base::protocol::user::{BodyHash, Date};
use image_cloud_base::time::now;
use image_cloud_image::{DataKey, Format, Header, ImageError, Limits, Scratch, SealOptions};
use tokio::task::spawn_blocking;
use zeroize::Zeroizing;

use super::{PeopleError, Person};
use crate::api::{AttemptError, Cluster, Signer, fresh_id};
use crate::jobs::{Answer, Job, Ownership, RequestFailed, Work};

/// How long to retry while a new user replicates from the leader to a node, and the delay between retries.
const LEARNING: Duration = Duration::from_secs(5);
const LEARNING_PAUSE: Duration = Duration::from_millis(50);

/// The recipients, access terms and output form of a sealed image.
#[derive(Clone, Debug, Default)]
pub struct Sharing {
    /// Recipients (by name or ID) and their view quotas.
    pub to: Vec<(String, u64)>,
    /// When the recipients' rights expire.
    pub expires: Option<Date>,
    /// Whether recipients may return leased views.
    pub leases_returnable: bool,
    /// The output form of the sealed image.
    pub form: SealForm,
}

/// Seals an image on a node. Retries for a few seconds if one of the users has not replicated to that node yet.
///
/// # Errors
/// See [`Cluster::run`].
pub async fn lock(
    cluster: &Cluster,
    owner: &Arc<Signer>,
    (name, picture): (&str, Bytes),
    sharing: &Sharing,
    id: RequestId,
) -> Result<Answer, RequestFailed> {
    let ownership = Ownership {
        signer: owner.clone(),
        to: sharing.to.clone(),
        expires: sharing.expires,
        leases_returnable: sharing.leases_returnable,
        body: BodyHash::of(&picture),
    };
    let work = Work::SealOwned(sharing.form, ownership);
    let start = now();
    loop {
        let job = Job { id, image: picture.clone(), name: name.to_owned(), work: work.clone() };
        let failed = match cluster.run(job).await {
            Err(failed) => failed,
            done => return done,
        };
        let is_unknown = matches!(&failed.last, AttemptError::Refused(problem)
            if matches!(problem.code, ProblemCode::NotFound | ProblemCode::SignatureRefused));
        if !is_unknown || now().since(start) > LEARNING {
            return Err(failed);
        }
        tokio::time::sleep(LEARNING_PAUSE).await;
    }
}

impl Person {
    /// Seals an image locally, without uploading it. A node only wraps the locally generated data key and returns the
    /// header.
    pub async fn lock_here(
        &self,
        (name, picture): (&str, &Bytes),
        readers: &BTreeMap<UserId, u64>,
        sharing: &Sharing,
        limits: &Limits,
    ) -> Result<Bytes, PeopleError> {
        let (header, data_key) = self.header_for(name, picture, readers, sharing, limits).await?;
        let options = SealOptions { form: sharing.form, ..SealOptions::default() };
        let (picture, limits) = (picture.clone(), limits.clone());
        // Use a blocking thread, so that images are sealed in parallel and overlap with uploads.
        let seal = move || {
            image_cloud_image::seal_under(&picture, &header, &data_key, &options, &limits, &mut Scratch::new(0))
        };
        let sealed = spawn_blocking(seal).await.unwrap_or_else(|error| resume_unwind(error.into_panic()));
        Ok(sealed?.into())
    }

    /// Generates a data key and requests a header for it from a node. Returns both.
    pub(super) async fn header_for(
        &self,
        name: &str,
        picture: &Bytes,
        readers: &BTreeMap<UserId, u64>,
        sharing: &Sharing,
        limits: &Limits,
    ) -> Result<(Header, DataKey), PeopleError> {
        limits.check_original(picture.len())?;
        let media_type = Format::of(picture).ok_or_else(|| ImageError::no_picture(picture))?.media_type().to_owned();
        let id = fresh_id();
        let (cluster, user) = (self.about.cluster_id, self.signer().user);
        let data_key = Zeroizing::new(random::<32>()?);
        let purpose = SealedFor::LocalSeal { cluster, user, id };
        let sealed = seal(&data_key[..], &self.about.public_key, &purpose).ok_or(PeopleError::NoClusterKey)?;
        let payload_bytes = picture.len() as u64;
        let request = HeaderRequest {
            payload_bytes,
            media_type,
            name: image_cloud_image::seal::file_name(name),
            rights: readers.clone(),
            expires: sharing.expires,
            leases_returnable: sharing.leases_returnable,
            data_key: BASE64_STANDARD.encode(sealed),
        };
        let answer = self.cluster.header(self.signer(), id, &request).await?;
        let header = BASE64_STANDARD.decode(answer.header).unwrap_or_default();
        Ok((read_header(&header, cluster, payload_bytes, limits)?, DataKey(*data_key)))
    }
}

/// Parses a header from a node, checking that it matches the cluster and payload size and has no trailing bytes.
fn read_header(bytes: &[u8], cluster: ClusterId, payload_bytes: u64, limits: &Limits) -> Result<Header, ImageError> {
    let header = Header::read(bytes, limits)?;
    let public = &header.public;
    let fits = public.cluster_id == cluster
        && public.payload_bytes == payload_bytes
        && public.header_bytes as usize == bytes.len();
    if fits { Ok(header) } else { Err(ImageError::Tampered { part: "header" }) }
}

#[cfg(test)]
mod tests {
    use image_cloud_image::{ClusterKey, ImageNonce, Terms, Wrap};

    use super::*;

    #[test]
    fn a_header_of_another_cluster_or_picture_is_not_used() {
        let limits = Limits::default();
        let wrap = Wrap {
            data_key: DataKey([1; 32]),
            terms: Terms::default(),
            media_type: "image/png".into(),
            name: "a.png".into(),
        };
        let (key, here) = (ClusterKey::new([2; 32]), ClusterId([3; 32]));
        let header = Header::create(&wrap, &key, here, ImageNonce([4; 32]), 100, &limits).unwrap();
        let bytes = header.as_bytes();
        assert_eq!(read_header(bytes, here, 100, &limits), Ok(header.clone()));
        assert!(read_header(bytes, ClusterId([4; 32]), 100, &limits).is_err());
        assert!(read_header(bytes, here, 101, &limits).is_err());
        assert!(read_header(&[bytes, b"x"].concat(), here, 100, &limits).is_err());
        assert!(read_header(&bytes[..bytes.len() - 1], here, 100, &limits).is_err());
    }
}
