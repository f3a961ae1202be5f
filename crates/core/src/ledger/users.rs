//! The user table. Names are first come, first served, and case-insensitive: `Alice` and `alice` are the same name.
//!
//! The table stores only the hash of an invitation, never its secret, because every node stores the log and the
//! snapshots.
//!
//! A *receipt* records that an administrator's command was applied, so that a retry has no effect. It is derived from
//! the request ID and stored among the invitations until it expires, but nobody can register with it.
//!
//! A *key reset* lets a user who has lost their keys register their name again with new ones. A user's ID is
//! derived from the keys with which they first registered, and stays the same when their keys change.

use image_cloud_protocol::cluster_version::ClusterVersion;
use image_cloud_protocol::id::{RequestId, UserId, UserKeyId};
use image_cloud_protocol::ledger::{CommandCaller, LedgerError, LedgerWriteCommand};
use image_cloud_protocol::user::{
    InvitationId, MAX_SIGNATURE_SKEW_MS, RegistrationAuthorization, SignatureKeyAndTime, UnixMillis, User,
    UserAccountCommand, UserPublicKeys,
};
use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use serde::{Deserialize, Serialize};

use super::snapshot_serde;

/// Approximate size of a user record, excluding the name.
const USER_BYTES: u64 = 256;
/// Approximate size of an invitation or a receipt.
const INVITATION_BYTES: u64 = 64;

/// Maximum number of outstanding invitations.
const MAX_INVITATIONS: usize = 10_000;

/// Replaces the key ID of a user whose keys were reset, until they register new keys.
const REVOKED_KEY: UserKeyId = UserKeyId([0; 8]);

/// Replaces the deadline of a key reset once the user has registered new keys, so that the reset works only once.
const ELAPSED_DEADLINE: UnixMillis = UnixMillis(0);

/// Users and invitations. Backed by persistent maps, so clones are cheap.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "UserTableSnapshot")]
pub(super) struct UserTable {
    users: OrdMap<UserId, UserRecord>,
    /// Outstanding invitations and receipts, and their expiry times.
    invitations: OrdMap<InvitationId, UnixMillis>,
    /// Index of users by lowercase name.
    #[serde(skip_serializing)]
    names: OrdMap<String, UserId>,
    #[serde(skip_serializing)]
    name_bytes: u64,
    /// Serialized separately in a snapshot.
    #[serde(skip_serializing)]
    pub resets: UserKeyResetTable,
}

/// The snapshot representation of the table, without the derived indexes.
#[derive(Deserialize)]
#[serde(rename = "StoredUsers")]
struct UserTableSnapshot {
    #[serde(deserialize_with = "snapshot_serde::map::<UserId, _, _, _>")]
    users: OrdMap<UserId, UserRecord>,
    #[serde(deserialize_with = "snapshot_serde::map::<InvitationId, _, _, _>")]
    invitations: OrdMap<InvitationId, UnixMillis>,
}

impl From<UserTableSnapshot> for UserTable {
    fn from(UserTableSnapshot { users, invitations }: UserTableSnapshot) -> UserTable {
        let names = users.iter().map(|(id, record)| (fold_case(&record.name), *id)).collect();
        let name_bytes = users.values().map(|record| record.name.len() as u64).sum();
        UserTable { users, invitations, names, name_bytes, resets: UserKeyResetTable::default() }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Entry")]
struct UserRecord {
    name: String,
    keys: UserPublicKeys,
    /// The ID of `keys`, or [`REVOKED_KEY`].
    key: UserKeyId,
    is_expelled: bool,
}

impl UserRecord {
    fn to_user(&self, id: UserId, resets: &UserKeyResetTable) -> User {
        let reset_at = resets.0.get(&id).and_then(|reset| reset.reset_at);
        User { id, name: self.name.clone(), keys: self.keys, is_expelled: self.is_expelled, reset: reset_at }
    }
}

/// Pending and completed key resets, authorized by an administrator.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Resets")]
pub struct UserKeyResetTable(
    #[serde(deserialize_with = "snapshot_serde::map::<UserId, _, _, _>")] OrdMap<UserId, UserKeyResetRecord>,
);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Reset")]
struct UserKeyResetRecord {
    /// Deadline for registering the name with new keys, or [`ELAPSED_DEADLINE`] once the user has done so.
    until: UnixMillis,
    /// When the keys were last reset.
    #[serde(rename = "done")]
    reset_at: Option<UnixMillis>,
}

impl UserTable {
    /// Checks that the signature is recent and uses the current keys of a user who is not expelled, and returns that
    /// user. The node that received the request has already verified the signature itself.
    pub fn authenticate(
        &self,
        caller: CommandCaller,
        signed: SignatureKeyAndTime,
        entry_timestamp: UnixMillis,
    ) -> Result<UserId, LedgerError> {
        let CommandCaller::User(user) = caller else { return Err(LedgerError::UnknownCaller) };
        let record = self.users.get(&user).ok_or(LedgerError::UnknownCaller)?;
        if record.is_expelled {
            return Err(LedgerError::UserExpelled);
        }
        if record.key == REVOKED_KEY {
            return Err(LedgerError::KeysReset);
        }
        if record.key != signed.key {
            return Err(LedgerError::KeyReplaced);
        }
        check_signature_time(signed, entry_timestamp)?;
        Ok(user)
    }

    /// Applies a command. A command that was already applied succeeds without effect.
    pub fn apply(
        &mut self,
        write: &LedgerWriteCommand,
        signed: Option<SignatureKeyAndTime>,
        command: &UserAccountCommand,
        entry_timestamp: UnixMillis,
        version: ClusterVersion,
    ) -> Result<(), LedgerError> {
        let caller = write.caller;
        match command {
            UserAccountCommand::Register { name, keys, admission } => {
                // `KeyReplaced` is the error for any request that is not signed with the expected keys.
                let signed = signed.ok_or(LedgerError::KeyReplaced)?;
                let is_self_signed = signed.key == keys.id() && caller == CommandCaller::User(keys.user());
                if !is_self_signed {
                    return Err(LedgerError::KeyReplaced);
                }
                check_signature_time(signed, entry_timestamp)?;
                self.register(name, *keys, *admission, entry_timestamp)
            }
            UserAccountCommand::Rotate { to: new_keys } => {
                let signed = signed.ok_or(LedgerError::KeyReplaced)?;
                let user = self.authenticate(caller, signed, entry_timestamp)?;
                self.replace_keys(user, *new_keys);
                Ok(())
            }
            UserAccountCommand::Invite { invitation, until } => {
                require_administrator(caller)?;
                self.invite(&[*invitation], *until, entry_timestamp)
            }
            UserAccountCommand::InviteOnce { invitation, receipt, until } => {
                require_administrator(caller)?;
                if self.has_receipt(*receipt, entry_timestamp) {
                    return Ok(());
                }
                self.invite(&[*invitation, *receipt], *until, entry_timestamp)
            }
            UserAccountCommand::Expel { user } => {
                require_administrator(caller)?;
                let record = self.users.get_mut(user).ok_or(LedgerError::NoSuchUser)?;
                record.is_expelled = true;
                Ok(())
            }
            UserAccountCommand::Reset { user, until } => {
                require_administrator(caller)?;
                self.start_key_reset(write.id, *user, *until, entry_timestamp, version)
            }
        }
    }

    /// Lets the user register new keys before `until`. From cluster version 9, also revokes the current keys.
    fn start_key_reset(
        &mut self,
        request: RequestId,
        user: UserId,
        until: UnixMillis,
        entry_timestamp: UnixMillis,
        version: ClusterVersion,
    ) -> Result<(), LedgerError> {
        // The ledger recognizes a duplicate by its cached result, but only for a few minutes. A signature expires
        // in that time, but the admin token does not. Without a receipt, a late duplicate would reset the keys again.
        let request_and_user = [&request.0[..], &user.0].concat();
        let receipt = InvitationId(blake3::derive_key("image-cloud 2026 reset receipt v1", &request_and_user));
        if self.has_receipt(receipt, entry_timestamp) {
            return Ok(());
        }

        let record = self.users.get_mut(&user).ok_or(LedgerError::NoSuchUser)?;
        if record.is_expelled {
            return Err(LedgerError::UserExpelled);
        }
        if version >= ClusterVersion::KEY_REVOCATION {
            record.key = REVOKED_KEY;
        }
        if version >= ClusterVersion::COMMAND_DEDUPLICATION {
            self.invitations.insert(receipt, until);
        }
        let last_reset = self.resets.0.get(&user).and_then(|reset| reset.reset_at);
        self.resets.0.insert(user, UserKeyResetRecord { until, reset_at: last_reset });
        Ok(())
    }

    /// Creates a user, or completes the key reset of the user who owns the name.
    fn register(
        &mut self,
        name: &str,
        keys: UserPublicKeys,
        admission: RegistrationAuthorization,
        entry_timestamp: UnixMillis,
    ) -> Result<(), LedgerError> {
        let id_from_keys = keys.user();
        let folded_name = fold_case(name);
        let name_owner = self.names.get(&folded_name).copied();
        // First handle keys that the name's owner has registered before.
        if let Some(owner) = name_owner
            && let Some(record) = self.users.get(&owner)
        {
            let are_original_keys = owner == id_from_keys;

            // After a key reset, the user cannot register the revoked keys or the original ones again.
            let are_keys_revoked = record.key == REVOKED_KEY;
            let were_keys_used_before = record.keys == keys || are_original_keys;
            if are_keys_revoked && were_keys_used_before {
                return Err(LedgerError::KeysReset);
            }

            // A retry of the first registration succeeds without effect, even if the user has changed keys since.
            if are_original_keys && !record.is_expelled {
                return Ok(());
            }
            // Registering the user's current keys again also succeeds without effect.
            if record.key == keys.id() {
                return Ok(());
            }
        }

        // Check the invitation first, so that uninvited callers cannot probe for names.
        if let RegistrationAuthorization::Invited(invitation) = admission
            && !self.is_invited(invitation, entry_timestamp)
        {
            return Err(LedgerError::NotInvited);
        }
        if self.users.contains_key(&id_from_keys) {
            return Err(LedgerError::KeysTaken);
        }
        if let Some(owner) = name_owner
            && !self.is_key_reset_allowed(owner, entry_timestamp)
        {
            return Err(LedgerError::NameTaken);
        }

        if let RegistrationAuthorization::Invited(invitation) = admission {
            self.invitations.remove(&invitation);
        }
        if let Some(owner) = name_owner {
            self.complete_key_reset(owner, keys, entry_timestamp);
        } else {
            self.name_bytes += name.len() as u64;
            self.names.insert(folded_name, id_from_keys);
            let record = UserRecord { name: name.to_owned(), keys, key: keys.id(), is_expelled: false };
            self.users.insert(id_from_keys, record);
        }
        Ok(())
    }

    /// Gives the user new keys, and marks the reset as used. The user keeps their ID and all rights.
    fn complete_key_reset(&mut self, user: UserId, keys: UserPublicKeys, entry_timestamp: UnixMillis) {
        self.replace_keys(user, keys);
        let completed = UserKeyResetRecord { until: ELAPSED_DEADLINE, reset_at: Some(entry_timestamp) };
        self.resets.0.insert(user, completed);
    }

    fn replace_keys(&mut self, user: UserId, keys: UserPublicKeys) {
        if let Some(record) = self.users.get_mut(&user) {
            record.keys = keys;
            record.key = keys.id();
        }
    }

    fn has_receipt(&self, receipt: InvitationId, entry_timestamp: UnixMillis) -> bool {
        self.invitation_expiry(receipt, entry_timestamp).is_some()
    }

    /// Whether an administrator has allowed this user to register with new keys.
    pub fn is_key_reset_allowed(&self, user: UserId, entry_timestamp: UnixMillis) -> bool {
        self.resets.0.get(&user).is_some_and(|reset| reset.until > entry_timestamp)
    }

    /// Removes expired invitations and stores `ids`: an invitation, optionally followed by its receipt.
    fn invite(
        &mut self,
        ids: &[InvitationId],
        until: UnixMillis,
        entry_timestamp: UnixMillis,
    ) -> Result<(), LedgerError> {
        let unexpired = self.invitations.iter().filter(|(_, expiry)| **expiry > entry_timestamp);
        self.invitations = unexpired.map(|(id, expiry)| (*id, *expiry)).collect();
        // With receipts, each invitation takes two entries, so the limit on entries doubles.
        let entries_per_invitation = ids.len();
        if self.invitations.len() >= MAX_INVITATIONS * entries_per_invitation {
            return Err(LedgerError::TooManyInvitations);
        }
        self.invitations.extend(ids.iter().map(|id| (*id, until)));
        Ok(())
    }

    /// Returns the expiry time of an unused invitation or of a receipt, unless it has passed.
    pub fn invitation_expiry(&self, invitation: InvitationId, entry_timestamp: UnixMillis) -> Option<UnixMillis> {
        self.invitations.get(&invitation).copied().filter(|until| *until > entry_timestamp)
    }

    /// Whether the user's keys were revoked by a reset and have not been replaced yet.
    pub fn has_revoked_keys(&self, user: UserId) -> bool {
        self.users.get(&user).is_some_and(|record| record.key == REVOKED_KEY)
    }

    /// Whether the invitation is unused and has not expired.
    pub fn is_invited(&self, invitation: InvitationId, entry_timestamp: UnixMillis) -> bool {
        self.invitation_expiry(invitation, entry_timestamp).is_some()
    }

    /// Whether this user can be granted rights to images.
    pub fn can_hold_rights(&self, user: UserId) -> bool {
        self.users.get(&user).is_some_and(|record| !record.is_expelled)
    }

    /// Whether any user who is in both tables is expelled in only one of them.
    pub fn differs_in_expelled_users(&self, other: &UserTable) -> bool {
        self.users.diff(&other.users).any(|change| match change {
            DiffItem::Update { old: (_, old), new: (_, new) } => old.is_expelled != new.is_expelled,
            _ => false,
        })
    }

    pub fn get(&self, user: UserId) -> Option<User> {
        self.users.get(&user).map(|record| record.to_user(user, &self.resets))
    }

    pub fn find_by_name(&self, name: &str) -> Option<User> {
        self.get(*self.names.get(&fold_case(name))?)
    }

    /// Lists users in ID order, starting after `after`.
    pub fn list(&self, after: Option<UserId>, limit: usize) -> Vec<User> {
        use std::ops::Bound::{Excluded, Unbounded};
        let start = after.map_or(Unbounded, Excluded);
        let range = self.users.range((start, Unbounded));
        range.take(limit).map(|(id, record)| record.to_user(*id, &self.resets)).collect()
    }

    pub fn len(&self) -> usize {
        self.users.len()
    }

    /// Approximate size of the table, in bytes.
    pub fn footprint_bytes(&self) -> u64 {
        // Each name is stored twice: in the user's record and in the index.
        2 * self.name_bytes + USER_BYTES * self.users.len() as u64 + INVITATION_BYTES * self.invitations.len() as u64
    }
}

/// Rejects any caller but an administrator. The node that received the request has already checked the admin token.
fn require_administrator(caller: CommandCaller) -> Result<(), LedgerError> {
    if caller == CommandCaller::Administrator { Ok(()) } else { Err(LedgerError::NotAnAdministrator) }
}

fn fold_case(name: &str) -> String {
    name.to_lowercase()
}

/// Rejects a signature whose timestamp is too far from the entry's.
fn check_signature_time(signed: SignatureKeyAndTime, entry_timestamp: UnixMillis) -> Result<(), LedgerError> {
    let is_within_window = signed.at.0.abs_diff(entry_timestamp.0) <= MAX_SIGNATURE_SKEW_MS;
    if is_within_window { Ok(()) } else { Err(LedgerError::NotOfThisTime { now_unix_ms: entry_timestamp.0 }) }
}
