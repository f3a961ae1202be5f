//! The bulk endpoint: many key-value requests in one HTTP request. For small operations, the HTTP overhead exceeds the
//! cost of the operation.

use actix_web::http::StatusCode;
use actix_web::{HttpRequest, HttpResponse, web};
use futures::future::{OptionFuture, join};
use image_cloud_base::id::RequestId;
use image_cloud_base::protocol::kv::{
    BatchOperation, Bulk, BulkAnswer, BulkAnswers, BulkRequest, Item, OPERATIONS_LIMIT, route,
};
use image_cloud_base::protocol::ledger::Write;
use image_cloud_base::protocol::problem::{Problem, ProblemCode};
use image_cloud_base::time::now;

use super::body_limits::LargeJson;
use super::error::Refusal;
use super::openapi_errors::OfCommands;
use super::request_metrics::{Kind, Measured};
use super::{chunked_body, kv};
use crate::services::{Limits, Node, Question};

/// Maximum total size of the values in one response: 2 MiB, which exceeds the largest single value.
const VALUES_BYTES: usize = 2 << 20;

/// A bulk item after validation. The writes themselves are collected separately.
enum Checked {
    Read { key: String, stale: bool },
    Write(RequestId),
    Refused(Kind, Problem),
}

/// Run several independent requests
///
/// For clients with many concurrent requests. The requests run concurrently as if sent separately, so some may fail
/// while others succeed. The response is sent when the slowest one completes. The writes together are subject to the
/// size limit of a single request, and the values read are limited to 2 MiB in total.
#[utoipa::path(post, path = route::BULK, operation_id = "kv_bulk", tag = "kv", request_body = Bulk,
    responses((status = 200, description = "What came of each request", body = BulkAnswers), OfCommands))]
pub async fn bulk(
    node: web::Data<Node>,
    measured: web::Data<Measured>,
    request: HttpRequest,
    body: LargeJson<Bulk>,
) -> Result<HttpResponse, Refusal> {
    let begun = now();
    let requests = body.0.requests;
    if requests.is_empty() || requests.len() > OPERATIONS_LIMIT {
        let detail = format!("{} requests in one message, 1 to {OPERATIONS_LIMIT} are allowed", requests.len());
        return Err(Refusal::new(ProblemCode::BadRequest, detail));
    }
    let mut writes = Vec::new();
    let check = |request| match request {
        BulkRequest::Read { key, stale } => match kv::check_key(key.as_bytes(), &node.limits) {
            Ok(()) => Checked::Read { key, stale },
            Err(Refusal(problem)) => Checked::Refused(Kind::Read, problem),
        },
        BulkRequest::Write { id, operations } => match write_of(id, operations, &node.limits) {
            Ok(write) => {
                writes.push(write);
                Checked::Write(id)
            }
            Err(Refusal(problem)) => Checked::Refused(Kind::Write, problem),
        },
    };
    let requests: Vec<Checked> = requests.into_iter().map(check).collect();
    kv::check_size(writes.iter().map(Write::size_bytes).sum(), &node.limits)?;
    let has_writes = !writes.is_empty();
    let asks_leader = requests.iter().any(|request| matches!(request, Checked::Read { stale: false, .. }));
    let barrier = OptionFuture::from(asks_leader.then(|| node.ledger.read_barrier()));
    let (written, barrier) = join(node.ledger.write_each(writes), barrier).await;

    let (mut written, mut room) = (written.into_iter(), VALUES_BYTES);
    let mut answers = Vec::with_capacity(requests.len());
    for request in requests {
        let (kind, answer) = match request {
            Checked::Refused(kind, problem) => (kind, Err(problem)),
            Checked::Write(id) => {
                let answer = written.next().expect("each write has an outcome");
                (Kind::Write, answer.and_then(|answer| kv::written(&answer, id)).map(BulkAnswer::Written))
            }
            Checked::Read { key, stale } => match &barrier {
                Some(Err(problem)) if !stale => (Kind::Read, Err(problem.clone())),
                _ => (Kind::Read, read(&node, key, &mut room).await),
            },
        };
        let status = answer.as_ref().err().and_then(|problem| StatusCode::from_u16(problem.status).ok());
        measured.note(kind, now().since(begun), status.unwrap_or(StatusCode::OK));
        answers.push(answer.unwrap_or_else(BulkAnswer::Refused));
    }
    if let Some(problem) = unanswered(&answers) {
        return Err(problem.clone().into());
    }
    chunked_body::json(&BulkAnswers { answers }, &request).map_err(|refusal| {
        let detail = format!("{}; writes are done all the same: repeat them with the same ids", refusal.0.detail);
        if has_writes { Refusal::new(ProblemCode::OutcomeUnknown, detail) } else { refusal }
    })
}

/// Returns an error for the whole bulk request if every item failed and a retry may help, so that the client fails over
/// to another node.
fn unanswered(answers: &[BulkAnswer]) -> Option<&Problem> {
    let mut told = None;
    for answer in answers {
        let BulkAnswer::Refused(problem) = answer else { return None };
        // An unknown write outcome takes precedence over other errors.
        if problem.code.is_worth_a_retry() && (told.is_none() || problem.code == ProblemCode::OutcomeUnknown) {
            told = Some(problem);
        }
    }
    told
}

fn write_of(id: RequestId, operations: Vec<BatchOperation>, limits: &Limits) -> Result<Write, Refusal> {
    let operations = kv::operations_of(operations)?;
    kv::check(&operations, limits)?;
    Ok(Write::kv(id, operations))
}

/// Reads a key from the local applied state. `room` is the response's remaining budget for values, in bytes.
async fn read(node: &Node, key: String, room: &mut usize) -> Result<BulkAnswer, Problem> {
    let found = node.ledger.read(Question::Key(key.into()), true).await?;
    let item = found.items.into_iter().next();
    *room = room.checked_sub(item.as_ref().map_or(0, |item| item.value.len())).ok_or_else(|| {
        let detail =
            format!("the values in one answer may have {VALUES_BYTES} bytes: read this key in another request");
        Problem::new(ProblemCode::TooLarge, detail)
    })?;
    Ok(BulkAnswer::Read { commit: found.commit, revision: found.revision, item: item.map(Item::from) })
}
