//! Access control for images. The node verifies a user's request, commits it to the ledger (the replicated state), and
//! encrypts the image's data key for the user. Changes go through the leader, because the log must order them.
//!
//! A *sealed* image is an encrypted one. Its header contains a *wrap*: the image's data key and its *terms* (owner,
//! initial rights and expiry), encrypted with the cluster key. To *open* a header is to decrypt its wrap. A user
//! receives the data key by spending a view, or by taking a *lease*, which reserves views for offline use.
//!
//! The first authorized command for an image copies its terms into a *record* in the ledger. From then on, the record
//! holds the current rights. The image's history is its *audit chain*, a list of entries that are linked by hashes.
//!
//! # Threat model
//!
//! `crates/core/src/ledger/` defends against replayed requests, expired wraps and clock skew. This module covers the
//! remaining attacks:
//!
//! | Attack | Defense |
//! |---|---|
//! | Reusing a signature for another route, body, time or cluster | The signature covers all of them. On non-loopback listeners, it authorizes only user routes, never the key-value store. |
//! | Filling the ledger with headers and grants | A header must open with the cluster key. Each owner's records are limited to 64 MiB, after which only commands that take access away are accepted, within a reserve. |
//! | Flooding with `burn`, `revoke` and lease returns, which a full ledger still accepts | They require an existing image record. A no-op command adds no audit entry, and a user can return views at most 64 times per image. |
//! | Replaying an old signature to create log entries | A signature more than ten minutes from cluster time is rejected before it is proposed. |
//! | Guessing invitations to write to the log or enumerate names | The node checks the invitation before proposing the registration, and `apply` checks the invitation before the name. |
//!
//! Out of scope: a malicious owner or node, anyone who can read the cluster key, and what a user's own machine does
//! with leases and decrypted images. A node could also rewrite an entire audit chain with consistent hashes. Only an
//! owner who recorded an earlier hash can detect that.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use image_cloud_base::identity::{self, ClusterKeyPair, HpkeBinding, ViewKey};
use image_cloud_core::ledger::Ledger;
use image_cloud_image::{
    DataKey, ImageAccessTerms, ImageError, ImageFileFormat, ImageKeyWrap, ImageNonce, KeyRing, SealedImageHeader,
};
use image_cloud_protocol::codec;
use image_cloud_protocol::id::{ClusterId, ImageId, RequestId, UserId};
use image_cloud_protocol::ledger::{
    CommandCaller, FencedRequest, LedgerCommandOutput, LedgerCommandResult, LedgerError, LedgerWriteCommand,
};
use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};
use image_cloud_protocol::rights::{
    ImageRightsAction, ImageRightsCommand, ImageRightsRecord, UnwrappedAccessTerms, check_rights,
};
use image_cloud_protocol::sharing_api::{
    ImageRightsActionResponse, OwnedImage, OwnedImageList, OwnerDetails, RightsInfo, SealedImageHeaderRequest,
    SealedImageHeaderResponse,
};
use image_cloud_protocol::units::format::{format_duration, format_size};
use image_cloud_protocol::user::{UnixMillis, User, UserPublicKeys, resolve_recipient};

use super::blobs::BlobService;
use super::ledger::LedgerService;
use super::signature::{AuthenticatedUser, SignedImageHeader};
use crate::jobs::{WorkerContext, random_bytes};
use crate::raft::AppliedWrite;

const MAX_IMAGES_PER_PAGE: usize = 200;

const MAX_AUDIT_ENTRIES_PER_PAGE: usize = 1000;

/// Maximum lease duration: one year.
const MAX_LEASE_TTL: Duration = Duration::from_secs(365 * 24 * 3600);

/// Manages users and their rights to images. Clones share the same state.
#[derive(Clone)]
pub(crate) struct RightsService {
    pub ledger: LedgerService,
    /// Provides the cluster keys and cluster ID.
    pub worker_context: Arc<WorkerContext>,
    /// The blob service, which stores images for their recipients, and fetches missing cluster keys from peers.
    pub blobs: Arc<BlobService>,
}

/// The decrypted contents of a header from this cluster.
pub(super) struct DecryptedImageHeader {
    pub image: ImageId,
    pub terms: UnwrappedAccessTerms,
    pub wrap: ImageKeyWrap,
}

/// Identifies a user's request to act on an image.
#[derive(Clone, Copy)]
struct ImageAccess {
    image: ImageId,
    owner: UserId,
    user: UserId,
    request_id: RequestId,
}

/// The point in a request at which this node checks that the user may still receive the image's data key.
///
/// The ledger rejects a new request after a revocation. But it answers a duplicate request with the original response,
/// even if the right has been revoked since. The node must then withhold the key itself.
#[derive(Clone, Copy, PartialEq)]
enum RevocationCheck {
    NotNeeded,
    /// The check comes first, so a rejected request creates no log entry.
    BeforeWrite,
    /// The request is written first, so the ledger stores its response and repeats it for any duplicate.
    AfterWrite,
}

impl RightsService {
    pub(super) fn worker_context(&self) -> &WorkerContext {
        &self.worker_context
    }

    pub(super) fn blobs(&self) -> &Arc<BlobService> {
        &self.blobs
    }

    pub(super) fn cluster_id(&self) -> Result<ClusterId, ProblemDetails> {
        self.worker_context().cluster_id.get().copied().ok_or_else(|| self.ledger.no_cluster_id())
    }

    /// Commits a write through the leader, and converts a ledger rejection to an error.
    pub(super) async fn write(&self, command: LedgerWriteCommand) -> Result<AppliedWrite, ProblemDetails> {
        let request_id = command.id;
        let applied = self.ledger.write(command).await?;
        match applied.answer.outcome {
            Ok(_) => Ok(applied),
            Err(rejection) => Err(rejection.why.problem(request_id)),
        }
    }

    /// Waits until this node has applied all entries committed before the call, so that a following read is
    /// linearizable.
    pub(super) async fn read_barrier(&self) -> Result<(), ProblemDetails> {
        self.ledger.read_barrier().await
    }

    pub(super) fn user(&self, user: UserId) -> Option<User> {
        let (_, account) = self.ledger.raft.read(|ledger| ledger.user(user));
        account
    }

    /// Parses and decrypts a header. Headers from other clusters are rejected here, before they can create a log entry.
    pub(super) async fn open_header(&self, header: &[u8]) -> Result<DecryptedImageHeader, ProblemDetails> {
        let cluster = self.cluster_id()?;
        let to_problem = |error: ImageError| error.problem();
        let parsed = SealedImageHeader::read(header, &self.worker_context().limits).map_err(to_problem)?;
        let has_trailing_bytes = parsed.as_bytes().len() != header.len();
        if has_trailing_bytes {
            return Err(to_problem(ImageError::Tampered { part: "header" }));
        }
        if parsed.public.cluster_id != cluster {
            let detail =
                format!("this image belongs to cluster {}, not to this cluster ({cluster})", parsed.public.cluster_id);
            return Err(ProblemDetails::new(ProblemCode::WrongCluster, detail));
        }

        let mut opened = self.worker_context().keys.open_header(&parsed);
        if let Err(ImageError::WrongKey { file: key_id, .. }) = opened {
            // This node may have missed a rotation of the cluster key.
            self.blobs().fetch_missing_key(|ring| ring.key(key_id).is_ok()).await?;
            opened = self.worker_context().keys.open_header(&parsed);
        }
        let wrap = opened.map_err(to_problem)?;

        let ImageAccessTerms { owner, rights, expires_at_ms, leases_returnable } = wrap.terms.clone();
        let Some(owner) = owner else {
            let detail = "this image has no owner; hint: run `client decrypt` on a machine that has the cluster key";
            return Err(ProblemDetails::new(ProblemCode::Denied, detail));
        };
        let terms = UnwrappedAccessTerms { owner, rights, expires: expires_at_ms.map(UnixMillis), leases_returnable };
        Ok(DecryptedImageHeader { image: parsed.image_id(), terms, wrap })
    }

    /// Uses, grants or revokes views.
    ///
    /// # Errors
    /// Fails if the header belongs to another cluster or the ledger rejects the command.
    pub async fn apply_action(
        &self,
        signed_header: SignedImageHeader,
        action: ImageRightsAction,
        fence: Option<u64>,
    ) -> Result<ImageRightsActionResponse, ProblemDetails> {
        let AuthenticatedUser { user, signed: signature, id: request_id } = signed_header.signer;
        if let ImageRightsAction::Lease { for_ms, .. } = action {
            check_lease_duration(Duration::from_millis(for_ms))?;
        }
        let DecryptedImageHeader { image, terms, wrap } = self.open_header(&signed_header.header).await?;
        let access = ImageAccess { image, owner: terms.owner, user, request_id };
        let releases_key = releases_data_key(&action);

        let revocation_check = self.plan_revocation_check(&action, access);
        if revocation_check == RevocationCheck::BeforeWrite {
            self.catch_up_and_check_not_revoked(access).await?;
        }

        // An existing image record already holds the terms. Omitting them keeps the log entries of most views small.
        let (_, has_record) = self.ledger.raft.read(|ledger| ledger.has_image(image));
        let terms_for_new_record = if has_record { None } else { Some(terms) };
        let command = ImageRightsCommand {
            image,
            terms: terms_for_new_record,
            node: self.ledger.shared.node(),
            signed: signature,
            action,
        };
        let request = self.with_fence(FencedRequest::Image(Box::new(command)), fence).await?;
        let applied =
            self.write(LedgerWriteCommand { caller: CommandCaller::User(user), id: request_id, request }).await?;
        let LedgerCommandResult { commit, outcome: Ok(LedgerCommandOutput::Image(outcome)), .. } = applied.answer
        else {
            return Err(ProblemDetails::new(ProblemCode::Internal, "unexpected response type from the ledger"));
        };

        if revocation_check == RevocationCheck::AfterWrite {
            // The write may have succeeded only as a duplicate of a lease that was granted before the revocation.
            self.catch_up_and_check_not_revoked(access).await?;
        }
        let key = if releases_key { Some(self.seal_view_key(access, &wrap, applied.keys)?) } else { None };
        Ok(ImageRightsActionResponse { commit, image, right: outcome.right, until: outcome.until, key })
    }

    /// Applies an owner-only action to an image without its header. The terms come from the image's record or, if it
    /// has none, from an inbox item, where a node copied them from the wrap.
    ///
    /// # Errors
    /// Fails if the action is not owner-only, or the ledger has no such image of the signer.
    pub(crate) async fn apply_owner_action(
        &self,
        signer: AuthenticatedUser,
        image: ImageId,
        action: ImageRightsAction,
        fence: Option<u64>,
    ) -> Result<ImageRightsActionResponse, ProblemDetails> {
        let AuthenticatedUser { user, signed: signature, id: request_id } = signer;
        if !action.is_owner_only() {
            let detail = "this action requires the image's header; hint: send it to /api/v1/images/rights";
            return Err(ProblemDetails::new(ProblemCode::BadRequest, detail));
        }
        self.read_barrier().await?;
        let (_, ledger) = self.ledger.raft.ledger();
        let Some(terms) = owned_image_terms(&ledger, user, image) else {
            let detail =
                "the cluster has no record of an image of yours with this ID; hint: specify the encrypted file";
            return Err(ProblemDetails::new(ProblemCode::NotFound, detail));
        };

        let terms_for_new_record = if ledger.has_image(image) { None } else { Some(terms) };
        let command = ImageRightsCommand {
            image,
            terms: terms_for_new_record,
            node: self.ledger.shared.node(),
            signed: signature,
            action,
        };
        let request = self.with_fence(FencedRequest::Image(Box::new(command)), fence).await?;
        let applied =
            self.write(LedgerWriteCommand { caller: CommandCaller::User(user), id: request_id, request }).await?;
        let LedgerCommandResult { commit, outcome: Ok(LedgerCommandOutput::Image(outcome)), .. } = applied.answer
        else {
            return Err(ProblemDetails::new(ProblemCode::Internal, "unexpected response type from the ledger"));
        };
        Ok(ImageRightsActionResponse { commit, image, right: outcome.right, until: outcome.until, key: None })
    }

    fn plan_revocation_check(&self, action: &ImageRightsAction, access: ImageAccess) -> RevocationCheck {
        if !releases_data_key(action) {
            return RevocationCheck::NotNeeded;
        }
        let seems_revoked = self.local_revocation_error(access).is_some();
        if !seems_revoked {
            // If a revocation races with this request, the ledger decides which comes first.
            return RevocationCheck::NotNeeded;
        }
        let is_lease = matches!(action, ImageRightsAction::Lease { .. });
        if !is_lease {
            return RevocationCheck::BeforeWrite;
        }

        // If the owner grants views again, a delayed copy of this lease request could spend them. Writing the request
        // now prevents that: the ledger rejects it, and later rejects the copy as its duplicate.
        let can_owner_grant_again = !self.is_banned(access.owner);
        if can_owner_grant_again { RevocationCheck::AfterWrite } else { RevocationCheck::BeforeWrite }
    }

    fn is_banned(&self, user: UserId) -> bool {
        self.user(user).is_some_and(|account| account.is_expelled)
    }

    async fn catch_up_and_check_not_revoked(&self, access: ImageAccess) -> Result<(), ProblemDetails> {
        // The owner may have granted the right again, in an entry that this node has not applied yet.
        self.read_barrier().await?;
        match self.local_revocation_error(access) {
            Some(problem) => Err(problem),
            None => Ok(()),
        }
    }

    /// Returns an error if this node's ledger, which may lag, shows that the owner is banned or the right is revoked.
    fn local_revocation_error(&self, access: ImageAccess) -> Option<ProblemDetails> {
        if self.is_banned(access.owner) {
            let detail = "this image can no longer be opened because its owner was banned from the cluster";
            return Some(ProblemDetails::new(ProblemCode::Denied, detail));
        }
        let (_, is_revoked) = self.ledger.raft.read(|ledger| ledger.is_revoked(access.image, access.user));
        is_revoked.then(|| LedgerError::RightRevoked.problem(access.request_id))
    }

    /// Encrypts the *view key* (the image's data key, media type and name) for the user's current public key.
    fn seal_view_key(
        &self,
        access: ImageAccess,
        wrap: &ImageKeyWrap,
        user_keys: Option<UserPublicKeys>,
    ) -> Result<String, ProblemDetails> {
        let cluster = self.cluster_id()?;
        let internal = |detail: &str| ProblemDetails::new(ProblemCode::Internal, detail);
        let user_keys = user_keys.ok_or_else(|| internal("the ledger did not return the requesting user's keys"))?;
        let ImageKeyWrap { data_key, media_type, name, .. } = wrap;
        let view_key = ViewKey { data_key: data_key.0, media_type: media_type.clone(), name: name.clone() };
        let plaintext = codec::encode(&view_key).map_err(|error| internal(&error.to_string()))?;
        let purpose = HpkeBinding::Release { cluster, image: access.image, user: access.user, id: access.request_id };
        let sealed = identity::seal(&plaintext, &user_keys.agreement, &purpose)
            .ok_or_else(|| internal("cannot encrypt to the user's public key; hint: generate new keys"))?;
        Ok(BASE64_STANDARD.encode(sealed))
    }

    /// Returns the rights to an image. The owner also gets the audit entries with a number greater than `after`.
    ///
    /// # Errors
    /// Fails if the header belongs to another cluster or the signer has no right to the image.
    pub async fn rights_info(
        &self,
        signed_header: SignedImageHeader,
        after: u64,
    ) -> Result<RightsInfo, ProblemDetails> {
        let DecryptedImageHeader { image, terms: header_terms, .. } = self.open_header(&signed_header.header).await?;
        self.read_barrier().await?;
        let user = signed_header.signer.user;
        let is_owner = header_terms.owner == user;
        let (commit, ledger) = self.ledger.raft.ledger();
        let audit = if is_owner { ledger.audit(image, after, MAX_AUDIT_ENTRIES_PER_PAGE) } else { Vec::new() };
        let record = ledger
            .effective_rights(image, &header_terms, user)
            .map_err(|error| error.problem(signed_header.signer.id))?;

        let own_right = record.rights.get(&user).copied();
        let ImageRightsRecord {
            terms,
            expires,
            rights,
            leases_returnable,
            entries: audit_length,
            link: latest_audit_hash,
        } = record;
        let owner = terms.owner;
        let owner_details =
            OwnerDetails { rights, terms, leases_returnable, audit, entries: audit_length, link: latest_audit_hash };
        Ok(RightsInfo { commit, image, owner, expires, right: own_right, owned: is_owner.then_some(owner_details) })
    }

    /// Returns a page of the signer's images in ID order, starting after `after`.
    ///
    /// # Errors
    /// Fails if the read barrier cannot reach a quorum.
    pub async fn images(
        &self,
        signer: AuthenticatedUser,
        after: Option<ImageId>,
    ) -> Result<OwnedImageList, ProblemDetails> {
        self.read_barrier().await?;
        let (commit, ledger) = self.ledger.raft.ledger();
        // One extra record shows whether there is another page.
        let mut records = ledger.images_of(signer.user, after, MAX_IMAGES_PER_PAGE + 1);
        let more = records.len() > MAX_IMAGES_PER_PAGE;
        records.truncate(MAX_IMAGES_PER_PAGE);

        let mut images = Vec::with_capacity(records.len());
        for (image, ImageRightsRecord { expires, rights, entries, .. }) in records {
            images.push(OwnedImage { image, expires, rights, entries });
        }
        Ok(OwnedImageList { commit, images, more })
    }

    /// Like [`create_header`](Self::create_header), but also works if the client has encrypted `request.data_key` for a
    /// cluster key that this node must first fetch from a peer.
    pub(crate) async fn create_header_with_latest_keys(
        &self,
        signer: AuthenticatedUser,
        request: SealedImageHeaderRequest,
    ) -> Result<SealedImageHeaderResponse, ProblemDetails> {
        // If this node lacks the cluster key, `create_header` cannot decrypt `data_key` and returns `BadRequest`. After
        // any other result, fetching a key would not help.
        let first_attempt = self.create_header(signer, request.clone());
        let may_lack_key = first_attempt.as_ref().is_err_and(|problem| problem.code == ProblemCode::BadRequest);
        if !may_lack_key {
            return first_attempt;
        }
        let Ok(sealed_key) = BASE64_STANDARD.decode(&request.data_key) else { return first_attempt };
        let cluster = self.cluster_id()?;
        let can_open_data_key = |ring: &KeyRing| open_data_key(ring, cluster, signer, &sealed_key).is_some();
        self.blobs().fetch_missing_key(can_open_data_key).await?;
        self.create_header(signer, request)
    }

    /// Creates the header for an image that the client seals locally.
    ///
    /// # Errors
    /// Fails if the rights, name, media type or size are invalid, or `data_key` cannot be decrypted.
    pub fn create_header(
        &self,
        signer: AuthenticatedUser,
        header_request: SealedImageHeaderRequest,
    ) -> Result<SealedImageHeaderResponse, ProblemDetails> {
        self.validate_header_request(&header_request)?;
        let SealedImageHeaderRequest {
            payload_bytes,
            media_type,
            name,
            rights,
            expires,
            leases_returnable,
            data_key: sealed_key_base64,
        } = header_request;

        let cluster = self.cluster_id()?;
        let sealed_key =
            BASE64_STANDARD.decode(sealed_key_base64).map_err(|error| bad_request(format!("data_key: {error}")))?;
        let ring = self.worker_context().keys.ring();
        let data_key = open_data_key(&ring, cluster, signer, &sealed_key).ok_or_else(|| {
            bad_request("cannot decrypt data_key; hint: encrypt it with the cluster's current public key".into())
        })?;

        let expires_at_ms = expires.map(|timestamp| timestamp.0);
        let terms = ImageAccessTerms { owner: Some(signer.user), rights, expires_at_ms, leases_returnable };
        let wrap = ImageKeyWrap { data_key: DataKey(data_key), terms, media_type, name };
        let nonce = ImageNonce(random_bytes()?);
        let header = SealedImageHeader::create(
            &wrap,
            ring.current(),
            cluster,
            nonce,
            payload_bytes,
            &self.worker_context().limits,
        )
        .map_err(|error| error.problem())?;
        Ok(SealedImageHeaderResponse { header: BASE64_STANDARD.encode(header.as_bytes()) })
    }

    fn validate_header_request(&self, request: &SealedImageHeaderRequest) -> Result<(), ProblemDetails> {
        check_rights(&request.rights).map_err(|error| bad_request(error.to_string()))?;
        if ImageFileFormat::from_media_type(&request.media_type).is_none() {
            let supported = ImageFileFormat::ALL.map(ImageFileFormat::media_type).join(", ");
            return Err(bad_request(format!("media_type must be one of {supported}")));
        }
        if request.name.chars().any(|c| c.is_control() || matches!(c, '/' | '\\')) {
            return Err(bad_request(
                "name must be a file name without path separators or control characters".to_owned(),
            ));
        }
        let limit = self.worker_context().limits.original_bytes;
        if request.payload_bytes > limit {
            let detail = format!(
                "the image size of {} exceeds the limit of {}",
                format_size(request.payload_bytes),
                format_size(limit)
            );
            return Err(ProblemDetails::new(ProblemCode::TooLarge, detail));
        }
        // Every user who is given views must be a valid recipient.
        for user in request.rights.keys() {
            resolve_recipient(&user.to_string(), self.user(*user))
                .map_err(|detail| ProblemDetails::new(ProblemCode::NotFound, detail))?;
        }
        Ok(())
    }
}

fn releases_data_key(action: &ImageRightsAction) -> bool {
    matches!(action, ImageRightsAction::View | ImageRightsAction::Lease { .. })
}

fn bad_request(detail: String) -> ProblemDetails {
    ProblemDetails::new(ProblemCode::BadRequest, detail)
}

fn check_lease_duration(lease: Duration) -> Result<(), ProblemDetails> {
    if lease.is_zero() || lease > MAX_LEASE_TTL {
        let detail = format!(
            "the lease duration must be between 1ms and {}, found {}",
            format_duration(MAX_LEASE_TTL),
            format_duration(lease)
        );
        return Err(bad_request(detail));
    }
    Ok(())
}

/// Looks up an image's terms in its record, or else in the user's inbox. Returns `None` unless `user` owns the image.
fn owned_image_terms(ledger: &Ledger, user: UserId, image: ImageId) -> Option<UnwrappedAccessTerms> {
    let terms = match ledger.image(image) {
        Some(record) => record.terms,
        None => {
            let before_first_item = 0;
            let mut items = ledger.inbox().list_after(user, before_first_item).map(|(_number, stored)| &stored.letter);
            let item = items.find(|item| item.image == image)?;
            item.terms.clone()
        }
    };
    if terms.owner == user { Some(terms) } else { None }
}

/// Decrypts a client's data key. Tries all keys, because the client may have encrypted it just before a rotation.
fn open_data_key(ring: &KeyRing, cluster: ClusterId, signer: AuthenticatedUser, sealed: &[u8]) -> Option<[u8; 32]> {
    let purpose = HpkeBinding::LocalSeal { cluster, user: signer.user, id: signer.id };
    let data_key = ring.keys().find_map(|key| ClusterKeyPair::new(key.secret_bytes()).open(sealed, &purpose))?;
    data_key.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lease_lasts_between_a_millisecond_and_a_year() {
        const DAY_MS: u64 = 24 * 3_600_000;
        let check = |millis| check_lease_duration(Duration::from_millis(millis));
        assert_eq!([0, 1, 365 * DAY_MS].map(|millis| check(millis).is_ok()), [false, true, true]);
        let detail = check(366 * DAY_MS).unwrap_err().detail;
        assert!(detail.ends_with("1ms and 365d, found 366d"), "{detail}");
    }
}
