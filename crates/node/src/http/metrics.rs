//! The Prometheus endpoint. Metrics never identify users, images or keys.

use actix_web::{HttpResponse, web};
use image_cloud_base::protocol::job::route;
use image_cloud_base::protocol::load::LoadParts;
use image_cloud_base::protocol::node_counters::{ELECTION_STEPS, NodeCounters};
use image_cloud_base::protocol::problem_details::{ProblemCode, ProblemDetails};
use image_cloud_base::protocol::status::{NodeResources, NodeState, NodeStatus, RaftRole, ResourceWarningKind};
use prometheus::core::Collector;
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
    let text = encode_metrics(&node.status().await?, &request_metrics, &node);
    let text =
        text.map_err(|error| ProblemDetails::new(ProblemCode::Internal, format!("cannot encode metrics: {error}")))?;
    Ok(HttpResponse::Ok().content_type(TEXT_FORMAT).body(text))
}

fn encode_metrics(status: &NodeStatus, request_metrics: &RequestMetrics, node: &Node) -> prometheus::Result<String> {
    let registry = Registry::new();
    request_metrics.collectors().into_iter().try_for_each(|collector| registry.register(collector))?;
    let register = |collector: Box<dyn Collector>| registry.register(collector);
    let gauge = |name: &str, help: &str, value: f64| {
        let gauge = Gauge::new(name, help)?;
        gauge.set(value);
        register(Box::new(gauge))
    };
    let counter = |name: &str, help: &str, value: f64| {
        let counter = Counter::new(name, help)?;
        counter.inc_by(value);
        register(Box::new(counter))
    };
    let seconds = |milliseconds: u64| milliseconds as f64 / 1000.0;

    let states =
        GaugeVec::new(Opts::new("image_cloud_state", "1 for the node's current state, otherwise 0."), &["state"])?;
    for (state, name) in [
        (NodeState::Active, "active"),
        (NodeState::Failed, "failed"),
        (NodeState::Recovering, "recovering"),
        (NodeState::Stopping, "stopping"),
    ] {
        states.with_label_values(&[name]).set(f64::from(status.state == state));
    }
    register(Box::new(states))?;
    let is_leader = status.role == RaftRole::Leader && status.without_quorum_ms.is_none();
    gauge("image_cloud_leader", "1 if the node is the leader and has a quorum.", f64::from(is_leader))?;
    gauge("image_cloud_term", "The node's Raft term.", status.term.0 as f64)?;
    let without_quorum = seconds(status.without_quorum_ms.unwrap_or_default());
    gauge("image_cloud_without_quorum_seconds", "Time since a quorum last confirmed a leader.", without_quorum)?;
    gauge("image_cloud_log_committed_entries", "Number of log entries known to be committed.", status.commit as f64)?;
    gauge("image_cloud_log_applied_entries", "Number of log entries applied.", status.applied as f64)?;
    gauge("image_cloud_load", "The node's load, in image jobs per worker.", status.load.into())?;
    let load_parts = GaugeVec::new(Opts::new("image_cloud_load_part", "The parts of the node's load."), &["part"])?;
    let LoadParts { jobs, cpu_starvation, simulated, added } = status.load_parts.unwrap_or_default();
    for (name, load) in [("jobs", jobs), ("cpu_starvation", cpu_starvation), ("simulated", simulated), ("added", added)]
    {
        load_parts.with_label_values(&[name]).set(load.into());
    }
    register(Box::new(load_parts))?;
    gauge("image_cloud_jobs_queued", "Image jobs waiting for a worker.", status.queued.into())?;
    gauge("image_cloud_jobs_running", "Image jobs currently running.", status.running.into())?;
    counter("image_cloud_jobs_done_total", "Image jobs completed.", status.jobs_done as f64)?;
    counter(
        "image_cloud_jobs_refused_total",
        "Image jobs rejected because the queue was full.",
        status.jobs_refused as f64,
    )?;
    counter(
        "image_cloud_placements_total",
        "Image jobs assigned by this node as coordinator.",
        status.placements as f64,
    )?;
    let NodeCounters { worker_busy_ms, election_messages } = node.counters();
    gauge("image_cloud_workers", "Number of image workers.", status.workers.into())?;
    counter("image_cloud_worker_busy_seconds_total", "Time that all workers spent on jobs.", seconds(worker_busy_ms))?;
    let sent =
        IntCounterVec::new(Opts::new("image_cloud_election_messages_total", "Election messages sent."), &["type"])?;
    for name in ELECTION_STEPS.iter().flat_map(|(_, types)| *types) {
        sent.with_label_values(&[name]).inc_by(election_messages.get(*name).copied().unwrap_or(0));
    }
    register(Box::new(sent))?;

    let heartbeat_ages = GaugeVec::new(
        Opts::new("image_cloud_peer_silence_seconds", "Time since the last heartbeat from a peer."),
        &["peer"],
    )?;
    for peer in &status.peers {
        if let Some(age_ms) = peer.last_seen_ms {
            heartbeat_ages.with_label_values(&[peer.node.to_string()]).set(seconds(age_ms));
        }
    }
    register(Box::new(heartbeat_ages))?;
    counter("process_cpu_seconds_total", "Total CPU time used.", seconds(status.cpu_ms))?;
    gauge("process_resident_memory_bytes", "Resident memory.", status.memory_bytes as f64)?;
    let NodeResources { ledger_bytes, ledger_limit_bytes, disk_free_bytes, disk_bytes, certificate_ends_unix_ms } =
        status.resources;
    gauge("image_cloud_ledger_bytes", "Size of the ledger in bytes.", ledger_bytes as f64)?;
    gauge("image_cloud_ledger_limit_bytes", "Maximum size of the ledger in bytes.", ledger_limit_bytes as f64)?;
    gauge("image_cloud_disk_free_bytes", "Free space on the data disk in bytes.", disk_free_bytes as f64)?;
    gauge("image_cloud_disk_bytes", "Total size of the data disk in bytes.", disk_bytes as f64)?;
    let expiry_help = "Expiry time of the node's certificate, in Unix seconds.";
    gauge("image_cloud_certificate_end_seconds", expiry_help, seconds(certificate_ends_unix_ms))?;
    let warnings =
        GaugeVec::new(Opts::new("image_cloud_warning", "1 for each warning in `client status`."), &["about"])?;
    for (topic, name) in [
        (ResourceWarningKind::Ledger, "ledger"),
        (ResourceWarningKind::Disk, "disk"),
        (ResourceWarningKind::Certificate, "certificate"),
    ] {
        let is_active = status.warnings.iter().any(|warning| warning.about == topic);
        warnings.with_label_values(&[name]).set(f64::from(is_active));
    }
    register(Box::new(warnings))?;
    let BlobReport { status: blobs, disk_free_bytes, .. } = node.kept.report();
    let blob_counts = GaugeVec::new(Opts::new("image_cloud_blobs", "Referenced blobs on this node."), &["state"])?;
    for (state, count) in [("stored", blobs.stored), ("missing", blobs.missing), ("lost", blobs.lost)] {
        blob_counts.with_label_values(&[state]).set(count as f64);
    }
    register(Box::new(blob_counts))?;
    gauge("image_cloud_blob_referenced_bytes", "Total size of the referenced blobs.", blobs.referenced_bytes as f64)?;
    gauge("image_cloud_blob_missing_bytes", "Total size of the missing blobs.", blobs.missing_bytes as f64)?;
    if let Some(bytes) = disk_free_bytes {
        gauge("image_cloud_blob_disk_free_bytes", "Free space on the blob disk in bytes.", bytes as f64)?;
    }
    let BlobCounters { repaired, corrupt, scrubbed_bytes, scrub_passes } = node.kept.counters();
    counter("image_cloud_blobs_repaired_total", "Missing blobs fetched from other nodes.", repaired as f64)?;
    counter("image_cloud_blobs_corrupt_total", "Corrupt or unreadable blobs found.", corrupt as f64)?;
    counter("image_cloud_blob_scrubbed_bytes_total", "Bytes verified by the scrub.", scrubbed_bytes as f64)?;
    counter("image_cloud_blob_scrubs_total", "Scrub passes that this node finished.", scrub_passes as f64)?;
    counter("image_cloud_link_views_total", "Share link views served.", node.shared.link_views() as f64)?;
    let syncs = node.ledger.raft.sync_stats();
    counter("image_cloud_log_syncs_total", "Number of log fsyncs.", syncs.0 as f64)?;
    counter("image_cloud_log_sync_seconds_total", "Total time spent in log fsyncs.", syncs.1.as_secs_f64())?;
    gauge("image_cloud_uptime_seconds", "Time since the node started.", seconds(status.uptime_ms))?;
    TextEncoder::new().encode_to_string(&registry.gather())
}
