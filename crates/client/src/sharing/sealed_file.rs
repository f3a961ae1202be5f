//! The client-side representation of a sealed image. Rights requests send only its header.

use std::path::PathBuf;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use image_cloud_base::id::{ImageId, RequestId};
use image_cloud_base::identity::{SealContext, UserSecret, ViewKey, open};
use image_cloud_base::protocol::codec;
use image_cloud_base::protocol::rights::{AuditEntry, ImageAction};
use image_cloud_base::protocol::sharing::{RightsInfoRequest, RightsRequest, RightsResponse};
use image_cloud_image::{DataKey, Header, ImageError, Limits};

use super::audit::ReportedImage;
use crate::api::{ClientError, Cluster, Signer, new_request_id};
use crate::keystore::CatalogEntry;

/// A sealed file, or just its header from the catalog.
#[derive(Clone, Debug)]
pub struct SealedFile {
    /// The file contents. Empty if only the header is available.
    pub bytes: Bytes,
    pub header: Header,
    /// The header hash, which identifies the image in the ledger.
    pub image: ImageId,
    /// The size limits for reading the file.
    pub limits: Limits,
}

impl SealedFile {
    /// Parses the header of a sealed image.
    ///
    /// # Errors
    /// See [`image::header_of`].
    pub fn parse(bytes: Bytes, limits: Limits) -> Result<SealedFile, ImageError> {
        let header = image_cloud_image::read_header(&bytes, &limits)?;
        let image = header.image_id();
        Ok(SealedFile { bytes, header, image, limits })
    }

    /// Builds a header-only value from a catalog entry, which is enough for all rights requests. Returns `None` if the
    /// header does not match the image ID.
    pub fn from_catalog_entry(entry: &CatalogEntry, limits: Limits) -> Option<SealedFile> {
        let header = Header::read(&BASE64_STANDARD.decode(&entry.header).ok()?, &limits).ok()?;
        let image = header.image_id();
        (image == entry.image).then(|| SealedFile { bytes: Bytes::new(), header, image, limits })
    }

    /// Builds the catalog entry for this image from the original file name and the sealed file's path.
    pub fn to_catalog_entry(&self, name: String, file: Option<PathBuf>) -> CatalogEntry {
        CatalogEntry { image: self.image, name, file, header: self.header_base64(), original: None, link: None }
    }

    pub(super) fn header_base64(&self) -> String {
        BASE64_STANDARD.encode(self.header.as_bytes())
    }

    /// Builds a request that applies `action` to the image's rights.
    pub fn request(&self, action: ImageAction) -> RightsRequest {
        RightsRequest { header: self.header_base64(), action }
    }

    /// Builds a query for the rights and the audit entries after number `after`.
    pub fn rights_query(&self, after: u64) -> RightsInfoRequest {
        RightsInfoRequest { header: self.header_base64(), after }
    }

    /// Unseals the view key in a view or lease response. Returns `None` if none of `secrets` matches.
    pub fn unseal_view_key<'a>(
        &self,
        signer: &Signer,
        mut secrets: impl Iterator<Item = &'a UserSecret>,
        id: RequestId,
        response: &RightsResponse,
    ) -> Option<ViewKey> {
        let context = SealContext::Release { cluster: signer.cluster, image: self.image, user: signer.user, id };
        let sealed = BASE64_STANDARD.decode(response.key.as_ref()?).ok()?;
        codec::decode(&secrets.find_map(|secret| open(&sealed, secret, &context))?).ok()
    }

    /// Runs the integrity checks that do not require the key.
    ///
    /// # Errors
    /// See [`image::check_whole`].
    pub fn check(&self) -> Result<(), ImageError> {
        image_cloud_image::check_integrity(&self.bytes, &self.limits)
    }

    /// Unseals the original image.
    ///
    /// # Errors
    /// See [`image::unseal_with`].
    pub fn open(&self, view_key: &ViewKey) -> Result<Vec<u8>, ImageError> {
        image_cloud_image::unseal_with_data_key(&self.bytes, &DataKey(view_key.data_key), &self.limits)
    }
}

impl Cluster {
    /// Fetches an image's rights and full audit chain for [`audit::verify`](super::audit::verify). Returns `None`
    /// unless `signer` is the owner. The chain is paginated and may grow between pages, so rights and terms are taken
    /// from the last page.
    pub async fn audit_report(&self, signer: &Signer, file: &SealedFile) -> Result<Option<ReportedImage>, ClientError> {
        let mut audit: Vec<AuditEntry> = Vec::new();
        loop {
            let after = audit.len() as u64;
            let info = self.query_rights(signer, new_request_id(), &file.rights_query(after)).await?;
            let Some(details) = info.owned else { return Ok(None) };
            let is_last_page = details.audit.is_empty() || after + details.audit.len() as u64 >= details.entries;
            audit.extend(details.audit);
            if is_last_page {
                return Ok(Some(ReportedImage {
                    image: file.image,
                    terms: details.terms,
                    expires: info.expires,
                    rights: details.rights,
                    leases_returnable: details.leases_returnable,
                    audit,
                    entries: details.entries,
                    link: details.link,
                }));
            }
        }
    }
}
