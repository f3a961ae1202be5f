//! Image jobs in virtual time: the real cores of the client and of the job queue, on a simulated `network`. This module
//! plays the clients and their drivers, and `server` the nodes' HTTP handlers. `faults` breaks things and checks the
//! job invariants.

pub mod faults;
pub mod hosts;
pub mod network;
pub mod node;
mod server;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use image_cloud_base::id::RequestId;
use image_cloud_base::protocol::job::{EncryptionRequest, ImageJobKind};
use image_cloud_base::time::MonotonicTime;
use image_cloud_client::api::client_core::{
    AnnouncedJob, Announcement, Attempt, CallId, CallKind, CallOutcome, CallSpec, ClientCore, ClientEffect,
    ClientInput, ExchangeId, NodeUrl, Probe, Progress, ResponseHead, RetryRules,
};
use image_cloud_client::jobs::PlacementPolicy;
use image_cloud_client::{ClientSettings, JobPlacementSource, NodeAddress, NodeRequestError};
use image_cloud_core::job_scheduler::Ticket;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use self::hosts::Hosts;
use self::network::{Delivery, Network, Reach, UP};
use self::node::JobNode;

/// Who chooses a job's node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Balancer {
    Ours,
    /// The coordinator without hints, as for a new process.
    CoordinatorOnly,
    /// A proxy that sees every request and response immediately.
    LeastConnections,
}

/// Closed-loop clients. Times are in seconds.
#[derive(Clone, Copy, Debug)]
pub struct Workload {
    pub balancer: Balancer,
    pub clients: usize,
    /// The clients are spread over this many processes.
    pub processes: usize,
    /// The mean time between a client's result and its next job.
    pub pause: f64,
    pub bytes: f64,
    /// Returns a job's size as a multiple of `bytes`, and its cost on a worker.
    pub job: fn(&mut SmallRng) -> (f64, f64),
    pub response_ratio: f64,
    pub deadline: f64,
    pub has_stall_timeout: bool,
    /// The nodes' `http.upload_s`. With `None`, they do not report on uploads, as before 0.5.0.
    pub upload_limit: Option<f64>,
}

impl Workload {
    pub const ONE_CLIENT: Workload = Workload {
        balancer: Balancer::Ours,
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
    pub is_by_coordinator: bool,
    pub link_wait: Duration,
    cost: f64,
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
    ticket: Option<Ticket>,
    head: Option<ResponseHead>,
    response: Option<ClientInput>,
    /// Whether the connection has died without either side noticing.
    is_half_open: bool,
}

pub struct JobWorld {
    pub now: MonotonicTime,
    pub workload: Workload,
    pub network: Network,
    pub nodes: Vec<JobNode>,
    pub jobs: Vec<JobRecord>,
    /// For each process. Includes trials.
    pub uploads: Vec<usize>,
    pub longest_upload: Duration,
    /// When a process last had no retry budget.
    out_of_budget_at: Option<MonotonicTime>,
    /// When it last had too little for a trial.
    out_of_trials_at: Option<MonotonicTime>,
    rules: RetryRules,
    cores: Vec<ClientCore>,
    /// The job and the client of each call. A trial has no client.
    calls: BTreeMap<CallId, (usize, Option<usize>)>,
    exchanges: BTreeMap<ExchangeId, Exchange>,
    /// When each idle client sends its next job.
    arrivals: BTreeSet<(MonotonicTime, usize)>,
    timeouts: BTreeSet<(MonotonicTime, ExchangeId)>,
    rng: SmallRng,
    /// Draws only the jobs, so that runs with the same seed get the same ones.
    job_rng: SmallRng,
}

impl JobWorld {
    pub fn new(now: MonotonicTime, seed: u64, workload: Workload, nodes: Vec<JobNode>) -> JobWorld {
        let addresses = (0..nodes.len()).map(|node| NodeAddress { node: None, url: node.to_string() }).collect();
        let request_deadline = Duration::from_secs_f64(workload.deadline);
        let settings = ClientSettings { request_deadline, ..ClientSettings::new(addresses, 0) };
        let core = |process| {
            ClientCore::new(Arc::new(ClientSettings { seed: seed ^ process, ..settings.clone() }), process << 40)
        };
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
            cores: (0..workload.processes as u64).map(core).collect(),
            calls: BTreeMap::new(),
            exchanges: BTreeMap::new(),
            arrivals: (0..workload.clients).map(|client| (now, client)).collect(),
            timeouts: BTreeSet::new(),
            rng: SmallRng::seed_from_u64(!seed),
            job_rng: SmallRng::seed_from_u64(seed),
        }
    }

    pub fn run_for(&mut self, seconds: f64, hosts: &mut dyn Hosts) {
        let end = self.now + Duration::from_secs_f64(seconds);
        while self.now < end {
            let timers = [
                self.network.plan(self.now),
                self.arrivals.first().map(|first| first.0),
                self.timeouts.first().map(|first| first.0),
            ];
            let timers = self
                .cores
                .iter()
                .map(ClientCore::wake_at)
                .chain(timers)
                .chain(self.nodes.iter().map(JobNode::next_event));
            let now = timers.flatten().fold(end, MonotonicTime::min).max(MonotonicTime(self.now.0 + 1));
            hosts.observe(now, &mut self.nodes);
            for (id, direction, delivery) in
                self.network.advance(std::mem::replace(&mut self.now, now), now, &mut self.rng)
            {
                self.deliver(id, direction, delivery, hosts);
            }
            while let Some((_, id)) =
                self.timeouts.first().filter(|(time, id)| *time <= now || !self.exchanges.contains_key(id)).copied()
            {
                self.timeouts.pop_first();
                self.fail(id, NodeRequestError::Timeout(Duration::ZERO));
            }
            while let Some((_, client)) = self.arrivals.first().filter(|(time, _)| *time <= now).copied() {
                self.arrivals.pop_first();
                self.start_job(client, hosts);
            }
            for process in 0..self.cores.len() {
                if self.cores[process].wake_at().is_some_and(|time| time <= now) {
                    self.step(process, ClientInput::Time);
                }
            }
            self.run_workers(hosts);
        }
    }

    /// Changes the address of the clients' computer, which their drivers notice.
    pub fn change_client_address(&mut self) {
        let urls: Vec<NodeUrl> = (0..self.nodes.len()).map(|node| node.to_string().into()).collect();
        (0..self.nodes.len()).for_each(|node| self.break_connections(node));
        (0..self.cores.len()).for_each(|process| self.step(process, ClientInput::Disconnected(urls.clone())));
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
            self.nodes[node] = JobNode::new(self.nodes[node].workers, self.nodes[node].job_time);
            self.break_connections(node);
            let mut lost = Vec::new();
            for (id, exchange) in self.exchanges.iter_mut().filter(|(_, exchange)| exchange.node == node) {
                (exchange.ticket, exchange.received) = (None, None);
                lost.extend((self.network.reach(node) == Reach::Refusing).then_some(*id));
            }
            lost.into_iter().for_each(|id| self.fail(id, NodeRequestError::Broken("reset".into())));
        }
    }

    fn request(&self, job: usize) -> EncryptionRequest {
        let request_id = RequestId((job as u128).to_be_bytes());
        EncryptionRequest { request_id, operation: ImageJobKind::Seal, size_bytes: self.jobs[job].bytes }
    }

    fn start_job(&mut self, client: usize, hosts: &mut dyn Hosts) {
        let (job, (size, cost)) = (self.jobs.len(), (self.workload.job)(&mut self.job_rng));
        let (bytes, cost) = ((size * self.workload.bytes) as u64, cost * self.job_rng.random_range(1.0..1.04));
        let process = client % self.cores.len();
        self.jobs.push(JobRecord { process, started_at: self.now, bytes, cost, ..JobRecord::default() });
        let node = match self.workload.balancer {
            Balancer::Ours => None,
            Balancer::CoordinatorOnly => hosts.announce(self.now, 0, &[self.request(job)], Default::default())[0]
                .placement
                .map(|id| usize::from(id.0) - 1),
            Balancer::LeastConnections => {
                (job..job + self.nodes.len()).map(|turn| turn % self.nodes.len()).min_by_key(|node| {
                    self.exchanges
                        .values()
                        .filter(|open| open.node == *node && matches!(open.request, Request::Job(..)))
                        .count()
                })
            }
        };
        self.call(process, job, Some(client), node.map(|node| node.to_string().into()));
    }

    /// A job for a `preferred` node is sent there once, and not announced.
    fn call(&mut self, process: usize, job: usize, client: Option<usize>, preferred: Option<NodeUrl>) {
        let (id, announced) =
            (self.cores[process].next_id(), AnnouncedJob { request: self.request(job), signer: None });
        let kind = if preferred.is_some() {
            CallKind::Trial(announced)
        } else {
            CallKind::Job(announced, PlacementPolicy::Load)
        };
        self.calls.insert(id, (job, client));
        self.step(
            process,
            ClientInput::Call(id, Box::new(CallSpec { kind, rules: self.rules, started_at: self.now, preferred })),
        );
    }

    fn step(&mut self, process: usize, input: ClientInput) {
        let mut finished = Vec::new();
        for effect in self.cores[process].step(self.now, input) {
            match effect {
                ClientEffect::Announce(announcement) => self.open(process, Request::Announcement(announcement)),
                ClientEffect::Probe(probe) => self.open(process, Request::Probe(probe)),
                ClientEffect::Send(call, attempt) => self.open(process, Request::Job(call, attempt)),
                ClientEffect::Cancel(_, id) => drop(self.close(id)),
                ClientEffect::Finish(call, outcome) => finished.push((call, outcome)),
                ClientEffect::ReportWait(..) => {}
            }
        }
        let budget = self.cores[process].budget();
        self.out_of_budget_at = self.out_of_budget_at.max((!budget.allows_hedge()).then_some(self.now));
        self.out_of_trials_at = self.out_of_trials_at.max((!budget.allows_trial()).then_some(self.now));
        finished.into_iter().for_each(|(call, outcome)| self.finish(process, call, *outcome));
    }

    fn open(&mut self, process: usize, request: Request) {
        let (id, url, bytes, timeout) = match &request {
            Request::Announcement(Announcement { id, url, timeout, .. }) => (*id, url, 0, Some(*timeout)),
            Request::Probe(Probe { url, timeout, .. }) => (self.cores[process].next_id(), url, 0, Some(*timeout)),
            Request::Job(call, Attempt { id, url, .. }) => {
                let (job, client) = self.calls[call];
                self.uploads[process] += 1;
                self.jobs[job].uploads.extend(client.map(|_| (url.parse().unwrap(), self.now)));
                (*id, url, self.jobs[job].bytes, None)
            }
        };
        let node = url.parse().unwrap();
        self.timeouts.extend(timeout.map(|timeout| (self.now + timeout, id)));
        self.network.send(self.now, id, node, UP, bytes);
        let (received, ticket, head, response, is_half_open) = Default::default();
        self.exchanges.insert(id, Exchange { process, node, request, received, ticket, head, response, is_half_open });
    }

    /// The node cancels the job only if it sees the connection close.
    fn close(&mut self, id: ExchangeId) -> Option<Exchange> {
        let exchange = self.exchanges.remove(&id)?;
        self.network.close(id);
        if let Some(ticket) =
            exchange.ticket.filter(|_| !exchange.is_half_open && self.network.reach(exchange.node) == Reach::Open)
        {
            self.nodes[exchange.node].cancel(self.now, ticket);
        }
        Some(exchange)
    }

    fn fail(&mut self, id: ExchangeId, error: NodeRequestError) {
        let Some(Exchange { process, request, .. }) = self.close(id) else { return };
        let input = match request {
            Request::Announcement(_) => ClientInput::Announced(id, Err(error)),
            Request::Probe(probe) => ClientInput::Probed(probe.url, Err(error)),
            Request::Job(call, _) => ClientInput::Ended(call, id, Err(error)),
        };
        self.step(process, input);
    }

    fn deliver(&mut self, id: ExchangeId, direction: usize, delivery: Delivery, hosts: &mut dyn Hosts) {
        let Some(&Exchange { process, head, .. }) = self.exchanges.get(&id) else { return };
        let input = match delivery {
            Delivery::Refused => return self.fail(id, NodeRequestError::Connection("refused".into())),
            _ if direction == UP => return self.serve(id, delivery, hosts),
            Delivery::Head => head.map(|head| ClientInput::Progress(id, Progress::Response(head))),
            Delivery::Body(bytes) => Some(ClientInput::Progress(id, Progress::Received(bytes))),
            Delivery::End => self.close(id).unwrap().response,
        };
        input.into_iter().for_each(|input| self.step(process, input));
    }

    fn finish(&mut self, process: usize, call: CallId, outcome: CallOutcome) {
        while let Some((&id, _)) =
            self.exchanges.iter().find(|(_, open)| matches!(open.request, Request::Job(of, _) if of == call))
        {
            self.close(id);
        }
        let Some((job, Some(client))) = self.calls.remove(&call) else { return };
        let record = &mut self.jobs[job];
        (record.ended_at, record.link_wait) = (Some(self.now), outcome.link_wait);
        record.node = outcome.result.ok().map(|url| url.parse().unwrap());
        record.is_by_coordinator =
            outcome.attempts.last().is_some_and(|last| last.placed_by == JobPlacementSource::Coordinator);
        let pause = Duration::from_secs_f64(self.workload.pause * self.rng.random_range(0.0..2.0));
        // A job can fail without taking any time.
        let min_pause = Duration::from_millis(if record.node.is_some() { 0 } else { 10 });
        self.arrivals.insert((self.now + pause.max(min_pause), client));
        if outcome.trial.is_some() {
            self.call(process, job, None, outcome.trial);
        }
    }
}
