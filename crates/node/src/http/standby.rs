//! The HTTP server of a node in standby. It serves liveness, status and events, and accepts the restart command. Other
//! requests are rejected, so that clients fail over to another node.
//!
//! A node enters standby after the shutdown command: its process keeps running, but takes no part in the cluster.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;

use actix_web::body::BoxBody;
use actix_web::dev::{ServiceRequest, ServiceResponse};
use actix_web::guard::{Any, Get, Head};
use actix_web::middleware::{Next, from_fn};
use actix_web::{App, Error, HttpResponse, Route, web};
use image_cloud_protocol::job::route;
use image_cloud_protocol::problem_details::ProblemCode;
use image_cloud_protocol::status::{NodeControlResponse, NodeStatus};
use tokio::sync::Notify;

use super::authorization::{HttpAccessPolicy, RequiredAuth, SignatureCheckStage};
use super::error::{self, ApiError};
use super::server::{HttpServerLimits, RunningHttpServer};
use super::{HttpServerSettings, middleware, node_control};
use crate::state::SharedNodeState;

/// The state of a node in standby.
#[derive(Debug)]
pub(crate) struct StandbyState {
    /// The status reported while in standby.
    pub status: NodeStatus,
    /// Shared node state, including the event log.
    pub shared: Arc<SharedNodeState>,
    /// The node's HTTP address.
    pub address: SocketAddr,
    /// The node's host names in the cluster.
    pub names: Vec<String>,
    /// Notified when a restart is requested.
    pub restart: Notify,
}

/// Starts the standby HTTP server, the counterpart of [`serve`](super::serve) for an active node.
pub(crate) fn serve_standby(
    listener: TcpListener,
    settings: HttpServerSettings,
    standby: Arc<StandbyState>,
) -> io::Result<RunningHttpServer> {
    let HttpServerSettings { access, tls, connections, connection_time } = settings;
    let access = web::Data::new(access);
    let standby = web::Data::from(standby);
    let app = move || {
        let get_or_head = || web::route().guard(Any(Get()).or(Head()));
        let protect = |route: Route, auth| access.protect(route, auth, SignatureCheckStage::Middleware);
        App::new()
            .app_data(access.clone())
            .app_data(standby.clone())
            .app_data(web::QueryConfig::default().error_handler(error::query_error))
            .wrap(from_fn(require_known_host))
            .route(route::LIVEZ, get_or_head().to(node_control::livez))
            .route(route::STATUS, protect(get_or_head().to(status), RequiredAuth::ReadTokenIfRemote))
            .route(route::EVENTS, protect(get_or_head().to(events), RequiredAuth::ReadTokenIfRemote))
            .route(route::SHUTDOWN, protect(web::post().to(shutdown), RequiredAuth::Token))
            .route(route::RESTART, protect(web::post().to(restart), RequiredAuth::Token))
            .default_service(web::to(not_active))
    };
    RunningHttpServer::start(listener, tls, &HttpServerLimits { threads: 1, connections, connection_time }, app)
}

async fn require_known_host(
    access: web::Data<HttpAccessPolicy>,
    standby: web::Data<StandbyState>,
    request: ServiceRequest,
    next: Next<BoxBody>,
) -> Result<ServiceResponse, Error> {
    let is_known_name = |host: &str| standby.names.iter().any(|name| name.eq_ignore_ascii_case(host));
    middleware::check_host_and_origin(standby.address, is_known_name, &access, request.request())?;
    next.call(request).await
}

async fn status(standby: web::Data<StandbyState>) -> HttpResponse {
    node_control::status_response().json(&standby.status)
}

async fn events(standby: web::Data<StandbyState>, query: web::Query<node_control::NodeEventsUrlQuery>) -> HttpResponse {
    HttpResponse::Ok().json(standby.shared.events.since(query.since))
}

/// Does nothing, because the node is already in standby.
async fn shutdown(standby: web::Data<StandbyState>) -> HttpResponse {
    accepted_response(&standby)
}

async fn restart(standby: web::Data<StandbyState>) -> HttpResponse {
    standby.restart.notify_one();
    accepted_response(&standby)
}

/// Acknowledges a command. `stood_by` reports that the node was in standby when the command arrived.
fn accepted_response(standby: &StandbyState) -> HttpResponse {
    HttpResponse::Accepted().json(NodeControlResponse { node: standby.status.node, stood_by: true })
}

async fn not_active(standby: web::Data<StandbyState>) -> Result<HttpResponse, ApiError> {
    let node = standby.status.node;
    let detail = format!("node {node} is in standby; hint: run `client restart {node}`");
    Err(ApiError::new(ProblemCode::NotActive, detail))
}
