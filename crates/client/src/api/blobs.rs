//! Blob upload and download.

use std::time::Duration;

use bytes::Bytes;
use image_cloud_base::protocol::blobs::{KeptFile, route};
use image_cloud_base::protocol::job::route::REQUEST_ID;
use image_cloud_base::protocol::problem::ProblemCode;
use image_cloud_base::protocol::user::BodyHash;
use reqwest::{RequestBuilder, Response};
use tokio::time::timeout;

use super::cluster::Cluster;
use super::error::{AttemptError, ClientError};
use super::http;
use super::signer::{Signer, fresh_id};

/// Response timeout, excluding the transfer time of the blob.
const ANSWER_LIMIT: Duration = Duration::from_secs(30);

/// Assumed minimum upload rate, used to scale the timeout.
const SLOWEST_UPLOAD: u64 = 32 << 10;

impl Cluster {
    /// Uploads a blob, which must already be sealed with both layers. Tries each node until one succeeds.
    ///
    /// # Errors
    /// Fails with [`ProblemCode::StorageFull`] if the nodes' disks are full.
    pub async fn keep(&self, signer: &Signer, file: Bytes) -> Result<KeptFile, ClientError> {
        let (hash, id) = (BodyHash::of(&file), fresh_id());
        let limit = ANSWER_LIMIT + Duration::from_secs(file.len() as u64 / SLOWEST_UPLOAD);
        let put = async |base: &str| {
            let authorization = signer.authorization("PUT", route::KEPT, hash, id);
            let request = self.shared.connections.put(format!("{base}{}", route::KEPT));
            let request = request.header("authorization", authorization).header(REQUEST_ID, id.to_string());
            let answer = http::send_for_json(request.body(file.clone()));
            timeout(limit, answer).await.unwrap_or(Err(AttemptError::Timeout(limit)))
        };
        self.at_any(put).await
    }

    /// Downloads the blob of an offer, starting at a byte offset. Tries each node until one has it.
    ///
    /// # Errors
    /// Fails with [`ProblemCode::NotFound`] if no node has the blob.
    pub async fn kept(&self, signer: &Signer, letter: u64, from: u64) -> Result<Response, ClientError> {
        let path = format!("{}?letter={letter}&from={from}", route::KEPT);
        let get = async |base: &str| {
            let id = fresh_id();
            let request: RequestBuilder = self.shared.connections.get(format!("{base}{path}"));
            let authorization = signer.authorization("GET", &path, BodyHash::of(&[]), id);
            let request = request.header("authorization", authorization).header(REQUEST_ID, id.to_string());
            timeout(ANSWER_LIMIT, http::send(request)).await.unwrap_or(Err(AttemptError::Timeout(ANSWER_LIMIT)))
        };
        self.at_any(get).await
    }

    /// Tries each node in turn, starting from a random one, until a call succeeds. Otherwise returns the most
    /// informative error.
    async fn at_any<T>(&self, call: impl AsyncFn(&str) -> Result<T, AttemptError>) -> Result<T, ClientError> {
        let nodes = &self.shared.nodes;
        let first = rand::random_range(..nodes.len());
        let mut failed: Option<ClientError> = None;
        for node in nodes.iter().cycle().skip(first).take(nodes.len()) {
            let source = match call(&node.url).await {
                Ok(answer) => return Ok(answer),
                Err(source) => source,
            };
            let is_about_this_node = source.is_worth_a_retry()
                || matches!(source.refusal(), Some(ProblemCode::NotFound | ProblemCode::StorageFull));
            let says_more = source.says_why() || failed.is_none();
            let error = ClientError::Exchange { address: node.url.clone(), source };
            if !is_about_this_node {
                return Err(error);
            }
            if says_more {
                failed = Some(error);
            }
        }
        Err(failed.unwrap_or(ClientError::NoNodes))
    }
}
