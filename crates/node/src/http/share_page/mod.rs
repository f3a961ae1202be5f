//! The share link page, served on a dedicated port.
//!
//! The port accepts plain HTTP on loopback from a local TLS proxy, so share links can be public without exposing the
//! rest of the node. Paths are never logged, because an email client may have moved a link's secret into the path.

use std::io;
use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;

use actix_web::body::SizedStream;
use actix_web::http::header::{AUTHORIZATION, CACHE_CONTROL, CONTENT_SECURITY_POLICY, REFERRER_POLICY};
use actix_web::middleware::DefaultHeaders;
use actix_web::{App, HttpRequest, HttpResponse, web};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use image_cloud_base::id::UserId;
use image_cloud_base::protocol::blobs::FileHash;
use image_cloud_base::protocol::problem::ProblemCode;
use image_cloud_base::protocol::share_links::{LinkViewRequest, link_id};

use super::blobs::pieces;
use super::error::Refusal;
use super::{body_limits, server};
use crate::services::Node;

const PAGE: &str = include_str!("page.html");
const STYLE: &str = include_str!("style.css");
const SCRIPT: &str = include_str!("script.js");

/// The `Authorization` scheme for share link tokens.
const SCHEME: &str = "Image-Cloud-Link ";

/// Allows only the page's own resources and the images that it decrypts, and forbids framing.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src blob: data:; base-uri 'none'; \
    form-action 'none'; frame-ancestors 'none'";

const CONNECTIONS: u32 = 1024;
const CONNECTION_TIME: Duration = Duration::from_secs(600);

/// Serves share links on `listener` until the returned server is stopped. Must be called inside an actor system.
pub fn serve_links(listener: TcpListener, node: Arc<Node>) -> io::Result<server::Server> {
    let shared = web::Data::from(node);
    let app = move || {
        let headers = DefaultHeaders::new()
            .add((CONTENT_SECURITY_POLICY, POLICY))
            .add((REFERRER_POLICY, "no-referrer"))
            .add((CACHE_CONTROL, "no-store"))
            .add(("x-robots-tag", "noindex"))
            .add(("x-content-type-options", "nosniff"));
        App::new()
            .app_data(shared.clone())
            .wrap(headers)
            .route("/look", web::get().to(look))
            .route("/kept/{hash}", web::get().to(file))
            .route("/view", web::post().to(view))
            .route("/style.css", web::get().to(async || text("text/css; charset=utf-8", STYLE)))
            .route("/script.js", web::get().to(async || text("text/javascript; charset=utf-8", SCRIPT)))
            // Serve the page on all other paths: if a link's `#` was encoded as %23, its secret is in the path.
            .default_service(web::get().to(async || text("text/html; charset=utf-8", PAGE)))
    };
    let bounds = server::Bounds { threads: 1, connections: CONNECTIONS, connection_time: CONNECTION_TIME };
    server::Server::start(listener, None, &bounds, app)
}

fn text(form: &'static str, text: &'static str) -> HttpResponse {
    HttpResponse::Ok().content_type(form).body(text)
}

/// Derives the share link ID from the request's token. During a simulated failure, waits until the node recovers.
async fn link(node: &Node, request: &HttpRequest) -> Result<UserId, Refusal> {
    if let Some(over) = node.shared.until_failure_ends() {
        over.await;
    }
    let shown = request.headers().get(AUTHORIZATION).and_then(|value| value.to_str().ok()?.strip_prefix(SCHEME));
    let token = shown.and_then(|token| BASE64_STANDARD.decode(token).ok()?.try_into().ok());
    let token = token.ok_or_else(|| Refusal::new(ProblemCode::BadRequest, "the token of a link is expected"))?;
    Ok(link_id(&token))
}

async fn look(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, Refusal> {
    let link = link(&node, &request).await?;
    Ok(HttpResponse::Ok().json(node.rights.look_at_link(link).await?))
}

async fn file(node: web::Data<Node>, request: HttpRequest, hash: web::Path<String>) -> Result<HttpResponse, Refusal> {
    let link = link(&node, &request).await?;
    let hash: FileHash = hash.parse().map_err(|why: String| Refusal::new(ProblemCode::BadRequest, why))?;
    let (there, file, turn) = node.rights.file_of_link(link, hash).await?;
    let body = SizedStream::new(file.bytes, pieces(there, node.into_inner(), turn));
    Ok(HttpResponse::Ok().content_type("application/octet-stream").body(body))
}

async fn view(
    node: web::Data<Node>,
    request: HttpRequest,
    asked: body_limits::Json<LinkViewRequest>,
) -> Result<HttpResponse, Refusal> {
    let link = link(&node, &request).await?;
    Ok(HttpResponse::Ok().json(node.rights.view_by_link(link, asked.0).await?))
}
