//! User endpoints: listing, registration, invitations and key management.

use std::time::Duration;

use actix_web::{HttpRequest, HttpResponse, web};
use image_cloud_protocol::id::{RequestId, UserId};
use image_cloud_protocol::invitation::{InvitationCode, encode_secret};
use image_cloud_protocol::problem_details::ProblemCode;
use image_cloud_protocol::sharing_api::{
    ClusterIdentityResponse, InvitationRequest, InvitationResponse, RegisterUserRequest, RotateUserKeysRequest,
    UserChangeResponse, UserList, route,
};
use image_cloud_protocol::units::format::format_duration;
use image_cloud_protocol::user::check_name;
use serde::Deserialize;
use utoipa::IntoParams;

use super::authorization::HttpAccessPolicy;
use super::chunked_body::json;
use super::error::ApiError;
use super::openapi_errors::{InvitationErrors, ReadErrors, SignedWriteErrors};
use super::signature_auth::{self, request_id};
use super::{body_limits, lan_addresses};
use crate::services::{Node, UserFilter};

/// Maximum validity of an invitation: one year, in milliseconds.
const MAX_INVITATION_TTL_MS: u64 = 365 * 24 * 3_600_000;

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct ListUsersUrlQuery {
    /// Find the user with this name (case-insensitive).
    name: Option<String>,
    /// Find the user with this ID.
    id: Option<UserId>,
    /// Return only users after this ID.
    after: Option<UserId>,
}

/// Get the cluster identity needed to sign requests
#[utoipa::path(get, path = route::IDENTITY, operation_id = "cluster_identity", tag = "users", security(()),
    responses((status = 200, description = "The cluster's name and public key", body = ClusterIdentityResponse),
        super::openapi_errors::IdentityErrors))]
pub async fn identity(
    node: web::Data<Node>,
    access: web::Data<HttpAccessPolicy>,
    request: HttpRequest,
) -> Result<HttpResponse, ApiError> {
    let urls = node.ledger.addresses().into_iter().map(|address| node.ledger.settings().http.url(&address));
    let node_urls = urls.map(|url| lan_addresses::url_for_client(&request, url)).collect();
    Ok(HttpResponse::Ok().json(node.identity(requires_invitation(&access), node_urls)?))
}

/// List users in ID order
#[utoipa::path(get, path = route::USERS, operation_id = "users_list", tag = "users", params(ListUsersUrlQuery),
    responses((status = 200, description = "One page; `more` indicates whether further pages exist", body = UserList), ReadErrors))]
pub async fn list(
    node: web::Data<Node>,
    request: HttpRequest,
    query: web::Query<ListUsersUrlQuery>,
) -> Result<HttpResponse, ApiError> {
    let filter = match query.into_inner() {
        ListUsersUrlQuery { name: Some(name), id: None, after: None } => UserFilter::Named(name),
        ListUsersUrlQuery { name: None, id: Some(id), after: None } => UserFilter::Id(id),
        ListUsersUrlQuery { name: None, id: None, after } => UserFilter::After(after),
        _ => return Err(ApiError::new(ProblemCode::BadRequest, "name=, id= and after= are mutually exclusive")),
    };
    json(&node.users.list(filter).await?, &request)
}

/// Register a user
///
/// The request must be signed with the keys in its body. On non-loopback addresses, it requires an invitation.
#[utoipa::path(post, path = route::USERS, operation_id = "users_register", tag = "users",
    params(("idempotency-key" = RequestId, Header, description = "Request ID; reuse it in retries")),
    request_body = RegisterUserRequest, security(("signature" = [])),
    responses((status = 200, description = "Committed on a majority of the nodes", body = UserChangeResponse), SignedWriteErrors))]
pub async fn register(
    node: web::Data<Node>,
    access: web::Data<HttpAccessPolicy>,
    request: HttpRequest,
    body: body_limits::SmallRawBody,
) -> Result<HttpResponse, ApiError> {
    // The signer is not registered yet, so the service verifies the signature with the keys in the body.
    let signature = signature_auth::require_signature(&request)?;
    signature_auth::check_body(&signature, &body.0)?;
    let registration: RegisterUserRequest = signature_auth::parse_json(&body.0)?;
    check_name(&registration.name).map_err(|reason| ApiError::new(ProblemCode::BadRequest, reason))?;
    json(&node.users.register(signature, registration, requires_invitation(&access)).await?, &request)
}

/// Whether registration requires an invitation. That is so on the listeners that require credentials for every call:
/// those that other machines can reach, directly or through a proxy.
fn requires_invitation(access: &HttpAccessPolicy) -> bool {
    access.every_call
}

/// Rotate the caller's keys
///
/// The request must be signed with the old keys.
#[utoipa::path(post, path = route::KEYS, operation_id = "users_rotate", tag = "users",
    params(("idempotency-key" = RequestId, Header, description = "Request ID; reuse it in retries")),
    request_body = RotateUserKeysRequest, security(("signature" = [])),
    responses((status = 200, description = "Committed on a majority of the nodes", body = UserChangeResponse), SignedWriteErrors))]
pub async fn rotate(
    node: web::Data<Node>,
    request: HttpRequest,
    body: body_limits::SmallRawBody,
) -> Result<HttpResponse, ApiError> {
    let (signer, RotateUserKeysRequest { to: new_keys }) =
        signature_auth::parse_signed_command(&node, &request, &body).await?;
    json(&node.users.rotate(signer, new_keys).await?, &request)
}

/// Create a single-use invitation
///
/// If a name is given, the invitation is valid only for that name, and the response includes the invitation code for
/// `client join`. A retry with the same `idempotency-key` returns the same invitation, or `conflict` once it is used.
#[utoipa::path(post, path = route::INVITATIONS, operation_id = "users_invite", tag = "users",
    params(("idempotency-key" = Option<RequestId>, Header, description = "Request ID; reuse it in retries")),
    request_body = InvitationRequest, security(("admin_token" = [])),
    responses((status = 200, description = "The secret to pass to the invited user", body = InvitationResponse), InvitationErrors))]
pub async fn invite(
    node: web::Data<Node>,
    access: web::Data<HttpAccessPolicy>,
    request: HttpRequest,
    invitation_request: body_limits::SmallJsonBody<InvitationRequest>,
) -> Result<HttpResponse, ApiError> {
    let InvitationRequest { for_ms: lifetime_ms, name } = invitation_request.0;
    if lifetime_ms == 0 || lifetime_ms > MAX_INVITATION_TTL_MS {
        let max_lifetime = format_duration(Duration::from_millis(MAX_INVITATION_TTL_MS));
        let requested = format_duration(Duration::from_millis(lifetime_ms));
        let detail = format!("the invitation lifetime must be between 1ms and {max_lifetime}, found {requested}");
        return Err(ApiError::new(ProblemCode::BadRequest, detail));
    }

    let id = request_id(&request)?;
    let node_addresses = lan_addresses::external_addresses(&node, &access);
    if let Some(name) = &name {
        check_name(name).map_err(|reason| ApiError::new(ProblemCode::BadRequest, reason))?;
        if node_addresses.is_empty() {
            let detail = "the nodes have no address that other machines can reach (local users need no invitation); hint: \
                 start the nodes with `cloud-node up --home` and retry; if they are behind a proxy, run `client \
                 invite` without a name";
            return Err(ApiError::new(ProblemCode::Conflict, detail));
        }
    }

    let (secret, expires_at) = node.invitations.invite(id, lifetime_ms, name.as_deref()).await?;
    let ca_fingerprint = access.authority;
    // Only a named invitation has a code for `client join`. The API calls that code `line`.
    let code = name.map(|name| {
        InvitationCode { name, secret, until: expires_at, authority: ca_fingerprint, nodes: node_addresses }.to_string()
    });
    json(&InvitationResponse { invitation: encode_secret(&secret), until: expires_at, line: code }, &request)
}

/// Remove a user
///
/// All further requests from the user are rejected. The name remains reserved.
#[utoipa::path(delete, path = route::USER, operation_id = "users_expel", tag = "users",
    params(
        ("user" = UserId, Path, description = "The user's ID"),
        ("idempotency-key" = Option<RequestId>, Header, description = "Request ID; reuse it in retries"),
    ),
    security(("admin_token" = [])),
    responses((status = 200, description = "Committed on a majority of the nodes", body = UserChangeResponse), SignedWriteErrors))]
pub async fn expel(
    node: web::Data<Node>,
    request: HttpRequest,
    user: web::Path<String>,
) -> Result<HttpResponse, ApiError> {
    let user = user.parse().map_err(|reason: String| ApiError::new(ProblemCode::BadRequest, reason))?;
    let id = request_id(&request)?;
    json(&node.users.expel(id, user).await?, &request)
}

/// Reset a user's keys
///
/// A user who has lost all keys can register the same name again within a week and regain all permissions. The time of
/// the reset is visible to all users.
#[utoipa::path(post, path = route::USER, operation_id = "users_reset", tag = "users",
    params(
        ("user" = UserId, Path, description = "The user's ID"),
        ("idempotency-key" = Option<RequestId>, Header, description = "Request ID; reuse it in retries"),
    ),
    security(("admin_token" = [])),
    responses((status = 200, description = "Committed on a majority of the nodes", body = UserChangeResponse), SignedWriteErrors))]
pub async fn reset(
    node: web::Data<Node>,
    request: HttpRequest,
    user: web::Path<String>,
) -> Result<HttpResponse, ApiError> {
    let user = user.parse().map_err(|reason: String| ApiError::new(ProblemCode::BadRequest, reason))?;
    let id = request_id(&request)?;
    json(&node.users.reset(id, user).await?, &request)
}
