//! HTTP endpoints of the key-value store.
//!
//! The store is part of the *ledger*, the state that Raft replicates. Responses report two positions: `commit` counts
//! the applied log entries, and `revision` is the version of the ledger.
//!
//! Every write is a list of operations that are applied atomically. A precondition is a `Require` operation in that list.

use actix_web::http::StatusCode;
use actix_web::http::header::{IF_MATCH, IF_NONE_MATCH};
use actix_web::{HttpRequest, HttpResponse, web};
use bytes::Bytes;
use data_encoding::HEXLOWER;
use image_cloud_protocol::id::RequestId;
use image_cloud_protocol::kv::{
    KvAtomicBatch, KvBatchOperation, KvItem, KvListResponse, KvWriteResponse, MAX_OPERATIONS, StateHashResponse, route,
};
use image_cloud_protocol::ledger::{
    KvOperation, KvPrecondition, LedgerCommandResult, LedgerWriteCommand, VersionedKeyValue,
};
use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};
use serde::Deserialize;
use utoipa::IntoParams;

use super::body_limits::{self, BodyMemoryBudget, LargeJsonBody};
use super::chunked_body::{self, ChunkedBody};
use super::error::ApiError;
use super::openapi_errors::{HashErrors, ReadErrors, WriteErrors};
use super::signature_auth::request_id;
use crate::services::{KvQuery, KvQueryResult, Node, RequestLimits};

/// Default number of keys per page.
const DEFAULT_LIST_LIMIT: usize = 100;
/// Maximum value of the `limit` parameter.
const MAX_LIST_LIMIT: usize = 1000;
/// Maximum total size of the keys and values in a page. A larger item is returned on a page of its own.
const MAX_PAGE_BYTES: usize = 1 << 20;

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct KvReadUrlQuery {
    /// Read from this node's local state, which may be stale.
    #[serde(default)]
    stale: bool,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct KvListUrlQuery {
    /// Key prefix. Default: all keys.
    #[serde(default)]
    prefix: String,
    /// Return only keys that sort after this key.
    after: Option<String>,
    /// Maximum number of keys. Default: 100.
    #[param(minimum = 1, maximum = 1000)]
    limit: Option<usize>,
    /// Read from this node's local state, which may be stale.
    #[serde(default)]
    stale: bool,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct KvPutUrlQuery {
    /// Time to live, in milliseconds.
    expires_in_ms: Option<u64>,
    /// Write only if the key exists (true) or does not exist (false).
    if_present: Option<bool>,
    /// Write only if the key was last modified in this revision.
    if_mod_revision: Option<u64>,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct KvIncrementUrlQuery {
    /// Amount to add. Use a negative number to subtract.
    add: i64,
    /// Minimum result. If the sum would be lower, the value is not changed.
    floor: Option<i64>,
}

/// Get the value of a key
///
/// The read is linearizable unless `stale` is set. Keys may contain slashes. Other characters that are not valid in a
/// path must be percent-encoded.
#[utoipa::path(get, path = route::KEY, operation_id = "kv_get", tag = "kv",
    params(("key" = String, Path, description = "The key, UTF-8"), KvReadUrlQuery),
    responses(
        (status = 200, description = "The raw value", body = [u8], content_type = "application/octet-stream", headers(
            ("x-commit" = u64, description = "Number of log entries applied at the time of the read"),
            ("x-revision" = u64, description = "The ledger's revision"),
            ("x-create-revision" = u64, description = "Revision in which the key was created"),
            ("x-mod-revision" = u64, description = "Revision in which the key was last modified"),
            ("x-version" = u64, description = "Number of changes since the key was created"),
            ("x-expires-unix-ms" = Option<u64>, description = "Expiry time in Unix milliseconds, if the key expires"),
        )),
        ReadErrors,
    ))]
pub async fn get(
    node: web::Data<Node>,
    budget: web::Data<BodyMemoryBudget>,
    request: HttpRequest,
    query: web::Query<KvReadUrlQuery>,
) -> Result<HttpResponse, ApiError> {
    let key = parse_key(&request, &node.limits)?;
    let result = node.ledger.read(KvQuery::Key(key.clone()), query.stale).await?;
    let Some(item) = result.items.into_iter().next() else {
        let detail = format!("key {:?} not found", String::from_utf8_lossy(&key));
        let mut problem = ProblemDetails::new(ProblemCode::NotFound, detail);
        problem.commit = Some(result.commit);
        problem.revision = Some(result.revision);
        return Err(ApiError(problem));
    };
    let mut response = HttpResponse::Ok();
    if let Some(expires) = item.expires {
        response.insert_header((route::EXPIRES, expires.0.to_string()));
    }
    Ok(response
        .content_type("application/octet-stream")
        .insert_header((route::COMMIT, result.commit.to_string()))
        .insert_header((route::REVISION, result.revision.to_string()))
        .insert_header((route::CREATE_REVISION, item.create_revision.to_string()))
        .insert_header((route::MOD_REVISION, item.mod_revision.to_string()))
        .insert_header((route::VERSION, item.version.to_string()))
        .body(ChunkedBody::new(item.value, &budget)?))
}

/// List keys and values in key order
///
/// A page holds at most 1 MiB of keys and values, regardless of `limit`.
#[utoipa::path(get, path = route::KV, operation_id = "kv_list", tag = "kv", params(KvListUrlQuery),
    responses((status = 200, description = "One page; `more` indicates whether further pages exist", body = KvListResponse), ReadErrors))]
pub async fn list(
    node: web::Data<Node>,
    request: HttpRequest,
    query: web::Query<KvListUrlQuery>,
) -> Result<HttpResponse, ApiError> {
    let KvListUrlQuery { prefix, after, limit, stale } = query.into_inner();
    let limit = limit.unwrap_or(DEFAULT_LIST_LIMIT);
    if limit == 0 || limit > MAX_LIST_LIMIT {
        let detail =
            format!("limit={limit} is out of range (1 to {MAX_LIST_LIMIT}); hint: use after= to fetch further pages");
        return Err(ApiError::new(ProblemCode::BadRequest, detail));
    }
    let kv_query = KvQuery::Prefix { prefix: prefix.into(), after: after.map(Bytes::from), limit };
    let KvQueryResult { commit, revision, mut items, more: ledger_has_more } =
        node.ledger.read(kv_query, stale).await?;
    let page_length = count_fitting_in_page(&items);
    let exceeds_byte_limit = page_length < items.len();
    let more = ledger_has_more || exceeds_byte_limit;
    items.truncate(page_length);
    let items = items.into_iter().map(KvItem::from).collect();
    chunked_body::json(&KvListResponse { commit, revision, items, more }, &request)
}

/// Returns the number of items that fit in [`MAX_PAGE_BYTES`], but at least one.
fn count_fitting_in_page(items: &[VersionedKeyValue]) -> usize {
    let mut bytes = 0;
    for (index, item) in items.iter().enumerate() {
        bytes += item.key.len() + item.value.len();
        if bytes > MAX_PAGE_BYTES {
            return index.max(1);
        }
    }
    items.len()
}

/// Set a key
///
/// The body is the value. The write is applied once per `idempotency-key`, even if it is retried on another leader.
#[utoipa::path(put, path = route::KEY, operation_id = "kv_put", tag = "kv",
    params(
        ("key" = String, Path, description = "The key, UTF-8"),
        ("idempotency-key" = Option<RequestId>, Header, description = "Request ID; reuse it in retries"),
        KvPutUrlQuery,
    ),
    request_body(content = [u8], content_type = "application/octet-stream"),
    responses(
        (status = 200, description = "Committed on a majority of the nodes", body = KvWriteResponse),
        (status = 412, description = "`conflict`: the `If-Match` or `If-None-Match` precondition failed", body = ProblemDetails,
            content_type = "application/problem+json"),
        WriteErrors,
    ))]
pub async fn put(
    node: web::Data<Node>,
    request: HttpRequest,
    query: web::Query<KvPutUrlQuery>,
    value: body_limits::LargeRawBody,
) -> Result<HttpResponse, ApiError> {
    let key = parse_key(&request, &node.limits)?;
    let KvPutUrlQuery { expires_in_ms, if_present, if_mod_revision } = query.into_inner();
    let mut operations = parse_header_preconditions(&request, &key)?;
    let header_precondition_count = operations.len();
    if let Some(must_exist) = if_present {
        let expect = if must_exist { KvPrecondition::Present } else { KvPrecondition::Absent };
        operations.push(KvOperation::Require { key: key.clone(), expect });
    }
    if let Some(revision) = if_mod_revision {
        operations.push(KvOperation::Require { key: key.clone(), expect: KvPrecondition::ModRevision(revision) });
    }
    operations.push(KvOperation::Put { key, value: value.0, expires_in_ms });
    write(&node, &request, operations, header_precondition_count).await
}

/// Delete a key
#[utoipa::path(delete, path = route::KEY, operation_id = "kv_delete", tag = "kv",
    params(
        ("key" = String, Path, description = "The key, UTF-8"),
        ("idempotency-key" = Option<RequestId>, Header, description = "Request ID; reuse it in retries"),
    ),
    responses(
        (status = 200, description = "Whether the key existed", body = KvWriteResponse),
        (status = 412, description = "`conflict`: the `If-Match` or `If-None-Match` precondition failed", body = ProblemDetails,
            content_type = "application/problem+json"),
        WriteErrors,
    ))]
pub async fn delete(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, ApiError> {
    let key = parse_key(&request, &node.limits)?;
    let mut operations = parse_header_preconditions(&request, &key)?;
    let header_precondition_count = operations.len();
    operations.push(KvOperation::Delete { key });
    write(&node, &request, operations, header_precondition_count).await
}

/// Increment a numeric value
///
/// Values are decimal integers. A missing key is treated as 0.
#[utoipa::path(post, path = route::KEY, operation_id = "kv_add", tag = "kv",
    params(
        ("key" = String, Path, description = "The key, UTF-8"),
        ("idempotency-key" = Option<RequestId>, Header, description = "Request ID; reuse it in retries"),
        KvIncrementUrlQuery,
    ),
    responses(
        (status = 200, description = "The new value", body = KvWriteResponse),
        (status = 412, description = "`conflict`: the `If-Match` or `If-None-Match` precondition failed", body = ProblemDetails,
            content_type = "application/problem+json"),
        WriteErrors,
    ))]
pub async fn add(
    node: web::Data<Node>,
    request: HttpRequest,
    query: web::Query<KvIncrementUrlQuery>,
) -> Result<HttpResponse, ApiError> {
    let key = parse_key(&request, &node.limits)?;
    let KvIncrementUrlQuery { add, floor } = query.into_inner();
    let mut operations = parse_header_preconditions(&request, &key)?;
    let header_precondition_count = operations.len();
    operations.push(KvOperation::Add { key, by: add, floor });
    write(&node, &request, operations, header_precondition_count).await
}

/// Apply several operations atomically
#[utoipa::path(post, path = route::KV, operation_id = "kv_batch", tag = "kv",
    params(("idempotency-key" = Option<RequestId>, Header, description = "Request ID; reuse it in retries")),
    request_body = KvAtomicBatch,
    responses((status = 200, description = "The result of each operation", body = KvWriteResponse), WriteErrors))]
pub async fn batch(
    node: web::Data<Node>,
    request: HttpRequest,
    batch: LargeJsonBody<KvAtomicBatch>,
) -> Result<HttpResponse, ApiError> {
    let operations = parse_operations(batch.0.operations)?;
    let header_precondition_count = 0;
    write(&node, &request, operations, header_precondition_count).await
}

/// Converts the operations of a batch to their log representation.
pub(super) fn parse_operations(operations: Vec<KvBatchOperation>) -> Result<Vec<KvOperation>, ApiError> {
    if operations.is_empty() || operations.len() > MAX_OPERATIONS {
        let detail = format!("a request must contain 1 to {MAX_OPERATIONS} operations, found {}", operations.len());
        return Err(ApiError::new(ProblemCode::BadRequest, detail));
    }
    let converted = operations.into_iter().map(KvBatchOperation::into_operation).collect::<Result<Vec<_>, _>>();
    converted.map_err(|detail| ApiError::new(ProblemCode::BadRequest, detail))
}

/// Get the hash of the node's applied state
///
/// The hash is identical on all nodes that have applied the same number of entries.
#[utoipa::path(get, path = route::HASH, operation_id = "cluster_hash", tag = "cluster",
    responses((status = 200, description = "The number of applied entries and the BLAKE3-256 hash", body = StateHashResponse), HashErrors))]
pub async fn hash(node: web::Data<Node>) -> Result<HttpResponse, ApiError> {
    let (commit, hash) = node.state_hash().await?;
    let hash = HEXLOWER.encode(&hash);
    Ok(HttpResponse::Ok().json(StateHashResponse { commit, hash }))
}

/// Parses RFC 9110 preconditions: `If-None-Match: *` requires the key to be absent, and `If-Match: *` requires it to
/// exist. Other values are rejected, because keys have no entity tags.
fn parse_header_preconditions(request: &HttpRequest, key: &Bytes) -> Result<Vec<KvOperation>, ApiError> {
    let mut operations = Vec::new();
    for (name, expect) in [(IF_NONE_MATCH, KvPrecondition::Absent), (IF_MATCH, KvPrecondition::Present)] {
        match request.headers().get(&name).map(|value| value.as_bytes().trim_ascii()) {
            None => {}
            Some(b"*") => operations.push(KvOperation::Require { key: key.clone(), expect }),
            Some(_) => {
                let detail = format!(
                    "{name} supports only *, because values have no entity tags; hint: use if_mod_revision to \
                         require a revision"
                );
                return Err(ApiError::new(ProblemCode::BadRequest, detail));
            }
        }
    }
    Ok(operations)
}

/// Commits the operations. The first `header_precondition_count` of them come from `If-Match` and `If-None-Match`. If
/// one of those fails, HTTP requires status 412. Any other failed condition is an ordinary conflict.
async fn write(
    node: &web::Data<Node>,
    request: &HttpRequest,
    operations: Vec<KvOperation>,
    header_precondition_count: usize,
) -> Result<HttpResponse, ApiError> {
    check_operations(&operations, &node.limits)?;
    let id = request_id(request)?;
    let result = node.ledger.write(LedgerWriteCommand::kv(id, operations)).await?.result;
    match to_write_response(&result, id) {
        Ok(response) => Ok(HttpResponse::Ok().json(response)),
        Err(mut problem) => {
            let failed_index = result.kv().err().map(|error| error.operation as usize);
            let header_precondition_failed = failed_index.is_some_and(|index| index < header_precondition_count);
            if problem.code == ProblemCode::Conflict && header_precondition_failed {
                problem.status = StatusCode::PRECONDITION_FAILED.as_u16();
            }
            Err(problem.into())
        }
    }
}

/// Converts a command result to the client's response, or to the error that rejected the write.
pub(super) fn to_write_response(
    result: &LedgerCommandResult,
    id: RequestId,
) -> Result<KvWriteResponse, ProblemDetails> {
    let LedgerCommandResult { commit, revision, .. } = *result;
    match result.kv() {
        Ok(results) => Ok(KvWriteResponse { commit, revision, results: results.to_vec() }),
        Err(error) => {
            let mut problem = error.why.problem(id);
            problem.commit = Some(commit);
            problem.revision = Some(revision);
            Err(problem)
        }
    }
}

/// Validates operations before they are proposed to the log.
pub(super) fn check_operations(operations: &[KvOperation], limits: &RequestLimits) -> Result<(), ApiError> {
    for operation in operations {
        check_key(operation.key(), limits)?;
        let value_bytes = operation.size_bytes() - operation.key().len();
        if value_bytes > limits.value_bytes {
            return Err(too_large("the value", value_bytes, limits.value_bytes, Some("limits.value_kib")));
        }
        if let KvOperation::Put { expires_in_ms: Some(0), .. } = operation {
            let detail = "expires_in_ms must be at least 1; hint: omit it for a key that never expires";
            return Err(ApiError::new(ProblemCode::BadRequest, detail));
        }
    }
    check_total_size(operations.iter().map(KvOperation::size_bytes).sum(), limits)
}

/// Rejects a request that does not fit in one log entry.
pub(super) fn check_total_size(bytes: usize, limits: &RequestLimits) -> Result<(), ApiError> {
    let max_bytes = limits.request_bytes();
    if bytes > max_bytes {
        let setting = None;
        return Err(too_large("the request", bytes, max_bytes, setting));
    }
    Ok(())
}

pub(super) fn check_key(key: &[u8], limits: &RequestLimits) -> Result<(), ApiError> {
    if key.is_empty() {
        return Err(ApiError::new(
            ProblemCode::BadRequest,
            "the key is empty; hint: add it to the path, e.g. /api/v1/kv/color",
        ));
    }
    if key.len() > limits.key_bytes {
        return Err(too_large("the key", key.len(), limits.key_bytes, Some("limits.key_bytes")));
    }
    Ok(())
}

/// Builds a size error. `setting` is the configuration key that sets the limit, if there is one.
fn too_large(subject: &str, size: usize, limit: usize, setting: Option<&str>) -> ApiError {
    let mut detail = format!("{subject} is {size} bytes, which exceeds the limit of {limit}");
    if let Some(setting) = setting {
        detail += &format!(" ({setting})");
    }
    let mut problem = ProblemDetails::new(ProblemCode::TooLarge, detail);
    // In a size error, `need` is the size that was requested, and `have` is the limit.
    problem.need = Some(size as u64);
    problem.have = Some(limit as u64);
    ApiError(problem)
}

/// Extracts, percent-decodes and validates the key in the request path.
fn parse_key(request: &HttpRequest, limits: &RequestLimits) -> Result<Bytes, ApiError> {
    let path = request.uri().path();
    let key = route::path_to_key(path).map_err(|_| {
        let detail = format!("the key in {path} is not valid UTF-8 after percent-decoding");
        ApiError::new(ProblemCode::BadRequest, detail)
    })?;
    check_key(key.as_bytes(), limits)?;
    Ok(Bytes::copy_from_slice(key.as_bytes()))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn page_holds_one_mebibyte_of_keys_and_values_but_at_least_one_item() {
        const HALF: usize = 512 << 10;
        let item = |bytes: usize| VersionedKeyValue {
            key: "key".into(),
            value: vec![0_u8; bytes - 3].into(),
            create_revision: 1,
            mod_revision: 1,
            version: 1,
            expires: None,
        };
        for (sizes, count) in [([4, 5, 6], 3), ([HALF, HALF, 4], 2), ([HALF, HALF + 1, 4], 1), ([3 * HALF, 4, 5], 1)] {
            assert_eq!(count_fitting_in_page(&sizes.map(item)), count, "{sizes:?}");
        }
    }

    #[test]
    fn size_errors_name_the_size_and_its_own_limit() {
        let limits = RequestLimits { original_bytes: 0, upload_time: Duration::ZERO, key_bytes: 3, value_bytes: 1000 };
        let put = |key: &'static str, bytes: usize| KvOperation::Put {
            key: key.into(),
            value: vec![0_u8; bytes].into(),
            expires_in_ms: None,
        };
        check_operations(&[put("key", 1000), put("a", 1000)], &limits).unwrap();
        for (operations, subject, size, limit, setting) in [
            (vec![put("a", 1), put("long", 1)], "key", 4, 3, " (limits.key_bytes)"),
            (vec![put("a", 1), put("key", 1001)], "value", 1001, 1000, " (limits.value_kib)"),
            (vec![put("key", 997); 67], "request", 67_000, 66_536, ""),
        ] {
            let ApiError(problem) = check_operations(&operations, &limits).unwrap_err();
            assert_eq!((problem.need, problem.have), (Some(size), Some(limit)));
            let expected = format!("the {subject} is {size} bytes, which exceeds the limit of {limit}{setting}");
            assert_eq!(problem.detail, expected);
        }
    }
}
