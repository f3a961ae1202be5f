//! User registration, lookup and signature verification.
//!
//! A user signs each request with a key that is registered in the ledger. Registering may require an invitation
//! (`invitations.rs`).
//!
//! A *read barrier* waits until this node's ledger has caught up with the leader's.

use std::collections::BTreeMap;

use image_cloud_base::identity::{self, SignedRequestFields};
use image_cloud_protocol::id::{RequestId, UserId};
use image_cloud_protocol::ledger::{LedgerError, LedgerRequest};
use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};
use image_cloud_protocol::sharing_api::{RegisterUserRequest, UserChangeResponse, UserList};
use image_cloud_protocol::user::{
    MAX_SIGNATURE_SKEW_MS, PublicKey, RegistrationAuthorization, SignatureKeyAndTime, UnixMillis, User,
    UserAccountCommand, UserPublicKeys, resolve_recipient,
};

use super::invitations::InvitationService;
use super::ledger::LedgerService;
use super::signature::{AuthenticatedUser, UnverifiedSignature};

const MAX_USERS_PER_PAGE: usize = 1000;

/// Time to register new keys after a reset: one week, the same as for an invitation.
const KEY_RESET_WINDOW_MS: u64 = 7 * 24 * 3_600_000;

/// A signature whose timestamp differs from cluster time by more than this (ten minutes) is rejected without proposing
/// a log entry.
const MAX_CLUSTER_TIME_SKEW_MS: u64 = 5 * MAX_SIGNATURE_SKEW_MS;

/// Selects the users to list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum UserFilter {
    Named(String),
    Id(UserId),
    /// A page of users in ID order, starting after this ID.
    After(Option<UserId>),
}

/// Registers users, and verifies their signatures.
pub(crate) struct UserService {
    ledger: LedgerService,
    invitations: InvitationService,
}

impl UserService {
    pub fn new(ledger: LedgerService, invitations: InvitationService) -> UserService {
        UserService { ledger, invitations }
    }

    /// Verifies the signature of a registered user.
    ///
    /// # Errors
    /// Fails if the signature is invalid or the signer is not registered.
    pub async fn authenticate(&self, unverified: UnverifiedSignature) -> Result<AuthenticatedUser, ProblemDetails> {
        let key = self.signing_key(&unverified).await?;
        self.check_signature(&unverified, &key)
    }

    /// Registers a user. The request must be signed with the keys in `registration`.
    ///
    /// # Errors
    /// Fails if the signature, name, keys or invitation are invalid.
    pub async fn register(
        &self,
        unverified: UnverifiedSignature,
        registration: RegisterUserRequest,
        needs_invitation: bool,
    ) -> Result<UserChangeResponse, ProblemDetails> {
        let RegisterUserRequest { name, keys, invitation } = registration;
        let signer = self.check_signature(&unverified, &keys.signing)?;
        let AuthenticatedUser { user, signed, id } = signer;
        if user != keys.user() || signed.key != keys.id() {
            return Err(ProblemDetails::new(
                ProblemCode::SignatureRefused,
                "the signature's user and key IDs do not match the submitted keys",
            ));
        }
        check_keys(&keys)?;

        let admission = match invitation {
            Some(secret) => {
                let invitation = self.invitations.resolve(&secret, &name, user, id).await?;
                RegistrationAuthorization::Invited(invitation)
            }
            None if needs_invitation => return Err(LedgerError::NotInvited.problem(id)),
            None => RegistrationAuthorization::Open,
        };

        let command = UserAccountCommand::Register { name: name.clone(), keys, admission };
        let commit = self.commit(signer, command).await?;
        self.ledger.read_barrier().await?;
        // A user ID is normally derived from the keys.
        // But a user who re-registers after a key reset keeps their original ID.
        let registered_user = match self.user_named(&name) {
            Some(existing) if existing.keys == keys => existing.id,
            _ => user,
        };
        Ok(UserChangeResponse { commit, user: registered_user })
    }

    fn user_named(&self, name: &str) -> Option<User> {
        let (_, user) = self.ledger.raft().read(|ledger| ledger.user_named(name));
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
        let commit = self.commit(signer, UserAccountCommand::Rotate { to: new_keys }).await?;
        Ok(UserChangeResponse { commit, user: signer.user })
    }

    /// Removes a user from the cluster.
    ///
    /// # Errors
    /// Fails if the user does not exist.
    pub async fn expel(&self, id: RequestId, user: UserId) -> Result<UserChangeResponse, ProblemDetails> {
        let commit = self.ledger.commit_as_administrator(id, UserAccountCommand::Expel { user }).await?;
        Ok(UserChangeResponse { commit, user })
    }

    /// Allows a user who lost their keys to re-register the same name with new keys within a week. The lost
    /// keys are revoked immediately.
    ///
    /// # Errors
    /// Fails if the user does not exist.
    pub async fn reset(&self, id: RequestId, user: UserId) -> Result<UserChangeResponse, ProblemDetails> {
        // The week starts at the ledger's date, so that must be current.
        self.ledger.read_barrier().await?;
        let until = UnixMillis(self.ledger.raft().cluster_time().0.saturating_add(KEY_RESET_WINDOW_MS));
        let commit = self.ledger.commit_as_administrator(id, UserAccountCommand::Reset { user, until }).await?;
        Ok(UserChangeResponse { commit, user })
    }

    /// Lists the users that match `filter`.
    ///
    /// # Errors
    /// Fails if the read barrier cannot reach a quorum.
    pub async fn list(&self, filter: UserFilter) -> Result<UserList, ProblemDetails> {
        self.ledger.read_barrier().await?;
        let (commit, ledger) = self.ledger.raft().ledger();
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

    /// Looks up each recipient by user name or ID, and returns the number of views per user ID. It reads only the local
    /// state, because encrypting an image must work without a quorum.
    ///
    /// # Errors
    /// Fails if a user is unknown or listed twice.
    pub fn resolve(&self, recipients: Vec<(String, u64)>) -> Result<BTreeMap<UserId, u64>, ProblemDetails> {
        let mut views_by_user = BTreeMap::new();
        for (name_or_id, views) in recipients {
            let record = match name_or_id.parse() {
                Ok(id) => self.ledger.user(id),
                Err(_) => self.user_named(&name_or_id),
            };
            let user = resolve_recipient(&name_or_id, record)
                .map_err(|detail| ProblemDetails::new(ProblemCode::NotFound, detail))?;
            let previous = views_by_user.insert(user.id, views);
            if previous.is_some() {
                let detail = format!("{} is listed twice", user.name);
                return Err(ProblemDetails::new(ProblemCode::BadRequest, detail));
            }
        }
        Ok(views_by_user)
    }

    /// Commits a user's command, and returns its position in the log.
    async fn commit(&self, signer: AuthenticatedUser, command: UserAccountCommand) -> Result<u64, ProblemDetails> {
        let request = LedgerRequest::User { signed: Some(signer.signed), command };
        let applied = self.ledger.commit_as(signer.user, signer.id, request).await?;
        Ok(applied.result.commit)
    }

    /// Returns the public key that must have made the signature. If the user or key is unknown locally, catches up with
    /// the leader first.
    async fn signing_key(&self, unverified: &UnverifiedSignature) -> Result<PublicKey, ProblemDetails> {
        let identity::AuthorizationHeader { user, key: key_id, .. } = unverified.authorization;
        let may_sign =
            |record: &User| record.keys.id() == key_id && !record.is_expelled && !self.has_revoked_keys(user);
        if let Some(record) = self.ledger.user(user).filter(may_sign) {
            return Ok(record.keys.signing);
        }
        self.ledger.read_barrier().await?;
        let Some(record) = self.ledger.user(user) else {
            return Err(LedgerError::UnknownCaller.problem(unverified.id));
        };
        if may_sign(&record) {
            return Ok(record.keys.signing);
        }
        let error = if record.is_expelled {
            LedgerError::UserExpelled
        } else if self.has_revoked_keys(user) {
            LedgerError::KeysReset
        } else {
            LedgerError::KeyReplaced
        };
        Err(error.problem(unverified.id))
    }

    fn has_revoked_keys(&self, user: UserId) -> bool {
        let (_, is_revoked) = self.ledger.raft().read(|ledger| ledger.has_revoked_keys(user));
        is_revoked
    }

    fn check_signature(
        &self,
        unverified: &UnverifiedSignature,
        key: &PublicKey,
    ) -> Result<AuthenticatedUser, ProblemDetails> {
        let cluster = self.ledger.cluster_id()?;
        let UnverifiedSignature { authorization, id, method, path } = unverified;
        let identity::AuthorizationHeader { user, key: key_id, at: signed_at, body, signature } = *authorization;
        let request = SignedRequestFields { cluster, user, key: key_id, method, path, body, at: signed_at, id: *id };
        if !request.is_signed_by(key, &signature) {
            let detail = "invalid signature: it was created for a different request or cluster, or with different keys";
            return Err(ProblemDetails::new(ProblemCode::SignatureRefused, detail));
        }
        // The ledger checks the timestamp precisely against the log entry. This coarse check avoids an entry for a
        // signature that would certainly fail.
        let now = self.ledger.raft().cluster_time();
        if signed_at.0.abs_diff(now.0) > MAX_CLUSTER_TIME_SKEW_MS {
            return Err(LedgerError::NotOfThisTime { now_unix_ms: now.0 }.problem(*id));
        }
        Ok(AuthenticatedUser { user, signed: SignatureKeyAndTime { key: key_id, at: signed_at }, id: *id })
    }
}

/// Rejects an unusable key agreement key. Its user would consume views without ever receiving an image key.
fn check_keys(keys: &UserPublicKeys) -> Result<(), ProblemDetails> {
    if identity::is_valid_recipient(&keys.agreement) {
        return Ok(());
    }
    Err(ProblemDetails::new(
        ProblemCode::BadRequest,
        "the key agreement key cannot be used for encryption; hint: generate new keys",
    ))
}
