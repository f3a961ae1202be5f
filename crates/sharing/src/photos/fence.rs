//! Keeps a late request from undoing a revocation, with the owner's fence (`protocol/src/owner.rs`).
//!
//! The cluster rejects every request that is older than the owner's latest revocation, whichever photo that concerned.
//! A command that is still running then reads what was taken away, and repeats the requests that this leaves alone.

use std::collections::BTreeMap;

use image_cloud_client::api::ClientError;
use image_cloud_protocol::id::{ImageId, UserId};
use image_cloud_protocol::problem_details::ProblemCode;

use super::Photos;
use super::blocks::{Bar, Blocks};
use super::entry::{Block, Entry, Scope};
use super::history::repeat_blocks;
use super::record::Record;
use super::world::{CopyState, World};
use crate::SharingError;
use crate::permissions::MAX_FENCED_ATTEMPTS;

/// What one command knows of the fence.
pub(super) struct Fence {
    /// The value when the command began, plus its own raises.
    first: u64,
    latest: u64,
    /// The number of blocks when the command began.
    known_blocks: usize,
    pub own_blocks: Vec<Block>,
}

impl Fence {
    pub fn new(value: u64, record: &Record) -> Fence {
        Fence { first: value, latest: value, known_blocks: record.blocks.len(), own_blocks: Vec::new() }
    }

    /// Returns the blocks that other commands have recorded since this one began, with their indexes.
    fn new_blocks<'a>(&self, record: &'a Record) -> impl Iterator<Item = (usize, &'a Block)> {
        let later = record.blocks.iter().enumerate().skip(self.known_blocks);
        later.filter(|(_, block)| !block.is_inferred && !self.own_blocks.contains(block))
    }

    /// Returns the blocks to log again after `entries`, whose lifts must not free what was blocked after the command began.
    pub fn blocks_to_repeat(&self, record: &Record, entries: &[Entry]) -> Vec<Entry> {
        let unseen: Vec<Entry> = self.new_blocks(record).map(|(_, block)| Entry::Block(block.clone())).collect();
        repeat_blocks(unseen.iter(), entries.iter())
    }

    /// Whether another command has blocked the copy since this one began. Without a holder, the request concerns the
    /// copy's expiry.
    fn is_blocked(&self, record: &Record, world: &World, image: ImageId, holder: Option<UserId>) -> bool {
        let new_blocks: BTreeMap<usize, &Block> = self.new_blocks(record).collect();
        if new_blocks.is_empty() {
            return false;
        }
        let scopes = holder.and_then(|id| Some(world.holders.get(&id)?.scopes(id)));
        let mut scopes = scopes.unwrap_or_else(|| vec![Scope::Everyone]);
        scopes.extend(
            new_blocks.values().map(|block| block.scope.clone()).filter(|scope| matches!(scope, Scope::Album(_))),
        );
        let blocks = Blocks::new(record, scopes);
        // An expiry in the future leaves a holder's views alone.
        let applies = |bar: &Bar| holder.is_none() || bar.has_started(world.now);
        let bars = blocks.bars(record, &world.catalog.contents(image));
        bars.iter().any(|bar| new_blocks.contains_key(&bar.block) && applies(bar))
    }
}

impl Photos<'_> {
    /// Call this before observing what to close. The command's blocks reach the owner's other computers first, so that
    /// a command which the fence stops can find them.
    pub(crate) async fn start_taking_away(&self) {
        self.note_taking_away();
        if !self.is_fenced() {
            return;
        }
        // `finish` tries again, and reports a failure.
        let _ = self.push().await;
        if let Err(error) = self.session.cluster.raise_fence(self.session.signer()).await {
            self.note_exchange_error(Some(error.into()));
            return;
        }
        self.with_fence(|fence, _, _| {
            fence.first += 1;
            fence.latest += 1;
        });
    }

    /// The fence for a request that is sent now.
    pub(crate) fn latest_fence(&self) -> Option<u64> {
        self.with_fence(|fence, _, _| fence.latest)
    }

    /// Sends a request about a copy, and fails if it would undo what another command has taken away meanwhile.
    pub(super) async fn send_fenced<T, F: Future<Output = Result<T, ClientError>>>(
        &self,
        image: ImageId,
        holder: Option<UserId>,
        send: impl Fn(Option<u64>) -> F,
    ) -> Result<T, SharingError> {
        let mut is_taken_away = false;
        let mut attempts = 0;
        loop {
            let is_blocked = self.with_fence(|fence, record, world| fence.is_blocked(record, world, image, holder));
            is_taken_away |= is_blocked == Some(true);
            // With the first fence, the cluster accepts the request only if it widens nothing.
            let fence = self.with_fence(|fence, _, _| if is_taken_away { fence.first } else { fence.latest });
            let result = send(fence).await;
            attempts += 1;
            let is_outdated = result.as_ref().is_err_and(|error| error.problem_code() == Some(ProblemCode::Outdated));
            if !is_outdated || attempts == MAX_FENCED_ATTEMPTS {
                return Ok(result?);
            }
            if is_taken_away {
                let why = format!(
                    "another command has just taken {} away, so this one gave nothing; hint: to give it back, run this \
                     command again with --restore",
                    self.name(image)
                );
                return Err(SharingError::Denied { why, cover: Ok(None) });
            }
            self.renew_fence().await?;
            is_taken_away = self.has_lost_access(image, holder).await?;
        }
    }

    async fn renew_fence(&self) -> Result<(), SharingError> {
        let latest = self.pull().await?;
        self.take_exchange_error()?;
        self.with_log(|log| log.refresh())?;
        self.with_fence(|fence, _, _| fence.latest = latest);
        Ok(())
    }

    /// Whether the copy allows less than when it was observed. `UserSession::act` and albums take away without a block.
    async fn has_lost_access(&self, image: ImageId, holder: Option<UserId>) -> Result<bool, ClientError> {
        let Some(before) = self.read(|_, world| world.state(image).cloned()) else { return Ok(false) };
        let Some(after) = self.query(image).await? else { return Ok(false) };
        let Some(holder) = holder else {
            return Ok(after.expires.is_some_and(|at| before.expires.is_none_or(|earlier| at < earlier)));
        };
        let balance = |state: &CopyState| state.rights.get(&holder).copied().unwrap_or_default();
        let (before, after) = (balance(&before), balance(&after));
        Ok(after.revoked > before.revoked || (after.is_revoked && !before.is_revoked))
    }
}
