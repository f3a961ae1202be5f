//! Node endpoints: status, events, fault injection, shutdown, restart and health checks.
//!
//! A node that is shut down enters *standby*, where `standby.rs` serves its requests instead. The handlers here
//! therefore always report `stood_by: false`, meaning that the node was not in standby when the command arrived.

use std::time::Duration;

use actix_web::{HttpRequest, HttpResponse, HttpResponseBuilder, web};
use image_cloud_protocol::election::ElectionDetails;
use image_cloud_protocol::event::NodeEvent;
use image_cloud_protocol::job::route;
use image_cloud_protocol::load::AddLoadRequest;
use image_cloud_protocol::network_faults::NetworkLinkFault;
use image_cloud_protocol::node_counters::NODE_COUNTERS;
use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};
use image_cloud_protocol::reported_settings::NODE_SETTINGS;
use image_cloud_protocol::state_sync::SimulateFailureRequest;
use image_cloud_protocol::status::{NodeControlResponse, NodeState, NodeStatus};
use image_cloud_protocol::units::format::format_duration;
use image_cloud_protocol::upload_progress::UPLOAD_REPORT;
use serde::Deserialize;
use utoipa::IntoParams;

use super::authorization::AdminAction;
use super::body_limits::SmallJsonBody;
use super::error::ApiError;
use super::openapi_errors::{CommandErrors, CommonErrors, QueryErrors, ReadinessErrors};
use super::{lan_addresses, upload_progress};
use crate::services::{Node, ReadinessKind};

/// `Retry-After` value for a restart while the node is still shutting down, in milliseconds.
const RETRY_AFTER_MS: u64 = 1000;

/// Get the node's status
#[utoipa::path(get, path = route::STATUS, operation_id = "status", tag = "node",
    responses((status = 200, description = "State, load, log position and peers, as seen by this node", body = NodeStatus, headers(
        ("x-unix-ms" = u64, description = "The node's wall-clock time, in Unix milliseconds"),
        ("x-node-counters" = Option<String>, description = "JSON with `worker_busy_ms` and `election_messages`, as in the metrics"),
        ("x-node-settings" = Option<String>, description = "JSON with the optional keys `simulated_delay_ms`, `waiting_per_worker` and `strategy`, as in the configuration; `build` (`debug` or `release`); `random_failures`; and `worker_limit`, the number of workers that were running when another failed to start"),
    )), CommonErrors))]
pub async fn status(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, ApiError> {
    let mut status = node.status().await?;
    for address in status.peers.iter_mut().filter_map(|peer| peer.address.as_mut()) {
        if let Some(lan_address) = lan_addresses::to_lan_address(&request, address) {
            *address = lan_address.to_string();
        }
    }
    let counters = serde_json::to_string(&node.counters()).unwrap_or_default();
    let settings = serde_json::to_string(&node.shared.reported_settings()).unwrap_or_default();
    let mut response = status_response();
    response.insert_header((NODE_COUNTERS, counters));
    response.insert_header((NODE_SETTINGS, settings));
    Ok(response.json(status))
}

/// Starts a status response. A header carries the node's wall-clock time, so that a client can convert the node's event
/// times to its own clock.
pub(super) fn status_response() -> HttpResponseBuilder {
    let mut response = HttpResponse::Ok();
    response.insert_header((route::UNIX_MS, image_cloud_base::time::unix_millis()));
    response
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct NodeEventsUrlQuery {
    /// Return events starting at this sequence number.
    #[serde(default)]
    pub since: u64,
}

/// List the node's recent events
#[utoipa::path(get, path = route::EVENTS, operation_id = "events", tag = "node", params(NodeEventsUrlQuery),
    responses((status = 200, description = "Up to 1,024 recent events, oldest first", body = [NodeEvent]), QueryErrors))]
pub async fn events(node: web::Data<Node>, query: web::Query<NodeEventsUrlQuery>) -> HttpResponse {
    HttpResponse::Ok().json(node.shared.events.since(query.since))
}

/// List the elections recorded in the log
#[utoipa::path(get, path = route::ELECTIONS, operation_id = "cluster_elections", tag = "cluster",
    responses((status = 200, description = "Up to 64 elections, oldest first", body = [ElectionDetails]), CommonErrors))]
pub async fn elections(node: web::Data<Node>) -> HttpResponse {
    let elections = node.raft.elections().into_iter().map(|result| node.shared.election_details(result));
    HttpResponse::Ok().json(elections.collect::<Vec<_>>())
}

/// Simulate a node failure
///
/// The node ignores all communication for the given duration and then recovers.
#[utoipa::path(post, path = route::FAIL, operation_id = "node_fail", tag = "node", security(("admin_token" = [])),
    request_body = SimulateFailureRequest,
    responses((status = 202, description = "The simulated failure has started", body = SimulateFailureRequest), CommandErrors))]
pub async fn fail(
    node: web::Data<Node>,
    command: SmallJsonBody<SimulateFailureRequest>,
) -> Result<HttpResponse, ApiError> {
    let command = command.0;
    let duration_ms = command.duration_ms;
    let max_ms = SimulateFailureRequest::MAX_DURATION.as_millis() as u64;
    if duration_ms == 0 || duration_ms > max_ms {
        let detail = format!("duration_ms must be between 1 and {max_ms}, found {duration_ms}");
        return Err(ApiError::new(ProblemCode::BadRequest, detail));
    }
    node.fail(Duration::from_millis(duration_ms)).await?;
    Ok(HttpResponse::Accepted().json(command))
}

/// Add temporary load to the node
///
/// The load counts in job placement and elections, but uses no CPU. It replaces any load that was added before, and a
/// load of zero clears it.
#[utoipa::path(post, path = route::LOAD, operation_id = "node_load", tag = "node", security(("admin_token" = [])),
    request_body = AddLoadRequest,
    responses((status = 200, description = "The load is in effect", body = AddLoadRequest), CommandErrors))]
pub async fn add_load(node: web::Data<Node>, command: SmallJsonBody<AddLoadRequest>) -> Result<HttpResponse, ApiError> {
    let AddLoadRequest { load, duration_ms } = command.0;
    let duration = Duration::from_millis(duration_ms);
    let is_clearing = load == AddLoadRequest::CLEAR.load;
    if load > AddLoadRequest::MAX_LOAD {
        let detail = format!("load must be at most {}, found {load}", AddLoadRequest::MAX_LOAD);
        return Err(ApiError::new(ProblemCode::BadRequest, detail));
    }
    let lacks_duration = duration.is_zero() && !is_clearing;
    if lacks_duration || duration > AddLoadRequest::MAX_DURATION {
        let max_ms = AddLoadRequest::MAX_DURATION.as_millis();
        let detail = format!("duration_ms must be between 1 and {max_ms}, found {duration_ms}");
        return Err(ApiError::new(ProblemCode::BadRequest, detail));
    }

    node.jobs.set_added_load(load, duration);
    let action = if is_clearing {
        "added load cleared".to_owned()
    } else {
        format!("load {load} added for {}", format_duration(duration))
    };
    let mut response = HttpResponse::Ok().json(command.0);
    response.extensions_mut().insert(AdminAction(action));
    Ok(response)
}

/// Shut down the node
///
/// The node transfers leadership if it is the leader, finishes its jobs and enters standby. The process keeps running,
/// but stays out of the cluster until it is restarted.
#[utoipa::path(post, path = route::SHUTDOWN, operation_id = "node_shutdown", tag = "node", security(("admin_token" = [])),
    responses((status = 202, description = "Shutdown has started, or the node is already in standby", body = NodeControlResponse), CommonErrors))]
pub async fn shutdown(node: web::Data<Node>) -> HttpResponse {
    node.standby_requested.notify_one();
    HttpResponse::Accepted().json(NodeControlResponse { node: node.shared.node(), stood_by: false })
}

/// Restart a node that is in standby
///
/// The node catches up with its peers and becomes Active. Has no effect on a node that is already running.
#[utoipa::path(post, path = route::RESTART, operation_id = "node_restart", tag = "node", security(("admin_token" = [])),
    responses((status = 202, description = "The node is running or about to start", body = NodeControlResponse), ReadinessErrors))]
pub async fn restart(node: web::Data<Node>) -> Result<HttpResponse, ApiError> {
    let id = node.shared.node();
    if node.status().await?.state == NodeState::Stopping {
        let detail = format!("node {id} is still shutting down; hint: retry once it is in standby");
        return Err(ProblemDetails::new(ProblemCode::NotActive, detail).retry_after(RETRY_AFTER_MS).into());
    }
    Ok(HttpResponse::Accepted().json(NodeControlResponse { node: id, stood_by: false }))
}

/// List the node's injected link faults
#[utoipa::path(get, path = route::FAULTS, operation_id = "faults", tag = "node",
    responses((status = 200, description = "The active link faults", body = [NetworkLinkFault]), CommonErrors))]
pub async fn faults(node: web::Data<Node>) -> HttpResponse {
    HttpResponse::Ok().json(node.faults.active_faults())
}

/// Set the node's injected link faults
///
/// Replaces the current list. An empty list clears all faults.
#[utoipa::path(post, path = route::FAULTS, operation_id = "set_faults", tag = "node", security(("admin_token" = [])),
    request_body = Vec<NetworkLinkFault>,
    responses((status = 200, description = "The updated list of active link faults", body = [NetworkLinkFault]), CommandErrors))]
pub async fn set_faults(
    node: web::Data<Node>,
    faults: SmallJsonBody<Vec<NetworkLinkFault>>,
) -> Result<HttpResponse, ApiError> {
    node.set_faults(&faults.0)?;
    Ok(faults_set_response(&node.faults.active_faults()))
}

fn faults_set_response(active: &[NetworkLinkFault]) -> HttpResponse {
    let mut response = HttpResponse::Ok().json(active);
    let action = if active.is_empty() { "link faults cleared" } else { "link faults injected" };
    response.extensions_mut().insert(AdminAction(action.to_owned()));
    response
}

/// Check liveness
///
/// Succeeds whenever the process is running, with or without a quorum.
#[utoipa::path(get, path = route::LIVEZ, operation_id = "livez", tag = "health", security(()),
    responses((status = 200, description = "The process is running", body = String, content_type = "text/plain; charset=utf-8"), CommonErrors))]
pub async fn livez(request: HttpRequest) -> HttpResponse {
    let mut response = HttpResponse::Ok();
    // Clients also use this route to ask how much of their uploads has arrived.
    if let Some(report) = upload_progress::report(&request) {
        response.insert_header((UPLOAD_REPORT, report));
    }
    response.content_type("text/plain; charset=utf-8").body("live\n")
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct ReadinessUrlQuery {
    /// With `store`, also checks that the node can serve reads, writes and image views.
    #[serde(rename = "for", default)]
    #[param(inline)]
    need: ReadinessKind,
}

/// Check readiness
///
/// Succeeds if the node accepts jobs. With `for=store`, the node must also be able to serve reads, writes and views,
/// all of which require contact with a coordinator and a completed state sync.
#[utoipa::path(get, path = route::READYZ, operation_id = "readyz", tag = "health", security(()), params(ReadinessUrlQuery),
    responses((status = 200, description = "The node is ready", body = String, content_type = "text/plain; charset=utf-8"), ReadinessErrors))]
pub async fn readyz(node: web::Data<Node>, query: web::Query<ReadinessUrlQuery>) -> Result<&'static str, ApiError> {
    node.check_ready(query.need)?;
    Ok("ready\n")
}

#[cfg(test)]
mod tests {
    use image_cloud_protocol::id::NodeId;

    use super::*;

    #[test]
    fn healing_is_recorded_as_clearing_faults() {
        let action =
            |faults: &[NetworkLinkFault]| faults_set_response(faults).extensions().get::<AdminAction>().cloned();
        let cut = NetworkLinkFault { cut_in: true, ..NetworkLinkFault::none(NodeId(2)) };
        assert_eq!(action(&[cut]), Some(AdminAction("link faults injected".to_owned())));
        assert_eq!(action(&[]), Some(AdminAction("link faults cleared".to_owned())));
    }
}
