//! Measures how busy the workers, the links and this computer's processors were under full load, and how many requests
//! waited for them. By Little's law, that number is the total time of waiting divided by the length of the period.

use std::collections::BTreeMap;

use image_cloud_base::id::NodeId;

use super::report::LoadTestReport;
use super::utilization::{NodeUtilization, ProcessorShares, QuotaUse, Utilization};
use crate::cluster::usage::BusyTime;
use crate::load::request_record::{LoadRequestOutcome, LoadRequestRecord};
use crate::record::manifest::RunManifest;
use crate::record::settings::value_for_node;

/// A shorter measurement is unknown, because it has too few readings.
const MIN_MEASURED_MS: f64 = 450.0;

/// Transfers whose sizes differ by less than this factor are compared directly.
const SIZE_STEP: f64 = 1.1;

/// The transfers of one size on one link.
#[derive(Default)]
struct Transfers {
    fastest_s: f64,
    per_s: f64,
    /// The number and the total time of those that started in the last third of the period.
    late: (f64, f64),
}

pub(super) struct UtilizationMeter<'a> {
    manifest: &'a RunManifest,
    sums: Utilization,
    nodes: BTreeMap<NodeId, NodeUtilization>,
    /// By node and client machine, and then by the logarithm of the bytes in both directions.
    transfers: BTreeMap<(NodeId, usize), BTreeMap<i32, Transfers>>,
    /// The mean number of requests that waited for the link until their deadline.
    unsent: f64,
}

impl<'a> UtilizationMeter<'a> {
    pub fn new(manifest: &'a RunManifest, (from_s, until_s): (f64, f64)) -> Self {
        let sums = Utilization { from_s, until_s, ..Utilization::default() };
        UtilizationMeter { manifest, sums, nodes: BTreeMap::new(), transfers: BTreeMap::new(), unsent: 0.0 }
    }

    pub fn add(&mut self, record: &LoadRequestRecord) {
        let (Utilization { from_s, until_s, .. }, finished_s) = (&self.sums, record.finished.as_secs_f64());
        let (length_s, is_inside) = ((until_s - from_s).max(1e-6), *from_s < finished_s && finished_s <= *until_s);
        let in_flight = (finished_s.min(*until_s) - record.sent.as_secs_f64().max(*from_s)).max(0.0) / length_s;
        let is_late = (until_s - length_s / 3.0..=*until_s).contains(&record.sent.as_secs_f64());
        self.sums.in_flight += in_flight;
        let LoadRequestOutcome::Answered { node, bytes_out, .. } = record.outcome else {
            let longest = record.attempts.iter().filter_map(|attempt| Some((attempt.took, attempt.node?))).max();
            if let Some((_, node)) = longest.filter(|_| !record.is_warm_up) {
                self.nodes.entry(node).or_default().failed_requests += 1;
            }
            let is_unsent = record.attempts.is_empty() && record.failure() == Some("timeout");
            *(if is_unsent { &mut self.unsent } else { &mut self.sums.retrying }) += in_flight;
            return;
        };
        let sums = self.nodes.entry(node).or_default();
        if is_inside {
            sums.upload_bytes_per_s += record.bytes_in as f64 / length_s;
            sums.download_bytes_per_s += bytes_out as f64 / length_s;
        }
        let Some(times) = record.times else { return };
        let [placement, transfer, queue, work] =
            [times.placement, times.transfer, times.queue, times.work].map(|time| time.as_secs_f64());
        let per_s = in_flight / (placement + transfer + queue + work).max(1e-6);
        sums.queued += per_s * queue;
        sums.transferring += per_s * transfer;
        self.sums.retrying += if record.attempts.len() > 1 { per_s * placement } else { 0.0 };
        let clients_left = |left: &mut u32, clients| left.checked_sub(clients).map(|rest| *left = rest);
        let machine = self.manifest.merged_from.iter().map(|run| run.clients).scan(record.client, clients_left).count();
        let size = ((record.bytes_in + bytes_out + 1) as f64).log(SIZE_STEP) as i32;
        let link = self.transfers.entry((node, machine)).or_default();
        let transfers = link.entry(size).or_insert(Transfers { fastest_s: transfer, ..Transfers::default() });
        (transfers.fastest_s, transfers.per_s) = (transfers.fastest_s.min(transfer), transfers.per_s + per_s);
        if is_late {
            transfers.late = (transfers.late.0 + 1.0, transfers.late.1 + transfer);
        }
    }

    pub fn finish(self, report: &LoadTestReport) -> Utilization {
        let nodes = report.nodes.iter().map(|row| self.node(report, row.node)).collect();
        let quota = self.manifest.processors.quota_cores.zip(self.mean(&self.manifest.processors.throttled, &[]));
        let cpu_quota = quota.map(|(cores, throttled)| QuotaUse { cores, throttled: throttled.min(1.0) });
        Utilization { nodes, cpu_quota, processors: self.processors(), ..self.sums }
    }

    fn node(&self, report: &LoadTestReport, node: NodeId) -> NodeUtilization {
        let RunManifest { conditions, cluster, processors, .. } = self.manifest;
        let (sums, index) = (self.nodes.get(&node).cloned().unwrap_or_default(), usize::from(node.0).wrapping_sub(1));
        let (from_s, until_s) = (self.sums.from_s, self.sums.until_s);
        let failures = report.failures.iter().filter(|failure| failure.node == node && !failure.is_partition());
        let outages: Vec<_> = failures
            .map(|failure| (failure.from_s.max(from_s), failure.active_again_s.unwrap_or(until_s).min(until_s)))
            .collect();
        let down_s: f64 = outages.iter().map(|(from, until)| (until - from).max(0.0)).sum();
        let up_s = until_s - from_s - down_s;
        let capacity = conditions.nodes.iter().find(|capacity| capacity.node == node);
        let busy = cluster.usage.workers.get(&node).and_then(|time| self.mean(time, &outages));

        // On an idle link, a transfer takes no longer than a larger one, or than a smaller one in proportion.
        let (mut per_s, mut unhindered, mut late) = (0.0, 0.0, (0.0, 0.0));
        for (_, link) in self.transfers.range((node, 0)..=(node, usize::MAX)) {
            for (size, transfers) in link {
                let bounds = link.iter().map(|(other, known)| known.fastest_s * SIZE_STEP.powi(size - other).max(1.0));
                let idle_s = bounds.fold(f64::INFINITY, f64::min);
                unhindered += transfers.per_s * idle_s;
                late = (late.0 + transfers.late.0 * idle_s, late.1 + transfers.late.1);
                per_s += transfers.per_s;
            }
        }
        // Handshakes and slow start delay the first transfers on any link, so a wait counts only as far as it lasts.
        let waiting = sums.transferring - unhindered.max(sums.transferring * late.0 / late.1.max(1e-9));
        let simulated_ms =
            [capacity.and_then(|capacity| capacity.delay_ms), value_for_node(&conditions.latency_ms, index)];
        let rate = sums.upload_bytes_per_s.max(sums.download_bytes_per_s) * (until_s - from_s) / up_s.max(1e-6);
        let unsent = self.unsent / report.nodes.len() as f64;
        // A clock's error is half the fastest round trip.
        let round_trip_s =
            cluster.clocks.iter().find(|clock| clock.node == node).map_or(0.0, |clock| clock.error_ms as f64 / 500.0);
        // The other machines of a merged run reach this computer's node over the network.
        let is_one_machine = report.merged_from.is_empty() || processors.local_nodes.len() == report.nodes.len();
        NodeUtilization {
            node,
            sending: (unhindered - per_s * round_trip_s).max(0.0) + unsent,
            is_local: report.run.attached.is_empty() || (is_one_machine && processors.local_nodes.contains(&node)),
            was_down: down_s > 0.0 && up_s * 1000.0 < 2.0 * MIN_MEASURED_MS,
            workers_busy: busy.zip(capacity).map(|(busy, capacity)| (busy / f64::from(capacity.workers)).min(1.0)),
            simulated: simulated_ms.iter().map(|ms| per_s * ms.unwrap_or(0) as f64 / 1000.0).sum(),
            link_busy: value_for_node(&conditions.bandwidth_mbit, index).map(|mbit| (rate / mbit / 125_000.0).min(1.0)),
            transferring: sums.transferring + unsent,
            waiting_for_link: waiting.max(0.0) + unsent,
            ..sums
        }
    }

    fn processors(&self) -> Option<ProcessorShares> {
        let RunManifest { host, cluster, processors, .. } = self.manifest;
        let share = |time: &BusyTime| Some((self.mean(time, &[])? / host.cores.max(1) as f64).min(1.0));
        let load_generator = share(&processors.generator)?;
        let nodes = processors.local_nodes.iter().filter_map(|node| share(cluster.usage.processors.get(node)?));
        let nodes = nodes.fold(0.0, |sum, share| sum + share).min(1.0 - load_generator);
        let other_programs = (1.0 - share(&processors.idle)? - nodes - load_generator).max(0.0);
        Some(ProcessorShares { nodes, load_generator, other_programs })
    }

    /// Returns the mean number of busy workers or cores, except during `outages`.
    fn mean(&self, time: &BusyTime, outages: &[(f64, f64)]) -> Option<f64> {
        let at_ms = |at_s: f64| self.manifest.run.started_unix_ms as f64 + at_s * 1000.0;
        let during = |&(from_s, until_s): &(f64, f64)| time.during(at_ms(from_s), at_ms(until_s));
        let whole = during(&(self.sums.from_s, self.sums.until_s));
        let (busy, covered) = outages.iter().map(during).fold(whole, |rest, part| (rest.0 - part.0, rest.1 - part.1));
        (covered >= MIN_MEASURED_MS).then(|| busy.max(0.0) / covered)
    }
}
