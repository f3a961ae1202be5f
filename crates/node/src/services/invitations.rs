//! Creates invitations, and looks them up when a user registers.
//!
//! An *invitation* is a single-use secret, of which the ledger stores only a hash. Next to it, the ledger stores a
//! *receipt*: a hash of the ID of the request that created the invitation. The receipt keeps a retry from creating a
//! second invitation.
//!
//! A *read barrier* waits until this node's ledger has caught up with the leader's.

use std::sync::Arc;

use image_cloud_protocol::id::{RequestId, UserId};
use image_cloud_protocol::invitation::{SECRET_BYTES, encode_secret};
use image_cloud_protocol::ledger::LedgerError;
use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};
use image_cloud_protocol::user::{InvitationId, UnixMillis, UserAccountCommand};

use super::ledger::LedgerService;
use crate::jobs::WorkerContext;

/// Clones share the same state.
#[derive(Clone)]
pub(crate) struct InvitationService {
    ledger: LedgerService,
    worker_context: Arc<WorkerContext>,
}

impl InvitationService {
    pub fn new(ledger: LedgerService, worker_context: Arc<WorkerContext>) -> InvitationService {
        InvitationService { ledger, worker_context }
    }

    /// Creates an invitation that is valid for `lifetime_ms` milliseconds, optionally restricted to `name`. Returns its
    /// secret and expiry time. Until the invitation expires, every node returns the same one for the same `id`.
    ///
    /// # Errors
    /// Fails if the name is taken, too many invitations are pending, or the invitation for `id` was already used.
    pub async fn invite(
        &self,
        id: RequestId,
        lifetime_ms: u64,
        name: Option<&str>,
    ) -> Result<([u8; SECRET_BYTES], UnixMillis), ProblemDetails> {
        if let Some(name) = name {
            self.ledger.read_barrier().await?;
            if self.is_name_taken(name) {
                return Err(LedgerError::NameTaken.problem(id));
            }
        }

        // The ledger stores a receipt like an invitation, so both have the same ID type and the same lookup.
        let receipt = InvitationId(blake3::derive_key("image-cloud 2026 invitation receipt v1", &id.0));
        let cluster_key = self.worker_context.keys.current();
        self.ledger.read_barrier().await?;
        let requested_expiry = UnixMillis(self.ledger.raft().cluster_time().0.saturating_add(lifetime_ms));
        let secret_expiring_at = |until| invitation_secret(cluster_key.secret_bytes(), id, until, lifetime_ms, name);
        let is_first_request = self.invitation_expiry(receipt).is_none();
        if is_first_request {
            let secret = secret_expiring_at(requested_expiry);
            let invitation = invitation_id(&encode_secret(&secret), name);
            let command = UserAccountCommand::InviteOnce { invitation, receipt, until: requested_expiry };
            self.ledger.commit_as_administrator(id, command).await?;
            self.ledger.read_barrier().await?;
        }

        let Some(recorded_expiry) = self.invitation_expiry(receipt) else {
            // The invitation was so short-lived that it has already expired, along with its receipt.
            return Ok((secret_expiring_at(requested_expiry), requested_expiry));
        };
        // An earlier or concurrent request with this ID may have stored another time than `requested_expiry`, so derive
        // the secret from the time in the receipt.
        let secret = secret_expiring_at(recorded_expiry);
        let invitation = invitation_id(&encode_secret(&secret), name);
        self.check_invitation_is_pending(id, invitation, receipt)?;
        Ok((secret, recorded_expiry))
    }

    /// Whether the name belongs to a user. During a key reset it counts as free, so that its user can register again.
    fn is_name_taken(&self, name: &str) -> bool {
        let (_, is_taken) =
            self.ledger.raft().read(|ledger| ledger.user_named(name).is_some() && !ledger.is_key_reset_allowed(name));
        is_taken
    }

    /// Returns the expiry time of an unused invitation or of a receipt, unless it has passed.
    fn invitation_expiry(&self, invitation: InvitationId) -> Option<UnixMillis> {
        let (_, expiry) = self.ledger.raft().read(|ledger| ledger.invitation_expiry(invitation));
        expiry
    }

    /// Fails if the ledger has the receipt without the invitation. If it has neither, both have just expired, which is
    /// not an error.
    fn check_invitation_is_pending(
        &self,
        id: RequestId,
        invitation: InvitationId,
        receipt: InvitationId,
    ) -> Result<(), ProblemDetails> {
        if self.invitation_expiry(invitation).is_none() && self.invitation_expiry(receipt).is_some() {
            let detail = format!(
                "request ID {id} already created an invitation, which was used or had a different name or \
                 lifetime; hint: retry with a new request ID"
            );
            return Err(ProblemDetails::new(ProblemCode::Conflict, detail));
        }
        Ok(())
    }

    /// Returns the invitation with which `user` may register as `name`. It is looked up before the registration is
    /// proposed, so that guessing secrets cannot create log entries.
    pub(super) async fn resolve(
        &self,
        secret: &str,
        name: &str,
        user: UserId,
        id: RequestId,
    ) -> Result<InvitationId, ProblemDetails> {
        // The secret does not show whether the invitation is restricted to a name, so try both possible IDs.
        let named = invitation_id(secret, Some(name));
        let unnamed = invitation_id(secret, None);
        let is_registered = self.ledger.user(user).is_some();
        if let Some(invitation) = self.first_valid_invitation([named, unnamed]) {
            return Ok(invitation);
        }
        if is_registered {
            // The ledger ignores the invitation of a registered user, so any ID will do.
            return Ok(named);
        }

        // The invitation may be so new that this node has not applied it yet.
        self.ledger.read_barrier().await?;
        self.first_valid_invitation([named, unnamed]).ok_or_else(|| LedgerError::NotInvited.problem(id))
    }

    fn first_valid_invitation(&self, candidates: [InvitationId; 2]) -> Option<InvitationId> {
        let (_, invitation) =
            self.ledger.raft().read(|ledger| candidates.into_iter().find(|id| ledger.is_invited(*id)));
        invitation
    }
}

/// Derives an invitation's secret from the cluster key, so that any node can repeat a response although the ledger does
/// not store the secret.
fn invitation_secret(
    cluster_key: &[u8; 32],
    id: RequestId,
    until: UnixMillis,
    lifetime_ms: u64,
    name: Option<&str>,
) -> [u8; SECRET_BYTES] {
    let mut hasher = blake3::Hasher::new_derive_key("image-cloud 2026 invitation secret v1");
    hasher.update(cluster_key);
    hasher.update(&id.0);
    hasher.update(&until.0.to_be_bytes());
    hasher.update(&lifetime_ms.to_be_bytes());
    hasher.update(name.unwrap_or_default().as_bytes());

    let mut secret = [0; SECRET_BYTES];
    hasher.finalize_xof().fill(&mut secret);
    secret
}

/// Derives the hash under which the ledger stores an invitation; the secret itself is never stored. A named invitation
/// includes the name in the hash, so its secret is invalid for any other name.
fn invitation_id(secret: &str, name: Option<&str>) -> InvitationId {
    let secret = secret.trim();
    InvitationId(match name {
        None => blake3::derive_key("image-cloud 2026 invitation v1", secret.as_bytes()),
        Some(name) => {
            // Names cannot contain spaces, so the concatenation is unambiguous.
            let key_material = format!("{secret} {}", name.to_lowercase());
            blake3::derive_key("image-cloud 2026 invitation for a name v1", key_material.as_bytes())
        }
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn secret_depends_on_every_input() {
        let id = RequestId([2; 16]);
        let secrets = BTreeSet::from([
            invitation_secret(&[1; 32], id, UnixMillis(3), 4, None),
            invitation_secret(&[9; 32], id, UnixMillis(3), 4, None),
            invitation_secret(&[1; 32], RequestId([9; 16]), UnixMillis(3), 4, None),
            invitation_secret(&[1; 32], id, UnixMillis(9), 4, None),
            invitation_secret(&[1; 32], id, UnixMillis(3), 9, None),
            invitation_secret(&[1; 32], id, UnixMillis(3), 4, Some("bob")),
        ]);
        assert_eq!(secrets.len(), 6);
    }

    #[test]
    fn named_invitation_matches_only_its_name_in_any_case() {
        let id = invitation_id("secret", Some("bob"));
        assert_eq!(invitation_id(" secret\n", Some("Bob")), id);
        for (secret, name) in [("secret", Some("carol")), ("secret", None), ("other", Some("bob"))] {
            assert_ne!(invitation_id(secret, name), id);
        }
    }
}
