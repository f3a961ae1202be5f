//! Which members of a cluster are up, and whether the quorum can spare one of them.

use std::collections::BTreeSet;

use image_cloud_protocol::id::NodeId;

/// All members of a cluster, including those that have never responded to the load generator.
#[derive(Clone, Debug, Default)]
pub(crate) struct Members {
    pub up: BTreeSet<NodeId>,
    pub down: BTreeSet<NodeId>,
}

impl Members {
    pub fn set(&mut self, node: NodeId, is_up: bool) {
        if is_up {
            self.down.remove(&node);
            self.up.insert(node);
        } else {
            self.up.remove(&node);
            self.down.insert(node);
        }
    }

    pub fn has_quorum(&self) -> bool {
        self.up.len() >= self.quorum()
    }

    pub fn can_spare_one(&self) -> bool {
        self.up.len() > self.quorum()
    }

    fn quorum(&self) -> usize {
        let count = self.up.len() + self.down.len();
        count / 2 + 1
    }
}
