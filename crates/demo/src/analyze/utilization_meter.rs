//! Measures how busy the workers, the links and this computer's processors were under full load, and how many requests
//! waited for them. By Little's law, that number is the total time of waiting divided by the length of the period.
//!
//! Waiting for a link cannot be observed directly. The fastest transfer of each size shows what an idle link needs, and
//! any time beyond that counts as waiting. Handshakes and TCP slow start delay the first transfers on any link, so the
//! steady transfers, which start in the last third of the period, are also summed separately.
//!
//! A merged run combines the runs of several client machines. Each machine has its own link to each node.

use std::collections::BTreeMap;

use image_cloud_base::id::NodeId;

use super::report::LoadTestReport;
use super::utilization::{NodeUtilization, ProcessorShares, QuotaUse, Utilization};
use crate::cluster::node_stats::NodeConditions;
use crate::cluster::usage::BusyTime;
use crate::load::request_record::{LoadRequestOutcome, LoadRequestRecord};
use crate::record::manifest::RunManifest;
use crate::record::settings::value_for_node;

/// A shorter measurement has too few readings, so its result counts as unknown.
const MIN_MEASURED_MS: f64 = 450.0;

/// A node that failed and was up for less than this counts as down for the whole period.
const MIN_UPTIME_MS: f64 = 2.0 * MIN_MEASURED_MS;

const NO_OUTAGES: &[(f64, f64)] = &[];

/// Transfers are grouped into size classes, each this factor larger than the previous one.
const SIZE_STEP: f64 = 1.1;

/// Lower bounds for times that are used as divisors, in seconds.
const MICROSECOND: f64 = 1e-6;
const NANOSECOND: f64 = 1e-9;

const BYTES_PER_MBIT: f64 = 125_000.0;

pub(super) struct UtilizationMeter<'a> {
    manifest: &'a RunManifest,
    /// The measured period, and the sums that do not belong to a node.
    sums: Utilization,
    nodes: BTreeMap<NodeId, NodeUtilization>,
    /// Each node's links, by the index of the client machine at the other end.
    links: BTreeMap<NodeId, BTreeMap<usize, Link>>,
    /// The mean number of requests that waited for the link until their deadline.
    unsent: f64,
}

/// The transfers between one client machine and one node, by size class.
type Link = BTreeMap<i32, SizeClassStats>;

/// The transfers of one size class on one link.
#[derive(Default)]
struct SizeClassStats {
    fastest_s: f64,
    /// Transfers per second.
    rate: f64,
    /// The number of steady transfers: those that started in the last third of the period.
    steady_count: f64,
    /// The total time of the steady transfers.
    steady_s: f64,
}

/// The transfers on all links of one node, compared with what idle links would need.
#[derive(Default)]
struct TransferTotals {
    /// Transfers per second.
    rate: f64,
    /// The mean number of requests that would be in transfer on idle links.
    transferring_if_idle: f64,
    /// The total time of the steady transfers.
    steady_s: f64,
    /// The time that the steady transfers would take on idle links.
    steady_s_if_idle: f64,
}

impl TransferTotals {
    /// Estimates how many of the `transferring` requests were waiting for a link.
    fn waiting_requests(&self, transferring: f64) -> f64 {
        // The requests that were not waiting are estimated twice. Using the larger estimate keeps a slow start from
        // counting as a full link.
        let from_all_transfers = self.transferring_if_idle;
        let from_steady_transfers = transferring * self.steady_s_if_idle / self.steady_s.max(NANOSECOND);
        let not_waiting = from_all_transfers.max(from_steady_transfers);
        transferring - not_waiting
    }
}

impl<'a> UtilizationMeter<'a> {
    pub fn new(manifest: &'a RunManifest, (from_s, until_s): (f64, f64)) -> Self {
        let sums = Utilization { from_s, until_s, ..Utilization::default() };
        UtilizationMeter { manifest, sums, nodes: BTreeMap::new(), links: BTreeMap::new(), unsent: 0.0 }
    }

    pub fn add(&mut self, record: &LoadRequestRecord) {
        let start_s = record.sent.as_secs_f64().max(self.sums.from_s);
        let end_s = record.finished.as_secs_f64().min(self.sums.until_s);
        // The fraction of the period that the request covers is what it adds to the mean number in flight.
        let in_flight = (end_s - start_s).max(0.0) / self.length_s();
        self.sums.in_flight += in_flight;
        match record.outcome {
            LoadRequestOutcome::Answered { node, bytes_out, .. } => {
                self.add_success(record, node, bytes_out, in_flight);
            }
            _ => self.add_failure(record, in_flight),
        }
    }

    pub fn finish(self, report: &LoadTestReport) -> Utilization {
        let nodes = report.nodes.iter().map(|row| self.node_utilization(report, row.node)).collect();
        Utilization { nodes, cpu_quota: self.cpu_quota(), processors: self.processors(), ..self.sums }
    }

    fn length_s(&self) -> f64 {
        (self.sums.until_s - self.sums.from_s).max(MICROSECOND)
    }

    fn add_failure(&mut self, record: &LoadRequestRecord, in_flight: f64) {
        // The failure counts against the node of the longest attempt. A tie goes to the highest node ID.
        let longest_attempt = record.attempts.iter().filter_map(|attempt| Some((attempt.took, attempt.node?))).max();
        if !record.is_warm_up
            && let Some((_, node)) = longest_attempt
        {
            self.nodes.entry(node).or_default().failed_requests += 1;
        }
        let is_unsent = record.attempts.is_empty() && record.failure() == Some("timeout");
        if is_unsent {
            self.unsent += in_flight;
        } else {
            self.sums.retrying += in_flight;
        }
    }

    fn add_success(&mut self, record: &LoadRequestRecord, node: NodeId, bytes_out: u64, in_flight: f64) {
        let Utilization { from_s, until_s, .. } = self.sums;
        let length_s = self.length_s();
        let finished_s = record.finished.as_secs_f64();
        let node_sums = self.nodes.entry(node).or_default();
        if from_s < finished_s && finished_s <= until_s {
            node_sums.upload_bytes_per_s += record.bytes_in as f64 / length_s;
            node_sums.download_bytes_per_s += bytes_out as f64 / length_s;
        }

        // Divide `in_flight` among the job's stages, in proportion to their times. By Little's law, `rate` is what this
        // request adds to the requests per second, and `rate` × a stage's time is what it adds to the requests in that
        // stage.
        let Some(times) = record.times else { return };
        let placement_s = times.placement.as_secs_f64();
        let transfer_s = times.transfer.as_secs_f64();
        let queue_s = times.queue.as_secs_f64();
        let total_s = placement_s + transfer_s + queue_s + times.work.as_secs_f64();
        let rate = in_flight / total_s.max(MICROSECOND);
        node_sums.queued += rate * queue_s;
        node_sums.transferring += rate * transfer_s;
        // The placement time includes any earlier attempts.
        if record.attempts.len() > 1 {
            self.sums.retrying += rate * placement_s;
        }

        let machine = self.machine_of(record.client);
        let link = self.links.entry(node).or_default().entry(machine).or_default();
        // Adding one byte avoids the logarithm of zero.
        let size_class = ((record.bytes_in + bytes_out + 1) as f64).log(SIZE_STEP) as i32;
        let transfers =
            link.entry(size_class).or_insert(SizeClassStats { fastest_s: transfer_s, ..SizeClassStats::default() });
        transfers.fastest_s = transfers.fastest_s.min(transfer_s);
        transfers.rate += rate;
        let last_third = (until_s - length_s / 3.0)..=until_s;
        if last_third.contains(&record.sent.as_secs_f64()) {
            transfers.steady_count += 1.0;
            transfers.steady_s += transfer_s;
        }
    }

    /// Returns the index of a client's machine. A merged run numbers the clients of one machine after another.
    fn machine_of(&self, mut client: u32) -> usize {
        let mut machine = 0;
        for run in &self.manifest.merged_from {
            if client < run.clients {
                break;
            }
            client -= run.clients;
            machine += 1;
        }
        machine
    }

    fn node_utilization(&self, report: &LoadTestReport, node: NodeId) -> NodeUtilization {
        let node_sums = self.nodes.get(&node).cloned().unwrap_or_default();
        let outages = self.outages(report, node);
        let down_s: f64 = outages.iter().map(|(from_s, until_s)| (until_s - from_s).max(0.0)).sum();
        let up_s = self.sums.until_s - self.sums.from_s - down_s;
        let was_barely_up = up_s * 1000.0 < MIN_UPTIME_MS;

        let transfers = self.transfer_totals(node);
        let waiting = transfers.waiting_requests(node_sums.transferring);
        // Each transfer includes a round trip, in which it does not occupy the link.
        let sending = transfers.transferring_if_idle - transfers.rate * self.round_trip_s(node);

        // An unsent request has no node, so each node gets an equal part.
        let unsent = self.unsent / report.nodes.len() as f64;
        NodeUtilization {
            node,
            sending: sending.max(0.0) + unsent,
            is_local: self.is_local(report, node),
            was_down: down_s > 0.0 && was_barely_up,
            workers_busy: self.workers_busy(node, &outages),
            simulated: self.simulated_requests(node, transfers.rate),
            link_busy: self.link_busy(node, &node_sums, up_s),
            transferring: node_sums.transferring + unsent,
            waiting_for_link: waiting.max(0.0) + unsent,
            ..node_sums
        }
    }

    /// Returns the start and end of each failure in which the node could not run jobs, clipped to the period. A node
    /// that is partitioned from its peers still runs jobs.
    fn outages(&self, report: &LoadTestReport, node: NodeId) -> Vec<(f64, f64)> {
        let Utilization { from_s, until_s, .. } = self.sums;
        let mut outages = Vec::new();
        for failure in report.failures.iter().filter(|failure| failure.node == node && !failure.is_partition()) {
            let end_s = failure.active_again_s.unwrap_or(until_s);
            outages.push((failure.from_s.max(from_s), end_s.min(until_s)));
        }
        outages
    }

    fn transfer_totals(&self, node: NodeId) -> TransferTotals {
        let mut totals = TransferTotals::default();
        let Some(links) = self.links.get(&node) else { return totals };
        for link in links.values() {
            for (&size_class, transfers) in link {
                let idle_s = idle_transfer_s(link, size_class);
                totals.transferring_if_idle += transfers.rate * idle_s;
                totals.steady_s_if_idle += transfers.steady_count * idle_s;
                totals.steady_s += transfers.steady_s;
                totals.rate += transfers.rate;
            }
        }
        totals
    }

    /// Returns the fastest round trip to a node. Comparing two clocks leaves an error of half a round trip, so the
    /// round trip can be derived from the recorded error.
    fn round_trip_s(&self, node: NodeId) -> f64 {
        let clock = self.manifest.cluster.clocks.iter().find(|clock| clock.node == node);
        clock.map_or(0.0, |clock| 2.0 * clock.error_ms as f64 / 1000.0)
    }

    /// Whether all clients reached the node without a real network.
    fn is_local(&self, report: &LoadTestReport, node: NodeId) -> bool {
        let was_started_by_demo = report.run.attached.is_empty();
        let local_nodes = &self.manifest.processors.local_nodes;
        // In a merged run, other machines reach this computer's nodes over the network. Such a run counts as local only
        // if the whole cluster runs here.
        let is_one_machine = report.merged_from.is_empty() || local_nodes.len() == report.nodes.len();
        was_started_by_demo || (is_one_machine && local_nodes.contains(&node))
    }

    fn node_conditions(&self, node: NodeId) -> Option<&NodeConditions> {
        self.manifest.conditions.nodes.iter().find(|conditions| conditions.node == node)
    }

    fn workers_busy(&self, node: NodeId, outages: &[(f64, f64)]) -> Option<f64> {
        let busy_time = self.manifest.cluster.usage.workers.get(&node)?;
        let busy_workers = self.mean_busy(busy_time, outages)?;
        let workers = self.node_conditions(node)?.workers;
        Some((busy_workers / f64::from(workers)).min(1.0))
    }

    /// Returns the mean number of requests in a simulated delay or an emulated round trip, at `rate` requests per second.
    fn simulated_requests(&self, node: NodeId, rate: f64) -> f64 {
        let delay_ms = self.node_conditions(node).and_then(|conditions| conditions.delay_ms).unwrap_or(0);
        let latency_ms = value_for_node(&self.manifest.conditions.latency_ms, node_index(node)).unwrap_or(0);
        rate * delay_ms as f64 / 1000.0 + rate * latency_ms as f64 / 1000.0
    }

    /// Returns the share of an emulated bandwidth that the busier direction used while the node was up.
    fn link_busy(&self, node: NodeId, node_sums: &NodeUtilization, up_s: f64) -> Option<f64> {
        let bandwidth_mbit = value_for_node(&self.manifest.conditions.bandwidth_mbit, node_index(node))?;
        let period_s = self.sums.until_s - self.sums.from_s;
        let bytes = node_sums.upload_bytes_per_s.max(node_sums.download_bytes_per_s) * period_s;
        let bytes_per_s = bytes / up_s.max(MICROSECOND);
        Some((bytes_per_s / bandwidth_mbit / BYTES_PER_MBIT).min(1.0))
    }

    fn cpu_quota(&self) -> Option<QuotaUse> {
        let cores = self.manifest.processors.quota_cores?;
        let throttled = self.mean_busy(&self.manifest.processors.throttled, NO_OUTAGES)?;
        Some(QuotaUse { cores, throttled: throttled.min(1.0) })
    }

    fn processors(&self) -> Option<ProcessorShares> {
        let RunManifest { cluster, processors, .. } = self.manifest;
        let load_generator = self.share_of_cores(&processors.generator)?;
        let mut nodes = 0.0_f64;
        for time in processors.local_nodes.iter().filter_map(|node| cluster.usage.processors.get(node)) {
            nodes += self.share_of_cores(time).unwrap_or(0.0);
        }
        // The shares are measured separately, so their sum could otherwise exceed 1.
        nodes = nodes.min(1.0 - load_generator);
        let idle = self.share_of_cores(&processors.idle)?;
        let other_programs = (1.0 - idle - nodes - load_generator).max(0.0);
        Some(ProcessorShares { nodes, load_generator, other_programs })
    }

    fn share_of_cores(&self, time: &BusyTime) -> Option<f64> {
        let busy_cores = self.mean_busy(time, NO_OUTAGES)?;
        let cores = self.manifest.host.cores.max(1) as f64;
        Some((busy_cores / cores).min(1.0))
    }

    /// Returns the counted time per unit of elapsed time, leaving out `outages`. For the busy time of workers or cores,
    /// that is the mean number that were busy.
    fn mean_busy(&self, time: &BusyTime, outages: &[(f64, f64)]) -> Option<f64> {
        let at_ms = |at_s: f64| self.manifest.run.started_unix_ms as f64 + at_s * 1000.0;
        let (mut busy_ms, mut measured_ms) = time.during(at_ms(self.sums.from_s), at_ms(self.sums.until_s));
        for &(from_s, until_s) in outages {
            let (outage_busy_ms, outage_measured_ms) = time.during(at_ms(from_s), at_ms(until_s));
            busy_ms -= outage_busy_ms;
            measured_ms -= outage_measured_ms;
        }
        if measured_ms >= MIN_MEASURED_MS { Some(busy_ms.max(0.0) / measured_ms) } else { None }
    }
}

/// Estimates the time of a transfer on an idle link. Every observed transfer gives an upper bound: a larger one gives
/// its own time, and a smaller one gives its time multiplied by the ratio of the sizes.
fn idle_transfer_s(link: &Link, size_class: i32) -> f64 {
    let mut idle_s = f64::INFINITY;
    for (other_class, transfers) in link {
        let size_ratio = SIZE_STEP.powi(size_class - other_class);
        idle_s = idle_s.min(transfers.fastest_s * size_ratio.max(1.0));
    }
    idle_s
}

/// Returns a node's position in a list of per-node settings. Node IDs start at 1.
fn node_index(node: NodeId) -> usize {
    usize::from(node.0).wrapping_sub(1)
}
