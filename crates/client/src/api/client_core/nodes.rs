//! Everything that a client knows about each node. `health.rs` judges the nodes, and `estimates.rs` compares them.

use std::collections::BTreeMap;
use std::ops::{Index, IndexMut};
use std::sync::Arc;
use std::time::Duration;

use image_cloud_load::load_formula;
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::job::EncryptionResponse;
use image_cloud_protocol::load::JobWork;
use image_cloud_protocol::placement::NodeReport;
use image_cloud_protocol::status::{ElectedCoordinator, NodeState};
use image_cloud_protocol::time::MonotonicTime;

use super::contact::Contact;
use super::link::Link;

/// Once the table has this many addresses, as many as a whole IPv4 LAN, redirects cannot add more.
const MAX_ADDRESSES: usize = 256;

/// A node's base URL.
pub type NodeUrl = Arc<str>;

pub(super) type NodeIndex = usize;

#[derive(Debug, Default)]
pub(super) struct Node {
    pub url: NodeUrl,
    /// Whether the client was given this address. An unlisted node is used only by a call that names it or is
    /// redirected to it.
    pub is_listed: bool,
    pub id: Option<NodeId>,
    /// The node's signs of life.
    pub contact: Contact,
    pub link: Link,
    /// The node's load and speed, as it last reported them.
    pub report: NodeReport,
    /// When `report` arrived. It stays `None` if a proxy strips the header. `report` is then derived from the load.
    pub reported_at: Option<MonotonicTime>,
    /// This client's jobs at the node, by the IDs of their attempts.
    pub open_jobs: BTreeMap<u64, JobWork>,
    /// The total work of `open_jobs`.
    pub open_work: u64,
    /// When the node last got a job from this client, or zero if it never has.
    pub last_job_at: MonotonicTime,
}

#[derive(Debug, Default)]
pub(super) struct NodeTable {
    pub all: Vec<Node>,
    /// The node at which comparisons start, so it wins a tie between unused nodes.
    pub comparison_start: NodeIndex,
    pub probe_interval: Duration,
    /// The coordinator with the highest reported term.
    coordinator: Option<ElectedCoordinator>,
    /// The node that completed the last job, until it gets another one.
    pub node_with_freed_worker: Option<NodeIndex>,
    pub other_clients_seen_at: Option<MonotonicTime>,
    /// The number of jobs sent since the last *trial*, a copy of a job that measures a slow node again.
    pub jobs_since_trial: u32,
    /// When a transfer last showed that the client's link is congested.
    pub congested_at: Option<MonotonicTime>,
    /// When the client last did anything other than probing.
    pub used_at: MonotonicTime,
    pub ticked_at: MonotonicTime,
    /// Whether a node has fallen silent or returned since the calls were last advanced.
    pub has_verdict_changed: bool,
}

impl NodeTable {
    pub fn new(comparison_start: NodeIndex, probe_interval: Duration) -> NodeTable {
        NodeTable { comparison_start, probe_interval, ..NodeTable::default() }
    }

    pub fn find(&self, url: &str) -> Option<NodeIndex> {
        self.all.iter().position(|node| *node.url == *url)
    }

    pub fn find_id(&self, id: NodeId) -> Option<NodeIndex> {
        self.all.iter().position(|node| node.id == Some(id) && node.is_listed)
    }

    /// Returns the index of an address. An unknown address is added as an unlisted node.
    pub fn track(&mut self, url: &str) -> NodeIndex {
        if let Some(index) = self.find(url) {
            return index;
        }
        self.all.push(Node { url: url.into(), ..Node::default() });
        self.all.len() - 1
    }

    /// Like [`track`](Self::track), but adds nothing to a full table. Use it for addresses that nodes supply.
    pub fn track_if_room(&mut self, url: &str) -> Option<NodeIndex> {
        if self.all.len() < MAX_ADDRESSES { Some(self.track(url)) } else { self.find(url) }
    }

    /// Adds an address as a listed node, or lists a node that was only tracked.
    pub fn add(&mut self, url: &str, id: Option<NodeId>) {
        let index = self.track(url);
        self[index].is_listed = true;
        if id.is_some() {
            self[index].id = id;
        }
    }

    pub fn listed(&self) -> impl Iterator<Item = (NodeIndex, &Node)> + Clone {
        self.listed_from(0)
    }

    /// Returns the listed nodes from `start` onward, wrapping around at the end.
    pub fn listed_from(&self, start: NodeIndex) -> impl Iterator<Item = (NodeIndex, &Node)> + Clone {
        (start..start + self.all.len())
            .map(|position| position % self.all.len())
            .map(|index| (index, &self.all[index]))
            .filter(|(_, node)| node.is_listed)
    }

    pub fn coordinator(&self) -> Option<NodeIndex> {
        self.find_id(self.coordinator?.node)
    }

    /// Records a node's response to an announced job, and derives a report from the load in it. If the node has also
    /// sent a real report, [`record_report`](Self::record_report) then replaces the derived one.
    pub fn record_response(&mut self, index: NodeIndex, response: &EncryptionResponse) {
        self.coordinator = self.coordinator.max(response.coordinator);
        let node = &mut self[index];
        // The derived report assumes one worker. This client's own jobs are subtracted, because `open_jobs` already
        // counts them.
        let workers = 1;
        let extra_load = load_formula::without_jobs(response.load, node.open_jobs.len() as u32, workers);
        let is_active = response.state == NodeState::Active;
        node.report = NodeReport { is_active, workers, extra_load, ..NodeReport::default() };
        node.id = Some(response.node);
        node.reported_at = None;
    }

    pub fn record_report(&mut self, now: MonotonicTime, index: NodeIndex, report: NodeReport) {
        self[index].report = report;
        self[index].reported_at = Some(now);
        if report.others.jobs > 0 {
            self.other_clients_seen_at = Some(now);
        }
    }

    /// Counts a job against a node, until it is closed.
    pub fn open_job(&mut self, now: MonotonicTime, index: NodeIndex, attempt_id: u64, work: JobWork) {
        self.jobs_since_trial = self.jobs_since_trial.saturating_add(1);
        if self.node_with_freed_worker == Some(index) {
            self.node_with_freed_worker = None;
        }
        let node = &mut self[index];
        node.open_jobs.insert(attempt_id, work);
        node.open_work += work.0;
        // Zero is reserved for a node that has never had a job.
        node.last_job_at = now.max(MonotonicTime(1));
    }

    pub fn close_job(&mut self, index: NodeIndex, attempt_id: u64) {
        let node = &mut self[index];
        if let Some(work) = node.open_jobs.remove(&attempt_id) {
            node.open_work -= work.0;
        }
        debug_assert!(!node.open_jobs.is_empty() || node.open_work == 0, "only open jobs count as work");
    }

    /// Applies `measure` to a node's link, and updates the rate that is assumed for unmeasured links.
    /// An unmeasured link is assumed to be as fast as the best measured one. The slowest link stays unmeasured the
    /// longest, so it would attract jobs if unmeasured links counted as instant.
    pub fn measure_link(&mut self, now: MonotonicTime, index: NodeIndex, measure: impl FnOnce(&mut Link)) {
        measure(&mut self[index].link);
        let fastest = self.all.iter().filter_map(|node| node.link.measured_micros_per_mb(now)).min().unwrap_or(0);
        for node in &mut self.all {
            node.link.assumed_micros_per_mb = fastest;
        }
    }
}

impl Index<NodeIndex> for NodeTable {
    type Output = Node;

    fn index(&self, index: NodeIndex) -> &Node {
        &self.all[index]
    }
}

impl IndexMut<NodeIndex> for NodeTable {
    fn index_mut(&mut self, index: NodeIndex) -> &mut Node {
        &mut self.all[index]
    }
}

#[cfg(test)]
mod tests {
    use image_cloud_protocol::id::{RequestId, Term};

    use super::*;

    #[test]
    fn coordinator_with_the_highest_term_is_remembered() {
        let mut nodes = NodeTable::default();
        for (index, (node, term)) in [(NodeId(7), 4), (NodeId(8), 6), (NodeId(9), 5)].into_iter().enumerate() {
            nodes.add(&node.to_string(), None);
            let response = EncryptionResponse {
                request_id: RequestId([0; 16]),
                node,
                state: NodeState::Active,
                load: 0.5.into(),
                coordinator: Some(ElectedCoordinator { term: Term(term), node }),
                placement: None,
            };
            nodes.record_response(index, &response);
        }
        assert_eq!(nodes.coordinator(), Some(1));
    }

    #[test]
    fn smallest_failed_job_is_remembered() {
        let now = MonotonicTime(0);
        let mut nodes = NodeTable::default();
        nodes.add("a", None);
        for work in [500, 300, 700] {
            nodes.record_failure(now, 0, JobWork(work));
        }
        assert_eq!(nodes[0].min_failing_work(now).unwrap().0, 300);
    }
}
