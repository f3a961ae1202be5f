//! Blob upload and download.

use std::time::Duration;

use bytes::Bytes;
use image_cloud_base::protocol::blobs::{BlobRef, route};
use image_cloud_base::protocol::job::route::REQUEST_ID;
use image_cloud_base::protocol::problem_details::ProblemCode;
use image_cloud_base::protocol::user::BodyHash;
use reqwest::{RequestBuilder, Response};
use tokio::time::timeout;

use super::cluster_client::Cluster;
use super::error::{ClientError, NodeRequestError};
use super::http;
use super::request_signer::{UserRequestSigner, new_request_id};

/// Response timeout, excluding the transfer time of the blob.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// Assumed minimum upload rate, used to scale the timeout.
const MIN_UPLOAD_BYTES_PER_SEC: u64 = 32 << 10;

impl Cluster {
    /// Uploads a blob, which must already be sealed with both layers. Tries each node until one succeeds.
    ///
    /// # Errors
    /// Fails with [`ProblemCode::StorageFull`] if the nodes' disks are full.
    pub async fn upload_blob(&self, signer: &UserRequestSigner, blob: Bytes) -> Result<BlobRef, ClientError> {
        let (hash, id) = (BodyHash::from_body(&blob), new_request_id());
        let upload_timeout = RESPONSE_TIMEOUT + Duration::from_secs(blob.len() as u64 / MIN_UPLOAD_BYTES_PER_SEC);
        let put = async |base: &str| {
            let authorization = signer.authorization("PUT", route::BLOBS, hash, id);
            let request = self.shared.http.put(format!("{base}{}", route::BLOBS));
            let request = request.header("authorization", authorization).header(REQUEST_ID, id.to_string());
            let response = http::send_for_json(request.body(blob.clone()));
            timeout(upload_timeout, response).await.unwrap_or(Err(NodeRequestError::Timeout(upload_timeout)))
        };
        self.try_each_node(put).await
    }

    /// Downloads the blob of an offer, starting at a byte offset. Tries each node until one has it.
    ///
    /// # Errors
    /// Fails with [`ProblemCode::NotFound`] if no node has the blob.
    pub async fn download_blob(
        &self,
        signer: &UserRequestSigner,
        item_number: u64,
        offset: u64,
    ) -> Result<Response, ClientError> {
        let path = format!("{}?letter={item_number}&from={offset}", route::BLOBS);
        let get = async |base: &str| {
            let id = new_request_id();
            let request: RequestBuilder = self.shared.http.get(format!("{base}{path}"));
            let authorization = signer.authorization("GET", &path, BodyHash::from_body(&[]), id);
            let request = request.header("authorization", authorization).header(REQUEST_ID, id.to_string());
            timeout(RESPONSE_TIMEOUT, http::send(request))
                .await
                .unwrap_or(Err(NodeRequestError::Timeout(RESPONSE_TIMEOUT)))
        };
        self.try_each_node(get).await
    }

    /// Tries each node in turn, starting from a random one, until a call succeeds. Otherwise returns the most
    /// informative error.
    async fn try_each_node<T>(
        &self,
        call: impl AsyncFn(&str) -> Result<T, NodeRequestError>,
    ) -> Result<T, ClientError> {
        let nodes = &self.shared.nodes;
        let start = rand::random_range(..nodes.len());
        let mut best_error: Option<ClientError> = None;
        for node in nodes.iter().cycle().skip(start).take(nodes.len()) {
            let source = match call(&node.url).await {
                Ok(response) => return Ok(response),
                Err(source) => source,
            };
            let is_node_specific = source.is_retryable()
                || matches!(source.problem_code(), Some(ProblemCode::NotFound | ProblemCode::StorageFull));
            let is_more_informative = source.is_diagnostic() || best_error.is_none();
            let error = ClientError::Exchange { address: node.url.clone(), source };
            if !is_node_specific {
                return Err(error);
            }
            if is_more_informative {
                best_error = Some(error);
            }
        }
        Err(best_error.unwrap_or(ClientError::NoNodes))
    }
}
