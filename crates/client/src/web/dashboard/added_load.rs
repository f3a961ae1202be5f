//! Pure view of the load that was added to nodes, and of the leadership transfer that it may cause.

use std::collections::BTreeMap;

use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::load::AddedLoad;
use serde::Serialize;

use crate::observe::ClusterOverview;

/// Added load as displayed on the page.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct AddedLoadDisplay {
    /// A note for each node that has added load, e.g. `+5.00 simulated for 118 s`.
    pub added: BTreeMap<NodeId, String>,
    /// The countdown until the coordinator transfers leadership.
    pub transfer: Option<String>,
}

impl AddedLoadDisplay {
    pub(super) fn from_overview(overview: &ClusterOverview) -> AddedLoadDisplay {
        let statuses = overview.nodes.iter().filter_map(|row| row.status.as_ref());
        let added = statuses.filter_map(|status| {
            let AddedLoad { load, remaining_ms } = status.added_load?;
            Some((status.node, format!("+{load} simulated for {}\u{a0}s", remaining_ms.div_ceil(1000))))
        });
        let transfer = overview.transfer_countdown().map(|countdown| format!("Node {countdown}."));
        AddedLoadDisplay { added: added.collect(), transfer }
    }
}
