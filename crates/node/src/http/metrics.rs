//! The Prometheus endpoint. Metrics never identify users, images or keys.

use std::time::Duration;

use actix_web::{HttpResponse, web};
use image_cloud_base::protocol::job::route;
use image_cloud_base::protocol::problem::{Problem, ProblemCode};
use image_cloud_base::protocol::status::{NodeResources, NodeState, NodeStatus, RaftRole, WarningKind};
use prometheus::core::Collector;
use prometheus::{Counter, Gauge, GaugeVec, Opts, Registry, TEXT_FORMAT, TextEncoder};

use super::error::ApiError;
use super::openapi_errors::CommonErrors;
use super::request_metrics::RequestMetrics;
use crate::services::Node;

/// Get the node's Prometheus metrics
#[utoipa::path(get, path = route::METRICS, operation_id = "metrics", tag = "health",
    responses((status = 200, description = "In Prometheus' text form", body = String, content_type = TEXT_FORMAT), CommonErrors))]
pub async fn metrics(
    node: web::Data<Node>,
    request_metrics: web::Data<RequestMetrics>,
) -> Result<HttpResponse, ApiError> {
    let text = encode_metrics(&node.status().await?, &request_metrics, node.ledger.raft.sync_stats());
    let text = text.map_err(|error| Problem::new(ProblemCode::Internal, format!("the figures: {error}")))?;
    Ok(HttpResponse::Ok().content_type(TEXT_FORMAT).body(text))
}

fn encode_metrics(
    status: &NodeStatus,
    request_metrics: &RequestMetrics,
    syncs: (u64, Duration),
) -> prometheus::Result<String> {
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

    let states = GaugeVec::new(Opts::new("image_cloud_state", "1 for the state that the node is in."), &["state"])?;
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
    gauge("image_cloud_leader", "1 if a majority confirms that the node leads.", f64::from(is_leader))?;
    gauge("image_cloud_term", "The node's Raft term.", status.term.0 as f64)?;
    let without_quorum = seconds(status.without_quorum_ms.unwrap_or_default());
    gauge("image_cloud_without_quorum_seconds", "For how long no majority has confirmed a leader.", without_quorum)?;
    gauge("image_cloud_log_committed_entries", "Entries of the log known to be committed.", status.commit as f64)?;
    gauge("image_cloud_log_applied_entries", "Entries of the log applied.", status.applied as f64)?;
    gauge("image_cloud_load", "Image jobs per worker.", status.load.into())?;
    gauge("image_cloud_jobs_queued", "Image jobs that wait for a worker.", status.queued.into())?;
    gauge("image_cloud_jobs_running", "Image jobs that a worker is doing.", status.running.into())?;
    counter("image_cloud_jobs_done_total", "Image jobs done.", status.jobs_done as f64)?;
    counter(
        "image_cloud_jobs_refused_total",
        "Image jobs refused because too many waited.",
        status.jobs_refused as f64,
    )?;
    counter(
        "image_cloud_placements_total",
        "Image jobs that the node has placed as coordinator.",
        status.placements as f64,
    )?;
    let heartbeat_ages = GaugeVec::new(
        Opts::new("image_cloud_peer_silence_seconds", "Time since the last heartbeat of another node."),
        &["peer"],
    )?;
    for peer in &status.peers {
        if let Some(age_ms) = peer.last_seen_ms {
            heartbeat_ages.with_label_values(&[peer.node.to_string()]).set(seconds(age_ms));
        }
    }
    register(Box::new(heartbeat_ages))?;
    counter("process_cpu_seconds_total", "Processor time used.", seconds(status.cpu_ms))?;
    gauge("process_resident_memory_bytes", "Resident memory.", status.memory_bytes as f64)?;
    let NodeResources { ledger_bytes, ledger_limit_bytes, disk_free_bytes, disk_bytes, certificate_ends_unix_ms } =
        status.resources;
    gauge("image_cloud_ledger_bytes", "What the ledger takes.", ledger_bytes as f64)?;
    gauge("image_cloud_ledger_limit_bytes", "What the ledger may take.", ledger_limit_bytes as f64)?;
    gauge("image_cloud_disk_free_bytes", "What is free on the disk with the node's data.", disk_free_bytes as f64)?;
    gauge("image_cloud_disk_bytes", "The size of that disk.", disk_bytes as f64)?;
    let expiry_help = "When the node's certificate ends, in seconds since 1970.";
    gauge("image_cloud_certificate_end_seconds", expiry_help, seconds(certificate_ends_unix_ms))?;
    let warnings =
        GaugeVec::new(Opts::new("image_cloud_warning", "1 for each warning in `client status`."), &["about"])?;
    for (topic, name) in
        [(WarningKind::Ledger, "ledger"), (WarningKind::Disk, "disk"), (WarningKind::Certificate, "certificate")]
    {
        let is_active = status.warnings.iter().any(|warning| warning.about == topic);
        warnings.with_label_values(&[name]).set(f64::from(is_active));
    }
    register(Box::new(warnings))?;
    counter("image_cloud_log_syncs_total", "Syncs of the log to the disk.", syncs.0 as f64)?;
    counter("image_cloud_log_sync_seconds_total", "Time that they took.", syncs.1.as_secs_f64())?;
    gauge("image_cloud_uptime_seconds", "Time since the node's start.", seconds(status.uptime_ms))?;
    TextEncoder::new().encode_to_string(&registry.gather())
}
