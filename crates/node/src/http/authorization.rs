//! Per-route authorization and admin token checks.
//!
//! Authorization is middleware on each route and on the fallback handler. It never matches on the path string, because
//! a path has many equivalent encodings.

use std::net::IpAddr;
use std::sync::Arc;

use actix_web::body::MessageBody;
use actix_web::dev::{ServiceRequest, ServiceResponse};
use actix_web::http::Method;
use actix_web::http::header::AUTHORIZATION;
use actix_web::middleware::{Next, from_fn};
use actix_web::{Error, HttpMessage, HttpRequest, Route, web};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use image_cloud_base::protocol::event::NodeEventKind;
use image_cloud_base::protocol::invitation::CertificateFingerprint;
use image_cloud_base::protocol::problem_details::ProblemCode;
use image_cloud_base::protocol::{backup, job, membership, sharing_api};

use super::admin_token::AdminTokenFile;
use super::error::ApiError;
use super::signature_auth;
use crate::services::Node;

/// The credentials that a route requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequiredAuth {
    /// No credentials, on any listener.
    Public,
    /// No credentials on loopback, otherwise the admin token.
    TokenIfRemote,
    /// No credentials on loopback, otherwise the admin token or the read-only token.
    ReadTokenIfRemote,
    /// No credentials on loopback, otherwise a user's signature or the admin token.
    SignatureIfRemote,
    /// A user's signature, verified by the handler.
    Signature,
    /// The admin token.
    Token,
}

impl RequiredAuth {
    /// Whether a user's signature is sufficient on any listener.
    pub const fn accepts_signature(self) -> bool {
        matches!(self, RequiredAuth::Signature | RequiredAuth::SignatureIfRemote)
    }
}

/// The component that verifies a user's signature.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SignatureCheckStage {
    /// The middleware verifies the signer and the timestamp.
    Middleware,
    /// The middleware verifies the signer. The ledger checks the timestamp against that of the log entry.
    Ledger,
    /// The handler verifies everything, because the signer is not registered yet.
    Handler,
}

/// Access control settings of a listener.
#[derive(Clone, Debug)]
pub struct HttpAccessPolicy {
    /// The cluster name from the CA certificate.
    pub cluster: String,
    pub token: Arc<AdminTokenFile>,
    /// Path of the token file, as shown in error messages.
    pub token_file: String,
    /// Whether every non-public route requires a token or a user's signature. If false, only admin routes require the
    /// token.
    pub every_call: bool,
    /// Allowed `Host` header values, in addition to IP addresses and `localhost`.
    pub hosts: Vec<String>,
    /// The LAN addresses on which this machine's nodes also listen.
    pub home: Vec<IpAddr>,
    /// Fingerprint of the cluster's CA certificate.
    pub authority: CertificateFingerprint,
}

impl HttpAccessPolicy {
    /// Wraps a route in the middleware that enforces `required`.
    pub(super) fn protect(&self, route: Route, required: RequiredAuth, verifier: SignatureCheckStage) -> Route {
        match required {
            RequiredAuth::Token => route.wrap(from_fn(require_admin)),
            _ if required == RequiredAuth::Public || verifier == SignatureCheckStage::Handler || !self.every_call => {
                route
            }
            _ => route.wrap(from_fn(move |request: ServiceRequest, next: Next<_>| async move {
                match authorize(&request, required, verifier).await {
                    Ok(()) => next.call(request).await,
                    Err(error) => Ok(request.error_response(error)),
                }
            })),
        }
    }

    fn is_valid_token(&self, credentials: &str, required: RequiredAuth) -> bool {
        let token = self.token.token();
        token.matches(credentials)
            || required == RequiredAuth::ReadTokenIfRemote && token.to_read_only().matches(credentials)
    }

    /// Rejects a request that lacks a valid token.
    pub(super) fn check(&self, request: &HttpRequest, required: RequiredAuth) -> Result<(), ApiError> {
        let file = &self.token_file;
        match extract_token(request) {
            Some((token, _)) if self.is_valid_token(token.trim(), required) => Ok(()),
            Some((_, error_code)) => {
                if let Some(node) = request.app_data::<web::Data<Node>>() {
                    node.shared.record_auth_failure(peer_ip(request));
                }
                let detail = format!(
                    "invalid admin token for this cluster; hint: pass --admin-token-file with a copy of this server's \
                     {file}; after `cloud-node key new-token`, copy the new file to every server and run `client \
                     join` with a new code on the other computers"
                );
                Err(ApiError::new(error_code, detail))
            }
            None if required.accepts_signature() => {
                let detail = format!(
                    "this request requires a user's signature or the admin token; hint: sign it as a registered \
                     user, as `client encrypt --owner NAME` and `client label --user NAME` do, or pass \
                     --admin-token-file {file}"
                );
                Err(ApiError::new(ProblemCode::Unauthorized, detail))
            }
            None if required == RequiredAuth::ReadTokenIfRemote => {
                let detail = format!(
                    "this request requires a token; hint: get a read-only token with `client invite --read-only`, or \
                     pass --admin-token-file {file}"
                );
                Err(ApiError::new(ProblemCode::Unauthorized, detail))
            }
            None => {
                let detail = format!(
                    "this request requires the admin token; hint: pass --admin-token-file {file}, or with curl, -H \
                     \"Authorization: Bearer $(cat {file})\""
                );
                Err(ApiError::new(ProblemCode::Unauthorized, detail))
            }
        }
    }
}

/// Extracts the bearer token or the Basic auth password. Also returns the error code for an invalid token, which
/// depends on the scheme because browsers prompt again only after a 401.
fn extract_token(request: &HttpRequest) -> Option<(String, ProblemCode)> {
    let (scheme, credentials) = request.headers().get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    if scheme.eq_ignore_ascii_case("bearer") {
        return Some((credentials.to_owned(), ProblemCode::Forbidden));
    }
    if !scheme.eq_ignore_ascii_case("basic") {
        return None;
    }
    let decoded = String::from_utf8(BASE64_STANDARD.decode(credentials.trim()).ok()?).ok()?;
    decoded.split_once(':').map(|(_, password)| (password.to_owned(), ProblemCode::Unauthorized))
}

/// A response extension that describes an admin request for the event log, if its effect depends on the request body.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct AdminAction(pub String);

/// A response extension that keeps an admin request out of the event log, because it is one of thousands.
#[derive(Clone, Copy, Debug)]
pub(super) struct UnloggedAdminRequest;

/// Middleware for admin routes: rejects requests without the admin token.
async fn require_admin(
    access: web::Data<HttpAccessPolicy>,
    request: ServiceRequest,
    next: Next<impl MessageBody + 'static>,
) -> Result<ServiceResponse<impl MessageBody>, Error> {
    let node = request.app_data::<web::Data<Node>>().cloned();
    let (action, client_ip) = (describe_action(&request), peer_ip(request.request()));
    match access.check(request.request(), RequiredAuth::Token) {
        Ok(()) => {
            let response = next.call(request).await?;
            let is_logged = !response.response().extensions().contains::<UnloggedAdminRequest>();
            if let Some(node) = node.filter(|_| is_logged && response.status().is_success()) {
                let reported = response.response().extensions().get::<AdminAction>().cloned();
                let what = reported.map_or(action, |AdminAction(text)| text);
                node.shared.record(log::Level::Info, NodeEventKind::Administered { what, from: client_ip });
            }
            Ok(response.map_into_left_body())
        }
        // Return a response instead of `Err`: `pre_routing` propagates errors with `?` and would not add its headers.
        Err(error) => Ok(request.error_response(error).map_into_right_body()),
    }
}

/// Describes an admin request for the event log.
fn describe_action(request: &ServiceRequest) -> String {
    let path = request.match_info().as_str();
    let action = match path {
        backup::route::BACKUP => "backup created",
        sharing_api::route::INVITATIONS => "invitation created",
        membership::route::MEMBERS => "membership change requested",
        job::route::FAIL => "failure injected",
        job::route::SHUTDOWN => "node shut down",
        job::route::RESTART => "node restarted",
        _ => match path.strip_prefix(sharing_api::route::USERS) {
            Some(user) => {
                let user: String = user.trim_start_matches('/').chars().take(12).collect();
                return match *request.method() {
                    Method::DELETE => format!("user {user} banned"),
                    _ => format!("keys reset for user {user}"),
                };
            }
            None => return format!("{} {path} called", request.method()),
        },
    };
    action.to_owned()
}

pub(super) fn peer_ip(request: &HttpRequest) -> String {
    request.peer_addr().map_or_else(|| "unknown address".to_owned(), |address| address.ip().to_string())
}

/// Requires a token, or a user's signature if `required` accepts one. If the user is unknown, the node first catches up
/// with the leader.
async fn authorize(
    request: &ServiceRequest,
    required: RequiredAuth,
    verifier: SignatureCheckStage,
) -> Result<(), ApiError> {
    let access = request.app_data::<web::Data<HttpAccessPolicy>>();
    let access =
        access.ok_or_else(|| ApiError::new(ProblemCode::Internal, "access policy is missing from the server state"))?;
    match (signature_auth::parse_claim(request.request())?, request.app_data::<web::Data<Node>>()) {
        (Some(claim), Some(node)) if required.accepts_signature() => {
            if verifier == SignatureCheckStage::Middleware {
                signature_auth::check_timestamp(node, &claim)?;
            }
            let signer = node.rights.authenticate(claim).await?;
            request.extensions_mut().insert(signer);
            Ok(())
        }
        _ => access.check(request.request(), required),
    }
}
