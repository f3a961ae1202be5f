//! What a node's listeners and its address discovery (`daemon/discovery.rs`) tell each other.

use std::net::IpAddr;
use std::sync::atomic::AtomicBool;

use tokio::sync::{Notify, watch};

#[derive(Debug, Default)]
pub struct Reachability {
    /// Whether the node also listens on its computer's other addresses when necessary.
    pub is_discoverable: AtomicBool,
    pub has_new_code: Notify,
    /// Whether another computer has redeemed a code at the node's own address.
    pub is_confirmed: AtomicBool,
    /// The other address at which the node was reached, and should continue.
    pub reached_at: watch::Sender<Option<IpAddr>>,
}
