//! Pictures that the cluster keeps: sends them to the nodes, and gets them.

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

/// How long a node may take to answer, without the time for the file itself.
const ANSWER_LIMIT: Duration = Duration::from_secs(30);

/// The slowest upload that is waited for, in bytes a second.
const SLOWEST_UPLOAD: u64 = 32 << 10;

impl Cluster {
    /// Has the cluster keep a file, which must be locked twice by now. Asks one node after the other until one has done it.
    ///
    /// # Errors
    /// [`ClientError`]; [`ProblemCode::StorageFull`] if the disks of the nodes are full.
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

    /// Gets the kept picture of an offer, from byte `from` on. Asks one node after the other until one has it.
    ///
    /// # Errors
    /// [`ClientError`]; [`ProblemCode::NotFound`] if no node has it.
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

    /// Calls one node after the other, from a random one on, until one does not fail. Returns the refusal that says most.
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
