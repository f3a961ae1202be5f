//! Blob upload, download and status. A blob is an encrypted file that the nodes store for an offer or a share link.
//! Transfers do not need the leader, so they start at a random node.
//!
//! The *driver* runs each transfer. It chooses the node for each attempt, tracks the progress, and retries.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use image_cloud_base::time::now;
use image_cloud_protocol::blobs::{BlobRef, BlobStatus, LostShareList, route};
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::job::route::REQUEST_ID;
use image_cloud_protocol::problem_details::ProblemCode;
use image_cloud_protocol::user::BodyHash;
use reqwest::{Method, Response};

use super::client_core::{
    Attempt, CONNECTION_LIMIT, CallFailure, CallKind, CallSpec, ClientInput, Health, Hedging, Progress, Recovery,
    ResponseHead, RetryRules,
};
use super::cluster_client::Cluster;
use super::driver::Registration;
use super::error::{ClientError, NodeRequestError};
use super::http;
use super::request_signer::{UserRequestSigner, new_request_id};
use super::settings::node_url;

/// The maximum time without data from a live node during a download.
const READ_TIMEOUT: Duration = Duration::from_secs(15);

/// The slowest rate assumed for uploading a blob, and for replicating it between the nodes.
const MIN_UPLOAD_BYTES_PER_SEC: u64 = 32 << 10;

impl Cluster {
    /// Uploads a blob, trying each node until one succeeds. The caller must already have encrypted the blob with a key
    /// that the nodes do not have, on top of the image's own encryption.
    ///
    /// # Errors
    /// Fails with [`ProblemCode::StorageFull`] if the nodes' disks are full.
    pub async fn upload_blob(&self, signer: &UserRequestSigner, blob: Bytes) -> Result<BlobRef, ClientError> {
        let hash = BodyHash::from_body(&blob);
        let request_id = new_request_id();
        let transfer_time = Duration::from_secs(blob.len() as u64 / MIN_UPLOAD_BYTES_PER_SEC);
        let driver = &self.shared.driver;
        let put = |Attempt { id: attempt_id, url, .. }| {
            let authorization = signer.authorization("PUT", route::BLOBS, hash, request_id);
            let request = driver.pool.client().put(format!("{url}{}", route::BLOBS));
            let request = request.header("authorization", authorization).header(REQUEST_ID, request_id.to_string());
            let request = driver.with_upload(request, attempt_id, blob.clone());
            async move {
                let stored = http::send_for_json(request).await?;
                // Report the response, so that the driver knows that the whole upload has arrived. An empty
                // `ResponseHead` is enough, because its fields matter only for image jobs.
                driver.step(ClientInput::Progress(attempt_id, Progress::Response(ResponseHead::default())));
                Ok(stored)
            }
        };
        // Before the node responds, it replicates the blob, which may take as long as the upload.
        let kind = CallKind::Upload { bytes: blob.len() as u64, processing_time: transfer_time };
        self.call_blob_store(self.blob_upload_rules(transfer_time), kind, put).await
    }

    /// Returns the retry rules for an upload that may take up to `transfer_time`.
    fn blob_upload_rules(&self, transfer_time: Duration) -> RetryRules {
        let mut rules = RetryRules::new(&self.shared.settings, choose_recovery);

        // A connection can die while its node stays reachable, e.g. when this computer's address changes. An upload
        // without progress is therefore hedged (sent a second time) after a quarter of the deadline, but no sooner
        // than the attempt timeout.
        let hedge_delay = (rules.deadline / 4).max(self.shared.settings.attempt_timeout);
        rules.hedging = Hedging::OnSilenceOrAfter(hedge_delay);

        // With a stall timeout, the deadline restarts whenever bytes move. Without one, the deadline counts from the
        // start, so it must also cover the transfer.
        rules.has_stall_timeout = self.has_stall_timeout;
        if !rules.has_stall_timeout {
            rules.deadline = rules.deadline.saturating_add(transfer_time);
        }
        rules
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
        // The offer is an inbox item, which the protocol calls a "letter".
        let path = format!("{}?letter={item_number}&from={offset}", route::BLOBS);
        self.start_download(signer, &path).await
    }

    pub(super) async fn start_download(&self, signer: &UserRequestSigner, path: &str) -> Result<Response, ClientError> {
        let request_id = new_request_id();
        let get = |Attempt { url, .. }| {
            let authorization = signer.authorization("GET", path, BodyHash::from_body(&[]), request_id);
            let request = self.shared.driver.pool.client().get(format!("{url}{path}"));
            http::send(request.header("authorization", authorization).header(REQUEST_ID, request_id.to_string()))
        };
        self.call_blob_store(RetryRules::new(&self.shared.settings, choose_recovery), CallKind::Request, get).await
    }

    /// Returns how many of the referenced blobs a node stores. The result is never `None`.
    ///
    /// # Errors
    /// Fails if the node is unknown, does not respond or rejects the request.
    pub async fn blob_status(&self, node: NodeId) -> Result<Option<BlobStatus>, ClientError> {
        self.blob_status_of(node).await.map(Some)
    }

    #[doc(hidden)]
    pub async fn blob_status_of(&self, node: NodeId) -> Result<BlobStatus, ClientError> {
        self.call_node(node, |url| async move { self.query_blob_status(&url).await }).await
    }

    /// Like [`blob_status`](Self::blob_status), for the node at `url`.
    ///
    /// # Errors
    /// Fails if the node does not respond or rejects the request.
    pub async fn blob_status_at(&self, url: &str) -> Result<Option<BlobStatus>, ClientError> {
        let status = self.query_blob_status(url).await;
        status.map(Some).map_err(|source| ClientError::Exchange { address: url.to_owned(), source })
    }

    /// Returns the bucket in which the node at `url` stores images, or `None` if it uses a directory or does not say.
    pub async fn blob_bucket_at(&self, url: &str) -> Option<String> {
        let request = self.unsigned_request(Method::GET, &format!("{url}{}?cached=true", route::STATUS));
        let status: BlobStatus = self.query(url, http::send_for_json(request)).await.ok()?;
        status.bucket
    }

    pub(crate) async fn query_blob_status(&self, url: &str) -> Result<BlobStatus, NodeRequestError> {
        let request = self.unsigned_request(Method::GET, &format!("{url}{}", route::STATUS));
        self.query(url, http::send_for_json(request)).await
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
    #[doc(hidden)]
    pub async fn read_blob_chunk(&self, response: &mut Response) -> Result<Option<Bytes>, NodeRequestError> {
        let url = node_url(response.url());
        let driver = &self.shared.driver;

        // The first read registers the download with the driver, which tracks its progress. The registration is stored
        // in the response, so that it ends when the response is dropped.
        let is_registered = response.extensions().get::<Arc<Registration>>().is_some();
        if !is_registered && let Some(bytes) = response.content_length() {
            let registration = driver.register(|id| ClientInput::Download(id, url.as_str().into(), bytes));
            response.extensions_mut().insert(Arc::new(registration));
        }

        let read = async { response.chunk().await.map_err(|error| NodeRequestError::from_transport(&error)) };
        let chunk = driver.run_while_healthy(&url, Health::Silent, READ_TIMEOUT, read).await?;
        if let Some(chunk) = &chunk
            && let Some(registration) = response.extensions().get::<Arc<Registration>>()
        {
            driver.step(ClientInput::Progress(registration.id, Progress::Received(chunk.len() as u64)));
        }
        Ok(chunk)
    }

    /// Reads a whole download with [`read_blob_chunk`](Self::read_blob_chunk).
    #[doc(hidden)]
    pub async fn read_blob(&self, mut response: Response) -> Result<Vec<u8>, NodeRequestError> {
        let limit = self.shared.settings.answer_limit;
        let mut blob = Vec::new();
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
        match result {
            Ok((_, response)) => Ok(response),
            Err(failure) => Err(self.blob_call_error(failure)),
        }
    }

    fn blob_call_error(&self, failure: CallFailure) -> ClientError {
        // If the transfer outlasted a node's time limit for connections, the message names that setting and has its own
        // hint. Bypass `call_error`, which could wrongly advise checking that the nodes are running.
        if let NodeRequestError::Broken(cause) = &failure.error
            && cause.contains(CONNECTION_LIMIT)
        {
            return ClientError::Exchange { address: self.shared.address_list(), source: failure.error };
        }
        self.call_error(failure)
    }
}

/// Decides how a failed blob request continues. Another node may have the blob, or space for it.
pub(super) fn choose_recovery(error: &NodeRequestError) -> Recovery {
    match error.problem_code() {
        Some(ProblemCode::Busy | ProblemCode::Overloaded | ProblemCode::NoLeader) => Recovery::Backoff,
        Some(ProblemCode::NotFound | ProblemCode::StorageFull) => Recovery::NextNode,
        _ if error.is_retryable() => Recovery::NextNode,
        _ => Recovery::Fail,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_fixtures::{connect, start_node};

    #[tokio::test]
    async fn only_a_fixed_deadline_includes_the_transfer_time() {
        let cluster = connect(&[start_node(|_| Vec::new()).await]);
        let transfer_time = Duration::from_secs(12);
        let rules = cluster.blob_upload_rules(transfer_time);
        assert_eq!(rules.deadline.as_secs(), 42);
        assert_eq!(rules.hedging, Hedging::OnSilenceOrAfter(Duration::from_millis(7500)));
        assert_eq!(cluster.with_stall_timeout().blob_upload_rules(transfer_time).deadline.as_secs(), 30);
    }

    #[tokio::test]
    async fn connection_limit_is_not_reported_as_an_outage() {
        let cluster = connect(&[start_node(|_| Vec::new()).await]);
        for (cause, is_outage) in [("exceeded http.connection_s", false), ("reset", true)] {
            let failure =
                CallFailure { url: None, error: NodeRequestError::Broken(cause.into()), outcome_unknown: true };
            assert_eq!(matches!(cluster.blob_call_error(failure), ClientError::NobodyAnswers { .. }), is_outage);
        }
    }
}
