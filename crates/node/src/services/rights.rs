//! Access control for images. The node verifies a user's request, commits it to the ledger (the replicated state), and
//! encrypts the image's data key for the user. Changes go through the leader, because the log must order them.
//!
//! A user receives the data key from an image's header (`headers.rs`) by spending a view, or by taking a *lease*, which
//! reserves views for offline use.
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

use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use image_cloud_base::identity::{self, HpkeBinding, ViewKey};
use image_cloud_core::ledger::Ledger;
use image_cloud_image::ImageKeyWrap;
use image_cloud_protocol::codec;
use image_cloud_protocol::id::{ImageId, RequestId, UserId};
use image_cloud_protocol::ledger::{FencedRequest, LedgerCommandOutput, LedgerCommandResult, LedgerError};
use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};
use image_cloud_protocol::rights::{ImageRightsAction, ImageRightsCommand, ImageRightsRecord, UnwrappedAccessTerms};
use image_cloud_protocol::sharing_api::{
    ImageRightsActionResponse, OwnedImage, OwnedImageList, OwnerDetails, RightsInfo,
};
use image_cloud_protocol::units::format::format_duration;
use image_cloud_protocol::user::UserPublicKeys;

use super::ledger::{LedgerService, unexpected_output};
use super::sealed_headers::{DecryptedImageHeader, HeaderService};
use super::signature::{AuthenticatedUser, SignedImageHeader};

const MAX_IMAGES_PER_PAGE: usize = 200;

const MAX_AUDIT_ENTRIES_PER_PAGE: usize = 1000;

/// Maximum lease duration: one year.
const MAX_LEASE_TTL: Duration = Duration::from_secs(365 * 24 * 3600);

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

/// Spends, grants and revokes views, and reports an image's rights.
pub(crate) struct RightsService {
    ledger: LedgerService,
    headers: HeaderService,
}

impl RightsService {
    pub fn new(ledger: LedgerService, headers: HeaderService) -> RightsService {
        RightsService { ledger, headers }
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
        let signer = signed_header.signer;
        if let ImageRightsAction::Lease { for_ms, .. } = action {
            check_lease_duration(Duration::from_millis(for_ms))?;
        }
        let DecryptedImageHeader { image, terms, wrap } = self.headers.open(&signed_header.header).await?;
        let access = ImageAccess { image, owner: terms.owner, user: signer.user, request_id: signer.id };
        let releases_key = releases_data_key(&action);

        let revocation_check = self.plan_revocation_check(&action, access);
        if revocation_check == RevocationCheck::BeforeWrite {
            self.catch_up_and_check_not_revoked(access).await?;
        }

        let (_, has_record) = self.ledger.raft().read(|ledger| ledger.has_image(image));
        let terms = if has_record { None } else { Some(terms) };
        let (mut response, user_keys) = self.commit(signer, image, terms, action, fence).await?;

        if revocation_check == RevocationCheck::AfterWrite {
            // The write may have succeeded only as a duplicate of a lease that was granted before the revocation.
            self.catch_up_and_check_not_revoked(access).await?;
        }
        if releases_key {
            response.key = Some(self.seal_view_key(access, &wrap, user_keys)?);
        }
        Ok(response)
    }

    /// Commits an action, and returns the response with the signer's keys as of its log entry.
    ///
    /// `terms` are needed only for an image without a record. Omitting them keeps the log entries of most views small.
    async fn commit(
        &self,
        signer: AuthenticatedUser,
        image: ImageId,
        terms: Option<UnwrappedAccessTerms>,
        action: ImageRightsAction,
        fence: Option<u64>,
    ) -> Result<(ImageRightsActionResponse, Option<UserPublicKeys>), ProblemDetails> {
        let node = self.ledger.shared().node();
        let command = ImageRightsCommand { image, terms, node, signed: signer.signed, action };
        let applied = self.ledger.commit_fenced(signer, FencedRequest::Image(Box::new(command)), fence).await?;
        let LedgerCommandResult { commit, outcome: Ok(LedgerCommandOutput::Image(outcome)), .. } = applied.result
        else {
            return Err(unexpected_output());
        };
        let response =
            ImageRightsActionResponse { commit, image, right: outcome.right, until: outcome.until, key: None };
        Ok((response, applied.keys))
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
        if !action.is_owner_only() {
            let detail = "this action requires the image's header; hint: send it to /api/v1/images/rights";
            return Err(ProblemDetails::new(ProblemCode::BadRequest, detail));
        }
        self.ledger.read_barrier().await?;
        let (_, ledger) = self.ledger.raft().ledger();
        let Some(terms) = owned_image_terms(&ledger, signer.user, image) else {
            let detail =
                "the cluster has no record of an image of yours with this ID; hint: specify the encrypted file";
            return Err(ProblemDetails::new(ProblemCode::NotFound, detail));
        };

        let terms = if ledger.has_image(image) { None } else { Some(terms) };
        let (response, _user_keys) = self.commit(signer, image, terms, action, fence).await?;
        Ok(response)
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
        self.ledger.user(user).is_some_and(|account| account.is_expelled)
    }

    async fn catch_up_and_check_not_revoked(&self, access: ImageAccess) -> Result<(), ProblemDetails> {
        // The owner may have granted the right again, in an entry that this node has not applied yet.
        self.ledger.read_barrier().await?;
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
        let (_, is_revoked) = self.ledger.raft().read(|ledger| ledger.is_revoked(access.image, access.user));
        is_revoked.then(|| LedgerError::RightRevoked.problem(access.request_id))
    }

    /// Encrypts the *view key* (the image's data key, media type and name) for the user's current public key.
    fn seal_view_key(
        &self,
        access: ImageAccess,
        wrap: &ImageKeyWrap,
        user_keys: Option<UserPublicKeys>,
    ) -> Result<String, ProblemDetails> {
        let cluster = self.ledger.cluster_id()?;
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
        let DecryptedImageHeader { image, terms: header_terms, .. } = self.headers.open(&signed_header.header).await?;
        self.ledger.read_barrier().await?;
        let user = signed_header.signer.user;
        let is_owner = header_terms.owner == user;
        let (commit, ledger) = self.ledger.raft().ledger();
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
        self.ledger.read_barrier().await?;
        let (commit, ledger) = self.ledger.raft().ledger();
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
}

fn releases_data_key(action: &ImageRightsAction) -> bool {
    matches!(action, ImageRightsAction::View | ImageRightsAction::Lease { .. })
}

fn check_lease_duration(lease: Duration) -> Result<(), ProblemDetails> {
    if lease.is_zero() || lease > MAX_LEASE_TTL {
        let detail = format!(
            "the lease duration must be between 1ms and {}, found {}",
            format_duration(MAX_LEASE_TTL),
            format_duration(lease)
        );
        return Err(ProblemDetails::new(ProblemCode::BadRequest, detail));
    }
    Ok(())
}

/// Looks up an image's terms in its record, or else in the user's inbox. Returns `None` unless `user` owns the image.
fn owned_image_terms(ledger: &Ledger, user: UserId, image: ImageId) -> Option<UnwrappedAccessTerms> {
    let terms = match ledger.image(image) {
        Some(record) => record.terms,
        None => {
            let before_first_item = 0;
            let mut items = ledger.inbox().list_after(user, before_first_item).map(|(_number, stored)| &stored.item);
            let item = items.find(|item| item.image == image)?;
            item.terms.clone()
        }
    };
    if terms.owner == user { Some(terms) } else { None }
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
