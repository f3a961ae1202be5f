//! Names the resource that limited a run's throughput.
//!
//! The candidates are this computer's processors, the nodes' workers and the network links, in that order. The first one
//! that was measured to be saturated is the bottleneck. If none was, the verdict says whether more load would help.
//!
//! Numbers of requests, such as `in_flight`, `queued` and `waiting`, are means over time. The demo can emulate a slow
//! link to a node, and only such a link has a known bandwidth. A local node runs on this computer.

use image_cloud_base::cli::variants;
use image_cloud_client::jobs::PlacementPolicy;
use image_cloud_client::observe::describe_events::format_nodes;
use image_cloud_protocol::id::NodeId;

use super::report::{Bottleneck, RunReport};
use super::target_rate::is_rate_sustained;
use super::utilization::{NodeUtilization, Utilization};
use crate::format::format_count;
use crate::load::generator_limits::GeneratorLimitHit;

/// A resource is saturated if it was busy for this fraction of the time.
const SATURATED: f64 = 0.85;

/// A link's bandwidth may be unknown. Its saturation then shows in transfers that wait for this fraction of their time.
const SATURATED_LINK_WAIT: f64 = 0.5;

/// Slow transfers are attributed to an emulated link only if this fraction of its bandwidth was used.
const MIN_BLAMED_LINK_USE: f64 = 0.5;

/// A CPU quota is renewed in short periods. It is the limit only if it ran out in more than this fraction of them,
/// because bursts exhaust it in a few periods even under light load.
const THROTTLED: f64 = 0.5;

/// A CPU quota that ran out in more than this fraction of its periods may leave no room for more load.
const SOMETIMES_THROTTLED: f64 = 1.0 - SATURATED;

/// The verdict names a single link if at least this fraction of all waiting happened there.
const DOMINANT_LINK_SHARE: f64 = SATURATED;

/// A throughput matches the target rate if it is within 1%, which is the resolution of three printed digits.
const MIN_MATCHING_RATE_SHARE: f64 = 0.99;

/// A wait is significant if at least this fraction of the requests in flight were waiting.
const SIGNIFICANT_SHARE: f64 = 0.25;

/// Simulated delays are the limit if they hold more than this fraction of the requests that are being served.
const MOSTLY_SIMULATED: f64 = 1.0 - SIGNIFICANT_SHARE;

/// A significant wait also needs a mean of about one waiting request.
const MIN_SIGNIFICANT_REQUESTS: f64 = 0.9;

/// The verdict, and the sentences that state it.
type Verdict = (Bottleneck, String);

pub(super) fn find_bottleneck(report: &RunReport, usage: &Utilization) -> Verdict {
    let evidence = Evidence { report, usage };
    let saturation_verdict =
        evidence.processor_verdict().or_else(|| evidence.worker_verdict()).or_else(|| evidence.link_verdict());
    let rate_sustained = is_rate_sustained(report);
    if rate_sustained == Some(true) {
        let has_headroom = saturation_verdict.is_none() && evidence.reason_to_doubt_headroom().is_none();
        let advice = if has_headroom { "; a higher --rate would raise the throughput" } else { "" };
        return (Bottleneck::TargetRate, format!("Limited by the target rate{advice}."));
    }

    if let Some(verdict) = saturation_verdict {
        let matches_rate =
            report.run.rate.is_some_and(|rate| report.metrics.requests_per_sec >= MIN_MATCHING_RATE_SHARE * rate);
        let is_rate_inconclusive = rate_sustained.is_none();
        if matches_rate && is_rate_inconclusive {
            let text = "The limit is unknown: a resource was busy, but the throughput matched the rate; \
                        use a longer --duration.";
            return (Bottleneck::Unknown, text.to_owned());
        }
        return verdict;
    }

    // This check comes after saturation, because an overloaded cluster also drives the load generator to its limits.
    if report.generator_limits.iter().any(GeneratorLimitHit::limits_load) {
        return (Bottleneck::LoadGenerator, "Limited by the load generator.".to_owned());
    }
    if let Some(doubt) = evidence.reason_to_doubt_headroom() {
        return (Bottleneck::Unknown, format!("The limit is unknown: {doubt}."));
    }
    if report.run.rate.is_some() {
        return (Bottleneck::Unknown, "Nothing was saturated.".to_owned());
    }
    (Bottleneck::Clients, "Nothing was saturated; more clients would raise the throughput.".to_owned())
}

/// Whether the verdict names this computer's processors.
pub(crate) fn is_limited_by_processors(report: &RunReport) -> bool {
    let Some(concurrency) = &report.concurrency else { return false };
    if matches!(concurrency.limited_by, Bottleneck::TargetRate | Bottleneck::Unknown) {
        return false;
    }
    Evidence { report, usage: &concurrency.utilization }.processor_verdict().is_some()
}

/// The measurements of a run. Each `*_verdict` method returns a verdict only if its resource was the limit.
struct Evidence<'a> {
    report: &'a RunReport,
    usage: &'a Utilization,
}

/// The use of one resource of one node.
struct ResourceUse {
    /// The fraction of the time in which the resource was busy, if that is known.
    busy: Option<f64>,
    /// The mean number of requests that waited for the resource.
    waiting: f64,
}

impl Evidence<'_> {
    fn running_nodes(&self) -> impl Iterator<Item = &NodeUtilization> + Clone {
        self.usage.nodes.iter().filter(|node| !node.was_down)
    }

    fn sum_over_nodes(&self, value: impl Fn(&NodeUtilization) -> f64) -> f64 {
        self.usage.nodes.iter().map(value).sum()
    }

    fn is_significant(&self, waiting: f64) -> bool {
        waiting >= (SIGNIFICANT_SHARE * self.usage.in_flight).max(MIN_SIGNIFICANT_REQUESTS)
    }

    /// Returns the nodes whose resource is saturated. Returns `None` if there are none, or if they did not limit the run
    /// because jobs could go to other nodes.
    fn limiting_nodes(&self, measure: impl Fn(&NodeUtilization) -> ResourceUse) -> Option<Vec<NodeId>> {
        let mut saturated = Vec::new();
        let mut total_busy = 0.0;
        let mut waiting = 0.0;
        for node in self.running_nodes() {
            let resource = measure(node);
            let Some(busy) = resource.busy else { continue };
            total_busy += busy;
            if busy >= SATURATED {
                saturated.push(node.node);
                waiting += resource.waiting;
            }
        }
        if saturated.is_empty() {
            return None;
        }

        // Placement by load steers jobs away from saturated nodes. Those nodes are therefore the limit only if the
        // others were busy too, if placement ignored the load, or if requests waited for them anyway.
        let mean_busy = total_busy / self.running_nodes().count() as f64;
        let policy = variants::parse(&self.report.conditions.placement);
        let placement_ignores_load = !policy.is_some_and(PlacementPolicy::avoids_busy_nodes);
        let is_limit = mean_busy >= SATURATED || placement_ignores_load || self.is_significant(waiting);
        is_limit.then_some(saturated)
    }

    fn limiting_emulated_links(&self) -> Option<Vec<NodeId>> {
        self.limiting_nodes(|node| ResourceUse { busy: node.link_busy, waiting: node.waiting_for_link })
    }

    fn worker_verdict(&self) -> Option<Verdict> {
        let nodes = self.limiting_nodes(|node| ResourceUse {
            busy: node.workers_busy,
            // A node with a full queue rejects jobs, so requests that are being retried count as waiting too.
            waiting: node.queued + self.usage.retrying,
        })?;
        Some((Bottleneck::Nodes, format!("Limited by the workers of {}.", format_nodes(&nodes))))
    }

    fn link_verdict(&self) -> Option<Verdict> {
        let target = match self.congested_link_target() {
            Some(target) => target,
            None => format_nodes(&self.limiting_emulated_links()?),
        };
        Some((Bottleneck::Link, format!("Limited by the link to {target}.")))
    }

    /// Names the far end of a link whose transfer times show that it was full. The bandwidth need not be known.
    fn congested_link_target(&self) -> Option<String> {
        let mut links = self.running_nodes().filter(|node| self.can_blame_link(node));
        let waiting: f64 = links.clone().map(|node| node.waiting_for_link).sum();
        let sending: f64 = links.clone().map(|node| node.sending).sum();
        let transferring: f64 = links.clone().map(|node| node.transferring).sum();

        // Waiting alone may be caused by jitter. A link is only full if it was also sending nearly all the time.
        // `sending` counts the transfers that were not waiting, so it is 1 for a link that always sends.
        let was_nearly_always_sending = sending >= SATURATED;
        let did_transfers_mostly_wait = waiting > SATURATED_LINK_WAIT * transferring;
        let is_full = was_nearly_always_sending && did_transfers_mostly_wait;
        if !is_full || !self.is_significant(waiting) {
            return None;
        }
        match links.find(|node| node.waiting_for_link >= DOMINANT_LINK_SHARE * waiting) {
            Some(node) => Some(format_nodes(&[node.node])),
            None => Some("the nodes".to_owned()),
        }
    }

    /// Whether slow transfers to a node can be attributed to its link.
    fn can_blame_link(&self, node: &NodeUtilization) -> bool {
        match node.link_busy {
            Some(busy) => busy >= MIN_BLAMED_LINK_USE,
            // The link is not emulated. A local node then has no link that could be slow. For a remote node, busy
            // processors must have been ruled out as the cause, which requires that they were measured.
            None => !node.is_local && self.usage.processors.is_some(),
        }
    }

    /// Processors are checked first, because busy processors make local workers and links seem saturated too.
    fn processor_verdict(&self) -> Option<Verdict> {
        let shares = self.usage.processors?;
        let exhausted_quota = self.usage.cpu_quota.filter(|quota| quota.throttled > THROTTLED);
        let is_saturated = exhausted_quota.is_some() || shares.total() >= SATURATED;
        if !is_saturated || self.has_limit_beyond_processors() {
            return None;
        }

        let limit = match exhausted_quota {
            Some(quota) => format!("Limited by a CPU quota of {:.2} cores", quota.cores),
            None => format!("Limited by this computer's {}", format_count(self.report.host.cores as u64, "core")),
        };
        // Other programs compete for the cores, but are not blamed for exhausting the demo's own quota.
        let other_programs_used_most = shares.other_programs > shares.nodes.max(shares.load_generator);
        if other_programs_used_most && exhausted_quota.is_none() {
            // A full link takes precedence over other programs.
            if self.link_verdict().is_some() {
                return None;
            }
            let text = format!("{limit}, of which other programs took the largest share.");
            return Some((Bottleneck::OtherPrograms, text));
        }
        let main_consumer =
            if shares.nodes >= shares.load_generator { Bottleneck::Nodes } else { Bottleneck::LoadGenerator };
        Some((main_consumer, format!("{limit}{}.", self.shared_processors_advice())))
    }

    /// Whether the run had a limit that this computer's processors cannot explain: a simulated delay, the busy workers
    /// of another computer, or a full emulated link.
    fn has_limit_beyond_processors(&self) -> bool {
        let in_service = self.usage.in_flight - self.usage.retrying - self.sum_over_nodes(|node| node.queued);
        let is_mostly_simulated = self.sum_over_nodes(|node| node.simulated) > MOSTLY_SIMULATED * in_service;
        let limiting_remote_workers = self.limiting_nodes(|node| ResourceUse {
            busy: if node.is_local { None } else { node.workers_busy },
            waiting: node.queued,
        });
        is_mostly_simulated || limiting_remote_workers.is_some() || self.limiting_emulated_links().is_some()
    }

    /// Returns the rest of the verdict for nodes that all share this computer, or else an empty string.
    fn shared_processors_advice(&self) -> String {
        let are_shared = self.usage.nodes.len() > 1 && self.usage.nodes.iter().all(|node| node.is_local);
        if !are_shared {
            return String::new();
        }
        let has_external_nodes = !self.report.run.attached.is_empty();
        let option = if has_external_nodes {
            "`cloud-node --simulated-delay`"
        } else if self.sum_over_nodes(|node| node.simulated) > 0.0 {
            "a longer --delay"
        } else {
            "--delay"
        };
        format!(
            ", which the nodes share: when one fails, the others get its share. Use {option} to model \
             separate servers"
        )
    }

    /// Returns why a run without a saturated resource may still have had no room for more load.
    fn reason_to_doubt_headroom(&self) -> Option<&'static str> {
        if self.report.totals.successful == 0 {
            return Some("no request succeeded, so see the errors");
        }
        if self.usage.processors.is_none() {
            return Some("utilization was not measured, so repeat the run for a few seconds");
        }
        if self.running_nodes().any(|node| node.workers_busy.is_none()) {
            return Some(
                "a node was unreachable, or too old to report its workers, so see the failures and the nodes' versions",
            );
        }
        if self.usage.cpu_quota.is_some_and(|quota| quota.throttled > SOMETIMES_THROTTLED) {
            return Some("the CPU quota ran out at times, so raise it");
        }
        // The "share" workload mostly views images, which loads the ledger (the replicated state) instead of the
        // workers.
        if self.report.run.is_sharing() {
            return Some("the utilization of the ledger is not measured, so try more clients");
        }
        if self.usage.retrying >= SIGNIFICANT_SHARE * self.usage.in_flight {
            return Some("many requests failed or were retried, so see the errors");
        }
        if self.is_significant(self.sum_over_nodes(|node| node.waiting_for_link)) {
            return Some("transfer times varied, but no link was shown to be full, so try more load");
        }
        let remote_transfers = self.sum_over_nodes(|node| if node.is_local { 0.0 } else { node.sending });
        if self.is_significant(remote_transfers) {
            return Some("the link's bandwidth was not measured, so try more load");
        }
        None
    }
}

#[cfg(test)]
mod tests;
