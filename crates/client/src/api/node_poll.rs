//! The two queries that observe one node: its status with its clock, and its new events.

use image_cloud_protocol::event::NodeEvent;
use image_cloud_protocol::job::route;
use image_cloud_protocol::node_counters::{NODE_COUNTERS, NodeCounters};
use image_cloud_protocol::reported_settings::{NODE_SETTINGS, ReportedSettings};
use image_cloud_protocol::status::NodeStatus;
use reqwest::Method;
use reqwest::header::HeaderMap;
use serde::de::DeserializeOwned;

use super::{Cluster, NodeRequestError, http};

/// A node's status, and the time on its clock.
#[derive(Clone, Debug)]
pub struct ClockedStatus {
    pub status: NodeStatus,
    /// The node's wall-clock time when it responded, in Unix milliseconds.
    pub clock: Option<u64>,
    pub counters: Option<NodeCounters>,
    pub settings: Option<ReportedSettings>,
}

/// Fetches the status of the node at `address`, without a timeout.
///
/// # Errors
/// Fails if the connection fails or the node rejects the request.
pub async fn fetch_status(cluster: &Cluster, address: &str) -> Result<ClockedStatus, NodeRequestError> {
    let response = http::send(cluster.unsigned_request(Method::GET, &format!("{address}{}", route::STATUS))).await?;
    let clock = read_json_header(response.headers(), route::UNIX_MS);
    let counters = read_json_header(response.headers(), NODE_COUNTERS);
    let settings = read_json_header(response.headers(), NODE_SETTINGS);
    Ok(ClockedStatus { status: http::read_json(response).await?, clock, counters, settings })
}

fn read_json_header<T: DeserializeOwned>(headers: &HeaderMap, name: &str) -> Option<T> {
    serde_json::from_slice(headers.get(name)?.as_bytes()).ok()
}

/// Fetches the events after `last` from the node at `address`. If the node has restarted, its sequence numbers begin at
/// 1 again and all of its events are returned.
///
/// # Errors
/// Fails if the node does not respond or rejects the request.
pub async fn fetch_new_events(
    cluster: &Cluster,
    address: &str,
    last: Option<&NodeEvent>,
) -> Result<Vec<NodeEvent>, NodeRequestError> {
    if let Some(last) = last {
        // Request `last` itself again, because comparing it reveals a restart.
        let events = cluster.events_at(address, last.seq).await?;
        if let Some(new_events) = events_after(last, events) {
            return Ok(new_events);
        }
    }
    let first_seq = 1;
    cluster.events_at(address, first_seq).await
}

/// Returns the events after `last`, given the node's `events` from that sequence number onward. Returns `None` if a
/// restart has reset the sequence numbers.
fn events_after(last: &NodeEvent, mut events: Vec<NodeEvent>) -> Option<Vec<NodeEvent>> {
    // An empty list means that the node has restarted, and has not reached the sequence number of `last` again.
    let first = events.first()?;
    if first.seq != last.seq {
        // The node keeps only recent events and has dropped `last`, so all of these events are new.
        return Some(events);
    }
    if first != last {
        // The node has restarted, and has reused the sequence number for another event.
        return None;
    }
    events.remove(0);
    Some(events)
}

#[cfg(test)]
mod tests {
    use image_cloud_protocol::event::NodeEventKind;
    use image_cloud_protocol::id::{NodeId, Term};
    use image_cloud_protocol::status::NodeState;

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
