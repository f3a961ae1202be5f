//! Streams a backup of the replicated state without holding it in memory.
//!
//! On request, the response starts with a list of the blobs (stored image files) that the state references.

use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use image_cloud_protocol::backup::{BackupMetadata, BackupVerifier, route};
use image_cloud_protocol::backup_archive::route::BLOB_COUNT;
use image_cloud_protocol::backup_archive::{BLOB_REF_BYTES, read_blob_ref};
use image_cloud_protocol::blobs::BlobRef;
use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};
use reqwest::{Method, Response};
use tokio::time::timeout;

use super::client_core::Hedging;
use super::cluster_client::Cluster;
use super::error::{ClientError, NodeRequestError};
use super::leader::CallKind;
use super::settings::node_url;

/// The download fails if the node sends no data for this long.
const READ_TIMEOUT: Duration = Duration::from_secs(25);

/// A backup download in progress.
pub struct BackupDownload {
    response: Response,
    verifier: BackupVerifier,
    /// The start of the backup, if it arrived in the same chunk as the end of the blob list.
    buffered: Option<Bytes>,
}

impl Cluster {
    /// Starts downloading a backup that includes everything committed so far.
    pub async fn backup(&self) -> Result<BackupDownload, ClientError> {
        let no_query = "";
        self.request_backup(no_query).await
    }

    /// Like [`backup`](Self::backup), but also returns the blobs that the backup references.
    pub(super) async fn backup_with_blob_list(&self) -> Result<(Vec<BlobRef>, BackupDownload), ClientError> {
        let mut download = self.request_backup("?blobs=true").await?;
        let blobs = download.read_blob_list().await?;
        Ok((blobs, download))
    }

    async fn request_backup(&self, query: &str) -> Result<BackupDownload, ClientError> {
        let build_request =
            |node_url: &str| self.unsigned_request(Method::GET, &format!("{node_url}{}{query}", route::BACKUP));
        let response = self
            .call_leader_with(CallKind::Read, Hedging::OnSilence, build_request, async |response| Ok(response))
            .await?;
        Ok(BackupDownload { response, verifier: BackupVerifier::default(), buffered: None })
    }
}

impl BackupDownload {
    /// Returns the number of blobs that the backup references, or `None` if the response lacks that header.
    pub fn blob_count(&self) -> Option<u64> {
        self.response.headers().get(BLOB_COUNT)?.to_str().ok()?.parse().ok()
    }

    /// Reads the blob list from the start of the response, and buffers any bytes that follow it.
    async fn read_blob_list(&mut self) -> Result<Vec<BlobRef>, ClientError> {
        let Some(count) = self.blob_count() else {
            let detail =
                format!("the response lacks the header {BLOB_COUNT}; hint: connect to the node without a proxy");
            let problem = ProblemDetails::new(ProblemCode::Conflict, detail);
            return Err(exchange_error(&self.response, NodeRequestError::Refused(Box::new(problem))));
        };
        let mut blobs = Vec::new();
        let mut buffer = BytesMut::new();
        while (blobs.len() as u64) < count {
            let mut unparsed = &buffer[..];
            if let Ok(blob) = read_blob_ref(&mut unparsed) {
                blobs.push(blob);
                buffer.advance(BLOB_REF_BYTES);
                continue;
            }
            // The buffer does not hold a whole entry yet.
            let Some(chunk) = self.read_chunk().await? else {
                let error = NodeRequestError::BadAnswer("the blob list is truncated".to_owned());
                return Err(exchange_error(&self.response, error));
            };
            buffer.extend_from_slice(&chunk);
        }
        self.buffered = Some(buffer.freeze());
        Ok(blobs)
    }

    async fn read_chunk(&mut self) -> Result<Option<Bytes>, ClientError> {
        let Ok(read_result) = timeout(READ_TIMEOUT, self.response.chunk()).await else {
            return Err(exchange_error(&self.response, NodeRequestError::Timeout(READ_TIMEOUT)));
        };
        read_result.map_err(|error| exchange_error(&self.response, NodeRequestError::from_transport(&error)))
    }

    /// Returns the next chunk, or `None` at the end of the backup.
    ///
    /// # Errors
    /// Fails if the connection is lost or times out.
    pub async fn next(&mut self) -> Result<Option<Bytes>, ClientError> {
        let chunk = match self.buffered.take() {
            Some(buffered) => Some(buffered),
            None => self.read_chunk().await?,
        };
        if let Some(chunk) = &chunk {
            self.verifier.update(chunk);
        }
        Ok(chunk)
    }

    /// Verifies the downloaded backup and returns its metadata.
    ///
    /// # Errors
    /// Fails if the backup is incomplete or corrupt.
    pub fn finish(self) -> Result<BackupMetadata, ClientError> {
        let BackupDownload { response, verifier, .. } = self;
        match verifier.finish() {
            Ok((metadata, _)) => Ok(metadata),
            Err(error) => Err(exchange_error(&response, NodeRequestError::BadAnswer(error.to_string()))),
        }
    }
}

/// Attributes an error to the node that sent `response`.
pub(super) fn exchange_error(response: &Response, source: NodeRequestError) -> ClientError {
    ClientError::Exchange { address: node_url(response.url()), source }
}
