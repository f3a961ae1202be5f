//! Peer state learned from handshakes: each node's current incarnation, which members have lost their data, and whether
//! peers consider this node a non-member or its data stale.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use image_cloud_base::id::{MemberId, NodeId};
use image_cloud_base::protocol::frame::Refusal;
use image_cloud_base::protocol::membership::Place;
use image_cloud_base::protocol::status::OldCopy;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::transport::dial::{Connection, DialError};

/// This node's membership status as reported by its peers. Variants are ordered by severity, and later ones override
/// earlier ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum OwnStatus {
    /// No peer has disputed this node's membership.
    #[default]
    Undisputed,
    /// A member does not recognize this incarnation, possibly because that member is lagging.
    Unknown,
    /// This node's data is stale: it lacks entries that the node previously acknowledged.
    OldCopy(OldCopy),
    /// This incarnation was removed and can never rejoin.
    Removed,
}

impl OwnStatus {
    pub fn old_copy(self) -> Option<OldCopy> {
        if let OwnStatus::OldCopy(old_copy) = self { Some(old_copy) } else { None }
    }
}

/// Handshake results, shared by all of a node's connectors.
#[derive(Clone, Debug)]
pub(crate) struct Acquaintances {
    me: MemberId,
    met: Arc<Mutex<BTreeMap<NodeId, (MemberId, Place)>>>,
    /// The error from the last failed connection attempt to each node.
    problems: Arc<Mutex<BTreeMap<NodeId, String>>>,
    lost: watch::Sender<BTreeSet<MemberId>>,
    own_status: watch::Sender<OwnStatus>,
}

impl Acquaintances {
    pub fn new(me: MemberId) -> Self {
        Acquaintances {
            me,
            met: Arc::default(),
            problems: Arc::default(),
            lost: watch::Sender::default(),
            own_status: watch::Sender::default(),
        }
    }

    pub fn note(&self, node: NodeId, result: &Result<Connection, DialError>) {
        match result {
            Ok(connection) => {
                let member = connection.introduction.member;
                let met = (member, connection.introduction.place.clone());
                self.met.lock().insert(node, met);
                self.lost.send_if_modified(|lost| lost.remove(&member));
            }
            Err(DialError::Unwelcome { refusal, .. }) => match *refusal {
                Refusal::NotAMember { .. } => self.told(OwnStatus::Unknown),
                Refusal::Removed { .. } => self.told(OwnStatus::Removed),
                Refusal::OldCopy { caller, has, had } if caller == self.me => {
                    self.told(OwnStatus::OldCopy(OldCopy { has, had }));
                }
                Refusal::OldCopy { caller: member, .. } | Refusal::AnotherIncarnation { asked: member, .. } => {
                    self.lost.send_if_modified(|lost| lost.insert(member));
                }
                _ => {}
            },
            Err(_) => {}
        }
    }

    /// Records a status reported by a peer, unless a more severe one is already recorded.
    pub fn told(&self, status: OwnStatus) {
        self.own_status.send_if_modified(|known| {
            let is_news = status > *known;
            *known = status.max(*known);
            is_news
        });
    }

    /// Returns the incarnation and addresses from the last successful handshake with `node`.
    pub fn met(&self, node: NodeId) -> Option<(MemberId, Place)> {
        self.met.lock().get(&node).cloned()
    }

    /// Records the result of opening the heartbeat connection to `node`.
    pub fn note_problem(&self, node: NodeId, result: &Result<Connection, DialError>) {
        let mut problems = self.problems.lock();
        match result {
            Ok(_) => problems.remove(&node),
            Err(error) => problems.insert(node, error.to_string()),
        };
    }

    /// Returns the error from the last connection attempt to `node`, or `None` if it succeeded.
    pub fn problem(&self, node: NodeId) -> Option<String> {
        self.problems.lock().get(&node).cloned()
    }

    /// Subscribes to the set of members that have lost their data: they were replaced by another incarnation or are
    /// running on stale data.
    pub fn lost(&self) -> watch::Receiver<BTreeSet<MemberId>> {
        self.lost.subscribe()
    }

    /// Subscribes to this node's membership status, which changes when a peer reports that it is not a member or has
    /// stale data.
    pub fn own_status(&self) -> watch::Receiver<OwnStatus> {
        self.own_status.subscribe()
    }
}
