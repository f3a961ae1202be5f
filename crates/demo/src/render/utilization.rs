//! The report's section on utilization, with a bar that shows how busy each resource was: workers, links and processors.

use image_cloud_protocol::units::format::format_rate;

use super::table::{Block, Cell, Section, Table};
use crate::analyze::balance::format_share;
use crate::analyze::narrative::format_workers;
use crate::analyze::report::{Concurrency, RunReport};
use crate::analyze::utilization::{NodeUtilization, Utilization};

pub(super) fn utilization(report: &RunReport) -> Section {
    let title = "Utilization";
    let Some(concurrency) = &report.concurrency else { return Section { title, blocks: Vec::new() } };
    let usage = &concurrency.utilization;

    let mut table = Table::new(["Resource", "Busy", "Waiting", "Traffic"]).left_aligned_columns([0, 1]);
    for node in &usage.nodes {
        table.add_row(workers_row(node, concurrency));
    }
    for node in &usage.nodes {
        table.add_row(link_row(node, concurrency));
    }
    add_processor_rows(&mut table, usage);

    let computer = if report.merged_from.is_empty() { "this computer" } else { "the busiest client machine" };
    let note = format!(
        "Measured under full load, from {:.1} s to {:.1} s. Workers count the jobs of all clients while their node \
         was up. Processors are those of {computer}. Waiting: the mean number of requests that waited for the \
         resource. A transfer waits for as long as it exceeds the fastest one of its size.",
        usage.from_s, usage.until_s
    );
    Section { title, blocks: vec![Block::Table(table), Block::Note(note)] }
}

fn workers_row(node: &NodeUtilization, concurrency: &Concurrency) -> [Cell; 4] {
    let name = match node.worker_limit {
        Some(workers) => format!("Workers of node {} (only {workers})", node.node),
        None => format!("Workers of node {}", node.node),
    };
    let busy = if node.was_down { None } else { node.workers_busy };
    [name.into(), Cell::bar(busy, &format_workers(node)), waiting_cell(node.queued, concurrency), Cell::default()]
}

fn link_row(node: &NodeUtilization, concurrency: &Concurrency) -> [Cell; 4] {
    let name = format!("Link to node {}", node.node);
    let busy = match node.link_busy {
        Some(share) => share_bar(share),
        None if node.is_local => "local".into(),
        None => "unknown".into(),
    };
    let is_plain_loopback = node.is_local && node.link_busy.is_none();
    let waiting = if is_plain_loopback { Cell::default() } else { waiting_cell(node.waiting_for_link, concurrency) };
    let traffic =
        format!("{} up, {} down", format_rate(node.upload_bytes_per_s), format_rate(node.download_bytes_per_s));
    [name.into(), busy, waiting, traffic.into()]
}

fn add_processor_rows(table: &mut Table, usage: &Utilization) {
    if let Some(shares) = usage.processors {
        table.add_row(processor_row("Processors", share_bar(shares.total())));
        table.add_row(processor_row("– nodes", share_bar(shares.nodes)));
        table.add_row(processor_row("– load generator", share_bar(shares.load_generator)));
        table.add_row(processor_row("– other programs", share_bar(shares.other_programs)));
    } else {
        table.add_row(processor_row("Processors", "unknown".into()));
    }
    if let Some(quota) = usage.cpu_quota {
        table.add_row(processor_row(&format!("Throttled to {:.2} cores", quota.cores), share_bar(quota.throttled)));
    }
}

fn processor_row(name: &str, busy: Cell) -> [Cell; 4] {
    [name.into(), busy, Cell::default(), Cell::default()]
}

fn share_bar(share: f64) -> Cell {
    Cell::bar(Some(share), &format_share(share))
}

/// Shows a mean number of waiting requests. If the nodes reported no job times, zero means unknown and is left blank.
fn waiting_cell(requests: f64, concurrency: &Concurrency) -> Cell {
    let is_known = concurrency.job_time.is_some() || requests > 0.0;
    if is_known { format!("{requests:.1}").into() } else { Cell::default() }
}
