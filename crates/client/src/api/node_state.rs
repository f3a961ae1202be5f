//! Per-node state shared by all of a client's requests.

use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};

use image_cloud_base::id::NodeId;
use parking_lot::Mutex;

use super::error::NodeRequestError;

/// A node's responsiveness to announcements.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum NodeResponsiveness {
    /// The node responds within the announce timeout.
    Responsive = 0,
    /// The current announcement has exceeded the announce timeout.
    Slow = 1,
    /// The last announcement hung or its connection failed.
    Unresponsive = 2,
}

pub(crate) struct TrackedNodeState {
    pub url: String,
    id: AtomicU64,
    health: AtomicU8,
    /// The error from the last query, or `None` if it succeeded.
    pub last_error: Mutex<Option<NodeRequestError>>,
}

impl TrackedNodeState {
    pub fn new(url: String, id: Option<NodeId>) -> Self {
        let id = AtomicU64::new(id.map_or(0, |id| u64::from(id.0)));
        TrackedNodeState {
            url,
            id,
            health: AtomicU8::new(NodeResponsiveness::Responsive as u8),
            last_error: Mutex::default(),
        }
    }

    /// Returns the node's ID, either configured or taken from its responses.
    pub fn id(&self) -> Option<NodeId> {
        match self.id.load(Ordering::Relaxed) {
            0 => None,
            id => Some(NodeId(id as u16)),
        }
    }

    pub fn set_id(&self, id: NodeId) {
        self.id.store(u64::from(id.0), Ordering::Relaxed);
    }

    pub fn health(&self) -> NodeResponsiveness {
        match self.health.load(Ordering::Relaxed) {
            0 => NodeResponsiveness::Responsive,
            1 => NodeResponsiveness::Slow,
            _ => NodeResponsiveness::Unresponsive,
        }
    }

    pub fn set_health(&self, health: NodeResponsiveness) {
        self.health.store(health as u8, Ordering::Relaxed);
    }
}
