//! The inbox service: view requests and image offers between users.
//!
//! The node opens the image's wrap, so that only items about authentic images reach the log, and encrypts the image
//! name for the recipient.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use image_cloud_base::id::UserId;
use image_cloud_base::identity::{self, SealedFor};
use image_cloud_base::protocol::blobs::KeptOffer;
use image_cloud_base::protocol::inbox::{
    LETTERS_LIMIT, Letter, LetterAction, LetterAnswer, LetterCommand, LetterRequest, LetterState, Letters, Matter,
    NewLetter,
};
use image_cloud_base::protocol::ledger::{Answer, Caller, Done, Request, Write};
use image_cloud_base::protocol::problem::{Problem, ProblemCode};
use image_cloud_base::protocol::user::Date;
use image_cloud_core::ledger::{Ledger, WrittenLetter};

use super::rights::{OpenedHeader, RightsDesk};
use super::signer::Authenticated;

/// Size of a key sealed for a recipient: encapsulated key, ciphertext and tag.
const SEALED_KEY_BYTES: usize = 32 + 32 + 16;

impl RightsDesk {
    /// Creates or responds to an inbox item.
    ///
    /// # Errors
    /// Fails if the header belongs to another cluster or the ledger rejects the command.
    pub async fn write_letter(&self, signer: Authenticated, asked: LetterRequest) -> Result<LetterAnswer, Problem> {
        let Authenticated { user, signed, id } = signer;
        let action = match asked {
            LetterRequest::Request { header, views } => {
                let opened = self.open_base64(&header)?;
                let owner = opened.terms.owner;
                LetterAction::Write(self.new_letter(opened, owner, Matter::Request { views }).await?)
            }
            LetterRequest::Offer { header, to, bytes, hash, kept } => {
                let opened = self.open_base64(&header)?;
                if opened.terms.owner != user {
                    return Err(Problem::new(ProblemCode::Denied, "only the owner of a picture offers it"));
                }
                let letter = self.new_letter(opened, to, Matter::Offer { bytes, hash }).await?;
                match kept {
                    None => LetterAction::Write(letter),
                    Some(kept) => {
                        check_key(&kept)?;
                        self.kept.check(kept.file).await?;
                        LetterAction::OfferKept { letter, kept, most_bytes: self.kept.most_user_bytes }
                    }
                }
            }
            LetterRequest::Approve { number, views } => LetterAction::Approve { number, views },
            LetterRequest::Close { number } => LetterAction::Close { number },
            LetterRequest::Fetched { number } => LetterAction::Fetched { number },
            LetterRequest::Appear(presence) => LetterAction::Appear(presence),
        };
        let command = LetterCommand { node: self.ledger.shared.node(), signed, action };
        let request = Request::Letter(Box::new(command));
        let written = self.write(Write { caller: Caller::User(user), id, request }).await?;
        let Answer { commit, outcome: Ok(Done::Letter(done)), .. } = written.answer else {
            return Err(Problem::new(ProblemCode::Internal, "the ledger answered something else than was asked"));
        };
        let (number, state) = done.letter.unzip();
        Ok(LetterAnswer { commit, number, state })
    }

    pub(super) fn open_base64(&self, header: &str) -> Result<OpenedHeader, Problem> {
        let header = BASE64_STANDARD.decode(header).map_err(|error| {
            Problem::new(ProblemCode::BadRequest, format!("the header of the image is not base64: {error}"))
        })?;
        self.open(&header)
    }

    /// Builds an inbox item for a registered user, with the image name encrypted for that user.
    async fn new_letter(
        &self,
        OpenedHeader { image, terms, wrap }: OpenedHeader,
        to: UserId,
        matter: Matter,
    ) -> Result<NewLetter, Problem> {
        if self.user(to).is_none() {
            self.wait_for_latest().await?;
        }
        let reader =
            self.user(to).ok_or_else(|| Problem::new(ProblemCode::NotFound, format!("there is no user {to}")))?;
        let cluster = self.cluster()?;
        let purpose = SealedFor::Letter { cluster, image, user: to };
        let name = identity::seal(wrap.name.as_bytes(), &reader.keys.agreement, &purpose);
        let name = name
            .ok_or_else(|| Problem::new(ProblemCode::Conflict, "nothing can be encrypted to the key of that user"))?;
        Ok(NewLetter { to, image, terms, name, matter })
    }

    /// Returns up to `limit` of the signer's inbox items with a number greater than `after`.
    ///
    /// # Errors
    /// Fails if the read barrier cannot reach a quorum.
    pub async fn letters(&self, signer: Authenticated, after: u64, limit: usize) -> Result<Letters, Problem> {
        self.wait_for_latest().await?;
        let (commit, ledger) = self.ledger.raft.ledger();
        let (user, date) = (signer.user, self.ledger.raft.date());
        let mut found = ledger.letters().behind(user, after);
        let page = found.by_ref().take(limit.clamp(1, LETTERS_LIMIT));
        let letters = page.filter_map(|(number, written)| seen_by(user, &ledger, date, (number, written))).collect();
        Ok(Letters { commit, letters, more: found.next().is_some() })
    }
}

/// Rejects a malformed key, which the ledger would otherwise retain for a month.
fn check_key(kept: &KeptOffer) -> Result<(), Problem> {
    let is_key = BASE64_STANDARD.decode(&kept.key).is_ok_and(|key| key.len() == SEALED_KEY_BYTES);
    let detail = "kept.key: a key of 32 bytes, encrypted to the reader, is expected in base64";
    if is_key { Ok(()) } else { Err(Problem::new(ProblemCode::BadRequest, detail)) }
}

/// Converts a record to the item that `user`, its sender or recipient, is allowed to see.
fn seen_by(user: UserId, ledger: &Ledger, date: Date, (number, written): (u64, &WrittenLetter)) -> Option<Letter> {
    let NewLetter { to, image, terms, name, matter } = &written.letter;
    let is_offer = matches!(matter, Matter::Offer { .. });
    // Possessing an image must not reveal its owner, so a requester sees the owner only after approval.
    let knows_owner = is_offer || user == *to || matches!(written.state, LetterState::Approved { .. });
    let left = match ledger.image(*image) {
        Some(record) => record.rights.get(to).map_or(0, |right| right.left),
        None => terms.rights.get(to).copied().unwrap_or_default(),
    };
    Some(Letter {
        number,
        from: ledger.user(written.from)?,
        to: if knows_owner { ledger.user(*to) } else { None },
        image: *image,
        at: written.at,
        until: written.until(),
        matter: *matter,
        state: written.state,
        name: BASE64_STANDARD.encode(name),
        left: is_offer.then_some(left),
        presence: is_offer.then(|| ledger.letters().presence(written.from, date).cloned()).flatten(),
        kept: ledger.letters().kept().offer(number).cloned(),
    })
}
