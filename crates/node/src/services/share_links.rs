//! Share links: management by their owners, and access by recipients.
//!
//! Recipients authenticate with the link's token instead of a signature. An invalid token never creates a log entry.

use std::collections::BTreeMap;
use std::fs::File;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use image_cloud_base::id::{ImageId, UserId};
use image_cloud_base::protocol::blobs::{FileHash, KeptFile};
use image_cloud_base::protocol::cluster_version::Level;
use image_cloud_base::protocol::inbox::LetterAnswer;
use image_cloud_base::protocol::ledger::{Answer, Caller, Done, RefusedWhy, Request, Write};
use image_cloud_base::protocol::problem::{Problem, ProblemCode};
use image_cloud_base::protocol::rights::{MOST_VIEWS, Right};
use image_cloud_base::protocol::share_links::{
    LinkAction, LinkCommand, LinkLook, LinkRequest, LinkView, LinkViewRequest, LinkedPicture, MOST_PICTURES, NewLink,
    PictureLink,
};
use image_cloud_core::ledger::{Ledger, OpenLink};

use super::blobs::Turn;
use super::rights::{OpenedHeader, RightsDesk};
use super::signer::Authenticated;

/// Maximum size of a share link's note.
const NOTE_BYTES: usize = 1024;

/// Number of trailing audit entries searched for an image's most recent view.
const ENTRIES: u64 = 64;

impl RightsDesk {
    /// Creates a share link.
    ///
    /// # Errors
    /// Fails if the signer does not own the images, a blob is missing or the ledger rejects the command.
    pub async fn make_link(&self, signer: Authenticated, asked: LinkRequest) -> Result<LetterAnswer, Problem> {
        let bad = |detail: String| Err(Problem::new(ProblemCode::BadRequest, detail));
        let LinkRequest { id, until, list, pictures, views, note } = asked;
        // For an existing link, a request without images only replaces the list and the note.
        let is_empty = pictures.is_empty() && self.find_link(id).await?.open_link(id).is_none();
        if is_empty || pictures.len() > MOST_PICTURES {
            return bad(format!("a link has 1 to {MOST_PICTURES} pictures, not {}", pictures.len()));
        }
        if !(1..=MOST_VIEWS).contains(&views) {
            return bad(format!("views: 1 to {MOST_VIEWS} are expected, not {views}"));
        }
        let Some(note) = BASE64_STANDARD.decode(note).ok().filter(|note| note.len() <= NOTE_BYTES) else {
            return bad(format!("note: at most {NOTE_BYTES} bytes are expected, in base64"));
        };
        self.kept.check(list).await?;
        let mut linked = Vec::new();
        for LinkedPicture { file, header } in pictures {
            let OpenedHeader { image, terms, .. } = self.open_base64(&header)?;
            if terms.owner != signer.user {
                return Err(Problem::new(ProblemCode::Denied, "only the owner of a picture makes a link to it"));
            }
            self.kept.check(file).await?;
            linked.push((file, image, terms));
        }
        let link = NewLink { id, until, list, pictures: linked, views, note };
        self.change_links(signer, LinkAction::Make { link, most_bytes: self.kept.most_user_bytes }).await
    }

    /// Revokes one of the signer's share links.
    ///
    /// # Errors
    /// Fails if the link does not exist.
    pub async fn close_link(&self, signer: Authenticated, number: u64) -> Result<LetterAnswer, Problem> {
        self.change_links(signer, LinkAction::Close { number }).await
    }

    async fn change_links(&self, signer: Authenticated, action: LinkAction) -> Result<LetterAnswer, Problem> {
        if self.ledger.raft.level() < Level::KEEPS_PICTURES {
            let detail = "there are no links before the upgrade is finished: `client upgrade finish`";
            return Err(Problem::new(ProblemCode::Conflict, detail));
        }
        let Authenticated { user, signed, id } = signer;
        let command = LinkCommand { node: self.ledger.shared.node(), signed: Some(signed), action };
        let request = Request::Link(Box::new(command));
        let written = self.write(Write { caller: Caller::User(user), id, request }).await?;
        let Answer { commit, outcome: Ok(Done::Letter(done)), .. } = written.answer else {
            return Err(Problem::new(ProblemCode::Internal, "the ledger answered something else than was asked"));
        };
        let (number, state) = done.letter.unzip();
        Ok(LetterAnswer { commit, number, state })
    }

    /// Lists the signer's share links.
    ///
    /// # Errors
    /// Fails if the read barrier cannot reach a quorum.
    pub async fn links(&self, signer: Authenticated) -> Result<Vec<PictureLink>, Problem> {
        self.wait_for_latest().await?;
        let (_, ledger) = self.ledger.raft.ledger();
        Ok(ledger.links().owned_by(signer.user).map(|(id, link)| seen_by_owner(&ledger, id, link)).collect())
    }

    /// Returns a ledger snapshot in which to look up link `id`. If the link is unknown locally, catches up first,
    /// because it may have just been created.
    async fn find_link(&self, id: UserId) -> Result<Ledger, Problem> {
        let ledger = self.ledger.raft.ledger().1;
        if ledger.open_link(id).is_some() {
            return Ok(ledger);
        }
        self.wait_for_latest().await?;
        Ok(self.ledger.raft.ledger().1)
    }

    /// Returns the link metadata that a recipient can read without using a view.
    ///
    /// # Errors
    /// Fails if the link is unknown, expired or revoked.
    pub async fn look_at_link(&self, id: UserId) -> Result<LinkLook, Problem> {
        let ledger = self.find_link(id).await?;
        let link = ledger.open_link(id).ok_or_else(no_such_link)?;
        let left = rights(&ledger, id, link).into_iter().map(|(image, right)| (image, right.left)).collect();
        Ok(LinkLook { until: link.until, list: link.list.hash, left })
    }

    /// Opens one of a share link's blobs.
    ///
    /// # Errors
    /// Fails if the link is invalid or does not reference the blob.
    pub async fn file_of_link(&self, id: UserId, hash: FileHash) -> Result<(File, KeptFile, Turn), Problem> {
        let ledger = self.find_link(id).await?;
        let file = ledger.open_link(id).and_then(|link| link.file(hash)).ok_or_else(no_such_link)?;
        self.kept.open_for_link(id, file).await
    }

    /// Uses one view of a share link and returns the image's data key. The key is useless without the outer key from
    /// the link's image list.
    ///
    /// # Errors
    /// Fails if the link is invalid or has no views left.
    pub async fn view_by_link(&self, id: UserId, asked: LinkViewRequest) -> Result<LinkView, Problem> {
        let OpenedHeader { image, wrap, .. } = self.open_base64(&asked.header)?;
        let ledger = self.find_link(id).await?;
        if !ledger.open_link(id).is_some_and(|link| link.pictures.contains_key(&image)) {
            return Err(no_such_link());
        }
        let action = LinkAction::View { image };
        let command = LinkCommand { node: self.ledger.shared.node(), signed: None, action };
        let request = Request::Link(Box::new(command));
        let written = self.write(Write { caller: Caller::User(id), id: asked.id, request }).await?;
        let Answer { outcome: Ok(Done::Image(done)), .. } = written.answer else {
            return Err(Problem::new(ProblemCode::Internal, "the ledger answered something else than was asked"));
        };
        let left = done.right.map_or(0, |right| right.left);
        Ok(LinkView { image, key: BASE64_STANDARD.encode(wrap.data_key.0), left })
    }
}

fn no_such_link() -> Problem {
    Problem::new(ProblemCode::NotFound, RefusedWhy::NoSuchLink.to_string())
}

/// Returns the link's rights to each of its images.
fn rights(ledger: &Ledger, id: UserId, link: &OpenLink) -> BTreeMap<ImageId, Right> {
    let right = |image: &ImageId| Some((*image, *ledger.image(*image)?.rights.get(&id)?));
    link.pictures.keys().filter_map(right).collect()
}

fn seen_by_owner(ledger: &Ledger, id: UserId, link: &OpenLink) -> PictureLink {
    let last_view = |image: &ImageId| {
        let entries = ledger.image(*image)?.entries;
        let last = ledger.audit(*image, entries.saturating_sub(ENTRIES), ENTRIES as usize);
        last.into_iter().rev().find(|entry| entry.by == id).map(|entry| entry.at)
    };
    PictureLink {
        number: link.number,
        id,
        at: link.at,
        until: link.until,
        note: BASE64_STANDARD.encode(&link.note),
        pictures: rights(ledger, id, link),
        opened: link.pictures.keys().filter_map(last_view).max(),
    }
}
