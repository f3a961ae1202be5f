//! The bulk endpoint: many key-value requests in one HTTP request. For small operations, the HTTP overhead exceeds the
//! cost of the operation.

use actix_web::http::StatusCode;
use actix_web::{HttpRequest, HttpResponse, web};
use futures::future::{OptionFuture, join};
use image_cloud_base::id::RequestId;
use image_cloud_base::protocol::kv::{
    KvBatchOperation, KvBulkItemResult, KvBulkRequest, KvBulkRequestItem, KvBulkResponse, KvItem, MAX_OPERATIONS, route,
};
use image_cloud_base::protocol::ledger::LedgerWriteCommand;
use image_cloud_base::protocol::problem_details::{ProblemCode, ProblemDetails};
use image_cloud_base::time::now;

use super::body_limits::LargeJsonBody;
use super::error::ApiError;
use super::openapi_errors::CommandErrors;
use super::request_metrics::{RequestMetricLabel, RequestMetrics};
use super::{chunked_body, kv};
use crate::services::{KvQuery, Node, RequestLimits};

/// Maximum total size of the values in one response: 2 MiB, which exceeds the largest single value.
const MAX_RESPONSE_VALUE_BYTES: usize = 2 << 20;

/// A bulk item after validation. The writes themselves are collected separately.
enum ValidatedBulkItem {
    Read { key: String, stale: bool },
    Write(RequestId),
    Rejected(RequestMetricLabel, ProblemDetails),
}

/// Run several independent requests
///
/// For clients with many concurrent requests. The requests run concurrently as if sent separately, so some may fail
/// while others succeed. The response is sent when the slowest one completes. The combined writes are subject to the
/// size limit of a single request, and the values read are limited to 2 MiB in total.
#[utoipa::path(post, path = route::BULK, operation_id = "kv_bulk", tag = "kv", request_body = KvBulkRequest,
    responses((status = 200, description = "The result of each request", body = KvBulkResponse), CommandErrors))]
pub async fn bulk(
    node: web::Data<Node>,
    metrics: web::Data<RequestMetrics>,
    request: HttpRequest,
    body: LargeJsonBody<KvBulkRequest>,
) -> Result<HttpResponse, ApiError> {
    let start = now();
    let requests = body.0.requests;
    if requests.is_empty() || requests.len() > MAX_OPERATIONS {
        let detail = format!("a bulk request must contain 1 to {MAX_OPERATIONS} requests, found {}", requests.len());
        return Err(ApiError::new(ProblemCode::BadRequest, detail));
    }
    let mut writes = Vec::new();
    let validate = |request| match request {
        KvBulkRequestItem::Read { key, stale } => match kv::check_key(key.as_bytes(), &node.limits) {
            Ok(()) => ValidatedBulkItem::Read { key, stale },
            Err(ApiError(problem)) => ValidatedBulkItem::Rejected(RequestMetricLabel::Read, problem),
        },
        KvBulkRequestItem::Write { id, operations } => match build_write(id, operations, &node.limits) {
            Ok(write) => {
                writes.push(write);
                ValidatedBulkItem::Write(id)
            }
            Err(ApiError(problem)) => ValidatedBulkItem::Rejected(RequestMetricLabel::Write, problem),
        },
    };
    let requests: Vec<ValidatedBulkItem> = requests.into_iter().map(validate).collect();
    kv::check_size(writes.iter().map(LedgerWriteCommand::size_bytes).sum(), &node.limits)?;
    let has_writes = !writes.is_empty();
    let needs_barrier = requests.iter().any(|request| matches!(request, ValidatedBulkItem::Read { stale: false, .. }));
    let barrier = OptionFuture::from(needs_barrier.then(|| node.ledger.read_barrier()));
    let (write_results, barrier) = join(node.ledger.write_each(writes), barrier).await;

    let (mut write_results, mut remaining_bytes) = (write_results.into_iter(), MAX_RESPONSE_VALUE_BYTES);
    let mut responses = Vec::with_capacity(requests.len());
    for request in requests {
        let (kind, result) = match request {
            ValidatedBulkItem::Rejected(kind, problem) => (kind, Err(problem)),
            ValidatedBulkItem::Write(id) => {
                let result = write_results.next().expect("one result per write");
                (
                    RequestMetricLabel::Write,
                    result.and_then(|result| kv::to_write_response(&result, id)).map(KvBulkItemResult::Written),
                )
            }
            ValidatedBulkItem::Read { key, stale } => match &barrier {
                Some(Err(problem)) if !stale => (RequestMetricLabel::Read, Err(problem.clone())),
                _ => (RequestMetricLabel::Read, read_key(&node, key, &mut remaining_bytes).await),
            },
        };
        let status = result.as_ref().err().and_then(|problem| StatusCode::from_u16(problem.status).ok());
        metrics.record(kind, now().since(start), status.unwrap_or(StatusCode::OK));
        responses.push(result.unwrap_or_else(KvBulkItemResult::Refused));
    }
    if let Some(problem) = find_retryable_error(&responses) {
        return Err(problem.clone().into());
    }
    chunked_body::json(&KvBulkResponse { answers: responses }, &request).map_err(|error| {
        let detail = format!(
            "{}, but the writes were still processed; hint: retry them with the same request IDs within 30 s",
            error.0.detail
        );
        if has_writes { ApiError::new(ProblemCode::OutcomeUnknown, detail) } else { error }
    })
}

/// Returns an error for the whole bulk request if every item failed and a retry may help, so that the client fails over
/// to another node.
fn find_retryable_error(responses: &[KvBulkItemResult]) -> Option<&ProblemDetails> {
    let mut retryable = None;
    for response in responses {
        let KvBulkItemResult::Refused(problem) = response else { return None };
        // An unknown write outcome takes precedence over other errors.
        if problem.code.is_retryable() && (retryable.is_none() || problem.code == ProblemCode::OutcomeUnknown) {
            retryable = Some(problem);
        }
    }
    retryable
}

fn build_write(
    id: RequestId,
    operations: Vec<KvBatchOperation>,
    limits: &RequestLimits,
) -> Result<LedgerWriteCommand, ApiError> {
    let operations = kv::parse_operations(operations)?;
    kv::check_operations(&operations, limits)?;
    Ok(LedgerWriteCommand::kv(id, operations))
}

/// Reads a key from the local applied state. `remaining_bytes` is the response's remaining budget for values, in bytes.
async fn read_key(node: &Node, key: String, remaining_bytes: &mut usize) -> Result<KvBulkItemResult, ProblemDetails> {
    let result = node.ledger.read(KvQuery::Key(key.into()), true).await?;
    let item = result.items.into_iter().next();
    *remaining_bytes =
        remaining_bytes.checked_sub(item.as_ref().map_or(0, |item| item.value.len())).ok_or_else(|| {
            let detail = format!(
                "the values in one response are limited to {MAX_RESPONSE_VALUE_BYTES} bytes; hint: read this key in \
                 a separate request"
            );
            ProblemDetails::new(ProblemCode::TooLarge, detail)
        })?;
    Ok(KvBulkItemResult::Read { commit: result.commit, revision: result.revision, item: item.map(KvItem::from) })
}
