//! Key-value store API. The keys are part of the ledger, the cluster's replicated state, so reads and writes go to the
//! leader. State hashes and log tails describe a single node, and are fetched from each node directly.

use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use image_cloud_protocol::id::RequestId;
use image_cloud_protocol::job::route as job_route;
use image_cloud_protocol::kv::{
    KvAtomicBatch, KvBulkItemResult, KvBulkRequest, KvBulkRequestItem, KvBulkResponse, KvListResponse, KvWriteResponse,
    MAX_VALUE_BYTES, StateHashResponse, route,
};
use image_cloud_protocol::ledger::LedgerTime;
use image_cloud_protocol::log_tail::LogTail;
use image_cloud_protocol::problem_details::ProblemCode;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::header::HeaderMap;
use reqwest::{Method, Response};
use serde::de::DeserializeOwned;

use super::client_core::{Health, Hedging};
use super::cluster_client::Cluster;
use super::error::{ClientError, NodeRequestError};
use super::http;
use super::leader::{CallKind, HEDGE_DELAY};
use super::node_calls::NodeStatusResult;
use super::write_guard::WriteGuard;

/// Minimum timeout for hashing a node's state or reading its log, which take longer than other queries.
const MIN_INSPECTION_TIMEOUT: Duration = Duration::from_secs(2);

/// The consistency level of a read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReadConsistency {
    /// The read reflects every write acknowledged before it started.
    #[default]
    Linearizable,
    /// The read returns the contacted node's local state, which may lag behind.
    Stale,
}

/// A value with its revision metadata.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VersionedValue {
    pub bytes: Bytes,
    /// The commit index of the read: the number of log entries that the response reflects.
    pub commit: u64,
    /// The ledger's revision at that index.
    pub revision: u64,
    /// The revision at which the key was created.
    pub create_revision: u64,
    /// The revision of the key's last change.
    pub mod_revision: u64,
    /// The number of writes to the key, including the one that created it.
    pub version: u64,
    /// The key's expiry time, if any.
    pub expires: Option<LedgerTime>,
}

/// The result of a key lookup, with the log position at which it was read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KvLookupResult {
    /// The commit index of the response. See [`VersionedValue::commit`].
    pub commit: u64,
    /// The ledger's revision at that index.
    pub revision: u64,
    /// The value, if the key exists.
    pub value: Option<VersionedValue>,
}

impl Cluster {
    /// Applies a batch atomically. Retries reuse the request ID, so the batch is applied at most once.
    ///
    /// # Errors
    /// Fails with [`ProblemCode::Conflict`] if an operation is rejected, or with [`ProblemCode::OutcomeUnknown`] if no
    /// attempt succeeded but one may have been applied. The cluster remembers request IDs only for a limited time, so
    /// retries end 30 s after such an attempt, including any time that the computer sleeps. Observe the same limit if
    /// you call this again with the same ID.
    pub async fn write(&self, id: RequestId, batch: &KvAtomicBatch) -> Result<KvWriteResponse, ClientError> {
        let guard = WriteGuard::default();
        let kind = CallKind::StoreWrite { guard: &guard, id: Some(id) };
        self.post_to_leader(kind, route::KV, Some(id), http::to_json(batch)?).await
    }

    /// Sends several independent reads and writes in one request. The responses are returned together when the slowest
    /// has completed.
    ///
    /// # Errors
    /// Returns [`ClientError`] only if the request as a whole fails. Individual errors appear in the responses, and
    /// [retryable](ProblemCode::is_retryable) ones can be resent with the same IDs, within 30 s of the first call.
    pub async fn bulk(&self, requests: Vec<KvBulkRequestItem>) -> Result<Vec<KvBulkItemResult>, ClientError> {
        let has_writes = requests.iter().any(|request| matches!(request, KvBulkRequestItem::Write { .. }));
        let guard = WriteGuard::default();
        let body = http::to_json(&KvBulkRequest { requests })?;
        // Each write carries its own ID, so the request as a whole has none.
        let request_id = None;
        let kind = if has_writes { CallKind::StoreWrite { guard: &guard, id: request_id } } else { CallKind::Read };
        let response: KvBulkResponse = self.post_to_leader(kind, route::BULK, request_id, body).await?;
        Ok(response.results)
    }

    /// Posts a JSON body to the leader and decodes the response.
    async fn post_to_leader<T: DeserializeOwned + Send>(
        &self,
        kind: CallKind<'_>,
        path: &str,
        id: Option<RequestId>,
        body: Vec<u8>,
    ) -> Result<T, ClientError> {
        let build_request = |node_url: &str| {
            let request = self.unsigned_request(Method::POST, &format!("{node_url}{path}"));
            let request = request.header("content-type", "application/json").body(body.clone());
            match id {
                Some(id) => request.header(job_route::REQUEST_ID, id.to_string()),
                None => request,
            }
        };
        // Wait 1 ms longer per KiB before hedging (also sending the request to another node). A large body takes longer
        // to send, and every hedge would write it to the log again.
        let transfer_time = Duration::from_millis(body.len() as u64 / 1024);
        let hedging = Hedging::OnSilenceOrAfter(HEDGE_DELAY + transfer_time);
        self.call_leader_with(kind, hedging, build_request, http::read_json).await
    }

    /// Returns the value of a key, or `None` if it does not exist.
    pub async fn get_key(
        &self,
        key: &str,
        consistency: ReadConsistency,
    ) -> Result<Option<VersionedValue>, ClientError> {
        Ok(self.look_up(key, consistency).await?.value)
    }

    /// Like [`get_key`](Self::get_key), but also returns the commit index and revision of the read, even if the key
    /// does not exist.
    pub async fn look_up(&self, key: &str, consistency: ReadConsistency) -> Result<KvLookupResult, ClientError> {
        let Some(path) = route::key_to_path(key) else { return self.look_up_in_list(key, consistency).await };
        let path = format!("{path}{}", stale_query(consistency, '?'));
        let build_request = |node_url: &str| self.unsigned_request(Method::GET, &format!("{node_url}{path}"));
        match self.call_leader(CallKind::Read, build_request, parse_value).await {
            Ok(value) => Ok(KvLookupResult { commit: value.commit, revision: value.revision, value: Some(value) }),
            Err(ClientError::Exchange { source: NodeRequestError::Refused(problem), .. })
                if problem.code == ProblemCode::NotFound =>
            {
                Ok(KvLookupResult {
                    commit: problem.commit.unwrap_or_default(),
                    revision: problem.revision.unwrap_or_default(),
                    value: None,
                })
            }
            Err(error) => Err(error),
        }
    }

    /// Looks up a key that cannot be expressed as a URL path. Lists the keys that have `key` as their prefix: if `key`
    /// exists, it is the first of them.
    async fn look_up_in_list(&self, key: &str, consistency: ReadConsistency) -> Result<KvLookupResult, ClientError> {
        let after = None;
        let limit = 1;
        let KvListResponse { commit, revision, items, .. } = self.list_keys(key, after, limit, consistency).await?;
        let value = match items.into_iter().find(|item| item.key == key) {
            None => None,
            Some(item) => Some(VersionedValue {
                bytes: item.bytes().map_err(ClientError::Setup)?.into(),
                commit,
                revision,
                create_revision: item.create_revision,
                mod_revision: item.mod_revision,
                version: item.version,
                expires: item.expires_unix_ms.map(LedgerTime),
            }),
        };
        Ok(KvLookupResult { commit, revision, value })
    }

    /// Lists up to `limit` keys that start with `prefix`, in order, optionally resuming after the key `after`.
    pub async fn list_keys(
        &self,
        prefix: &str,
        after: Option<&str>,
        limit: usize,
        consistency: ReadConsistency,
    ) -> Result<KvListResponse, ClientError> {
        let encode = |text: &str| utf8_percent_encode(text, NON_ALPHANUMERIC).to_string();
        let after_query = after.map_or(String::new(), |after| format!("&after={}", encode(after)));
        let stale = stale_query(consistency, '&');
        let path = format!("{}?prefix={}&limit={limit}{after_query}{stale}", route::KV, encode(prefix));
        let build_request = |node_url: &str| self.unsigned_request(Method::GET, &format!("{node_url}{path}"));
        self.call_leader(CallKind::Read, build_request, http::read_json).await
    }

    /// Returns each node's address and the hash of its applied state. Queries the same nodes as
    /// [`status`](Self::status).
    pub async fn state_hashes(&self) -> Vec<(String, Result<StateHashResponse, String>)> {
        let reports = self.status().await;
        let hashes = join_all(reports.iter().map(|report| self.state_hash(report))).await;
        reports.into_iter().map(|report| report.address).zip(hashes).collect()
    }

    /// Returns the hash of a node's applied state. The node is not queried if its status report is an error.
    ///
    /// # Errors
    /// Returns a one-line error message.
    pub async fn state_hash(&self, report: &NodeStatusResult) -> Result<StateHashResponse, String> {
        self.inspect(report, route::HASH).await
    }

    /// Returns each node's address and a description of its most recent log entries. Entries that only advance the
    /// ledger's time are omitted unless `include_all` is set. Queries the same nodes as [`status`](Self::status).
    pub async fn log_tails(&self, limit: usize, include_all: bool) -> Vec<(String, Result<LogTail, String>)> {
        let reports = self.status().await;
        let tails = join_all(reports.iter().map(|report| self.log_tail(report, limit, include_all))).await;
        reports.into_iter().map(|report| report.address).zip(tails).collect()
    }

    async fn log_tail(&self, report: &NodeStatusResult, limit: usize, include_all: bool) -> Result<LogTail, String> {
        self.inspect(report, &format!("{}?last={limit}&all={include_all}", job_route::LOG)).await
    }

    /// Fetches `path` from the node in `report`, unless its status query has already failed.
    async fn inspect<T: DeserializeOwned>(&self, report: &NodeStatusResult, path: &str) -> Result<T, String> {
        if let Err(error) = &report.result {
            return Err(error.clone());
        }
        let request = http::send_for_json(self.unsigned_request(Method::GET, &format!("{}{path}", report.address)));
        let timeout = self.shared.settings.query_timeout.max(MIN_INSPECTION_TIMEOUT);
        let result = self.shared.driver.run_while_healthy(&report.address, Health::Lost, timeout, request).await;
        result.map_err(|error| error.to_string())
    }
}

fn stale_query(consistency: ReadConsistency, separator: char) -> String {
    match consistency {
        ReadConsistency::Linearizable => String::new(),
        ReadConsistency::Stale => format!("{separator}stale=true"),
    }
}

async fn parse_value(response: Response) -> Result<VersionedValue, NodeRequestError> {
    let headers = response.headers().clone();
    let bytes = http::read_body(response, MAX_VALUE_BYTES as u64).await?;
    Ok(VersionedValue {
        bytes,
        commit: parse_u64_header(&headers, route::COMMIT)?,
        revision: parse_u64_header(&headers, route::REVISION)?,
        create_revision: parse_u64_header(&headers, route::CREATE_REVISION)?,
        mod_revision: parse_u64_header(&headers, route::MOD_REVISION)?,
        version: parse_u64_header(&headers, route::VERSION)?,
        expires: parse_expiry(&headers)?,
    })
}

fn parse_expiry(headers: &HeaderMap) -> Result<Option<LedgerTime>, NodeRequestError> {
    if !headers.contains_key(route::EXPIRES) {
        return Ok(None);
    }
    let unix_ms = parse_u64_header(headers, route::EXPIRES)?;
    Ok(Some(LedgerTime(unix_ms)))
}

fn parse_u64_header(headers: &HeaderMap, name: &str) -> Result<u64, NodeRequestError> {
    let value = headers.get(name).and_then(|value| value.to_str().ok()?.parse().ok());
    value.ok_or_else(|| NodeRequestError::BadAnswer(format!("the {name} header is missing")))
}

#[cfg(test)]
mod tests;
