//! Polls all nodes for a cluster overview and new events. Each event is returned exactly once.

use std::collections::BTreeMap;

use futures::future::join_all;
use image_cloud_protocol::event::NodeEvent;
use image_cloud_protocol::id::NodeId;

use super::ClusterOverview;
use crate::api::node_poll::fetch_new_events;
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

    async fn poll_filtered(&mut self, wants_events: impl Fn(&NodeStatusResult) -> bool) -> ClusterPollResult {
        let reports = self.cluster.status().await;
        let event_sources = reports.iter().filter(|report| report.result.is_ok() && wants_events(report));
        let requests = event_sources.map(async |report| {
            let events = fetch_new_events(&self.cluster, &report.address, self.last_events.get(&report.address)).await;
            (report.address.clone(), events.unwrap_or_default())
        });
        let responses = join_all(requests).await;

        let mut events = Vec::new();
        for (address, new_events) in responses {
            if let Some(last) = new_events.last() {
                self.last_events.insert(address, last.clone());
            }
            events.extend(new_events);
        }
        // Oldest first. The node and its sequence number break ties.
        events.sort_by_key(|event| (event.at_unix_ms, event.node, event.seq));
        ClusterPollResult { overview: ClusterOverview::from_reports(&reports), reports, events }
    }
}

#[cfg(test)]
mod tests {
    use image_cloud_protocol::event::NodeEventKind;
    use image_cloud_protocol::id::Term;
    use image_cloud_protocol::status::NodeState;

    use super::*;
    use crate::test_fixtures::{connect, json_response, start_node, status};

    #[tokio::test]
    async fn events_are_merged_by_time_and_returned_once() {
        let mut nodes = Vec::new();
        for (node, first, second) in [(1, 20, 60), (2, 30, 50), (3, 10, 40)] {
            let events = [(1, first), (2, second)].map(|(seq, at_unix_ms)| NodeEvent {
                seq,
                at_unix_ms,
                node: NodeId(node),
                term: Term(1),
                state: NodeState::Active,
                what: NodeEventKind::Alarm { text: String::new() },
            });
            let respond = move |path: &str| match path {
                "/api/v1/events?since=1" => json_response(&events),
                "/api/v1/events?since=2" => json_response(&[&events[1]]),
                _ => json_response(&status(node)),
            };
            nodes.push(start_node(respond).await);
        }
        let mut observer = ClusterObserver::new(connect(&nodes));
        let times = |poll: ClusterPollResult| poll.events.iter().map(|event| event.at_unix_ms).collect::<Vec<_>>();
        assert_eq!(times(observer.poll_node(NodeId(2)).await), [30, 50]);
        assert_eq!(times(observer.poll().await), [10, 20, 40, 60]);
    }
}
