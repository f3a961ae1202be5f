//! The table of letters: requests for views, offers of pictures, and where each user can be reached.
//!
//! Letters are numbered in the order of the log, and each is stored for the same time, whatever becomes of it. So the letters with the
//! lowest numbers are always removed first. If a user repeats an open letter, no second one is written, so nobody gets a heap of equal
//! requests. If the repeated letter asks for another number of views, it replaces the first one under a new number. So the letter behind a
//! number never changes what it asks for.
//!
//! The letters that a user writes count towards that user's share of the ledger.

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

/// About how many bytes a letter takes, without the picture's name and the rights in its terms.
const LETTER_BYTES: u64 = 640;
/// About how many bytes a right in a letter's terms takes.
const TERM_BYTES: u64 = 48;
/// About how many bytes the presence of a user takes.
const PRESENCE_BYTES: u64 = 512;
/// The most letters that one log entry removes, and the most presences, so that no entry takes long. The next entries remove the others.
const FORGOTTEN_AT_ONCE: usize = 1_000;

/// The table. Its maps are persistent data structures: a clone shares all data that does not change afterwards.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredLetters")]
pub struct Letters {
    /// The number of the last letter.
    last: u64,
    letters: OrdMap<u64, WrittenLetter>,
    present: OrdMap<UserId, Present>,
    /// The letters of each user, written and received.
    #[serde(skip_serializing)]
    of: OrdSet<(UserId, u64)>,
    /// The letters that wait for an answer, by writer and reader.
    #[serde(skip_serializing)]
    open: OrdSet<(UserId, UserId, u64)>,
    /// The letter that each request wrote.
    #[serde(skip_serializing)]
    ids: OrdMap<(UserId, RequestId), u64>,
    /// About how many bytes the letters of each writer take.
    #[serde(skip_serializing)]
    bytes: OrdMap<UserId, u64>,
    #[serde(skip_serializing)]
    footprint_bytes: u64,
    /// When each user's presence ends.
    #[serde(skip_serializing)]
    leaving: OrdSet<(Date, UserId)>,
    /// Stored separately, at the end of a snapshot, from the level on that has it.
    #[serde(skip_serializing)]
    kept: Kept,
}

/// The table in the form that it has in a snapshot.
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

/// A letter with its state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WrittenLetter {
    /// The user who wrote it.
    pub from: UserId,
    /// What it says.
    pub letter: NewLetter,
    /// When it was written.
    pub at: Date,
    /// What has become of it.
    pub state: LetterState,
    /// The request that wrote it.
    id: RequestId,
    /// The request that answered it.
    answered_by: Option<RequestId>,
}

impl WrittenLetter {
    /// When it is removed.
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

/// Where a user can be reached, and when this expires.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Present {
    until: Date,
    presence: Presence,
}

/// A command on letters, with everything else that decides its result, except for the tables.
pub(super) struct Commanded<'a> {
    pub commit: u64,
    pub by: UserId,
    pub id: RequestId,
    pub command: &'a LetterCommand,
    /// The latest date of any entry, which never goes back.
    pub latest_date: Date,
    pub entry_date: Date,
    /// How many bytes the cluster keeps for links of this user.
    pub kept_for_links: u64,
}

impl Letters {
    /// Applies a command. Repeating it changes nothing more.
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
        // Whoever asks an owner for views is not told whether that owner was expelled.
        if !new.is_request() && !may_have_rights(to) {
            return Err(RefusedWhy::NoSuchUser);
        }
        let open: Vec<(u64, ImageId)> = self.open_between(*by, to, new.is_request()).collect();
        let known = open.iter().find(|(_, image)| *image == letter.image).map(|(number, _)| *number);
        if let Some(number) = known
            && self.letters.get(&number).is_some_and(|written| written.letter.matter == letter.matter)
        {
            // Store the id of the new request. If its answer is lost, the client sends it again, perhaps after the letter was closed, and
            // must get this letter then.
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
            // The new letter gets a new number. Otherwise its reader, who has only seen the old one, could approve more views than
            // intended.
            self.answer(number, LetterState::Withdrawn, *id);
        }
        self.last += 1;
        self.insert(self.last, new);
        Ok(self.last)
    }

    /// The open letters from one user to another, with their images: the requests for views if `requests` is true, otherwise the offers.
    fn open_between(&self, from: UserId, to: UserId, requests: bool) -> impl Iterator<Item = (u64, ImageId)> {
        let numbers = self.open.range((from, to, 0)..=(from, to, u64::MAX)).map(|(_, _, number)| *number);
        let known = numbers.filter_map(|number| Some((number, self.letters.get(&number)?)));
        known
            .filter(move |(_, written)| written.is_request() == requests)
            .map(|(number, known)| (number, known.letter.image))
    }

    /// Sets the state of a letter, and which request did it.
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

    /// Removes expired letters and presences, up to a limit.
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

    /// A letter that the user has written or received.
    pub fn of_user(&self, user: UserId, number: u64) -> Option<&WrittenLetter> {
        self.letters.get(&number).filter(|written| written.from == user || written.letter.to == user)
    }

    /// The letters that the user has written or received, from the first one after number `after`.
    pub fn behind(&self, user: UserId, after: u64) -> impl Iterator<Item = (u64, &WrittenLetter)> {
        let numbers = self.of.range((user, after.saturating_add(1))..=(user, u64::MAX)).map(|(_, number)| *number);
        numbers.filter_map(|number| Some((number, self.letters.get(&number)?)))
    }

    /// Where the user can be reached at that time.
    pub fn presence(&self, user: UserId, at: Date) -> Option<&Presence> {
        self.present.get(&user).filter(|present| present.until > at).map(|present| &present.presence)
    }

    /// The number of the next letter or link.
    pub(super) fn next_number(&self) -> u64 {
        self.last + 1
    }

    /// Gives this number away.
    pub(super) fn take_number(&mut self, number: u64) {
        self.last = number;
    }

    /// The files that the cluster keeps for open offers.
    pub fn kept(&self) -> &Kept {
        &self.kept
    }

    /// The same letters with these files, which a snapshot stores separately.
    pub fn with_kept(self, kept: Kept) -> Letters {
        Letters { kept, ..self }
    }

    /// About how many bytes the table takes.
    pub(super) fn footprint_bytes(&self) -> u64 {
        self.footprint_bytes + PRESENCE_BYTES * self.present.len() as u64 + self.kept.footprint_bytes()
    }
}

/// Whether the picture of an offer in this state may be fetched.
fn is_offered(state: LetterState) -> bool {
    matches!(state, LetterState::Open | LetterState::Fetched)
}
