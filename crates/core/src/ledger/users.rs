//! The user table. Names are first come, first served, and case-insensitive: `Alice` and `alice` are the same name.
//!
//! The table stores only the hash of an invitation, never its secret, because every node stores the log and the
//! snapshots.

use image_cloud_base::id::{UserId, UserKeyId};
use image_cloud_base::protocol::ledger::{Caller, RefusedWhy};
use image_cloud_base::protocol::user::{
    Admission, Date, InvitationId, SIGNED_WITHIN_MS, Signed, User, UserCommand, UserKeys,
};
use imbl::OrdMap;
use serde::{Deserialize, Serialize};

use super::snapshot_serde;

/// Approximate size of a user record, excluding the name.
const USER_BYTES: u64 = 256;

/// Maximum number of outstanding invitations.
const INVITATIONS_LIMIT: usize = 10_000;

/// Users and invitations. Backed by persistent maps, so clones are cheap.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredUsers")]
pub(super) struct Users {
    users: OrdMap<UserId, Entry>,
    /// Outstanding invitations and their expiry times.
    invitations: OrdMap<InvitationId, Date>,
    /// Index of users by lowercase name.
    #[serde(skip_serializing)]
    names: OrdMap<String, UserId>,
    #[serde(skip_serializing)]
    name_bytes: u64,
    /// Serialized separately in a snapshot.
    #[serde(skip_serializing)]
    pub resets: Resets,
}

/// The snapshot representation of the table, without the derived indexes.
#[derive(Deserialize)]
struct StoredUsers {
    #[serde(deserialize_with = "snapshot_serde::map::<UserId, _, _, _>")]
    users: OrdMap<UserId, Entry>,
    #[serde(deserialize_with = "snapshot_serde::map::<InvitationId, _, _, _>")]
    invitations: OrdMap<InvitationId, Date>,
}

impl From<StoredUsers> for Users {
    fn from(StoredUsers { users, invitations }: StoredUsers) -> Users {
        let names = users.iter().map(|(id, entry)| (fold_case(&entry.name), *id)).collect();
        let name_bytes = users.values().map(|entry| entry.name.len() as u64).sum();
        Users { users, invitations, names, name_bytes, resets: Resets::default() }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Entry {
    name: String,
    keys: UserKeys,
    key: UserKeyId,
    is_expelled: bool,
}

impl Entry {
    fn to_user(&self, id: UserId, resets: &Resets) -> User {
        let reset = resets.0.get(&id).and_then(|reset| reset.done);
        User { id, name: self.name.clone(), keys: self.keys, is_expelled: self.is_expelled, reset }
    }
}

/// Pending and completed key resets, authorized by an administrator.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resets(#[serde(deserialize_with = "snapshot_serde::map::<UserId, _, _, _>")] OrdMap<UserId, Reset>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Reset {
    /// Deadline for registering the name with new keys.
    until: Date,
    /// When the keys were last reset.
    done: Option<Date>,
}

fn fold_case(name: &str) -> String {
    name.to_lowercase()
}

/// Rejects a signature whose timestamp is too far from the entry's.
fn check_time(signed: Signed, entry_date: Date) -> Result<(), RefusedWhy> {
    let is_near = signed.at.0.abs_diff(entry_date.0) <= SIGNED_WITHIN_MS;
    if is_near { Ok(()) } else { Err(RefusedWhy::NotOfThisTime { now_unix_ms: entry_date.0 }) }
}

impl Users {
    /// Checks that the signature is recent and uses the current keys of a user who is not expelled, and returns that
    /// user. The node that received the request has already verified the signature itself.
    pub fn check(&self, caller: Caller, signed: Signed, entry_date: Date) -> Result<UserId, RefusedWhy> {
        let Caller::User(user) = caller else { return Err(RefusedWhy::UnknownCaller) };
        let entry = self.users.get(&user).ok_or(RefusedWhy::UnknownCaller)?;
        if entry.is_expelled {
            return Err(RefusedWhy::UserExpelled);
        }
        if entry.key != signed.key {
            return Err(RefusedWhy::KeyReplaced);
        }
        check_time(signed, entry_date)?;
        Ok(user)
    }

    /// Applies a command. A command that was already applied succeeds without effect.
    pub fn apply(
        &mut self,
        caller: Caller,
        signed: Option<Signed>,
        command: &UserCommand,
        entry_date: Date,
    ) -> Result<(), RefusedWhy> {
        match command {
            UserCommand::Register { name, keys, admission } => {
                let signed = signed.filter(|signed| signed.key == keys.id() && caller == Caller::User(keys.user()));
                check_time(signed.ok_or(RefusedWhy::KeyReplaced)?, entry_date)?;
                self.register(name, *keys, *admission, entry_date)
            }
            UserCommand::Rotate { to } => {
                let user = self.check(caller, signed.ok_or(RefusedWhy::KeyReplaced)?, entry_date)?;
                if let Some(entry) = self.users.get_mut(&user) {
                    (entry.keys, entry.key) = (*to, to.id());
                }
                Ok(())
            }
            // The remaining commands require an administrator. The node that received the request has checked the admin
            // token.
            _ if caller != Caller::Administrator => Err(RefusedWhy::NotAnAdministrator),
            UserCommand::Invite { invitation, until } => {
                self.invitations = self
                    .invitations
                    .iter()
                    .filter(|(_, until)| **until > entry_date)
                    .map(|(id, until)| (*id, *until))
                    .collect();
                if self.invitations.len() >= INVITATIONS_LIMIT {
                    return Err(RefusedWhy::TooManyInvitations);
                }
                self.invitations.insert(*invitation, *until);
                Ok(())
            }
            UserCommand::Expel { user } => {
                self.users.get_mut(user).ok_or(RefusedWhy::NoSuchUser)?.is_expelled = true;
                Ok(())
            }
            UserCommand::Reset { user, until } => {
                let entry = self.users.get(user).ok_or(RefusedWhy::NoSuchUser)?;
                if entry.is_expelled {
                    return Err(RefusedWhy::UserExpelled);
                }
                let done = self.resets.0.get(user).and_then(|reset| reset.done);
                self.resets.0.insert(*user, Reset { until: *until, done });
                Ok(())
            }
        }
    }

    fn register(
        &mut self,
        name: &str,
        keys: UserKeys,
        admission: Admission,
        entry_date: Date,
    ) -> Result<(), RefusedWhy> {
        let (user, folded) = (keys.user(), fold_case(name));
        let (known, owner) = (self.users.get(&user), self.names.get(&folded));
        if known.is_some_and(|entry| !entry.is_expelled) && owner == Some(&user) {
            return Ok(());
        }
        let owner = owner.copied();
        // On a retry, the name already has these keys.
        if owner.and_then(|owner| self.users.get(&owner)).is_some_and(|entry| entry.key == keys.id()) {
            return Ok(());
        }
        // Check the invitation first, so that uninvited callers cannot probe for names.
        if let Admission::Invited(invitation) = admission
            && !self.is_invited(invitation, entry_date)
        {
            return Err(RefusedWhy::NotInvited);
        }
        match (known, owner) {
            (Some(_), _) => return Err(RefusedWhy::KeysTaken),
            (None, Some(owner)) if !self.may_have_new_keys(owner, entry_date) => return Err(RefusedWhy::NameTaken),
            _ => {}
        }
        if let Admission::Invited(invitation) = admission {
            self.invitations.remove(&invitation);
        }
        if let Some(owner) = owner {
            // The user keeps their ID and all rights.
            if let Some(entry) = self.users.get_mut(&owner) {
                (entry.keys, entry.key) = (keys, keys.id());
            }
            self.resets.0.insert(owner, Reset { until: Date(0), done: Some(entry_date) });
            return Ok(());
        }
        self.name_bytes += name.len() as u64;
        self.names.insert(folded, user);
        self.users.insert(user, Entry { name: name.to_owned(), keys, key: keys.id(), is_expelled: false });
        Ok(())
    }

    /// Whether an administrator has allowed this user to register with new keys.
    pub fn may_have_new_keys(&self, user: UserId, entry_date: Date) -> bool {
        self.resets.0.get(&user).is_some_and(|reset| reset.until > entry_date)
    }

    /// Whether the invitation is unused and has not expired.
    pub fn is_invited(&self, invitation: InvitationId, entry_date: Date) -> bool {
        self.invitations.get(&invitation).is_some_and(|until| *until > entry_date)
    }

    /// Whether this user can be granted rights to images.
    pub fn may_have_rights(&self, user: UserId) -> bool {
        self.users.get(&user).is_some_and(|entry| !entry.is_expelled)
    }

    pub fn get(&self, user: UserId) -> Option<User> {
        self.users.get(&user).map(|entry| entry.to_user(user, &self.resets))
    }

    pub fn named(&self, name: &str) -> Option<User> {
        self.get(*self.names.get(&fold_case(name))?)
    }

    /// Lists users in ID order, starting after `after`.
    pub fn list(&self, after: Option<UserId>, limit: usize) -> Vec<User> {
        use std::ops::Bound::{Excluded, Unbounded};
        let range = self.users.range((after.map_or(Unbounded, Excluded), Unbounded));
        range.take(limit).map(|(id, entry)| entry.to_user(*id, &self.resets)).collect()
    }

    pub fn len(&self) -> usize {
        self.users.len()
    }

    /// Approximate size of the table, in bytes.
    pub fn footprint_bytes(&self) -> u64 {
        2 * self.name_bytes + USER_BYTES * self.users.len() as u64 + 64 * self.invitations.len() as u64
    }
}
