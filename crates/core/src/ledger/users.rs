//! The table of users. A name belongs to the first user who registers it. Upper and lower case do not differ: `Alice` and `alice` are one
//! name.
//!
//! The table has only the hash of an invitation, never its secret, because every node stores the log and the snapshots.

use image_cloud_base::id::{UserId, UserKeyId};
use image_cloud_base::protocol::ledger::{Caller, RefusedWhy};
use image_cloud_base::protocol::user::{
    Admission, Date, InvitationId, SIGNED_WITHIN_MS, Signed, User, UserCommand, UserKeys,
};
use imbl::OrdMap;
use serde::{Deserialize, Serialize};

use super::snapshot_serde;

/// About how many bytes a user takes, without the name.
const USER_BYTES: u64 = 256;

/// The most invitations that may be open at a time.
const INVITATIONS_LIMIT: usize = 10_000;

/// The table. Its maps are persistent data structures: a clone shares all data that does not change afterwards.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredUsers")]
pub(super) struct Users {
    users: OrdMap<UserId, Entry>,
    /// The open invitations, with the dates when they expire.
    invitations: OrdMap<InvitationId, Date>,
    /// The owner of each name. The names are in lower case.
    #[serde(skip_serializing)]
    names: OrdMap<String, UserId>,
    #[serde(skip_serializing)]
    name_bytes: u64,
    /// A snapshot stores them separately.
    #[serde(skip_serializing)]
    pub resets: Resets,
}

/// The table in the form that it has in a snapshot.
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

/// The users whom an administrator lets have new keys, or has let.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resets(#[serde(deserialize_with = "snapshot_serde::map::<UserId, _, _, _>")] OrdMap<UserId, Reset>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Reset {
    /// Until when the name may be registered with new keys.
    until: Date,
    /// When that was done last.
    done: Option<Date>,
}

fn fold_case(name: &str) -> String {
    name.to_lowercase()
}

/// Refuses a signature whose date is too far from that of the entry.
fn check_time(signed: Signed, entry_date: Date) -> Result<(), RefusedWhy> {
    let is_near = signed.at.0.abs_diff(entry_date.0) <= SIGNED_WITHIN_MS;
    if is_near { Ok(()) } else { Err(RefusedWhy::NotOfThisTime { now_unix_ms: entry_date.0 }) }
}

impl Users {
    /// Checks that the signature is recent, and was made with the present keys of a user who is not expelled. Returns that user. The node
    /// that took the request has verified the signature itself.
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

    /// Applies a command. If it was done already, it succeeds and changes nothing.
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
            // Only an administrator may give the other commands. The node that took the request has checked the admin token.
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
        // A repeated request finds that its keys are those of the name already.
        if owner.and_then(|owner| self.users.get(&owner)).is_some_and(|entry| entry.key == keys.id()) {
            return Ok(());
        }
        // Check the invitation before the name: strangers must not learn which names are taken.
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
            // The user stays the same, with all rights.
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

    /// Whether an administrator lets this user register with new keys.
    pub fn may_have_new_keys(&self, user: UserId, entry_date: Date) -> bool {
        self.resets.0.get(&user).is_some_and(|reset| reset.until > entry_date)
    }

    /// Whether the invitation is open.
    pub fn is_invited(&self, invitation: InvitationId, entry_date: Date) -> bool {
        self.invitations.get(&invitation).is_some_and(|until| *until > entry_date)
    }

    /// Whether this user may be given rights to images.
    pub fn may_have_rights(&self, user: UserId) -> bool {
        self.users.get(&user).is_some_and(|entry| !entry.is_expelled)
    }

    pub fn get(&self, user: UserId) -> Option<User> {
        self.users.get(&user).map(|entry| entry.to_user(user, &self.resets))
    }

    pub fn named(&self, name: &str) -> Option<User> {
        self.get(*self.names.get(&fold_case(name))?)
    }

    /// Users in the order of their ids, from the first one after `after`.
    pub fn list(&self, after: Option<UserId>, limit: usize) -> Vec<User> {
        use std::ops::Bound::{Excluded, Unbounded};
        let range = self.users.range((after.map_or(Unbounded, Excluded), Unbounded));
        range.take(limit).map(|(id, entry)| entry.to_user(*id, &self.resets)).collect()
    }

    pub fn len(&self) -> usize {
        self.users.len()
    }

    /// About how many bytes the table takes.
    pub fn footprint_bytes(&self) -> u64 {
        2 * self.name_bytes + USER_BYTES * self.users.len() as u64 + 64 * self.invitations.len() as u64
    }
}
