//! Everything that a client knows about each node. `health.rs` judges the nodes, and `estimates.rs` compares them.

use std::collections::BTreeMap;
use std::ops::{Index, IndexMut};
use std::sync::Arc;
use std::time::Duration;

use image_cloud_base::id::{NodeId, NodeLoad};
use image_cloud_base::protocol::job::EncryptionResponse;
use image_cloud_base::protocol::load::JobWork;
use image_cloud_base::protocol::placement::NodeReport;
use image_cloud_base::protocol::status::{ElectedCoordinator, NodeState};
use image_cloud_base::time::MonotonicTime;

use super::contact::Contact;
use super::link::Link;

/// Redirects add no further addresses to a table of this size, which is a whole IPv4 LAN.
const MAX_ADDRESSES: usize = 256;

/// A node's base URL.
pub type NodeUrl = Arc<str>;

pub(super) type NodeIndex = usize;

#[derive(Debug, Default)]
pub(super) struct Node {
    pub url: NodeUrl,
    /// Whether the client was given this address. Any other is used only by a call that names it or is redirected to it.
    pub is_listed: bool,
    pub id: Option<NodeId>,
    pub contact: Contact,
    pub link: Link,
    pub report: NodeReport,
    /// `None` for a node before 0.4.0, whose `report` is derived from its load.
    pub reported_at: Option<MonotonicTime>,
    /// This client's jobs at the node, by the IDs of their attempts.
    pub open_jobs: BTreeMap<u64, JobWork>,
    pub open_work: u64,
    pub last_job_at: MonotonicTime,
}

#[derive(Debug, Default)]
pub(super) struct NodeTable {
    pub all: Vec<Node>,
    /// Where ties between unused nodes start.
    pub first: NodeIndex,
    pub probe_interval: Duration,
    /// The one with the highest reported term.
    coordinator: Option<ElectedCoordinator>,
    /// The node that completed the last job, until it gets another one.
    pub freed: Option<NodeIndex>,
    /// When a node last reported jobs of other clients.
    pub shared_at: Option<MonotonicTime>,
    pub jobs_since_trial: u32,
    /// When a transfer last showed that the client's link is congested.
    pub congested_at: Option<MonotonicTime>,
    pub used_at: MonotonicTime,
    pub ticked_at: MonotonicTime,
    /// Whether a node has fallen silent or returned since the calls were last advanced.
    pub has_changed: bool,
}

impl NodeTable {
    pub fn new(first: NodeIndex, probe_interval: Duration) -> NodeTable {
        NodeTable { first, probe_interval, ..NodeTable::default() }
    }

    pub fn find(&self, url: &str) -> Option<NodeIndex> {
        self.all.iter().position(|node| *node.url == *url)
    }

    pub fn find_id(&self, id: NodeId) -> Option<NodeIndex> {
        self.all.iter().position(|node| node.id == Some(id) && node.is_listed)
    }

    /// Returns the entry for any address.
    pub fn track(&mut self, url: &str) -> NodeIndex {
        self.find(url).unwrap_or_else(|| {
            self.all.push(Node { url: url.into(), ..Node::default() });
            self.all.len() - 1
        })
    }

    /// The same for an address that a node has supplied.
    pub fn track_if_room(&mut self, url: &str) -> Option<NodeIndex> {
        if self.all.len() < MAX_ADDRESSES { Some(self.track(url)) } else { self.find(url) }
    }

    pub fn add(&mut self, url: &str, id: Option<NodeId>) {
        let index = self.track(url);
        self[index].is_listed = true;
        self[index].id = id.or(self[index].id);
    }

    pub fn listed(&self) -> impl Iterator<Item = (NodeIndex, &Node)> + Clone {
        self.listed_from(0)
    }

    /// Returns the listed nodes in a rotation.
    pub fn listed_from(&self, start: NodeIndex) -> impl Iterator<Item = (NodeIndex, &Node)> + Clone {
        (start..start + self.all.len()).filter_map(|position| {
            let index = position % self.all.len();
            self.all[index].is_listed.then_some((index, &self.all[index]))
        })
    }

    pub fn coordinator(&self) -> Option<NodeIndex> {
        self.find_id(self.coordinator?.node)
    }

    /// Records a node's response to an announced job.
    pub fn record_response(&mut self, index: NodeIndex, response: &EncryptionResponse) {
        self.coordinator = self.coordinator.max(response.coordinator);
        let node = &mut self[index];
        let own_load = 100 * node.open_jobs.len() as u32;
        let extra_load = NodeLoad::from_hundredths(response.load.hundredths().saturating_sub(own_load));
        let is_active = response.state == NodeState::Active;
        node.report = NodeReport { is_active, workers: 1, extra_load, ..NodeReport::default() };
        node.id = Some(response.node);
        node.reported_at = None;
    }

    pub fn record_report(&mut self, now: MonotonicTime, index: NodeIndex, report: NodeReport) {
        self[index].report = report;
        self[index].reported_at = Some(now);
        if report.others.jobs > 0 {
            self.shared_at = Some(now);
        }
    }

    /// Counts a job against a node, until it is closed.
    pub fn open_job(&mut self, now: MonotonicTime, index: NodeIndex, id: u64, work: JobWork) {
        self.jobs_since_trial = self.jobs_since_trial.saturating_add(1);
        self.freed.take_if(|freed| *freed == index);
        let node = &mut self[index];
        node.open_jobs.insert(id, work);
        node.open_work += work.0;
        node.last_job_at = now.max(MonotonicTime(1));
    }

    pub fn close_job(&mut self, index: NodeIndex, id: u64) {
        let node = &mut self[index];
        if let Some(work) = node.open_jobs.remove(&id) {
            node.open_work -= work.0;
        }
        debug_assert!(!node.open_jobs.is_empty() || node.open_work == 0, "only open jobs count as work");
    }

    /// Changes a link's measurements. The slowest link is the last to be measured, and until then it must not seem
    /// faster than the others.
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
