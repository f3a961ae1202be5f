//! Names the resource that was measured to be saturated.

use image_cloud_base::id::NodeId;
use image_cloud_client::observe::describe_events::format_nodes;

use super::report::{Bottleneck, LoadTestReport};
use super::target_rate::is_rate_sustained;
use super::utilization::{NodeUtilization, Utilization};
use crate::format::format_count;
use crate::load::generator_limits::GeneratorLimitHit;

/// A resource is saturated if it was busy for this fraction of the time.
const SATURATED: f64 = 0.85;

/// A link is also saturated if transfers waited for this fraction of their time, because its bandwidth may be unknown.
const SATURATED_LINK_WAIT: f64 = 0.5;

/// A CPU quota is the limit if it ran out in most of its periods. Bursts exhaust it in a few even under light load.
const THROTTLED: f64 = 0.5;

/// A throughput matches the target rate if it is within 1%, which is the resolution of three printed digits.
const KEPT_UP: f64 = 0.99;

/// A wait matters if it holds this fraction of the requests in flight, and about one at least.
const SIGNIFICANT_WAIT: (f64, f64) = (0.25, 0.9);

/// The verdict, and the sentences that state it.
type Verdict = (Bottleneck, String);

pub(super) fn find_bottleneck(report: &LoadTestReport, usage: &Utilization) -> Verdict {
    let evidence = Evidence { report, usage };
    let saturated = evidence.processors().or_else(|| evidence.workers()).or_else(|| evidence.links());
    let verdict = |limit, text: &str| (limit, text.to_owned());
    if is_rate_sustained(report) == Some(true) {
        let has_room = saturated.is_none() && evidence.doubt().is_none();
        let advice = if has_room { "; a higher --rate would raise the throughput" } else { "" };
        return (Bottleneck::TargetRate, format!("Limited by the target rate{advice}."));
    }
    // An overloaded cluster also fills the load generator's slots.
    let is_held_back = report.generator_limits.iter().any(GeneratorLimitHit::limits_load);
    let has_kept_up = is_rate_sustained(report).is_none()
        && report.run.rate.is_some_and(|rate| report.metrics.requests_per_sec >= KEPT_UP * rate);
    match (saturated, evidence.doubt()) {
        (Some(_), _) if has_kept_up => verdict(
            Bottleneck::Unknown,
            "The limit is unknown: a resource was busy, but the throughput matched the rate; use a longer --duration.",
        ),
        (Some(saturated), _) => saturated,
        _ if is_held_back => verdict(Bottleneck::LoadGenerator, "Limited by the load generator."),
        (_, Some(doubt)) => (Bottleneck::Unknown, format!("The limit is unknown: {doubt}.")),
        _ if report.run.rate.is_some() => verdict(Bottleneck::Unknown, "Nothing was saturated."),
        _ => verdict(Bottleneck::Clients, "Nothing was saturated; more clients would raise the throughput."),
    }
}

/// Whether the verdict names this computer's processors.
pub(crate) fn is_limited_by_processors(report: &LoadTestReport) -> bool {
    let run = report.concurrency.as_ref();
    let run = run.filter(|run| !matches!(run.limited_by, Bottleneck::TargetRate | Bottleneck::Unknown));
    run.is_some_and(|run| Evidence { report, usage: &run.utilization }.processors().is_some())
}

struct Evidence<'a> {
    report: &'a LoadTestReport,
    usage: &'a Utilization,
}

impl Evidence<'_> {
    fn nodes(&self) -> impl Iterator<Item = &NodeUtilization> + Clone {
        self.usage.nodes.iter().filter(|node| !node.was_down)
    }

    fn sum(&self, value: impl Fn(&NodeUtilization) -> f64) -> f64 {
        self.usage.nodes.iter().map(value).sum()
    }

    fn is_significant(&self, waiting: f64) -> bool {
        waiting >= (SIGNIFICANT_WAIT.0 * self.usage.in_flight).max(SIGNIFICANT_WAIT.1)
    }

    /// Returns the nodes whose resource is saturated, unless placement could avoid them. `measure` returns the
    /// resource's utilization, and the number of requests that waited for it.
    fn limiting(&self, measure: impl Fn(&NodeUtilization) -> (Option<f64>, f64)) -> Option<Vec<NodeId>> {
        let full = self.nodes().filter(|node| measure(node).0 >= Some(SATURATED));
        let mean = self.nodes().filter_map(|node| measure(node).0).sum::<f64>() / self.nodes().count() as f64;
        let waiting = full.clone().map(|node| measure(node).1).sum::<f64>();
        let is_limit = mean >= SATURATED || self.report.conditions.placement != "load" || self.is_significant(waiting);
        Some(full.map(|node| node.node).collect::<Vec<_>>()).filter(|nodes| is_limit && !nodes.is_empty())
    }

    fn workers(&self) -> Option<Verdict> {
        let nodes = self.limiting(|node| (node.workers_busy, node.queued + self.usage.retrying))?;
        Some((Bottleneck::Nodes, format!("Limited by the workers of {}.", format_nodes(&nodes))))
    }

    fn links(&self) -> Option<Verdict> {
        // Transfers also wait for busy processors, which is all that they can wait for on loopback.
        let mut links = self.nodes().filter(|node| {
            node.link_busy.map_or(!node.is_local && self.usage.processors.is_some(), |busy| busy >= SATURATED_LINK_WAIT)
        });
        let sum = |value: fn(&NodeUtilization) -> f64| links.clone().map(value).sum::<f64>();
        let waiting = sum(|node| node.waiting_for_link);
        // Jitter also delays transfers. On a full link, even the fastest ones would leave no time unused.
        let is_full =
            sum(|node| node.sending) >= SATURATED && waiting > SATURATED_LINK_WAIT * sum(|node| node.transferring);
        let target = if is_full && self.is_significant(waiting) {
            // Waits on several paths do not show whose link is full.
            let only = links.find(|node| node.waiting_for_link >= SATURATED * waiting);
            only.map_or("the nodes".to_owned(), |node| format_nodes(&[node.node]))
        } else {
            format_nodes(&self.limiting(|node| (node.link_busy, node.waiting_for_link))?)
        };
        Some((Bottleneck::Link, format!("Limited by the link to {target}.")))
    }

    /// Busy processors make local workers and links seem saturated too, so they come first. They cannot explain a
    /// simulated delay, a full emulated link or the busy workers of another computer.
    fn processors(&self) -> Option<Verdict> {
        let quota = self.usage.cpu_quota.filter(|quota| quota.throttled > THROTTLED);
        let shares = self.usage.processors.filter(|shares| quota.is_some() || shares.total() >= SATURATED)?;
        let served = self.usage.in_flight - self.usage.retrying - self.sum(|node| node.queued);
        let remote = self.limiting(|node| (node.workers_busy.filter(|_| !node.is_local), node.queued));
        let emulated = self.limiting(|node| (node.link_busy, node.waiting_for_link));
        if self.sum(|node| node.simulated) > (1.0 - SIGNIFICANT_WAIT.0) * served || remote.or(emulated).is_some() {
            return None;
        }
        let limit = match quota {
            Some(quota) => format!("Limited by a CPU quota of {:.2} cores", quota.cores),
            None => format!("Limited by this computer's {}", format_count(self.report.host.cores as u64, "core")),
        };
        if quota.is_none() && shares.other_programs > shares.nodes.max(shares.load_generator) {
            let text = format!("{limit}, of which other programs took the largest share.");
            return self.links().is_none().then_some((Bottleneck::OtherPrograms, text));
        }
        let user = if shares.nodes >= shares.load_generator { Bottleneck::Nodes } else { Bottleneck::LoadGenerator };
        let are_shared = self.usage.nodes.len() > 1 && self.usage.nodes.iter().all(|node| node.is_local);
        let option = match self.report.run.attached.is_empty() {
            true if self.sum(|node| node.simulated) > 0.0 => "a longer --delay",
            true => "--delay",
            false => "`cloud-node --simulated-delay`",
        };
        let sharing = format!(
            ", which the nodes share: when one fails, the others get its share. Use {option} to model \
             separate servers"
        );
        Some((user, format!("{limit}{}.", if are_shared { &sharing } else { "" })))
    }

    /// Returns why a run without a saturated resource may still have had no room for more load.
    fn doubt(&self) -> Option<&'static str> {
        let remote_transfers = self.sum(|node| if node.is_local { 0.0 } else { node.sending });
        let doubts = [
            (self.report.totals.successful == 0, "no request succeeded, so see the errors"),
            (self.usage.processors.is_none(), "utilization was not measured, so repeat the run for a few seconds"),
            (
                self.nodes().any(|node| node.workers_busy.is_none()),
                "a node was unreachable, or too old to report its workers, so see the failures and the nodes' versions",
            ),
            (
                self.usage.cpu_quota.is_some_and(|quota| quota.throttled > 1.0 - SATURATED),
                "the CPU quota ran out at times, so raise it",
            ),
            (
                self.report.run.operation == "share",
                "the utilization of the ledger is not measured, so try more clients",
            ),
            (
                self.usage.retrying >= SIGNIFICANT_WAIT.0 * self.usage.in_flight,
                "many requests failed or were retried, so see the errors",
            ),
            (
                self.is_significant(self.sum(|node| node.waiting_for_link)),
                "transfer times varied, but no link was shown to be full, so try more load",
            ),
            (self.is_significant(remote_transfers), "the link's bandwidth was not measured, so try more load"),
        ];
        doubts.into_iter().find_map(|(applies, doubt)| applies.then_some(doubt))
    }
}
