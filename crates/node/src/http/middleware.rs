//! Middleware that runs on every request before routing.
//!
//! In order: fair scheduling, simulated failure, `Host` and `Origin` checks, the `x-leader` header, and the connection
//! age limit. Authorization (`authorization.rs`) and load shedding run after routing.

use std::net::{IpAddr, SocketAddr};

use actix_web::body::{BoxBody, EitherBody, MessageBody};
use actix_web::dev::{ServiceRequest, ServiceResponse};
use actix_web::http::header::{HOST, HeaderName, HeaderValue, ORIGIN};
use actix_web::middleware::Next;
use actix_web::{Error, HttpRequest, HttpResponse, web};
use image_cloud_base::time::now;
use image_cloud_protocol::job::route;
use image_cloud_protocol::kv;
use image_cloud_protocol::problem_details::ProblemCode;
use image_cloud_protocol::status::NodeState;

use super::authorization::HttpAccessPolicy;
use super::connection_fairness::ConnectionYieldBudget;
use super::error::{self, ApiError};
use super::request_metrics::{RequestMetricLabel, RequestMetrics};
use super::{body_limits, lan_addresses, server};
use crate::pause;
use crate::services::Node;

/// Runs all pre-routing steps in one middleware, because each actix-web middleware adds 1 to 2 µs per request.
pub async fn pre_routing(
    node: web::Data<Node>,
    access: web::Data<HttpAccessPolicy>,
    yield_budget: web::Data<ConnectionYieldBudget>,
    metrics: web::Data<RequestMetrics>,
    request: ServiceRequest,
    next: Next<impl MessageBody + 'static>,
) -> Result<ServiceResponse<impl MessageBody>, Error> {
    let measurement = RequestMetricLabel::classify(&request).map(|label| (label, now()));
    yield_budget.maybe_yield(request.peer_addr()).await;
    let mut response = serve_unless_failed(&node, &access, request, next).await?;

    add_leader_header(&node, &mut response);
    if let Some((label, start)) = measurement {
        metrics.record(label, now().since(start), response.status());
    }
    server::close_if_expired(&mut response);
    if node.shared.view().state == NodeState::Stopping {
        // The port is about to close, so the client must not reuse this connection.
        server::close_connection(&mut response);
    }
    Ok(response)
}

/// Serves the request unless the node is in a simulated failure.
///
/// Requests that arrive during a failure, or are in flight when it starts, are held until it ends and then rejected as
/// dropped. By then, the client has failed over to another node.
async fn serve_unless_failed<B: MessageBody + 'static>(
    node: &web::Data<Node>,
    access: &web::Data<HttpAccessPolicy>,
    request: ServiceRequest,
    next: Next<B>,
) -> Result<ServiceResponse<EitherBody<B>>, Error> {
    if let Some(recovery) = node.shared.until_failure_ends() {
        recovery.await;
        // A watch is served anyway, because a browser's `EventSource` never reconnects after an error response.
        let is_watch = request.match_info().as_str() == kv::route::WATCH;
        if !is_watch {
            return Ok(request.error_response(dropped_error()).map_into_right_body());
        }
    }

    let failures_before = node.shared.failures();
    // The command that starts a simulated failure is in flight when the failure starts, but must still get its
    // response.
    let is_fail_command = request.match_info().as_str() == route::FAIL;

    let local_addr = request.app_config().local_addr();
    // Record when the request arrived. If this process is paused while a write waits, the handler can then detect that
    // and reject the write (`pause.rs`).
    let arrival = server::request_arrival(request.request());
    let host_check = check_host_and_origin(local_addr, |name| node.has_host_name(name), access, request.request());
    let response = match host_check {
        Ok(()) => pause::serve_request(arrival, next.call(request)).await?.map_into_left_body(),
        Err(error) => request.error_response(error).map_into_right_body(),
    };

    let is_interrupted_by_failure = !is_fail_command && node.shared.failures() != failures_before;
    if is_interrupted_by_failure {
        if let Some(recovery) = node.shared.until_failure_ends() {
            recovery.await;
        }
        return Ok(response.error_response(dropped_error()).map_into_right_body());
    }
    match leader_redirect(&response) {
        Some(redirect) => Ok(response.into_response(redirect).map_into_right_body()),
        None => Ok(response),
    }
}

fn dropped_error() -> ApiError {
    ApiError::new(ProblemCode::Dropped, "the node failed while handling the request; hint: retry the request")
}

/// Returns a redirect if the response is an error that refers the client to the leader.
fn leader_redirect<B>(response: &ServiceResponse<B>) -> Option<HttpResponse> {
    let error = response.response().error()?;
    let api_error = error.as_error::<ApiError>()?;
    let request = response.request();
    error::redirect_to_leader(api_error, request, |leader| lan_addresses::url_for_client(request, leader))
}

/// Adds the leader's URL to the response, if another node is the leader.
fn add_leader_header<B>(node: &Node, response: &mut ServiceResponse<B>) {
    let Some(internal_url) = node.ledger.remote_leader_url() else { return };
    let url = lan_addresses::url_for_client(response.request(), internal_url);
    if let Ok(value) = HeaderValue::from_str(&url) {
        response.headers_mut().insert(HeaderName::from_static(route::LEADER), value);
    }
}

/// Rejects requests addressed to another cluster, requests with an unknown `Host` (DNS rebinding), and cross-origin
/// requests with an unsafe method (CSRF).
pub(super) fn check_host_and_origin(
    local_addr: SocketAddr,
    is_node_name: impl Fn(&str) -> bool,
    access: &HttpAccessPolicy,
    request: &HttpRequest,
) -> Result<(), ApiError> {
    let header = |name: HeaderName| request.headers().get(name).and_then(|value| value.to_str().ok());
    let requested_cluster = header(HeaderName::from_static(route::CLUSTER));
    if requested_cluster.is_some_and(|cluster| cluster != access.cluster) {
        // Clients recognize this rejection by the words "belongs to a different cluster than".
        let detail = format!(
            "the node at {local_addr} belongs to a different cluster than the current directory; hint: change to that \
             cluster's directory, or run `cloud-node ports` to move yours to free ports"
        );
        return Err(ApiError::new(ProblemCode::WrongCluster, detail));
    }

    let host = header(HOST).unwrap_or_default();
    let is_node_or_configured_name =
        |name: &str| is_node_name(name) || access.hosts.iter().any(|allowed| allowed.eq_ignore_ascii_case(name));
    // HTTP/1.0 requests may omit `Host`. That is safe: DNS rebinding requires a browser, which always sends it.
    if request.headers().contains_key(HOST) && !is_allowed_host(host, local_addr.ip(), is_node_or_configured_name) {
        let detail = format!(
            "unknown host \"{host}\"; hint: connect to {local_addr}, or add \"{}\" to hosts in the [http] section of \
             the configuration",
            strip_port(host)
        );
        return Err(ApiError::new(ProblemCode::Forbidden, detail));
    }

    if !request.method().is_safe()
        && let Some(origin) = header(ORIGIN)
        && strip_scheme(origin) != Some(host)
    {
        let detail = format!("cross-origin writes from {origin} are not allowed");
        return Err(ApiError::new(ProblemCode::Forbidden, detail));
    }
    Ok(())
}

/// Backpressure: rejects key-value writes while too many are queued.
///
/// Runs before the body is parsed, because time spent on rejected writes reduces throughput. Bulk requests may
/// include reads, so their writes are rejected individually at a later stage.
pub async fn shed_writes(
    node: web::Data<Node>,
    mut request: ServiceRequest,
    next: Next<BoxBody>,
) -> Result<ServiceResponse, Error> {
    let Some(problem) = node.ledger.overload_error() else { return next.call(request).await };
    let body = request.extract::<web::Payload>().await?;
    body_limits::drain(body).await;
    Ok(request.error_response(ApiError::from(problem)))
}

/// Whether a `Host` header, ignoring its port, is this node's IP address, loopback or a known name. A node bound to the
/// wildcard address accepts any IP address, because DNS rebinding works only with names.
fn is_allowed_host(host: &str, local_ip: IpAddr, is_known_name: impl Fn(&str) -> bool) -> bool {
    let name = strip_port(host);
    let is_local = match name.parse::<IpAddr>() {
        Ok(address) => address == local_ip || address.is_loopback() || local_ip.is_unspecified(),
        Err(_) => name.eq_ignore_ascii_case("localhost"),
    };
    is_local || is_known_name(name)
}

fn strip_scheme(origin: &str) -> Option<&str> {
    origin.strip_prefix("https://").or(origin.strip_prefix("http://"))
}

/// Strips the port, and the brackets of an IPv6 address.
fn strip_port(host: &str) -> &str {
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
    fn only_known_hosts_are_allowed() {
        let local_ip: IpAddr = [127, 0, 0, 1].into();
        let no_names = |_: &str| false;
        for host in ["127.0.0.1:8001", "localhost", "LOCALHOST:8001", "[::1]:8001", "127.0.0.1"] {
            assert!(is_allowed_host(host, local_ip, no_names), "{host}");
        }
        for host in ["", "evil.example:8001", "localhost.evil.example", "10.0.0.7:8001"] {
            assert!(!is_allowed_host(host, local_ip, no_names), "{host}");
        }
        let wildcard: IpAddr = [0, 0, 0, 0].into();
        assert!(
            is_allowed_host("10.0.0.7:8001", wildcard, no_names)
                && !is_allowed_host("evil.example", wildcard, no_names)
        );
        // Host names of a reverse proxy.
        let is_known_name = |name: &str| ["cloud.example", "203.0.113.9"].contains(&name);
        for host in ["cloud.example:8001", "203.0.113.9", "203.0.113.9:443"] {
            assert!(is_allowed_host(host, local_ip, is_known_name), "{host}");
        }
        assert!(!is_allowed_host("evil.example", local_ip, is_known_name));
    }
}
