//! The share link page, served on a dedicated port.
//!
//! The port accepts plain HTTP on loopback from a local TLS proxy, so share links can be public without exposing the
//! rest of the node.
//!
//! A link's secret follows the `#` of its URL, so browsers do not send it. But an email client may encode the `#` as
//! `%23`, which makes the secret part of the path. Paths are therefore never logged.

mod document;

use std::io;
use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;

use actix_web::body::BoxBody;
use actix_web::dev::{ServiceRequest, ServiceResponse};
use actix_web::http::header::{AUTHORIZATION, CACHE_CONTROL, CONTENT_SECURITY_POLICY, REFERRER_POLICY};
use actix_web::middleware::{DefaultHeaders, Next, from_fn};
use actix_web::{App, HttpRequest, HttpResponse, Route, guard, web};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use image_cloud_protocol::blobs::FileHash;
use image_cloud_protocol::id::{ImageId, UserId};
use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};
use image_cloud_protocol::share_links::{ShareLinkViewRequest, ShareLinkVisitorInfo, link_id};
use serde::{Deserialize, Serialize};

use self::document::DOCUMENT;
use super::blobs::download_response;
use super::error::ApiError;
use super::{body_limits, server};
use crate::pause;
use crate::services::Node;

/// The `Authorization` scheme for share link tokens.
const AUTH_SCHEME: &str = "Image-Cloud-Link ";

const MAX_CONNECTIONS: u32 = 1024;
const CONNECTION_TTL: Duration = Duration::from_secs(600);

/// Serves share links on `listener` until the returned server is stopped. Must be called inside an actor system.
pub(crate) fn serve_share_links(listener: TcpListener, node: Arc<Node>) -> io::Result<server::RunningHttpServer> {
    let node_data = web::Data::from(node);
    let app = move || {
        let headers = DefaultHeaders::new()
            .add((CONTENT_SECURITY_POLICY, DOCUMENT.content_security_policy.as_str()))
            .add((REFERRER_POLICY, "no-referrer"))
            .add((CACHE_CONTROL, "no-store"))
            .add(("x-robots-tag", "noindex"))
            .add(("x-content-type-options", "nosniff"));
        App::new()
            .app_data(node_data.clone())
            .wrap(from_fn(track_pauses_and_connection_age))
            .wrap(headers)
            .route("/readyz", web::get().to(super::share_link_health::readyz))
            .configure(|config| register_routes(config, ""))
            // A proxy may serve links under a path prefix without stripping it, so accept any prefix too.
            .configure(|config| register_routes(config, "/{prefix:.*}"))
            // Serve the page on all other paths: if a link's `#` was encoded as %23, its secret is in the path.
            .service(web::resource("/{path:.*}").route(get_or_head().to(get_page)))
    };
    let limits = server::HttpServerLimits { threads: 1, connections: MAX_CONNECTIONS, connection_time: CONNECTION_TTL };
    let tls = None;
    server::RunningHttpServer::start(listener, tls, &limits, app)
}

/// Records when the request arrived, so that a view that waited through a pause of this process is rejected (see
/// [`pause`]). Also closes a connection that has outlived [`CONNECTION_TTL`], so that the proxy opens a new one.
async fn track_pauses_and_connection_age(
    request: ServiceRequest,
    next: Next<BoxBody>,
) -> actix_web::Result<ServiceResponse> {
    let arrival = server::request_arrival(request.request());
    let mut response = pause::serve_request(arrival, next.call(request)).await?;
    server::close_if_expired(&mut response);
    Ok(response)
}

/// Registers the routes that the page's script calls: for the link's status, for a stored file (blob), and to use a
/// view.
fn register_routes(config: &mut web::ServiceConfig, prefix: &str) {
    config
        .service(web::resource(format!("{prefix}/look")).route(get_or_head().to(get_status)))
        .service(web::resource(format!("{prefix}/kept/{{hash}}")).route(get_or_head().to(get_blob)))
        .service(web::resource(format!("{prefix}/view")).route(web::post().to(record_view)));
}

fn get_or_head() -> Route {
    web::route().guard(guard::Any(guard::Get()).or(guard::Head()))
}

async fn get_page() -> HttpResponse {
    HttpResponse::Ok().content_type("text/html; charset=utf-8").body(DOCUMENT.html.as_str())
}

/// Derives the share link ID from the request's token. During a simulated failure, waits until the node recovers.
///
/// The ID is a [`UserId`], because permissions treat a link like a user. The services check that the link exists.
async fn link_id_after_recovery(node: &Node, request: &HttpRequest) -> Result<UserId, ApiError> {
    if let Some(recovery) = node.shared.until_failure_ends() {
        recovery.await;
    }
    parse_link_id(request).ok_or_else(|| ApiError::new(ProblemCode::BadRequest, "missing or invalid share link token"))
}

fn parse_link_id(request: &HttpRequest) -> Option<UserId> {
    let header = request.headers().get(AUTHORIZATION)?.to_str().ok()?;
    let encoded_token = header.strip_prefix(AUTH_SCHEME)?;
    let token_bytes = BASE64_STANDARD.decode(encoded_token).ok()?;
    let token = token_bytes.try_into().ok()?;
    Some(link_id(&token))
}

#[derive(Serialize)]
struct LinkStatusResponse {
    #[serde(flatten)]
    info: ShareLinkVisitorInfo,
    /// The images that the page hides, because the owner revoked access to them or they have expired.
    revoked: Vec<ImageId>,
}

async fn get_status(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, ApiError> {
    let link = link_id_after_recovery(&node, &request).await?;
    let info = node.share_links.status(link).await?;
    let hidden_images = node.share_links.revoked_or_expired_images(link);
    Ok(HttpResponse::Ok().json(LinkStatusResponse { info, revoked: hidden_images }))
}

#[derive(Deserialize)]
struct BlobQuery {
    /// The byte offset at which to start. Thumbnails are at the end of their image's blob.
    #[serde(default)]
    from: u64,
}

async fn get_blob(
    node: web::Data<Node>,
    request: HttpRequest,
    query: web::Query<BlobQuery>,
) -> Result<HttpResponse, ApiError> {
    let link = link_id_after_recovery(&node, &request).await?;
    let hash_text = request.match_info().query("hash");
    let hash: FileHash = hash_text.parse().map_err(|error: String| ApiError::new(ProblemCode::BadRequest, error))?;
    let download = node.share_links.download_blob(link, hash, query.from).await.map_err(hide_storage_error)?;
    download_response(download, node.into_inner())
}

/// Turns a failure of the node's storage into a response that the page retries. The original error names the bucket or
/// directory, and its hint is for the operator.
fn hide_storage_error(problem: ProblemDetails) -> ProblemDetails {
    if !matches!(problem.code, ProblemCode::Internal | ProblemCode::StorageFull) {
        return problem;
    }
    verbose!("cannot serve an image of a share link: {problem}");
    ProblemDetails::new(ProblemCode::Overloaded, "the image is temporarily unavailable; hint: try again later")
}

async fn record_view(
    node: web::Data<Node>,
    request: HttpRequest,
    view_request: body_limits::SmallJsonBody<ShareLinkViewRequest>,
) -> Result<HttpResponse, ApiError> {
    let link = link_id_after_recovery(&node, &request).await?;
    let view = node.share_links.record_view(link, view_request.0).await?;
    // Also count the view in this node's metrics.
    node.shared.record_link_view();
    Ok(HttpResponse::Ok().json(view))
}
