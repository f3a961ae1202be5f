//! The replicated state of the cluster. For each log entry, `advance(stamp, date)` is called once, then `apply(commit, write) -> answer`
//! for each write of the entry. The ledger has no clock (the leader stamps the entries), no randomness, and only ordered maps. So every
//! node that applies the same entries holds the same bytes.
//!
//! Users, images, letters and keys each have a table and commands of their own. So no key-value command can change a user or an image.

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

/// About how many bytes a key takes in addition to itself and its value: its revisions, and its place in the maps.
const BESIDE_A_KEY: u64 = 128;

/// How many revisions [`Ledger::skip_lost_revisions`] skips if the clock is wrong. The fastest cluster does not make more in a year.
const SKIPPED_REVISIONS: u64 = 1 << 40;

/// More revisions than a cluster ever makes in a millisecond. The milliseconds since 1970, multiplied by this number, remain an integer
/// that JSON represents exactly for two more centuries.
const REVISIONS_PER_MS: u64 = 1000;

/// The ledger's state. A clone copies pointers only, so that a snapshot can be written while commands go on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ledger {
    revision: u64,
    stamp: Stamp,
    /// The latest date of any entry. The expiry of images and letters is compared with this date, which never goes back. So an expired
    /// image stays closed, whichever node leads.
    latest_date: Date,
    /// The date of the last entry. The dates of signed requests are compared with it. It is earlier than `latest_date` only if a majority
    /// of the clocks has been ahead.
    entry_date: Date,
    table: Table,
    answers: Answers,
    /// Answers to commands on images that left no trace in the image's record, because they were refused or changed nothing. Views are not
    /// stored here, because a refused view is decided anew.
    without_trace: Answers,
    users: Users,
    images: Images,
    /// Stored separately, at the end of a snapshot: snapshots from before there were letters end without it.
    #[serde(skip)]
    letters: Letters,
    /// Stored separately, too.
    #[serde(skip)]
    links: Links,
    /// Stored separately, from level 9.
    #[serde(skip)]
    withdrawals: Withdrawals,
}

impl Ledger {
    /// Sets the ledger's time to that of the next entry, before the writes of the entry are applied. Removes what has expired by then, and
    /// old answers. Returns the keys that have expired.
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

    /// The keys that a write has changed, each once. Must be called right after the write was applied, because it reads their present
    /// values.
    pub fn changes(&self, write: &Write, answer: &Answer) -> Vec<Change> {
        let Ok(results) = answer.kv() else { return Vec::new() };
        let done = write.operations().iter().zip(results).filter(|(_, result)| result.changes());
        let keys: BTreeSet<&Bytes> = done.map(|(operation, _)| operation.key()).collect();
        let gone = |key: &Bytes| Change::Gone { key: key.clone(), revision: self.revision };
        let change = |key: &Bytes| self.get(key).map_or_else(|| gone(key), Change::Written);
        keys.into_iter().map(change).collect()
    }

    /// Applies a write, all of it or nothing. `commit` is its number in the log. A request id that was answered before gets the same answer
    /// again and changes nothing.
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

    /// If the signature is outdated or the user may not act, the command is refused and nothing is remembered. So the caller may sign the
    /// same request anew. Any other command is decided once, and a late duplicate gets the stored answer. The exception is a refused view,
    /// which is decided anew.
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
            // The record already has this id, with the command that it was used for.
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

    /// Applies a command on links. Returns the number of the log entry that did it, which is an earlier one for a repeated view.
    fn apply_link(&mut self, commit: u64, write: &Write, command: &LinkCommand) -> Result<(u64, Done), RefusedWhy> {
        let (id, latest_date, entry_date, node) = (write.id, self.latest_date, self.entry_date, command.node);
        let numbered = |number, state| Ok((commit, Done::Letter(LetterDone { letter: Some((number, state)) })));
        if let LinkAction::View { image } = command.action {
            let Caller::User(by) = write.caller else { return Err(RefusedWhy::NoSuchLink) };
            let link = self.open_link(by).filter(|link| link.pictures.contains_key(&image));
            let owner = link.ok_or(RefusedWhy::NoSuchLink)?.owner;
            // Whoever has a link may be a stranger, who must not fill the owner's share for all other readers.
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
                // All pictures get their views, or none. A copy of the table costs little.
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
                    // A repeated request finds nothing.
                    None if *number < self.letters.next_number() && self.letters.of_user(by, *number).is_none() => {}
                    None => return Err(RefusedWhy::NoSuchLetter),
                }
                numbered(*number, LetterState::Withdrawn)
            }
            LinkAction::View { .. } => Err(RefusedWhy::NoSuchLink),
        }
    }

    /// The link with this id, if it works: it has not ended, and its owner may share pictures.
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

    /// The same ledger with these resets of users, which a snapshot stores separately.
    pub fn with_resets(mut self, resets: Resets) -> Ledger {
        self.users.resets = resets;
        self
    }

    /// Whether an administrator lets the user with this name register with new keys.
    pub fn may_have_new_keys(&self, name: &str) -> bool {
        let user = self.users.named(name);
        user.is_some_and(|user| self.users.may_have_new_keys(user.id, self.entry_date))
    }

    /// The same ledger with these links, which a snapshot stores separately.
    pub fn with_links(self, links: Links) -> Ledger {
        Ledger { links, ..self }
    }

    pub fn withdrawals(&self) -> &Withdrawals {
        &self.withdrawals
    }

    /// The same ledger with these withdrawals, which a snapshot stores separately.
    pub fn with_withdrawals(self, withdrawals: Withdrawals) -> Ledger {
        Ledger { withdrawals, ..self }
    }

    pub fn letters(&self) -> &Letters {
        &self.letters
    }

    /// The same ledger with these letters, which a snapshot stores separately.
    pub fn with_letters(self, letters: Letters) -> Ledger {
        Ledger { letters, ..self }
    }

    /// The files that the nodes are to keep. Those of expelled owners are not among them.
    pub fn kept_files(&self) -> BTreeSet<KeptFile> {
        let may_share = |owner| self.users.may_have_rights(owner);
        let files = self.letters.kept().files().iter().chain(self.links.files().iter());
        files.filter(|(owner, _)| may_share(*owner)).map(|(_, file)| file).collect()
    }

    /// The kept file of an offer that this user has written or received, or the list of a link of this user.
    pub fn kept_file(&self, user: UserId, number: u64) -> Option<KeptFile> {
        let written = self.letters.of_user(user, number).filter(|written| self.users.may_have_rights(written.from));
        let offered = written.and_then(|_| self.letters.kept().offer(number)).map(|offer| offer.file);
        offered.or_else(|| Some(self.links.get(self.links.numbered(user, number)?)?.list))
    }

    /// The value of a key.
    pub fn get(&self, key: &[u8]) -> Option<KeyValue> {
        self.table.get(key, self.stamp)
    }

    /// The keys that begin with `prefix` and follow `after`, in order: at most `limit` of them, and at most [`PAGE_LIMIT`] bytes.
    pub fn list(&self, prefix: &[u8], after: Option<&[u8]>, limit: usize) -> Page {
        self.table.list(prefix, after, limit, self.stamp)
    }

    pub fn user(&self, id: UserId) -> Option<User> {
        self.users.get(id)
    }

    /// Whether this invitation is still open at the date of the last entry.
    pub fn is_invited(&self, invitation: InvitationId) -> bool {
        self.users.is_invited(invitation, self.entry_date)
    }

    /// The user of that name.
    pub fn user_named(&self, name: &str) -> Option<User> {
        self.users.named(name)
    }

    /// Users in the order of their ids, from the first one after `after`.
    pub fn users(&self, after: Option<UserId>, limit: usize) -> Vec<User> {
        self.users.list(after, limit)
    }

    /// The rights to an image, for a user who has its wrap. They come from the image's record, or from the wrap if there is no record yet.
    ///
    /// # Errors
    /// [`RefusedWhy::NoRight`], [`RefusedWhy::Expired`].
    pub fn look(&self, image: ImageId, terms: &WrapTerms, by: UserId) -> Result<ImageRecord, RefusedWhy> {
        self.images.look(image, terms, by, self.latest_date)
    }

    /// Whether an image's owner has taken back a user's right to it.
    pub fn is_revoked(&self, image: ImageId, user: UserId) -> bool {
        self.images.is_revoked(image, user)
    }

    /// Whether the image has a record. Without one, only the wrap says who may open it.
    pub fn has_image(&self, image: ImageId) -> bool {
        self.images.has(image)
    }

    /// The record of an image: its present rights, which replace those in the wrap.
    pub fn image(&self, image: ImageId) -> Option<ImageRecord> {
        self.images.get(image)
    }

    /// The images of an owner that have records, in the order of their ids, from the first one after `after`.
    pub fn images_of(&self, owner: UserId, after: Option<ImageId>, limit: usize) -> Vec<(ImageId, ImageRecord)> {
        self.images.owned_by(owner, after, limit)
    }

    /// Entries of an image's audit chain, from the first one after number `after`.
    pub fn audit(&self, image: ImageId, after: u64, limit: usize) -> Vec<AuditEntry> {
        self.images.audit(image, after, limit)
    }

    /// The revision of the key-value table. It grows with every command that changes the table.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Skips all revisions that lost later states of this ledger may have had, for example after a backup was restored. Otherwise a watcher
    /// would miss new changes, and a write that requires a certain revision could meet another value with the same number. `unix_ms` is the
    /// time in milliseconds since 1970. It gives different revisions to two ledgers that continue from the same state at different times.
    pub fn skip_lost_revisions(&mut self, unix_ms: u64) {
        let by_time = unix_ms * REVISIONS_PER_MS;
        self.revision = if by_time > self.revision { by_time } else { self.revision + SKIPPED_REVISIONS };
    }

    /// How many users, images and keys the ledger holds.
    pub fn amount(&self) -> Amount {
        let [users, images, keys] = [self.users.len(), self.images.len(), self.table.len()].map(|number| number as u64);
        Amount { users, images, keys }
    }

    /// The stamp of the last entry. Spans of time are measured by it.
    pub fn stamp(&self) -> Stamp {
        self.stamp
    }

    /// The date of the last entry.
    pub fn date(&self) -> Date {
        self.entry_date
    }

    /// Bytes of all keys and values.
    #[cfg(test)]
    pub fn size_bytes(&self) -> u64 {
        self.table.size_bytes()
    }

    /// About how many bytes all tables take.
    pub fn footprint_bytes(&self) -> u64 {
        let rights = self.users.footprint_bytes() + self.images.footprint_bytes() + self.letters.footprint_bytes();
        let rights = rights + self.links.footprint_bytes();
        self.table.footprint_bytes(BESIDE_A_KEY) + rights
    }

    /// Whether this write may be applied to a ledger that is to hold no more than `limit` bytes. A full ledger still takes writes that only
    /// delete, and repeated writes, whose answers it has.
    pub fn has_room(&self, write: &Write, limit: u64) -> bool {
        let fits = self.footprint_bytes() + write.size_bytes() as u64 <= limit;
        // Taking a right away needs room only if the image has no record yet, because the command must then make one.
        let only_takes_away = match &write.request {
            Request::Image(command) => command.action.only_takes_away() && self.images.has(command.image),
            _ => write.is_welcome_when_full(),
        };
        fits || only_takes_away || self.has_answered(write)
    }

    /// Whether the answer to this write is known already, so that applying it again changes nothing.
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

    /// How many answers are stored for repeated request ids.
    pub fn answers(&self) -> usize {
        self.answers.len() + self.without_trace.len()
    }

    /// About how many bytes the answers to key-value writes take.
    pub fn answers_bytes(&self) -> u64 {
        self.answers.size_bytes()
    }

    /// About how many bytes `without_trace` takes: the answers to commands on images that left no trace in a record.
    pub fn without_trace_bytes(&self) -> u64 {
        self.without_trace.size_bytes()
    }

    /// Whether anything waits for the ledger's time to pass: keys that expire, or answers that will be forgotten.
    pub fn waits_for_time(&self) -> bool {
        self.table.expires() || self.answers() > 0
    }

    /// Whether keys are due by `now`. Only a command can let them expire.
    pub fn is_due(&self, now: Stamp) -> bool {
        self.table.is_due(now)
    }

    /// Whether records of images may be removed by `now`. Only a command can remove them.
    pub fn has_images_due(&self, now: Date) -> bool {
        self.images.is_due(now)
    }
}
