//! What this node has learned from greetings: which incarnation answers for each node, whose data is lost, and whether others say that this
//! node is no member or has an older copy of its data.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use image_cloud_base::id::{MemberId, NodeId};
use image_cloud_base::protocol::frame::Refusal;
use image_cloud_base::protocol::membership::Place;
use image_cloud_base::protocol::status::OldCopy;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::transport::dial::{Connection, DialError};

/// What other nodes say about this node's membership. The variants are ordered: a later one overrides an earlier one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum OwnStatus {
    /// No node has disputed that this one is a member.
    #[default]
    Undisputed,
    /// A member does not know this incarnation of the node. It may not have heard of it yet.
    Unknown,
    /// This node's data is an older copy: it lacks entries that this node had confirmed.
    OldCopy(OldCopy),
    /// This incarnation of the node was removed: it will not be a member again.
    Removed,
}

impl OwnStatus {
    pub fn old_copy(self) -> Option<OldCopy> {
        if let OwnStatus::OldCopy(old_copy) = self { Some(old_copy) } else { None }
    }
}

/// Shared by all links of a node.
#[derive(Clone, Debug)]
pub(crate) struct Acquaintances {
    me: MemberId,
    met: Arc<Mutex<BTreeMap<NodeId, (MemberId, Place)>>>,
    /// Why the last attempt to reach a node failed.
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

    /// Records the result of a greeting.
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

    /// Records what another node says about this one, unless something worse is known already.
    pub fn told(&self, status: OwnStatus) {
        self.own_status.send_if_modified(|known| {
            let is_news = status > *known;
            *known = status.max(*known);
            is_news
        });
    }

    /// The incarnation that last answered as `node`, and the addresses that it gave.
    pub fn met(&self, node: NodeId) -> Option<(MemberId, Place)> {
        self.met.lock().get(&node).cloned()
    }

    /// Records whether the heartbeat connection to `node` could be opened.
    pub fn note_problem(&self, node: NodeId, result: &Result<Connection, DialError>) {
        let mut problems = self.problems.lock();
        match result {
            Ok(_) => problems.remove(&node),
            Err(error) => problems.insert(node, error.to_string()),
        };
    }

    /// Why the last attempt to reach `node` failed; `None` if it succeeded.
    pub fn problem(&self, node: NodeId) -> Option<String> {
        self.problems.lock().get(&node).cloned()
    }

    /// The members whose data is lost: another incarnation of the node answers in their place, or the same one with an older copy of its
    /// data.
    pub fn lost(&self) -> watch::Receiver<BTreeSet<MemberId>> {
        self.lost.subscribe()
    }

    /// What other nodes say about this node's membership. Changes when one of them says that this node is no member, or that it has an
    /// older copy of its data.
    pub fn own_status(&self) -> watch::Receiver<OwnStatus> {
        self.own_status.subscribe()
    }
}
