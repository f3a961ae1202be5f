//! Middleware that runs on every request before routing.
//!
//! In order: fair scheduling, simulated failure, `Host` and `Origin` checks, the `x-leader` header, and the connection
//! age limit. Authorization (`authorization.rs`) and load shedding run after routing.

use std::net::{IpAddr, SocketAddr};

use actix_web::body::{BoxBody, EitherBody, MessageBody};
use actix_web::dev::{ServiceRequest, ServiceResponse};
use actix_web::http::header::{HOST, HeaderName, HeaderValue, ORIGIN};
use actix_web::middleware::Next;
use actix_web::{Error, HttpRequest, web};
use image_cloud_base::protocol::job::route;
use image_cloud_base::protocol::kv;
use image_cloud_base::protocol::problem::ProblemCode;
use image_cloud_base::protocol::status::NodeState;
use image_cloud_base::time::now;

use super::authorization::Access;
use super::error::{self, Refusal};
use super::fairness::Turns;
use super::request_metrics::{Kind, Measured};
use super::{addresses, body_limits, server};
use crate::services::Node;

/// Runs all pre-routing steps in one middleware, because each actix-web middleware adds 1 to 2 µs per request.
pub async fn guard(
    node: web::Data<Node>,
    access: web::Data<Access>,
    turns: web::Data<Turns>,
    measured: web::Data<Measured>,
    request: ServiceRequest,
    next: Next<impl MessageBody + 'static>,
) -> Result<ServiceResponse<impl MessageBody>, Error> {
    let measured = Kind::of(&request).map(|kind| (kind, now(), measured));
    turns.take(request.peer_addr()).await;
    let mut response = answer_unless_failed(&node, &access, request, next).await?;
    let leader = node.ledger.leader_elsewhere().map(|leader| addresses::for_caller(response.request(), leader));
    if let Some(leader) = leader.and_then(|leader| HeaderValue::from_str(&leader).ok()) {
        response.headers_mut().insert(HeaderName::from_static(route::LEADER), leader);
    }
    if let Some((kind, since, measured)) = measured {
        measured.note(kind, now().since(since), response.status());
    }
    server::close_if_old(&mut response);
    if node.shared.view().state == NodeState::Stopping {
        // The port is about to close, so the client must not reuse this connection.
        server::close(&mut response);
    }
    Ok(response)
}

/// Serves the request unless the node is in a simulated failure.
///
/// Requests that arrive during a failure, or are in flight when it starts, are held until it ends and then rejected as
/// dropped. By then, the client has failed over to another node.
async fn answer_unless_failed<B: MessageBody + 'static>(
    node: &web::Data<Node>,
    access: &web::Data<Access>,
    request: ServiceRequest,
    next: Next<B>,
) -> Result<ServiceResponse<EitherBody<B>>, Error> {
    let dropped = || Refusal::new(ProblemCode::Dropped, "the node failed meanwhile: send the request again");
    if let Some(over) = node.shared.until_failure_ends() {
        over.await;
        // Still serve watches: a browser's `EventSource` never reconnects after an error response.
        if request.match_info().as_str() != kv::route::WATCH {
            return Ok(request.error_response(dropped()).map_into_right_body());
        }
    }
    let failures_before = node.shared.failures();
    // Only the request that triggers the failure still gets its response.
    let commands_failure = request.match_info().as_str() == route::FAIL;
    let own = request.app_config().local_addr();
    let response = match only_known_hosts(own, |name| node.is_named(name), access, request.request()) {
        Ok(()) => next.call(request).await?.map_into_left_body(),
        Err(refusal) => request.error_response(refusal).map_into_right_body(),
    };
    if !commands_failure && node.shared.failures() != failures_before {
        if let Some(over) = node.shared.until_failure_ends() {
            over.await;
        }
        return Ok(response.error_response(dropped()).map_into_right_body());
    }
    let refusal = response.response().error().and_then(|error| error.as_error::<Refusal>());
    let there = |leader| addresses::for_caller(response.request(), leader);
    match refusal.and_then(|refusal| error::redirection(refusal, response.request(), there)) {
        Some(redirection) => Ok(response.into_response(redirection).map_into_right_body()),
        None => Ok(response),
    }
}

/// Rejects requests addressed to another cluster, requests with an unknown `Host` (DNS rebinding), and cross-origin
/// requests with an unsafe method (CSRF).
pub(super) fn only_known_hosts(
    own: SocketAddr,
    is_named: impl Fn(&str) -> bool,
    access: &Access,
    request: &HttpRequest,
) -> Result<(), Refusal> {
    let header = |name: HeaderName| request.headers().get(name).and_then(|value| value.to_str().ok());
    if header(HeaderName::from_static(route::CLUSTER)).is_some_and(|meant| meant != access.cluster) {
        let detail = format!(
            "another cluster than that of your directory listens on {own}: go to its directory, or give one of the two clusters other ports"
        );
        return Err(Refusal::new(ProblemCode::WrongCluster, detail));
    }
    let host = header(HOST).unwrap_or_default();
    // HTTP/1.0 requests may omit `Host`. DNS rebinding requires a browser, which always sends it.
    let is_named = |name: &str| is_named(name) || access.hosts.iter().any(|host| host.eq_ignore_ascii_case(name));
    if request.headers().contains_key(HOST) && !is_own_host(host, own.ip(), is_named) {
        let detail = format!(
            "this node is not \"{host}\": use {own}, or write \"{}\" under hosts in [http] of the configuration",
            without_port(host)
        );
        return Err(Refusal::new(ProblemCode::Forbidden, detail));
    }
    if !request.method().is_safe()
        && let Some(origin) = header(ORIGIN)
        && origin.strip_prefix("https://").or(origin.strip_prefix("http://")) != Some(host)
    {
        let detail = format!("pages of {origin} may not change anything here");
        return Err(Refusal::new(ProblemCode::Forbidden, detail));
    }
    Ok(())
}

/// Backpressure: rejects key-value writes while too many are queued.
///
/// Runs before any other processing, because time spent on rejected writes reduces throughput. Bulk requests may
/// include reads, so their writes are rejected individually at a later stage.
pub async fn shed_writes(
    node: web::Data<Node>,
    mut request: ServiceRequest,
    next: Next<BoxBody>,
) -> Result<ServiceResponse, Error> {
    let Some(problem) = node.ledger.refuses_writes() else { return next.call(request).await };
    body_limits::drain(request.extract::<web::Payload>().await?).await;
    Ok(request.error_response(Refusal::from(problem)))
}

/// Whether a `Host` header, ignoring its port, is this node's IP address, loopback or a known name. A node bound to the
/// wildcard address accepts any IP address, because only names can be rebound.
fn is_own_host(host: &str, own: IpAddr, is_named: impl Fn(&str) -> bool) -> bool {
    let name = without_port(host);
    let is_own = match name.parse::<IpAddr>() {
        Ok(address) => address == own || address.is_loopback() || own.is_unspecified(),
        Err(_) => name.eq_ignore_ascii_case("localhost"),
    };
    is_own || is_named(name)
}

/// Strips the port, and the brackets of an IPv6 address.
fn without_port(host: &str) -> &str {
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        _ => host,
    };
    name.trim_start_matches('[').trim_end_matches(']')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_names_pass_and_foreign_ones_do_not() {
        let own: IpAddr = [127, 0, 0, 1].into();
        let nameless = |_: &str| false;
        for host in ["127.0.0.1:8001", "localhost", "LOCALHOST:8001", "[::1]:8001", "127.0.0.1"] {
            assert!(is_own_host(host, own, nameless), "{host}");
        }
        for host in ["", "evil.example:8001", "localhost.evil.example", "10.0.0.7:8001"] {
            assert!(!is_own_host(host, own, nameless), "{host}");
        }
        let everywhere: IpAddr = [0, 0, 0, 0].into();
        assert!(
            is_own_host("10.0.0.7:8001", everywhere, nameless) && !is_own_host("evil.example", everywhere, nameless)
        );
        // Host names of a reverse proxy.
        let is_named = |name: &str| ["cloud.example", "203.0.113.9"].contains(&name);
        for host in ["cloud.example:8001", "203.0.113.9", "203.0.113.9:443"] {
            assert!(is_own_host(host, own, is_named), "{host}");
        }
        assert!(!is_own_host("evil.example", own, is_named));
    }
}
