//! User registration, lookup and signature verification.
//!
//! A user signs each request with a key that is registered in the ledger. Registering may require an *invitation*: a
//! single-use secret, of which the ledger stores only a hash. Next to it, the ledger stores a *receipt*: a hash of the
//! ID of the request that created the invitation. The receipt keeps a retry from creating a second invitation.
//!
//! A *read barrier* waits until this node's ledger has caught up with the leader's.

use std::collections::BTreeMap;

use image_cloud_base::id::{RequestId, UserId};
use image_cloud_base::identity::{self, ClusterKeyPair, SignedRequestFields};
use image_cloud_base::protocol::cluster_version::ClusterVersion;
use image_cloud_base::protocol::invitation::{SECRET_BYTES, encode_secret};
use image_cloud_base::protocol::ledger::{CommandCaller, LedgerError, LedgerRequest, LedgerWriteCommand};
use image_cloud_base::protocol::problem_details::{ProblemCode, ProblemDetails};
use image_cloud_base::protocol::sharing_api::{
    ClusterIdentityResponse, RegisterUserRequest, UserChangeResponse, UserList,
};
use image_cloud_base::protocol::user::{
    InvitationId, MAX_SIGNATURE_SKEW_MS, PublicKey, RegistrationAuthorization, SignatureKeyAndTime, UnixMillis, User,
    UserAccountCommand, UserPublicKeys, resolve_recipient,
};

use super::rights::RightsService;
use super::signature::{AuthenticatedUser, UnverifiedSignature};

const MAX_USERS_PER_PAGE: usize = 1000;

/// Time to register new keys after a reset: one week, the same as for an invitation.
const KEY_RESET_WINDOW_MS: u64 = 7 * 24 * 3_600_000;

/// A signature whose timestamp differs from cluster time by more than this (ten minutes) is rejected without proposing
/// a log entry.
const MAX_CLUSTER_TIME_SKEW_MS: u64 = 5 * MAX_SIGNATURE_SKEW_MS;

/// `Retry-After` value while the cluster version is too old for named invitations, in milliseconds.
const VERSION_RETRY_AFTER_MS: u64 = 100;

/// An administrator's commands are authorized by the admin token instead of a signature.
const NO_SIGNATURE: Option<SignatureKeyAndTime> = None;

/// Selects the users to list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UserFilter {
    Named(String),
    Id(UserId),
    /// A page of users in ID order, starting after this ID.
    After(Option<UserId>),
}

impl RightsService {
    /// Returns the cluster time, which is independent of the local clock.
    pub fn date(&self) -> UnixMillis {
        self.ledger.raft.cluster_time()
    }

    /// Returns the cluster ID, public key and time that a client needs to sign requests. The caller supplies
    /// `needs_invitation` and `nodes`, because they differ between clients.
    ///
    /// # Errors
    /// Fails if the cluster ID is not known yet.
    pub fn identity(
        &self,
        needs_invitation: bool,
        nodes: Vec<String>,
    ) -> Result<ClusterIdentityResponse, ProblemDetails> {
        let cluster_key = self.tools.keys.current();
        let key_pair = ClusterKeyPair::new(cluster_key.secret_bytes());
        Ok(ClusterIdentityResponse {
            cluster_id: self.cluster_id()?,
            key_id: cluster_key.id().to_string(),
            public_key: key_pair.public(),
            now: self.date(),
            needs_invitation,
            keeps_pictures: self.kept.is_enabled(),
            nodes,
        })
    }

    /// Verifies the signature of a registered user.
    ///
    /// # Errors
    /// Fails if the signature is invalid or the signer is not registered.
    pub async fn authenticate(&self, claim: UnverifiedSignature) -> Result<AuthenticatedUser, ProblemDetails> {
        let key = self.signing_key(&claim).await?;
        self.check_signature(&claim, &key)
    }

    /// Registers a user. The request must be signed with the keys in `registration`.
    ///
    /// # Errors
    /// Fails if the signature, name, keys or invitation are invalid.
    pub async fn register(
        &self,
        claim: UnverifiedSignature,
        registration: RegisterUserRequest,
        needs_invitation: bool,
    ) -> Result<UserChangeResponse, ProblemDetails> {
        let RegisterUserRequest { name, keys, invitation } = registration;
        let AuthenticatedUser { user, signed, id } = self.check_signature(&claim, &keys.signing)?;
        if user != keys.user() || signed.key != keys.id() {
            return Err(ProblemDetails::new(
                ProblemCode::SignatureRefused,
                "the signature's user and key IDs do not match the submitted keys",
            ));
        }
        check_keys(&keys)?;

        let admission = match invitation {
            Some(secret) => {
                let invitation = self.resolve_invitation(&secret, &name, user, id).await?;
                RegistrationAuthorization::Invited(invitation)
            }
            None if needs_invitation => return Err(LedgerError::NotInvited.problem(id)),
            None => RegistrationAuthorization::Open,
        };

        let command = UserAccountCommand::Register { name: name.clone(), keys, admission };
        let commit = self.submit_user_command(CommandCaller::User(user), id, Some(signed), command).await?;
        self.read_barrier().await?;
        // A user ID is normally derived from the keys.
        // But a user who re-registers after a key reset keeps their original ID.
        let user = match self.user_named(&name) {
            Some(existing) if existing.keys == keys => existing.id,
            _ => user,
        };
        Ok(UserChangeResponse { commit, user })
    }

    /// Returns the invitation with which `user` may register as `name`. It is looked up before the registration is
    /// proposed, so that guessing secrets cannot create log entries.
    async fn resolve_invitation(
        &self,
        secret: &str,
        name: &str,
        user: UserId,
        id: RequestId,
    ) -> Result<InvitationId, ProblemDetails> {
        let named = invitation_id(secret, Some(name));
        let unnamed = invitation_id(secret, None);
        let is_registered = self.user(user).is_some();
        if let Some(invitation) = self.first_valid_invitation([named, unnamed]) {
            return Ok(invitation);
        }
        if is_registered {
            // The ledger ignores the invitation of a registered user, so any ID will do.
            return Ok(named);
        }

        // The invitation may be so new that this node has not applied it yet.
        self.read_barrier().await?;
        self.first_valid_invitation([named, unnamed]).ok_or_else(|| LedgerError::NotInvited.problem(id))
    }

    fn first_valid_invitation(&self, candidates: [InvitationId; 2]) -> Option<InvitationId> {
        let (_, invitation) = self.ledger.raft.read(|ledger| candidates.into_iter().find(|id| ledger.is_invited(*id)));
        invitation
    }

    fn user_named(&self, name: &str) -> Option<User> {
        let (_, user) = self.ledger.raft.read(|ledger| ledger.user_named(name));
        user
    }

    /// Replaces the signer's keys.
    ///
    /// # Errors
    /// Fails if the new keys are invalid or the old keys were replaced concurrently.
    pub async fn rotate(
        &self,
        signer: AuthenticatedUser,
        new_keys: UserPublicKeys,
    ) -> Result<UserChangeResponse, ProblemDetails> {
        check_keys(&new_keys)?;
        let AuthenticatedUser { user, signed, id } = signer;
        let command = UserAccountCommand::Rotate { to: new_keys };
        let commit = self.submit_user_command(CommandCaller::User(user), id, Some(signed), command).await?;
        Ok(UserChangeResponse { commit, user })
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
            if self.ledger.raft.cluster_version() < ClusterVersion::NAMED_INVITATIONS {
                // A new cluster reaches this version shortly after it starts, so respond as if it were still starting.
                let detail = "not all nodes support named invitations yet; hint: upgrade any nodes that run an older release, \
                     then run `client upgrade finish`";
                return Err(ProblemDetails::new(ProblemCode::NoClusterId, detail).retry_after(VERSION_RETRY_AFTER_MS));
            }
            self.read_barrier().await?;
            if self.is_name_taken(name) {
                return Err(LedgerError::NameTaken.problem(id));
            }
        }

        let receipt = InvitationId(blake3::derive_key("image-cloud 2026 invitation receipt v1", &id.0));
        let cluster_key = self.tools.keys.current();
        self.read_barrier().await?;
        let requested_until = UnixMillis(self.date().0.saturating_add(lifetime_ms));
        let secret_expiring_at = |until| invitation_secret(cluster_key.secret_bytes(), id, until, lifetime_ms, name);
        let is_first_request = self.invitation_expiry(receipt).is_none();
        if is_first_request {
            let secret = secret_expiring_at(requested_until);
            let invitation = invitation_id(&encode_secret(&secret), name);
            self.store_invitation(id, invitation, receipt, requested_until).await?;
            self.read_barrier().await?;
        }

        let Some(recorded_until) = self.invitation_expiry(receipt) else {
            // The invitation was so short-lived that it has already expired, along with its receipt.
            return Ok((secret_expiring_at(requested_until), requested_until));
        };
        // An earlier or concurrent request with this ID may have stored another time than `requested_until`, so derive
        // the secret from the time in the receipt.
        let secret = secret_expiring_at(recorded_until);
        let invitation = invitation_id(&encode_secret(&secret), name);
        self.check_invitation_is_pending(id, invitation, receipt)?;
        Ok((secret, recorded_until))
    }

    /// Whether the name belongs to a user. During a key reset it counts as free, so that its user can register again.
    fn is_name_taken(&self, name: &str) -> bool {
        let (_, is_taken) =
            self.ledger.raft.read(|ledger| ledger.user_named(name).is_some() && !ledger.is_key_reset_allowed(name));
        is_taken
    }

    /// Returns the expiry time of an unused invitation or of a receipt, unless it has passed.
    fn invitation_expiry(&self, invitation: InvitationId) -> Option<UnixMillis> {
        let (_, expiry) = self.ledger.raft.read(|ledger| ledger.invitation_expiry(invitation));
        expiry
    }

    /// Fails if the ledger has the receipt without the invitation. If it has neither, both have just expired.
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

    /// Stores an invitation and its receipt. Before [`ClusterVersion::INVITATION_RECEIPTS`], that takes two log
    /// entries, so concurrent requests with the same ID can both succeed.
    async fn store_invitation(
        &self,
        id: RequestId,
        invitation: InvitationId,
        receipt: InvitationId,
        until: UnixMillis,
    ) -> Result<(), ProblemDetails> {
        let commands = if self.ledger.raft.cluster_version() >= ClusterVersion::INVITATION_RECEIPTS {
            vec![UserAccountCommand::InviteOnce { invitation, receipt, until }]
        } else {
            vec![
                UserAccountCommand::Invite { invitation, until },
                UserAccountCommand::Invite { invitation: receipt, until },
            ]
        };
        for command in commands {
            self.submit_user_command(CommandCaller::Administrator, id, NO_SIGNATURE, command).await?;
        }
        Ok(())
    }

    /// Removes a user from the cluster.
    ///
    /// # Errors
    /// Fails if the user does not exist.
    pub async fn expel(&self, id: RequestId, user: UserId) -> Result<UserChangeResponse, ProblemDetails> {
        let commit = self
            .submit_user_command(CommandCaller::Administrator, id, NO_SIGNATURE, UserAccountCommand::Expel { user })
            .await?;
        Ok(UserChangeResponse { commit, user })
    }

    /// Allows a user who lost their keys to re-register the same name with new keys within a week. From cluster
    /// version 9, the lost keys are revoked immediately.
    ///
    /// # Errors
    /// Fails if the user does not exist or the cluster upgrade is not finalized.
    pub async fn reset(&self, id: RequestId, user: UserId) -> Result<UserChangeResponse, ProblemDetails> {
        // Key resets were introduced in the same cluster version as blob storage.
        if self.ledger.raft.cluster_version() < ClusterVersion::BLOB_STORAGE {
            let detail = "not all nodes support this command yet; hint: run `client upgrade finish`";
            return Err(ProblemDetails::new(ProblemCode::Conflict, detail));
        }
        let until = UnixMillis(self.date().0.saturating_add(KEY_RESET_WINDOW_MS));
        let commit = self
            .submit_user_command(
                CommandCaller::Administrator,
                id,
                NO_SIGNATURE,
                UserAccountCommand::Reset { user, until },
            )
            .await?;
        Ok(UserChangeResponse { commit, user })
    }

    /// Lists the users that match `filter`.
    ///
    /// # Errors
    /// Fails if the read barrier cannot reach a quorum.
    pub async fn users(&self, filter: UserFilter) -> Result<UserList, ProblemDetails> {
        self.read_barrier().await?;
        let (commit, ledger) = self.ledger.raft.ledger();
        let mut users = match &filter {
            UserFilter::Named(name) => ledger.user_named(name).into_iter().collect(),
            UserFilter::Id(id) => ledger.user(*id).into_iter().collect(),
            // One extra user shows whether there is another page.
            UserFilter::After(after) => ledger.users(*after, MAX_USERS_PER_PAGE + 1),
        };
        let more = users.len() > MAX_USERS_PER_PAGE;
        users.truncate(MAX_USERS_PER_PAGE);
        Ok(UserList { commit, users, more })
    }

    /// Converts pairs of a user name or ID and a number of views to views by user ID. It reads only the local state,
    /// because encrypting an image must work without a quorum.
    ///
    /// # Errors
    /// Fails if a user is unknown or listed twice.
    pub fn resolve(&self, rights: Vec<(String, u64)>) -> Result<BTreeMap<UserId, u64>, ProblemDetails> {
        let mut resolved = BTreeMap::new();
        for (name, views) in rights {
            let record = match name.parse() {
                Ok(id) => self.user(id),
                Err(_) => self.user_named(&name),
            };
            let user = resolve_recipient(&name, record)
                .map_err(|detail| ProblemDetails::new(ProblemCode::NotFound, detail))?;
            let previous = resolved.insert(user.id, views);
            if previous.is_some() {
                let detail = format!("{} is listed twice", user.name);
                return Err(ProblemDetails::new(ProblemCode::BadRequest, detail));
            }
        }
        Ok(resolved)
    }

    /// Commits a command, and returns its position in the log.
    pub(super) async fn submit_user_command(
        &self,
        caller: CommandCaller,
        id: RequestId,
        signed: Option<SignatureKeyAndTime>,
        command: UserAccountCommand,
    ) -> Result<u64, ProblemDetails> {
        let request = LedgerRequest::User { signed, command };
        Ok(self.write(LedgerWriteCommand { caller, id, request }).await?.answer.commit)
    }

    /// Returns the public key that must have signed `claim`. If the user or key is unknown locally, catches up with the
    /// leader first.
    async fn signing_key(&self, claim: &UnverifiedSignature) -> Result<PublicKey, ProblemDetails> {
        let identity::AuthorizationHeader { user, key, .. } = claim.authorization;
        let is_current = |record: &User| record.keys.id() == key && !record.is_expelled && !self.has_revoked_keys(user);
        if let Some(record) = self.user(user).filter(is_current) {
            return Ok(record.keys.signing);
        }
        self.read_barrier().await?;
        let Some(record) = self.user(user) else { return Err(LedgerError::UnknownCaller.problem(claim.id)) };
        if is_current(&record) {
            return Ok(record.keys.signing);
        }
        let error = if record.is_expelled {
            LedgerError::UserExpelled
        } else if self.has_revoked_keys(user) {
            LedgerError::KeysReset
        } else {
            LedgerError::KeyReplaced
        };
        Err(error.problem(claim.id))
    }

    fn has_revoked_keys(&self, user: UserId) -> bool {
        let (_, is_revoked) = self.ledger.raft.read(|ledger| ledger.has_revoked_keys(user));
        is_revoked
    }

    fn check_signature(
        &self,
        claim: &UnverifiedSignature,
        key: &PublicKey,
    ) -> Result<AuthenticatedUser, ProblemDetails> {
        let cluster = self.cluster_id()?;
        let UnverifiedSignature { authorization, id, method, path } = claim;
        let identity::AuthorizationHeader { user, key: key_id, at: signed_at, body, signature } = *authorization;
        let request = SignedRequestFields { cluster, user, key: key_id, method, path, body, at: signed_at, id: *id };
        if !request.is_signed_by(key, &signature) {
            let detail = "invalid signature: it was created for a different request or cluster, or with different keys";
            return Err(ProblemDetails::new(ProblemCode::SignatureRefused, detail));
        }
        // The ledger checks the timestamp precisely against the log entry. This coarse check avoids an entry for a
        // signature that would certainly fail.
        let now = self.date();
        if signed_at.0.abs_diff(now.0) > MAX_CLUSTER_TIME_SKEW_MS {
            return Err(LedgerError::NotOfThisTime { now_unix_ms: now.0 }.problem(*id));
        }
        Ok(AuthenticatedUser { user, signed: SignatureKeyAndTime { key: key_id, at: signed_at }, id: *id })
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

/// Rejects an unusable key agreement key. Its user would consume views without ever receiving an image key.
fn check_keys(keys: &UserPublicKeys) -> Result<(), ProblemDetails> {
    if keys.agreement.is_valid_recipient() {
        return Ok(());
    }
    Err(ProblemDetails::new(
        ProblemCode::BadRequest,
        "the key agreement key cannot be used for encryption; hint: generate new keys",
    ))
}
