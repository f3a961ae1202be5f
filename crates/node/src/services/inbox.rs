//! The inbox service: view requests and image offers between users.
//!
//! A new item comes with the image's header. The node decrypts the header's *wrap*, the part that is encrypted with the
//! cluster key, so that only items about authentic images reach the log. It then encrypts the image name for the
//! recipient.
//!
//! An image's *terms* are the owner, initial rights and expiry in its wrap. A *read barrier* waits until this node's
//! ledger has caught up with the leader's.

use std::sync::Arc;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use image_cloud_base::identity::{self, HpkeBinding};
use image_cloud_core::ledger::{InboxRecord, Ledger};
use image_cloud_protocol::blobs::OfferBlob;
use image_cloud_protocol::id::UserId;
use image_cloud_protocol::inbox::{
    InboxAction, InboxItem, InboxItemKind, InboxItemState, InboxLedgerCommand, InboxPage, InboxRequest, InboxResponse,
    MAX_INBOX_PAGE_SIZE, NewInboxItem,
};
use image_cloud_protocol::ledger::{FencedRequest, LedgerError};
use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};
use image_cloud_protocol::user::UnixMillis;

use super::blobs::BlobService;
use super::ledger::{LedgerService, to_inbox_response};
use super::sealed_headers::{DecryptedImageHeader, HeaderService};
use super::signature::AuthenticatedUser;

/// Size of a key sealed for a recipient: encapsulated key, ciphertext and tag.
const SEALED_KEY_BYTES: usize = 32 + 32 + 16;

/// Writes and lists the items of the inbox.
pub(crate) struct InboxService {
    ledger: LedgerService,
    headers: HeaderService,
    blobs: Arc<BlobService>,
}

impl InboxService {
    pub fn new(ledger: LedgerService, headers: HeaderService, blobs: Arc<BlobService>) -> InboxService {
        InboxService { ledger, headers, blobs }
    }

    /// Creates or responds to an inbox item.
    ///
    /// # Errors
    /// Fails if the header belongs to another cluster or the ledger rejects the command.
    pub async fn submit(
        &self,
        signer: AuthenticatedUser,
        inbox_request: InboxRequest,
        fence: Option<u64>,
    ) -> Result<InboxResponse, ProblemDetails> {
        let AuthenticatedUser { user, signed, .. } = signer;
        let action = match inbox_request {
            InboxRequest::Request { header, views } => {
                let image_header = self.headers.open_base64(&header).await?;
                let owner = image_header.terms.owner;
                let item = self.new_inbox_item(image_header, owner, InboxItemKind::Request { views }).await?;
                InboxAction::Write(item)
            }
            InboxRequest::Offer { header, to, bytes, hash, blob: offer_blob } => {
                let image_header = self.headers.open_base64(&header).await?;
                if image_header.terms.owner != user {
                    return Err(ProblemDetails::new(ProblemCode::Denied, "only the owner of an image can offer it"));
                }
                let item = self.new_inbox_item(image_header, to, InboxItemKind::Offer { bytes, hash }).await?;
                match offer_blob {
                    // The cluster does not store the image, so the recipient fetches it from the sender.
                    None => InboxAction::Write(item),
                    Some(blob) => {
                        check_sealed_key(&blob)?;
                        self.blobs.check_exists(blob.file).await?;
                        let quota_bytes = self.blobs.limits().max_user_bytes;
                        InboxAction::OfferBlob { item, blob, max_bytes: quota_bytes }
                    }
                }
            }
            InboxRequest::Approve { number, views } => InboxAction::Approve { number, views },
            InboxRequest::Close { number } => InboxAction::Close { number },
            InboxRequest::Fetched { number } => InboxAction::Fetched { number },
            // Publishes the user's *presence*: the addresses at which the user is online.
            InboxRequest::Appear(presence) => InboxAction::Appear(presence),
        };

        let command = InboxLedgerCommand { node: self.ledger.shared().node(), signed, action };
        to_inbox_response(self.ledger.commit_fenced(signer, FencedRequest::Inbox(Box::new(command)), fence).await?)
    }

    /// Builds an inbox item for a registered user, with the image name encrypted for that user.
    async fn new_inbox_item(
        &self,
        DecryptedImageHeader { image, terms, wrap }: DecryptedImageHeader,
        to: UserId,
        kind: InboxItemKind,
    ) -> Result<NewInboxItem, ProblemDetails> {
        if self.ledger.user(to).is_none() {
            // The recipient may have just registered.
            self.ledger.read_barrier().await?;
        }
        let recipient = self
            .ledger
            .user(to)
            .ok_or_else(|| ProblemDetails::new(ProblemCode::NotFound, format!("user {to} not found")))?;
        let cluster = self.ledger.cluster_id()?;
        let purpose = HpkeBinding::Inbox { cluster, image, user: to };
        let Some(encrypted_name) = identity::seal(wrap.name.as_bytes(), &recipient.keys.agreement, &purpose) else {
            return Err(ProblemDetails::new(ProblemCode::Conflict, "cannot encrypt to the recipient's public key"));
        };
        Ok(NewInboxItem { to, image, terms, name: encrypted_name, kind })
    }

    /// Returns up to `limit` of the signer's inbox items with a number greater than `after`.
    ///
    /// # Errors
    /// Fails if the read barrier cannot reach a quorum.
    pub async fn list(&self, signer: AuthenticatedUser, after: u64, limit: usize) -> Result<InboxPage, ProblemDetails> {
        self.ledger.read_barrier().await?;
        let (commit, ledger) = self.ledger.raft().ledger();
        let user = signer.user;
        let now = self.ledger.raft().cluster_time();
        let mut records =
            ledger.inbox().list_after(user, after).filter(|(_, record)| !is_hidden_from(user, &ledger, now, record));
        let page = records.by_ref().take(limit.clamp(1, MAX_INBOX_PAGE_SIZE));
        let items = page.filter_map(|(number, record)| to_inbox_item(user, &ledger, now, number, record)).collect();
        let more = records.next().is_some();
        Ok(InboxPage { commit, items, more })
    }

    /// Rejects the download of an offer that has ended. Its blob includes a preview, which the recipient could
    /// otherwise still see without spending a view.
    pub(crate) async fn check_offer_not_ended(&self, user: UserId, number: u64) -> Result<(), ProblemDetails> {
        let now = self.ledger.raft().cluster_time();
        if self.offer_state(user, number, now) != OfferState::Open {
            // The local state may be missing the offer, or an extension of its image's expiry time.
            self.ledger.read_barrier().await?;
        }
        if self.offer_state(user, number, now) == OfferState::Ended {
            return Err(ProblemDetails::new(ProblemCode::NotFound, LedgerError::NoSuchInboxItem.to_string()));
        }
        Ok(())
    }

    fn offer_state(&self, user: UserId, number: u64, now: UnixMillis) -> OfferState {
        let (_, ledger) = self.ledger.raft().ledger();
        let Some(record) = ledger.inbox().get_for_user(user, number) else { return OfferState::Unknown };
        if is_hidden_from(user, &ledger, now, record) { OfferState::Ended } else { OfferState::Open }
    }
}

/// What the local ledger says about an offer.
#[derive(PartialEq)]
enum OfferState {
    Unknown,
    Open,
    Ended,
}

/// When the item ends. An offer ends no later than its image's current expiry time, which the owner can change.
fn end_time(ledger: &Ledger, record: &InboxRecord) -> UnixMillis {
    let NewInboxItem { image, terms, kind, .. } = &record.item;
    let image_expiry = match kind {
        InboxItemKind::Offer { .. } => ledger.image(*image).map_or(terms.expires, |image_record| image_record.expires),
        InboxItemKind::Request { .. } => None,
    };
    match image_expiry {
        Some(expiry) => expiry.min(record.expires_at()),
        None => record.expires_at(),
    }
}

/// Whether the item is hidden from `user`. The sender still sees an offer that has ended, because its stored image counts
/// toward their quota until they withdraw it.
fn is_hidden_from(user: UserId, ledger: &Ledger, now: UnixMillis, record: &InboxRecord) -> bool {
    let is_sender = record.from == user;
    !is_sender && end_time(ledger, record) <= now
}

/// Rejects a malformed key, which the ledger would otherwise retain for a month.
fn check_sealed_key(blob: &OfferBlob) -> Result<(), ProblemDetails> {
    let is_valid = BASE64_STANDARD.decode(&blob.key).is_ok_and(|key| key.len() == SEALED_KEY_BYTES);
    let detail = "kept.key must be a base64-encoded 32-byte key, encrypted for the recipient";
    if is_valid { Ok(()) } else { Err(ProblemDetails::new(ProblemCode::BadRequest, detail)) }
}

/// Converts a record to the item that `user`, its sender or recipient, is allowed to see.
fn to_inbox_item(
    user: UserId,
    ledger: &Ledger,
    now: UnixMillis,
    number: u64,
    record: &InboxRecord,
) -> Option<InboxItem> {
    let NewInboxItem { to, image, terms, name: encrypted_name, kind } = &record.item;
    let is_offer = matches!(kind, InboxItemKind::Offer { .. });
    // Possessing an image must not reveal its owner, and the recipient of a request is the owner. So a requester sees
    // the recipient only after approval.
    let can_see_recipient = is_offer || user == *to || matches!(record.state, InboxItemState::Approved { .. });
    let until = end_time(ledger, record);
    let views_left = if until <= now {
        0
    } else if let Some(image_record) = ledger.image(*image) {
        image_record.rights.get(to).map_or(0, |right| right.left)
    } else {
        // The ledger has no record of the image yet, so the terms in its header still apply.
        terms.rights.get(to).copied().unwrap_or_default()
    };
    Some(InboxItem {
        number,
        from: ledger.user(record.from)?,
        to: if can_see_recipient { ledger.user(*to) } else { None },
        image: *image,
        at: record.at,
        until,
        kind: *kind,
        state: record.state,
        name: BASE64_STANDARD.encode(encrypted_name),
        left: is_offer.then_some(views_left),
        presence: if is_offer { ledger.inbox().presence(record.from, now).cloned() } else { None },
        blob: ledger.inbox().offer_blobs().offer(number).cloned(),
    })
}
