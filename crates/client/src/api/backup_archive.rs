//! Assembles a backup with images from a backup of the state and one download per blob (stored image file). Each
//! download can resume at another node, so no connection has to last for the whole backup.

use std::collections::BTreeSet;

use image_cloud_base::protocol::backup::BackupMetadata;
use image_cloud_base::protocol::backup_archive::{ArchiveRecord, MAGIC, route};
use image_cloud_base::protocol::blobs::BlobRef;
use image_cloud_base::protocol::problem_details::ProblemCode;
use reqwest::{Method, Response};

use super::backup::{BackupDownload, exchange_error};
use super::blobs::recovery;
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
        let rules = RetryRules::new(&self.shared.settings, recovery);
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
            Err(error) if error.problem_code() == Some(ProblemCode::NotFound) => return Ok(false),
            result => result?,
        };
        write(&ArchiveRecord::Blob(blob).encode())?;

        let mut hasher = blake3::Hasher::new();
        let mut stalled_attempts = 0;
        // The hasher counts the bytes received. If the node sends too many, the loop ends and the hash check fails.
        while hasher.count() <= blob.bytes {
            match self.read_blob_chunk(&mut response).await {
                Ok(Some(chunk)) => {
                    stalled_attempts = 0;
                    hasher.update(&chunk);
                    write(&chunk)?;
                }
                Ok(None) => break,
                Err(error) => {
                    if stalled_attempts == MAX_STALLED_ATTEMPTS {
                        return Err(exchange_error(&response, error).into());
                    }
                    stalled_attempts += 1;
                    let resume_offset = hasher.count();
                    response = self.request_backup_blob(blob, resume_offset).await?;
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

        let mut skipped = BTreeSet::new();
        for blob in &blobs {
            let was_found = cluster.write_blob_record(*blob, &mut write).await?;
            if !was_found {
                skipped.insert(*blob);
            }
        }
        let included = (blobs.len() - skipped.len()) as u64;
        write(&ArchiveRecord::End { blobs: included }.encode())?;

        // A skipped blob is missing if the cluster still references it. Otherwise it was withdrawn during the backup.
        let mut missing = 0;
        if !skipped.is_empty() {
            let (still_referenced, _) = cluster.backup_with_blob_list().await?;
            missing = still_referenced.iter().filter(|blob| skipped.contains(blob)).count() as u64;
        }
        let withdrawn = (skipped.len() as u64).saturating_sub(missing);
        Ok(BackupArchiveSummary { metadata, included, withdrawn, missing })
    }
}
