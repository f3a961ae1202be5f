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
use image_cloud_base::protocol::problem_details::ProblemCode;
use image_cloud_base::protocol::share_links::{ShareLinkViewRequest, link_id};

use super::blobs::stream_file;
use super::error::ApiError;
use super::{body_limits, server};
use crate::services::Node;

const PAGE: &str = include_str!("page.html");
const STYLE: &str = include_str!("style.css");
const SCRIPT: &str = include_str!("script.js");

/// The `Authorization` scheme for share link tokens.
const AUTH_SCHEME: &str = "Image-Cloud-Link ";

/// Allows only the page's own resources and the images that it decrypts, and forbids framing.
const CSP: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src blob: data:; base-uri \
     'none'; form-action 'none'; frame-ancestors 'none'";

const MAX_CONNECTIONS: u32 = 1024;
const CONNECTION_TTL: Duration = Duration::from_secs(600);

/// Serves share links on `listener` until the returned server is stopped. Must be called inside an actor system.
pub fn serve_share_links(listener: TcpListener, node: Arc<Node>) -> io::Result<server::RunningHttpServer> {
    let node_data = web::Data::from(node);
    let app = move || {
        let headers = DefaultHeaders::new()
            .add((CONTENT_SECURITY_POLICY, CSP))
            .add((REFERRER_POLICY, "no-referrer"))
            .add((CACHE_CONTROL, "no-store"))
            .add(("x-robots-tag", "noindex"))
            .add(("x-content-type-options", "nosniff"));
        App::new()
            .app_data(node_data.clone())
            .wrap(headers)
            .route("/look", web::get().to(get_status))
            .route("/kept/{hash}", web::get().to(get_blob))
            .route("/readyz", web::get().to(super::share_link_health::readyz))
            .route("/view", web::post().to(record_view))
            .route("/style.css", web::get().to(async || static_response("text/css; charset=utf-8", STYLE)))
            .route("/script.js", web::get().to(async || static_response("text/javascript; charset=utf-8", SCRIPT)))
            // Serve the page on all other paths: if a link's `#` was encoded as %23, its secret is in the path.
            .default_service(web::get().to(async || static_response("text/html; charset=utf-8", PAGE)))
    };
    let limits = server::HttpServerLimits { threads: 1, connections: MAX_CONNECTIONS, connection_time: CONNECTION_TTL };
    server::RunningHttpServer::start(listener, None, &limits, app)
}

fn static_response(content_type: &'static str, body: &'static str) -> HttpResponse {
    HttpResponse::Ok().content_type(content_type).body(body)
}

/// Derives the share link ID from the request's token. During a simulated failure, waits until the node recovers.
async fn authenticate_link(node: &Node, request: &HttpRequest) -> Result<UserId, ApiError> {
    if let Some(recovery) = node.shared.until_failure_ends() {
        recovery.await;
    }
    let credentials =
        request.headers().get(AUTHORIZATION).and_then(|value| value.to_str().ok()?.strip_prefix(AUTH_SCHEME));
    let token = credentials.and_then(|token| BASE64_STANDARD.decode(token).ok()?.try_into().ok());
    let token = token.ok_or_else(|| ApiError::new(ProblemCode::BadRequest, "missing or invalid share link token"))?;
    Ok(link_id(&token))
}

async fn get_status(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, ApiError> {
    let link = authenticate_link(&node, &request).await?;
    Ok(HttpResponse::Ok().json(node.rights.link_status(link).await?))
}

async fn get_blob(
    node: web::Data<Node>,
    request: HttpRequest,
    hash: web::Path<String>,
) -> Result<HttpResponse, ApiError> {
    let link = authenticate_link(&node, &request).await?;
    let hash: FileHash = hash.parse().map_err(|error: String| ApiError::new(ProblemCode::BadRequest, error))?;
    let (file, blob, permit) = node.rights.open_link_blob(link, hash).await?;
    let body = SizedStream::new(blob.bytes, stream_file(file, node.into_inner(), permit));
    Ok(HttpResponse::Ok().content_type("application/octet-stream").body(body))
}

async fn record_view(
    node: web::Data<Node>,
    request: HttpRequest,
    view_request: body_limits::SmallJsonBody<ShareLinkViewRequest>,
) -> Result<HttpResponse, ApiError> {
    let link = authenticate_link(&node, &request).await?;
    Ok(HttpResponse::Ok().json(node.rights.record_link_view(link, view_request.0).await?))
}
