//! State shared between a node's listeners and its address discovery (`daemon/discovery.rs`).
//!
//! On a computer with several networks, the node's own address is a guess. So the node may also listen on the
//! computer's other addresses, and moves to one of them if another computer reaches it there.

use std::net::IpAddr;
use std::sync::atomic::AtomicBool;

use tokio::sync::{Notify, watch};

#[derive(Debug, Default)]
pub struct Reachability {
    /// Whether the node also listens on its computer's other addresses when necessary.
    pub is_discoverable: AtomicBool,
    /// Wakes the address discovery.
    pub join_code_created: Notify,
    /// Whether another computer has redeemed a join code at the node's own address.
    pub is_confirmed: AtomicBool,
    /// The address that the node should move to, because another computer has reached it there.
    pub reached_address: watch::Sender<Option<IpAddr>>,
}
