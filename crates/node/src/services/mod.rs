//! A running node: thin actors around the pure state machines, and the services used by HTTP handlers and peers.

pub mod backup;
mod blobs;
mod health_warnings;
mod inbox;
mod ledger;
mod members;
mod node;
mod rights;
mod share_links;
mod signer;
mod users;

pub use blobs::{Arriving, KeptPictures, KeptStore, Turn, refused};
pub use health_warnings::warnings;
pub use ledger::{Found, HELD_REQUEST_PERMITS, LedgerAccess, Question};
pub use members::MembershipService;
pub use node::{Limits, LinkPlace, Need, Node};
pub use rights::RightsDesk;
pub use signer::{Authenticated, Claim, SignedHeader};
pub use users::WhichUsers;
