//! Assembles a backup with images. The archive is a sequence of records: the replicated state in chunks, one record per
//! blob (stored image file), and an end marker.
//!
//! Each blob is a separate download that can resume at another node, so no connection has to last for the whole backup.

use std::collections::BTreeSet;

use image_cloud_protocol::backup::BackupMetadata;
use image_cloud_protocol::backup_archive::{ArchiveRecord, MAGIC, route};
use image_cloud_protocol::blobs::BlobRef;
use image_cloud_protocol::problem_details::ProblemCode;
use reqwest::{Method, Response};

use super::backup::{BackupDownload, exchange_error};
use super::blobs::choose_recovery;
use super::client_core::{NodeUrl, RetryRules};
use super::cluster_client::Cluster;
use super::error::{ClientError, NodeRequestError};
use super::http;

/// A blob's download fails after this many consecutive connections that delivered no data.
const MAX_STALLED_ATTEMPTS: u32 = 5;

/// A backup with images that is about to be downloaded.
pub struct BackupArchiveDownload {
    cluster: Cluster,
    state: BackupDownload,
    blobs: Vec<BlobRef>,
}

/// The contents of a finished backup with images.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct BackupArchiveSummary {
    pub metadata: BackupMetadata,
    /// The number of blobs in the backup.
    pub included: u64,
    /// The number of blobs that were withdrawn and deleted during the backup.
    pub withdrawn: u64,
    /// The number of blobs that are still referenced, but that no node could supply.
    pub missing: u64,
    /// Those blobs.
    pub missing_blobs: BTreeSet<BlobRef>,
}

impl Cluster {
    /// Starts a backup of everything committed so far, including the blobs that it references.
    ///
    /// # Errors
    /// Fails if the cluster is unavailable, or the node runs a release that cannot back up images.
    pub async fn backup_with_images(&self) -> Result<BackupArchiveDownload, ClientError> {
        let (mut blobs, state) = self.backup_with_blob_list().await?;
        // A share link's image list is a small blob that is deleted when the link is edited. Downloading the smallest
        // blobs first leaves the least time for that to happen.
        blobs.sort_by_key(|blob| blob.bytes);
        Ok(BackupArchiveDownload { cluster: self.clone(), state, blobs })
    }

    async fn request_backup_blob(&self, blob: BlobRef, offset: u64) -> Result<Response, ClientError> {
        let path = format!("{}?hash={}&bytes={}&from={offset}", route::BLOB, blob.hash, blob.bytes);
        let get = |url: NodeUrl| http::send(self.unsigned_request(Method::GET, &format!("{url}{path}")));
        let rules = RetryRules::new(&self.shared.settings, choose_recovery);
        let result = self.shared.driver.request(rules, self.shared.random_url(), get).await;
        result.map(|(_, response)| response).map_err(|failure| self.call_error(failure))
    }

    /// Writes the record of a blob. Returns `false`, and writes nothing, if no node has the blob.
    async fn write_blob_record<E: From<ClientError>>(
        &self,
        blob: BlobRef,
        write: &mut impl FnMut(&[u8]) -> Result<(), E>,
    ) -> Result<bool, E> {
        let start_offset = 0;
        let mut response = match self.request_backup_blob(blob, start_offset).await {
            Ok(response) => response,
            Err(error) if error.problem_code() == Some(ProblemCode::NotFound) => return Ok(false),
            Err(error) => return Err(error.into()),
        };
        write(&ArchiveRecord::Blob(blob).encode())?;

        let mut hasher = blake3::Hasher::new();
        let mut stalled_attempts = 0;
        let mut received_bytes = 0;
        // Read to the end of the response. If the node sends too many bytes, stop early: the hash check then fails.
        while received_bytes <= blob.bytes {
            match self.read_blob_chunk(&mut response).await {
                Ok(Some(chunk)) => {
                    stalled_attempts = 0;
                    received_bytes += chunk.len() as u64;
                    hasher.update(&chunk);
                    write(&chunk)?;
                }
                Ok(None) => break,
                Err(error) => {
                    if stalled_attempts == MAX_STALLED_ATTEMPTS {
                        return Err(exchange_error(&response, error).into());
                    }
                    stalled_attempts += 1;
                    response = self.request_backup_blob(blob, received_bytes).await?;
                }
            }
        }

        if hasher.finalize() != blob.hash.0 {
            let detail = format!("image file {} does not match its hash; hint: run the backup again", blob.hash);
            return Err(exchange_error(&response, NodeRequestError::BadAnswer(detail)).into());
        }
        Ok(true)
    }
}

impl BackupArchiveDownload {
    /// Returns the total size of the blobs, in bytes.
    pub fn blob_bytes(&self) -> u64 {
        self.blobs.iter().map(|blob| blob.bytes).fold(0, u64::saturating_add)
    }

    /// Streams the backup to `write`, verifying the state and each blob.
    ///
    /// # Errors
    /// Fails if `write` or a download fails. Missing blobs are counted in the summary instead.
    pub async fn write<E: From<ClientError>>(
        self,
        mut write: impl FnMut(&[u8]) -> Result<(), E>,
    ) -> Result<BackupArchiveSummary, E> {
        let BackupArchiveDownload { cluster, mut state, blobs } = self;
        write(&MAGIC)?;
        while let Some(chunk) = state.next().await? {
            // Skip empty chunks, because an empty record would end the state.
            if !chunk.is_empty() {
                write(&ArchiveRecord::State { bytes: chunk.len() as u64 }.encode())?;
                write(&chunk)?;
            }
        }
        let metadata = state.finish()?;
        // An empty record marks the end of the state.
        write(&ArchiveRecord::State { bytes: 0 }.encode())?;

        let mut not_found = BTreeSet::new();
        for blob in &blobs {
            let was_found = cluster.write_blob_record(*blob, &mut write).await?;
            if !was_found {
                not_found.insert(*blob);
            }
        }
        let included = (blobs.len() - not_found.len()) as u64;
        write(&ArchiveRecord::End { blobs: included }.encode())?;

        // A blob that was not found counts as missing if the cluster still references it. Otherwise it was withdrawn
        // during the backup.
        let mut missing_blobs = BTreeSet::new();
        if !not_found.is_empty() {
            let (still_referenced, _) = cluster.backup_with_blob_list().await?;
            missing_blobs = still_referenced.into_iter().filter(|blob| not_found.contains(blob)).collect();
        }
        let missing = missing_blobs.len() as u64;
        let withdrawn = (not_found.len() as u64).saturating_sub(missing);
        Ok(BackupArchiveSummary { metadata, included, withdrawn, missing, missing_blobs })
    }
}

#[cfg(test)]
mod tests;
