//! A fluid model of links and workers, driven by the real tracker, calls, budget and cluster view.
//!
//! All processes share the client's link, and each node has its own. Transfers share a link fairly, and a full link
//! delays probes. Announcements are free, clients place their own jobs, and no packet is lost.

use std::cell::RefCell;
use std::collections::VecDeque;

use image_cloud_base::completion_time::JobSize;
use image_cloud_base::protocol::job::ImageJobKind;
use image_cloud_base::protocol::load::{JobWork, ServiceTime, WorkReport};
use image_cloud_base::protocol::placement::NodeReport;
use image_cloud_base::protocol::upload_progress::UploadTimeLimits;

use super::*;
use crate::api::ClientSettings;
use crate::api::cluster_view::{ClusterView, OpenJob};
use crate::api::retry::budget::RetryBudget;
use crate::api::retry::call::{CallEffect, CallEnvironment, CallInput, CallState, Hedging, Recovery, RetryRules};
use crate::api::retry::silence_detector::{ProbeOutcome, TICK_INTERVAL};

pub const NODES: usize = 3;

/// Rates are in bytes per second, and times in seconds.
#[derive(Clone, Copy, Debug)]
pub struct Scenario {
    /// Up and down.
    pub client_link: [f64; 2],
    pub node_links: [f64; 3],
    pub round_trip: f64,
    /// What a full link adds to a probe's round trip.
    pub queue_delay: f64,
    pub bytes: f64,
    /// Sizes vary by up to this fraction.
    pub size_spread: f64,
    pub response_ratio: f64,
    pub workers: usize,
    pub work: f64,
    pub clients: usize,
    pub processes: usize,
    pub deadline: f64,
    pub has_stall_timeout: bool,
    pub upload_limit: f64,
    /// Happens a quarter into the warm-up.
    pub fault: Option<Fault>,
    pub warm_up: f64,
    pub duration: f64,
    pub time_step: f64,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Fault {
    /// Until then, all links are this many times as fast.
    LinksDegrade(f64),
    FirstNodeHangs,
}

#[derive(Debug, Default)]
pub struct Outcome {
    /// Successful jobs of the mean size per second, after the warm-up.
    pub throughput: f64,
    /// The requests that were sent, and their uploads.
    pub sent: usize,
    pub uploads: usize,
    pub failed: usize,
    pub longest_upload: f64,
}

struct Process {
    tracker: TransferTracker,
    view: ClusterView,
    budget: RefCell<RetryBudget>,
}

impl CallEnvironment for Process {
    fn liveness(&self, url: &str) -> Liveness {
        self.tracker.detector.liveness(url)
    }

    fn is_congested(&self) -> bool {
        self.tracker.detector.is_congested(self.tracker.busy_at)
    }

    fn overtaken_at(&self, _: &str) -> Option<MonotonicTime> {
        None
    }

    fn try_spend_budget(&self) -> bool {
        self.budget.borrow_mut().try_spend()
    }

    fn random(&self) -> f64 {
        0.5
    }
}

struct Client {
    call: CallState,
    demand: Demand,
    wake_at: MonotonicTime,
    reservation: Option<TransferId>,
    stalled_since: MonotonicTime,
    is_sent: bool,
}

/// A job's upload, its time at the node, and its download.
struct Flow {
    client: usize,
    id: TransferId,
    job: OpenJob,
    /// 0 is up, and 1 is down.
    direction: usize,
    starts_at: MonotonicTime,
    /// TCP shares a link only roughly equally.
    weight: f64,
    total: f64,
    arrived: f64,
    /// The time in the queue of the node, once the upload is complete.
    queue: Option<Duration>,
}

pub struct Network {
    scenario: Scenario,
    now: MonotonicTime,
    rng: SmallRng,
    urls: [NodeUrl; NODES],
    processes: Vec<Process>,
    clients: Vec<Client>,
    flows: Vec<Flow>,
    /// When each worker is free, earliest first.
    workers: [VecDeque<MonotonicTime>; NODES],
    /// Responses on their way: arrival, process, node, IDs and report.
    probes: Vec<(MonotonicTime, usize, usize, Vec<TransferId>, UploadReport)>,
    outcome: Outcome,
}

fn seconds(time: f64) -> Duration {
    Duration::from_secs_f64(time)
}

impl Network {
    pub fn run(scenario: Scenario) -> Outcome {
        let urls = ["0", "1", "2"].map(NodeUrl::from);
        let process = |index: usize| Process {
            tracker: TransferTracker::new(&urls, PROBE_INTERVAL, seconds(scenario.deadline), (index as u64) << 32),
            view: ClusterView::new(NODES, index % NODES),
            budget: RefCell::default(),
        };
        let mut network = Network {
            scenario,
            now: START,
            rng: SmallRng::seed_from_u64(0),
            processes: (0..scenario.processes).map(process).collect(),
            urls,
            clients: Vec::new(),
            flows: Vec::new(),
            workers: [(); NODES].map(|()| vec![START; scenario.workers].into()),
            probes: Vec::new(),
            outcome: Outcome::default(),
        };
        network.clients = (0..scenario.clients).map(|_| network.new_request()).collect();
        let mut tick_at = START;
        while !network.has_passed(scenario.warm_up + scenario.duration) {
            if network.now >= tick_at {
                tick_at = network.now + TICK_INTERVAL;
                (0..scenario.processes).for_each(|process| network.tell(process, TICK));
            }
            network.deliver_probes();
            while let Some(client) = network.clients.iter().position(|client| client.wake_at <= network.now) {
                network.wake(client);
            }
            network.move_bytes();
        }
        network.outcome
    }

    fn has_passed(&self, time: f64) -> bool {
        self.now >= START + seconds(time)
    }

    fn is_hung(&self, node: usize) -> bool {
        node == 0 && self.scenario.fault == Some(Fault::FirstNodeHangs) && self.has_passed(self.scenario.warm_up / 4.0)
    }

    fn new_request(&mut self) -> Client {
        let Scenario { bytes, size_spread, has_stall_timeout, .. } = self.scenario;
        let (now, deadline) = (self.now, seconds(self.scenario.deadline));
        let bytes = bytes * (1.0 + size_spread * self.rng.random_range(-1.0..1.0));
        let demand = Demand::new(now, bytes as usize, (!has_stall_timeout).then_some(deadline));
        let rules = RetryRules::new(&ClientSettings::new(Vec::new(), 0), |_| Recovery::NextNode);
        let hedging = Hedging::OnSilenceOrAfter(deadline / 2);
        let rules = RetryRules { deadline, has_stall_timeout, hedging, outlasts_outages: true, ..rules };
        let (call, demand) = (CallState::new(now, rules, &self.urls, None), Demand { has_download: true, ..demand });
        Client { call, demand, wake_at: now, reservation: None, stalled_since: now, is_sent: false }
    }

    fn tell(&mut self, process: usize, input: TransferInput<'_>) {
        let effects = self.processes[process].tracker.step(self.now, input);
        self.execute(process, effects);
    }

    fn execute(&mut self, process: usize, effects: Vec<TransferEffect>) {
        for effect in effects {
            match effect {
                TransferEffect::Probe(url, ids) => self.probe(process, url.parse().unwrap(), ids),
                TransferEffect::LivenessChanged => self.clients.iter_mut().for_each(|client| client.wake_at = self.now),
                TransferEffect::Admitted(id) => {
                    self.clients.iter_mut().find(|client| client.reservation == Some(id)).unwrap().wake_at = self.now;
                }
                TransferEffect::LinkSample { node, bytes, time } => {
                    self.processes[process].view.record_progress(self.now, node, bytes, time);
                }
            }
        }
    }

    fn probe(&mut self, process: usize, node: usize, ids: Vec<TransferId>) {
        let Scenario { round_trip, queue_delay, upload_limit, .. } = self.scenario;
        // The node sees whole TLS records.
        let received = |flow: &Flow| if flow.direction == 0 { flow.arrived as u64 >> 14 << 14 } else { u64::MAX };
        let received = ids.iter().map(|id| self.flows.iter().find(|flow| flow.id == *id).map(received)).collect();
        let limits = Some(UploadTimeLimits { upload_ms: (upload_limit * 1000.0) as u64, connection_ms: 300_000 });
        let is_full = self.flows.iter().any(|flow| flow.starts_at <= self.now);
        let delay = round_trip + if is_full { queue_delay * self.rng.random_range(0.5..1.0) } else { 0.0 };
        if !self.is_hung(node) {
            self.probes.push((self.now + seconds(delay), process, node, ids, UploadReport { received, limits }));
        }
    }

    fn deliver_probes(&mut self) {
        while let Some(index) = self.probes.iter().position(|(arrives_at, ..)| *arrives_at <= self.now) {
            let (_, process, node, ids, report) = self.probes.swap_remove(index);
            let url = self.urls[node].clone();
            self.tell(process, TransferInput::Detector(DetectorInput::ProbeFinished(&url, ProbeOutcome::Response)));
            self.tell(process, TransferInput::Report(&ids, Some(&report)));
        }
    }

    /// Does what the driver does.
    fn wake(&mut self, index: usize) {
        let (client, process) = (&mut self.clients[index], index % self.scenario.processes);
        let tracker = &self.processes[process].tracker;
        let own = self.flows.iter().filter(|flow| flow.client == index).map(|flow| tracker.get(flow.id).moved_at);
        let moved_at = own.max().unwrap_or_default();
        client.stalled_since = client.stalled_since.max(client.reservation.map_or(moved_at, |_| tracker.moved_at));
        client.call.record_progress(moved_at, client.stalled_since);
        let mut admitted = client.reservation.take_if(|id| tracker.get(*id).phase == Phase::Admitted);
        let mut next_input = Some(if admitted.is_some() { CallInput::Reconsider } else { CallInput::Wake });
        while let Some(input) = next_input.take() {
            let effects = self.clients[index].call.step(self.now, input, &self.processes[process]);
            self.clients[index].wake_at = self.clients[index].call.wake_at(self.now);
            for effect in effects {
                match effect {
                    CallEffect::Select(candidates) => match admitted.take() {
                        Some(id) => next_input = Some(CallInput::Selected(Ok(self.send(index, id, &candidates)))),
                        None => {
                            let (id, effects) =
                                self.processes[process].tracker.request(self.now, self.clients[index].demand);
                            self.clients[index].reservation = Some(id);
                            self.execute(process, effects);
                        }
                    },
                    CallEffect::Watch(url) => self.tell(process, TransferInput::Detector(DetectorInput::Watch(&url))),
                    CallEffect::Fail(_) => {
                        self.outcome.failed += 1;
                        self.end_request(index);
                    }
                    CallEffect::Send(_) | CallEffect::ReportWait(_) => {}
                }
            }
        }
        admitted.into_iter().for_each(|id| self.tell(process, TransferInput::End(id)));
    }

    fn send(&mut self, client: usize, id: TransferId, candidates: &[NodeUrl]) -> NodeUrl {
        let Scenario { processes, workers, work, round_trip, .. } = self.scenario;
        let (process, size) = (client % processes, JobSize::new(ImageJobKind::Seal, self.clients[client].demand.bytes));
        let Process { view, tracker, .. } = &mut self.processes[process];
        for node in 0..NODES {
            let is_other = |flow: &&Flow| flow.job.node == node && flow.client % processes != process;
            let jobs = self.flows.iter().filter(is_other).count() as u32;
            let time = ServiceTime {
                mean_micros: (work * 1e6) as u64,
                mean_work: size.work,
                variable_percent: 0,
                is_lower_bound: false,
            };
            let others = WorkReport { jobs, work: JobWork(u64::from(jobs) * size.work.0), service_time: Some(time) };
            view.record_report(
                self.now,
                node,
                NodeReport { is_active: true, workers: workers as u32, others, ..NodeReport::default() },
            );
        }
        view.set_link_queues(&tracker.link_queues(self.now));
        let node = view.choose(self.now, size, |node| candidates.contains(&self.urls[node])).unwrap();
        let (job, starts_at) = (view.open(self.now, node, size), self.now + seconds(round_trip / 2.0));
        self.flows.push(Flow {
            client,
            id,
            job,
            direction: 0,
            starts_at,
            weight: self.rng.random_range(0.7..1.3),
            total: size.bytes as f64,
            arrived: 0.0,
            queue: None,
        });
        self.outcome.sent += usize::from(!std::mem::replace(&mut self.clients[client].is_sent, true));
        self.outcome.uploads += 1;
        self.tell(process, TransferInput::Start(id, node));
        self.urls[node].clone()
    }

    fn end_request(&mut self, client: usize) {
        let (process, next) = (client % self.scenario.processes, self.new_request());
        if let Some(id) = std::mem::replace(&mut self.clients[client], next).reservation {
            self.tell(process, TransferInput::End(id));
        }
        while let Some(index) = self.flows.iter().position(|flow| flow.client == client) {
            let flow = self.flows.remove(index);
            self.processes[process].view.close(&flow.job);
            self.tell(process, TransferInput::End(flow.id));
        }
    }

    /// Returns the max-min fair rate of a transfer of weight 1, for each node.
    fn rates(&self, direction: usize) -> [f64; NODES] {
        let Scenario { client_link, node_links, fault, warm_up, .. } = self.scenario;
        let mut counts = [0.0; NODES];
        for flow in self.flows.iter().filter(|flow| flow.direction == direction && flow.starts_at <= self.now) {
            counts[flow.job.node] += if self.is_hung(flow.job.node) { 0.0 } else { flow.weight };
        }
        let mut order = [0, 1, 2].map(|node| (node_links[node] / counts[node], node));
        order.sort_by(|a, b| a.0.total_cmp(&b.0));
        let (mut left, mut sharing, mut rates) = (client_link[direction], counts.iter().sum::<f64>(), [0.0; NODES]);
        for (limit, node) in order.into_iter().filter(|(_, node)| counts[*node] > 0.0) {
            rates[node] = limit.min(left / sharing);
            (left, sharing) = (left - rates[node] * counts[node], sharing - counts[node]);
        }
        match fault {
            Some(Fault::LinksDegrade(factor)) if !self.has_passed(warm_up / 4.0) => rates.map(|rate| rate * factor),
            _ => rates,
        }
    }

    /// Advances by one time step, or until a transfer starts or ends.
    fn move_bytes(&mut self) {
        let (rates, before, scenario) = ([self.rates(0), self.rates(1)], self.now, self.scenario);
        let next_event = |flow: &Flow| match flow.starts_at > before {
            true => flow.starts_at.since(before).as_secs_f64(),
            false => (flow.total - flow.arrived) / rates[flow.direction][flow.job.node] / flow.weight,
        };
        let step = self.flows.iter().map(next_event).fold(scenario.time_step, f64::min) + 2e-6;
        self.now = before + seconds(step);
        let (work, mut inputs, mut finished) = (seconds(scenario.work), Vec::new(), BTreeMap::new());
        for flow in self.flows.iter_mut().filter(|flow| flow.starts_at <= before) {
            let (process, id, rate) = (flow.client % scenario.processes, flow.id, rates[flow.direction][flow.job.node]);
            let records = |flow: &Flow| {
                if flow.arrived < flow.total { flow.arrived as u64 >> 14 << 14 } else { flow.total as u64 }
            };
            let earlier = records(flow);
            flow.arrived += rate * flow.weight * step;
            if flow.direction == 1 && records(flow) > earlier {
                let queue = flow.queue.unwrap();
                inputs.extend(
                    (earlier == 0)
                        .then_some((process, TransferInput::Response { id, bytes: flow.total as u64, queue, work })),
                );
                inputs.push((process, TransferInput::Received(id, records(flow) - earlier)));
                finished.extend((flow.arrived >= flow.total).then_some((flow.client, (flow.job, queue + work))));
            } else if flow.arrived >= flow.total {
                let workers = &mut self.workers[flow.job.node];
                let queue = workers.pop_front().unwrap().since(self.now);
                workers.push_back(self.now + queue + work);
                self.outcome.longest_upload =
                    self.outcome.longest_upload.max(self.now.since(flow.starts_at).as_secs_f64());
                (flow.direction, flow.arrived, flow.total) = (1, 0.0, flow.total * scenario.response_ratio);
                (flow.queue, flow.starts_at) =
                    (Some(queue), self.now + queue + work + seconds(scenario.round_trip / 2.0));
            }
        }
        inputs.into_iter().for_each(|(process, input)| self.tell(process, input));
        for (client, (job, at_node)) in finished {
            let process = &mut self.processes[client % scenario.processes];
            process.view.record_response(self.now, &job, at_node);
            process.budget.get_mut().record_success();
            if self.has_passed(scenario.warm_up) {
                self.outcome.throughput +=
                    self.clients[client].demand.bytes as f64 / scenario.bytes / scenario.duration;
            }
            self.end_request(client);
        }
    }
}
