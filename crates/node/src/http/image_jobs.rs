//! Endpoints for image jobs. *Sealing* encrypts an image, and *labeling* embeds recipients and a quota in its pixels.
//!
//! The job queue admits a job before its image is read, so a busy node rejects it without buffering the upload. A
//! request's signature includes the hash of the body, which is checked after the upload.

use std::collections::BTreeMap;
use std::time::Duration;

use actix_web::http::header::{ACCEPT, CONTENT_LENGTH, TRANSFER_ENCODING};
use actix_web::{HttpRequest, HttpResponse, HttpResponseBuilder, web};
use bytes::Bytes;
use futures::StreamExt;
use image_cloud_core::job_admission::CompletedJob;
use image_cloud_image::{ImageAccessTerms, ImageTask, buffers};
use image_cloud_protocol::id::{NodeId, RequestId, UserId};
use image_cloud_protocol::job::{ImageLabel, SealedImageEncoding, route};
use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};
use image_cloud_protocol::sharing_api::parse_rights;
use image_cloud_protocol::units::format::format_size;
use image_cloud_protocol::user::BodyHash;
use serde::Deserialize;
use utoipa::IntoParams;

use super::chunked_body::ChunkedBody;
use super::error::{self, ApiError};
use super::openapi_errors::JobErrors;
use super::signature_auth::{self, request_id};
use super::upload_progress::{UploadBody, UploadCounter};
use super::{body_limits, job_clients, server};
use crate::jobs::{Admission, JobAdmissionRequest, JobStageTimes};
use crate::services::{Node, UnverifiedSignature};

/// Maximum length of the file name stored in a sealed image, in bytes.
const MAX_NAME_BYTES: usize = 255;
/// Maximum number of users in a label.
const MAX_LABEL_USERS: usize = 1024;

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct SealImageUrlQuery {
    /// Encoding of the output PNG.
    #[serde(default)]
    #[param(inline)]
    #[serde(rename = "form")]
    encoding: SealedImageEncoding,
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
pub struct EmbedLabelUrlQuery {
    /// Recipients: 1 to 1,024 comma-separated names.
    to: String,
    /// Number of views allowed.
    quota: u64,
    /// Encoding of the output PNG.
    #[serde(default)]
    #[param(inline)]
    #[serde(rename = "form")]
    encoding: SealedImageEncoding,
}

/// Encrypt an image
///
/// The body is the image file: PNG, JPEG, WebP, HEIC, AVIF, GIF, TIFF, BMP, JPEG XL or most camera raw formats.
/// `Content-Length` is required. The response is a PNG that displays *Access Denied* and contains the encrypted
/// original.
#[utoipa::path(post, path = route::SEAL, operation_id = "images_seal", tag = "images",
    params(
        ("idempotency-key" = Option<RequestId>, Header, description = "Request ID; reuse it in retries so that the job runs only once"),
        ("x-cancel-on-close" = Option<bool>, Header, description = "`true` cancels the job if the connection is closed or half-closed while the job is queued"),
        ("x-client-id" = Option<String>, Header, description = "Any text that identifies the client, which gets a fair share of the workers. A signature takes precedence; the default is the IP address"),
        ("x-timeout-ms" = Option<u64>, Header, description = "How long the client waits. A node whose workers are busy rejects a job that cannot finish in time"),
        SealImageUrlQuery,
    ),
    request_body(content = [u8], content_type = "application/octet-stream"),
    responses((status = 200, description = "The encrypted PNG", content(([u8] = "image/png"), ([u8] = "application/octet-stream")), headers(
        ("x-node" = NodeId, description = "The node that ran the job"),
        ("x-job-micros" = u64, description = "Time from admission to completion, in microseconds"),
        ("x-queue-micros" = Option<u64>, description = "Time from the end of the upload until a worker was free, in microseconds"),
        ("x-work-micros" = Option<u64>, description = "Time on the worker, in microseconds"),
        ("x-repeated" = Option<bool>, description = "`true` if this is the cached response to an earlier request with the same ID"),
    )), JobErrors))]
pub async fn seal(
    node: web::Data<Node>,
    request: HttpRequest,
    query: web::Query<SealImageUrlQuery>,
    body: web::Payload,
) -> Result<HttpResponse, ApiError> {
    let SealImageUrlQuery { encoding, name, to: recipients, expires, leases_returnable } = query.into_inner();
    if name.len() > MAX_NAME_BYTES || name.chars().any(char::is_control) {
        let detail =
            format!("the file name must be at most {MAX_NAME_BYTES} bytes and must not contain control characters");
        return Err(ApiError::new(ProblemCode::BadRequest, detail));
    }
    let signature = signature_auth::parse_signature(&request)?;
    let grants_permissions = recipients.is_some() || expires.is_some() || leases_returnable;
    let access_terms = match &signature {
        None if grants_permissions => {
            let detail =
                "only an owner can grant permissions; hint: sign the request, e.g. with `client encrypt --owner NAME`";
            return Err(ApiError::new(ProblemCode::SignatureRefused, detail));
        }
        None => ImageAccessTerms::default(),
        Some(signature) => {
            let (owner, quotas) =
                authenticate_and_resolve_quotas(&node, &request, signature, recipients.as_deref()).await?;
            ImageAccessTerms { owner: Some(owner), rights: quotas, expires_at_ms: expires, leases_returnable }
        }
    };
    let task = ImageTask::Seal { form: encoding, name, terms: access_terms };
    run_cancellable_job(&node, &request, task, signature.as_ref(), body).await
}

/// Authenticates the owner and resolves the recipients' view quotas.
async fn authenticate_and_resolve_quotas(
    node: &web::Data<Node>,
    request: &HttpRequest,
    signature: &UnverifiedSignature,
    recipients: Option<&str>,
) -> Result<(UserId, BTreeMap<UserId, u64>), ApiError> {
    signature_auth::check_timestamp(node, signature)?;
    let signer = signature_auth::authenticate(node, request, signature.clone()).await?;
    let requested_quotas = match recipients {
        Some(text) => {
            parse_rights(text).map_err(|error| ApiError::new(ProblemCode::BadRequest, format!("to={error}")))?
        }
        None => Vec::new(),
    };
    let quotas = node.users.resolve(requested_quotas)?;
    Ok((signer.user, quotas))
}

/// Label an image
///
/// The body is the image file: PNG, JPEG or WebP. `Content-Length` is required. The response is the same image as a
/// PNG, with the names and quota embedded in its least significant bits.
#[utoipa::path(post, path = route::LABEL, operation_id = "images_label", tag = "images",
    params(
        ("idempotency-key" = Option<RequestId>, Header, description = "Request ID; reuse it in retries so that the job runs only once"),
        ("x-cancel-on-close" = Option<bool>, Header, description = "`true` cancels the job if the connection is closed or half-closed while the job is queued"),
        ("x-client-id" = Option<String>, Header, description = "Any text that identifies the client, which gets a fair share of the workers. A signature takes precedence; the default is the IP address"),
        ("x-timeout-ms" = Option<u64>, Header, description = "How long the client waits. A node whose workers are busy rejects a job that cannot finish in time"),
        EmbedLabelUrlQuery,
    ),
    request_body(content = [u8], content_type = "application/octet-stream"),
    responses((status = 200, description = "The labeled PNG", content(([u8] = "image/png"), ([u8] = "application/octet-stream")), headers(
        ("x-node" = NodeId, description = "The node that ran the job"),
        ("x-job-micros" = u64, description = "Time from admission to completion, in microseconds"),
        ("x-queue-micros" = Option<u64>, description = "Time from the end of the upload until a worker was free, in microseconds"),
        ("x-work-micros" = Option<u64>, description = "Time on the worker, in microseconds"),
        ("x-repeated" = Option<bool>, description = "`true` if this is the cached response to an earlier request with the same ID"),
    )), JobErrors))]
pub async fn label(
    node: web::Data<Node>,
    request: HttpRequest,
    query: web::Query<EmbedLabelUrlQuery>,
    body: web::Payload,
) -> Result<HttpResponse, ApiError> {
    let EmbedLabelUrlQuery { to: recipients, quota, encoding } = query.into_inner();
    let usernames: Vec<String> = recipients.split(',').map(|name| name.trim().to_owned()).collect();
    let is_invalid = |name: &String| name.is_empty() || name.chars().any(char::is_control);
    if usernames.len() > MAX_LABEL_USERS || usernames.iter().any(is_invalid) {
        let detail = format!("to= requires 1 to {MAX_LABEL_USERS} comma-separated names, e.g. to=alice,bob");
        return Err(ApiError::new(ProblemCode::BadRequest, detail));
    }
    let signature = signature_auth::parse_signature(&request)?;
    // A labeled image has no owner, so unlike `seal`, this handler does not need to authenticate the signer.
    let task = ImageTask::Label { label: ImageLabel { usernames, quota }, form: encoding };
    run_cancellable_job(&node, &request, task, signature.as_ref(), body).await
}

/// Runs a job. With the `x-cancel-on-close` header, closing the connection cancels the job.
///
/// A cancelled job that has not started is skipped. If a retry with the same request ID is waiting for that job, the
/// retry is admitted in its place. A job that has already started completes, and its result is cached.
async fn run_cancellable_job(
    node: &web::Data<Node>,
    request: &HttpRequest,
    task: ImageTask,
    signature: Option<&UnverifiedSignature>,
    body: web::Payload,
) -> Result<HttpResponse, ApiError> {
    let cancels_on_close = request.headers().get(route::CANCEL_ON_CLOSE).is_some_and(|value| value == "true");
    tokio::select! {
        // Check the connection first. A node that resumes after a pause finds requests whose clients have long
        // failed over, and must not start those jobs.
        biased;
        () = server::peer_closed(request), if cancels_on_close => {
            let detail = "the job was cancelled because the connection was closed; hint: keep the connection open, or \
                          omit the x-cancel-on-close header";
            Err(ApiError::new(ProblemCode::Dropped, detail))
        }
        response = admit_and_run(node, request, task, signature, body) => response,
    }
}

async fn admit_and_run(
    node: &web::Data<Node>,
    request: &HttpRequest,
    task: ImageTask,
    signature: Option<&UnverifiedSignature>,
    body: web::Payload,
) -> Result<HttpResponse, ApiError> {
    let id = request_id(request)?;
    let length = content_length(node, request)?;
    let sender_and_deadline = job_clients::job_terms(request, signature)?;
    let admission_request = JobAdmissionRequest { id, work: task, bytes: length };
    let admission = match node.admit(admission_request, sender_and_deadline).await {
        Ok(admission) => admission,
        Err(problem) => {
            // Read and discard a small body, so that the connection stays usable. A large one is not worth the wait.
            if length <= body_limits::MAX_DRAIN_BYTES as u64 {
                body_limits::drain(body).await;
            }
            return Err(problem.into());
        }
    };

    // Count the received bytes, so that the client can query the progress of its upload.
    let counter = UploadCounter::new(request);
    let body = counter.count(body);
    let (output, source) = match admission {
        Admission::Repeated { output, checksum } => {
            // The cached response is valid only if the retry contains the same image.
            let retry_checksum = body_checksum(node, body, length, signature).await?;
            if retry_checksum != checksum {
                return Err(ProblemDetails::reused_id(id).into());
            }
            (output, OutputSource::Cache)
        }
        Admission::Admitted(job) => {
            let upload = read_body(node, body, length, signature);
            let (output, times) = job.run(upload).await?;
            (output, OutputSource::Worker(times))
        }
    };
    Ok(job_response(node, request, output, source))
}

enum OutputSource {
    /// A worker ran the job for this request.
    Worker(JobStageTimes),
    /// An earlier request with the same ID produced the output.
    Cache,
}

/// Builds the response for a completed job.
fn job_response(
    node: &web::Data<Node>,
    request: &HttpRequest,
    output: CompletedJob,
    source: OutputSource,
) -> HttpResponse {
    // Some clients that are generated from the OpenAPI document accept binary data only as `application/octet-stream`.
    let accepts_only_bytes = request.headers().get(ACCEPT).is_some_and(|accept| accept == "application/octet-stream");
    let mut response = HttpResponse::Ok();
    response
        .content_type(if accepts_only_bytes { "application/octet-stream" } else { "image/png" })
        .insert_header((route::NODE, node.shared.node().to_string()));
    add_job_times(&mut response, output.took, source);
    job_clients::add_node_report(&mut response, node, request);

    // The image counts against the job queue's memory limit until it has been sent.
    let memory_guard = node.jobs.track_response(output.image.len() as u64);
    response.body(ChunkedBody::from_image(output.image, Box::new(memory_guard)))
}

fn add_job_times(response: &mut HttpResponseBuilder, total: Duration, source: OutputSource) {
    response.insert_header((route::JOB_MICROS, total.as_micros().to_string()));
    match source {
        OutputSource::Worker(times) => {
            response.insert_header((route::QUEUE_MICROS, times.queue.as_micros() as u64));
            response.insert_header((route::WORK_MICROS, times.work.as_micros() as u64));
        }
        OutputSource::Cache => {
            response.insert_header((route::REPEATED, "true"));
        }
    }
}

/// Returns the declared size of the image, after checking it against the limit.
fn content_length(node: &web::Data<Node>, request: &HttpRequest) -> Result<u64, ApiError> {
    // Memory is reserved before the body is read, so its length must be known.
    if request.headers().contains_key(TRANSFER_ENCODING) {
        return Err(ApiError::new(
            ProblemCode::BadRequest,
            "chunked uploads are not supported; hint: send the image with a Content-Length header",
        ));
    }
    let declared = request.headers().get(CONTENT_LENGTH).and_then(|value| value.to_str().ok()?.parse::<u64>().ok());
    let declared = declared.unwrap_or(0);
    let limit = node.limits.original_bytes;
    if declared > limit {
        let detail = format!(
            "the image size of {} exceeds the limit of {} (limits.original_mib)",
            format_size(declared),
            format_size(limit)
        );
        let mut problem = ProblemDetails::new(ProblemCode::TooLarge, detail);
        // In a size error, `need` is the size that was requested, and `have` is the limit.
        problem.need = Some(declared);
        problem.have = Some(limit);
        return Err(problem.into());
    }
    Ok(declared)
}

/// Reads the body into a single preallocated buffer.
async fn read_body(
    node: &web::Data<Node>,
    body: impl UploadBody,
    length: u64,
    signature: Option<&UnverifiedSignature>,
) -> Result<Bytes, ApiError> {
    let mut image = buffers::with_capacity(length as usize);
    receive_and_verify(node, body, length, signature, |chunk| image.extend_from_slice(chunk)).await?;
    Ok(buffers::freeze(image))
}

/// Computes the CRC-32 of the body without buffering it.
async fn body_checksum(
    node: &web::Data<Node>,
    body: impl UploadBody,
    length: u64,
    signature: Option<&UnverifiedSignature>,
) -> Result<u32, ApiError> {
    let mut hasher = crc32fast::Hasher::new();
    receive_and_verify(node, body, length, signature, |chunk| hasher.update(chunk)).await?;
    Ok(hasher.finalize())
}

/// Passes each chunk of the body to `on_chunk`. Enforces the upload timeout, the declared length and, for a signed
/// request, the signed hash.
async fn receive_and_verify(
    node: &web::Data<Node>,
    mut body: impl UploadBody,
    length: u64,
    signature: Option<&UnverifiedSignature>,
    mut on_chunk: impl FnMut(&[u8]),
) -> Result<(), ApiError> {
    let read = async {
        let mut received = 0;
        let mut hasher = if signature.is_some() { Some(blake3::Hasher::new()) } else { None };
        while let Some(chunk) = body.next().await {
            let chunk = chunk.map_err(|error| {
                ApiError::new(ProblemCode::BadRequest, format!("the upload was interrupted: {error}"))
            })?;
            received += chunk.len() as u64;
            // With an `Upgrade` header, actix-web delivers all incoming bytes, even beyond the reserved length.
            if received > length {
                let detail = format!("the upload exceeds its Content-Length of {length} bytes");
                return Err(ApiError::new(ProblemCode::BadRequest, detail));
            }
            on_chunk(&chunk);
            if let Some(hasher) = &mut hasher {
                hasher.update(&chunk);
            }
        }
        if let Some(signature) = signature
            && let Some(hasher) = hasher
        {
            signature_auth::check_hash(signature, BodyHash(*hasher.finalize().as_bytes()))?;
        }
        Ok(())
    };

    let upload_timeout = node.limits.upload_time;
    match tokio::time::timeout(upload_timeout, read).await {
        Ok(result) => result,
        Err(_) => Err(error::upload_timeout_error(upload_timeout)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_report_each_time_in_microseconds() {
        let times = JobStageTimes { queue: Duration::from_millis(2), work: Duration::from_millis(5) };
        for (source, expected) in [
            (OutputSource::Worker(times), [Some("1009000"), Some("2000"), Some("5000"), None]),
            (OutputSource::Cache, [Some("1009000"), None, None, Some("true")]),
        ] {
            let mut builder = HttpResponse::Ok();
            add_job_times(&mut builder, Duration::from_millis(1009), source);
            let response = builder.finish();
            let names = ["x-job-micros", "x-queue-micros", "x-work-micros", "x-repeated"];
            assert_eq!(names.map(|name| response.headers().get(name).map(|value| value.to_str().unwrap())), expected);
        }
    }
}
