//! Downloads by clients. A node that has no intact copy streams the blob from a peer, and leaves storing it to the
//! repair.
//!
//! An *offer* shares an image with one user. A *share link* has its own identity, so its ID has the type [`UserId`].

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use image_cloud_protocol::blobs::{BlobChunk, BlobRef};
use image_cloud_protocol::id::UserId;
use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};
use tokio::sync::Semaphore;

use super::backend::StoredCopy;
use super::peers::BlobSource;
use super::verify::verify_stream;
use super::{BlobService, BlobTransferPermit, store_problem};

/// Maximum number of concurrent downloads per share link. Further requests wait.
const MAX_TRANSFERS_PER_LINK: usize = 4;

/// Read size when streaming a local blob.
const READ_BYTES: usize = 256 << 10;

/// A blob that is ready to be sent.
pub(crate) struct BlobDownload {
    pub blob: BlobRef,
    /// The first byte to send. It may be beyond the end.
    pub offset: u64,
    origin: Origin,
    permit: BlobTransferPermit,
}

enum Origin {
    Local(StoredCopy),
    /// A peer, and the first chunk of its copy.
    Peer(BlobSource, Bytes),
}

impl BlobDownload {
    /// Streams the bytes from `offset`. A stream of the whole blob completes only if it is intact.
    pub fn into_stream(self) -> io::Result<BoxStream<'static, io::Result<Bytes>>> {
        let BlobDownload { blob, offset, origin, permit } = self;
        let chunks = match origin {
            Origin::Local(StoredCopy::File(mut file)) => {
                file.seek(SeekFrom::Start(offset))?;
                // Verifying the file has just loaded it into the page cache, so reads do not block this thread.
                let chunks = std::iter::from_fn(move || read_next_chunk(&mut file).transpose());
                stream::iter(chunks).boxed()
            }
            Origin::Peer(source, first_chunk) => verify_stream(source.stream(blob, Some(first_chunk)), blob, offset),
            Origin::Local(StoredCopy::Stream(chunks)) => chunks,
        };
        let chunks_with_permit = chunks.inspect(move |_| {
            // Mentioning the permit moves it into this closure, so it is released only when the stream is dropped.
            let _held = &permit;
        });
        Ok(chunks_with_permit.boxed())
    }
}

impl BlobService {
    /// Opens the blob of an offer that `user` sent or received. `offer` can also be the number of a share link, whose
    /// blob is the list of its images.
    pub(crate) async fn open_offer(
        &self,
        user: UserId,
        offer: u64,
        offset: u64,
    ) -> Result<BlobDownload, ProblemDetails> {
        // An offer's blob never changes, so the local ledger is enough for a known offer. Any other number may be a new
        // offer or a share link, whose list can lose images. Both require catching up with the leader first.
        let (_, is_known_offer) = self.ledger.raft().read(|ledger| ledger.inbox().offer_blobs().offer(offer).is_some());
        if !is_known_offer {
            self.ledger.read_barrier().await?;
        }
        let (_, blob) = self.ledger.raft().read(|ledger| ledger.find_blob(user, offer));
        let not_found = || ProblemDetails::new(ProblemCode::NotFound, format!("no image is stored for offer {offer}"));
        self.open_referenced(blob.ok_or_else(not_found)?, offset).await
    }

    /// Opens a blob that the ledger references. The caller has checked the permission to read it.
    pub(crate) async fn open_referenced(&self, blob: BlobRef, offset: u64) -> Result<BlobDownload, ProblemDetails> {
        let permit = BlobTransferPermit { _global: Self::acquire(&self.transfer_permits).await?, _per_link: None };
        self.open_download(permit, blob, offset).await
    }

    /// Opens a blob of a share link.
    pub(crate) async fn open_linked(
        &self,
        link_id: UserId,
        blob: BlobRef,
        offset: u64,
    ) -> Result<BlobDownload, ProblemDetails> {
        // Acquire the per-link permit first, so that waiting requests hold no permits that other links need.
        let link_permit = Self::acquire(&self.link_semaphore(link_id)).await?;
        let permit = BlobTransferPermit {
            _global: Self::acquire(&self.link_download_permits).await?,
            _per_link: Some(link_permit),
        };
        self.open_download(permit, blob, offset).await
    }

    /// Returns the semaphore that a link's downloads share. It exists only while a download holds or awaits a permit.
    fn link_semaphore(&self, link_id: UserId) -> Arc<Semaphore> {
        let mut semaphores = self.per_link_permits.lock();
        if let Some(semaphore) = semaphores.get(&link_id).and_then(Weak::upgrade) {
            return semaphore;
        }
        semaphores.retain(|_, semaphore| semaphore.strong_count() > 0);
        let semaphore = Arc::new(Semaphore::new(MAX_TRANSFERS_PER_LINK));
        semaphores.insert(link_id, Arc::downgrade(&semaphore));
        semaphore
    }

    /// Opens the local copy, or else finds a peer that has one. If no peer does, fails with the local error.
    async fn open_download(
        &self,
        permit: BlobTransferPermit,
        blob: BlobRef,
        offset: u64,
    ) -> Result<BlobDownload, ProblemDetails> {
        let local_error = match self.backend.open(blob, offset).await {
            Ok(Some(copy)) => return Ok(BlobDownload { blob, offset, origin: Origin::Local(copy), permit }),
            Ok(None) => unavailable(),
            Err(error) => store_problem(error),
        };
        for source in self.sources(blob) {
            let start_of_blob = 0;
            let mut chunks = source.request_chunks(vec![(blob, start_of_blob)]).await;
            if let Some(BlobChunk::Data(first_chunk)) = chunks.pop() {
                return Ok(BlobDownload { blob, offset, origin: Origin::Peer(source, first_chunk), permit });
            }
        }
        Err(local_error)
    }
}

/// Reads the next chunk, or returns `None` at the end of the file.
fn read_next_chunk(file: &mut File) -> io::Result<Option<Bytes>> {
    let mut chunk = vec![0; READ_BYTES];
    let length = file.read(&mut chunk)?;
    if length == 0 {
        return Ok(None);
    }
    chunk.truncate(length);
    Ok(Some(Bytes::from(chunk)))
}

fn unavailable() -> ProblemDetails {
    ProblemDetails::new(ProblemCode::NotFound, "no reachable node has an intact copy of this image")
}
