//! Keeps an owner's three promises:
//!
//! 1. What I took away stays closed, until I give it back on purpose.
//! 2. Nobody gets more views than I gave.
//! 3. Everything else that I shared arrives, and stays open.
//!
//! In doubt, the first wins over the third. docs/sharing.md states the rules for users.
//!
//! An owner thinks of photos and people, but the ledger counts views of encrypted images. The *record* connects the
//! two. It is replayed from a log in the key directory:
//!
//! | Command | Log | Ledger |
//! |---|---|---|
//! | `share a.jpg --to bob=3` | `Seen` v1 at a.jpg; `Gave` X to bob | X: 3 views |
//! | The same, after an edit | `Seen` v2 at a.jpg, after v1; `Move` from X to Y | X: revoked; Y: what X had left |
//! | `revoke a.jpg bob` | `Block` v1 and v2 for bob | Y: revoked |
//! | The share again | Nothing | Unchanged, because the photo is withheld |
//!
//! A *photo* is some contents and their edits, which are its *versions*. A *copy* is one encrypted image of a version.
//! A *holder* is a user or a share link. A *gift* is what the owner gave a holder on one copy.
//!
//! Every command takes the same steps:
//!
//! | Step | Module |
//! |---|---|
//! | Read what the owner's other computers did, and apply the blocks that are in doubt | `exchange`, with `history` (pure); `enforce` |
//! | Identify the inputs, and record which are edits | `inputs`, then `see` (pure) |
//! | Read the balances that the command depends on | `observe`, into a `world` |
//! | Decide what to encrypt, give, move, close and withhold | `plan` (pure) |
//! | Act, in steps that can be interrupted and repeated | `executor`, with `step` (pure); `fence` |
//! | Store the new lines in the cluster | `exchange` |
//!
//! `survey` and `overview` (pure) only read, and tell who can open each photo.

mod blocks;
mod capture_time;
mod change;
mod enforce;
pub(super) mod entry;
mod exchange;
mod executor;
mod fence;
mod history;
pub(super) mod inputs;
mod log;
mod observe;
mod overview;
pub(super) mod plan;
pub(super) mod record;
mod relation;
mod see;
pub(super) mod step;
mod survey;
#[cfg(test)]
mod tests;
mod warning;
pub(super) mod world;

pub(super) use capture_time::capture_time;
pub use change::{AppliedChange, PermissionChange, PermissionChanges};
pub use executor::Photos;
pub(super) use observe::Detail;
pub use overview::{Access, AccessState, OwnedPhoto};
pub use plan::{WithheldImage, WithheldReason};
pub use survey::{CopyCache, Overview};
pub use warning::RecordWarning;
