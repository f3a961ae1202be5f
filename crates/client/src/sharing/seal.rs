//! Locks a picture for its owner and the readers whom the owner names: at a node, or on this machine.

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

/// How long a node may take to learn of a user whom the leader already knows, and the pause between attempts until then.
const LEARNING: Duration = Duration::from_secs(5);
const LEARNING_PAUSE: Duration = Duration::from_millis(50);

/// Who may open a picture besides its owner, and how it is written.
#[derive(Clone, Debug, Default)]
pub struct Sharing {
    /// The readers, by name or id, and how many views each one has.
    pub to: Vec<(String, u64)>,
    /// When the readers' rights end.
    pub expires: Option<Date>,
    /// Whether readers may return leased views.
    pub leases_returnable: bool,
    /// How the locked picture is written.
    pub form: SealForm,
}

/// Has a node lock a picture. If the node does not know one of the users yet, it is asked again for a few seconds.
///
/// # Errors
/// As [`Cluster::run`].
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
    /// Locks a picture on this machine. The picture is not uploaded: a node only wraps the key that is drawn here, and answers with the
    /// header.
    ///
    /// # Errors
    /// [`PeopleError`].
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
        // Runs on a blocking thread, so that several images are encrypted in parallel and while others upload.
        let seal = move || {
            image_cloud_image::seal_under(&picture, &header, &data_key, &options, &limits, &mut Scratch::new(0))
        };
        let sealed = spawn_blocking(seal).await.unwrap_or_else(|error| resume_unwind(error.into_panic()));
        Ok(sealed?.into())
    }

    /// Has a node make the header for a picture that is locked here, and returns it with the key that was drawn.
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

/// Reads the header that the node has made. It must be for this cluster and this picture, with no further bytes behind it.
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
