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
use image_cloud_protocol::event::NodeEventKind;
use image_cloud_protocol::invitation::CertificateFingerprint;
use image_cloud_protocol::problem_details::ProblemCode;
use image_cloud_protocol::{backup, job, membership, sharing_api};

use super::error::ApiError;
use super::signature_auth;
use crate::services::{AdminTokenStore, Node};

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
    /// A user's signature, on any listener. The handler enforces this, even where the middleware does not run.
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

/// Where the node verifies a user's signature.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SignatureCheckStage {
    /// The middleware verifies the signer and the timestamp.
    Middleware,
    /// The middleware verifies the signer. The ledger (the replicated state) later compares the signature's timestamp
    /// with the time of the request's log entry.
    Ledger,
    /// The handler verifies everything, because the signer is not registered yet.
    Handler,
}

/// Access control settings of a listener.
#[derive(Clone, Debug)]
pub(crate) struct HttpAccessPolicy {
    /// The cluster name from the CA certificate.
    pub cluster: String,
    pub token: Arc<AdminTokenStore>,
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
    pub(super) fn protect(&self, route: Route, required: RequiredAuth, check_stage: SignatureCheckStage) -> Route {
        if required == RequiredAuth::Token {
            return route.wrap(from_fn(require_admin));
        }
        let needs_credentials = self.every_call && required != RequiredAuth::Public;
        if !needs_credentials || check_stage == SignatureCheckStage::Handler {
            return route;
        }
        route.wrap(from_fn(move |request: ServiceRequest, next: Next<_>| async move {
            match authorize(&request, required, check_stage).await {
                Ok(()) => next.call(request).await,
                Err(error) => Ok(request.error_response(error)),
            }
        }))
    }

    fn is_valid_token(&self, presented: &str, required: RequiredAuth) -> bool {
        let admin_token = self.token.token();
        if admin_token.matches(presented) {
            return true;
        }
        required == RequiredAuth::ReadTokenIfRemote && admin_token.to_read_only().matches(presented)
    }

    /// Rejects a request that lacks a valid token.
    pub(super) fn check(&self, request: &HttpRequest, required: RequiredAuth) -> Result<(), ApiError> {
        let file = &self.token_file;
        let Some(presented) = extract_token(request) else {
            return Err(ApiError::new(ProblemCode::Unauthorized, self.describe_missing_credentials(required)));
        };
        if self.is_valid_token(presented.token.trim(), required) {
            return Ok(());
        }

        if let Some(node) = request.app_data::<web::Data<Node>>() {
            node.shared.record_auth_failure(peer_ip(request));
        }
        let detail = format!(
            "invalid admin token for this cluster; hint: pass --admin-token-file with a copy of this server's \
             {file}; after `cloud-node key new-token`, copy the new file, or run `client join` with a new code"
        );
        Err(ApiError::new(presented.code_if_invalid, detail))
    }

    fn describe_missing_credentials(&self, required: RequiredAuth) -> String {
        let file = &self.token_file;
        if required.accepts_signature() {
            format!(
                "this request requires a user's signature or the admin token; hint: sign it as a registered \
                 user, as `client encrypt --owner NAME` and `client label --user NAME` do, or pass \
                 --admin-token-file {file}"
            )
        } else if required == RequiredAuth::ReadTokenIfRemote {
            format!(
                "this request requires a token; hint: get a read-only token with `client invite --read-only`, or \
                 pass --admin-token-file {file}"
            )
        } else {
            format!(
                "this request requires the admin token; hint: pass --admin-token-file {file}, or with curl, -H \
                 \"Authorization: Bearer $(cat {file})\""
            )
        }
    }
}

/// A token from a request, not yet verified.
struct PresentedToken {
    token: String,
    /// A wrong bearer token gets a 403. A wrong Basic password gets a 401, which makes a browser prompt for it again.
    code_if_invalid: ProblemCode,
}

/// Extracts the bearer token or the Basic auth password.
fn extract_token(request: &HttpRequest) -> Option<PresentedToken> {
    let header = request.headers().get(AUTHORIZATION)?.to_str().ok()?;
    let (scheme, credentials) = header.split_once(' ')?;
    if scheme.eq_ignore_ascii_case("bearer") {
        return Some(PresentedToken { token: credentials.to_owned(), code_if_invalid: ProblemCode::Forbidden });
    }
    if !scheme.eq_ignore_ascii_case("basic") {
        return None;
    }
    let decoded = String::from_utf8(BASE64_STANDARD.decode(credentials.trim()).ok()?).ok()?;
    let (_user, password) = decoded.split_once(':')?;
    Some(PresentedToken { token: password.to_owned(), code_if_invalid: ProblemCode::Unauthorized })
}

/// A response extension that describes an admin request for the event log, if its effect depends on the request body.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct AdminAction(pub String);

/// A response extension that keeps an admin request out of the event log, for requests that come by the thousand.
#[derive(Clone, Copy, Debug)]
pub(super) struct UnloggedAdminRequest;

/// Middleware for admin routes: rejects requests without the admin token, and records successful ones in the event log.
async fn require_admin(
    access: web::Data<HttpAccessPolicy>,
    request: ServiceRequest,
    next: Next<impl MessageBody + 'static>,
) -> Result<ServiceResponse<impl MessageBody>, Error> {
    let node = request.app_data::<web::Data<Node>>().cloned();
    let default_description = describe_action(&request);
    let client_ip = peer_ip(request.request());
    if let Err(error) = access.check(request.request(), RequiredAuth::Token) {
        // Return a response instead of `Err`: the outer middleware, `pre_routing`, adds its headers only to responses.
        return Ok(request.error_response(error).map_into_right_body());
    }

    let response = next.call(request).await?;
    let should_log = !response.response().extensions().contains::<UnloggedAdminRequest>();
    if should_log
        && response.status().is_success()
        && let Some(node) = node
    {
        let handler_action = response.response().extensions().get::<AdminAction>().cloned();
        let description = match handler_action {
            Some(AdminAction(description)) => description,
            None => default_description,
        };
        node.shared.record(log::Level::Info, NodeEventKind::Administered { what: description, from: client_ip });
    }
    Ok(response.map_into_left_body())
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
        _ => return describe_other_action(request.method(), path),
    };
    action.to_owned()
}

/// Describes a request about a user by its effect, and any other request by its method and path.
fn describe_other_action(method: &Method, path: &str) -> String {
    const MAX_USER_CHARS: usize = 12;

    let Some(user) = path.strip_prefix(sharing_api::route::USERS) else {
        return format!("{method} {path} called");
    };
    let user: String = user.trim_start_matches('/').chars().take(MAX_USER_CHARS).collect();
    match *method {
        Method::DELETE => format!("user {user} banned"),
        _ => format!("keys reset for user {user}"),
    }
}

pub(super) fn peer_ip(request: &HttpRequest) -> String {
    request.peer_addr().map_or_else(|| "unknown address".to_owned(), |address| address.ip().to_string())
}

/// Requires a token, or a user's signature if `required` accepts one. If the user is unknown, the node first catches up
/// with the leader.
async fn authorize(
    request: &ServiceRequest,
    required: RequiredAuth,
    check_stage: SignatureCheckStage,
) -> Result<(), ApiError> {
    let Some(access) = request.app_data::<web::Data<HttpAccessPolicy>>() else {
        return Err(ApiError::new(ProblemCode::Internal, "access policy is missing from the server state"));
    };
    let unverified_signature = signature_auth::parse_signature(request.request())?;
    if required.accepts_signature()
        && let Some(unverified_signature) = unverified_signature
        && let Some(node) = request.app_data::<web::Data<Node>>()
    {
        if check_stage == SignatureCheckStage::Middleware {
            signature_auth::check_timestamp(node, &unverified_signature)?;
        }
        let signer = node.users.authenticate(unverified_signature).await?;
        request.extensions_mut().insert(signer);
        return Ok(());
    }
    access.check(request.request(), required)
}

#[cfg(test)]
mod tests {
    use actix_web::test::TestRequest;

    use super::*;

    #[test]
    fn basic_password_is_the_token() {
        let header = format!("Basic {}", BASE64_STANDARD.encode("user:pass:word"));
        let request = TestRequest::default().insert_header((AUTHORIZATION, header)).to_http_request();
        let presented = extract_token(&request).unwrap();
        assert_eq!(presented.token, "pass:word");
        assert_eq!(presented.code_if_invalid, ProblemCode::Unauthorized);
    }
}
