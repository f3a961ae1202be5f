//! The Prometheus endpoint. Metrics never identify users, images or keys.

use std::time::Duration;

use actix_web::{HttpResponse, web};
use image_cloud_protocol::job::route;
use image_cloud_protocol::load::LoadParts;
use image_cloud_protocol::node_counters::{ELECTION_STEPS, NodeCounters};
use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};
use image_cloud_protocol::status::{NodeResources, NodeState, NodeStatus, RaftRole, ResourceWarningKind};
use prometheus::{Counter, Gauge, GaugeVec, IntCounterVec, Opts, Registry, TEXT_FORMAT, TextEncoder};

use super::error::ApiError;
use super::openapi_errors::CommonErrors;
use super::request_metrics::RequestMetrics;
use crate::services::{BlobCounters, BlobReport, Node};

/// Get the node's Prometheus metrics
#[utoipa::path(get, path = route::METRICS, operation_id = "metrics", tag = "health",
    responses((status = 200, description = "Metrics in the Prometheus text format", body = String, content_type = TEXT_FORMAT), CommonErrors))]
pub async fn metrics(
    node: web::Data<Node>,
    request_metrics: web::Data<RequestMetrics>,
) -> Result<HttpResponse, ApiError> {
    let status = node.status().await?;
    let text = encode_metrics(&status, &request_metrics, &node)
        .map_err(|error| ProblemDetails::new(ProblemCode::Internal, format!("cannot encode metrics: {error}")))?;
    Ok(HttpResponse::Ok().content_type(TEXT_FORMAT).body(text))
}

fn encode_metrics(status: &NodeStatus, request_metrics: &RequestMetrics, node: &Node) -> prometheus::Result<String> {
    let registry = Registry::new();
    for collector in request_metrics.collectors() {
        registry.register(collector)?;
    }
    add_state_metrics(&registry, status)?;
    add_load_metrics(&registry, status)?;
    let counters = node.counters();
    add_job_metrics(&registry, status, &counters)?;
    add_peer_metrics(&registry, status, &counters)?;
    add_resource_metrics(&registry, status)?;
    add_blob_metrics(&registry, node.blobs.report(), node.blobs.counters(), node.shared.link_views())?;
    let (sync_count, sync_time) = node.raft.sync_stats();
    add_log_sync_metrics(&registry, sync_count, sync_time)?;
    TextEncoder::new().encode_to_string(&registry.gather())
}

fn add_state_metrics(registry: &Registry, status: &NodeStatus) -> prometheus::Result<()> {
    let states =
        add_labeled_gauge(registry, "image_cloud_state", "1 for the node's current state, otherwise 0.", "state")?;
    for (state, name) in [
        (NodeState::Active, "active"),
        (NodeState::Failed, "failed"),
        (NodeState::Recovering, "recovering"),
        (NodeState::Stopping, "stopping"),
    ] {
        states.with_label_values(&[name]).set(f64::from(status.state == state));
    }

    let is_leader = status.role == RaftRole::Leader && status.without_quorum_ms.is_none();
    add_gauge(registry, "image_cloud_leader", "1 if the node is the leader and has a quorum.", f64::from(is_leader))?;
    add_gauge(registry, "image_cloud_term", "The node's Raft term.", status.term.0 as f64)?;
    let seconds_without_quorum = seconds(status.without_quorum_ms.unwrap_or_default());
    add_gauge(
        registry,
        "image_cloud_without_quorum_seconds",
        "Time since a quorum last confirmed a leader.",
        seconds_without_quorum,
    )?;
    add_gauge(
        registry,
        "image_cloud_log_committed_entries",
        "Number of log entries known to be committed.",
        status.commit as f64,
    )?;
    add_gauge(registry, "image_cloud_log_applied_entries", "Number of log entries applied.", status.applied as f64)?;
    Ok(())
}

fn add_load_metrics(registry: &Registry, status: &NodeStatus) -> prometheus::Result<()> {
    add_gauge(registry, "image_cloud_load", "The node's load, in image jobs per worker.", status.load.into())?;
    let load_parts = add_labeled_gauge(registry, "image_cloud_load_part", "The parts of the node's load.", "part")?;
    let LoadParts { jobs, cpu_starvation, simulated, added } = status.load_parts.unwrap_or_default();
    for (name, load) in [("jobs", jobs), ("cpu_starvation", cpu_starvation), ("simulated", simulated), ("added", added)]
    {
        load_parts.with_label_values(&[name]).set(load.into());
    }

    Ok(())
}

fn add_job_metrics(registry: &Registry, status: &NodeStatus, counters: &NodeCounters) -> prometheus::Result<()> {
    add_gauge(registry, "image_cloud_jobs_queued", "Image jobs waiting for a worker.", status.queued.into())?;
    add_gauge(registry, "image_cloud_jobs_running", "Image jobs currently running.", status.running.into())?;
    add_counter(registry, "image_cloud_jobs_done_total", "Image jobs completed.", status.jobs_done as f64)?;
    add_counter(
        registry,
        "image_cloud_jobs_refused_total",
        "Image jobs rejected because the queue was full.",
        status.jobs_refused as f64,
    )?;
    add_counter(
        registry,
        "image_cloud_placements_total",
        "Image jobs assigned by this node as coordinator.",
        status.placements as f64,
    )?;
    add_gauge(registry, "image_cloud_workers", "Number of image workers.", status.workers.into())?;
    add_counter(
        registry,
        "image_cloud_worker_busy_seconds_total",
        "Time that all workers spent on jobs.",
        seconds(counters.worker_busy_ms),
    )?;
    Ok(())
}

fn add_peer_metrics(registry: &Registry, status: &NodeStatus, counters: &NodeCounters) -> prometheus::Result<()> {
    let sent =
        IntCounterVec::new(Opts::new("image_cloud_election_messages_total", "Election messages sent."), &["type"])?;
    for name in ELECTION_STEPS.iter().flat_map(|(_step, message_types)| *message_types) {
        let count = counters.election_messages.get(*name).copied().unwrap_or(0);
        sent.with_label_values(&[name]).inc_by(count);
    }
    registry.register(Box::new(sent))?;

    let heartbeat_ages = add_labeled_gauge(
        registry,
        "image_cloud_peer_silence_seconds",
        "Time since the last heartbeat from a peer.",
        "peer",
    )?;
    for peer in &status.peers {
        if let Some(age_ms) = peer.last_seen_ms {
            heartbeat_ages.with_label_values(&[peer.node.to_string()]).set(seconds(age_ms));
        }
    }

    Ok(())
}

fn add_resource_metrics(registry: &Registry, status: &NodeStatus) -> prometheus::Result<()> {
    add_counter(registry, "process_cpu_seconds_total", "Total CPU time used.", seconds(status.cpu_ms))?;
    add_gauge(registry, "process_resident_memory_bytes", "Resident memory.", status.memory_bytes as f64)?;
    add_gauge(registry, "image_cloud_uptime_seconds", "Time since the node started.", seconds(status.uptime_ms))?;

    let NodeResources { ledger_bytes, ledger_limit_bytes, disk_free_bytes, disk_bytes, certificate_ends_unix_ms } =
        status.resources;
    add_gauge(registry, "image_cloud_ledger_bytes", "Size of the ledger in bytes.", ledger_bytes as f64)?;
    add_gauge(
        registry,
        "image_cloud_ledger_limit_bytes",
        "Maximum size of the ledger in bytes.",
        ledger_limit_bytes as f64,
    )?;
    add_gauge(
        registry,
        "image_cloud_disk_free_bytes",
        "Free space on the data disk in bytes.",
        disk_free_bytes as f64,
    )?;
    add_gauge(registry, "image_cloud_disk_bytes", "Total size of the data disk in bytes.", disk_bytes as f64)?;
    let expiry_help = "Expiry time of the node's certificate, in Unix seconds.";
    add_gauge(registry, "image_cloud_certificate_end_seconds", expiry_help, seconds(certificate_ends_unix_ms))?;

    let warnings =
        add_labeled_gauge(registry, "image_cloud_warning", "1 for each warning in `client status`.", "about")?;
    for (kind, name) in [
        (ResourceWarningKind::Ledger, "ledger"),
        (ResourceWarningKind::Disk, "disk"),
        (ResourceWarningKind::Certificate, "certificate"),
    ] {
        let is_active = status.warnings.iter().any(|warning| warning.about == kind);
        warnings.with_label_values(&[name]).set(f64::from(is_active));
    }

    Ok(())
}

/// Adds the metrics of the stored images (blobs) and of share links. The *scrub* rereads blobs to find corrupt ones.
fn add_blob_metrics(
    registry: &Registry,
    report: BlobReport,
    counters: BlobCounters,
    link_views: u64,
) -> prometheus::Result<()> {
    let BlobReport { status: blobs, disk_free_bytes, .. } = report;
    let blob_counts = add_labeled_gauge(registry, "image_cloud_blobs", "Referenced blobs on this node.", "state")?;
    for (state, count) in [("stored", blobs.stored), ("missing", blobs.missing), ("lost", blobs.lost)] {
        blob_counts.with_label_values(&[state]).set(count as f64);
    }

    add_gauge(
        registry,
        "image_cloud_blob_referenced_bytes",
        "Total size of the referenced blobs.",
        blobs.referenced_bytes as f64,
    )?;
    add_gauge(
        registry,
        "image_cloud_blob_missing_bytes",
        "Total size of the missing blobs.",
        blobs.missing_bytes as f64,
    )?;
    if let Some(bytes) = disk_free_bytes {
        add_gauge(registry, "image_cloud_blob_disk_free_bytes", "Free space on the blob disk in bytes.", bytes as f64)?;
    }

    let BlobCounters { repaired, corrupt, scrubbed_bytes, scrub_passes } = counters;
    add_counter(
        registry,
        "image_cloud_blobs_repaired_total",
        "Missing blobs fetched from other nodes.",
        repaired as f64,
    )?;
    add_counter(registry, "image_cloud_blobs_corrupt_total", "Corrupt or unreadable blobs found.", corrupt as f64)?;
    add_counter(
        registry,
        "image_cloud_blob_scrubbed_bytes_total",
        "Bytes verified by the scrub.",
        scrubbed_bytes as f64,
    )?;
    add_counter(
        registry,
        "image_cloud_blob_scrubs_total",
        "Scrub passes that this node finished.",
        scrub_passes as f64,
    )?;
    add_counter(registry, "image_cloud_link_views_total", "Share link views served.", link_views as f64)?;
    Ok(())
}

fn add_log_sync_metrics(registry: &Registry, sync_count: u64, sync_time: Duration) -> prometheus::Result<()> {
    add_counter(registry, "image_cloud_log_syncs_total", "Number of log fsyncs.", sync_count as f64)?;
    add_counter(
        registry,
        "image_cloud_log_sync_seconds_total",
        "Total time spent in log fsyncs.",
        sync_time.as_secs_f64(),
    )?;
    Ok(())
}

fn add_gauge(registry: &Registry, name: &str, help: &str, value: f64) -> prometheus::Result<()> {
    let gauge = Gauge::new(name, help)?;
    gauge.set(value);
    registry.register(Box::new(gauge))
}

/// Registers a gauge with one label, and returns a handle for setting its values.
fn add_labeled_gauge(registry: &Registry, name: &str, help: &str, label: &str) -> prometheus::Result<GaugeVec> {
    let gauge = GaugeVec::new(Opts::new(name, help), &[label])?;
    registry.register(Box::new(gauge.clone()))?;
    Ok(gauge)
}

fn add_counter(registry: &Registry, name: &str, help: &str, value: f64) -> prometheus::Result<()> {
    let counter = Counter::new(name, help)?;
    counter.inc_by(value);
    registry.register(Box::new(counter))
}

fn seconds(milliseconds: u64) -> f64 {
    milliseconds as f64 / 1000.0
}

#[cfg(test)]
mod tests;
