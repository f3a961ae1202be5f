//! Blob upload, download and status.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::blobs::{BlobRef, BlobStatus, LostShareList, route};
use image_cloud_base::protocol::job::route::REQUEST_ID;
use image_cloud_base::protocol::problem_details::ProblemCode;
use image_cloud_base::protocol::user::BodyHash;
use image_cloud_base::time::now;
use reqwest::{Method, Response};

use super::client_core::{
    Attempt, CONNECTION_LIMIT, CallKind, CallSpec, ClientInput, Health, Hedging, Progress, Recovery, ResponseHead,
    RetryRules,
};
use super::cluster_client::Cluster;
use super::driver::Registration;
use super::error::{ClientError, NodeRequestError};
use super::http;
use super::request_signer::{UserRequestSigner, new_request_id};

/// The maximum time without data from a live node during a download.
const READ_TIMEOUT: Duration = Duration::from_secs(15);

/// The assumed minimum rate, which extends the deadline. With a stall timeout, it covers only the replication.
const MIN_UPLOAD_BYTES_PER_SEC: u64 = 32 << 10;

impl Cluster {
    /// Uploads a blob, which must already be sealed with both layers. Tries each node until one succeeds.
    ///
    /// # Errors
    /// Fails with [`ProblemCode::StorageFull`] if the nodes' disks are full.
    pub async fn upload_blob(&self, signer: &UserRequestSigner, blob: Bytes) -> Result<BlobRef, ClientError> {
        let (hash, id) = (BodyHash::from_body(&blob), new_request_id());
        let transfer_time = Duration::from_secs(blob.len() as u64 / MIN_UPLOAD_BYTES_PER_SEC);
        let (rules, has_stall_timeout) = (RetryRules::new(&self.shared.settings, recovery), self.has_stall_timeout);
        let deadline = if has_stall_timeout { rules.deadline } else { rules.deadline.saturating_add(transfer_time) };
        let driver = &self.shared.driver;
        let put = |Attempt { id: attempt, url, .. }| {
            let authorization = signer.authorization("PUT", route::BLOBS, hash, id);
            let request = self.shared.driver.pool.client().put(format!("{url}{}", route::BLOBS));
            let request = request.header("authorization", authorization).header(REQUEST_ID, id.to_string());
            let request = driver.with_upload(request, attempt, blob.clone());
            async move {
                let stored = http::send_for_json(request).await?;
                driver.step(ClientInput::Progress(attempt, Progress::Response(ResponseHead::default())));
                Ok(stored)
            }
        };
        // A connection can die while its node stays reachable, e.g. when this computer's address changes.
        let hedging = Hedging::OnSilenceOrAfter((rules.deadline / 4).max(self.shared.settings.attempt_timeout));
        let kind = CallKind::Upload { bytes: blob.len() as u64, processing_time: transfer_time };
        self.call_blob_store(RetryRules { deadline, hedging, has_stall_timeout, ..rules }, kind, put).await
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
        let id = new_request_id();
        let get = |Attempt { url, .. }| {
            let authorization = signer.authorization("GET", &path, BodyHash::from_body(&[]), id);
            let request = self.shared.driver.pool.client().get(format!("{url}{path}"));
            http::send(request.header("authorization", authorization).header(REQUEST_ID, id.to_string()))
        };
        self.call_blob_store(RetryRules::new(&self.shared.settings, recovery), CallKind::Request, get).await
    }

    /// Returns how many of the referenced blobs a node stores, or `None` if its release does not report that.
    ///
    /// # Errors
    /// Fails if the node is unknown, does not respond or rejects the request.
    pub async fn blob_status(&self, node: NodeId) -> Result<Option<BlobStatus>, ClientError> {
        self.call_node(node, |url| async move { self.query_blob_status(&url).await }).await
    }

    /// Like [`blob_status`](Self::blob_status), for the node at `url`.
    ///
    /// # Errors
    /// Fails if the node does not respond or rejects the request.
    pub async fn blob_status_at(&self, url: &str) -> Result<Option<BlobStatus>, ClientError> {
        self.query_blob_status(url).await.map_err(|source| ClientError::Exchange { address: url.to_owned(), source })
    }

    /// Returns the bucket in which the node at `url` stores images, or `None` if it uses a directory or does not say.
    pub async fn blob_bucket_at(&self, url: &str) -> Option<String> {
        let request = self.unsigned_request(Method::GET, &format!("{url}{}?cached=true", route::STATUS));
        self.query::<BlobStatus>(url, http::send_for_json(request)).await.ok()?.bucket
    }

    async fn query_blob_status(&self, url: &str) -> Result<Option<BlobStatus>, NodeRequestError> {
        let request = self.unsigned_request(Method::GET, &format!("{url}{}", route::STATUS));
        match self.query(url, http::send_for_json(request)).await {
            Err(error) if error.problem_code() == Some(ProblemCode::NotFound) => Ok(None),
            result => result.map(Some),
        }
    }

    /// Returns the signer's offers and share links whose blobs are lost.
    ///
    /// # Errors
    /// Fails if no node responds, or if the node's release does not detect lost blobs.
    pub async fn lost_shares(&self, signer: &UserRequestSigner) -> Result<LostShareList, ClientError> {
        self.send_signed(signer, new_request_id(), Method::GET, route::LOST, Vec::new()).await
    }

    /// Returns the next chunk of a download, or `None` at its end. Fails as soon as the node is silent, so that the
    /// caller can resume at another one.
    pub(crate) async fn read_blob_chunk(&self, response: &mut Response) -> Result<Option<Bytes>, NodeRequestError> {
        let url = response.url().origin().ascii_serialization();
        let driver = &self.shared.driver;
        if let (None, Some(bytes)) = (response.extensions().get::<Arc<Registration>>(), response.content_length()) {
            let download = driver.register(|id| ClientInput::Download(id, url.as_str().into(), bytes));
            response.extensions_mut().insert(Arc::new(download));
        }
        let chunk = async { response.chunk().await.map_err(|error| NodeRequestError::from_transport(&error)) };
        let chunk = driver.run_until(&url, Health::Silent, READ_TIMEOUT, chunk).await?;
        if let Some((download, chunk)) = response.extensions().get::<Arc<Registration>>().zip(chunk.as_ref()) {
            driver.step(ClientInput::Progress(download.id, Progress::Received(chunk.len() as u64)));
        }
        Ok(chunk)
    }

    /// Reads a whole download with [`read_blob_chunk`](Self::read_blob_chunk).
    pub(crate) async fn read_blob(&self, mut response: Response) -> Result<Vec<u8>, NodeRequestError> {
        let (mut blob, limit) = (Vec::new(), self.shared.settings.answer_limit);
        while let Some(chunk) = self.read_blob_chunk(&mut response).await? {
            blob.extend_from_slice(&chunk);
            if blob.len() as u64 > limit {
                return Err(NodeRequestError::AnswerTooLarge { have: blob.len() as u64, limit });
            }
        }
        Ok(blob)
    }

    /// Calls any node, starting at a random one.
    async fn call_blob_store<T, F>(
        &self,
        rules: RetryRules,
        kind: CallKind,
        send: impl Fn(Attempt) -> F + Sync,
    ) -> Result<T, ClientError>
    where
        T: Send,
        F: Future<Output = Result<T, NodeRequestError>> + Send,
    {
        let spec = CallSpec { kind, rules, started_at: now(), preferred: self.shared.random_url() };
        let (result, _) = self.shared.driver.call(spec, send).await;
        result.map(|(_, response)| response).map_err(|failure| match &failure.error {
            // The nodes did respond, so the usual advice would be wrong.
            NodeRequestError::Broken(cause) if cause.contains(CONNECTION_LIMIT) => {
                ClientError::Exchange { address: self.shared.address_list(), source: failure.error }
            }
            _ => self.call_error(failure),
        })
    }
}

/// Decides how a failed blob request continues. Another node may have the blob, or space for it.
pub(super) fn recovery(error: &NodeRequestError) -> Recovery {
    match error.problem_code() {
        Some(ProblemCode::Busy | ProblemCode::Overloaded | ProblemCode::NoLeader) => Recovery::Backoff,
        Some(ProblemCode::NotFound | ProblemCode::StorageFull) => Recovery::NextNode,
        _ if error.is_retryable() => Recovery::NextNode,
        _ => Recovery::Fail,
    }
}
