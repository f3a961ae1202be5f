//! A sealed picture on the client's side. Requests about its rights carry only its header, not the picture.

use std::path::PathBuf;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use image_cloud_base::id::{ImageId, RequestId};
use image_cloud_base::identity::{Released, SealedFor, UserSecret, open};
use image_cloud_base::protocol::codec;
use image_cloud_base::protocol::rights::{AuditEntry, ImageAction};
use image_cloud_base::protocol::sharing::{LookRequest, RightsAnswer, RightsRequest};
use image_cloud_image::{DataKey, Header, ImageError, Limits};

use super::audit::ReportedImage;
use crate::api::{ClientError, Cluster, Signer, fresh_id};
use crate::keystore::KeptPicture;

/// A sealed file, or only the header that this machine has kept of one.
#[derive(Clone, Debug)]
pub struct SealedFile {
    /// The file; empty if only its header is here.
    pub bytes: Bytes,
    pub header: Header,
    /// The hash of the header, by which the ledger knows the image.
    pub image: ImageId,
    /// The size limits for reading the file.
    pub limits: Limits,
}

impl SealedFile {
    /// Reads the header of a sealed picture.
    ///
    /// # Errors
    /// As [`image::header_of`].
    pub fn of(bytes: Bytes, limits: Limits) -> Result<SealedFile, ImageError> {
        let header = image_cloud_image::header_of(&bytes, &limits)?;
        let image = header.image_id();
        Ok(SealedFile { bytes, header, image, limits })
    }

    /// Restores what was kept of a sealed picture, which is enough for all requests about its rights. Returns none if the header does not
    /// match the image id.
    pub fn of_kept(kept: &KeptPicture, limits: Limits) -> Option<SealedFile> {
        let header = Header::read(&BASE64_STANDARD.decode(&kept.header).ok()?, &limits).ok()?;
        let image = header.image_id();
        (image == kept.image).then(|| SealedFile { bytes: Bytes::new(), header, image, limits })
    }

    /// What the owner's machine keeps of the picture: its header, the original's name, and where the sealed file is.
    pub fn to_keep(&self, name: String, file: Option<PathBuf>) -> KeptPicture {
        KeptPicture { image: self.image, name, file, header: self.coded(), original: None, link: None }
    }

    pub(super) fn coded(&self) -> String {
        BASE64_STANDARD.encode(self.header.as_bytes())
    }

    /// The request for an action on the rights to the picture.
    pub fn request(&self, action: ImageAction) -> RightsRequest {
        RightsRequest { header: self.coded(), action }
    }

    /// The request to read the rights, with the audit entries after number `after`.
    pub fn look(&self, after: u64) -> LookRequest {
        LookRequest { header: self.coded(), after }
    }

    /// Decrypts what the answer to a view or a lease releases to the signer, with one of these keys. Returns none if it is encrypted for
    /// other keys.
    pub fn released<'a>(
        &self,
        signer: &Signer,
        mut secrets: impl Iterator<Item = &'a UserSecret>,
        id: RequestId,
        answer: &RightsAnswer,
    ) -> Option<Released> {
        let purpose = SealedFor::Release { cluster: signer.cluster, image: self.image, user: signer.user, id };
        let sealed = BASE64_STANDARD.decode(answer.key.as_ref()?).ok()?;
        codec::decode(&secrets.find_map(|secret| open(&sealed, secret, &purpose))?).ok()
    }

    /// Checks that the picture can be opened, as far as that is visible without its key.
    ///
    /// # Errors
    /// As [`image::check_whole`].
    pub fn check(&self) -> Result<(), ImageError> {
        image_cloud_image::check_whole(&self.bytes, &self.limits)
    }

    /// Decrypts the original.
    ///
    /// # Errors
    /// As [`image::unseal_with`].
    pub fn open(&self, released: &Released) -> Result<Vec<u8>, ImageError> {
        image_cloud_image::unseal_with(&self.bytes, &DataKey(released.data_key), &self.limits)
    }
}

impl Cluster {
    /// Returns everything that the cluster reports to the owner of an image, to be checked with [`audit::verify`](super::audit::verify);
    /// none for other users. Audit entries come in pages, and more may be added meanwhile. So rights and terms are taken from the last
    /// page.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn told(&self, signer: &Signer, file: &SealedFile) -> Result<Option<ReportedImage>, ClientError> {
        let mut audit: Vec<AuditEntry> = Vec::new();
        loop {
            let after = audit.len() as u64;
            let look = self.look(signer, fresh_id(), &file.look(after)).await?;
            let Some(owned) = look.owned else { return Ok(None) };
            let is_last = owned.audit.is_empty() || after + owned.audit.len() as u64 >= owned.entries;
            audit.extend(owned.audit);
            if is_last {
                return Ok(Some(ReportedImage {
                    image: file.image,
                    terms: owned.terms,
                    expires: look.expires,
                    rights: owned.rights,
                    leases_returnable: owned.leases_returnable,
                    audit,
                    entries: owned.entries,
                    link: owned.link,
                }));
            }
        }
    }
}
