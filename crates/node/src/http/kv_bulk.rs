//! The bulk endpoint: many key-value requests in one HTTP request. For small operations, the HTTP overhead exceeds the
//! cost of the operation.

use actix_web::http::StatusCode;
use actix_web::{HttpRequest, HttpResponse, web};
use futures::future::join;
use image_cloud_base::time::now;
use image_cloud_protocol::id::RequestId;
use image_cloud_protocol::kv::{
    KvBatchOperation, KvBulkItemResult, KvBulkRequest, KvBulkRequestItem, KvBulkResponse, KvItem, MAX_OPERATIONS, route,
};
use image_cloud_protocol::ledger::LedgerWriteCommand;
use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};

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

    let (items, writes) = validate(requests, &node.limits);
    kv::check_total_size(writes.iter().map(LedgerWriteCommand::size_bytes).sum(), &node.limits)?;
    let has_writes = !writes.is_empty();

    // A read that must not be stale first waits until this node is up to date. All such reads share one wait, the read
    // barrier, which runs concurrently with the writes.
    let needs_barrier = items.iter().any(|item| matches!(item, ValidatedBulkItem::Read { stale: false, .. }));
    let barrier = async { if needs_barrier { node.ledger.read_barrier().await } else { Ok(()) } };
    let (write_results, barrier_result) = join(node.ledger.write_each(writes), barrier).await;

    // The results are in request order, so each `Write` item takes the next one.
    let mut write_results = write_results.into_iter();
    let mut remaining_bytes = MAX_RESPONSE_VALUE_BYTES;
    let mut item_results = Vec::with_capacity(items.len());
    for item in items {
        let (label, outcome) = match item {
            ValidatedBulkItem::Rejected(label, problem) => (label, Err(problem)),
            ValidatedBulkItem::Write(id) => {
                let write_result = write_results.next().expect("one result per write");
                let response = write_result.and_then(|applied| kv::to_write_response(&applied, id));
                (RequestMetricLabel::Write, response.map(KvBulkItemResult::Written))
            }
            ValidatedBulkItem::Read { key, stale } => {
                let read_result = match &barrier_result {
                    // A failed barrier affects only the reads that must not be stale.
                    Err(problem) if !stale => Err(problem.clone()),
                    _ => read_key(&node, key, &mut remaining_bytes).await,
                };
                (RequestMetricLabel::Read, read_result)
            }
        };
        metrics.record(label, now().since(start), http_status(&outcome));
        item_results.push(outcome.unwrap_or_else(KvBulkItemResult::Refused));
    }

    if let Some(problem) = retryable_error_if_all_failed(&item_results) {
        return Err(problem.clone().into());
    }
    // Building a large response fails if the memory budget for responses is exhausted.
    match chunked_body::json(&KvBulkResponse { results: item_results }, &request) {
        Err(ApiError(problem)) if has_writes => Err(lost_write_results_error(&problem)),
        response => response,
    }
}

/// Validates each request. Returns one item per request, and one command per valid write, both in request order.
fn validate(
    requests: Vec<KvBulkRequestItem>,
    limits: &RequestLimits,
) -> (Vec<ValidatedBulkItem>, Vec<LedgerWriteCommand>) {
    let mut items = Vec::with_capacity(requests.len());
    let mut writes = Vec::new();
    for request in requests {
        match request {
            KvBulkRequestItem::Read { key, stale } => match kv::check_key(key.as_bytes(), limits) {
                Ok(()) => items.push(ValidatedBulkItem::Read { key, stale }),
                Err(ApiError(problem)) => items.push(ValidatedBulkItem::Rejected(RequestMetricLabel::Read, problem)),
            },
            KvBulkRequestItem::Write { id, operations } => match build_write(id, operations, limits) {
                Ok(write) => {
                    writes.push(write);
                    items.push(ValidatedBulkItem::Write(id));
                }
                Err(ApiError(problem)) => items.push(ValidatedBulkItem::Rejected(RequestMetricLabel::Write, problem)),
            },
        }
    }
    (items, writes)
}

/// Returns the status under which an item is counted in the metrics.
fn http_status(result: &Result<KvBulkItemResult, ProblemDetails>) -> StatusCode {
    match result {
        Ok(_) => StatusCode::OK,
        Err(problem) => StatusCode::from_u16(problem.status).unwrap_or(StatusCode::OK),
    }
}

/// Returns the error for a request whose writes were processed, but whose response cannot be sent.
fn lost_write_results_error(cause: &ProblemDetails) -> ApiError {
    let detail = format!(
        "{}, but the writes were still processed; hint: retry them with the same request IDs within 30 s",
        cause.detail
    );
    ApiError::new(ProblemCode::OutcomeUnknown, detail)
}

/// Returns an error for the whole bulk request if every item failed and a retry may help, so that the client fails over
/// to another node.
fn retryable_error_if_all_failed(item_results: &[KvBulkItemResult]) -> Option<&ProblemDetails> {
    let mut first_retryable = None;
    let mut last_unknown_outcome = None;
    for item_result in item_results {
        let KvBulkItemResult::Refused(problem) = item_result else {
            // This item succeeded, so the client needs the individual results.
            return None;
        };
        if !problem.code.is_retryable() {
            continue;
        }
        if first_retryable.is_none() {
            first_retryable = Some(problem);
        }
        if problem.code == ProblemCode::OutcomeUnknown {
            last_unknown_outcome = Some(problem);
        }
    }
    // An unknown outcome takes precedence, because it warns that a write may have been applied.
    last_unknown_outcome.or(first_retryable)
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
    // If the read must be linearizable, the caller has already waited for the read barrier.
    let stale = true;
    let result = node.ledger.read(KvQuery::Key(key.into()), stale).await?;
    let item = result.items.into_iter().next();

    let value_bytes = item.as_ref().map_or(0, |item| item.value.len());
    if value_bytes > *remaining_bytes {
        let detail = format!(
            "the values in one response are limited to {MAX_RESPONSE_VALUE_BYTES} bytes; hint: read this key in \
             a separate request"
        );
        return Err(ProblemDetails::new(ProblemCode::TooLarge, detail));
    }
    *remaining_bytes -= value_bytes;
    Ok(KvBulkItemResult::Read { commit: result.commit, revision: result.revision, item: item.map(KvItem::from) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_fails_only_if_all_items_fail_and_a_retry_may_help() {
        use ProblemCode::{BadRequest, NoLeader, OutcomeUnknown, Overloaded};

        let rejected = |code| KvBulkItemResult::Refused(ProblemDetails::new(code, "rejected"));
        let error = |items: &[KvBulkItemResult]| retryable_error_if_all_failed(items).map(|problem| problem.code);
        assert_eq!(error(&[BadRequest, NoLeader, Overloaded].map(rejected)), Some(NoLeader));
        assert_eq!(error(&[NoLeader, OutcomeUnknown, Overloaded].map(rejected)), Some(OutcomeUnknown));
        assert_eq!(error(&[rejected(BadRequest)]), None);
        assert_eq!(error(&[rejected(NoLeader), KvBulkItemResult::Read { commit: 2, revision: 1, item: None }]), None);
    }

    #[test]
    fn writes_whose_results_cannot_be_sent_have_an_unknown_outcome() {
        let ApiError(problem) = lost_write_results_error(&ProblemDetails::new(ProblemCode::Overloaded, "no memory"));
        assert_eq!(problem.code, ProblemCode::OutcomeUnknown);
        assert!(problem.detail.starts_with("no memory, "), "{problem:?}");
    }
}
