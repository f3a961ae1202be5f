//! Measures how busy the workers, the links and this computer's processors were under full load, and how many requests
//! waited for them.
//!
//! A number of requests is a mean over the measured period. For example, a request that waits for 2 s of a 10 s period
//! adds 0.2 to the mean number of waiting requests. Little's law relates such a mean to the throughput:
//!
//! `mean requests in a stage = requests per second × seconds that each spends in the stage`
//!
//! Waiting for a link cannot be observed directly. The fastest transfer of each size shows what an idle link needs, and
//! any time beyond that counts as waiting. Handshakes and TCP slow start delay the first transfers on any link, so the
//! *late* transfers, which start in the last third of the period, are also summed separately.
//!
//! A merged run combines the runs of several client machines. Each machine has its own link to each node.

use std::collections::BTreeMap;

use image_cloud_protocol::id::NodeId;

use super::report::RunReport;
use super::utilization::{NodeUtilization, ProcessorShares, QuotaUse, Utilization};
use crate::cluster::node_stats::NodeConditions;
use crate::cluster::usage::BusyTime;
use crate::load::request_record::{LoadRequestOutcome, LoadRequestRecord};
use crate::record::manifest::RunManifest;
use crate::record::settings::value_for_node;

/// A shorter measurement has too few readings, so its result counts as unknown.
const MIN_MEASURED_MS: f64 = 450.0;

/// A node that failed and was up for less than both of these counts as down for the whole period.
const MIN_UPTIME_MS: f64 = 2.0 * MIN_MEASURED_MS;
/// In a run of a second or two, the time above can be most of the period. A quarter is clearly less than that.
const MIN_UPTIME_SHARE: f64 = 0.25;

const NO_OUTAGES: &[Outage] = &[];

/// Transfers are grouped into size classes, each this factor larger than the previous one.
const SIZE_STEP: f64 = 1.1;

/// Lower bounds for times that are used as divisors, in seconds.
const MICROSECOND: f64 = 1e-6;
const NANOSECOND: f64 = 1e-9;

const BYTES_PER_MBIT: f64 = 125_000.0;

pub(super) struct UtilizationMeter<'a> {
    manifest: &'a RunManifest,
    period_start_s: f64,
    period_end_s: f64,
    /// The mean number of requests that were sent and had no result yet.
    mean_in_flight: f64,
    /// The mean number of requests in attempts that did not succeed.
    mean_retrying: f64,
    /// The mean number of requests that waited for a link until their deadline, and so made no attempt.
    mean_unsent: f64,
    nodes: BTreeMap<NodeId, NodeUtilization>,
    /// Each node's links, by the index of the client machine at the other end.
    links: BTreeMap<NodeId, BTreeMap<usize, Link>>,
}

/// A part of the period in which a node could not run jobs.
struct Outage {
    from_s: f64,
    until_s: f64,
}

/// The transfers between one client machine and one node, by size class.
type Link = BTreeMap<i32, SizeClassStats>;

/// The transfers of one size class on one link.
#[derive(Default)]
struct SizeClassStats {
    fastest_s: f64,
    transfers_per_s: f64,
    /// The number of late transfers: those that started in the last third of the period.
    late_count: f64,
    /// The total time of the late transfers.
    late_total_s: f64,
}

/// The transfers on all links of one node, compared with what idle links would need.
#[derive(Default)]
struct TransferTotals {
    transfers_per_s: f64,
    /// The mean number of requests that would be in transfer on idle links.
    mean_transferring_if_idle: f64,
    /// The total time of the late transfers.
    late_total_s: f64,
    /// The time that the late transfers would take on idle links.
    late_total_s_if_idle: f64,
}

impl TransferTotals {
    /// Estimates the part of `mean_transferring` that was waiting for a link: whatever idle links would not need.
    fn mean_waiting(&self, mean_transferring: f64) -> f64 {
        // There are two estimates of what idle links need. The first makes the delay of slow start look like waiting.
        let estimate_from_all_transfers = self.mean_transferring_if_idle;
        // The late transfers are past slow start. If they took 10 s and idle links would need 8 s, then 80% of
        // `mean_transferring` is needed.
        let estimate_from_late_transfers =
            mean_transferring * self.late_total_s_if_idle / self.late_total_s.max(NANOSECOND);
        // Subtract the larger estimate, so that waiting counts only if both show it.
        mean_transferring - estimate_from_all_transfers.max(estimate_from_late_transfers)
    }
}

impl<'a> UtilizationMeter<'a> {
    pub fn new(manifest: &'a RunManifest, (period_start_s, period_end_s): (f64, f64)) -> Self {
        UtilizationMeter {
            manifest,
            period_start_s,
            period_end_s,
            mean_in_flight: 0.0,
            mean_retrying: 0.0,
            mean_unsent: 0.0,
            nodes: BTreeMap::new(),
            links: BTreeMap::new(),
        }
    }

    pub fn add(&mut self, record: &LoadRequestRecord) {
        let start_s = record.sent.as_secs_f64().max(self.period_start_s);
        let end_s = record.finished.as_secs_f64().min(self.period_end_s);
        // The fraction of the period that the request covers is what it adds to the mean number in flight.
        let period_fraction = (end_s - start_s).max(0.0) / self.period_s();
        self.mean_in_flight += period_fraction;
        match record.outcome {
            LoadRequestOutcome::Responded { node, bytes_out: download_bytes, .. } => {
                self.add_success(record, node, download_bytes, period_fraction);
            }
            _ => self.add_failure(record, period_fraction),
        }
    }

    pub fn finish(self, report: &RunReport) -> Utilization {
        let nodes = report.nodes.iter().map(|row| self.node_utilization(report, row.node)).collect();
        Utilization {
            from_s: self.period_start_s,
            until_s: self.period_end_s,
            in_flight: self.mean_in_flight,
            retrying: self.mean_retrying,
            nodes,
            cpu_quota: self.cpu_quota(),
            processors: self.processors(),
        }
    }

    fn period_s(&self) -> f64 {
        (self.period_end_s - self.period_start_s).max(MICROSECOND)
    }

    fn add_failure(&mut self, record: &LoadRequestRecord, period_fraction: f64) {
        // The failure counts against the node of the longest attempt. A tie goes to the highest node ID.
        let longest_attempt = record.attempts.iter().filter_map(|attempt| Some((attempt.took, attempt.node?))).max();
        if !record.is_warm_up
            && let Some((_, node)) = longest_attempt
        {
            self.nodes.entry(node).or_default().failed_requests += 1;
        }
        let is_unsent = record.attempts.is_empty() && record.failure() == Some("timeout");
        if is_unsent {
            self.mean_unsent += period_fraction;
        } else {
            self.mean_retrying += period_fraction;
        }
    }

    fn add_success(&mut self, record: &LoadRequestRecord, node: NodeId, download_bytes: u64, period_fraction: f64) {
        let period_s = self.period_s();
        let upload_bytes = record.bytes_in;
        let finished_s = record.finished.as_secs_f64();
        let node_sums = self.nodes.entry(node).or_default();
        if self.period_start_s < finished_s && finished_s <= self.period_end_s {
            node_sums.upload_bytes_per_s += upload_bytes as f64 / period_s;
            node_sums.download_bytes_per_s += download_bytes as f64 / period_s;
        }

        let Some(times) = record.times else { return };
        let placement_s = times.placement.as_secs_f64();
        let transfer_s = times.transfer.as_secs_f64();
        let queue_s = times.queue.as_secs_f64();
        let total_s = placement_s + transfer_s + queue_s + times.work.as_secs_f64();

        // Little's law, solved for the throughput, gives this request's contribution to it. For example, a request of
        // 2 s covers 0.2 of a 10 s period, and contributes 0.2 / 2 s = 0.1 requests per second.
        let requests_per_s = period_fraction / total_s.max(MICROSECOND);
        // The same law then gives its contribution to each stage: 0.5 s in the queue adds 0.1 × 0.5 queued requests.
        node_sums.queued += requests_per_s * queue_s;
        node_sums.transferring += requests_per_s * transfer_s;
        // The placement time includes any earlier attempts.
        if record.attempts.len() > 1 {
            self.mean_retrying += requests_per_s * placement_s;
        }

        let machine = self.machine_of(record.client);
        let link = self.links.entry(node).or_default().entry(machine).or_default();
        // Adding one byte avoids the logarithm of zero.
        let size_class = ((upload_bytes + download_bytes + 1) as f64).log(SIZE_STEP) as i32;
        let class_stats =
            link.entry(size_class).or_insert(SizeClassStats { fastest_s: transfer_s, ..SizeClassStats::default() });
        class_stats.fastest_s = class_stats.fastest_s.min(transfer_s);
        class_stats.transfers_per_s += requests_per_s;
        let last_third = (self.period_end_s - period_s / 3.0)..=self.period_end_s;
        if last_third.contains(&record.sent.as_secs_f64()) {
            class_stats.late_count += 1.0;
            class_stats.late_total_s += transfer_s;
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

    fn node_utilization(&self, report: &RunReport, node: NodeId) -> NodeUtilization {
        let node_sums = self.nodes.get(&node).cloned().unwrap_or_default();
        let outages = self.outages(report, node);
        let down_s: f64 = outages.iter().map(|outage| (outage.until_s - outage.from_s).max(0.0)).sum();
        let up_s = self.period_end_s - self.period_start_s - down_s;
        let was_barely_up = up_s * 1000.0 < MIN_UPTIME_MS && up_s < MIN_UPTIME_SHARE * self.period_s();

        let transfers = self.transfer_totals(node);
        let mean_waiting = transfers.mean_waiting(node_sums.transferring);
        // Each transfer includes a round trip, in which it does not occupy the link.
        let mean_in_round_trip = transfers.transfers_per_s * self.round_trip_s(node);
        let mean_sending = transfers.mean_transferring_if_idle - mean_in_round_trip;

        // An unsent request has no node, so each node gets an equal part. That part goes into three fields, which are
        // never added together: the request was `waiting_for_link`, which is a part of `transferring`, and its wait
        // is taken as a sign that the link was busy `sending`.
        let mean_unsent = self.mean_unsent / report.nodes.len() as f64;
        NodeUtilization {
            node,
            sending: mean_sending.max(0.0) + mean_unsent,
            is_local: self.is_local(report, node),
            was_down: down_s > 0.0 && was_barely_up,
            workers_busy: self.workers_busy(node, &outages),
            worker_limit: self.worker_limit(node),
            simulated: self.simulated_requests(node, transfers.transfers_per_s),
            link_busy: self.link_busy(node, &node_sums, up_s),
            transferring: node_sums.transferring + mean_unsent,
            waiting_for_link: mean_waiting.max(0.0) + mean_unsent,
            ..node_sums
        }
    }

    /// Returns the start and end of each failure in which the node could not run jobs, clipped to the period. A node
    /// that is partitioned from its peers still runs jobs.
    fn outages(&self, report: &RunReport, node: NodeId) -> Vec<Outage> {
        let mut outages = Vec::new();
        for failure in report.failures.iter().filter(|failure| failure.node == node && !failure.is_partition()) {
            let end_s = failure.active_again_s.unwrap_or(self.period_end_s);
            outages.push(Outage {
                from_s: failure.from_s.max(self.period_start_s),
                until_s: end_s.min(self.period_end_s),
            });
        }
        outages
    }

    fn transfer_totals(&self, node: NodeId) -> TransferTotals {
        let mut totals = TransferTotals::default();
        let Some(links) = self.links.get(&node) else { return totals };
        for link in links.values() {
            for (&size_class, class_stats) in link {
                let transfer_s_if_idle = transfer_s_on_idle_link(link, size_class);
                totals.mean_transferring_if_idle += class_stats.transfers_per_s * transfer_s_if_idle;
                totals.late_total_s_if_idle += class_stats.late_count * transfer_s_if_idle;
                totals.late_total_s += class_stats.late_total_s;
                totals.transfers_per_s += class_stats.transfers_per_s;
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
    fn is_local(&self, report: &RunReport, node: NodeId) -> bool {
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

    fn worker_limit(&self, node: NodeId) -> Option<u32> {
        self.manifest.cluster.worker_limits.get(&node).copied()
    }

    fn workers_busy(&self, node: NodeId, outages: &[Outage]) -> Option<f64> {
        let busy_time = self.manifest.cluster.usage.workers.get(&node)?;
        let busy_workers = self.mean_busy(busy_time, outages)?;
        let workers = self.worker_limit(node).unwrap_or(self.node_conditions(node)?.workers);
        Some((busy_workers / f64::from(workers)).min(1.0))
    }

    /// Returns the mean number of requests in a simulated delay or an emulated round trip.
    fn simulated_requests(&self, node: NodeId, requests_per_s: f64) -> f64 {
        let delay_ms = self.node_conditions(node).and_then(|conditions| conditions.delay_ms).unwrap_or(0);
        let latency_ms = value_for_node(&self.manifest.conditions.latency_ms, node_index(node)).unwrap_or(0);
        requests_per_s * delay_ms as f64 / 1000.0 + requests_per_s * latency_ms as f64 / 1000.0
    }

    /// Returns the share of an emulated bandwidth that the busier direction used while the node was up.
    fn link_busy(&self, node: NodeId, node_sums: &NodeUtilization, up_s: f64) -> Option<f64> {
        let bandwidth_mbit = value_for_node(&self.manifest.conditions.bandwidth_mbit, node_index(node))?;
        let period_s = self.period_end_s - self.period_start_s;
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
    fn mean_busy(&self, time: &BusyTime, outages: &[Outage]) -> Option<f64> {
        let at_ms = |at_s: f64| self.manifest.run.started_unix_ms as f64 + at_s * 1000.0;
        let (mut busy_ms, mut measured_ms) = time.during(at_ms(self.period_start_s), at_ms(self.period_end_s));
        for outage in outages {
            let (outage_busy_ms, outage_measured_ms) = time.during(at_ms(outage.from_s), at_ms(outage.until_s));
            busy_ms -= outage_busy_ms;
            measured_ms -= outage_measured_ms;
        }
        if measured_ms >= MIN_MEASURED_MS { Some(busy_ms.max(0.0) / measured_ms) } else { None }
    }
}

/// Estimates the time of a transfer on an idle link. Every observed transfer gives an upper bound: a larger one gives
/// its own time, and a smaller one gives its time multiplied by the ratio of the sizes. For example, if 1 MB took
/// 0.1 s, then 0.5 MB needs at most 0.1 s, and 2 MB at most 0.2 s.
fn transfer_s_on_idle_link(link: &Link, size_class: i32) -> f64 {
    let mut lowest_bound_s = f64::INFINITY;
    for (other_class, class_stats) in link {
        let size_ratio = SIZE_STEP.powi(size_class - other_class);
        let upper_bound_s = class_stats.fastest_s * size_ratio.max(1.0);
        lowest_bound_s = lowest_bound_s.min(upper_bound_s);
    }
    lowest_bound_s
}

/// Returns a node's position in a list of per-node settings. Node IDs start at 1.
fn node_index(node: NodeId) -> usize {
    usize::from(node.0).wrapping_sub(1)
}

#[cfg(test)]
mod tests;
