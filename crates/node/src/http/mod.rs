//! The node's HTTP API.
//!
//! Each handler parses the request, calls the corresponding [`Node`] service and encodes the response.

mod addresses;
mod admin_token;
mod auth;
mod authorization;
mod backup;
mod blobs;
mod body_limits;
mod bulk;
mod chunked_body;
mod error;
mod fairness;
mod images;
mod inbox;
mod kv;
mod log_tail;
mod members;
mod metrics;
mod middleware;
mod node;
mod openapi;
mod openapi_errors;
mod relay;
mod request_metrics;
mod rights;
mod routes;
mod server;
mod share_links;
mod share_page;
mod standby;
mod tls;
mod upgrade;
mod users;
mod watch;

use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;

use actix_web::middleware::from_fn;
use actix_web::{App, web};

pub use admin_token::TokenFile;
pub use authorization::Access;
pub use chunked_body::Sending;
pub use openapi::openapi_json;
pub use server::Server;
pub use share_page::serve_links;
pub use standby::{Standby, stand_by};
pub use tls::{Certificate, server_config};

use image_cloud_base::scheduling;

use crate::services::Node;

/// A bound socket and its server settings.
pub struct Door {
    pub listener: TcpListener,
    pub settings: ServerSettings,
}

/// Settings of the HTTP server.
#[derive(Clone, Debug)]
pub struct ServerSettings {
    pub access: Access,
    /// TLS configuration. `None` serves plain HTTP.
    pub tls: Option<rustls::ServerConfig>,
    /// Maximum number of concurrent connections. Further connections wait in the accept queue.
    pub connections: u32,
    /// Maximum connection age. An older connection is closed after its next response.
    pub connection_time: Duration,
}

/// Starts one HTTP server per listener. Each runs until it is stopped. Must be called inside an actor system.
pub fn serve(doors: Vec<Door>, node: Arc<Node>, threads: usize) -> std::io::Result<Vec<Server>> {
    let shared = web::Data::from(node);
    let places = web::Data::new(watch::Places::default());
    let memory = web::Data::new(body_limits::BodyMemory::default());
    let backups = web::Data::new(backup::Turn::default());
    let joints = web::Data::new(relay::Relays::default());
    let measured = web::Data::new(request_metrics::Measured::new().map_err(std::io::Error::other)?);
    let limits = shared.limits;
    // The content type of a body is ignored here and in `body::Json`.
    let json = web::JsonConfig::default().limit(limits.json_bytes()).content_type_required(false);
    let json = json.error_handler(error::bad_json);
    let open = |Door { listener, settings }: Door| {
        let ServerSettings { access, tls, connections, connection_time } = settings;
        let access = web::Data::new(access);
        let (shared, places, memory) = (shared.clone(), places.clone(), memory.clone());
        let (backups, joints, json) = (backups.clone(), joints.clone(), json.clone());
        let measured = measured.clone();
        let app = move || {
            // Runs once per server thread.
            scheduling::bulk();
            App::new()
                .app_data(web::Data::new(fairness::Turns::default()))
                .app_data(shared.clone())
                .app_data(access.clone())
                .app_data(places.clone())
                .app_data(memory.clone())
                .app_data(backups.clone())
                .app_data(joints.clone())
                .app_data(measured.clone())
                .app_data(web::PayloadConfig::new(limits.request_bytes()))
                .app_data(json.clone())
                .app_data(web::QueryConfig::default().error_handler(error::bad_query))
                .wrap(from_fn(middleware::guard))
                .configure(|config| routes::register(config, &access))
        };
        Server::start(listener, tls, &server::Bounds { threads, connections, connection_time }, app)
    };
    doors.into_iter().map(open).collect()
}
