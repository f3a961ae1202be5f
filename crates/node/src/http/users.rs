//! User endpoints: listing, registration, invitations and key management.

use std::time::Duration;

use actix_web::{HttpRequest, HttpResponse, web};
use image_cloud_base::id::{RequestId, UserId};
use image_cloud_base::protocol::invitation::{InvitationLine, secret_text};
use image_cloud_base::protocol::problem::ProblemCode;
use image_cloud_base::protocol::sharing::{
    ClusterIdentity, Invitation, InvitationRequest, Registration, Rotation, UserChanged, Users, route,
};
use image_cloud_base::protocol::user::check_name;
use image_cloud_base::units::format::duration;
use serde::Deserialize;
use utoipa::IntoParams;

use super::auth::{self, request_id};
use super::authorization::Access;
use super::chunked_body::json;
use super::error::Refusal;
use super::openapi_errors::{OfInvitations, OfReads, OfSignedWrites};
use super::{addresses, body_limits};
use crate::services::{Node, WhichUsers};

/// Maximum validity of an invitation: one year, in milliseconds.
const INVITATION_LIMIT_MS: u64 = 365 * 24 * 3_600_000;

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct UsersQuery {
    /// Find the user with this name (case-insensitive).
    name: Option<String>,
    /// Find the user with this ID.
    id: Option<UserId>,
    /// Return only users after this ID.
    after: Option<UserId>,
}

/// Get the cluster identity needed to sign requests
#[utoipa::path(get, path = route::IDENTITY, operation_id = "cluster_identity", tag = "users", security(()),
    responses((status = 200, description = "The cluster's name and public key", body = ClusterIdentity),
        super::openapi_errors::OfIdentity))]
pub async fn identity(
    node: web::Data<Node>,
    access: web::Data<Access>,
    request: HttpRequest,
) -> Result<HttpResponse, Refusal> {
    let urls = node.ledger.addresses().into_iter().map(|address| node.ledger.rules.url(&address));
    let nodes = urls.map(|url| addresses::for_caller(&request, url)).collect();
    Ok(HttpResponse::Ok().json(node.rights.identity(access.every_call, nodes)?))
}

/// List users in ID order
#[utoipa::path(get, path = route::USERS, operation_id = "users_list", tag = "users",
    responses((status = 200, description = "A page; `more` says whether there are others behind it", body = Users), OfReads))]
pub async fn list(
    node: web::Data<Node>,
    request: HttpRequest,
    query: web::Query<UsersQuery>,
) -> Result<HttpResponse, Refusal> {
    let which = match query.into_inner() {
        UsersQuery { name: Some(name), id: None, after: None } => WhichUsers::Named(name),
        UsersQuery { name: None, id: Some(id), after: None } => WhichUsers::Id(id),
        UsersQuery { name: None, id: None, after } => WhichUsers::After(after),
        _ => return Err(Refusal::new(ProblemCode::BadRequest, "give at most one of name=, id= and after=")),
    };
    json(&node.rights.users(which).await?, &request)
}

/// Register a user
///
/// The request must be signed with the keys in its body. On non-loopback addresses, it requires an invitation.
#[utoipa::path(post, path = route::USERS, operation_id = "users_register", tag = "users",
    params(("idempotency-key" = RequestId, Header, description = "The same in every attempt")),
    request_body = Registration, security(("signature" = [])),
    responses((status = 200, description = "On the disks of a majority", body = UserChanged), OfSignedWrites))]
pub async fn register(
    node: web::Data<Node>,
    access: web::Data<Access>,
    request: HttpRequest,
    body: body_limits::SmallBytes,
) -> Result<HttpResponse, Refusal> {
    let claim = auth::required_claim(&request)?;
    auth::check_body(&claim, &body.0)?;
    let registration: Registration = auth::json(&body.0)?;
    check_name(&registration.name).map_err(|why| Refusal::new(ProblemCode::BadRequest, why))?;
    // If the listener is reachable from other machines, directly or through a proxy, registration requires an
    // invitation.
    json(&node.rights.register(claim, registration, access.every_call).await?, &request)
}

/// Rotate the caller's keys
///
/// The request must be signed with the old keys.
#[utoipa::path(post, path = route::KEYS, operation_id = "users_rotate", tag = "users",
    params(("idempotency-key" = RequestId, Header, description = "The same in every attempt")),
    request_body = Rotation, security(("signature" = [])),
    responses((status = 200, description = "On the disks of a majority", body = UserChanged), OfSignedWrites))]
pub async fn rotate(
    node: web::Data<Node>,
    request: HttpRequest,
    body: body_limits::SmallBytes,
) -> Result<HttpResponse, Refusal> {
    let (signer, Rotation { to }) = auth::signed_command(&node, &request, &body).await?;
    json(&node.rights.rotate(signer, to).await?, &request)
}

/// Create a single-use invitation
///
/// If a name is given, the invitation is valid only for that name, and the response includes the invitation code for
/// `client join`.
#[utoipa::path(post, path = route::INVITATIONS, operation_id = "users_invite", tag = "users",
    params(("idempotency-key" = Option<RequestId>, Header, description = "The same in every attempt")),
    request_body = InvitationRequest, security(("admin_token" = [])),
    responses((status = 200, description = "The secret to hand over", body = Invitation), OfInvitations))]
pub async fn invite(
    node: web::Data<Node>,
    access: web::Data<Access>,
    request: HttpRequest,
    asked: body_limits::Json<InvitationRequest>,
) -> Result<HttpResponse, Refusal> {
    let InvitationRequest { for_ms, name } = asked.0;
    if for_ms == 0 || for_ms > INVITATION_LIMIT_MS {
        let [longest, asked] = [INVITATION_LIMIT_MS, for_ms].map(|time| duration(Duration::from_millis(time)));
        let detail = format!("an invitation is open for 1ms to {longest}, not {asked}");
        return Err(Refusal::new(ProblemCode::BadRequest, detail));
    }
    let id = request_id(&node, &request)?;
    let nodes = addresses::for_other_machines(&node, &access);
    if let Some(name) = &name {
        check_name(name).map_err(|why| Refusal::new(ProblemCode::BadRequest, why))?;
        if nodes.is_empty() {
            let detail = "these nodes have no address for other machines: start them with `cloud-node up --home`, then invite again; on their \
                          own machine nobody needs an invitation, and behind a proxy `client invite` makes one without a name";
            return Err(Refusal::new(ProblemCode::Conflict, detail));
        }
    }
    let (secret, until) = node.rights.invite(id, for_ms, name.as_deref()).await?;
    let authority = access.authority;
    let line = name.map(|name| InvitationLine { name, secret, until, authority, nodes }.to_string());
    json(&Invitation { invitation: secret_text(&secret), until, line }, &request)
}

/// Remove a user
///
/// All further requests from the user are rejected. The name remains reserved.
#[utoipa::path(delete, path = route::USER, operation_id = "users_expel", tag = "users",
    params(
        ("user" = UserId, Path, description = "The user's id"),
        ("idempotency-key" = Option<RequestId>, Header, description = "The same in every attempt"),
    ),
    security(("admin_token" = [])),
    responses((status = 200, description = "On the disks of a majority", body = UserChanged), OfSignedWrites))]
pub async fn expel(
    node: web::Data<Node>,
    request: HttpRequest,
    user: web::Path<String>,
) -> Result<HttpResponse, Refusal> {
    let user = user.parse().map_err(|why: String| Refusal::new(ProblemCode::BadRequest, why))?;
    let id = request_id(&node, &request)?;
    json(&node.rights.expel(id, user).await?, &request)
}

/// Reset a user's keys
///
/// A user who has lost all keys can register the same name again within a week and regain all permissions. The time of
/// the reset is visible to all users.
#[utoipa::path(post, path = route::USER, operation_id = "users_reset", tag = "users",
    params(
        ("user" = UserId, Path, description = "The user's id"),
        ("idempotency-key" = Option<RequestId>, Header, description = "The same in every attempt"),
    ),
    security(("admin_token" = [])),
    responses((status = 200, description = "On the disks of a majority", body = UserChanged), OfSignedWrites))]
pub async fn reset(
    node: web::Data<Node>,
    request: HttpRequest,
    user: web::Path<String>,
) -> Result<HttpResponse, Refusal> {
    let user = user.parse().map_err(|why: String| Refusal::new(ProblemCode::BadRequest, why))?;
    let id = request_id(&node, &request)?;
    json(&node.rights.reset(id, user).await?, &request)
}
