//! Streams a backup of the replicated state without holding it in memory.

use std::time::Duration;

use bytes::Bytes;
use image_cloud_base::protocol::backup::{BackupMetadata, BackupVerifier, route};
use reqwest::{Method, Response};
use tokio::time::timeout;

use super::cluster_client::Cluster;
use super::error::{ClientError, NodeRequestError};
use super::retry::Hedging;

/// The download fails if the node sends no data for this long.
const READ_TIMEOUT: Duration = Duration::from_secs(25);

/// A backup download in progress.
pub struct BackupDownload {
    response: Response,
    verifier: BackupVerifier,
}

impl Cluster {
    /// Starts downloading a backup that includes everything committed so far.
    pub async fn backup(&self) -> Result<BackupDownload, ClientError> {
        let build = |base: &str| self.unsigned_request(Method::GET, &format!("{base}{}", route::BACKUP));
        let response = self.call_leader_with(Hedging::OnSilence, build, async |response| Ok(response)).await;
        let response = response.map_err(|failure| failure.error)?;
        Ok(BackupDownload { response, verifier: BackupVerifier::default() })
    }
}

impl BackupDownload {
    /// Returns the next chunk, or `None` at the end of the backup.
    ///
    /// # Errors
    /// Fails if the connection is lost or times out.
    pub async fn next(&mut self) -> Result<Option<Bytes>, ClientError> {
        let chunk = match timeout(READ_TIMEOUT, self.response.chunk()).await {
            Ok(chunk) => chunk.map_err(|error| self.client_error(NodeRequestError::from_transport(&error)))?,
            Err(_) => return Err(self.client_error(NodeRequestError::Timeout(READ_TIMEOUT))),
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
        let BackupDownload { response, verifier } = self;
        let result = verifier.finish();
        result
            .map(|(description, _)| description)
            .map_err(|error| exchange_error(&response, NodeRequestError::BadAnswer(error.to_string())))
    }

    fn client_error(&self, source: NodeRequestError) -> ClientError {
        exchange_error(&self.response, source)
    }
}

fn exchange_error(response: &Response, source: NodeRequestError) -> ClientError {
    ClientError::Exchange { address: response.url().origin().ascii_serialization(), source }
}
