//! The entries of the owner's log, which are a stored format. They refer to each other only by hashes and IDs, so the
//! logs of two computers can be merged.

use image_cloud_client::keystore::OriginalImageHash;
use image_cloud_protocol::id::{ImageId, RequestId, UserId};
use image_cloud_protocol::user::UnixMillis;
use serde::{Deserialize, Serialize};

use super::capture_time::CaptureTime;
use crate::names::normalize_name;

/// Identifies one version of a photo.
pub type Contents = OriginalImageHash;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Entry {
    /// These contents were an input. If they are an edit, `previous` is the version before.
    Seen {
        contents: Contents,
        place: Option<Place>,
        taken: Option<CaptureTime>,
        previous: Option<Contents>,
    },
    Gave(Gave),
    /// A gift is about to move to another copy.
    Move(Move),
    /// The views of a move have arrived.
    Moved {
        to: ImageId,
        holder: UserId,
    },
    /// The log explains why the holder has no views, until the ledger's `granted` counter passes this one.
    Closed {
        image: ImageId,
        holder: UserId,
        granted: u64,
    },
    /// The holder's views are about to be set. Until a number is delivered, they may be fewer than the gift's number.
    Resetting {
        image: ImageId,
        holder: UserId,
    },
    /// The log explains why the copy has this expiry.
    Expires {
        image: ImageId,
        at: Option<UnixMillis>,
    },
    Block(Block),
    Lift(Lift),
}

impl Entry {
    /// Whether the entry must survive a power loss. The others can be inferred from the ledger again.
    pub fn needs_sync(&self) -> bool {
        matches!(self, Entry::Seen { .. } | Entry::Move(_) | Entry::Resetting { .. } | Entry::Block(_) | Entry::Lift(_))
    }
}

/// Where some contents were seen.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Place {
    Path(String),
    /// Where the original of an unrecorded copy probably was. Such a path relates photos, but makes no edit.
    Guessed(String),
    /// The name of an upload.
    Name(String),
}

impl Place {
    pub fn text(&self) -> &str {
        let (Place::Path(text) | Place::Guessed(text) | Place::Name(text)) = self;
        text
    }

    pub fn file_name(&self) -> String {
        // The path may come from a computer with another system. Only on Unix can a name contain a backslash.
        let is_windows_path = self.path().is_some_and(|path| !path.starts_with('/'));
        let separators: &[char] = if is_windows_path { &['/', '\\'] } else { &['/'] };
        normalize_name(self.text().rsplit(separators).next().unwrap_or_default())
    }

    pub fn path(&self) -> Option<&str> {
        match self {
            Place::Path(path) | Place::Guessed(path) => Some(path),
            Place::Name(_) => None,
        }
    }
}

/// Sets one number of a user's gift.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gave {
    pub image: ImageId,
    pub contents: Contents,
    pub holder: UserId,
    pub route: Route,
    /// `None` ends the route. Zero stands for a number that is unknown, or that has not been delivered yet.
    pub number: Option<u64>,
    /// Whether the copy has views of its own, apart from the user's balance of the photo.
    pub is_own: bool,
    /// The file that was given.
    pub path: Option<String>,
}

impl Gave {
    pub fn new((image, holder): (ImageId, UserId), contents: Contents, route: Route, number: Option<u64>) -> Gave {
        Gave { image, contents, holder, route, number, is_own: false, path: None }
    }
}

/// How a photo reaches a user.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Route {
    /// `share` or `encrypt`.
    Direct,
    Album(String),
    /// `grant`, `quota` or `approve`, which have no number.
    Grant,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Move {
    pub from: ImageId,
    pub to: ImageId,
    /// The contents of `to`.
    pub contents: Contents,
    pub holder: UserId,
    /// The `revoked` counter of `from` before the move. `to` gets what that counter gains.
    pub counter: u64,
    /// Makes the ledger apply that grant only once.
    pub request: RequestId,
}

/// Something that the owner took away.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Block {
    pub scope: Scope,
    /// When the block starts, or `None` if it started at once.
    pub from: Option<UnixMillis>,
    pub contents: Vec<Contents>,
    /// The versions of the photos that were related when the block was recorded.
    pub related: Vec<Contents>,
    /// Whether the block was inferred from what another program did. It then closes nothing.
    pub is_inferred: bool,
}

impl Block {
    pub fn new(scope: Scope, from: Option<UnixMillis>, contents: Vec<Contents>) -> Block {
        Block { scope, from, contents, related: Vec::new(), is_inferred: false }
    }
}

/// Frees some contents from the earlier blocks with `scope`, for `to`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lift {
    pub contents: Contents,
    pub scope: Scope,
    pub to: Scope,
    /// A block that starts after this time is lifted only for everyone at once.
    pub at: UnixMillis,
}

/// Whom a block or a lift is for. Names are folded (`names.rs`).
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Scope {
    Everyone,
    /// The user and all share links with this name.
    Name(String),
    Link {
        id: UserId,
        name: String,
    },
    /// The photo was removed from this album.
    Album(String),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_name_is_found_in_a_path_from_any_system() {
        let name = |path: &str| Place::Path(path.to_owned()).file_name();
        assert_eq!(name(r"\\?\C:\trip\a.jpg"), "a.jpg");
        assert_eq!(name("/trip/a.jpg"), "a.jpg");
        assert_eq!(name(r"/trip/a\b.jpg"), r"a\b.jpg");
    }
}
