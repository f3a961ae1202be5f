//! Reads a backup file in one pass, so that it can come from a pipe: first the state, then the blobs, if it has any.
//!
//! A blob is a stored image file. A plain backup holds only the replicated state. A backup with images is an archive,
//! which starts with [`MAGIC`] and continues with [`ArchiveRecord`]s.

use std::collections::BTreeSet;
use std::fmt;
use std::fs::File;
use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::path::{Path, PathBuf};

use image_cloud_protocol::backup;
use image_cloud_protocol::backup::{BackupError, BackupMetadata, MAX_BACKUP_BYTES};
use image_cloud_protocol::backup_archive::{ArchiveRecord, MAGIC};
use image_cloud_protocol::blobs::BlobRef;

use super::restore_error::DisasterRecoveryError;
use crate::raft::ExportedState;

const BUFFER_BYTES: usize = 256 << 10;

/// A backup whose state has been read and verified.
pub(super) struct BackupFile {
    pub metadata: BackupMetadata,
    pub state: ExportedState,
    pub blobs: BackupBlobReader,
}

/// The part of a backup that follows the state.
pub(super) struct BackupBlobReader {
    pub path: PathBuf,
    /// The blobs that the state references.
    pub referenced: BTreeSet<BlobRef>,
    /// `None` for a backup without images, and after the last blob.
    input: Option<Input>,
    blobs_read: u64,
}

type Input = BufReader<Source>;

/// A file or stdin. The public `DisasterRecoveryPlan` contains it, and would lose any auto trait not listed here.
type Source = Box<dyn Read + Send + Sync + UnwindSafe + RefUnwindSafe>;

/// Why a blob could not be copied.
pub(super) enum BlobCopyError {
    Read(io::Error),
    Write(io::Error),
    /// The content does not match its hash. The following blobs can still be read.
    Corrupt,
}

impl BackupFile {
    /// Opens a backup file, or stdin if the path is `-`.
    pub fn open(path: &Path) -> Result<BackupFile, DisasterRecoveryError> {
        let invalid = |why| DisasterRecoveryError::NoBackup { path: path.to_owned(), why };
        let StateSection { bytes, rest_of_archive } = match open_input(path).and_then(read_state) {
            Ok(section) => section,
            Err(error) if is_damage(&error) => return Err(invalid(BackupError::Damaged)),
            Err(source) => return Err(DisasterRecoveryError::Unreadable { path: path.to_owned(), source }),
        };
        let is_archive = rest_of_archive.is_some();
        let (metadata, encoded_state) = match backup::read(&bytes) {
            Ok(parts) => parts,
            // The archive's magic bytes prove that the file is a backup, so any error means damage.
            Err(_) if is_archive => return Err(invalid(BackupError::Damaged)),
            Err(why) => return Err(invalid(why)),
        };

        let members = metadata.members.iter().map(|member| (member.member, member.addresses.clone())).collect();
        // The bytes have been verified, so a state that cannot be decoded was written by another release.
        let state = ExportedState::read(metadata.position, members, encoded_state)
            .map_err(|_| invalid(BackupError::OtherRelease))?;
        let referenced = state.ledger().referenced_blobs();
        let blobs = BackupBlobReader { path: path.to_owned(), referenced, input: rest_of_archive, blobs_read: 0 };
        Ok(BackupFile { metadata, state, blobs })
    }
}

/// Whether a read failed because of the file's content.
pub(super) fn is_damage(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::UnexpectedEof | ErrorKind::InvalidData)
}

fn open_input(path: &Path) -> io::Result<Input> {
    let input: Source = if path == Path::new("-") { Box::new(io::stdin()) } else { Box::new(File::open(path)?) };
    Ok(BufReader::with_capacity(BUFFER_BYTES, input))
}

/// The first section of a backup file, before decoding.
struct StateSection {
    bytes: Vec<u8>,
    /// The unread input, which holds the blobs. `None` for a plain backup.
    rest_of_archive: Option<Input>,
}

fn read_state(mut input: Input) -> io::Result<StateSection> {
    let mut prefix = Vec::new();
    input.by_ref().take(MAGIC.len() as u64).read_to_end(&mut prefix)?;
    if prefix != MAGIC {
        // This is a plain backup, so the bytes just read already belong to the state.
        let mut state = prefix;
        input.take(MAX_BACKUP_BYTES as u64).read_to_end(&mut state)?;
        return Ok(StateSection { bytes: state, rest_of_archive: None });
    }

    // An archive holds the state in chunks, the last of which is empty.
    let mut state = Vec::new();
    loop {
        let remaining_limit = (MAX_BACKUP_BYTES - state.len()) as u64;
        match ArchiveRecord::read(&mut input)? {
            ArchiveRecord::State { bytes: 0 } => {
                return Ok(StateSection { bytes: state, rest_of_archive: Some(input) });
            }
            ArchiveRecord::State { bytes: chunk_length } if chunk_length <= remaining_limit => {
                input.by_ref().take(chunk_length).read_to_end(&mut state)?;
            }
            _ => return Err(ErrorKind::InvalidData.into()),
        }
    }
}

impl BackupBlobReader {
    /// Whether the backup was created with images, and they have not been read yet.
    pub fn has_blobs(&self) -> bool {
        self.input.is_some()
    }

    /// Returns the next blob, whose content the caller must then read with [`copy_content`](Self::copy_content).
    pub fn next_blob(&mut self) -> io::Result<Option<BlobRef>> {
        // The input is put back only if a blob follows. After the end or an error, further calls return `None`.
        let Some(mut input) = self.input.take() else { return Ok(None) };
        match ArchiveRecord::read(&mut input)? {
            ArchiveRecord::Blob(blob) => {
                self.input = Some(input);
                self.blobs_read += 1;
                Ok(Some(blob))
            }
            ArchiveRecord::End { blobs: blob_count } if blob_count == self.blobs_read => {
                let is_end_of_input = input.fill_buf()?.is_empty();
                if is_end_of_input { Ok(None) } else { Err(ErrorKind::InvalidData.into()) }
            }
            _ => Err(ErrorKind::InvalidData.into()),
        }
    }

    /// Copies the content of the current blob and verifies its hash.
    pub fn copy_content(&mut self, blob: BlobRef, output: &mut impl Write) -> Result<(), BlobCopyError> {
        let truncated = || BlobCopyError::Read(ErrorKind::UnexpectedEof.into());
        let input = self.input.as_mut().ok_or_else(truncated)?;
        let mut content = input.take(blob.bytes);
        let mut hasher = blake3::Hasher::new();
        while content.limit() > 0 {
            let chunk = content.fill_buf().map_err(BlobCopyError::Read)?;
            let length = chunk.len();
            if length == 0 {
                return Err(truncated());
            }
            hasher.update(chunk);
            output.write_all(chunk).map_err(BlobCopyError::Write)?;
            content.consume(length);
        }
        if hasher.finalize() == blob.hash.0 { Ok(()) } else { Err(BlobCopyError::Corrupt) }
    }
}

impl fmt::Debug for BackupBlobReader {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("BackupBlobReader").field("path", &self.path).finish_non_exhaustive()
    }
}
