//! The ledger: the cluster's replicated state machine.
//!
//! For each log entry, [`Ledger::advance`] is called once, followed by [`Ledger::apply`] for each write in the entry.
//! The ledger is deterministic: it has no clock (the leader timestamps the entries), no randomness and only ordered
//! maps. Nodes that apply the same entries hold byte-identical state.
//!
//! Users, images, inbox items and keys have separate tables and commands, so key-value commands cannot modify users or
//! images.

mod blobs;
mod clock;
mod dedup;
mod images;
mod inbox;
#[cfg(test)]
mod inbox_tests;
mod kv;
mod majority_clock;
#[cfg(test)]
mod rights_tests;
mod share_links;
mod snapshot_serde;
#[cfg(test)]
mod tests;
mod users;
mod withdrawals;

use std::collections::BTreeSet;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub use self::blobs::Kept;
pub use self::clock::{IDLE_MS, LeaderClock};
pub use self::dedup::ANSWERS_KEPT_MS;
pub use self::inbox::{Letters, WrittenLetter};
pub use self::kv::{PAGE_LIMIT, Page};
pub use self::majority_clock::MajorityClock;
pub use self::share_links::{Links, OpenLink};
pub use self::withdrawals::Withdrawals;

use self::dedup::{Answers, Known, WITHOUT_TRACE_KEPT_MS};
use self::images::{Applied, Asked, BYTES_OF_AN_OWNER, Images};
use self::inbox::Commanded;
use self::kv::Table;
pub use self::users::Resets;
use image_cloud_base::id::{ImageId, UserId, UserKeyId};
use image_cloud_base::protocol::backup::Amount;
use image_cloud_base::protocol::blobs::KeptFile;
use image_cloud_base::protocol::inbox::{LetterAction, LetterCommand, LetterDone, LetterState};
use image_cloud_base::protocol::ledger::{
    Answer, Caller, Change, Done, KeyValue, KvOperation, Refused, RefusedWhy, Request, Stamp, Write,
};
use image_cloud_base::protocol::rights::{AuditEntry, ImageAction, ImageCommand, ImageRecord, WrapTerms};
use image_cloud_base::protocol::share_links::{
    LONGEST_MS, LinkAction, LinkCommand, MOST_PICTURES, OPEN_LINKS, VIEW_MS,
};
use image_cloud_base::protocol::user::{Date, InvitationId, Signed, User};

use self::users::Users;

/// Approximate per-key overhead in bytes: the revisions and the map nodes.
const BESIDE_A_KEY: u64 = 128;

/// Number of revisions that [`Ledger::skip_lost_revisions`] skips if the clock is wrong. Exceeds what the fastest
/// cluster produces in a year.
const SKIPPED_REVISIONS: u64 = 1 << 40;

/// Upper bound on the revisions that a cluster produces per millisecond. Unix time in milliseconds multiplied by this
/// value stays exactly representable in JSON for another two centuries.
const REVISIONS_PER_MS: u64 = 1000;

/// The replicated state. Clones are cheap, so a snapshot can be written while commands continue to be applied.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ledger {
    revision: u64,
    stamp: Stamp,
    /// The highest wall-clock timestamp of any entry. Image and inbox expiry is checked against it. It never decreases,
    /// so an expired image stays expired across leader changes.
    latest_date: Date,
    /// The wall-clock timestamp of the last entry, used to validate signature timestamps. Earlier than `latest_date`
    /// only if a majority of clocks was once ahead.
    entry_date: Date,
    table: Table,
    answers: Answers,
    /// Cached results of image commands that were not added to the image's record, because they were rejected or were
    /// no-ops. Views are excluded, because a rejected view is reevaluated on retry.
    without_trace: Answers,
    users: Users,
    images: Images,
    /// The inbox table. Serialized separately at the end of a snapshot; snapshots that predate the inbox omit it.
    #[serde(skip)]
    letters: Letters,
    /// The share link table. Also serialized separately.
    #[serde(skip)]
    links: Links,
    /// Serialized separately, from cluster version 9.
    #[serde(skip)]
    withdrawals: Withdrawals,
}

impl Ledger {
    /// Advances time to that of the next entry, before its writes are applied, and removes expired state and cached
    /// results. Returns the keys that expired.
    pub fn advance(&mut self, stamp: Stamp, date: Date) -> Vec<Change> {
        self.stamp = self.stamp.max(stamp);
        self.entry_date = date;
        self.latest_date = self.latest_date.max(date);
        self.images.forget(self.latest_date);
        self.letters.forget(self.latest_date);
        self.links.forget(self.latest_date);
        self.withdrawals.expire(date);
        let expired = self.table.expire(self.stamp);
        self.revision += u64::from(!expired.is_empty());
        self.answers.forget(self.stamp, ANSWERS_KEPT_MS);
        self.without_trace.forget(self.stamp, WITHOUT_TRACE_KEPT_MS);
        expired.into_iter().map(|key| Change::Gone { key, revision: self.revision }).collect()
    }

    /// Returns one change per key that the write modified. Must be called immediately after the write is applied,
    /// because it reads the current values.
    pub fn changes(&self, write: &Write, answer: &Answer) -> Vec<Change> {
        let Ok(results) = answer.kv() else { return Vec::new() };
        let done = write.operations().iter().zip(results).filter(|(_, result)| result.changes());
        let keys: BTreeSet<&Bytes> = done.map(|(operation, _)| operation.key()).collect();
        let gone = |key: &Bytes| Change::Gone { key: key.clone(), revision: self.revision };
        let change = |key: &Bytes| self.get(key).map_or_else(|| gone(key), Change::Written);
        keys.into_iter().map(change).collect()
    }

    /// Applies a write atomically at log index `commit`. A duplicate request ID returns the original result and changes
    /// nothing.
    pub fn apply(&mut self, commit: u64, write: &Write) -> Answer {
        let refused = |why| Err(Refused { operation: 0, why });
        let (commit, outcome) = match &write.request {
            Request::Kv(operations) => return self.apply_operations(commit, write, operations),
            Request::User { signed, command } => {
                let done = self.users.apply(write.caller, *signed, command, self.entry_date);
                (commit, done.map_or_else(refused, |()| Ok(Done::User)))
            }
            Request::Image(command) => return self.apply_image(commit, write, command),
            Request::Letter(command) => {
                let done = self.apply_letter(commit, write, command);
                (commit, done.map_or_else(refused, |done| Ok(Done::Letter(done))))
            }
            Request::Link(command) => match self.apply_link(commit, write, command) {
                Ok((commit, done)) => (commit, Ok(done)),
                Err(why) => (commit, refused(why)),
            },
        };
        Answer { commit, revision: self.revision, outcome }
    }

    fn apply_operations(&mut self, commit: u64, write: &Write, operations: &[KvOperation]) -> Answer {
        let content = dedup::content(operations);
        match self.answers.find(write.caller, write.id, content) {
            Known::Answered(answer) => return answer,
            Known::OtherContent => {
                let outcome = Err(Refused { operation: 0, why: RefusedWhy::IdReused });
                return Answer { commit, revision: self.revision, outcome };
            }
            Known::New => {}
        }
        let outcome = self.table.apply(operations, self.stamp, self.revision + 1);
        let (outcome, changed) = match outcome {
            Ok((results, changed)) => (Ok(Done::Kv(results)), changed),
            Err(refused) => (Err(refused), false),
        };
        self.revision += u64::from(changed);
        let answer = Answer { commit, revision: self.revision, outcome };
        self.answers.keep(self.stamp, write.caller, write.id, content, &answer);
        answer
    }

    /// Applies an image command. A rejection for an expired signature or an unauthorized user is not cached, so the
    /// caller can sign the request again. Every other command is evaluated once, and a delayed duplicate gets the
    /// cached result, except that a rejected view is reevaluated.
    fn apply_image(&mut self, commit: u64, write: &Write, command: &ImageCommand) -> Answer {
        let revision = self.revision;
        let refused = |why| Answer { commit, revision, outcome: Err(Refused { operation: 0, why }) };
        let by = match self.users.check(write.caller, command.signed, self.entry_date) {
            Ok(by) => by,
            Err(why) => return refused(why),
        };
        let content = dedup::content_of_image(command);
        match self.without_trace.find(write.caller, write.id, content) {
            Known::Answered(answer) => return answer,
            Known::OtherContent => return refused(RefusedWhy::IdReused),
            Known::New => {}
        }
        let (latest_date, entry_date) = (self.latest_date, self.entry_date);
        let asked = Asked { commit, by, id: write.id, command, latest_date, entry_date };
        let applied =
            self.images.apply(&asked, |user| self.users.may_have_rights(user) || self.links.get(user).is_some());
        let leaves_a_trace = match &applied {
            Ok(applied) => applied.leaves_a_trace,
            // The record already holds this ID, with the command that first used it.
            Err(why) => *why == RefusedWhy::IdReused,
        };
        let answer = match applied {
            Ok(Applied { commit, done, .. }) => Answer { commit, revision, outcome: Ok(Done::Image(done)) },
            Err(why) => refused(why),
        };
        if !leaves_a_trace && !command.action.is_decided_anew() {
            self.without_trace.keep(self.stamp, write.caller, write.id, content, &answer);
        }
        answer
    }

    fn apply_letter(&mut self, commit: u64, write: &Write, command: &LetterCommand) -> Result<LetterDone, RefusedWhy> {
        let by = self.users.check(write.caller, command.signed, self.entry_date)?;
        let (id, latest_date, entry_date) = (write.id, self.latest_date, self.entry_date);
        let kept_for_links = self.links.files().bytes_of(by);
        let commanded = Commanded { commit, by, id, command, latest_date, entry_date, kept_for_links };
        let closed_offer = match command.action {
            LetterAction::Close { number } => self.letters.kept().owner_and_file(number),
            _ => None,
        };
        let done = self.letters.apply(&commanded, &mut self.images, |user| self.users.may_have_rights(user))?;
        if let Some((owner, file)) = closed_offer {
            self.record_withdrawal(owner, file);
        }
        if let LetterAction::OfferKept { kept, .. } = &command.action
            && self.references(by, kept.file)
        {
            self.withdrawals.remove(kept.file.hash);
        }
        Ok(done)
    }

    /// Whether an offer or a share link of `owner` references the blob.
    fn references(&self, owner: UserId, file: KeptFile) -> bool {
        self.letters.kept().files().contains(owner, file) || self.links.files().contains(owner, file)
    }

    /// Marks a blob for prompt deletion, unless its owner still shares it with someone else.
    fn record_withdrawal(&mut self, owner: UserId, file: KeptFile) {
        if !self.references(owner, file) {
            self.withdrawals.insert(file.hash, self.entry_date);
        }
    }

    /// Applies a share link command. Also returns the log index at which it took effect, which is an earlier one for a
    /// retried view.
    fn apply_link(&mut self, commit: u64, write: &Write, command: &LinkCommand) -> Result<(u64, Done), RefusedWhy> {
        let (id, latest_date, entry_date, node) = (write.id, self.latest_date, self.entry_date, command.node);
        let numbered = |number, state| Ok((commit, Done::Letter(LetterDone { letter: Some((number, state)) })));
        if let LinkAction::View { image } = command.action {
            let Caller::User(by) = write.caller else { return Err(RefusedWhy::NoSuchLink) };
            let link = self.open_link(by).filter(|link| link.pictures.contains_key(&image));
            let owner = link.ok_or(RefusedWhy::NoSuchLink)?.owner;
            // Link holders are untrusted and must not exhaust the owner's quota for all other recipients.
            if self.images.bytes_of(owner) > BYTES_OF_AN_OWNER / 2 && self.images.done_at(image, by, id).is_none() {
                return Err(RefusedWhy::OwnerIsFull);
            }
            if self.images.is_revoked(image, by) {
                return Err(RefusedWhy::RightRevoked);
            }
            if self.images.done_at(image, by, id).is_some_and(|at| at.0.saturating_add(VIEW_MS) <= entry_date.0) {
                return Err(RefusedWhy::ViewOver);
            }
            let signed = Signed { key: UserKeyId([0; 8]), at: entry_date };
            let command = ImageCommand { image, terms: None, node, signed, action: ImageAction::View };
            let asked = Asked { commit, by, id, command: &command, latest_date, entry_date };
            let Applied { commit, done, .. } = self.images.apply(&asked, |_| false)?;
            return Ok((commit, Done::Image(done)));
        }
        let signed = command.signed.ok_or(RefusedWhy::UnknownCaller)?;
        let by = self.users.check(write.caller, signed, entry_date)?;
        match &command.action {
            LinkAction::Make { link, most_bytes } => {
                let known = self.links.get(link.id);
                match known {
                    Some(known) if known.owner != by => return Err(RefusedWhy::IdReused),
                    Some(known) if known.made_by == id => return numbered(known.number, LetterState::Open),
                    None if self.links.owned_by(by).count() >= OPEN_LINKS => return Err(RefusedWhy::TooManyLetters),
                    _ => {}
                }
                if link.until <= latest_date || link.until.0 > latest_date.0.saturating_add(LONGEST_MS) {
                    return Err(RefusedWhy::Expired);
                }
                let new = match known {
                    None => OpenLink::new(self.letters.next_number(), by, latest_date, id, link),
                    Some(known) => known.grown(id, link),
                };
                if new.pictures.len() > MOST_PICTURES {
                    return Err(RefusedWhy::TooManyLetters);
                }
                let kept = self.links.files().bytes_of(by) + self.letters.kept().files().bytes_of(by);
                let more = new.files().filter(|file| known.is_none_or(|known| known.file(file.hash).is_none()));
                if more.fold(kept, |sum, file| sum.saturating_add(file.bytes)) > *most_bytes {
                    return Err(RefusedWhy::TooMuchKept { most_bytes: *most_bytes });
                }
                // Grant the views atomically, on a cheap clone of the table.
                let mut images = self.images.clone();
                for (_, image, terms) in &link.pictures {
                    let action = ImageAction::SetQuota { user: link.id, left: link.views };
                    let command = ImageCommand { image: *image, terms: Some(terms.clone()), node, signed, action };
                    let asked = Asked { commit, by, id, command: &command, latest_date, entry_date };
                    images.apply(&asked, |user| user == link.id)?;
                }
                self.images = images;
                let number = new.number;
                if known.is_none() {
                    self.letters.take_number(number);
                }
                new.files().for_each(|file| self.withdrawals.remove(file.hash));
                self.links.remove(link.id);
                self.links.insert(link.id, new);
                numbered(number, LetterState::Open)
            }
            LinkAction::Close { number } => {
                match self.links.numbered(by, *number) {
                    Some(id) => {
                        let files: Vec<KeptFile> = self.links.get(id).into_iter().flat_map(OpenLink::files).collect();
                        self.links.remove(id);
                        files.into_iter().for_each(|file| self.record_withdrawal(by, file));
                    }
                    // A retry finds the link already removed.
                    None if *number < self.letters.next_number() && self.letters.of_user(by, *number).is_none() => {}
                    None => return Err(RefusedWhy::NoSuchLetter),
                }
                numbered(*number, LetterState::Withdrawn)
            }
            LinkAction::View { .. } => Err(RefusedWhy::NoSuchLink),
        }
    }

    /// Returns the share link with this ID if it has not expired and its owner is still allowed to share.
    pub fn open_link(&self, id: UserId) -> Option<&OpenLink> {
        let link = self.links.get(id)?;
        (link.until > self.latest_date && self.users.may_have_rights(link.owner)).then_some(link)
    }

    pub fn links(&self) -> &Links {
        &self.links
    }

    pub fn resets(&self) -> &Resets {
        &self.users.resets
    }

    /// Attaches the key resets, which a snapshot stores separately.
    pub fn with_resets(mut self, resets: Resets) -> Ledger {
        self.users.resets = resets;
        self
    }

    /// Whether an administrator has allowed the named user to register with new keys.
    pub fn may_have_new_keys(&self, name: &str) -> bool {
        let user = self.users.named(name);
        user.is_some_and(|user| self.users.may_have_new_keys(user.id, self.entry_date))
    }

    /// Attaches the share links, which a snapshot stores separately.
    pub fn with_links(self, links: Links) -> Ledger {
        Ledger { links, ..self }
    }

    pub fn withdrawals(&self) -> &Withdrawals {
        &self.withdrawals
    }

    /// Attaches the withdrawals, which a snapshot stores separately.
    pub fn with_withdrawals(self, withdrawals: Withdrawals) -> Ledger {
        Ledger { withdrawals, ..self }
    }

    pub fn letters(&self) -> &Letters {
        &self.letters
    }

    /// Attaches the inbox table, which a snapshot stores separately.
    pub fn with_letters(self, letters: Letters) -> Ledger {
        Ledger { letters, ..self }
    }

    /// Returns the blobs that the nodes must store. Blobs of expelled owners are excluded.
    pub fn kept_files(&self) -> BTreeSet<KeptFile> {
        let may_share = |owner| self.users.may_have_rights(owner);
        let files = self.letters.kept().files().iter().chain(self.links.files().iter());
        files.filter(|(owner, _)| may_share(*owner)).map(|(_, file)| file).collect()
    }

    /// Returns the blob of an offer that the user sent or received, or the image list blob of one of the user's share
    /// links.
    pub fn kept_file(&self, user: UserId, number: u64) -> Option<KeptFile> {
        let written = self.letters.of_user(user, number).filter(|written| self.users.may_have_rights(written.from));
        let offered = written.and_then(|_| self.letters.kept().offer(number)).map(|offer| offer.file);
        offered.or_else(|| Some(self.links.get(self.links.numbered(user, number)?)?.list))
    }

    /// Returns the entry for `key`, unless it is missing or expired.
    pub fn get(&self, key: &[u8]) -> Option<KeyValue> {
        self.table.get(key, self.stamp)
    }

    /// Lists the keys with `prefix` in order, starting after `after`. A page holds at most `limit` keys and
    /// [`PAGE_LIMIT`] bytes.
    pub fn list(&self, prefix: &[u8], after: Option<&[u8]>, limit: usize) -> Page {
        self.table.list(prefix, after, limit, self.stamp)
    }

    pub fn user(&self, id: UserId) -> Option<User> {
        self.users.get(id)
    }

    /// Whether the invitation is still valid as of the last entry.
    pub fn is_invited(&self, invitation: InvitationId) -> bool {
        self.users.is_invited(invitation, self.entry_date)
    }

    /// Looks up a user by name.
    pub fn user_named(&self, name: &str) -> Option<User> {
        self.users.named(name)
    }

    /// Lists users in ID order, starting after `after`.
    pub fn users(&self, after: Option<UserId>, limit: usize) -> Vec<User> {
        self.users.list(after, limit)
    }

    /// Returns an image's rights for a user who holds its wrap, from the record if there is one and otherwise from the
    /// wrap.
    ///
    /// # Errors
    /// Returns [`RefusedWhy::NoRight`] if the user has no right to the image, or [`RefusedWhy::Expired`] if there is no
    /// record and the wrap has expired.
    pub fn look(&self, image: ImageId, terms: &WrapTerms, by: UserId) -> Result<ImageRecord, RefusedWhy> {
        self.images.look(image, terms, by, self.latest_date)
    }

    /// Whether the image's owner has revoked the user's right to it.
    pub fn is_revoked(&self, image: ImageId, user: UserId) -> bool {
        self.images.is_revoked(image, user)
    }

    /// Whether the image has a record. Without one, the wrap alone determines access.
    pub fn has_image(&self, image: ImageId) -> bool {
        self.images.has(image)
    }

    /// Returns an image's record, whose rights supersede those in the wrap.
    pub fn image(&self, image: ImageId) -> Option<ImageRecord> {
        self.images.get(image)
    }

    /// Lists an owner's image records in ID order, starting after `after`.
    pub fn images_of(&self, owner: UserId, after: Option<ImageId>, limit: usize) -> Vec<(ImageId, ImageRecord)> {
        self.images.owned_by(owner, after, limit)
    }

    /// Lists an image's audit entries, starting after entry number `after`.
    pub fn audit(&self, image: ImageId, after: u64, limit: usize) -> Vec<AuditEntry> {
        self.images.audit(image, after, limit)
    }

    /// The revision of the key-value table. Incremented by every command that modifies the table.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Skips past any revision that a lost later state of this ledger may have used, e.g. after restoring a backup.
    /// Otherwise watchers would miss new changes, and a compare-and-swap could match a different value with the same
    /// revision. `unix_ms`, the Unix time in milliseconds, gives distinct revisions to ledgers restored from the same
    /// state at different times.
    pub fn skip_lost_revisions(&mut self, unix_ms: u64) {
        let by_time = unix_ms * REVISIONS_PER_MS;
        self.revision = if by_time > self.revision { by_time } else { self.revision + SKIPPED_REVISIONS };
    }

    /// Returns the number of users, images and keys.
    pub fn amount(&self) -> Amount {
        let [users, images, keys] = [self.users.len(), self.images.len(), self.table.len()].map(|number| number as u64);
        Amount { users, images, keys }
    }

    /// The ledger time of the last entry, used to measure durations.
    pub fn stamp(&self) -> Stamp {
        self.stamp
    }

    /// The wall-clock timestamp of the last entry.
    pub fn date(&self) -> Date {
        self.entry_date
    }

    /// Total size of all keys and values, in bytes.
    #[cfg(test)]
    pub fn size_bytes(&self) -> u64 {
        self.table.size_bytes()
    }

    /// Approximate size of all tables, in bytes.
    pub fn footprint_bytes(&self) -> u64 {
        let rights = self.users.footprint_bytes() + self.images.footprint_bytes() + self.letters.footprint_bytes();
        let rights = rights + self.links.footprint_bytes();
        self.table.footprint_bytes(BESIDE_A_KEY) + rights
    }

    /// Whether the write can be applied under a size limit of `limit` bytes. A full ledger still accepts pure deletions
    /// and duplicates of applied writes.
    pub fn has_room(&self, write: &Write, limit: u64) -> bool {
        let fits = self.footprint_bytes() + write.size_bytes() as u64 <= limit;
        // Removing a right needs space only if the image has no record yet, because the command must then create one.
        let only_takes_away = match &write.request {
            Request::Image(command) => command.action.only_takes_away() && self.images.has(command.image),
            _ => write.is_welcome_when_full(),
        };
        fits || only_takes_away || self.has_answered(write)
    }

    /// Whether the write's result is already known, so that applying it changes nothing.
    pub fn has_answered(&self, write: &Write) -> bool {
        match &write.request {
            Request::Kv(operations) => {
                !matches!(self.answers.find(write.caller, write.id, dedup::content(operations)), Known::New)
            }
            Request::Image(command) => match write.caller {
                Caller::User(user) => {
                    let content = dedup::content_of_image(command);
                    let without_trace = self.without_trace.find(write.caller, write.id, content);
                    !matches!(without_trace, Known::New) || self.images.is_settled(user, write.id, command)
                }
                Caller::Anyone | Caller::Administrator => false,
            },
            Request::User { .. } | Request::Letter(_) | Request::Link(_) => false,
        }
    }

    /// Number of results cached for deduplication.
    pub fn answers(&self) -> usize {
        self.answers.len() + self.without_trace.len()
    }

    /// Approximate size of the cached key-value results, in bytes.
    pub fn answers_bytes(&self) -> u64 {
        self.answers.size_bytes()
    }

    /// Approximate size of the cached results of unrecorded image commands, in bytes.
    pub fn without_trace_bytes(&self) -> u64 {
        self.without_trace.size_bytes()
    }

    /// Whether any key or cached result is waiting to expire.
    pub fn waits_for_time(&self) -> bool {
        self.table.expires() || self.answers() > 0
    }

    /// Whether any key has expired by `now`. Removing it requires a log entry.
    pub fn is_due(&self, now: Stamp) -> bool {
        self.table.is_due(now)
    }

    /// Whether any image record has expired by `now`. Removing it requires a log entry.
    pub fn has_images_due(&self, now: Date) -> bool {
        self.images.is_due(now)
    }
}
