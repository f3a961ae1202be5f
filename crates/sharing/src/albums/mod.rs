//! Albums: named sets of an owner's images that are shared with the same recipients.
//!
//! An album is a file on its owner's machine. The cluster tracks rights and share links per image and has no notion of
//! albums. Recipients get the album name with each image (`preview.rs`).
//!
//! The album's record (`album_record.rs`) says who should have access. An edit (`edit.rs`) changes the record, and
//! makes the cluster match it with a plan (`photos/plan/album.rs`).

mod context;
mod differences;
mod edit;
mod selector;

pub use self::differences::AlbumStatus;
pub use self::edit::AlbumEdit;
