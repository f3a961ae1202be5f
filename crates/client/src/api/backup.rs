//! Streams a backup of the replicated state without holding it in memory.

use std::time::Duration;

use bytes::Bytes;
use image_cloud_base::protocol::backup::{Check, Description, route};
use reqwest::{Method, Response};
use tokio::time::timeout;

use super::cluster::Cluster;
use super::error::{AttemptError, ClientError};

/// The download fails if the node sends no data for this long.
const SILENCE: Duration = Duration::from_secs(25);

/// A backup download in progress.
pub struct Download {
    response: Response,
    check: Check,
}

impl Cluster {
    /// Starts downloading a backup that includes everything committed so far.
    pub async fn backup(&self) -> Result<Download, ClientError> {
        let build = |base: &str| self.unsigned(Method::GET, &format!("{base}{}", route::BACKUP));
        let response = self.at_leader(build, async |response| Ok(response)).await?;
        Ok(Download { response, check: Check::default() })
    }
}

impl Download {
    /// Returns the next chunk, or `None` at the end of the backup.
    ///
    /// # Errors
    /// Fails if the connection is lost or times out.
    pub async fn next(&mut self) -> Result<Option<Bytes>, ClientError> {
        let piece = match timeout(SILENCE, self.response.chunk()).await {
            Ok(piece) => piece.map_err(|error| self.failed(AttemptError::from_transport(&error)))?,
            Err(_) => return Err(self.failed(AttemptError::Timeout(SILENCE))),
        };
        if let Some(piece) = &piece {
            self.check.take(piece);
        }
        Ok(piece)
    }

    /// Verifies the downloaded backup and returns its metadata.
    ///
    /// # Errors
    /// Fails if the backup is incomplete or corrupt.
    pub fn finish(self) -> Result<Description, ClientError> {
        let Download { response, check } = self;
        let checked = check.finish();
        checked
            .map(|(description, _)| description)
            .map_err(|error| failed(&response, AttemptError::BadAnswer(error.to_string())))
    }

    fn failed(&self, source: AttemptError) -> ClientError {
        failed(&self.response, source)
    }
}

fn failed(response: &Response, source: AttemptError) -> ClientError {
    ClientError::Exchange { address: response.url().origin().ascii_serialization(), source }
}
