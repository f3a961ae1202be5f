//! The dashboard's text about added load: load that temporarily makes a node look busier than it is, and may
//! cause a coordinator to transfer leadership.

use std::collections::BTreeMap;

use image_cloud_client::observe::ClusterOverview;
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::load::AddedLoad;
use serde::Serialize;

/// A longer remaining time is shown in minutes.
const MAX_SECONDS_SHOWN: u64 = 120;

/// Added load as displayed on the page.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct AddedLoadDisplay {
    /// A note for each node that has added load, e.g. `load includes 5.00 added (118 s left)`.
    pub(crate) added: BTreeMap<NodeId, String>,
    /// The countdown until the coordinator transfers leadership.
    pub(crate) transfer: Option<String>,
}

impl AddedLoadDisplay {
    pub(super) fn from_overview(overview: &ClusterOverview) -> AddedLoadDisplay {
        let mut added = BTreeMap::new();
        for row in &overview.nodes {
            if let Some(status) = &row.status
                && let Some(added_load) = status.added_load
            {
                added.insert(status.node, describe(added_load));
            }
        }
        // The countdown text starts with the coordinator's ID, so "Node" in front of it completes the sentence.
        let transfer = overview.transfer_countdown().map(|countdown| format!("Node {countdown}."));
        AddedLoadDisplay { added, transfer }
    }
}

/// Returns the note that the page shows below a node's total load. `\u{a0}` is a non-breaking space.
fn describe(AddedLoad { load, remaining_ms }: AddedLoad) -> String {
    let seconds = remaining_ms.div_ceil(1000);
    let left = if seconds <= MAX_SECONDS_SHOWN {
        format!("{seconds}\u{a0}s")
    } else {
        format!("{}\u{a0}min", seconds.div_ceil(60))
    };
    format!("load includes {load} added ({left}\u{a0}left)")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn added_load_reads_as_a_part_of_the_load() {
        let note = |remaining_ms| describe(AddedLoad { load: 0.8.into(), remaining_ms }).replace('\u{a0}', " ");
        assert_eq!(note(117_001), "load includes 0.80 added (118 s left)");
        assert_eq!(note(3_582_000), "load includes 0.80 added (60 min left)");
    }
}
