//! Polls all nodes for a cluster overview and new events. Each event is returned exactly once.

use std::collections::BTreeMap;

use futures::future::join_all;
use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::event::NodeEvent;

use super::ClusterOverview;
use crate::api::{Cluster, NodeStatusResult};

pub struct ClusterObserver {
    cluster: Cluster,
    /// The last event read from each address.
    last_events: BTreeMap<String, NodeEvent>,
}

/// The result of one poll.
pub struct ClusterPollResult {
    /// Each node's response.
    pub reports: Vec<NodeStatusResult>,
    /// The responses, merged into one overview.
    pub overview: ClusterOverview,
    /// Events since the previous poll, in chronological order. The first poll returns all retained events.
    pub events: Vec<NodeEvent>,
}

impl ClusterObserver {
    /// Creates an observer with no event history.
    pub fn new(cluster: Cluster) -> ClusterObserver {
        ClusterObserver { cluster, last_events: BTreeMap::new() }
    }

    /// Polls all nodes once. Events from an unreachable node are returned by a later poll.
    pub async fn poll(&mut self) -> ClusterPollResult {
        self.poll_filtered(|_| true).await
    }

    /// Like [`poll`](Self::poll), but returns only the events of `node`.
    pub async fn poll_node(&mut self, node: NodeId) -> ClusterPollResult {
        self.poll_filtered(|report| report.node == Some(node)).await
    }

    async fn poll_filtered(&mut self, filter: impl Fn(&NodeStatusResult) -> bool) -> ClusterPollResult {
        let reports = self.cluster.status().await;
        let reachable = reports.iter().filter(|report| report.result.is_ok() && filter(report));
        let requests = reachable.map(async |report| {
            let events = self.fetch_new_events(&report.address, self.last_events.get(&report.address)).await;
            (report.address.clone(), events)
        });
        let mut events = Vec::new();
        for (address, new_events) in join_all(requests).await {
            if let Some(last) = new_events.last() {
                self.last_events.insert(address, last.clone());
            }
            events.extend(new_events);
        }
        events.sort_by_key(|event| (event.at_unix_ms, event.node, event.seq));
        ClusterPollResult { overview: ClusterOverview::from_reports(&reports), reports, events }
    }

    /// Fetches a node's events after `last`. If the node has restarted, its sequence numbers begin at 1 again and all
    /// of its events are returned.
    async fn fetch_new_events(&self, address: &str, last: Option<&NodeEvent>) -> Vec<NodeEvent> {
        let Some(last) = last else { return self.cluster.events_at(address, 1).await.unwrap_or_default() };
        let Ok(events) = self.cluster.events_at(address, last.seq).await else { return Vec::new() };
        match events_after(last, events) {
            Some(new_events) => new_events,
            None => self.cluster.events_at(address, 1).await.unwrap_or_default(),
        }
    }
}

/// Returns the events after `last`, given the node's `events` from that sequence number onward. Returns `None` if a
/// restart has reset the sequence numbers.
fn events_after(last: &NodeEvent, mut events: Vec<NodeEvent>) -> Option<Vec<NodeEvent>> {
    let first = events.first()?;
    if first.seq == last.seq {
        if first != last {
            return None;
        }
        events.remove(0);
    }
    Some(events)
}

#[cfg(test)]
mod tests {
    use image_cloud_base::id::Term;
    use image_cloud_base::protocol::event::NodeEventKind;
    use image_cloud_base::protocol::status::NodeState;

    use super::*;

    fn event(seq: u64, at_unix_ms: u64) -> NodeEvent {
        let what = NodeEventKind::Alarm { text: "a disk stalls".into() };
        NodeEvent { seq, at_unix_ms, node: NodeId(1), term: Term(1), state: NodeState::Active, what }
    }

    /// Sequence numbers reset to 1 on restart, so they are not enough to detect one.
    #[test]
    fn restart_is_detected_regardless_of_event_count() {
        let last = event(7, 100);
        assert_eq!(events_after(&last, vec![event(7, 100), event(8, 101)]), Some(vec![event(8, 101)]));
        assert_eq!(events_after(&last, vec![event(7, 100)]), Some(Vec::new()));
        assert_eq!(
            events_after(&last, vec![event(900, 200)]),
            Some(vec![event(900, 200)]),
            "older events were evicted"
        );
        assert_eq!(
            events_after(&last, vec![event(7, 300), event(8, 301)]),
            None,
            "restarted, with more events than before"
        );
        assert_eq!(events_after(&last, Vec::new()), None, "restarted, with fewer events than before");
    }
}
