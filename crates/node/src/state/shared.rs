//! State that the node actor shares with other threads: its view of the cluster, its events, and whether it is Failed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use image_cloud_base::id::{MemberId, NodeId, Term};
use image_cloud_base::protocol::event::EventKind;
use image_cloud_base::protocol::membership::Place;
use image_cloud_base::protocol::status::{Leadership, NodeState, Resources, Warning};
use image_cloud_base::time::{self, Moment};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::event_log::Events;

/// The state of the node, and its coordinator. The actor publishes every change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct View {
    /// The node's state as clients see it.
    pub state: NodeState,
    pub term: Term,
    /// The coordinator, if the node knows a confirmed one.
    pub coordinator: Option<Leadership>,
}

/// State that the node actor shares with other threads.
#[derive(Debug)]
pub struct Shared {
    /// This node, in this incarnation.
    pub member: MemberId,
    /// The node's HTTP address.
    pub address: SocketAddr,
    /// The addresses that the node tells others. If it is one of the first members, the membership contains them.
    pub place: Place,
    pub events: Events,
    view: watch::Sender<View>,
    failures: AtomicU64,
    /// Since when no coordinator is known, in microseconds plus one; 0 while one is known.
    leaderless_since: AtomicU64,
    /// When each other member was heard last.
    heard: Mutex<BTreeMap<MemberId, Moment>>,
    last_refusal: Mutex<Option<Moment>>,
    /// What the node has of everything that can run out, and what it warns of.
    pub signs: Mutex<(Resources, Vec<Warning>)>,
    /// How often and when somebody asked whether the node is ready, as a load balancer does.
    pub asked_ready: Mutex<(u64, Moment)>,
}

const REFUSALS_EVERY: Duration = Duration::from_secs(10);

impl Shared {
    pub fn new(member: MemberId, address: SocketAddr, place: Place) -> Self {
        let view = View { state: NodeState::Recovering, term: Term(0), coordinator: None };
        let events = Events::new(member.node);
        let leaderless_since = AtomicU64::new(time::now().0 + 1);
        Shared {
            member,
            address,
            place,
            events,
            view: watch::Sender::new(view),
            failures: AtomicU64::new(0),
            leaderless_since,
            heard: Mutex::default(),
            last_refusal: Mutex::default(),
            signs: Mutex::default(),
            asked_ready: Mutex::new((0, Moment(0))),
        }
    }

    pub fn node(&self) -> NodeId {
        self.member.node
    }

    pub fn view(&self) -> View {
        *self.view.borrow()
    }

    /// Receives the view whenever it changes.
    pub fn views(&self) -> watch::Receiver<View> {
        self.view.subscribe()
    }

    pub fn publish(&self, view: View) {
        self.view.send_if_modified(|old| {
            let fails = view.state == NodeState::Failed && old.state != NodeState::Failed;
            if fails {
                self.failures.fetch_add(1, Ordering::Release);
            }
            if view.coordinator.is_some() {
                self.leaderless_since.store(0, Ordering::Release);
            } else if old.coordinator.is_some() {
                self.leaderless_since.store(time::now().0 + 1, Ordering::Release);
            }
            let changed = *old != view;
            *old = view;
            changed
        });
    }

    /// Since when no coordinator is known; `None` while one is known.
    pub fn leaderless_since(&self) -> Option<Moment> {
        self.leaderless_since.load(Ordering::Acquire).checked_sub(1).map(Moment)
    }

    /// Notes a heartbeat of `member`.
    pub fn hear(&self, member: MemberId, at: Moment) {
        self.heard.lock().insert(member, at);
    }

    /// The members that were heard within this time, and the node itself.
    pub fn present(&self, within: Duration) -> BTreeSet<MemberId> {
        let (now, heard) = (time::now(), self.heard.lock());
        let present = heard.iter().filter(|(_, at)| now.since(**at) < within).map(|(member, _)| *member);
        present.chain([self.member]).collect()
    }

    /// How often the node has failed.
    pub fn failures(&self) -> u64 {
        self.failures.load(Ordering::Acquire)
    }

    /// If the node is Failed, a future that resolves when the failure ends.
    pub fn until_failure_ends(&self) -> Option<BoxFuture<'static, ()>> {
        if self.view().state != NodeState::Failed {
            return None;
        }
        let mut views = self.view.subscribe();
        Some(
            async move {
                // An error means that the node is stopping, which ends the silence as well.
                let _ = views.wait_for(|view| view.state != NodeState::Failed).await;
            }
            .boxed(),
        )
    }

    /// Resolves when the node begins to stop, at once if it has.
    pub fn until_stopping(&self) -> BoxFuture<'static, ()> {
        let mut views = self.view.subscribe();
        async move {
            let _ = views.wait_for(|view| view.state == NodeState::Stopping).await;
        }
        .boxed()
    }

    /// Records that somebody showed a wrong admin token, at most once in ten seconds: whoever tries many must not drown the rest.
    pub fn tell_of_refusal(&self, from: String) {
        let now = time::now();
        let mut last = self.last_refusal.lock();
        if last.is_none_or(|last| now.since(last) >= REFUSALS_EVERY) {
            *last = Some(now);
            self.record(log::Level::Warn, EventKind::TokenRefused { from });
        }
    }

    /// Records an event with the term and state of this moment, and logs it in the same words.
    pub fn record(&self, level: log::Level, what: EventKind) {
        let view = self.view();
        log::log!(level, "node {} term {} {}: {what}", self.node(), view.term, view.state);
        self.events.push(view.term, view.state, what);
    }
}
