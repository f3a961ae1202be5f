//! HTTP endpoints of the key-value store.

use actix_web::http::StatusCode;
use actix_web::http::header::{IF_MATCH, IF_NONE_MATCH};
use actix_web::{HttpRequest, HttpResponse, web};
use bytes::Bytes;
use data_encoding::HEXLOWER;
use image_cloud_base::id::RequestId;
use image_cloud_base::protocol::kv::{
    Batch, BatchOperation, Item, Listed, OPERATIONS_LIMIT, StateHash, Written, route,
};
use image_cloud_base::protocol::ledger::{Answer, Expectation, KeyValue, KvOperation, Write};
use image_cloud_base::protocol::problem::{Problem, ProblemCode};
use serde::Deserialize;
use utoipa::IntoParams;

use super::auth::request_id;
use super::body_limits::{self, BodyMemory, LargeJson};
use super::chunked_body::{self, Outgoing};
use super::error::Refusal;
use super::openapi_errors::{OfHashes, OfReads, OfWrites};
use crate::services::{Found, Limits, Node, Question};

/// Default number of keys per page.
const LIST_DEFAULT: usize = 100;
/// Maximum value of the `limit` parameter.
const LIST_LIMIT: usize = 1000;
/// Maximum total size of the keys and values in a page. A larger item is returned on a page of its own.
const PAGE_BYTES: usize = 1 << 20;

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct ReadQuery {
    /// Read from this node's local state, which may be stale.
    #[serde(default)]
    stale: bool,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct ListQuery {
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
pub struct PutQuery {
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
pub struct AddQuery {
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
    params(("key" = String, Path, description = "The key, UTF-8")),
    responses(
        (status = 200, description = "The value's bytes", body = [u8], content_type = "application/octet-stream", headers(
            ("x-commit" = u64, description = "Entries of the log that the answer comes from"),
            ("x-revision" = u64, description = "The ledger's revision"),
            ("x-create-revision" = u64, description = "Revision in which the key was made"),
            ("x-mod-revision" = u64, description = "Revision of its last change"),
            ("x-version" = u64, description = "Changes since it was made"),
            ("x-expires-unix-ms" = Option<u64>, description = "When it is gone, in milliseconds since 1970, if ever"),
        )),
        OfReads,
    ))]
pub async fn get(
    node: web::Data<Node>,
    memory: web::Data<BodyMemory>,
    request: HttpRequest,
    query: web::Query<ReadQuery>,
) -> Result<HttpResponse, Refusal> {
    let key = key_of(&request, &node.limits)?;
    let found = node.ledger.read(Question::Key(key.clone()), query.stale).await?;
    let Some(item) = found.items.into_iter().next() else {
        let detail = format!("there is no key {:?}", String::from_utf8_lossy(&key));
        let mut refusal = Refusal::new(ProblemCode::NotFound, detail);
        (refusal.0.commit, refusal.0.revision) = (Some(found.commit), Some(found.revision));
        return Err(refusal);
    };
    let mut response = HttpResponse::Ok();
    if let Some(expires) = item.expires {
        response.insert_header((route::EXPIRES, expires.0.to_string()));
    }
    Ok(response
        .content_type("application/octet-stream")
        .insert_header((route::COMMIT, found.commit.to_string()))
        .insert_header((route::REVISION, found.revision.to_string()))
        .insert_header((route::CREATE_REVISION, item.create_revision.to_string()))
        .insert_header((route::MOD_REVISION, item.mod_revision.to_string()))
        .insert_header((route::VERSION, item.version.to_string()))
        .body(Outgoing::new(item.value, &memory)?))
}

/// List keys and values in key order
///
/// A page holds at most 1 MiB of keys and values, regardless of `limit`.
#[utoipa::path(get, path = route::KV, operation_id = "kv_list", tag = "kv",
    responses((status = 200, description = "A page; `more` says whether there are others behind it", body = Listed), OfReads))]
pub async fn list(
    node: web::Data<Node>,
    request: HttpRequest,
    query: web::Query<ListQuery>,
) -> Result<HttpResponse, Refusal> {
    let ListQuery { prefix, after, limit, stale } = query.into_inner();
    let limit = limit.unwrap_or(LIST_DEFAULT);
    if limit == 0 || limit > LIST_LIMIT {
        let detail = format!("limit={limit}: a list has 1 to {LIST_LIMIT} keys; ask on with after=");
        return Err(Refusal::new(ProblemCode::BadRequest, detail));
    }
    let question = Question::Prefix { prefix: prefix.into(), after: after.map(Bytes::from), limit };
    let Found { commit, revision, mut items, more } = node.ledger.read(question, stale).await?;
    let page_length = page_length(&items);
    let more = more || page_length < items.len();
    items.truncate(page_length);
    let items = items.into_iter().map(Item::from).collect();
    chunked_body::json(&Listed { commit, revision, items, more }, &request)
}

/// Returns the number of items that fit in [`PAGE_BYTES`], but at least one.
fn page_length(items: &[KeyValue]) -> usize {
    let mut bytes = 0;
    let fits = |item: &&KeyValue| {
        bytes += item.key.len() + item.value.len();
        bytes <= PAGE_BYTES
    };
    items.iter().take_while(fits).count().max(1).min(items.len())
}

/// Set a key
///
/// The body is the value. The write is applied once per `idempotency-key`, even if it is retried on another leader.
#[utoipa::path(put, path = route::KEY, operation_id = "kv_put", tag = "kv",
    params(
        ("key" = String, Path, description = "The key, UTF-8"),
        ("idempotency-key" = Option<RequestId>, Header, description = "The same in every attempt"),
    ),
    request_body(content = [u8], content_type = "application/octet-stream"),
    responses(
        (status = 200, description = "On the disks of a majority", body = Written),
        (status = 412, description = "`conflict`: the key is not as `If-Match` or `If-None-Match` requires", body = Problem,
            content_type = "application/problem+json"),
        OfWrites,
    ))]
pub async fn put(
    node: web::Data<Node>,
    request: HttpRequest,
    query: web::Query<PutQuery>,
    value: body_limits::LargeBytes,
) -> Result<HttpResponse, Refusal> {
    let key = key_of(&request, &node.limits)?;
    let PutQuery { expires_in_ms, if_present, if_mod_revision } = query.into_inner();
    let conditions = [
        if_present.map(|present| if present { Expectation::Present } else { Expectation::Absent }),
        if_mod_revision.map(Expectation::ModRevision),
    ];
    let mut operations = conditions_in_headers(&request, &key)?;
    let header_conditions = operations.len();
    operations.extend(conditions.into_iter().flatten().map(|expect| KvOperation::Require { key: key.clone(), expect }));
    operations.push(KvOperation::Put { key, value: value.0, expires_in_ms });
    write(&node, &request, operations, header_conditions).await
}

/// Delete a key
#[utoipa::path(delete, path = route::KEY, operation_id = "kv_delete", tag = "kv",
    params(
        ("key" = String, Path, description = "The key, UTF-8"),
        ("idempotency-key" = Option<RequestId>, Header, description = "The same in every attempt"),
    ),
    responses(
        (status = 200, description = "Whether it was there", body = Written),
        (status = 412, description = "`conflict`: the key is not as `If-Match` or `If-None-Match` requires", body = Problem,
            content_type = "application/problem+json"),
        OfWrites,
    ))]
pub async fn delete(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, Refusal> {
    let key = key_of(&request, &node.limits)?;
    let mut operations = conditions_in_headers(&request, &key)?;
    let header_conditions = operations.len();
    operations.push(KvOperation::Delete { key });
    write(&node, &request, operations, header_conditions).await
}

/// Add to a numeric value
///
/// Values are decimal integers. A missing key is treated as 0.
#[utoipa::path(post, path = route::KEY, operation_id = "kv_add", tag = "kv",
    params(
        ("key" = String, Path, description = "The key, UTF-8"),
        ("idempotency-key" = Option<RequestId>, Header, description = "The same in every attempt"),
    ),
    responses(
        (status = 200, description = "The sum", body = Written),
        (status = 412, description = "`conflict`: the key is not as `If-Match` or `If-None-Match` requires", body = Problem,
            content_type = "application/problem+json"),
        OfWrites,
    ))]
pub async fn add(
    node: web::Data<Node>,
    request: HttpRequest,
    query: web::Query<AddQuery>,
) -> Result<HttpResponse, Refusal> {
    let key = key_of(&request, &node.limits)?;
    let AddQuery { add, floor } = query.into_inner();
    let mut operations = conditions_in_headers(&request, &key)?;
    let header_conditions = operations.len();
    operations.push(KvOperation::Add { key, by: add, floor });
    write(&node, &request, operations, header_conditions).await
}

/// Apply several operations atomically
#[utoipa::path(post, path = route::KV, operation_id = "kv_batch", tag = "kv",
    params(("idempotency-key" = Option<RequestId>, Header, description = "The same in every attempt")),
    request_body = Batch,
    responses((status = 200, description = "What came of each operation", body = Written), OfWrites))]
pub async fn batch(
    node: web::Data<Node>,
    request: HttpRequest,
    batch: LargeJson<Batch>,
) -> Result<HttpResponse, Refusal> {
    write(&node, &request, operations_of(batch.0.operations)?, 0).await
}

/// Converts the operations of a batch to their log representation.
pub(super) fn operations_of(operations: Vec<BatchOperation>) -> Result<Vec<KvOperation>, Refusal> {
    if operations.is_empty() || operations.len() > OPERATIONS_LIMIT {
        let detail = format!("{} operations in one request, 1 to {OPERATIONS_LIMIT} are allowed", operations.len());
        return Err(Refusal::new(ProblemCode::BadRequest, detail));
    }
    let operations = operations.into_iter().map(BatchOperation::into_operation).collect::<Result<Vec<_>, _>>();
    operations.map_err(|detail| Refusal::new(ProblemCode::BadRequest, detail))
}

/// Get the hash of the node's applied state
///
/// The hash is identical on all nodes that have applied the same number of entries.
#[utoipa::path(get, path = route::HASH, operation_id = "cluster_hash", tag = "cluster",
    responses((status = 200, description = "How much, and its BLAKE3-256", body = StateHash), OfHashes))]
pub async fn hash(node: web::Data<Node>) -> Result<HttpResponse, Refusal> {
    let (commit, hash) = node.state_hash().await?;
    let hash = HEXLOWER.encode(&hash);
    Ok(HttpResponse::Ok().json(StateHash { commit, hash }))
}

/// Parses RFC 9110 preconditions: `If-None-Match: *` requires the key to be absent, and `If-Match: *` requires it to
/// exist. Other values are rejected, because keys have no entity tags.
fn conditions_in_headers(request: &HttpRequest, key: &Bytes) -> Result<Vec<KvOperation>, Refusal> {
    let mut operations = Vec::new();
    for (name, expect) in [(IF_NONE_MATCH, Expectation::Absent), (IF_MATCH, Expectation::Present)] {
        match request.headers().get(&name).map(|value| value.as_bytes().trim_ascii()) {
            None => {}
            Some(b"*") => operations.push(KvOperation::Require { key: key.clone(), expect }),
            Some(_) => {
                let detail =
                    format!("{name} is * here, or absent: a value has no tag; if_mod_revision names a revision");
                return Err(Refusal::new(ProblemCode::BadRequest, detail));
            }
        }
    }
    Ok(operations)
}

/// Commits the operations. The first `header_conditions` of them are header preconditions, whose failure yields status
/// 412.
async fn write(
    node: &web::Data<Node>,
    request: &HttpRequest,
    operations: Vec<KvOperation>,
    header_conditions: usize,
) -> Result<HttpResponse, Refusal> {
    check(&operations, &node.limits)?;
    let id = request_id(node, request)?;
    let answer = node.ledger.write(Write::kv(id, operations)).await?.answer;
    written(&answer, id).map(|written| HttpResponse::Ok().json(written)).map_err(|mut problem| {
        let refused = answer.kv().err().map_or(usize::MAX, |refused| refused.operation as usize);
        if problem.code == ProblemCode::Conflict && refused < header_conditions {
            problem.status = StatusCode::PRECONDITION_FAILED.as_u16();
        }
        problem.into()
    })
}

/// Converts a command result to the client's response, or to the error that rejected the write.
pub(super) fn written(answer: &Answer, id: RequestId) -> Result<Written, Problem> {
    let Answer { commit, revision, .. } = *answer;
    match answer.kv() {
        Ok(results) => Ok(Written { commit, revision, results: results.to_vec() }),
        Err(refused) => Err(Problem { commit: Some(commit), revision: Some(revision), ..refused.why.problem(id) }),
    }
}

/// Validates operations before they are proposed to the log.
pub(super) fn check(operations: &[KvOperation], limits: &Limits) -> Result<(), Refusal> {
    for operation in operations {
        check_key(operation.key(), limits)?;
        let have = operation.size_bytes() - operation.key().len();
        if have > limits.value_bytes {
            return Err(too_large("the value", have, limits.value_bytes, " (limits.value_kib)"));
        }
        if let KvOperation::Put { expires_in_ms: Some(0), .. } = operation {
            let detail =
                "the key would be gone at once: let it expire after 1ms at least (expires_in_ms), or not at all";
            return Err(Refusal::new(ProblemCode::BadRequest, detail));
        }
    }
    check_size(operations.iter().map(KvOperation::size_bytes).sum(), limits)
}

/// Rejects a request that does not fit in one log entry.
pub(super) fn check_size(bytes: usize, limits: &Limits) -> Result<(), Refusal> {
    let most = limits.request_bytes();
    if bytes > most { Err(too_large("the request", bytes, most, "")) } else { Ok(()) }
}

pub(super) fn check_key(key: &[u8], limits: &Limits) -> Result<(), Refusal> {
    if key.is_empty() {
        return Err(Refusal::new(ProblemCode::BadRequest, "the key is empty: name one, as in /api/v1/kv/color"));
    }
    if key.len() > limits.key_bytes {
        return Err(too_large("the key", key.len(), limits.key_bytes, " (limits.key_bytes)"));
    }
    Ok(())
}

fn too_large(what: &str, have: usize, limit: usize, which: &str) -> Refusal {
    let detail = format!("{what} has {have} bytes, at most {limit} are allowed{which}");
    let mut refusal = Refusal::new(ProblemCode::TooLarge, detail);
    (refusal.0.need, refusal.0.have) = (Some(have as u64), Some(limit as u64));
    refusal
}

/// Extracts, percent-decodes and validates the key in the request path.
fn key_of(request: &HttpRequest, limits: &Limits) -> Result<Bytes, Refusal> {
    let path = request.uri().path();
    let key = route::key_of(path).map_err(|_| {
        let detail = format!("the key of {path} is not UTF-8 when its percent signs are decoded");
        Refusal::new(ProblemCode::BadRequest, detail)
    })?;
    check_key(key.as_bytes(), limits)?;
    Ok(Bytes::copy_from_slice(key.as_bytes()))
}
