//! Endpoints for image jobs: sealing and labeling.

use std::collections::BTreeMap;

use actix_web::http::header::{CONTENT_LENGTH, TRANSFER_ENCODING};
use actix_web::{HttpRequest, HttpResponse, web};
use bytes::{Bytes, BytesMut};
use futures::StreamExt;
use image_cloud_base::id::{NodeId, RequestId, UserId};
use image_cloud_base::protocol::job::{Label, SealForm, route};
use image_cloud_base::protocol::problem::{Problem, ProblemCode};
use image_cloud_base::protocol::sharing::parse_rights;
use image_cloud_base::protocol::user::BodyHash;
use image_cloud_base::units::format::size;
use image_cloud_core::admission::Done;
use image_cloud_image::{Task, Terms};
use serde::Deserialize;
use utoipa::IntoParams;

use super::auth::{self, request_id};
use super::body_limits;
use super::chunked_body::Outgoing;
use super::error::{self, Refusal};
use super::openapi_errors::OfJobs;
use crate::jobs::{JobOrder, Reservation};
use crate::services::{Claim, Node};

/// Maximum length of the file name stored in a sealed image, in bytes.
const NAME_LIMIT: usize = 255;
/// Maximum number of users in a label.
const USER_LIMIT: usize = 1024;

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct SealQuery {
    /// Encoding of the output PNG.
    #[serde(default)]
    #[param(inline)]
    form: SealForm,
    /// File name, which is encrypted with the image.
    #[serde(default)]
    #[param(max_length = 255)]
    name: String,
    /// Recipients and their view quotas, by name or ID, e.g. `bob=3,carol=1`. The user who signs the request is the
    /// owner. An unsigned request creates an image without an owner, which only the cluster key can decrypt.
    to: Option<String>,
    /// Expiry time of these permissions, in Unix milliseconds.
    expires: Option<u64>,
    /// Whether unused views of a lease can be returned.
    #[serde(default)]
    leases_returnable: bool,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct LabelQuery {
    /// Recipients: 1 to 1,024 comma-separated names.
    to: String,
    /// Number of views allowed.
    quota: u64,
    /// Encoding of the output PNG.
    #[serde(default)]
    #[param(inline)]
    form: SealForm,
}

/// Encrypt an image
///
/// The body is the image file: PNG, JPEG, WebP, HEIC, AVIF, GIF, TIFF, BMP, JPEG XL or most camera raw formats.
/// `Content-Length` is required. The response is a PNG that displays *Access Denied* and contains the encrypted
/// original.
#[utoipa::path(post, path = route::SEAL, operation_id = "images_seal", tag = "images",
    params(
        ("idempotency-key" = Option<RequestId>, Header, description = "The same in every attempt: one job"),
    ),
    request_body(content = [u8], content_type = "application/octet-stream"),
    responses((status = 200, description = "The locked PNG", body = [u8], content_type = "image/png", headers(
        ("x-node" = NodeId, description = "The node that did the job"),
        ("x-job-micros" = u64, description = "Time from admission to the finished answer, in microseconds"),
        ("x-repeated" = Option<bool>, description = "`true` if the id was answered before"),
    )), OfJobs))]
pub async fn seal(
    node: web::Data<Node>,
    request: HttpRequest,
    query: web::Query<SealQuery>,
    body: web::Payload,
) -> Result<HttpResponse, Refusal> {
    let SealQuery { form, name, to, expires, leases_returnable } = query.into_inner();
    if name.len() > NAME_LIMIT || name.chars().any(char::is_control) {
        let detail = format!("the name must have at most {NAME_LIMIT} bytes and no control characters");
        return Err(Refusal::new(ProblemCode::BadRequest, detail));
    }
    let claim = auth::claim(&request)?;
    let terms = match &claim {
        None if to.is_some() || expires.is_some() || leases_returnable => {
            let detail = "rights are the owner's to give: sign the request, as `client encrypt --owner NAME` does";
            return Err(Refusal::new(ProblemCode::SignatureRefused, detail));
        }
        None => Terms::default(),
        Some(claim) => {
            let (owner, rights) = terms(&node, &request, claim, to.as_deref()).await?;
            Terms { owner: Some(owner), rights, expires_at_ms: expires, leases_returnable }
        }
    };
    perform(&node, &request, Task::Seal { form, name, terms }, claim.as_ref(), body).await
}

/// Authenticates the owner and resolves the recipients' view quotas.
async fn terms(
    node: &web::Data<Node>,
    request: &HttpRequest,
    claim: &Claim,
    to: Option<&str>,
) -> Result<(UserId, BTreeMap<UserId, u64>), Refusal> {
    auth::check_time(node, claim)?;
    let signer = auth::authenticated(node, request, claim.clone()).await?;
    let named = to.map_or(Ok(Vec::new()), parse_rights);
    let named = named.map_err(|why| Refusal::new(ProblemCode::BadRequest, format!("to={why}")))?;
    let rights = node.rights.resolve(named)?;
    Ok((signer.user, rights))
}

/// Label an image
///
/// The body is the image file: PNG, JPEG or WebP. `Content-Length` is required. The response is the same image as a
/// PNG, with the names and quota embedded in its least significant bits.
#[utoipa::path(post, path = route::LABEL, operation_id = "images_label", tag = "images",
    params(
        ("idempotency-key" = Option<RequestId>, Header, description = "The same in every attempt: one job"),
    ),
    request_body(content = [u8], content_type = "application/octet-stream"),
    responses((status = 200, description = "The labelled PNG", body = [u8], content_type = "image/png", headers(
        ("x-node" = NodeId, description = "The node that did the job"),
        ("x-job-micros" = u64, description = "Time from admission to the finished answer, in microseconds"),
        ("x-repeated" = Option<bool>, description = "`true` if the id was answered before"),
    )), OfJobs))]
pub async fn label(
    node: web::Data<Node>,
    request: HttpRequest,
    query: web::Query<LabelQuery>,
    body: web::Payload,
) -> Result<HttpResponse, Refusal> {
    let LabelQuery { to, quota, form } = query.into_inner();
    let usernames: Vec<String> = to.split(',').map(|name| name.trim().to_owned()).collect();
    if usernames.len() > USER_LIMIT
        || usernames.iter().any(|name| name.is_empty() || name.chars().any(char::is_control))
    {
        let detail = format!("to= takes 1 to {USER_LIMIT} names with commas between them, as in to=alice,bob");
        return Err(Refusal::new(ProblemCode::BadRequest, detail));
    }
    let claim = auth::claim(&request)?;
    perform(&node, &request, Task::Label { label: Label { usernames, quota }, form }, claim.as_ref(), body).await
}

async fn perform(
    node: &web::Data<Node>,
    request: &HttpRequest,
    work: Task,
    claim: Option<&Claim>,
    body: web::Payload,
) -> Result<HttpResponse, Refusal> {
    let id = request_id(node, request)?;
    let bytes = content_length(node, request)?;
    let reservation = match node.reserve(JobOrder { id, work, bytes }).await {
        Ok(reservation) => reservation,
        Err(problem) => {
            // Drain only small bodies. A large upload is rejected immediately.
            if bytes <= body_limits::DRAIN_BYTES as u64 {
                body_limits::drain(body).await;
            }
            return Err(problem.into());
        }
    };
    let (done, repeated) = match reservation {
        Reservation::Repeated { done, checksum } => {
            if checksum_of_body(node, body, bytes, claim).await? != checksum {
                return Err(Problem::reused_id(id).into());
            }
            (done, true)
        }
        Reservation::Admitted(promise) => {
            let image = read_body(node, body, bytes, claim).await?;
            (promise(image).await?, false)
        }
    };
    Ok(answer(node, done, repeated))
}

fn answer(node: &web::Data<Node>, done: Done, repeated: bool) -> HttpResponse {
    let mut response = HttpResponse::Ok();
    response
        .content_type("image/png")
        .insert_header((route::NODE, node.shared.node().to_string()))
        .insert_header((route::JOB_MICROS, done.took.as_micros().to_string()));
    if repeated {
        response.insert_header((route::REPEATED, "true"));
    }
    let sending = node.desk.sending(done.image.len() as u64);
    response.body(Outgoing::image(done.image, Box::new(sending)))
}

fn content_length(node: &web::Data<Node>, request: &HttpRequest) -> Result<u64, Refusal> {
    // Memory is reserved before the body is read, so its length must be known.
    if request.headers().contains_key(TRANSFER_ENCODING) {
        return Err(Refusal::new(ProblemCode::BadRequest, "send the image with its Content-Length, not in chunks"));
    }
    let length = request.headers().get(CONTENT_LENGTH).and_then(|value| value.to_str().ok()?.parse::<u64>().ok());
    let length = length.unwrap_or(0);
    let limit = node.limits.original_bytes;
    if length > limit {
        let mut refusal = Refusal::new(
            ProblemCode::TooLarge,
            format!("the image takes {}, the limit is {} (limits.original_mib)", size(length), size(limit)),
        );
        (refusal.0.need, refusal.0.have) = (Some(length), Some(limit));
        return Err(refusal);
    }
    Ok(length)
}

/// Reads the body into a single preallocated buffer.
async fn read_body(
    node: &web::Data<Node>,
    body: web::Payload,
    bytes: u64,
    claim: Option<&Claim>,
) -> Result<Bytes, Refusal> {
    let mut image = BytesMut::with_capacity(bytes as usize);
    for_each_chunk(node, body, bytes, claim, |chunk| image.extend_from_slice(chunk)).await?;
    Ok(image.freeze())
}

/// Computes the CRC-32 of the body without buffering it.
async fn checksum_of_body(
    node: &web::Data<Node>,
    body: web::Payload,
    bytes: u64,
    claim: Option<&Claim>,
) -> Result<u32, Refusal> {
    let mut hasher = crc32fast::Hasher::new();
    for_each_chunk(node, body, bytes, claim, |chunk| hasher.update(chunk)).await?;
    Ok(hasher.finalize())
}

/// Passes each chunk of the body to `take`. Enforces the upload timeout, the declared length and, for a signed request,
/// the signed hash.
async fn for_each_chunk(
    node: &web::Data<Node>,
    mut body: web::Payload,
    bytes: u64,
    claim: Option<&Claim>,
    mut take: impl FnMut(&[u8]),
) -> Result<(), Refusal> {
    let read = async {
        let mut length = 0;
        let mut hasher = claim.map(|_| blake3::Hasher::new());
        while let Some(chunk) = body.next().await {
            let chunk = chunk
                .map_err(|error| Refusal::new(ProblemCode::BadRequest, format!("the upload broke off: {error}")))?;
            length += chunk.len() as u64;
            // With an `Upgrade` header, actix-web delivers all incoming bytes, even beyond the reserved length.
            if length > bytes {
                let detail = format!("the upload is longer than its Content-Length of {bytes} bytes");
                return Err(Refusal::new(ProblemCode::BadRequest, detail));
            }
            take(&chunk);
            if let Some(hasher) = &mut hasher {
                hasher.update(&chunk);
            }
        }
        match (claim, hasher) {
            (Some(claim), Some(hasher)) => auth::check_hash(claim, BodyHash(*hasher.finalize().as_bytes())),
            _ => Ok(()),
        }
    };
    let limit = node.limits.upload_time;
    tokio::time::timeout(limit, read).await.unwrap_or_else(|_| Err(error::too_slow(limit)))
}
