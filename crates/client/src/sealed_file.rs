//! A sealed (encrypted) image as the client holds it, and the requests about its rights (who may view it how often).
//! These requests contain only the image's header.

use std::collections::BTreeMap;
use std::path::PathBuf;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use image_cloud_base::identity::{HpkeBinding, UserPrivateKeys, ViewKey, open};
use image_cloud_image::{DataKey, ImageError, ImageSizeLimits, SealedImageHeader};
use image_cloud_protocol::codec;
use image_cloud_protocol::id::{ImageId, RequestId, UserId};
use image_cloud_protocol::rights::{ImageAuditEntry, ImageRightsAction, Link, UnwrappedAccessTerms, ViewBalance};
use image_cloud_protocol::sharing_api::{
    ImageRightsActionRequest, ImageRightsActionResponse, ImageRightsLookupRequest,
};
use image_cloud_protocol::user::UnixMillis;

use crate::api::{ClientError, Cluster, UserRequestSigner, new_request_id};
use crate::keystore::CatalogEntry;

/// A sealed file, or just its header from the catalog (the owner's local list of their images).
#[derive(Clone, Debug)]
pub struct SealedImageFile {
    /// The file contents. Empty if only the header is available.
    pub bytes: Bytes,
    pub header: SealedImageHeader,
    /// The header hash, which identifies the image in the cluster.
    pub image: ImageId,
    /// The size limits for reading the file.
    pub limits: ImageSizeLimits,
}

impl SealedImageFile {
    /// Parses the header of a sealed image.
    ///
    /// # Errors
    /// See [`image_cloud_image::read_header`].
    pub fn parse(bytes: Bytes, limits: ImageSizeLimits) -> Result<SealedImageFile, ImageError> {
        let header = image_cloud_image::read_header(&bytes, &limits)?;
        let image = header.image_id();
        Ok(SealedImageFile { bytes, header, image, limits })
    }

    /// Builds a header-only value from a catalog entry, which is enough for all rights requests. Returns `None` if the
    /// header does not match the image ID.
    pub fn from_catalog_entry(entry: &CatalogEntry, limits: ImageSizeLimits) -> Option<SealedImageFile> {
        let header_bytes = BASE64_STANDARD.decode(&entry.header).ok()?;
        let header = SealedImageHeader::read(&header_bytes, &limits).ok()?;
        let image = header.image_id();
        if image != entry.image {
            return None;
        }
        Some(SealedImageFile { bytes: Bytes::new(), header, image, limits })
    }

    /// Builds the catalog entry for this image from the original file name and the sealed file's path.
    pub fn to_catalog_entry(&self, name: String, file: Option<PathBuf>) -> CatalogEntry {
        CatalogEntry { name, file, header: self.header_base64(), ..CatalogEntry::unknown(self.image) }
    }

    #[doc(hidden)]
    pub fn header_base64(&self) -> String {
        BASE64_STANDARD.encode(self.header.as_bytes())
    }

    /// Builds a request that applies `action` to the image's rights.
    pub fn request(&self, action: ImageRightsAction) -> ImageRightsActionRequest {
        ImageRightsActionRequest { header: self.header_base64(), action }
    }

    /// Builds a query for the rights and the audit entries after number `after`.
    pub fn rights_query(&self, after: u64) -> ImageRightsLookupRequest {
        ImageRightsLookupRequest { header: self.header_base64(), after }
    }

    /// Unseals the image's key from the response to the view or lease request `id`. The cluster has sealed it to the
    /// user, so this returns `None` if none of the user's `secrets` matches.
    pub fn unseal_view_key<'a>(
        &self,
        signer: &UserRequestSigner,
        mut secrets: impl Iterator<Item = &'a UserPrivateKeys>,
        id: RequestId,
        response: &ImageRightsActionResponse,
    ) -> Option<ViewKey> {
        let context = HpkeBinding::Release { cluster: signer.cluster, image: self.image, user: signer.user, id };
        let sealed = BASE64_STANDARD.decode(response.key.as_ref()?).ok()?;
        let encoded_key = secrets.find_map(|secret| open(&sealed, secret, &context))?;
        codec::decode(&encoded_key).ok()
    }

    /// Runs the integrity checks that do not require the key.
    ///
    /// # Errors
    /// See [`image_cloud_image::check_integrity`].
    pub fn check(&self) -> Result<(), ImageError> {
        image_cloud_image::check_integrity(&self.bytes, &self.limits)
    }

    /// Unseals the original image.
    ///
    /// # Errors
    /// See [`image_cloud_image::unseal_with_data_key`].
    pub fn open(&self, view_key: &ViewKey) -> Result<Vec<u8>, ImageError> {
        image_cloud_image::unseal_with_data_key(&self.bytes, &DataKey(view_key.data_key), &self.limits)
    }
}

/// An image's rights and audit chain, as reported by the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImageAuditReport {
    pub image: ImageId,
    /// The rights and terms in the image's wrap.
    pub terms: UnwrappedAccessTerms,
    /// The current expiration time of the rights.
    pub expires: Option<UnixMillis>,
    /// Each user's current balance.
    pub rights: BTreeMap<UserId, ViewBalance>,
    /// Whether leased views can currently be returned.
    pub leases_returnable: bool,
    /// All entries of the chain.
    pub audit: Vec<ImageAuditEntry>,
    /// The reported chain length.
    pub entries: u64,
    /// The reported hash of the last entry.
    pub link: Link,
}

impl Cluster {
    /// Fetches an image's rights and full audit chain for verification. Returns `None`
    /// unless `signer` is the owner. The chain is paginated and may grow between pages, so rights and terms are taken
    /// from the last page.
    pub async fn audit_report(
        &self,
        signer: &UserRequestSigner,
        file: &SealedImageFile,
    ) -> Result<Option<ImageAuditReport>, ClientError> {
        let mut chain: Vec<ImageAuditEntry> = Vec::new();
        loop {
            // Entries are numbered from 1.
            let last_fetched_number = chain.len() as u64;
            let info = self.query_rights(signer, new_request_id(), &file.rights_query(last_fetched_number)).await?;
            let Some(details) = info.owned else { return Ok(None) };
            let page = details.audit;
            let total_entries = details.entries;
            let fetched_entries = last_fetched_number + page.len() as u64;
            let is_last_page = page.is_empty() || fetched_entries >= total_entries;
            chain.extend(page);
            if is_last_page {
                return Ok(Some(ImageAuditReport {
                    image: file.image,
                    terms: details.terms,
                    expires: info.expires,
                    rights: details.rights,
                    leases_returnable: details.leases_returnable,
                    audit: chain,
                    entries: total_entries,
                    // The latest hash in the audit chain.
                    link: details.link,
                }));
            }
        }
    }
}
