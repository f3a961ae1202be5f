//! Peer-to-peer image transfers between users' machines.
//!
//! The owner serves an image while `client serve` is running, and the recipient of the offer downloads it. Transfers
//! are pull-based: no user can write to another user's disk.
//!
//! ```text
//! alice: serve                      cluster                           bob: fetch 8
//!   │ presence, every minute ──────────▶│◀───────────── get offer 8 and alice's addresses
//!   │◀──────────── GET /offers/8 over mutual TLS with the users' keys ───────────────│
//!   │ check offer 8 against bob's key ─▶│                                            │
//!   │───────────── the sealed file, from bob's current offset ──────────────────────▶│ verify the hash
//!   │                                   │◀───────────── mark offer 8 as fetched
//! ```
//!
//! A user's *presence* lists their addresses and their relay node. A *sealed* file is an encrypted image.
//!
//! If no direct connection is possible, both sides connect to the owner's relay node, which bridges the two connections
//! (`http/relay.rs`, `relay.rs`). TLS is end to end, so the node cannot read or modify the traffic.
//!
//! If the cluster stores the image as a blob, the recipient downloads it from a node instead, and the owner may be
//! offline (`blobs.rs`).
//!
//! Each request is checked against the keys that the cluster currently has for the recipient, so key rotations and
//! expulsions take effect immediately.

mod blobs;
mod buffered_download;
mod error;
mod fetch;
mod offer;
mod partial_download;
mod relay;
mod server;
pub mod tls;

pub use error::P2pTransferError;
pub use fetch::{P2pHttpClients, fetch};
pub use offer::{DownloadProgressFn, IncomingOffer};
pub use server::P2pServer;

/// Returns the URL path of an offer on the owner's server, starting at byte `offset`.
fn offer_path(number: u64, offset: u64) -> String {
    format!("/offers/{number}?from={offset}")
}
