//! Polls all nodes for a cluster overview and new events. Each event is returned exactly once.

use std::collections::BTreeMap;

use futures::future::join_all;
use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::event::Event;

use super::Overview;
use crate::api::{Cluster, NodeReport};

pub struct Observer {
    cluster: Cluster,
    /// The last event read from each address.
    last: BTreeMap<String, Event>,
}

/// The result of one poll.
pub struct Look {
    /// Each node's response.
    pub reports: Vec<NodeReport>,
    /// The responses, merged into one overview.
    pub overview: Overview,
    /// Events since the previous poll, in chronological order. The first poll returns all retained events.
    pub events: Vec<Event>,
}

impl Observer {
    /// Creates an observer with no event history.
    pub fn new(cluster: Cluster) -> Observer {
        Observer { cluster, last: BTreeMap::new() }
    }

    /// Polls all nodes once. Events from an unreachable node are returned by a later poll.
    pub async fn look(&mut self) -> Look {
        self.look_at(|_| true).await
    }

    /// Like [`look`](Self::look), but returns only the events of `node`.
    pub async fn look_for(&mut self, node: NodeId) -> Look {
        self.look_at(|report| report.node == Some(node)).await
    }

    async fn look_at(&mut self, is_wanted: impl Fn(&NodeReport) -> bool) -> Look {
        let reports = self.cluster.status().await;
        let answering = reports.iter().filter(|report| report.result.is_ok() && is_wanted(report));
        let asked = answering.map(async |report| {
            let events = self.news(&report.address, self.last.get(&report.address)).await;
            (report.address.clone(), events)
        });
        let mut events = Vec::new();
        for (address, news) in join_all(asked).await {
            if let Some(last) = news.last() {
                self.last.insert(address, last.clone());
            }
            events.extend(news);
        }
        events.sort_by_key(|event| (event.at_unix_ms, event.node, event.seq));
        Look { overview: Overview::of(&reports), reports, events }
    }

    /// Fetches a node's events after `last`. If the node has restarted, its sequence numbers begin at 1 again and all
    /// of its events are returned.
    async fn news(&self, address: &str, last: Option<&Event>) -> Vec<Event> {
        let Some(last) = last else { return self.cluster.events_at(address, 1).await.unwrap_or_default() };
        let Ok(events) = self.cluster.events_at(address, last.seq).await else { return Vec::new() };
        match events_after(last, events) {
            Some(news) => news,
            None => self.cluster.events_at(address, 1).await.unwrap_or_default(),
        }
    }
}

/// Returns the events after `last`, given the node's `events` from that sequence number onward. Returns `None` if a
/// restart has reset the sequence numbers.
fn events_after(last: &Event, mut events: Vec<Event>) -> Option<Vec<Event>> {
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
    use image_cloud_base::protocol::event::EventKind;
    use image_cloud_base::protocol::status::NodeState;

    use super::*;

    fn event(seq: u64, at_unix_ms: u64) -> Event {
        let what = EventKind::Alarm { text: "a disk stalls".into() };
        Event { seq, at_unix_ms, node: NodeId(1), term: Term(1), state: NodeState::Active, what }
    }

    /// Sequence numbers reset to 1 on restart, so they are not enough to detect one.
    #[test]
    fn a_restart_is_noticed_however_many_events_the_node_has_since() {
        let last = event(7, 100);
        assert_eq!(events_after(&last, vec![event(7, 100), event(8, 101)]), Some(vec![event(8, 101)]));
        assert_eq!(events_after(&last, vec![event(7, 100)]), Some(Vec::new()));
        assert_eq!(
            events_after(&last, vec![event(900, 200)]),
            Some(vec![event(900, 200)]),
            "the node has dropped older events"
        );
        assert_eq!(
            events_after(&last, vec![event(7, 300), event(8, 301)]),
            None,
            "restarted, with more events than before"
        );
        assert_eq!(events_after(&last, Vec::new()), None, "restarted, with fewer events than before");
    }
}
