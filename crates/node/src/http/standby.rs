//! HTTP at a node that was shut down by command and stands by. It says that it lives and how it is, and takes the command to restart. It
//! refuses all other calls, so that clients go to another node.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;

use actix_web::body::BoxBody;
use actix_web::dev::{ServiceRequest, ServiceResponse};
use actix_web::guard::{Any, Get, Head};
use actix_web::middleware::{Next, from_fn};
use actix_web::{App, Error, HttpRequest, HttpResponse, Route, web};
use image_cloud_base::protocol::job::route;
use image_cloud_base::protocol::problem::ProblemCode;
use image_cloud_base::protocol::status::{NodeStatus, StandbyAnswer};
use tokio::sync::Notify;

use super::authorization::{Access, Needs, Verifier};
use super::error::{self, Refusal};
use super::server::{Bounds, Server};
use super::{ServerSettings, middleware, node};
use crate::state::Shared;

/// The state of a node that stands by.
#[derive(Debug)]
pub struct Standby {
    /// The status that it reports.
    pub status: NodeStatus,
    /// What has happened at it.
    pub shared: Arc<Shared>,
    /// The node's HTTP address.
    pub address: SocketAddr,
    /// The host names by which the cluster knows it.
    pub names: Vec<String>,
    /// Notified when the node must take part again.
    pub restart: Notify,
}

/// Serves HTTP for a node that stands by, as [`serve`](super::serve) does for one that takes part.
///
/// # Errors
/// The system refused the listener.
pub fn stand_by(listener: TcpListener, settings: ServerSettings, standby: Arc<Standby>) -> io::Result<Server> {
    let ServerSettings { access, tls, connections, connection_time } = settings;
    let (access, standby) = (web::Data::new(access), web::Data::from(standby));
    let app = move || {
        let read = || web::route().guard(Any(Get()).or(Head()));
        let protect = |route: Route, needs| access.protect(route, needs, Verifier::Middleware);
        App::new()
            .app_data(access.clone())
            .app_data(standby.clone())
            .app_data(web::QueryConfig::default().error_handler(error::bad_query))
            .wrap(from_fn(require_known_host))
            .route(route::LIVEZ, read().to(node::livez))
            .route(route::STATUS, protect(read().to(status), Needs::LookElsewhere))
            .route(route::EVENTS, protect(read().to(events), Needs::LookElsewhere))
            .route(route::SHUTDOWN, protect(web::post().to(shutdown), Needs::Token))
            .route(route::RESTART, protect(web::post().to(restart), Needs::Token))
            .default_service(web::to(not_active))
    };
    Server::start(listener, tls, &Bounds { threads: 1, connections, connection_time }, app)
}

async fn require_known_host(
    access: web::Data<Access>,
    standby: web::Data<Standby>,
    request: ServiceRequest,
    next: Next<BoxBody>,
) -> Result<ServiceResponse, Error> {
    let is_named = |host: &str| standby.names.iter().any(|name| name.eq_ignore_ascii_case(host));
    middleware::only_known_hosts(standby.address, is_named, &access, request.request())?;
    next.call(request).await
}

async fn status(standby: web::Data<Standby>) -> HttpResponse {
    HttpResponse::Ok().json(&standby.status)
}

async fn events(
    standby: web::Data<Standby>,
    request: HttpRequest,
    query: web::Query<node::EventsQuery>,
) -> HttpResponse {
    node::events_response(&standby.shared, &request, &query)
}

async fn shutdown(standby: web::Data<Standby>) -> HttpResponse {
    HttpResponse::Accepted().json(StandbyAnswer { node: standby.status.node, stood_by: true })
}

async fn restart(standby: web::Data<Standby>) -> HttpResponse {
    standby.restart.notify_one();
    shutdown(standby).await
}

async fn not_active(standby: web::Data<Standby>) -> Result<HttpResponse, Refusal> {
    let node = standby.status.node;
    let detail = format!("node {node} stands by: `client restart {node}` lets it take part again");
    Err(Refusal::new(ProblemCode::NotActive, detail))
}
