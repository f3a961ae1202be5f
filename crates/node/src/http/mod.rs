//! The node's HTTP API.
//!
//! Each handler parses the request, calls the corresponding [`Node`] service and encodes the response.

mod announcements;
mod authorization;
mod backup;
mod blobs;
mod body_limits;
mod chunked_body;
mod connection_fairness;
mod error;
mod image_jobs;
mod inbox;
mod job_clients;
mod join;
mod kv;
mod kv_bulk;
mod kv_watch;
mod lan_addresses;
mod log_tail;
mod mailbox;
mod members;
mod metrics;
mod middleware;
mod node_control;
mod openapi;
mod openapi_errors;
mod openapi_schemas;
mod owners;
mod relay;
mod request_metrics;
mod rights;
mod routes;
mod server;
mod share_link_health;
mod share_links;
mod share_page;
mod signature_auth;
mod standby;
mod tls;
mod upgrade;
mod upload_progress;
mod users;

use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;

use actix_web::middleware::from_fn;
use actix_web::{App, web};

pub(crate) use authorization::HttpAccessPolicy;
pub use openapi::openapi_json;
pub(crate) use server::RunningHttpServer;
pub(crate) use share_page::serve_share_links;
pub(crate) use standby::{StandbyState, serve_standby};
pub use tls::{ServerCertificate, server_config};

use image_cloud_base::thread_scheduling;

use crate::services::Node;

/// A bound socket and its server settings.
pub(crate) struct HttpListener {
    pub listener: TcpListener,
    pub settings: HttpServerSettings,
}

/// Settings of the HTTP server.
#[derive(Clone, Debug)]
pub(crate) struct HttpServerSettings {
    pub access: HttpAccessPolicy,
    /// TLS configuration. `None` serves plain HTTP.
    pub tls: Option<rustls::ServerConfig>,
    /// Maximum number of concurrent connections. Further connections wait in the accept queue.
    pub connections: u32,
    /// Maximum connection age. An older connection is closed after its next response.
    pub connection_time: Duration,
}

/// Starts one HTTP server per listener. Each runs until it is stopped. Must be called inside an actor system.
pub(crate) fn serve(
    listeners: Vec<HttpListener>,
    node: Arc<Node>,
    threads: usize,
) -> std::io::Result<Vec<RunningHttpServer>> {
    let state = SharedAppState::new(node)?;
    let mut servers = Vec::new();
    for listener in listeners {
        servers.push(start_server(listener, state.clone(), threads)?);
    }
    Ok(servers)
}

fn start_server(listener: HttpListener, state: SharedAppState, threads: usize) -> std::io::Result<RunningHttpServer> {
    let HttpServerSettings { access, tls, connections, connection_time } = listener.settings;
    let request_limits = state.node.limits;
    let access = web::Data::new(access);
    let uploads = web::Data::new(upload_progress::OpenUploads::new(request_limits.upload_time, connection_time));
    // The content type of a body is ignored here and in `SmallJsonBody`.
    let json_config = web::JsonConfig::default()
        .limit(request_limits.json_bytes())
        .content_type_required(false)
        .error_handler(error::json_error);

    // Each server thread calls this once.
    let build_app = move || {
        thread_scheduling::set_batch_scheduling();
        App::new()
            .app_data(web::Data::new(connection_fairness::ConnectionYieldBudget::default()))
            .app_data(state.node.clone())
            .app_data(access.clone())
            .app_data(uploads.clone())
            .app_data(state.watcher_limiter.clone())
            .app_data(state.body_budget.clone())
            .app_data(state.backup_limiter.clone())
            .app_data(state.guess_limiter.clone())
            .app_data(state.mailbox.clone())
            .app_data(state.relays.clone())
            .app_data(state.request_metrics.clone())
            .app_data(web::PayloadConfig::new(request_limits.request_bytes()))
            .app_data(json_config.clone())
            .app_data(web::QueryConfig::default().error_handler(error::query_error))
            .wrap(from_fn(middleware::pre_routing))
            .configure(|config| routes::register(config, &access))
    };
    let server_limits = server::HttpServerLimits { threads, connections, connection_time };
    RunningHttpServer::start(listener.listener, tls, &server_limits, build_app)
}

/// The state that the servers of all listeners share.
#[derive(Clone)]
struct SharedAppState {
    node: web::Data<Node>,
    watcher_limiter: web::Data<kv_watch::WatcherLimiter>,
    body_budget: web::Data<body_limits::BodyMemoryBudget>,
    backup_limiter: web::Data<backup::BackupLimiter>,
    guess_limiter: web::Data<join::GuessLimiter>,
    mailbox: web::Data<parking_lot::Mutex<mailbox::Mailbox>>,
    relays: web::Data<relay::RelayState>,
    request_metrics: web::Data<request_metrics::RequestMetrics>,
}

impl SharedAppState {
    fn new(node: Arc<Node>) -> std::io::Result<SharedAppState> {
        Ok(SharedAppState {
            node: web::Data::from(node),
            watcher_limiter: web::Data::default(),
            body_budget: web::Data::default(),
            backup_limiter: web::Data::default(),
            guess_limiter: web::Data::default(),
            mailbox: web::Data::default(),
            relays: web::Data::default(),
            request_metrics: web::Data::new(request_metrics::RequestMetrics::new().map_err(std::io::Error::other)?),
        })
    }
}
