//! Downloads a backup of the replicated state piece by piece, so that it is never in memory as a whole.

use std::time::Duration;

use bytes::Bytes;
use image_cloud_base::protocol::backup::{Check, Description, route};
use reqwest::{Method, Response};
use tokio::time::timeout;

use super::cluster::Cluster;
use super::error::{AttemptError, ClientError};

/// A node that sends nothing for this long counts as lost.
const SILENCE: Duration = Duration::from_secs(25);

/// A backup that is being downloaded.
pub struct Download {
    response: Response,
    check: Check,
}

impl Cluster {
    /// Starts the download of a backup, which has everything that the cluster has committed by now.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn backup(&self) -> Result<Download, ClientError> {
        let build = |base: &str| self.unsigned(Method::GET, &format!("{base}{}", route::BACKUP));
        let response = self.at_leader(build, async |response| Ok(response)).await?;
        Ok(Download { response, check: Check::default() })
    }
}

impl Download {
    /// Returns the next piece, or none after the last one.
    ///
    /// # Errors
    /// The node is lost.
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

    /// Checks that all pieces together are a complete backup, and returns the backup's description.
    ///
    /// # Errors
    /// The backup is incomplete or damaged.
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
