//! Calls to the key-value store.

use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use image_cloud_base::id::RequestId;
use image_cloud_base::protocol::job::route as job_route;
use image_cloud_base::protocol::kv::{
    Batch, Bulk, BulkAnswer, BulkAnswers, BulkRequest, Listed, MOST_VALUE_BYTES, StateHash, Written, route,
};
use image_cloud_base::protocol::ledger::Stamp;
use image_cloud_base::protocol::log_tail::LogEnd;
use image_cloud_base::protocol::problem::ProblemCode;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::header::HeaderMap;
use reqwest::{Method, Response};
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use super::cluster::Cluster;
use super::error::{AttemptError, ClientError};
use super::http;
use super::leader::{ATTEMPT, PATIENCE, Unanswered};
use super::leader_search::Patience;
use super::nodes::NodeReport;

/// Whether a read must return the latest value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Consistency {
    /// The answer contains every write that was acknowledged before the read, as if there were a single store.
    #[default]
    Linearizable,
    /// The answer is what the asked node has applied, which may lag behind.
    Stale,
}

/// A value and its revisions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Value {
    pub bytes: Bytes,
    /// The commit index of the answer: how many entries of the log it takes into account.
    pub commit: u64,
    /// The ledger's revision at that index.
    pub revision: u64,
    /// The revision in which the key was created.
    pub create_revision: u64,
    /// The revision of the key's last change.
    pub mod_revision: u64,
    /// How often the key has been written since it was created, counting that write.
    pub version: u64,
    /// When the key expires, if it does.
    pub expires: Option<Stamp>,
}

/// The value of a key or none, and the state of the log that this answer is based on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LookedUp {
    /// The commit index of the answer, as in [`Value::commit`].
    pub commit: u64,
    /// The ledger's revision at that index.
    pub revision: u64,
    /// The value, if the key exists.
    pub value: Option<Value>,
}

impl Cluster {
    /// Does all operations of a batch, or none. Every attempt has the same id, so the batch is done only once.
    ///
    /// # Errors
    /// [`ClientError`]; [`ProblemCode::Conflict`] if an operation was refused; [`ProblemCode::OutcomeUnknown`] if no attempt succeeded, and
    /// one may have been carried out all the same.
    pub async fn write(&self, id: RequestId, batch: &Batch) -> Result<Written, ClientError> {
        let outcome = self.post_to_leader(route::KV, Some(id), http::to_json(batch)?).await;
        outcome.map_err(|unanswered| unanswered.of_writes(&format!("--request-id {id}")))
    }

    /// Sends several reads and writes in one message, for programs that have many at a time. Each is done for itself, and all are answered
    /// when the slowest is done.
    ///
    /// # Errors
    /// [`ClientError`] if nothing was answered. Otherwise refusals are among the answers: those that are
    /// [worth a retry](ProblemCode::is_worth_a_retry) can be sent again with the same ids.
    pub async fn bulk(&self, requests: Vec<BulkRequest>) -> Result<Vec<BulkAnswer>, ClientError> {
        let has_writes = requests.iter().any(|request| matches!(request, BulkRequest::Write { .. }));
        let outcome = self.post_to_leader(route::BULK, None, http::to_json(&Bulk { requests })?).await;
        outcome.map(|answered: BulkAnswers| answered.answers).map_err(|unanswered| match has_writes {
            true => unanswered.of_writes("the same ids"),
            false => unanswered.error,
        })
    }

    /// Posts requests, and reads the answer.
    async fn post_to_leader<T: DeserializeOwned>(
        &self,
        path: &str,
        id: Option<RequestId>,
        body: Vec<u8>,
    ) -> Result<T, Unanswered> {
        let build = |base: &str| {
            let request = self.unsigned(Method::POST, &format!("{base}{path}"));
            let request = request.header("content-type", "application/json").body(body.clone());
            match id {
                Some(id) => request.header(job_route::REQUEST_ID, id.to_string()),
                None => request,
            }
        };
        // A large body gets 1 ms more per KiB: it takes longer to send, and each further attempt would write it to the log again.
        let for_bytes = Duration::from_millis(body.len() as u64 >> 10);
        let patience = Patience { first: PATIENCE.first + for_bytes, later: PATIENCE.later + for_bytes };
        self.at_leader_within(patience, build, http::json).await
    }

    /// Returns the value of a key, if the key exists.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn get_key(&self, key: &str, consistency: Consistency) -> Result<Option<Value>, ClientError> {
        Ok(self.look_up(key, consistency).await?.value)
    }

    /// Like [`get_key`](Self::get_key), but also returns the commit index and revision of the answer, even if there is no such key.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn look_up(&self, key: &str, consistency: Consistency) -> Result<LookedUp, ClientError> {
        let Some(path) = route::of_key(key) else { return self.look_up_in_list(key, consistency).await };
        let path = format!("{path}{}", stale_query(consistency, '?'));
        let build = |base: &str| self.unsigned(Method::GET, &format!("{base}{path}"));
        match self.at_leader(build, value_of).await {
            Ok(value) => Ok(LookedUp { commit: value.commit, revision: value.revision, value: Some(value) }),
            Err(ClientError::Exchange { source: AttemptError::Refused(problem), .. })
                if problem.code == ProblemCode::NotFound =>
            {
                let (commit, revision) = (problem.commit.unwrap_or_default(), problem.revision.unwrap_or_default());
                Ok(LookedUp { commit, revision, value: None })
            }
            Err(error) => Err(error),
        }
    }

    /// Looks up a key that no URL path can name ([`route::of_key`]). In the list of keys that begin with it, the key itself comes first.
    async fn look_up_in_list(&self, key: &str, consistency: Consistency) -> Result<LookedUp, ClientError> {
        let Listed { commit, revision, items, .. } = self.list_keys(key, None, 1, consistency).await?;
        let value = match items.into_iter().find(|item| item.key == key) {
            None => None,
            Some(item) => Some(Value {
                bytes: item.bytes().map_err(ClientError::Setup)?.into(),
                commit,
                revision,
                create_revision: item.create_revision,
                mod_revision: item.mod_revision,
                version: item.version,
                expires: item.expires_unix_ms.map(Stamp),
            }),
        };
        Ok(LookedUp { commit, revision, value })
    }

    /// Lists up to `limit` keys that begin with `prefix`, in order. With `after`, the list starts behind that key.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn list_keys(
        &self,
        prefix: &str,
        after: Option<&str>,
        limit: usize,
        consistency: Consistency,
    ) -> Result<Listed, ClientError> {
        let coded = |text: &str| utf8_percent_encode(text, NON_ALPHANUMERIC).to_string();
        let after = after.map_or(String::new(), |after| format!("&after={}", coded(after)));
        let stale = stale_query(consistency, '&');
        let path = format!("{}?prefix={}&limit={limit}{after}{stale}", route::KV, coded(prefix));
        let build = |base: &str| self.unsigned(Method::GET, &format!("{base}{path}"));
        self.at_leader(build, http::json).await
    }

    /// Returns the address of each node and a hash of the state that it has applied. Asks the same nodes as [`status`](Self::status).
    pub async fn state_hashes(&self) -> Vec<(String, Result<StateHash, String>)> {
        let reports = self.status().await;
        let hashes = join_all(reports.iter().map(|report| self.state_hash(report))).await;
        reports.into_iter().map(|report| report.address).zip(hashes).collect()
    }

    /// Returns a hash of the state that a node has applied. Does not ask a node that has not answered the status query of this report.
    ///
    /// # Errors
    /// Why there is none, in one line.
    pub async fn state_hash(&self, report: &NodeReport) -> Result<StateHash, String> {
        report.result.as_ref().map_err(String::clone)?;
        let request = self.unsigned(Method::GET, &format!("{}{}", report.address, route::HASH));
        let answer = timeout(ATTEMPT, http::send_for_json(request)).await;
        answer.unwrap_or(Err(AttemptError::Timeout(ATTEMPT))).map_err(|error| error.to_string())
    }

    /// Returns the address of each node and the last entries of its log, in words. Asks the same nodes as [`status`](Self::status).
    pub async fn log_ends(&self, last: usize, all: bool) -> Vec<(String, Result<LogEnd, String>)> {
        let reports = self.status().await;
        let ends = join_all(reports.iter().map(|report| self.log_end(report, last, all))).await;
        reports.into_iter().map(|report| report.address).zip(ends).collect()
    }

    async fn log_end(&self, report: &NodeReport, last: usize, all: bool) -> Result<LogEnd, String> {
        report.result.as_ref().map_err(String::clone)?;
        let url = format!("{}{}?last={last}&all={all}", report.address, job_route::LOG);
        let answer = timeout(ATTEMPT, http::send_for_json(self.unsigned(Method::GET, &url))).await;
        answer.unwrap_or(Err(AttemptError::Timeout(ATTEMPT))).map_err(|error| error.to_string())
    }
}

fn stale_query(consistency: Consistency, separator: char) -> String {
    match consistency {
        Consistency::Linearizable => String::new(),
        Consistency::Stale => format!("{separator}stale=true"),
    }
}

async fn value_of(response: Response) -> Result<Value, AttemptError> {
    let headers = response.headers().clone();
    let bytes = http::read_body(response, MOST_VALUE_BYTES as u64).await?;
    Ok(Value {
        bytes,
        commit: number(&headers, route::COMMIT)?,
        revision: number(&headers, route::REVISION)?,
        create_revision: number(&headers, route::CREATE_REVISION)?,
        mod_revision: number(&headers, route::MOD_REVISION)?,
        version: number(&headers, route::VERSION)?,
        expires: headers.contains_key(route::EXPIRES).then(|| number(&headers, route::EXPIRES)).transpose()?.map(Stamp),
    })
}

fn number(headers: &HeaderMap, name: &str) -> Result<u64, AttemptError> {
    let value = headers.get(name).and_then(|value| value.to_str().ok()?.parse().ok());
    value.ok_or_else(|| AttemptError::BadAnswer(format!("the header {name} is missing")))
}
