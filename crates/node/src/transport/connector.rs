//! Outbound connection management for one peer: address selection, reconnect backoff and logging of state changes.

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

/// Opens and reopens the connection to one peer for one purpose.
#[derive(Debug)]
pub(crate) struct Link {
    pub to: NodeId,
    pub purpose: Purpose,
    pub faults: Faults,
    caller: Caller,
    places: Arc<Places>,
    /// The peer's incarnation, set once it appears in a membership.
    incarnation: Arc<OnceLock<Incarnation>>,
    failures: u32,
    next_attempt: Moment,
    /// The last logged error, used to suppress repeats.
    last_logged: Option<String>,
}

/// Configuration and state shared by all of this node's outbound connections.
#[derive(Clone, Debug)]
pub(crate) struct Caller {
    pub me: MemberId,
    pub connect_timeout: Duration,
    pub tls: NodeTls,
    pub logs: Arc<dyn Logs>,
    pub acquaintances: Acquaintances,
}

impl Caller {
    /// Connects within `timeout`, or twice that if it must redial with a newer cluster version. A leader rejects a
    /// member whose log is shorter than it previously acknowledged, because Raft would send it the wrong entries.
    pub async fn greet(&self, to: Target, purpose: Purpose, limit: Duration) -> Result<Connection, DialError> {
        let confirmed = self.logs.confirmed().await;
        // A node with stale data keeps connecting so that it can detect its removal. Its Raft instance has stopped, so
        // it reports the recorded log position.
        let old_copy = self.acquaintances.own_status().borrow().old_copy();
        let end = async || match old_copy {
            Some(old_copy) => (Term::default(), old_copy.has),
            None => self.logs.end().await,
        };
        let address = to.address.clone();
        let connection = match dial(&self.tls, self.me, to.clone(), purpose, limit, end()).await {
            // The cluster version change has not reached this node's log yet. Redial with the version that the peer
            // reported.
            Err(DialError::Wire { error: WireError::OtherLevel(OtherLevel::TooOldHere { cluster }), .. })
                if cluster <= newest_level() =>
            {
                dial(&self.tls, self.me, Target { level: cluster, ..to }, purpose, limit, end()).await
            }
            dialled => dialled,
        }?;
        let Introduction { member, last_log, .. } = connection.introduction;
        // The handshake response does not include the peer's term. If that term is higher, this node is no longer the
        // leader and rejects the peer only briefly.
        match confirmed.refusal(member, Term::default(), last_log) {
            Some(refusal) => Err(DialError::Unwelcome { address, refusal }),
            None => Ok(connection),
        }
    }
}

/// The remote end of a connection.
#[derive(Clone, Debug)]
pub(crate) struct Peer {
    pub node: NodeId,
    pub places: Arc<Places>,
    pub incarnation: Arc<OnceLock<Incarnation>>,
}

/// The candidate addresses of a peer. Its identity is verified by certificate and incarnation, not by address.
#[derive(Debug)]
pub(crate) struct Places {
    /// The address from the membership, followed by the configured one if it differs, in case all nodes have moved at
    /// the same time.
    addresses: Vec<Address>,
    /// Index of the address that last connected successfully.
    last: AtomicUsize,
}

impl Places {
    pub fn new(known: Address, configured: Option<&Address>) -> Self {
        let elsewhere = configured.filter(|configured| **configured != known).cloned();
        Places { addresses: [known].into_iter().chain(elsewhere).collect(), last: AtomicUsize::new(0) }
    }

    /// Returns the address from the membership.
    pub fn known(&self) -> &Address {
        &self.addresses[0]
    }

    /// Returns the address that last connected successfully, defaulting to the one from the membership.
    pub fn last(&self) -> &Address {
        &self.addresses[self.last.load(Ordering::Relaxed)]
    }

    /// Returns the index of the address to try after `failures` consecutive failures.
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

    /// Creates a fault injector for a connection to this peer.
    pub fn outlet(&self) -> Outlet {
        Outlet::new(self.faults.clone(), self.to)
    }

    /// Returns the time remaining until the next attempt is allowed.
    pub fn pause(&self) -> Duration {
        self.next_attempt.since(time::now())
    }

    /// Makes a single connection attempt.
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
        // The expected incarnation may have been set during the handshake, so check it again.
        let result = result.and_then(|connection| match self.incarnation.get() {
            Some(&incarnation) if incarnation != connection.introduction.member.incarnation => {
                let here = connection.introduction.member;
                let refusal = Refusal::AnotherIncarnation { asked: MemberId { incarnation, ..here }, here };
                Err(DialError::Unwelcome { address, refusal })
            }
            _ => Ok(connection),
        });
        // A failure at the fallback address is inconclusive: the configuration may be outdated, and another node may be
        // running there.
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
                // Delay reconnects even after a success. If two processes run as the same node, each one's connection
                // evicts the other's, and they would otherwise reconnect in a tight loop.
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
        // The heartbeat connection is representative of all connections to the peer, so the others log only at debug
        // level.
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
