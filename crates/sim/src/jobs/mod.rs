//! Image jobs in virtual time: the real cores of the client and of the job queue, on a simulated `network`. This module
//! plays the clients and their drivers, and `server` the nodes' HTTP handlers. `faults` breaks things and checks the
//! job invariants.
//!
//! A client runs one job at a time, as a *call* on the `ClientCore` of its process. The core opens *exchanges* (HTTP
//! requests) to announce the job, to upload it and to probe the upload. It may then ask for a *trial*: a copy of the
//! job that only measures whether a slow node has recovered.
//!
//! Nodes, processes, clients and jobs are identified by index, and a node's URL is its index as text.

pub mod faults;
pub mod hosts;
pub mod network;
pub mod node;
mod server;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use image_cloud_client::api::client_core::{
    AnnouncedJob, Announcement, Attempt, CallId, CallKind, CallOutcome, CallSpec, ClientCore, ClientEffect,
    ClientInput, ExchangeId, NodeUrl, Probe, Progress, ResponseHead, RetryRules,
};
use image_cloud_client::jobs::PlacementPolicy;
use image_cloud_client::{ClientSettings, JobPlacementSource, NodeAddress, NodeRequestError};
use image_cloud_core::job_scheduler::Ticket;
use image_cloud_protocol::id::{NodeId, RequestId};
use image_cloud_protocol::job::{EncryptionRequest, ImageJobKind};
use image_cloud_protocol::placement::PlacementHints;
use image_cloud_protocol::time::MonotonicTime;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use self::hosts::Hosts;
use self::network::{Delivery, Network, Reach, UP};
use self::node::JobNode;

/// Each process numbers its calls and exchanges in its own range of this size.
const IDS_PER_PROCESS: u64 = 1 << 40;

/// A job can fail without taking any time, so its client waits at least this long before the next one.
const MIN_PAUSE_AFTER_FAILURE: Duration = Duration::from_millis(10);

/// Who chooses a job's node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Balancer {
    /// The real client core, together with the coordinator.
    Ours,
    /// The coordinator alone, without the client's hints. This is what a new client process gets.
    CoordinatorOnly,
    /// A proxy that sees every request and response immediately.
    LeastConnections,
}

/// Clients that each wait for a result before they send their next job. Times are in seconds.
#[derive(Clone, Copy, Debug)]
pub struct Workload {
    pub balancer: Balancer,
    /// The policy of [`Balancer::Ours`].
    pub placement: PlacementPolicy,
    pub clients: usize,
    /// The clients are spread over this many processes.
    pub processes: usize,
    /// The mean time between a client's result and its next job.
    pub pause: f64,
    /// The base size of an upload.
    pub bytes: f64,
    /// Returns a job's size as a multiple of `bytes`, and its cost on a worker.
    pub job: fn(&mut SmallRng) -> (f64, f64),
    /// The size of a response relative to its upload.
    pub response_ratio: f64,
    /// The time after which a client gives up on a job.
    pub deadline: f64,
    pub has_stall_timeout: bool,
    /// The nodes' time limit for an upload (`http.upload_s`). `None` models a proxy that strips the reports on the
    /// progress of uploads.
    pub upload_limit: Option<f64>,
}

impl Workload {
    pub const ONE_CLIENT: Workload = Workload {
        balancer: Balancer::Ours,
        placement: PlacementPolicy::Load,
        clients: 1,
        processes: 1,
        pause: 0.0,
        bytes: 1000.0,
        job: |_| (1.0, 1.0),
        response_ratio: 1.0,
        deadline: 30.0,
        has_stall_timeout: false,
        upload_limit: Some(60.0),
    };
}

#[derive(Clone, Debug, Default)]
pub struct JobRecord {
    pub process: usize,
    pub started_at: MonotonicTime,
    pub ended_at: Option<MonotonicTime>,
    pub bytes: u64,
    /// The node and the time of each upload.
    pub uploads: Vec<(usize, MonotonicTime)>,
    /// The node that completed the job.
    pub node: Option<usize>,
    /// Whether the coordinator chose the node of the last attempt.
    pub is_by_coordinator: bool,
    /// The time that the job waited for capacity on the client's link.
    pub link_wait: Duration,
    /// The job's time on a worker, as a multiple of [`JobNode::job_time`].
    cost: f64,
}

#[derive(Clone, Copy)]
struct OpenCall {
    job: usize,
    origin: CallOrigin,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum CallOrigin {
    /// This client waits for the result.
    Client(usize),
    /// The core asked for a trial, which no client waits for.
    Trial,
}

enum Request {
    Announcement(Announcement),
    Probe(Probe),
    Job(CallId, Attempt),
}

/// One HTTP request and its response.
struct Exchange {
    process: usize,
    node: usize,
    request: Request,
    /// The bytes of an upload that the node has received, while it handles the request.
    received: Option<u64>,
    /// Identifies the job in the node's queue.
    ticket: Option<Ticket>,
    head: Option<ResponseHead>,
    /// The input for the client core once the whole response has arrived.
    response: Option<ClientInput>,
    /// Whether the connection has died without either side noticing.
    is_half_open: bool,
}

impl Exchange {
    fn is_upload_of(&self, call: CallId) -> bool {
        matches!(self.request, Request::Job(owner, _) if owner == call)
    }
}

/// The clients, the network and the nodes' job queues.
pub struct JobWorld {
    pub now: MonotonicTime,
    pub workload: Workload,
    pub network: Network,
    pub nodes: Vec<JobNode>,
    pub jobs: Vec<JobRecord>,
    /// The number of uploads of each process, including trials.
    pub uploads: Vec<usize>,
    pub longest_upload: Duration,
    /// When a process last had no retry budget, which limits the extra copies of jobs that it may send.
    out_of_budget_at: Option<MonotonicTime>,
    /// When a process last had too little retry budget for a trial.
    out_of_trials_at: Option<MonotonicTime>,
    rules: RetryRules,
    cores: Vec<ClientCore>,
    calls: BTreeMap<CallId, OpenCall>,
    exchanges: BTreeMap<ExchangeId, Exchange>,
    /// When each idle client sends its next job.
    next_job_times: BTreeSet<(MonotonicTime, usize)>,
    timeouts: BTreeSet<(MonotonicTime, ExchangeId)>,
    rng: SmallRng,
    /// Draws only the jobs, so that runs with the same seed get the same ones.
    job_rng: SmallRng,
}

impl JobWorld {
    pub fn new(now: MonotonicTime, seed: u64, workload: Workload, mut nodes: Vec<JobNode>) -> JobWorld {
        for (id, node) in (1..).zip(&mut nodes) {
            node.queue.node = NodeId(id);
        }
        let addresses = (0..nodes.len()).map(|node| NodeAddress { node: None, url: node.to_string() }).collect();
        let request_deadline = Duration::from_secs_f64(workload.deadline);
        let placeholder_seed = 0;
        let settings = ClientSettings { request_deadline, ..ClientSettings::new(addresses, placeholder_seed) };
        let mut cores = Vec::new();
        for process in 0..workload.processes as u64 {
            let process_settings = ClientSettings { seed: seed ^ process, ..settings.clone() };
            cores.push(ClientCore::new(Arc::new(process_settings), process * IDS_PER_PROCESS));
        }
        JobWorld {
            now,
            workload,
            network: Network::new(nodes.len()),
            nodes,
            jobs: Vec::new(),
            uploads: vec![0; workload.processes],
            longest_upload: Duration::ZERO,
            out_of_budget_at: None,
            out_of_trials_at: None,
            rules: RetryRules { has_stall_timeout: workload.has_stall_timeout, ..RetryRules::for_job(&settings) },
            cores,
            calls: BTreeMap::new(),
            exchanges: BTreeMap::new(),
            next_job_times: (0..workload.clients).map(|client| (now, client)).collect(),
            timeouts: BTreeSet::new(),
            // Inverting the seed gives the two generators different sequences.
            rng: SmallRng::seed_from_u64(!seed),
            job_rng: SmallRng::seed_from_u64(seed),
        }
    }

    /// Advances the clock by `seconds`, from one event to the next.
    pub fn run_for(&mut self, seconds: f64, hosts: &mut dyn Hosts) {
        let end = self.now + Duration::from_secs_f64(seconds);
        while self.now < end {
            let before = self.now;
            let now = self.plan_next_event(end);
            hosts.observe(now, &mut self.nodes);
            self.now = now;
            for (id, direction, delivery) in self.network.advance(before, now, &mut self.rng) {
                self.deliver(id, direction, delivery, hosts);
            }
            self.expire_timeouts();
            self.start_due_jobs(hosts);
            for process in 0..self.cores.len() {
                if self.cores[process].wake_at().is_some_and(|time| time <= now) {
                    self.step(process, ClientInput::Time);
                }
            }
            self.run_workers(hosts);
        }
    }

    /// Updates the network's rates, and returns the time of the next event, or `end` if that is earlier.
    fn plan_next_event(&mut self, end: MonotonicTime) -> MonotonicTime {
        let network_change = self.network.plan(self.now);
        let events = [
            network_change,
            self.next_job_times.first().map(|(time, _)| *time),
            self.timeouts.first().map(|(time, _)| *time),
            self.cores.iter().filter_map(ClientCore::wake_at).min(),
            self.nodes.iter().filter_map(JobNode::next_event).min(),
        ];
        let earliest = events.into_iter().flatten().fold(end, MonotonicTime::min);
        // The clock must advance even if an event is already due.
        let next_microsecond = MonotonicTime(self.now.0 + 1);
        earliest.max(next_microsecond)
    }

    /// Fails the exchanges that have timed out, and discards the timeouts of closed ones along the way.
    fn expire_timeouts(&mut self) {
        while let Some(&(deadline, id)) = self.timeouts.first() {
            let is_still_waiting = deadline > self.now && self.exchanges.contains_key(&id);
            if is_still_waiting {
                break;
            }
            self.timeouts.pop_first();
            // This does nothing if the exchange is closed.
            self.fail_exchange(id, NodeRequestError::Timeout(Duration::ZERO));
        }
    }

    /// Changes the address of the clients' computer, which their drivers notice.
    pub fn change_client_address(&mut self) {
        let urls: Vec<NodeUrl> = (0..self.nodes.len()).map(|node| node.to_string().into()).collect();
        for node in 0..self.nodes.len() {
            self.break_connections(node);
        }
        for process in 0..self.cores.len() {
            self.step(process, ClientInput::Disconnected(urls.clone()));
        }
    }

    /// Kills the open connections to a node silently, as a router that forgets them does. New ones work.
    pub fn break_connections(&mut self, node: usize) {
        for (id, exchange) in self.exchanges.iter_mut().filter(|(_, exchange)| exchange.node == node) {
            exchange.is_half_open = true;
            self.network.close(*id);
        }
    }

    /// Sets how a node's process treats connections. If it `has_ended`, its jobs and connections are gone.
    pub fn set_host(&mut self, node: usize, reach: Reach, has_ended: bool) {
        self.network.hosts[node] = reach;
        if has_ended {
            self.discard_process_state(node);
        }
    }

    /// Discards the jobs and connections of a node whose process has exited.
    fn discard_process_state(&mut self, node: usize) {
        let exited = &self.nodes[node];
        let mut restarted = JobNode::new(exited.workers, exited.job_time);
        restarted.queue.node = exited.queue.node;
        self.nodes[node] = restarted;
        self.break_connections(node);
        let mut reset = Vec::new();
        for (id, exchange) in self.exchanges.iter_mut().filter(|(_, exchange)| exchange.node == node) {
            exchange.ticket = None;
            exchange.received = None;
            // A refusing host resets the connection. Otherwise, the client is left waiting.
            if self.network.reach(node) == Reach::Refusing {
                reset.push(*id);
            }
        }
        for id in reset {
            self.fail_exchange(id, NodeRequestError::Broken("reset".into()));
        }
    }

    fn encryption_request(&self, job: usize) -> EncryptionRequest {
        let request_id = RequestId((job as u128).to_be_bytes());
        EncryptionRequest { request_id, operation: ImageJobKind::Seal, size_bytes: self.jobs[job].bytes }
    }

    fn start_due_jobs(&mut self, hosts: &mut dyn Hosts) {
        while let Some(&(due, client)) = self.next_job_times.first() {
            if due > self.now {
                break;
            }
            self.next_job_times.pop_first();
            self.start_job(client, hosts);
        }
    }

    fn start_job(&mut self, client: usize, hosts: &mut dyn Hosts) {
        let job = self.jobs.len();
        let (size_factor, base_cost) = (self.workload.job)(&mut self.job_rng);
        let bytes = (size_factor * self.workload.bytes) as u64;
        let cost_noise: f64 = self.job_rng.random_range(1.0..1.04);
        let cost = base_cost * cost_noise;
        let process = client % self.cores.len();
        self.jobs.push(JobRecord { process, started_at: self.now, bytes, cost, ..JobRecord::default() });
        let preferred = self.preselect_node(job, hosts).map(|node| node.to_string().into());
        self.start_call(process, OpenCall { job, origin: CallOrigin::Client(client) }, preferred);
    }

    /// Returns the node that the balancer chooses for a job, or `None` to leave the choice to the client core.
    fn preselect_node(&self, job: usize, hosts: &mut dyn Hosts) -> Option<usize> {
        match self.workload.balancer {
            Balancer::Ours => None,
            Balancer::CoordinatorOnly => {
                let coordinator = 0;
                let responses =
                    hosts.announce(self.now, coordinator, &[self.encryption_request(job)], PlacementHints::default());
                // Node IDs start at 1, and indexes at 0.
                responses[0].placement.map(|id| usize::from(id.0) - 1)
            }
            Balancer::LeastConnections => {
                // Each job starts the search at the next node, so that ties are broken round-robin.
                let candidates = (job..job + self.nodes.len()).map(|turn| turn % self.nodes.len());
                candidates.min_by_key(|node| self.count_open_jobs(*node))
            }
        }
    }

    fn count_open_jobs(&self, node: usize) -> usize {
        self.exchanges.values().filter(|open| open.node == node && matches!(open.request, Request::Job(..))).count()
    }

    /// Starts a call. A job for a `preferred` node is sent there once, and not announced.
    fn start_call(&mut self, process: usize, call: OpenCall, preferred: Option<NodeUrl>) {
        let id = self.cores[process].next_id();
        let announced = AnnouncedJob { request: self.encryption_request(call.job), signer: None };
        // `CallKind::Trial` bypasses the core's choice of a node. So it serves both for real trials and for jobs whose
        // node the balancer has preselected.
        let kind = if preferred.is_some() {
            CallKind::Trial(announced)
        } else {
            CallKind::Job(announced, self.workload.placement)
        };
        self.calls.insert(id, call);
        let spec = CallSpec { kind, rules: self.rules, started_at: self.now, preferred };
        self.step(process, ClientInput::Call(id, Box::new(spec)));
    }

    /// Feeds an input to a process's core, and executes the effects.
    fn step(&mut self, process: usize, input: ClientInput) {
        let mut finished = Vec::new();
        for effect in self.cores[process].step(self.now, input) {
            match effect {
                ClientEffect::Announce(announcement) => {
                    self.open_exchange(process, Request::Announcement(announcement));
                }
                ClientEffect::Probe(probe) => self.open_exchange(process, Request::Probe(probe)),
                ClientEffect::Send(call, attempt) => self.open_exchange(process, Request::Job(call, attempt)),
                ClientEffect::Cancel(_, id) => {
                    self.close_exchange(id);
                }
                ClientEffect::Finish(call, outcome) => finished.push((call, outcome)),
                ClientEffect::ReportWait(..) => {}
            }
        }
        let budget = self.cores[process].budget();
        if !budget.allows_hedge() {
            self.out_of_budget_at = Some(self.now);
        }
        if !budget.allows_trial() {
            self.out_of_trials_at = Some(self.now);
        }
        for (call, outcome) in finished {
            self.finish_call(process, call, *outcome);
        }
    }

    /// Opens an exchange, and starts to send its request.
    fn open_exchange(&mut self, process: usize, request: Request) {
        let mut body_bytes = 0;
        let (id, url) = match &request {
            Request::Announcement(Announcement { id, url, timeout, .. }) => {
                self.timeouts.insert((self.now + *timeout, *id));
                (*id, url)
            }
            Request::Probe(Probe { url, timeout, .. }) => {
                // Unlike the other requests, a probe comes without an ID.
                let id = self.cores[process].next_id();
                self.timeouts.insert((self.now + *timeout, id));
                (id, url)
            }
            Request::Job(call, Attempt { id, url, .. }) => {
                let OpenCall { job, origin } = self.calls[call];
                self.uploads[process] += 1;
                if origin != CallOrigin::Trial {
                    self.jobs[job].uploads.push((url.parse().unwrap(), self.now));
                }
                body_bytes = self.jobs[job].bytes;
                (*id, url)
            }
        };
        let node = url.parse().unwrap();
        self.network.send(self.now, id, node, UP, body_bytes);
        let exchange = Exchange {
            process,
            node,
            request,
            received: None,
            ticket: None,
            head: None,
            response: None,
            is_half_open: false,
        };
        self.exchanges.insert(id, exchange);
    }

    /// Closes an exchange from the client's side. The node cancels the job only if it sees the connection close.
    fn close_exchange(&mut self, id: ExchangeId) -> Option<Exchange> {
        let exchange = self.exchanges.remove(&id)?;
        self.network.close(id);
        let node_sees_close = !exchange.is_half_open && self.network.reach(exchange.node) == Reach::Open;
        if node_sees_close && let Some(ticket) = exchange.ticket {
            self.nodes[exchange.node].cancel(self.now, ticket);
        }
        Some(exchange)
    }

    fn fail_exchange(&mut self, id: ExchangeId, error: NodeRequestError) {
        let Some(Exchange { process, request, .. }) = self.close_exchange(id) else { return };
        let input = match request {
            Request::Announcement(_) => ClientInput::Announced(id, Err(error)),
            Request::Probe(probe) => ClientInput::Probed(probe.url, Err(error)),
            Request::Job(call, _) => ClientInput::Ended(call, id, Err(error)),
        };
        self.step(process, input);
    }

    /// Passes a part of a request to its node, or a part of a response to its client.
    fn deliver(&mut self, id: ExchangeId, direction: usize, delivery: Delivery, hosts: &mut dyn Hosts) {
        let Some(&Exchange { process, head, .. }) = self.exchanges.get(&id) else { return };
        match delivery {
            Delivery::Refused => self.fail_exchange(id, NodeRequestError::Connection("Connection refused".into())),
            Delivery::Head | Delivery::Body(_) | Delivery::End if direction == UP => self.serve(id, delivery, hosts),
            // The remaining arms handle the parts of a response.
            Delivery::Head => {
                if let Some(head) = head {
                    self.step(process, ClientInput::Progress(id, Progress::Response(head)));
                }
            }
            Delivery::Body(bytes) => self.step(process, ClientInput::Progress(id, Progress::Received(bytes))),
            Delivery::End => {
                let exchange = self.close_exchange(id).unwrap();
                if let Some(response) = exchange.response {
                    self.step(process, response);
                }
            }
        }
    }

    /// Ends a call. Unless it was a trial, records the outcome and schedules the client's next job.
    fn finish_call(&mut self, process: usize, call: CallId, outcome: CallOutcome) {
        while let Some((&id, _)) = self.exchanges.iter().find(|(_, open)| open.is_upload_of(call)) {
            self.close_exchange(id);
        }
        let Some(OpenCall { job, origin: CallOrigin::Client(client) }) = self.calls.remove(&call) else { return };
        let record = &mut self.jobs[job];
        record.ended_at = Some(self.now);
        record.link_wait = outcome.link_wait;
        record.node = outcome.result.ok().map(|url| url.parse().unwrap());
        record.is_by_coordinator =
            outcome.attempts.last().is_some_and(|last| last.placed_by == JobPlacementSource::Coordinator);

        let mut pause = Duration::from_secs_f64(self.workload.pause * self.rng.random_range(0.0..2.0));
        let has_failed = record.node.is_none();
        if has_failed {
            pause = pause.max(MIN_PAUSE_AFTER_FAILURE);
        }
        self.next_job_times.insert((self.now + pause, client));
        if let Some(trial_node) = outcome.trial {
            self.start_call(process, OpenCall { job, origin: CallOrigin::Trial }, Some(trial_node));
        }
    }
}
