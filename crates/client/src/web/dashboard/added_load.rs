//! Pure view of the load that was added to nodes, and of the leadership transfer that it may cause.

use std::collections::BTreeMap;

use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::load::AddedLoad;
use serde::Serialize;

use crate::observe::ClusterOverview;

/// Added load as displayed on the page.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct AddedLoadDisplay {
    /// A note for each node that has added load, e.g. `load includes 5.00 simulated (118 s left)`.
    pub added: BTreeMap<NodeId, String>,
    /// The countdown until the coordinator transfers leadership.
    pub transfer: Option<String>,
}

impl AddedLoadDisplay {
    pub(super) fn from_overview(overview: &ClusterOverview) -> AddedLoadDisplay {
        let statuses = overview.nodes.iter().filter_map(|row| row.status.as_ref());
        let added = statuses.filter_map(|status| Some((status.node, describe(status.added_load?))));
        let transfer = overview.transfer_countdown().map(|countdown| format!("Node {countdown}."));
        AddedLoadDisplay { added: added.collect(), transfer }
    }
}

/// Describes the added part of the load that is shown above the note.
fn describe(AddedLoad { load, remaining_ms }: AddedLoad) -> String {
    let left = match remaining_ms.div_ceil(1000) {
        seconds @ ..=120 => format!("{seconds}\u{a0}s"),
        seconds => format!("{}\u{a0}min", seconds.div_ceil(60)),
    };
    format!("load includes {load} simulated ({left}\u{a0}left)")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn added_load_reads_as_a_part_of_the_load() {
        let note = |remaining_ms| describe(AddedLoad { load: 0.8.into(), remaining_ms }).replace('\u{a0}', " ");
        assert_eq!(note(117_001), "load includes 0.80 simulated (118 s left)");
        assert_eq!(note(3_582_000), "load includes 0.80 simulated (60 min left)");
    }
}
