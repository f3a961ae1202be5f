//! The inbox table: view requests, image offers and user presence.
//!
//! Items are numbered in log order and all have the same TTL regardless of state, so they expire in number order.
//! Resending an open item does not create a second one, so recipients are not flooded with identical requests. If the
//! resent item requests a different number of views, it replaces the original under a new number. The request that a
//! number refers to therefore never changes.
//!
//! Items count toward their sender's ledger quota.

use image_cloud_base::id::{ImageId, RequestId, UserId};
use image_cloud_base::protocol::inbox::{
    KEPT_MS, LetterAction, LetterCommand, LetterDone, LetterState, Matter, NewLetter, OPEN_OFFERS, OPEN_REQUESTS,
    PRESENT_MS, Presence,
};
use image_cloud_base::protocol::ledger::RefusedWhy;
use image_cloud_base::protocol::rights::{ImageAction, ImageCommand};
use image_cloud_base::protocol::user::Date;
use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};

use super::blobs::Kept;
use super::images::{Asked, BYTES_OF_AN_OWNER, Images};
use super::snapshot_serde;

/// Approximate size of an inbox item, excluding the image name and the rights in its terms.
const LETTER_BYTES: u64 = 640;
/// Approximate size of one right in an item's terms.
const TERM_BYTES: u64 = 48;
/// Approximate size of a user's presence record.
const PRESENCE_BYTES: u64 = 512;
/// Maximum number of items, and separately of presence records, removed per log entry, to bound apply latency. Later
/// entries remove the rest.
const FORGOTTEN_AT_ONCE: usize = 1_000;

/// Inbox items and presence records. Backed by persistent maps, so clones are cheap.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredLetters")]
pub struct Letters {
    /// The last assigned item number.
    last: u64,
    letters: OrdMap<u64, WrittenLetter>,
    present: OrdMap<UserId, Present>,
    /// Index of each user's sent and received items.
    #[serde(skip_serializing)]
    of: OrdSet<(UserId, u64)>,
    /// Index of open items by sender and recipient.
    #[serde(skip_serializing)]
    open: OrdSet<(UserId, UserId, u64)>,
    /// The item created by each request, for deduplication.
    #[serde(skip_serializing)]
    ids: OrdMap<(UserId, RequestId), u64>,
    /// Approximate size of each sender's items, in bytes.
    #[serde(skip_serializing)]
    bytes: OrdMap<UserId, u64>,
    #[serde(skip_serializing)]
    footprint_bytes: u64,
    /// Expiry index for presence records.
    #[serde(skip_serializing)]
    leaving: OrdSet<(Date, UserId)>,
    /// The offers' blobs. Serialized separately at the end of a snapshot, if the cluster version supports them.
    #[serde(skip_serializing)]
    kept: Kept,
}

/// The snapshot representation of the table, without the derived indexes.
#[derive(Deserialize)]
struct StoredLetters {
    last: u64,
    #[serde(deserialize_with = "snapshot_serde::map::<u64, _, _, _>")]
    letters: OrdMap<u64, WrittenLetter>,
    #[serde(deserialize_with = "snapshot_serde::map::<UserId, _, _, _>")]
    present: OrdMap<UserId, Present>,
}

impl From<StoredLetters> for Letters {
    fn from(StoredLetters { last, letters, present }: StoredLetters) -> Letters {
        let leaving = present.iter().map(|(user, present)| (present.until, *user)).collect();
        let mut table = Letters { last, present, leaving, ..Letters::default() };
        letters.into_iter().for_each(|(number, letter)| table.insert(number, letter));
        table
    }
}

/// An inbox item and its state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WrittenLetter {
    /// The sender.
    pub from: UserId,
    /// The item's contents.
    pub letter: NewLetter,
    /// When the item was created.
    pub at: Date,
    pub state: LetterState,
    /// The request that created the item.
    id: RequestId,
    /// The request that last changed the item's state.
    answered_by: Option<RequestId>,
}

impl WrittenLetter {
    /// When the item expires.
    pub fn until(&self) -> Date {
        Date(self.at.0.saturating_add(KEPT_MS))
    }

    fn footprint_bytes(&self) -> u64 {
        let NewLetter { name, terms, .. } = &self.letter;
        LETTER_BYTES + name.len() as u64 + TERM_BYTES * terms.rights.len() as u64
    }

    fn is_request(&self) -> bool {
        matches!(self.letter.matter, Matter::Request { .. })
    }
}

/// A user's presence and its expiry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Present {
    until: Date,
    presence: Presence,
}

/// An inbox command and all inputs, other than the tables, that determine its result.
pub(super) struct Commanded<'a> {
    pub commit: u64,
    pub by: UserId,
    pub id: RequestId,
    pub command: &'a LetterCommand,
    /// The highest timestamp of any entry so far. Never decreases.
    pub latest_date: Date,
    pub entry_date: Date,
    /// Total size of the blobs referenced by the user's share links, in bytes.
    pub kept_for_links: u64,
}

impl Letters {
    /// Applies a command. Idempotent.
    pub(super) fn apply(
        &mut self,
        commanded: &Commanded<'_>,
        images: &mut Images,
        may_have_rights: impl Fn(UserId) -> bool,
    ) -> Result<LetterDone, RefusedWhy> {
        let by = commanded.by;
        let number = match &commanded.command.action {
            LetterAction::Write(letter) => self.write(commanded, letter, images, may_have_rights)?,
            LetterAction::OfferKept { letter, kept, most_bytes } => {
                let is_repeated = self.ids.contains_key(&(by, commanded.id));
                let bytes = commanded.kept_for_links.saturating_add(self.kept.files().bytes_with(by, kept.file));
                if !is_repeated && bytes > *most_bytes {
                    return Err(RefusedWhy::TooMuchKept { most_bytes: *most_bytes });
                }
                let number = self.write(commanded, letter, images, may_have_rights)?;
                if self.letters.get(&number).is_some_and(|written| is_offered(written.state)) {
                    self.kept.insert(number, by, kept.clone());
                }
                number
            }
            LetterAction::Approve { number, views } => {
                let written = self.of_user(by, *number).filter(|written| written.letter.to == by);
                let WrittenLetter { from, letter, state, answered_by, .. } = written.ok_or(RefusedWhy::NoSuchLetter)?;
                let Matter::Request { views: asked } = letter.matter else { return Err(RefusedWhy::NoSuchLetter) };
                if *answered_by == Some(commanded.id) {
                    return Ok(LetterDone { letter: Some((*number, *state)) });
                }
                if *state != LetterState::Open {
                    return Err(RefusedWhy::LetterAnswered { state: *state });
                }
                let views = views.unwrap_or(asked);
                let Commanded { commit, id, command, latest_date, entry_date, .. } = *commanded;
                let command = ImageCommand {
                    image: letter.image,
                    terms: Some(letter.terms.clone()),
                    node: command.node,
                    signed: command.signed,
                    action: ImageAction::Grant { user: *from, views },
                };
                images.apply(&Asked { commit, by, id, command: &command, latest_date, entry_date }, may_have_rights)?;
                self.answer(*number, LetterState::Approved { views }, id);
                *number
            }
            LetterAction::Close { number } => {
                let WrittenLetter { from, state, .. } = self.of_user(by, *number).ok_or(RefusedWhy::NoSuchLetter)?;
                let closed = if *from == by { LetterState::Withdrawn } else { LetterState::Refused };
                match *state {
                    LetterState::Open | LetterState::Fetched => self.answer(*number, closed, commanded.id),
                    state if state == closed => {}
                    state => return Err(RefusedWhy::LetterAnswered { state }),
                }
                *number
            }
            LetterAction::Fetched { number } => {
                let written =
                    self.of_user(by, *number).filter(|written| written.letter.to == by && !written.is_request());
                match written.ok_or(RefusedWhy::NoSuchLetter)?.state {
                    LetterState::Open => self.answer(*number, LetterState::Fetched, commanded.id),
                    LetterState::Fetched => {}
                    state => return Err(RefusedWhy::LetterAnswered { state }),
                }
                *number
            }
            LetterAction::Appear(presence) => {
                if let Some(before) = self.present.remove(&by) {
                    self.leaving.remove(&(before.until, by));
                }
                if !presence.is_nowhere() {
                    let until = Date(commanded.entry_date.0.saturating_add(PRESENT_MS));
                    self.present.insert(by, Present { until, presence: presence.clone() });
                    self.leaving.insert((until, by));
                }
                return Ok(LetterDone { letter: None });
            }
        };
        let state = self.letters.get(&number).map(|written| (number, written.state));
        Ok(LetterDone { letter: state })
    }

    fn write(
        &mut self,
        Commanded { by, id, latest_date, .. }: &Commanded<'_>,
        letter: &NewLetter,
        images: &Images,
        may_have_rights: impl Fn(UserId) -> bool,
    ) -> Result<u64, RefusedWhy> {
        if let Some(number) = self.ids.get(&(*by, *id)) {
            return Ok(*number);
        }
        let to = letter.to;
        let new = WrittenLetter {
            from: *by,
            letter: letter.clone(),
            at: *latest_date,
            state: LetterState::Open,
            id: *id,
            answered_by: None,
        };
        if to == *by {
            return Err(RefusedWhy::ToOneself);
        }
        // A view request must not reveal whether the owner was expelled.
        if !new.is_request() && !may_have_rights(to) {
            return Err(RefusedWhy::NoSuchUser);
        }
        let open: Vec<(u64, ImageId)> = self.open_between(*by, to, new.is_request()).collect();
        let known = open.iter().find(|(_, image)| *image == letter.image).map(|(number, _)| *number);
        if let Some(number) = known
            && self.letters.get(&number).is_some_and(|written| written.letter.matter == letter.matter)
        {
            // Store the new request's ID. If the response is lost, the client retries, possibly after the item was
            // closed, and must still get this item.
            if let Some(written) = self.remove(number) {
                self.insert(number, WrittenLetter { id: *id, ..written });
            }
            return Ok(number);
        }
        if known.is_none() && open.len() >= if new.is_request() { OPEN_REQUESTS } else { OPEN_OFFERS } {
            return Err(RefusedWhy::TooManyLetters);
        }
        let taken = self.bytes.get(by).copied().unwrap_or_default() + images.bytes_of(*by);
        if taken + new.footprint_bytes() > BYTES_OF_AN_OWNER {
            return Err(RefusedWhy::OwnerIsFull);
        }
        if let Some(number) = known {
            // Assign a new number. Otherwise the recipient, having seen only the old item, could approve more views
            // than intended.
            self.answer(number, LetterState::Withdrawn, *id);
        }
        self.last += 1;
        self.insert(self.last, new);
        Ok(self.last)
    }

    /// Returns the open items from one user to another, with their images: view requests if `requests` is `true`,
    /// otherwise offers.
    fn open_between(&self, from: UserId, to: UserId, requests: bool) -> impl Iterator<Item = (u64, ImageId)> {
        let numbers = self.open.range((from, to, 0)..=(from, to, u64::MAX)).map(|(_, _, number)| *number);
        let known = numbers.filter_map(|number| Some((number, self.letters.get(&number)?)));
        known
            .filter(move |(_, written)| written.is_request() == requests)
            .map(|(number, known)| (number, known.letter.image))
    }

    /// Sets an item's state and records the request that changed it.
    fn answer(&mut self, number: u64, state: LetterState, id: RequestId) {
        if let Some(written) = self.remove(number) {
            self.insert(number, WrittenLetter { state, answered_by: Some(id), ..written });
        }
        if !is_offered(state) {
            self.kept.remove(number);
        }
    }

    fn insert(&mut self, number: u64, written: WrittenLetter) {
        let (from, to) = (written.from, written.letter.to);
        self.of.insert((from, number));
        self.of.insert((to, number));
        if written.state == LetterState::Open {
            self.open.insert((from, to, number));
        }
        self.ids.insert((from, written.id), number);
        *self.bytes.entry(from).or_default() += written.footprint_bytes();
        self.footprint_bytes += written.footprint_bytes();
        self.letters.insert(number, written);
    }

    fn remove(&mut self, number: u64) -> Option<WrittenLetter> {
        let written = self.letters.remove(&number)?;
        let (from, to) = (written.from, written.letter.to);
        self.of.remove(&(from, number));
        self.of.remove(&(to, number));
        self.open.remove(&(from, to, number));
        self.ids.remove(&(from, written.id));
        self.footprint_bytes -= written.footprint_bytes();
        let left = self.bytes.get(&from).copied().unwrap_or_default().saturating_sub(written.footprint_bytes());
        if left == 0 {
            self.bytes.remove(&from)
        } else {
            self.bytes.insert(from, left)
        };
        Some(written)
    }

    /// Removes expired items and presence records, up to a limit.
    pub(super) fn forget(&mut self, latest_date: Date) {
        for _ in 0..FORGOTTEN_AT_ONCE {
            let first = self.letters.get_min().filter(|(_, written)| written.until() <= latest_date);
            let Some(number) = first.map(|(number, _)| *number) else { break };
            self.remove(number);
            self.kept.remove(number);
        }
        for _ in 0..FORGOTTEN_AT_ONCE {
            let Some(first) = self.leaving.get_min().copied().filter(|(until, _)| *until <= latest_date) else { break };
            self.leaving.remove(&first);
            self.present.remove(&first.1);
        }
    }

    /// Returns an item if the user is its sender or recipient.
    pub fn of_user(&self, user: UserId, number: u64) -> Option<&WrittenLetter> {
        self.letters.get(&number).filter(|written| written.from == user || written.letter.to == user)
    }

    /// Lists the user's sent and received items, starting after number `after`.
    pub fn behind(&self, user: UserId, after: u64) -> impl Iterator<Item = (u64, &WrittenLetter)> {
        let numbers = self.of.range((user, after.saturating_add(1))..=(user, u64::MAX)).map(|(_, number)| *number);
        numbers.filter_map(|number| Some((number, self.letters.get(&number)?)))
    }

    /// Returns the user's presence, unless it has expired by `at`.
    pub fn presence(&self, user: UserId, at: Date) -> Option<&Presence> {
        self.present.get(&user).filter(|present| present.until > at).map(|present| &present.presence)
    }

    /// The next number to assign. Inbox items and share links use the same sequence.
    pub(super) fn next_number(&self) -> u64 {
        self.last + 1
    }

    /// Marks `number` as assigned.
    pub(super) fn take_number(&mut self, number: u64) {
        self.last = number;
    }

    /// The blobs referenced by open offers.
    pub fn kept(&self) -> &Kept {
        &self.kept
    }

    /// Attaches the offer blobs, which a snapshot stores separately.
    pub fn with_kept(self, kept: Kept) -> Letters {
        Letters { kept, ..self }
    }

    /// Approximate size of the table, in bytes.
    pub(super) fn footprint_bytes(&self) -> u64 {
        self.footprint_bytes + PRESENCE_BYTES * self.present.len() as u64 + self.kept.footprint_bytes()
    }
}

/// Whether the image of an offer in this state can be fetched.
fn is_offered(state: LetterState) -> bool {
    matches!(state, LetterState::Open | LetterState::Fetched)
}
