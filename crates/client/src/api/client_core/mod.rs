//! Every decision about a client's calls, as one pure state machine. `api/driver/` executes its effects over HTTP, and
//! the simulator executes them in virtual time.
//!
//! A *call* is one logical request, such as an image *job*. An *attempt* sends the call to one node, and a *hedge* is
//! an attempt that starts while another one is open. A *probe* is a small request that checks whether a node responds.
//! An *announcement* describes jobs to a node without their images, to learn its load and where the jobs should run.
//!
//! Start with `advance_call` in `flow.rs`. It asks the questions below, and acts on the answers. The functions that
//! answer them take `&self` and return a value, which includes when to ask again. Only `place` takes `&mut self`,
//! so that a placement policy can count turns or draw random numbers.
//!
//! | Question | Module |
//! |---|---|
//! | How is each open attempt doing? | `attempt` |
//! | Does the call wait, start an attempt or give up? | `next_action` |
//! | Is a second attempt worthwhile, and does it spend the `budget`? | `hedge` |
//! | Does the link have room? | `window`, fed by `transfers` |
//! | Is it the upload's turn on the node's link? | `pacing` |
//! | Which node gets a job? | `placement`, with an `announcer` per node and the predictions of `estimates` |
//!
//! When an attempt ends, `outcome` finishes the call, or `call` recovers from the error.
//!
//! All of them read one table of `nodes`, which holds each node's `health` and `link`. A write also has a
//! `retry_window`, which is checked at the moment of sending, on a clock that also counts the computer's sleep.

mod announcer;
mod attempt;
mod budget;
mod call;
mod contact;
mod estimates;
mod flow;
mod health;
mod hedge;
mod link;
mod link_status;
mod messages;
mod next_action;
mod nodes;
mod outcome;
mod pacing;
mod placement;
mod retry_window;
mod rules;
mod samples;
mod transfers;
mod turns;
mod window;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::load::JobWork;
use image_cloud_protocol::time::MonotonicTime;
use image_cloud_protocol::upload_progress::UploadReport;
use rand::SeedableRng;
use rand::rngs::SmallRng;

use self::announcer::Announcer;
use self::budget::RetryBudget;
use self::call::Call;
pub use self::contact::Health;
use self::health::TICK_INTERVAL;
pub use self::link::RECORD_BYTES;
pub(crate) use self::link_status::CONNECTION_LIMIT;
pub use self::link_status::LinkStatus;
pub use self::messages::*;
pub use self::nodes::NodeUrl;
use self::nodes::{NodeIndex, NodeTable};
pub(crate) use self::retry_window::RETRY_WINDOW;
pub use self::retry_window::{RetryWindow, WriteAttempt};
pub use self::rules::{Hedging, Recovery, RetryRules};
use self::transfers::Transfers;
use crate::api::error::NodeRequestError;
use crate::api::settings::{ClientSettings, NodeAddress};

pub struct ClientCore {
    settings: Arc<ClientSettings>,
    nodes: NodeTable,
    announcers: BTreeMap<NodeIndex, Announcer>,
    transfers: Transfers,
    budget: RetryBudget,
    /// The latest successful jobs, newest first.
    finished_jobs: VecDeque<FinishedJob>,
    calls: BTreeMap<CallId, Box<Call>>,
    watches: BTreeMap<CallId, Watch>,
    /// The calls to advance at the end of this step.
    ready: BTreeSet<CallId>,
    /// When to advance each call again, earliest first.
    timers: BTreeSet<(MonotonicTime, CallId)>,
    /// When the periodic checks of nodes, transfers and announcements run next.
    tick_at: Option<MonotonicTime>,
    /// When the next announcement to any node is due.
    announce_at: Option<MonotonicTime>,
    round_robin_turn: usize,
    last_id: u64,
    rng: SmallRng,
    effects: Vec<ClientEffect>,
}

struct FinishedJob {
    work: JobWork,
    took: Duration,
}

/// A caller's wait for a node's health to reach `threshold` or worse.
struct Watch {
    node: NodeIndex,
    threshold: Health,
}

impl ClientCore {
    /// Creates a core whose IDs are derived from `first_id`. That number must be random, because nodes tell the uploads
    /// of different clients apart only by their IDs.
    pub fn new(settings: Arc<ClientSettings>, first_id: u64) -> ClientCore {
        // The seed picks the first node, so that separate processes do not all start at the same one.
        let first_node = (settings.seed % settings.nodes.len().max(1) as u64) as usize;
        let mut nodes = NodeTable::new(first_node, settings.probe_interval);
        for address in &settings.nodes {
            nodes.add(&address.url, address.node);
        }
        ClientCore {
            nodes,
            announcers: BTreeMap::new(),
            transfers: Transfers::new(&settings),
            budget: RetryBudget::default(),
            finished_jobs: VecDeque::new(),
            calls: BTreeMap::new(),
            watches: BTreeMap::new(),
            ready: BTreeSet::new(),
            timers: BTreeSet::new(),
            tick_at: None,
            announce_at: None,
            round_robin_turn: first_node,
            // IDs also order the calls, so they start in the lower half of the range and never wrap around.
            last_id: first_id / 2,
            rng: SmallRng::seed_from_u64(settings.seed),
            effects: Vec::new(),
            settings,
        }
    }

    /// Returns an unused ID for a call or an exchange (one HTTP request).
    pub fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Adds a node. If its ID is known, this replaces its earlier address.
    pub(crate) fn add_node(&mut self, address: &NodeAddress) {
        for node in &mut self.nodes.all {
            let is_same_node = address.node.is_some() && node.id == address.node;
            if is_same_node {
                node.is_listed = false;
            }
        }
        self.nodes.add(&address.url, address.node);
    }

    /// Stops using an address if it is silent, unless it is the last one.
    pub(crate) fn remove_if_silent(&mut self, url: &str) {
        let Some(index) = self.nodes.find(url) else { return };
        if self.nodes[index].contact.is_silent() && self.nodes.listed().count() > 1 {
            self.nodes[index].is_listed = false;
        }
    }

    pub(crate) fn set_id(&mut self, url: &str, id: NodeId) {
        if let Some(index) = self.nodes.find(url) {
            self.nodes[index].id = Some(id);
        }
    }

    pub(crate) fn addresses(&self) -> Vec<NodeAddress> {
        self.nodes.listed().map(|(_, node)| NodeAddress { node: node.id, url: node.url.to_string() }).collect()
    }

    /// Returns the addresses that are not known to be silent.
    pub(crate) fn responsive_addresses(&self) -> Vec<NodeAddress> {
        let responsive = self.nodes.listed().filter(|(_, node)| !node.contact.is_silent());
        responsive.map(|(_, node)| NodeAddress { node: node.id, url: node.url.to_string() }).collect()
    }

    /// Returns when the client last did anything other than probing.
    pub(crate) fn used_at(&self) -> MonotonicTime {
        self.nodes.used_at
    }

    pub fn budget(&self) -> &RetryBudget {
        &self.budget
    }

    /// Returns when the core needs [`ClientInput::Time`], which may be immediately. Call it after every step.
    pub fn wake_at(&self) -> Option<MonotonicTime> {
        let next_call_at = self.timers.first().map(|(time, _)| *time);
        earliest(earliest(self.tick_at, self.announce_at), next_call_at)
    }

    /// Handles one input, and returns the effects to execute in order.
    pub fn step(&mut self, now: MonotonicTime, input: ClientInput) -> Vec<ClientEffect> {
        let is_timer = matches!(input, ClientInput::Time);
        let is_background = matches!(input, ClientInput::Time | ClientInput::Probed(..));
        if !is_background {
            self.nodes.used_at = now;
        }

        self.transfers.advance(now);
        self.handle_input(now, input);
        self.advance_ready_calls(now);

        // Announcements are sent only on `ClientInput::Time`, even if they are already due. Calls that start together
        // can thus all queue their jobs first, and share one announcement.
        if is_timer {
            self.send_announcements(now);
        }
        if self.tick_at.is_none() && self.needs_ticks() {
            self.tick_at = Some(now + TICK_INTERVAL);
        }
        debug_assert_eq!(self.timers.len(), self.calls.len(), "each call has exactly one timer");
        std::mem::take(&mut self.effects)
    }

    fn handle_input(&mut self, now: MonotonicTime, input: ClientInput) {
        match input {
            ClientInput::Call(id, spec) => {
                let preferred = spec.preferred.as_ref().and_then(|url| self.nodes.track_if_room(url));
                self.calls.insert(id, Box::new(Call::new(id, *spec, preferred)));
                self.ready.insert(id);
            }
            ClientInput::Watch(id, url, threshold) => {
                let node = self.nodes.track(&url);
                self.nodes[node].contact.watch(id);
                self.watches.insert(id, Watch { node, threshold });
            }
            ClientInput::Download(id, url, bytes) => {
                let node = self.nodes.track(&url);
                self.transfers.add_download(now, id, node, bytes, &self.nodes);
            }
            ClientInput::Dropped(id) => self.forget(id),
            ClientInput::Observed(url, result) => {
                if let Some(node) = self.nodes.find(&url) {
                    self.nodes.record_result(now, node, &result);
                }
            }
            ClientInput::Announced(id, result) => self.on_announced(now, id, result),
            ClientInput::Probed(url, result) => self.on_probed(now, &url, result),
            ClientInput::Progress(id, progress) => self.transfers.on_progress(now, id, progress, &mut self.nodes),
            ClientInput::Ended(call, id, result) => self.on_ended(now, call, id, result),
            ClientInput::Disconnected(urls) => {
                for url in &urls {
                    self.on_disconnected(now, url);
                }
            }
            ClientInput::Time => self.on_time(now),
        }
    }

    fn needs_ticks(&self) -> bool {
        self.transfers.is_active() || self.nodes.needs_ticks() || self.is_announcing()
    }

    fn on_time(&mut self, now: MonotonicTime) {
        while let Some(&(wake_at, call)) = self.timers.first()
            && wake_at <= now
        {
            self.timers.pop_first();
            self.ready.insert(call);
        }
        if self.tick_at.is_none_or(|time| time <= now) {
            self.tick(now);
        }
    }

    /// Runs the periodic checks, and sends the probes that are due.
    fn tick(&mut self, now: MonotonicTime) {
        self.tick_at = None;
        // Calls go first, because advancing a call can mark its node for probing.
        self.advance_ready_calls(now);

        let health_probes = self.nodes.tick(now);
        let progress_probes = self.transfers.tick(now, &mut self.nodes);
        for index in health_probes.into_iter().chain(progress_probes) {
            let uploads = self.transfers.start_query(index);
            let timeout = self.transfers.probe_timeout(now, &self.nodes);
            self.effects.push(ClientEffect::Probe(Probe { url: self.nodes[index].url.clone(), uploads, timeout }));
        }
        self.check_announcements(now);
        self.finish_watches(now);
    }

    fn finish_watches(&mut self, now: MonotonicTime) {
        while let Some((id, node)) = self.next_finished_watch(now) {
            self.forget(id);
            let result = Ok(self.nodes[node].url.clone());
            let outcome = CallOutcome { result, attempts: Vec::new(), link_wait: Duration::ZERO, trial: None };
            self.effects.push(ClientEffect::Finish(id, Box::new(outcome)));
        }
    }

    fn next_finished_watch(&self, now: MonotonicTime) -> Option<(CallId, NodeIndex)> {
        for (id, watch) in &self.watches {
            if self.nodes.health(now, watch.node) >= watch.threshold {
                return Some((*id, watch.node));
            }
        }
        None
    }

    fn on_probed(&mut self, now: MonotonicTime, url: &str, result: Result<Option<UploadReport>, NodeRequestError>) {
        let node = self.nodes.track(url);
        self.nodes.record_probe(now, node, &result);
        if let Ok(report) = result {
            self.transfers.on_report(now, node, report, &mut self.nodes);
        }
    }

    /// Removes the call, watch or download with this ID.
    fn forget(&mut self, id: CallId) {
        if let Some(mut call) = self.calls.remove(&id) {
            self.release(&mut call);
        } else if let Some(watch) = self.watches.remove(&id) {
            self.nodes[watch.node].contact.unwatch(id);
        } else {
            self.transfers.end(id);
        }
    }
}

fn earliest(first: Option<MonotonicTime>, second: Option<MonotonicTime>) -> Option<MonotonicTime> {
    match (first, second) {
        (Some(first), Some(second)) => Some(first.min(second)),
        (time, None) | (None, time) => time,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn three_nodes() -> ClientCore {
        let nodes =
            [(1, "a"), (2, "b"), (3, "c")].map(|(id, url)| NodeAddress { node: Some(NodeId(id)), url: url.into() });
        ClientCore::new(ClientSettings::new(nodes.into(), 0).into(), 0)
    }

    fn urls(core: &ClientCore) -> Vec<String> {
        core.addresses().into_iter().map(|address| address.url).collect()
    }

    #[test]
    fn only_silent_addresses_are_removed_and_never_the_last() {
        let mut core = three_nodes();
        for (silent, expected) in [(1, vec!["a", "c"]), (0, vec!["c"]), (2, vec!["c"])] {
            core.nodes[silent].contact.verdict = Health::Silent;
            for url in ["a", "b", "c"] {
                core.remove_if_silent(url);
            }
            assert_eq!(urls(&core), expected);
        }
    }

    #[test]
    fn new_address_replaces_only_that_of_the_same_node() {
        let mut core = three_nodes();
        for (node, url) in [(Some(NodeId(2)), "d"), (None, "e"), (None, "f")] {
            core.add_node(&NodeAddress { node, url: url.into() });
        }
        assert_eq!(urls(&core), ["a", "c", "d", "e", "f"]);
    }

    #[test]
    fn link_status_adds_up_the_bytes_of_all_nodes() {
        let mut core = three_nodes();
        for (node, uploaded, downloaded) in [(0, 1, 10), (1, 2, 20), (2, 4, 40)] {
            core.nodes[node].link.uploaded = uploaded;
            core.nodes[node].link.downloaded = downloaded;
        }
        let status = core.link_status(MonotonicTime(0));
        assert_eq!((status.uploaded, status.downloaded), (7, 70));
    }
}
