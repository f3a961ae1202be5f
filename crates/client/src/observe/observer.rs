//! Polls all nodes. Each look gives an overview of the cluster, and every event is returned exactly once.

use std::collections::BTreeMap;

use futures::future::join_all;
use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::event::Event;

use super::Overview;
use crate::api::{Cluster, NodeReport};

pub struct Observer {
    cluster: Cluster,
    /// The last event that was read from each address.
    last: BTreeMap<String, Event>,
}

/// The result of one look.
pub struct Look {
    /// What each node answered.
    pub reports: Vec<NodeReport>,
    /// The same answers, combined into one overview.
    pub overview: Overview,
    /// The events since the previous look, ordered by time. The first look returns all events that the nodes remember.
    pub events: Vec<Event>,
}

impl Observer {
    /// An observer that has seen nothing yet.
    pub fn new(cluster: Cluster) -> Observer {
        Observer { cluster, last: BTreeMap::new() }
    }

    /// Looks once. If a node does not answer, its events come with a later look.
    pub async fn look(&mut self) -> Look {
        self.look_at(|_| true).await
    }

    /// Like [`look`](Self::look), but with the events of one node only.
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

    /// Returns the events of a node after the last known one. A restarted node numbers its events from 1 again, and then all of them are
    /// returned.
    async fn news(&self, address: &str, last: Option<&Event>) -> Vec<Event> {
        let Some(last) = last else { return self.cluster.events_at(address, 1).await.unwrap_or_default() };
        let Ok(events) = self.cluster.events_at(address, last.seq).await else { return Vec::new() };
        match events_after(last, events) {
            Some(news) => news,
            None => self.cluster.events_at(address, 1).await.unwrap_or_default(),
        }
    }
}

/// Returns the events after `last`. `events` has the node's events from the number of `last` on. Returns none if the node has restarted,
/// and so numbers its events anew.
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

    /// A restarted node numbers its events from 1 again, so the numbers alone do not show a restart.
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
