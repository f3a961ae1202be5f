//! Pictures on their way from one person's machine to another's.
//!
//! The owner of a picture hands it out while `client serve` runs, and the reader to whom it is offered fetches it. Nobody writes to another
//! person's disk.
//!
//! ```text
//! alice: serve                      the cluster                       bob: fetch 8
//!   │ each minute: I am at … ─────────▶│◀───────────────── letter 8, and where alice is
//!   │◀──────────── GET /offers/8 over TLS, in which both show their users' keys ────│
//!   │ is letter 8 for whoever has that key? ▶│                                       │
//!   │────────────── the locked file, from the byte on that bob does not have ──────▶│ its hash is that of the offer?
//!   │                                  │◀───────────────── 8 is fetched
//! ```
//!
//! If neither machine reaches the other, both call the node at which the owner waits, and that node joins the two connections
//! (`http/joint.rs`, `line.rs`). The same TLS runs through them, so the node can neither read nor change what it forwards.
//!
//! If the cluster keeps the picture, the reader gets it from a node instead, and the owner may be away (`kept.rs`).
//!
//! Each request is checked against the present keys in the ledger. So a user's new keys count at once, and the keys of an expelled user are
//! refused.

mod blobs;
mod error;
mod fetch;
mod offer;
mod partial_download;
mod relay;
mod server;
pub mod tls;

pub use error::PeerError;
pub use fetch::{Connections, fetch};
pub use offer::{Offered, Progress};
pub use server::HandOut;

/// The path of an offered picture at its owner's program; `from` is the first byte that is wanted.
fn path_of(letter: u64, from: u64) -> String {
    format!("/offers/{letter}?from={from}")
}
