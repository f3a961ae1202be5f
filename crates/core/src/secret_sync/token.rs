//! Which admin token a node accepts: the one with the highest *rank* that it knows.
//!
//! ```text
//!                                    node 1       node 2
//! the cluster forms                  A, rank 0    A, rank 0
//! all voters have the same token     A, rank 2    A, rank 2
//! `key new-token` on node 1          B, rank 3    A, rank 2
//! node 2 merges node 1's history     B, rank 3    B, rank 3
//! an old file is copied to node 2    B, rank 3    B, rank 3    A is known, so it is not a replacement
//! ```
//!
//! A history belongs to a node's data directory, and a new one starts below [`CONFIRMED_RANK`]. A node that joins
//! therefore follows the cluster, whatever its secrets directory holds. A restored node is the only voter, so it
//! confirms the token that it was given.
//!
//! Nodes that share a secrets directory see each other's writes to the token file. So that they do not take these for
//! replacements, a node first *notes* the token's rank in the directory.

use std::collections::{BTreeMap, BTreeSet};

use image_cloud_protocol::secret_sync::{TokenDigest, TokenHistory, TokenText};
use serde::{Deserialize, Serialize};

/// The rank of the token that a cluster was created with, in a new history.
const ORIGINAL_RANK: u64 = 0;
/// The rank of any later token in a new history. Two such tokens have no order.
const INHERITED_RANK: u64 = 1;
/// The rank of a token that all voters started with. Replacements rank above it.
const CONFIRMED_RANK: u64 = 2;

/// The ranks that nodes have noted in one secrets directory.
pub type NotedRanks = BTreeMap<TokenDigest, u64>;

/// What a node writes to its secrets directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DirectoryUpdate {
    Nothing,
    /// Notes the rank of the node's token.
    Note,
    /// Notes the rank, and then replaces the token file.
    NoteAndToken,
}

/// A history as a node stores it among its data. That is no place for a secret, so it has the token only while the
/// token file does not.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedHistory {
    pub token: Option<TokenText>,
    digest: TokenDigest,
    rank: u64,
    known: BTreeSet<TokenDigest>,
}

/// `file` is `None` if the token file is unreadable.
pub fn save(history: &TokenHistory, file: Option<&TokenText>) -> SavedHistory {
    let is_in_file = file == Some(&history.token);
    let token = if is_in_file { None } else { Some(history.token.clone()) };
    SavedHistory { token, digest: history.token.digest(), rank: history.rank, known: history.known.clone() }
}

/// Reverses [`save`], although the file may have changed while the node was down.
pub fn resume(saved: SavedHistory, file: &TokenText, noted: &NotedRanks) -> TokenHistory {
    let SavedHistory { token, digest, rank, mut known } = saved;
    if let Some(token) = token {
        return TokenHistory { token, rank, known };
    }
    let rank = if file.digest() == digest {
        rank
    } else if known.contains(&file.digest()) {
        // An older token has overwritten the node's only copy of the newest, so any member's token takes precedence.
        ORIGINAL_RANK
    } else {
        rank_of_replacement(rank, file, noted)
    };
    known.insert(file.digest());
    TokenHistory { token: file.clone(), rank, known }
}

/// Starts a history. `is_replacement` is whether `cloud-node key new-token` created the token.
pub fn new_history(token: TokenText, is_replacement: bool) -> TokenHistory {
    let rank = if is_replacement { INHERITED_RANK } else { ORIGINAL_RANK };
    TokenHistory { known: BTreeSet::from([token.digest()]), token, rank }
}

/// Observes the token file. A token that nobody has ranked yet replaces the node's token.
pub fn observe_file(history: &mut TokenHistory, file: &TokenText, noted: &NotedRanks) {
    if history.known.contains(&file.digest()) {
        return;
    }
    let rank = rank_of_replacement(history.rank, file, noted);
    let known = BTreeSet::from([file.digest()]);
    merge(history, &TokenHistory { token: file.clone(), rank, known });
}

fn rank_of_replacement(previous_rank: u64, file: &TokenText, noted: &NotedRanks) -> u64 {
    let highest_noted = noted.values().copied().max().unwrap_or(ORIGINAL_RANK);
    let highest_rank = previous_rank.max(highest_noted).max(CONFIRMED_RANK);
    noted.get(&file.digest()).copied().unwrap_or(highest_rank.saturating_add(1))
}

/// Merges a member's history into `history`.
pub fn merge(history: &mut TokenHistory, peer: &TokenHistory) {
    // The peer's token stays unknown, so that the operator can settle the matter by copying it here.
    if are_unordered(history, peer) {
        return;
    }
    history.known.extend(&peer.known);
    // The digest decides between concurrent replacements.
    let is_newer = (peer.rank, peer.token.digest()) > (history.rank, history.token.digest());
    if is_newer {
        history.token = peer.token.clone();
        history.rank = peer.rank;
    }
}

/// Whether two nodes started with different tokens, of which either may have replaced the other. Each node then keeps
/// its own, because a guess could revive a leaked token.
pub fn are_unordered(first: &TokenHistory, second: &TokenHistory) -> bool {
    first.token != second.token && first.rank == second.rank && first.rank < CONFIRMED_RANK
}

/// Confirms a voter's token if every other voter has it too. `None` stands for a voter that has not responded.
pub fn confirm(history: &mut TokenHistory, other_voters: &[Option<TokenText>]) {
    if other_voters.iter().all(|token| token.as_ref() == Some(&history.token)) {
        history.rank = history.rank.max(CONFIRMED_RANK);
    }
}

/// Decides what a node writes to a secrets directory that holds `file` and `noted`.
pub fn plan_directory_update(history: &TokenHistory, file: &TokenText, noted: &NotedRanks) -> DirectoryUpdate {
    if *file != history.token {
        // An unknown token is a replacement that the node has yet to observe.
        let is_outdated = history.known.contains(&file.digest());
        return if is_outdated { DirectoryUpdate::NoteAndToken } else { DirectoryUpdate::Nothing };
    }
    let noted_rank = noted.get(&file.digest()).copied().unwrap_or(CONFIRMED_RANK);
    if history.rank > noted_rank { DirectoryUpdate::Note } else { DirectoryUpdate::Nothing }
}
