//! The node's HTTP API.
//!
//! Each handler parses the request, calls the corresponding [`Node`] service and encodes the response.

mod admin_token;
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

pub use admin_token::AdminTokenFile;
pub use authorization::HttpAccessPolicy;
pub use chunked_body::MemoryReservationGuard;
pub use openapi::openapi_json;
pub use server::RunningHttpServer;
pub use share_page::serve_share_links;
pub use standby::{StandbyState, serve_standby};
pub use tls::{ServerCertificate, server_config};

use image_cloud_base::thread_scheduling;

use crate::services::Node;

/// A bound socket and its server settings.
pub struct HttpListener {
    pub listener: TcpListener,
    pub settings: HttpServerSettings,
}

/// Settings of the HTTP server.
#[derive(Clone, Debug)]
pub struct HttpServerSettings {
    pub access: HttpAccessPolicy,
    /// TLS configuration. `None` serves plain HTTP.
    pub tls: Option<rustls::ServerConfig>,
    /// Maximum number of concurrent connections. Further connections wait in the accept queue.
    pub connections: u32,
    /// Maximum connection age. An older connection is closed after its next response.
    pub connection_time: Duration,
}

/// Starts one HTTP server per listener. Each runs until it is stopped. Must be called inside an actor system.
pub fn serve(listeners: Vec<HttpListener>, node: Arc<Node>, threads: usize) -> std::io::Result<Vec<RunningHttpServer>> {
    let node_data = web::Data::from(node);
    let watch_slots = web::Data::new(kv_watch::WatcherLimiter::default());
    let body_budget = web::Data::new(body_limits::BodyMemoryBudget::default());
    let backup_limiter = web::Data::new(backup::BackupLimiter::default());
    let guesses = web::Data::new(join::GuessLimiter::default());
    let mailbox = web::Data::new(parking_lot::Mutex::new(mailbox::Mailbox::default()));
    let relays = web::Data::new(relay::RelayState::default());
    let request_metrics = web::Data::new(request_metrics::RequestMetrics::new().map_err(std::io::Error::other)?);
    let limits = node_data.limits;
    // The content type of a body is ignored here and in `SmallJsonBody`.
    let json_config = web::JsonConfig::default().limit(limits.json_bytes()).content_type_required(false);
    let json_config = json_config.error_handler(error::json_error);
    let start_server = |HttpListener { listener, settings }: HttpListener| {
        let HttpServerSettings { access, tls, connections, connection_time } = settings;
        let access = web::Data::new(access);
        let uploads = web::Data::new(upload_progress::OpenUploads::new(limits.upload_time, connection_time));
        let (node_data, watch_slots, body_budget) = (node_data.clone(), watch_slots.clone(), body_budget.clone());
        let (backup_limiter, relays, json_config) = (backup_limiter.clone(), relays.clone(), json_config.clone());
        let (request_metrics, guesses, mailbox) = (request_metrics.clone(), guesses.clone(), mailbox.clone());
        let app = move || {
            // Runs once per server thread.
            thread_scheduling::set_batch_scheduling();
            App::new()
                .app_data(web::Data::new(connection_fairness::ConnectionYieldBudget::default()))
                .app_data(node_data.clone())
                .app_data(access.clone())
                .app_data(uploads.clone())
                .app_data(watch_slots.clone())
                .app_data(body_budget.clone())
                .app_data(backup_limiter.clone())
                .app_data(guesses.clone())
                .app_data(mailbox.clone())
                .app_data(relays.clone())
                .app_data(request_metrics.clone())
                .app_data(web::PayloadConfig::new(limits.request_bytes()))
                .app_data(json_config.clone())
                .app_data(web::QueryConfig::default().error_handler(error::query_error))
                .wrap(from_fn(middleware::pre_routing))
                .configure(|config| routes::register(config, &access))
        };
        RunningHttpServer::start(
            listener,
            tls,
            &server::HttpServerLimits { threads, connections, connection_time },
            app,
        )
    };
    listeners.into_iter().map(start_server).collect()
}
