//! Join code endpoints.
//!
//! An administrator creates a join code, which holds a secret and the addresses of some nodes. Another computer redeems
//! the code for the cluster's secret files, including the admin token. A code is therefore valid only as long as the
//! admin token under which it was issued.
//!
//! Codes are recorded in the ledger (the replicated state). A *read barrier* waits until this node's copy of the ledger
//! is up to date, which requires a quorum.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::Duration;

use actix_web::{HttpRequest, HttpResponse, web};
use image_cloud_base::config::secrets::shared_files::{self, CLIENT_FILES, NODE_FILES};
use image_cloud_base::config::secrets::{ADMIN_TOKEN_FILE, AdminToken, has_ca_key};
use image_cloud_base::task::spawn_blocking;
use image_cloud_base::time::now;
use image_cloud_protocol::address::HostAndPort;
use image_cloud_protocol::event::NodeEventKind;
use image_cloud_protocol::join::{
    JoinCode, JoinCodeRequest, JoinCodeResponse, JoinRequest, JoinResponse, MAX_CODE_TTL_MS, route,
};
use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};
use image_cloud_protocol::time::MonotonicTime;
use image_cloud_protocol::user::UnixMillis;
use parking_lot::Mutex;

use super::authorization::{AdminAction, HttpAccessPolicy, RequiredAuth, peer_ip};
use super::body_limits::SmallJsonBody;
use super::error::ApiError;
use super::lan_addresses;
use super::openapi_errors::{InvitationErrors, JoinErrors};
use crate::services::Node;
use crate::transport::lan_addresses::plausible_addresses;

/// Minimum interval between checks of codes that this node does not know.
const GUESS_INTERVAL: Duration = Duration::from_millis(100);

/// Limits the rate of guesses, which are unknown codes. The valid code is exempt, so guesses cannot block it.
#[derive(Default)]
pub struct GuessLimiter {
    last_guess_at: Mutex<Option<MonotonicTime>>,
}

impl GuessLimiter {
    /// Records a guess, or rejects it if the previous one was too recent.
    fn try_record_guess(&self, now: MonotonicTime) -> Result<(), ProblemDetails> {
        let mut last_guess_at = self.last_guess_at.lock();
        if last_guess_at.is_some_and(|guessed_at| now.since(guessed_at) < GUESS_INTERVAL) {
            let problem = ProblemDetails::new(ProblemCode::Overloaded, "too many invalid join codes; hint: try again");
            return Err(problem.retry_after(GUESS_INTERVAL.as_millis() as u64));
        }
        *last_guess_at = Some(now);
        Ok(())
    }
}

/// Create a join code
///
/// The code admits any number of computers until it expires or the admin token is replaced, and gives them full control
/// of the cluster. It replaces the previous code.
#[utoipa::path(post, path = route::JOIN_CODE, operation_id = "join_code_create", tag = "cluster",
    request_body = JoinCodeRequest, security(("admin_token" = [])),
    responses((status = 200, description = "The new code", body = JoinCodeResponse), InvitationErrors))]
pub async fn create_code(
    node: web::Data<Node>,
    access: web::Data<HttpAccessPolicy>,
    request: HttpRequest,
    body: SmallJsonBody<JoinCodeRequest>,
) -> Result<HttpResponse, ApiError> {
    let lifetime_ms = body.0.for_ms;
    if !(1..=MAX_CODE_TTL_MS).contains(&lifetime_ms) {
        return Err(ApiError::new(ProblemCode::BadRequest, "the lifetime of a join code must be between 1ms and 7d"));
    }
    node.ledger.read_barrier().await?;
    let mut addresses = member_addresses(&node, &access)?;
    if node.shared.reachability.is_discoverable.load(Ordering::Relaxed) {
        // The joining computer may be on the network of another of this machine's interfaces.
        let local_ips = spawn_blocking(plausible_addresses).await.unwrap_or_default();
        let own_address = node.shared.address;
        for ip in local_ips {
            if ip != own_address.ip() {
                addresses.push(HostAndPort::from(SocketAddr::new(ip, own_address.port())));
            }
        }
    }

    // The middleware checked the caller against a cached admin token, which may just have been replaced. A holder of
    // the old token could then create a code and redeem it for the new token. So refresh the cache, and check again.
    let token = access.token.reload();
    access.check(&request, RequiredAuth::Token)?;
    let (secret, expires_at) = node.join.create_join_code(&token, lifetime_ms).await?;
    let code = JoinCode { secret, until: expires_at, authority: access.authority, nodes: addresses }.to_string();
    let mut response = HttpResponse::Ok();
    response.extensions_mut().insert(AdminAction("join code created".to_owned()));
    Ok(response.json(JoinCodeResponse { code }))
}

/// Returns the members' addresses for a join code, starting with this node's.
fn member_addresses(node: &Node, access: &HttpAccessPolicy) -> Result<Vec<HostAndPort>, ApiError> {
    let mut addresses = lan_addresses::external_addresses(node, access);
    if addresses.is_empty() {
        // No member has a TLS address for other machines, so fall back to the TLS addresses on loopback.
        addresses
            .extend(node.ledger.addresses().into_iter().filter(|address| node.ledger.settings().http.is_tls(address)));
    }
    if addresses.is_empty() {
        let detail = "the nodes have no TLS address for other computers to join; hint: run `cloud-node create` in a \
                      new directory";
        return Err(ApiError::new(ProblemCode::Conflict, detail));
    }

    // If this node's address has just changed, the membership may still list the old one.
    let own_address = &node.shared.addresses.http;
    let is_routable = !own_address.is_loopback() && !own_address.is_unspecified();
    if is_routable && !addresses.contains(own_address) {
        addresses.push(own_address.clone());
    }

    // A code lists only the first few addresses. This node is known to be running, so it goes first (`false` sorts
    // before `true`).
    addresses.sort_by_key(|address| address != own_address);
    Ok(addresses)
}

/// Revoke the join code
///
/// Computers that have already joined keep their access.
#[utoipa::path(delete, path = route::JOIN_CODE, operation_id = "join_code_revoke", tag = "cluster",
    security(("admin_token" = [])), responses((status = 204, description = "No join code is valid"), InvitationErrors))]
pub async fn revoke_code(node: web::Data<Node>) -> Result<HttpResponse, ApiError> {
    node.join.revoke_join_code().await?;
    let mut response = HttpResponse::NoContent();
    response.extensions_mut().insert(AdminAction("join code revoked".to_owned()));
    Ok(response.finish())
}

/// Redeem a join code
///
/// Returns the secrets for an administrator's client, or for a node. A node also gets an ID, and becomes a member
/// through `POST /api/v1/cluster/members`. Verify the CA against the code before sending this request.
#[utoipa::path(post, path = route::JOIN, operation_id = "join", tag = "cluster", request_body = JoinRequest, security(()),
    responses((status = 200, description = "The secrets and the members", body = JoinResponse), JoinErrors))]
pub async fn join(
    node: web::Data<Node>,
    access: web::Data<HttpAccessPolicy>,
    guess_limiter: web::Data<GuessLimiter>,
    request: HttpRequest,
    body: SmallJsonBody<JoinRequest>,
) -> Result<HttpResponse, ApiError> {
    let JoinRequest { secret, until: expires_at, node: joining_node } = body.0;
    // Do not reject an unknown secret yet: its code may be so new that it has not reached this node. Only limit the rate.
    if !node.join.is_join_secret(&secret) {
        guess_limiter.try_record_guess(now())?;
    }
    // This check precedes the read barrier, so that a code of another admin token is reported even without a quorum.
    reject_code_of_other_token(&node, &access.token.reload(), &secret)?;
    node.ledger.read_barrier().await.map_err(|mut problem| {
        problem.detail += "; hint: start the stopped nodes with `cloud-node N` on their computers, and try again";
        problem
    })?;

    // The ledger is now up to date, so a secret that is still unknown is invalid.
    if !node.join.is_join_secret(&secret) {
        let cluster_time = node.raft.cluster_time();
        return Err(invalid_code_error(expires_at, cluster_time));
    }

    let directory = access.token.directory();
    let is_node = joining_node.is_some();
    let mut secrets = match spawn_blocking(move || read_secrets(&directory, is_node)).await {
        Ok(read_result) => read_result?,
        Err(error) => return Err(ApiError::new(ProblemCode::Internal, error.to_string())),
    };
    // Check again: the token may have been replaced meanwhile, or the code may only now have reached this node.
    let token = access.token.reload();
    reject_code_of_other_token(&node, &token, &secret)?;
    // A read-only directory may hold a replaced token.
    secrets.insert(ADMIN_TOKEN_FILE.to_owned(), token.secret().to_owned());

    let assigned_id = match &joining_node {
        Some(joining_node) => Some(node.join.admit_joining_node(joining_node).await?),
        None => None,
    };
    let members = node.membership.list().await?.members;
    let description = match assigned_id {
        Some(id) => format!("secrets for node {id} fetched"),
        None => "join code used".to_owned(),
    };
    node.shared.record(log::Level::Info, NodeEventKind::Administered { what: description, from: peer_ip(&request) });
    if let Some(source) = request.peer_addr() {
        // The request shows at which of its IP addresses this node is reachable from other computers.
        node.join.record_join_address(source.ip(), request.app_config().local_addr().ip());
    }
    Ok(HttpResponse::Ok().json(JoinResponse { node: assigned_id, secrets, members }))
}

fn invalid_code_error(expires_at: UnixMillis, cluster_time: UnixMillis) -> ApiError {
    let cause = if expires_at <= cluster_time { "has expired" } else { "was revoked or replaced by a newer one" };
    let detail = format!("the join code {cause}; hint: run `cloud-node code` on a server for a new one");
    ApiError::new(ProblemCode::Denied, detail)
}

/// Rejects a code that was not issued under `token`, which the joining computer would receive.
fn reject_code_of_other_token(node: &Node, token: &AdminToken, secret: &str) -> Result<(), ApiError> {
    if node.join.is_code_of_other_token(secret, token) {
        let detail = format!(
            "the join code was issued under a different admin token than that of node {}; hint: run \
             `cloud-node code` on a server for a new code",
            node.shared.node()
        );
        return Err(ApiError::new(ProblemCode::Denied, detail));
    }
    Ok(())
}

/// Returns the contents of the secret files that a joining node or client needs, by file name.
fn read_secrets(directory: &Path, is_node: bool) -> Result<BTreeMap<String, String>, ApiError> {
    if is_node && !has_ca_key(directory) {
        return Err(ApiError::new(
            ProblemCode::Conflict,
            "this cluster uses bundles, so its nodes cannot admit others; hint: create a bundle with `cloud-node init \
             --out secrets --add N=HOST:PORT` on the computer that has the CA key",
        ));
    }
    let names = if is_node { NODE_FILES } else { CLIENT_FILES };
    shared_files::read(directory, names).map_err(|error| ApiError::new(ProblemCode::Internal, error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_interval_admits_one_guess_despite_rejected_ones() {
        let limiter = GuessLimiter::default();
        for millis in 0..=300 {
            let result = limiter.try_record_guess(MonotonicTime::from_millis(millis));
            assert_eq!(result.is_ok(), [0, 100, 200, 300].contains(&millis), "{millis} ms");
        }
    }
}
