//! Share links: management by their owners, and access by recipients.
//!
//! The ledger treats a link like a user: the link's ID is a [`UserId`], which holds rights to the link's images. The
//! encrypted images and the link's image list are stored as blobs. Owners refer to their links by number.
//!
//! Like an inbox item, a link has a number and a state. The owner's commands
//! therefore reuse the inbox's result types: `LedgerCommandOutput::Inbox` and [`InboxResponse`].
//!
//! Recipients authenticate with the link's token instead of a signature. An invalid token never creates a log entry.

use std::collections::BTreeMap;
use std::sync::Arc;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use futures::{StreamExt, TryStreamExt, stream};
use image_cloud_core::ledger::{Ledger, ShareLinkRecord};
use image_cloud_protocol::blobs::FileHash;
use image_cloud_protocol::id::{ImageId, UserId};
use image_cloud_protocol::inbox::InboxResponse;
use image_cloud_protocol::ledger::{
    FencedRequest, LedgerCommandOutput, LedgerCommandResult, LedgerError, LedgerRequest,
};
use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};
use image_cloud_protocol::rights::{MAX_VIEWS, ViewBalance};
use image_cloud_protocol::share_links::{
    CreateShareLinkRequest, MAX_IMAGES_PER_EDITABLE_LINK, MAX_IMAGES_PER_LINK, NewShareLink, PutShareLinkRequest,
    ShareLinkAction, ShareLinkCommand, ShareLinkImage, ShareLinkSummary, ShareLinkViewRequest, ShareLinkViewResponse,
    ShareLinkVisitorInfo,
};
use image_cloud_protocol::user::UnixMillis;

use super::blobs::{BlobDownload, BlobService};
use super::ledger::{LedgerService, to_inbox_response, unexpected_output};
use super::sealed_headers::{DecryptedImageHeader, HeaderService};
use super::signature::AuthenticatedUser;

/// Maximum size of a share link's note: its secret and intended recipient, encrypted for the owner's devices.
const MAX_NOTE_BYTES: usize = 1024;

const MAX_CONCURRENT_BLOB_CHECKS: usize = 8;

/// Number of trailing audit entries searched for an image's most recent view.
const AUDIT_SCAN_LIMIT: u64 = 64;

/// Creates, lists and serves share links.
pub(crate) struct ShareLinkService {
    ledger: LedgerService,
    headers: HeaderService,
    blobs: Arc<BlobService>,
}

impl ShareLinkService {
    pub fn new(ledger: LedgerService, headers: HeaderService, blobs: Arc<BlobService>) -> ShareLinkService {
        ShareLinkService { ledger, headers, blobs }
    }

    /// Creates a share link, or adds images to one.
    ///
    /// # Errors
    /// Fails if the signer does not own the images, a blob is missing or the ledger rejects the command.
    pub async fn create(
        &self,
        signer: AuthenticatedUser,
        request: CreateShareLinkRequest,
    ) -> Result<InboxResponse, ProblemDetails> {
        let link = self.validate_link(signer.user, request, MAX_IMAGES_PER_LINK).await?;
        let action = ShareLinkAction::Make { link, max_bytes: self.blobs.limits().max_user_bytes };
        self.submit_link_action(signer, action, None).await
    }

    /// Creates or edits a share link. Fails like [`create`](Self::create).
    pub(crate) async fn put(
        &self,
        signer: AuthenticatedUser,
        PutShareLinkRequest { link, change }: PutShareLinkRequest,
        fence: Option<u64>,
    ) -> Result<InboxResponse, ProblemDetails> {
        if change.removed.len() > MAX_IMAGES_PER_EDITABLE_LINK {
            let detail = format!("cannot remove more than {MAX_IMAGES_PER_EDITABLE_LINK} images from a share link");
            return Err(ProblemDetails::new(ProblemCode::BadRequest, detail));
        }
        let link = self.validate_link(signer.user, link, MAX_IMAGES_PER_EDITABLE_LINK).await?;
        let action = ShareLinkAction::Put { link, change, max_bytes: self.blobs.limits().max_user_bytes };
        self.submit_link_action(signer, action, fence).await
    }

    /// Checks what the ledger cannot: that the images belong to `owner`, and that their blobs exist.
    async fn validate_link(
        &self,
        owner: UserId,
        request: CreateShareLinkRequest,
        max_images: usize,
    ) -> Result<NewShareLink, ProblemDetails> {
        let bad_request = |detail: String| Err(ProblemDetails::new(ProblemCode::BadRequest, detail));
        let CreateShareLinkRequest { id, until, list: image_list, images, views, note } = request;
        // For an existing link, a request needs no new images.
        let is_new_and_empty = if images.is_empty() {
            let ledger = self.catch_up_and_read_ledger().await?;
            ledger.active_link(id).is_none()
        } else {
            false
        };
        if is_new_and_empty || images.len() > max_images {
            return bad_request(format!("a share link must contain 1 to {max_images} images, found {}", images.len()));
        }
        if !(1..=MAX_VIEWS).contains(&views) {
            return bad_request(format!("views must be between 1 and {MAX_VIEWS}, found {views}"));
        }
        let note = match BASE64_STANDARD.decode(note) {
            Ok(note) if note.len() <= MAX_NOTE_BYTES => note,
            _ => return bad_request(format!("note must be base64 and at most {MAX_NOTE_BYTES} bytes")),
        };

        self.blobs.check_exists(image_list).await?;
        let checks = stream::iter(images).map(|ShareLinkImage { file, header }| async move {
            let DecryptedImageHeader { image, terms, .. } = self.headers.open_base64(&header).await?;
            if terms.owner != owner {
                let detail = "only the owner of an image can create a share link for it";
                return Err(ProblemDetails::new(ProblemCode::Denied, detail));
            }
            self.blobs.check_exists(file).await?;
            Ok((file, image, terms))
        });
        let validated = checks.buffered(MAX_CONCURRENT_BLOB_CHECKS).try_collect().await?;
        Ok(NewShareLink { id, until, list: image_list, images: validated, views, note })
    }

    /// Revokes one of the signer's share links.
    ///
    /// # Errors
    /// Fails if the link does not exist.
    pub async fn close(&self, signer: AuthenticatedUser, number: u64) -> Result<InboxResponse, ProblemDetails> {
        self.submit_link_action(signer, ShareLinkAction::Close { number }, None).await
    }

    /// Commits an owner's command. Returns the link's number and state.
    async fn submit_link_action(
        &self,
        signer: AuthenticatedUser,
        action: ShareLinkAction,
        fence: Option<u64>,
    ) -> Result<InboxResponse, ProblemDetails> {
        let command = ShareLinkCommand { node: self.ledger.shared().node(), signed: Some(signer.signed), action };
        to_inbox_response(self.ledger.commit_fenced(signer, FencedRequest::Link(Box::new(command)), fence).await?)
    }

    /// Lists the signer's share links.
    ///
    /// # Errors
    /// Fails if the read barrier cannot reach a quorum.
    pub async fn list(&self, signer: AuthenticatedUser) -> Result<Vec<ShareLinkSummary>, ProblemDetails> {
        self.ledger.read_barrier().await?;
        let (_, ledger) = self.ledger.raft().ledger();
        Ok(ledger.links().owned_by(signer.user).map(|(id, link)| summarize_link(&ledger, id, link)).collect())
    }

    /// Returns the hash of the image list of each of the owner's links, by link number.
    pub(crate) fn link_lists(&self, owner: UserId) -> BTreeMap<u64, FileHash> {
        let (_, ledger) = self.ledger.raft().ledger();
        ledger.links().owned_by(owner).map(|(_, link)| (link.number, link.list.hash)).collect()
    }

    /// Returns the link's images that its recipients may no longer access.
    pub(crate) fn revoked_or_expired_images(&self, link_id: UserId) -> Vec<ImageId> {
        let (_, ledger) = self.ledger.raft().ledger();
        let Some(link) = ledger.active_link(link_id) else { return Vec::new() };
        let images = link.images.keys().copied();
        images.filter(|image| self.link_image_error(&ledger, link_id, *image).is_some()).collect()
    }

    /// Returns an error if the link's right to the image was revoked, or if the image has expired.
    fn link_image_error(&self, ledger: &Ledger, link_id: UserId, image: ImageId) -> Option<LedgerError> {
        if ledger.is_revoked(image, link_id) {
            return Some(LedgerError::RightRevoked);
        }
        let Some(record) = ledger.image(image) else {
            // The ledger deletes the record of a link's image only after the image has expired permanently.
            return Some(LedgerError::Expired);
        };
        let has_expired = record.expires.is_some_and(|expiry| expiry <= self.ledger.raft().cluster_time());
        has_expired.then_some(LedgerError::Expired)
    }

    /// Returns the ledger after a linearizable read. A node that was paused or partitioned may have missed a link's
    /// revocation, and must not serve the link's names and thumbnails.
    async fn catch_up_and_read_ledger(&self) -> Result<Ledger, ProblemDetails> {
        self.ledger.read_barrier().await?;
        let (_, ledger) = self.ledger.raft().ledger();
        Ok(ledger)
    }

    /// Returns the link metadata that a recipient can read without using a view.
    ///
    /// # Errors
    /// Fails if the link is unknown, expired or revoked.
    pub async fn status(&self, link_id: UserId) -> Result<ShareLinkVisitorInfo, ProblemDetails> {
        let ledger = self.catch_up_and_read_ledger().await?;
        let link = ledger.active_link(link_id).ok_or_else(link_not_found)?;
        let mut views_left = BTreeMap::new();
        for (image, right) in link_rights(&ledger, link_id, link) {
            let is_viewable = self.link_image_error(&ledger, link_id, image).is_none();
            let left = if is_viewable { right.left } else { 0 };
            views_left.insert(image, left);
        }
        Ok(ShareLinkVisitorInfo { until: link.until, list: link.list.hash, left: views_left })
    }

    /// Opens one of a share link's blobs.
    ///
    /// # Errors
    /// Fails if the link is invalid or does not reference the blob, or if access to the blob's image was revoked.
    pub(crate) async fn download_blob(
        &self,
        link_id: UserId,
        hash: FileHash,
        offset: u64,
    ) -> Result<BlobDownload, ProblemDetails> {
        let ledger = self.catch_up_and_read_ledger().await?;
        let link = ledger.active_link(link_id).ok_or_else(link_not_found)?;
        // An image's blob contains thumbnails that can be read without spending a view, so access is checked here too.
        for (image, blob) in &link.images {
            if blob.hash == hash
                && let Some(error) = self.link_image_error(&ledger, link_id, *image)
            {
                return Err(ProblemDetails::new(ProblemCode::Denied, error.to_string()));
            }
        }
        let file = link.file(hash).ok_or_else(link_not_found)?;
        self.blobs.open_linked(link_id, file, offset.min(file.bytes)).await
    }

    /// Uses one view of a share link and returns the image's data key. That key alone does not decrypt the stored blob,
    /// which has a second layer of encryption whose key is in the link's image list.
    ///
    /// # Errors
    /// Fails if the link is invalid or has no views left.
    pub async fn record_view(
        &self,
        link_id: UserId,
        view_request: ShareLinkViewRequest,
    ) -> Result<ShareLinkViewResponse, ProblemDetails> {
        let DecryptedImageHeader { image, wrap, .. } = self.headers.open_base64(&view_request.header).await?;

        // The local state may be outdated. Accepting by mistake is harmless, because the write checks the link again.
        // Before rejecting, this node catches up with the leader.
        let has_image =
            |ledger: &Ledger| ledger.active_link(link_id).is_some_and(|link| link.images.contains_key(&image));
        let (_, is_known_locally) = self.ledger.raft().read(has_image);
        if !is_known_locally {
            let ledger = self.catch_up_and_read_ledger().await?;
            if !has_image(&ledger) {
                return Err(link_not_found());
            }
        }

        // The ledger rejects a revoked image even for a repeated request, so this node needs no revocation check.
        let action = ShareLinkAction::View { image };
        let command = ShareLinkCommand { node: self.ledger.shared().node(), signed: None, action };
        let request = LedgerRequest::Link(Box::new(command));
        let response = self.ledger.commit_as(link_id, view_request.id, request).await?;
        let LedgerCommandResult { outcome: Ok(LedgerCommandOutput::Image(outcome)), .. } = response.result else {
            return Err(unexpected_output());
        };
        let views_left = outcome.right.map_or(0, |right| right.left);
        Ok(ShareLinkViewResponse { image, key: BASE64_STANDARD.encode(wrap.data_key.0), left: views_left })
    }
}

fn link_not_found() -> ProblemDetails {
    ProblemDetails::new(ProblemCode::NotFound, LedgerError::NoSuchLink.to_string())
}

/// Returns the link's rights to each of its images.
fn link_rights(ledger: &Ledger, link_id: UserId, link: &ShareLinkRecord) -> BTreeMap<ImageId, ViewBalance> {
    let mut rights = BTreeMap::new();
    for &image in link.images.keys() {
        if let Some(record) = ledger.image(image)
            && let Some(right) = record.rights.get(&link_id)
        {
            rights.insert(image, *right);
        }
    }
    rights
}

fn summarize_link(ledger: &Ledger, link_id: UserId, link: &ShareLinkRecord) -> ShareLinkSummary {
    ShareLinkSummary {
        number: link.number,
        id: link_id,
        at: link.at,
        until: link.until,
        note: BASE64_STANDARD.encode(&link.note),
        images: link_rights(ledger, link_id, link),
        opened: link.images.keys().filter_map(|image| last_view_time(ledger, link_id, *image)).max(),
    }
}

/// Returns when the image was last viewed through the link, if that view is among its recent audit entries.
fn last_view_time(ledger: &Ledger, link_id: UserId, image: ImageId) -> Option<UnixMillis> {
    let entry_count = ledger.image(image)?.entries;
    let recent = ledger.audit(image, entry_count.saturating_sub(AUDIT_SCAN_LIMIT), AUDIT_SCAN_LIMIT as usize);
    recent.into_iter().rev().find(|entry| entry.by == link_id).map(|entry| entry.at)
}
