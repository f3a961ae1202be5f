//! The section with a bar for each resource.

use image_cloud_base::units::format::format_rate;

use super::table::{Block, Cell, Section, Table};
use crate::analyze::balance::format_share;
use crate::analyze::narrative::format_workers;
use crate::analyze::report::{Concurrency, LoadTestReport};

pub(super) fn utilization(report: &LoadTestReport) -> Section {
    let blocks = |Concurrency { utilization: usage, job_time, .. }: &Concurrency| {
        let mut table = Table::new(["Resource", "Busy", "Waiting", "Traffic"]).text_columns([0, 1]);
        let mut row = |name: String, busy: Cell, waiting: Option<f64>, traffic: &str| {
            let waiting = waiting.filter(|count| job_time.is_some() || *count > 0.0).map(|count| format!("{count:.1}"));
            table.row([name.into(), busy, waiting.unwrap_or_default().into(), traffic.into()]);
        };
        let bar =
            |busy: Option<f64>, otherwise: &str| Cell::bar(busy, &busy.map_or(otherwise.to_owned(), format_share));
        for node in &usage.nodes {
            let busy = Cell::bar(node.workers_busy.filter(|_| !node.was_down), &format_workers(node));
            row(format!("Workers of node {}", node.node), busy, Some(node.queued), "");
        }
        for node in &usage.nodes {
            let [up, down] = [node.upload_bytes_per_s, node.download_bytes_per_s].map(format_rate);
            let busy = bar(node.link_busy, if node.is_local { "local" } else { "unknown" });
            let waiting = (!node.is_local || node.link_busy.is_some()).then_some(node.waiting_for_link);
            row(format!("Link to node {}", node.node), busy, waiting, &format!("{up} up, {down} down"));
        }
        row("Processors".to_owned(), bar(usage.processors.map(|shares| shares.total()), "unknown"), None, "");
        let shares =
            usage.processors.iter().flat_map(|shares| [shares.nodes, shares.load_generator, shares.other_programs]);
        for (name, share) in ["nodes", "load generator", "other programs"].into_iter().zip(shares) {
            row(format!("– {name}"), bar(Some(share), ""), None, "");
        }
        if let Some(quota) = usage.cpu_quota {
            row(format!("Throttled to {:.2} cores", quota.cores), bar(Some(quota.throttled), ""), None, "");
        }
        let computer = if report.merged_from.is_empty() { "this computer" } else { "the busiest client machine" };
        let note = format!(
            "Measured under full load, from {:.1} s to {:.1} s. Workers count the jobs of all clients while their node \
             was up. Processors are those of {computer}. Waiting: the mean number of requests that waited for the \
             resource. A transfer waits for as long as it exceeds the fastest one of its size.",
            usage.from_s, usage.until_s
        );
        vec![Block::Table(table), Block::Note(note)]
    };
    Section { title: "Utilization", blocks: report.concurrency.as_ref().map(blocks).unwrap_or_default() }
}
