//! User registration, lookup and signature verification.

use std::collections::BTreeMap;

use image_cloud_base::id::{RequestId, UserId};
use image_cloud_base::identity::{self, ClusterReader, SignedRequest};
use image_cloud_base::protocol::cluster_version::Level;
use image_cloud_base::protocol::invitation::{SECRET_BYTES, secret_text};
use image_cloud_base::protocol::ledger::{Caller, RefusedWhy, Request, Write};
use image_cloud_base::protocol::problem::{Problem, ProblemCode};
use image_cloud_base::protocol::sharing::{ClusterIdentity, Registration, UserChanged, Users};
use image_cloud_base::protocol::user::{
    Admission, Date, InvitationId, PublicKey, SIGNED_WITHIN_MS, Signed, User, UserCommand, UserKeys, reader,
};
use image_cloud_core::ledger::Ledger;

use super::rights::RightsDesk;
use super::signer::{Authenticated, Claim};
use crate::jobs::random_bytes;

const USERS_LIMIT: usize = 1000;

/// Time to register new keys after a reset: one week, the same as for an invitation.
const RESET_MS: u64 = 7 * 24 * 3_600_000;

/// A signature whose timestamp differs from cluster time by more than this (ten minutes) is rejected without proposing
/// a log entry.
const FAR_OFF_MS: u64 = 5 * SIGNED_WITHIN_MS;

/// `Retry-After` value while the cluster version is too old for named invitations, in milliseconds.
const LEVEL_PAUSE_MS: u64 = 100;

/// Selects the users to list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WhichUsers {
    Named(String),
    Id(UserId),
    /// A page of users in ID order, starting after this ID.
    After(Option<UserId>),
}

impl RightsDesk {
    /// Returns the cluster time, which is independent of the local clock.
    pub fn date(&self) -> Date {
        self.ledger.raft.date()
    }

    /// Returns the cluster ID, public key and time that a client needs to sign requests. `needs_invitation` and `nodes`
    /// depend on the client.
    ///
    /// # Errors
    /// Fails if the cluster ID is not known yet.
    pub fn identity(&self, needs_invitation: bool, nodes: Vec<String>) -> Result<ClusterIdentity, Problem> {
        let cluster_key = self.tools.keys.current();
        let reader = ClusterReader::new(cluster_key.secret_bytes());
        Ok(ClusterIdentity {
            cluster_id: self.cluster()?,
            key_id: cluster_key.id().to_string(),
            public_key: reader.public(),
            now: self.date(),
            needs_invitation,
            keeps_pictures: self.kept.is_on(),
            nodes,
        })
    }

    /// Verifies the signature of a registered user.
    ///
    /// # Errors
    /// Fails if the signature is invalid or the signer is not registered.
    pub async fn authenticate(&self, claim: Claim) -> Result<Authenticated, Problem> {
        let key = self.key_of(&claim).await?;
        self.check_signature(&claim, &key)
    }

    /// Registers a user. The request must be signed with the keys in `registration`.
    ///
    /// # Errors
    /// Fails if the signature, name, keys or invitation are invalid.
    pub async fn register(
        &self,
        claim: Claim,
        registration: Registration,
        needs_invitation: bool,
    ) -> Result<UserChanged, Problem> {
        let Registration { name, keys, invitation } = registration;
        let Authenticated { user, signed, id } = self.check_signature(&claim, &keys.signing)?;
        if user != keys.user() || signed.key != keys.id() {
            return Err(Problem::new(ProblemCode::SignatureRefused, "the signature is in the name of other keys"));
        }
        check_keys(&keys)?;
        let admission = match invitation {
            Some(secret) => {
                let ids = [invitation_id(&secret, Some(&name)), invitation_id(&secret, None)];
                let find = || self.ledger.raft.read(|ledger| ids.into_iter().find(|id| ledger.is_invited(*id))).1;
                let is_user = self.user(user).is_some();
                // Look up the invitation before proposing, so that guessing cannot create log entries.
                let mut found = find();
                if found.is_none() && !is_user {
                    self.wait_for_latest().await?;
                    found = Some(find().ok_or_else(|| RefusedWhy::NotInvited.problem(id))?);
                }
                // The ledger ignores the invitation if the user is already registered.
                Admission::Invited(found.unwrap_or(ids[0]))
            }
            None if needs_invitation => return Err(RefusedWhy::NotInvited.problem(id)),
            None => Admission::Open,
        };
        let command = UserCommand::Register { name: name.clone(), keys, admission };
        let commit = self.change_users(Caller::User(user), id, Some(signed), command).await?;
        self.wait_for_latest().await?;
        // A user who re-registers after a key reset keeps their original ID.
        let known = self.ledger.raft.read(|ledger| ledger.user_named(&name)).1;
        let user = known.filter(|known| known.keys == keys).map_or(user, |known| known.id);
        Ok(UserChanged { commit, user })
    }

    /// Replaces the signer's keys.
    ///
    /// # Errors
    /// Fails if the new keys are invalid or the old keys were replaced concurrently.
    pub async fn rotate(&self, signer: Authenticated, to: UserKeys) -> Result<UserChanged, Problem> {
        check_keys(&to)?;
        let Authenticated { user, signed, id } = signer;
        let command = UserCommand::Rotate { to };
        let commit = self.change_users(Caller::User(user), id, Some(signed), command).await?;
        Ok(UserChanged { commit, user })
    }

    /// Creates an invitation that is valid for `for_ms` milliseconds, optionally restricted to `name`. Returns its
    /// secret and expiry time.
    ///
    /// # Errors
    /// Fails if the name is taken or too many invitations are pending.
    pub async fn invite(
        &self,
        id: RequestId,
        for_ms: u64,
        name: Option<&str>,
    ) -> Result<([u8; SECRET_BYTES], Date), Problem> {
        if let Some(name) = name {
            if self.ledger.raft.level() < Level::NAMED_INVITATIONS {
                // A new cluster reaches this version shortly after it starts.
                let detail = "not all nodes know invitations with a name yet: if some run the older release, replace their programs, then run \
                              `client upgrade finish`";
                return Err(Problem::new(ProblemCode::NoClusterId, detail).retry_after(LEVEL_PAUSE_MS));
            }
            self.wait_for_latest().await?;
            let is_taken = |ledger: &Ledger| ledger.user_named(name).is_some() && !ledger.may_have_new_keys(name);
            if self.ledger.raft.read(is_taken).1 {
                return Err(RefusedWhy::NameTaken.problem(id));
            }
        }
        let secret = random_bytes()?;
        let until = Date(self.date().0.saturating_add(for_ms));
        let command = UserCommand::Invite { invitation: invitation_id(&secret_text(&secret), name), until };
        self.change_users(Caller::Administrator, id, None, command).await?;
        Ok((secret, until))
    }

    /// Removes a user from the cluster.
    ///
    /// # Errors
    /// Fails if the user does not exist.
    pub async fn expel(&self, id: RequestId, user: UserId) -> Result<UserChanged, Problem> {
        let commit = self.change_users(Caller::Administrator, id, None, UserCommand::Expel { user }).await?;
        Ok(UserChanged { commit, user })
    }

    /// Allows a user who lost their keys to re-register the same name with new keys within a week.
    ///
    /// # Errors
    /// Fails if the user does not exist or the cluster upgrade is not finalized.
    pub async fn reset(&self, id: RequestId, user: UserId) -> Result<UserChanged, Problem> {
        if self.ledger.raft.level() < Level::KEEPS_PICTURES {
            let detail = "not all nodes know this command yet: finish the upgrade with `client upgrade finish`";
            return Err(Problem::new(ProblemCode::Conflict, detail));
        }
        let until = Date(self.date().0.saturating_add(RESET_MS));
        let commit = self.change_users(Caller::Administrator, id, None, UserCommand::Reset { user, until }).await?;
        Ok(UserChanged { commit, user })
    }

    /// Lists the users that match `which`.
    ///
    /// # Errors
    /// Fails if the read barrier cannot reach a quorum.
    pub async fn users(&self, which: WhichUsers) -> Result<Users, Problem> {
        self.wait_for_latest().await?;
        let (commit, ledger) = self.ledger.raft.ledger();
        let mut users = match &which {
            WhichUsers::Named(name) => ledger.user_named(name).into_iter().collect(),
            WhichUsers::Id(id) => ledger.user(*id).into_iter().collect(),
            WhichUsers::After(after) => ledger.users(*after, USERS_LIMIT + 1),
        };
        let more = users.len() > USERS_LIMIT;
        users.truncate(USERS_LIMIT);
        Ok(Users { commit, users, more })
    }

    /// Resolves user names or IDs from the local state, because sealing must work without a quorum.
    ///
    /// # Errors
    /// Fails if a user is unknown or listed twice.
    pub fn resolve(&self, rights: Vec<(String, u64)>) -> Result<BTreeMap<UserId, u64>, Problem> {
        let mut resolved = BTreeMap::new();
        for (name, views) in rights {
            let found = match name.parse() {
                Ok(id) => self.user(id),
                Err(_) => self.ledger.raft.read(|ledger| ledger.user_named(&name)).1,
            };
            let user = reader(&name, found).map_err(|detail| Problem::new(ProblemCode::NotFound, detail))?;
            if resolved.insert(user.id, views).is_some() {
                let detail = format!("{} is named twice", user.name);
                return Err(Problem::new(ProblemCode::BadRequest, detail));
            }
        }
        Ok(resolved)
    }

    async fn change_users(
        &self,
        caller: Caller,
        id: RequestId,
        signed: Option<Signed>,
        command: UserCommand,
    ) -> Result<u64, Problem> {
        let request = Request::User { signed, command };
        Ok(self.write(Write { caller, id, request }).await?.answer.commit)
    }

    /// Returns the public key that must have signed `claim`. If the user or key is unknown locally, catches up with the
    /// leader first.
    async fn key_of(&self, claim: &Claim) -> Result<PublicKey, Problem> {
        let (user, key) = (claim.authorization.user, claim.authorization.key);
        let is_current = |found: &User| found.keys.id() == key && !found.is_expelled;
        if let Some(found) = self.user(user).filter(is_current) {
            return Ok(found.keys.signing);
        }
        self.wait_for_latest().await?;
        match self.user(user) {
            Some(found) if is_current(&found) => Ok(found.keys.signing),
            Some(found) if found.is_expelled => Err(RefusedWhy::UserExpelled.problem(claim.id)),
            Some(_) => Err(RefusedWhy::KeyReplaced.problem(claim.id)),
            None => Err(RefusedWhy::UnknownCaller.problem(claim.id)),
        }
    }

    fn check_signature(&self, claim: &Claim, key: &PublicKey) -> Result<Authenticated, Problem> {
        let cluster = self.cluster()?;
        let Claim { authorization, id, method, path } = claim;
        let identity::Authorization { user, key: key_id, at, body, signature } = *authorization;
        let request = SignedRequest { cluster, user, key: key_id, method, path, body, at, id: *id };
        if !request.is_signed_by(key, &signature) {
            let detail = "the signature does not fit the request: it was made for another request, another cluster, or with other keys";
            return Err(Problem::new(ProblemCode::SignatureRefused, detail));
        }
        // `apply` checks the timestamp precisely against the log entry. This coarse check avoids an entry for a
        // signature that would certainly fail.
        let now = self.date();
        if at.0.abs_diff(now.0) > FAR_OFF_MS {
            return Err(RefusedWhy::NotOfThisTime { now_unix_ms: now.0 }.problem(*id));
        }
        Ok(Authenticated { user, signed: Signed { key: key_id, at }, id: *id })
    }
}

/// Derives the hash under which the ledger stores an invitation; the secret itself is never stored. A named invitation
/// includes the name in the hash, so its secret is invalid for any other name.
fn invitation_id(secret: &str, name: Option<&str>) -> InvitationId {
    let secret = secret.trim();
    InvitationId(match name {
        None => blake3::derive_key("image-cloud 2026 invitation v1", secret.as_bytes()),
        Some(name) => {
            // Names cannot contain spaces, so the concatenation is unambiguous.
            let both = format!("{secret} {}", name.to_lowercase());
            blake3::derive_key("image-cloud 2026 invitation for a name v1", both.as_bytes())
        }
    })
}

/// Rejects an unusable key agreement key. Its user would consume views without ever receiving an image key.
fn check_keys(keys: &UserKeys) -> Result<(), Problem> {
    if keys.agreement.takes_seals() {
        return Ok(());
    }
    Err(Problem::new(ProblemCode::BadRequest, "nothing can be encrypted to this key for agreement: make other keys"))
}
