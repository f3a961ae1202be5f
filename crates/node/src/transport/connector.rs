//! Opens the connections to a peer: chooses the address, pauses between attempts, and logs what changes.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use image_cloud_base::config::newest_level;
use image_cloud_base::id::{Incarnation, MemberId, NodeId, Term};
use image_cloud_base::protocol::address::Address;
use image_cloud_base::protocol::frame::{OtherLevel, Purpose, Refusal};
use image_cloud_base::protocol::membership::Introduction;
use image_cloud_base::time::{self, Moment};

use crate::transport::dial::{Connection, DialError, Target, dial};
use crate::transport::faults::{Faults, Outlet};
use crate::transport::framing::WireError;
use crate::transport::log_position::Logs;
use crate::transport::peer_registry::Acquaintances;
use crate::transport::tls::NodeTls;

const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_millis(200);

/// Opens the connections to one peer for one purpose, one after the other.
#[derive(Debug)]
pub(crate) struct Link {
    pub to: NodeId,
    pub purpose: Purpose,
    pub faults: Faults,
    caller: Caller,
    places: Arc<Places>,
    /// The peer's incarnation, once a membership has named it.
    incarnation: Arc<OnceLock<Incarnation>>,
    failures: u32,
    next_attempt: Moment,
    /// The failure that was logged last. A repeated failure is not logged again.
    last_logged: Option<String>,
}

/// Settings and state that all outbound connections of this node share.
#[derive(Clone, Debug)]
pub(crate) struct Caller {
    pub me: MemberId,
    pub connect_timeout: Duration,
    pub tls: NodeTls,
    pub logs: Arc<dyn Logs>,
    pub acquaintances: Acquaintances,
}

impl Caller {
    /// Connects within `limit`, or within twice that if this node does not know the cluster's level yet. A leader refuses a member whose
    /// log is shorter than what that member had confirmed: Raft would send it the wrong entries.
    pub async fn greet(&self, to: Target, purpose: Purpose, limit: Duration) -> Result<Connection, DialError> {
        let confirmed = self.logs.confirmed().await;
        // A node with an older copy of its data keeps connecting, so that it learns of its removal. Its Raft has stopped, so it reports the
        // log position that it had noted.
        let old_copy = self.acquaintances.own_status().borrow().old_copy();
        let end = async || match old_copy {
            Some(old_copy) => (Term::default(), old_copy.has),
            None => self.logs.end().await,
        };
        let address = to.address.clone();
        let connection = match dial(&self.tls, self.me, to.clone(), purpose, limit, end()).await {
            // This node's log does not have the cluster's new level yet: dial again with the level that the peer has named.
            Err(DialError::Wire { error: WireError::OtherLevel(OtherLevel::TooOldHere { cluster }), .. })
                if cluster <= newest_level() =>
            {
                dial(&self.tls, self.me, Target { level: cluster, ..to }, purpose, limit, end()).await
            }
            dialled => dialled,
        }?;
        let Introduction { member, last_log, .. } = connection.introduction;
        // The introduction does not say which term the peer knows. If that is a later term, this node no longer leads, and the peer is
        // refused for a moment at most.
        match confirmed.refusal(member, Term::default(), last_log) {
            Some(refusal) => Err(DialError::Unwelcome { address, refusal }),
            None => Ok(connection),
        }
    }
}

/// The peer at the other end of a link.
#[derive(Clone, Debug)]
pub(crate) struct Peer {
    pub node: NodeId,
    pub places: Arc<Places>,
    pub incarnation: Arc<OnceLock<Incarnation>>,
}

/// The addresses at which a peer may answer. Its certificate and its incarnation prove that it is the right one.
#[derive(Debug)]
pub(crate) struct Places {
    /// First the address that the members know; then the configured one, if it differs: all nodes may have moved at once.
    addresses: Vec<Address>,
    /// Index of the address at which the peer last answered.
    last: AtomicUsize,
}

impl Places {
    pub fn new(known: Address, configured: Option<&Address>) -> Self {
        let elsewhere = configured.filter(|configured| **configured != known).cloned();
        Places { addresses: [known].into_iter().chain(elsewhere).collect(), last: AtomicUsize::new(0) }
    }

    /// The address that the members know.
    pub fn known(&self) -> &Address {
        &self.addresses[0]
    }

    /// The address at which the peer last answered; if it never has, the one that the members know.
    pub fn last(&self) -> &Address {
        &self.addresses[self.last.load(Ordering::Relaxed)]
    }

    /// Index of the address to try after this many failures in a row.
    fn next(&self, failures: u32) -> usize {
        (self.last.load(Ordering::Relaxed) + failures as usize) % self.addresses.len()
    }
}

impl Link {
    pub fn new(caller: &Caller, to: &Peer, purpose: Purpose, faults: Faults) -> Self {
        let Peer { node, places, incarnation } = to.clone();
        Link {
            to: node,
            purpose,
            faults,
            caller: caller.clone(),
            places,
            incarnation,
            failures: 0,
            next_attempt: Moment(0),
            last_logged: None,
        }
    }

    /// Applies the simulated faults of this link to what a connection sends.
    pub fn outlet(&self) -> Outlet {
        Outlet::new(self.faults.clone(), self.to)
    }

    /// How long to wait before the next attempt.
    pub fn pause(&self) -> Duration {
        self.next_attempt.since(time::now())
    }

    /// Makes one attempt to connect.
    pub async fn connect(&mut self) -> Result<Connection, DialError> {
        let Caller { me, connect_timeout, ref acquaintances, .. } = self.caller;
        let place = self.places.next(self.failures);
        let address = self.places.addresses[place].clone();
        let result = if self.faults.is_cut(self.to) {
            tokio::time::sleep(connect_timeout.min(PAUSE_MAX)).await;
            Err(DialError::Silent { address: address.clone(), limit: connect_timeout })
        } else {
            let target = Target {
                node: self.to,
                incarnation: self.incarnation.get().copied(),
                address: address.clone(),
                level: self.caller.logs.level(),
            };
            self.caller.greet(target, self.purpose, connect_timeout).await
        };
        // The expected incarnation may have become known during the greeting, so compare it again.
        let result = result.and_then(|connection| match self.incarnation.get() {
            Some(&incarnation) if incarnation != connection.introduction.member.incarnation => {
                let here = connection.introduction.member;
                let refusal = Refusal::AnotherIncarnation { asked: MemberId { incarnation, ..here }, here };
                Err(DialError::Unwelcome { address, refusal })
            }
            _ => Ok(connection),
        });
        // A failure at the configured address says nothing about the peer: the configuration may be outdated, and another node may run
        // there.
        let counts = result.is_ok() || place == 0;
        if counts {
            acquaintances.note(self.to, &result);
        }
        if counts && self.purpose == Purpose::Heartbeat {
            acquaintances.note_problem(self.to, &result);
        }
        match &result {
            Ok(connection) => {
                self.failures = 0;
                self.places.last.store(place, Ordering::Relaxed);
                // Pause before reopening, even after a success. If two processes run as the same node, the peer ends the connection of one
                // for that of the other, and without the pause they would go on in a tight loop.
                self.next_attempt = time::now() + PAUSE_MAX;
                if self.last_logged.take().is_some() {
                    let peer = connection.introduction.member;
                    verbose!("node {}: connected to node {peer} for {}", me.node, self.purpose);
                }
            }
            Err(error) => {
                let pause = PAUSE_MIN * (1 << self.failures.min(8));
                self.failures = self.failures.saturating_add(1);
                self.next_attempt = time::now() + pause.min(PAUSE_MAX);
                if counts {
                    self.log_failure(error);
                }
            }
        }
        result
    }

    fn log_failure(&mut self, error: &DialError) {
        let text = error.to_string();
        if self.last_logged.as_ref() == Some(&text) {
            return;
        }
        // The heartbeat connection speaks for all connections to the peer, so the others log their failures for debugging only.
        let level = match self.purpose {
            Purpose::Heartbeat if error.is_misconfiguration() => log::Level::Warn,
            Purpose::Heartbeat => log::Level::Info,
            Purpose::Control | Purpose::Raft(_) | Purpose::Admission | Purpose::Kept | Purpose::Pieces => {
                log::Level::Debug
            }
        };
        log::log!(level, "node {}: no {} connection to node {}: {text}", self.caller.me.node, self.purpose, self.to);
        self.last_logged = Some(text);
    }
}
