//! The client side of the inbox: view requests and image offers. The image name in an item is sealed so that only its
//! recipient can read it.
//!
//! To *seal* is to encrypt. The `SecondKey` is the key of the blob in which the cluster stores an image.

use std::collections::BTreeSet;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use image_cloud_base::identity::{BlobKey, HpkeBinding, open, seal};
use image_cloud_client::SealedImageFile;
use image_cloud_client::api::new_request_id;
use image_cloud_image::seal::sanitize_name;
use image_cloud_protocol::blobs::{BlobRef, OfferBlob};
use image_cloud_protocol::id::{ImageId, UserId};
use image_cloud_protocol::inbox::{FileHash, InboxItem, InboxRequest, InboxResponse};
use image_cloud_protocol::user::User;

use super::{PreviewMetadata, SharingError, UserSession};

/// An inbox item with its image name decrypted.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct DecryptedInboxItem {
    /// The item as the cluster reports it.
    #[serde(flatten)]
    pub item: InboxItem,
    /// The image name, or `None` if it was sealed to another user or to keys that have since been replaced.
    #[serde(rename = "picture")]
    pub image_name: Option<String>,
}

/// A sealed image stored in the cluster as a blob, and the blob's key.
#[derive(Clone)]
pub struct UploadedBlob {
    blob_ref: BlobRef,
    key: BlobKey,
}

/// A blob that is ready for upload. The same file and metadata always yield the same blob.
pub(super) struct PreparedBlob {
    content: Bytes,
    key: BlobKey,
}

impl PreparedBlob {
    /// Returns the blob as uploaded, if it is among `stored`.
    pub fn find_in(&self, stored: &BTreeSet<BlobRef>) -> Option<UploadedBlob> {
        let blob_ref = BlobRef::of(&self.content);
        stored.contains(&blob_ref).then(|| UploadedBlob { blob_ref, key: self.key.clone() })
    }
}

impl UserSession {
    /// Requests views of a sealed image from its owner.
    pub async fn request_views(&self, file: &SealedImageFile, views: u64) -> Result<InboxResponse, SharingError> {
        self.send_inbox_request(&InboxRequest::Request { header: file.header_base64(), views }).await
    }

    /// Uploads a sealed image and its preview metadata as a blob, so that recipients can fetch it while this machine is
    /// offline. Returns `None` if blob storage is disabled or the cluster has not finished upgrading.
    ///
    /// # Errors
    /// Fails if no node responds or the upload is rejected, e.g. because the disks are full.
    pub async fn upload_blob(
        &self,
        file: &SealedImageFile,
        metadata: &PreviewMetadata,
    ) -> Result<Option<UploadedBlob>, SharingError> {
        let cluster_stores_blobs = self.about.stores_images;
        if !cluster_stores_blobs {
            return Ok(None);
        }
        self.upload_prepared(&self.prepare_blob(file, metadata)).await.map(Some)
    }

    pub(super) fn prepare_blob(&self, file: &SealedImageFile, metadata: &PreviewMetadata) -> PreparedBlob {
        let key = BlobKey::derive(self.signer().secret(), &file_hash(file));
        // The blob is the file, encrypted a second time with the blob key, followed by the encrypted metadata.
        let sealed_metadata = metadata.seal(&key);
        // With room for both, the file is copied only once.
        let mut content = Vec::with_capacity(file.bytes.len() + BlobKey::TAG_BYTES as usize + sealed_metadata.len());
        content.extend_from_slice(&file.bytes);
        let mut content = key.seal(content);
        content.extend(sealed_metadata);
        PreparedBlob { content: content.into(), key }
    }

    pub(super) async fn upload_prepared(&self, blob: &PreparedBlob) -> Result<UploadedBlob, SharingError> {
        let blob_ref = self.cluster.upload_blob(self.signer(), blob.content.clone()).await?;
        Ok(UploadedBlob { blob_ref, key: blob.key.clone() })
    }

    /// Offers a sealed image to another user, who fetches it from this machine.
    pub async fn offer(&self, file: &SealedImageFile, recipient: UserId) -> Result<InboxResponse, SharingError> {
        let offer_blob = None;
        self.send_offer(file, recipient, offer_blob).await
    }

    /// Like [`offer`](Self::offer), but the recipient fetches the uploaded blob if there is one.
    pub async fn offer_with_blob(
        &self,
        file: &SealedImageFile,
        recipient: &User,
        blob: Option<&UploadedBlob>,
    ) -> Result<InboxResponse, SharingError> {
        let offer_blob = blob.and_then(|blob| self.seal_blob_key(file.image, blob, recipient));
        self.send_offer(file, recipient.id, offer_blob).await
    }

    /// Returns the blob's reference together with its key, encrypted so that only `recipient` can read the key.
    fn seal_blob_key(&self, image: ImageId, blob: &UploadedBlob, recipient: &User) -> Option<OfferBlob> {
        let context = HpkeBinding::SecondKey { cluster: self.about.cluster_id, image, user: recipient.id };
        // `seal` returns `None` only for an invalid public key, and nodes reject those at registration.
        let sealed = seal(&blob.key.0, &recipient.keys.agreement, &context)?;
        Some(OfferBlob { file: blob.blob_ref, key: BASE64_STANDARD.encode(sealed) })
    }

    async fn send_offer(
        &self,
        file: &SealedImageFile,
        recipient: UserId,
        offer_blob: Option<OfferBlob>,
    ) -> Result<InboxResponse, SharingError> {
        let request = InboxRequest::Offer {
            header: file.header_base64(),
            to: recipient,
            bytes: file.bytes.len() as u64,
            hash: file_hash(file),
            blob: offer_blob,
        };
        self.send_inbox_request(&request).await
    }

    /// Unseals the blob key in an offer. Returns `None` if it was not sealed to any of the user's local keys.
    pub fn unseal_blob_key(&self, image: ImageId, offer_blob: &OfferBlob) -> Option<BlobKey> {
        let context = HpkeBinding::SecondKey { cluster: self.about.cluster_id, image, user: self.signer().user };
        let sealed = BASE64_STANDARD.decode(&offer_blob.key).ok()?;
        let key = self.identity.secrets().find_map(|secret| open(&sealed, secret, &context))?;
        Some(BlobKey(key.try_into().ok()?))
    }

    /// Creates or responds to an inbox item.
    pub async fn send_inbox_request(&self, request: &InboxRequest) -> Result<InboxResponse, SharingError> {
        Ok(self.cluster.send_inbox_request(self.signer(), new_request_id(), request).await?)
    }

    /// Returns all inbox items that the user has sent or received, oldest first.
    pub async fn inbox(&self) -> Result<Vec<DecryptedInboxItem>, SharingError> {
        let items = self.cluster.list_inbox(self.signer()).await?;
        Ok(items.into_iter().map(|item| self.decrypt_item(item)).collect())
    }

    /// Returns the inbox item with the given number.
    ///
    /// # Errors
    /// Returns [`SharingError::NoSuchLetter`] if it does not exist.
    pub async fn inbox_item(&self, number: u64) -> Result<DecryptedInboxItem, SharingError> {
        let item = self.cluster.inbox_item(self.signer(), number).await?;
        let item = item.ok_or(SharingError::NoSuchLetter { number })?;
        Ok(self.decrypt_item(item))
    }

    /// Adds the image name to an item. Only the recipient can decrypt the name in an offer, so the sender looks it up
    /// in the catalog, the local list of the images that they have sealed.
    fn decrypt_item(&self, item: InboxItem) -> DecryptedInboxItem {
        let name_in_catalog = || Some(self.identity.catalog_entry(item.image).ok()??.name);
        let image_name = self.decrypt_name(&item).or_else(name_in_catalog);
        DecryptedInboxItem { item, image_name }
    }

    fn decrypt_name(&self, item: &InboxItem) -> Option<String> {
        let context =
            HpkeBinding::Inbox { cluster: self.about.cluster_id, image: item.image, user: self.signer().user };
        let sealed = BASE64_STANDARD.decode(&item.name).ok()?;
        let plaintext = self.identity.secrets().find_map(|secret| open(&sealed, secret, &context))?;
        let name = String::from_utf8(plaintext).ok()?;
        Some(sanitize_name(&name))
    }
}

fn file_hash(file: &SealedImageFile) -> FileHash {
    FileHash(*blake3::hash(&file.bytes).as_bytes())
}
