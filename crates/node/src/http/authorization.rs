//! Decides who may call which route, and checks the admin token.
//!
//! Authorization is middleware on each route, and on the fallback for unknown routes. It never compares path text, because a path can be
//! spelled in many ways.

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
use image_cloud_base::protocol::event::EventKind;
use image_cloud_base::protocol::invitation::Fingerprint;
use image_cloud_base::protocol::problem::ProblemCode;
use image_cloud_base::protocol::{backup, job, membership, sharing};

use super::admin_token::TokenFile;
use super::auth;
use super::error::Refusal;
use crate::services::Node;

/// The credentials that the caller of a route must show.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Needs {
    /// Nothing, wherever the node listens.
    Nothing,
    /// Nothing on loopback; elsewhere the admin token.
    TokenElsewhere,
    /// The same, but the token for looking will do, too.
    LookElsewhere,
    /// Nothing on loopback; elsewhere a user's signature or the admin token.
    SignatureElsewhere,
    /// A user's signature, which the route itself checks.
    Signature,
    /// The admin token.
    Token,
}

impl Needs {
    /// Whether a user's signature is enough, wherever the node listens.
    pub const fn is_for_users(self) -> bool {
        matches!(self, Needs::Signature | Needs::SignatureElsewhere)
    }
}

/// Who verifies a user's signature.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verifier {
    /// The middleware verifies the signer and the timestamp.
    Middleware,
    /// The middleware verifies the signer. The ledger verifies the timestamp, against the date of the log entry.
    Ledger,
    /// The handler verifies everything, because the signer is not a user yet.
    Handler,
}

/// The settings that decide who may call which route.
#[derive(Clone, Debug)]
pub struct Access {
    /// The cluster's name in its authority's certificate.
    pub cluster: String,
    pub token: Arc<TokenFile>,
    /// The path of the token's file, for the text of refusals.
    pub token_file: String,
    /// Whether all calls but the public ones need the token or a user's signature. Otherwise only administrative calls need the token.
    pub every_call: bool,
    /// Names that the `Host` header may have, besides addresses and `localhost`.
    pub hosts: Vec<String>,
    /// The addresses of this machine at which the nodes also serve the home network.
    pub home: Vec<IpAddr>,
    /// Recognises the cluster's authority.
    pub authority: Fingerprint,
}

impl Access {
    /// Wraps a route in the middleware that enforces `needs`.
    pub(super) fn protect(&self, route: Route, needs: Needs, verifier: Verifier) -> Route {
        match needs {
            Needs::Token => route.wrap(from_fn(administrators_only)),
            _ if needs == Needs::Nothing || verifier == Verifier::Handler || !self.every_call => route,
            _ => route.wrap(from_fn(move |request: ServiceRequest, next: Next<_>| async move {
                match authorize(&request, needs, verifier).await {
                    Ok(()) => next.call(request).await,
                    Err(refusal) => Ok(request.error_response(refusal)),
                }
            })),
        }
    }

    fn is_let_in(&self, shown: &str, needs: Needs) -> bool {
        let token = self.token.token();
        token.is(shown) || needs == Needs::LookElsewhere && token.for_looking().is(shown)
    }

    /// Refuses a request without the admin token.
    pub(super) fn check(&self, request: &HttpRequest, needs: Needs) -> Result<(), Refusal> {
        let file = &self.token_file;
        match shown_token(request) {
            Some((token, _)) if self.is_let_in(token.trim(), needs) => Ok(()),
            Some((_, if_wrong)) => {
                if let Some(node) = request.app_data::<web::Data<Node>>() {
                    node.shared.tell_of_refusal(caller_of(request));
                }
                let detail = format!(
                    "this is not the admin token of this cluster, which is in {file}: pass that file with --admin-token-file"
                );
                Err(Refusal::new(if_wrong, detail))
            }
            None if needs.is_for_users() => {
                let detail = format!(
                    "this call needs a user's signature or the cluster's admin token: sign as a user of this cluster, as `client encrypt \
                     --owner NAME` and `client label --user NAME` do, or pass the token's file, {file}, with --admin-token-file"
                );
                Err(Refusal::new(ProblemCode::Unauthorized, detail))
            }
            None if needs == Needs::LookElsewhere => {
                let detail = format!(
                    "this call needs a token: `client invite --read-only` prints one that can only look; or pass the admin token's file, {file}, \
                     with --admin-token-file"
                );
                Err(Refusal::new(ProblemCode::Unauthorized, detail))
            }
            None => {
                let detail = format!(
                    "this call needs the cluster's admin token: pass its file, {file}, with --admin-token-file; \
                     with curl: -H \"Authorization: Bearer $(cat {file})\""
                );
                Err(Refusal::new(ProblemCode::Unauthorized, detail))
            }
        }
    }
}

/// The token in a request: a bearer token from a program, or the password that a browser has asked for. Also returns the code with which a
/// wrong one is refused, because a browser asks again only after a 401.
fn shown_token(request: &HttpRequest) -> Option<(String, ProblemCode)> {
    let (scheme, shown) = request.headers().get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    if scheme.eq_ignore_ascii_case("bearer") {
        return Some((shown.to_owned(), ProblemCode::Forbidden));
    }
    if !scheme.eq_ignore_ascii_case("basic") {
        return None;
    }
    let decoded = String::from_utf8(BASE64_STANDARD.decode(shown.trim()).ok()?).ok()?;
    decoded.split_once(':').map(|(_, password)| (password.to_owned(), ProblemCode::Unauthorized))
}

/// Middleware of the administrative routes: refuses a request without the admin token.
async fn administrators_only(
    access: web::Data<Access>,
    request: ServiceRequest,
    next: Next<impl MessageBody + 'static>,
) -> Result<ServiceResponse<impl MessageBody>, Error> {
    let node = request.app_data::<web::Data<Node>>().cloned();
    let (what, from) = (deed(&request), caller_of(request.request()));
    match access.check(request.request(), Needs::Token) {
        Ok(()) => {
            let response = next.call(request).await?;
            if let Some(node) = node.filter(|_| response.status().is_success()) {
                node.shared.record(log::Level::Info, EventKind::Administered { what, from });
            }
            Ok(response.map_into_left_body())
        }
        // Return a response, not an `Err`: `guard` passes errors on with `?`, and they would lack the headers that it adds.
        Err(refusal) => Ok(request.error_response(refusal).map_into_right_body()),
    }
}

/// What an administrative request does, for the events.
fn deed(request: &ServiceRequest) -> String {
    let path = request.match_info().as_str();
    let what = match path {
        backup::route::BACKUP => "a backup was taken",
        sharing::route::INVITATIONS => "somebody was invited",
        membership::route::MEMBERS => "a change of the members was ordered",
        job::route::FAIL => "a failure was simulated",
        job::route::FAULTS => "faults of links were simulated",
        job::route::SHUTDOWN => "the node was shut down",
        job::route::RESTART => "the node was let take part again",
        _ => match path.strip_prefix(sharing::route::USERS) {
            Some(user) => {
                let user: String = user.trim_start_matches('/').chars().take(12).collect();
                return match *request.method() {
                    Method::DELETE => format!("user {user} was expelled"),
                    _ => format!("user {user} may have new keys"),
                };
            }
            None => return format!("{} {path} was called", request.method()),
        },
    };
    what.to_owned()
}

fn caller_of(request: &HttpRequest) -> String {
    request.peer_addr().map_or_else(|| "an unknown address".to_owned(), |address| address.ip().to_string())
}

/// Requires a token, or a user's signature if `needs` accepts one. A node that does not know the user first catches up with the leader.
async fn authorize(request: &ServiceRequest, needs: Needs, verifier: Verifier) -> Result<(), Refusal> {
    let access = request.app_data::<web::Data<Access>>();
    let access = access.ok_or_else(|| Refusal::new(ProblemCode::Internal, "the server has no access settings"))?;
    match (auth::claim(request.request())?, request.app_data::<web::Data<Node>>()) {
        (Some(claim), Some(node)) if needs.is_for_users() => {
            if verifier == Verifier::Middleware {
                auth::check_time(node, &claim)?;
            }
            let signer = node.rights.authenticate(claim).await?;
            request.extensions_mut().insert(signer);
            Ok(())
        }
        _ => access.check(request.request(), needs),
    }
}
