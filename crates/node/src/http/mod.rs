//! The node's HTTP API.
//!
//! A handler reads the request, calls the service of the [`Node`] that does it, and writes the answer.

mod access;
mod addresses;
mod backup;
mod body;
mod bulk;
mod caller;
mod guard;
mod images;
mod joint;
mod kept;
mod kv;
mod letters;
mod link_page;
mod links;
mod log;
mod measured;
mod members;
mod metrics;
mod node;
mod openapi;
mod outgoing;
mod refusal;
mod responses;
mod routes;
mod server;
mod sharing;
mod standby;
mod tls;
mod token;
mod turns;
mod upgrade;
mod users;
mod watch;

use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;

use actix_web::middleware::from_fn;
use actix_web::{App, web};

pub use access::Access;
pub use link_page::serve_links;
pub use openapi::openapi_json;
pub use server::Server;
pub use standby::{Standby, stand_by};
pub use tls::{Certificate, server_config};
pub use token::TokenFile;

use crate::node::Node;
use crate::scheduling;

/// A bound listener, and the settings for those who call there.
pub struct Door {
    pub listener: TcpListener,
    pub settings: ServerSettings,
}

/// Settings of the HTTP server.
#[derive(Clone, Debug)]
pub struct ServerSettings {
    pub access: Access,
    /// The server's TLS settings. `None` serves HTTP without encryption.
    pub tls: Option<rustls::ServerConfig>,
    /// Most connections at a time. Further ones wait in the listener's backlog.
    pub connections: u32,
    /// Age from which a connection is closed with its next answer.
    pub connection_time: Duration,
}

/// Serves HTTP at each door until its returned server is stopped. Call it inside an actor system.
///
/// # Errors
/// The system refused a listener.
pub fn serve(doors: Vec<Door>, node: Arc<Node>, threads: usize) -> std::io::Result<Vec<Server>> {
    let shared = web::Data::from(node);
    let places = web::Data::new(watch::Places::default());
    let memory = web::Data::new(body::BodyMemory::default());
    let backups = web::Data::new(backup::Turn::default());
    let joints = web::Data::new(joint::Relays::default());
    let measured = web::Data::new(measured::Measured::new().map_err(std::io::Error::other)?);
    let limits = shared.limits;
    // The content type of a body is ignored here and in `body::Json`.
    let json = web::JsonConfig::default().limit(limits.json_bytes()).content_type_required(false);
    let json = json.error_handler(refusal::bad_json);
    let open = |Door { listener, settings }: Door| {
        let ServerSettings { access, tls, connections, connection_time } = settings;
        let access = web::Data::new(access);
        let (shared, places, memory) = (shared.clone(), places.clone(), memory.clone());
        let (backups, joints, json) = (backups.clone(), joints.clone(), json.clone());
        let measured = measured.clone();
        let app = move || {
            // This runs once on each thread of the server.
            scheduling::bulk();
            App::new()
                .app_data(web::Data::new(turns::Turns::default()))
                .app_data(shared.clone())
                .app_data(access.clone())
                .app_data(places.clone())
                .app_data(memory.clone())
                .app_data(backups.clone())
                .app_data(joints.clone())
                .app_data(measured.clone())
                .app_data(web::PayloadConfig::new(limits.request_bytes()))
                .app_data(json.clone())
                .app_data(web::QueryConfig::default().error_handler(refusal::bad_query))
                .wrap(from_fn(guard::guard))
                .configure(|config| routes::register(config, &access))
        };
        Server::start(listener, tls, &server::Bounds { threads, connections, connection_time }, app)
    };
    doors.into_iter().map(open).collect()
}
