//! Exchanges the owner's log with the cluster, by the rules of `history.rs`. A command *pulls* when it starts, and
//! *pushes* when it ends. One that takes access away also pushes before it closes anything.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use image_cloud_base::identity::{HpkeBinding, open, seal};
use image_cloud_client::keystore::{CatalogEntry, damaged};
use image_cloud_protocol::blobs::BlobRef;
use image_cloud_protocol::owner::{OwnerState, RecordPartBody, RecordWriteRequest};
use image_cloud_protocol::problem_details::ProblemCode;

use super::Photos;
use super::history::{Exchange, Line, Merge, Part, Upload, parse_lines};
use super::warning::RecordWarning;
use crate::SharingError;

/// A write fails only if another command has just succeeded with its own. The value is an estimate.
const MAX_PUSH_ATTEMPTS: usize = 32;

/// Bounds the size of a line, at about 400 KiB.
const MAX_COPIES_PER_LINE: usize = 500;

impl Photos<'_> {
    /// Stores the command's lines in the cluster, and takes back what another computer has blocked meanwhile. If that
    /// fails, a command that took nothing away only warns, because the next one tries again.
    pub async fn finish(&self) -> Result<(), SharingError> {
        if self.is_taking_away() {
            return self.store_and_enforce().await;
        }
        self.finish_giving().await;
        Ok(())
    }

    /// Like [`finish`](Self::finish), for a command that never takes away.
    pub async fn finish_giving(&self) {
        if let Err(error) = self.store_and_enforce().await {
            self.warn(RecordWarning::NotExchanged { reason: error.to_string() });
        }
    }

    async fn store_and_enforce(&self) -> Result<(), SharingError> {
        let stored = self.push().await;
        self.enforce().await?;
        stored?;
        // Closing adds lines.
        self.push().await?;
        self.take_exchange_error()
    }

    /// Reads the lines that this computer lacks, and returns the fence. If a part cannot be read, giving is refused.
    pub(super) async fn pull(&self) -> Result<u64, SharingError> {
        let after = self.with_log(|log| log.history.last_part());
        let state = self.session.cluster.owner_state(self.session.signer(), after).await?;
        let fence = state.fence;
        if self.session.about.stores_images {
            let after = after.filter(|_| state.skipped > 0);
            let result = self.read_parts(Exchange { after, ..Exchange::default() }, state).await;
            self.note_exchange_error(result.err());
        }
        Ok(fence)
    }

    async fn read_parts(&self, mut exchange: Exchange, state: OwnerState) -> Result<(), SharingError> {
        for body in state.parts {
            let known = self.with_log(|log| log.history.part(body.file.hash).cloned());
            let unread = Part { file: body.file, is_inline: body.inline.is_some(), key: None, lines: Vec::new() };
            let is_lost = state.lost.contains(&body.file.hash);
            exchange.has_gap |= is_lost && known.is_none();
            let part = match known {
                known if is_lost => Part { key: None, ..known.unwrap_or(unread) },
                Some(known) => known,
                None => self.read_part(unread, body.inline, &mut exchange.arrived).await?,
            };
            exchange.parts.push(part);
        }
        let has_gap = exchange.has_gap;
        self.merge(exchange)?;
        if has_gap { Err(gap_error()) } else { Ok(()) }
    }

    /// Fails once per gap. No computer may have the lost part any more, so the owner must be able to go on without it.
    pub(super) fn report_gap(&self) -> Result<(), SharingError> {
        if !self.with_log(|log| log.history.has_unreported_gap) {
            return Ok(());
        }
        self.with_log(|log| log.append_gap_reported())?;
        Err(gap_error())
    }

    /// Decrypts a part, and adds its lines to `arrived`. A part that no key of this computer opens stays unread, as
    /// after `keys reset`.
    async fn read_part(
        &self,
        part: Part,
        inline: Option<String>,
        arrived: &mut Vec<Line>,
    ) -> Result<Part, SharingError> {
        let session = self.session;
        let sealed = match inline {
            Some(base64) => BASE64_STANDARD.decode(base64).unwrap_or_default(),
            None => session.cluster.read_record_part(session.signer(), part.file.hash).await?,
        };
        let unreadable = || damaged(&self.with_log(|log| log.path().to_owned()), "log of photos in the cluster");
        if BlobRef::of(&sealed) != part.file {
            return Err(unreadable().into());
        }
        let binding = self.binding();
        let opened = session.identity.secrets().find_map(|keys| Some((keys, open(&sealed, keys, &binding)?)));
        let Some((keys, json)) = opened else { return Ok(part) };
        let lines = parse_lines(&json).map_err(|_| unreadable())?;
        let ids = lines.iter().map(|line| line.id).collect();
        arrived.extend(lines);
        Ok(Part { key: Some(keys.public().id()), lines: ids, ..part })
    }

    /// Takes in what the cluster has. An empty exchange says that it has no record.
    pub(super) fn merge(&self, exchange: Exchange) -> Result<(), SharingError> {
        let has_unlogged_copies = !exchange.arrived.is_empty() && !self.copies_that_the_log_lacks().is_empty();
        let merge = self.with_log(|log| log.history.merge(exchange, has_unlogged_copies));
        let Some(Merge { exchange, repeated }) = merge else { return Ok(()) };
        // The copies are saved first, because a line arrives only once.
        for copy in exchange.arrived.iter().flat_map(|line| &line.copies) {
            self.save_arrived_copy(copy)?;
        }
        let result = self.with_log(|log| log.append_exchange(exchange, repeated));
        self.note_damage(result.err());
        Ok(())
    }

    fn save_arrived_copy(&self, copy: &CatalogEntry) -> Result<(), SharingError> {
        match self.session.identity.current_or_retired_entry(copy.image) {
            None => self.record_copy(copy.clone()),
            Some(local) if local.original.is_none() && copy.original.is_some() => {
                self.record_copy(CatalogEntry { file: local.file, ..copy.clone() })
            }
            Some(_) => Ok(()),
        }
    }

    /// Stores the lines and the copies that the cluster lacks. Sends nothing if there are none.
    pub(super) async fn push(&self) -> Result<(), SharingError> {
        if !self.is_fenced() || !self.session.about.stores_images {
            return Ok(());
        }
        self.log_new_copies();
        let key = self.session.signer().keys().id();
        let mut attempts = 0;
        loop {
            let Some(upload) = self.with_log(|log| log.history.next_upload(key)) else { return Ok(()) };
            attempts += 1;
            match self.upload(upload).await {
                Err(SharingError::Call(error))
                    if error.problem_code() == Some(ProblemCode::Outdated) && attempts < MAX_PUSH_ATTEMPTS =>
                {
                    self.pull().await?;
                    self.take_exchange_error()?;
                }
                result => return result,
            }
        }
    }

    fn log_new_copies(&self) {
        // Another command may have logged them. A failure shows when this one appends.
        let _ = self.with_log(|log| log.refresh());
        let mut copies = self.copies_that_the_log_lacks();
        for copy in &mut copies {
            // JSON holds only UTF-8, and the exact bytes would mean nothing on another system.
            copy.file = copy.file.take().map(|path| path.to_string_lossy().into_owned().into());
        }
        for copies in copies.chunks(MAX_COPIES_PER_LINE) {
            let result = self.with_log(|log| log.append_copies(copies.to_vec()));
            self.note_damage(result.err());
        }
    }

    async fn upload(&self, upload: Upload) -> Result<(), SharingError> {
        let (cluster, signer) = (&self.session.cluster, self.session.signer());
        let keys = signer.keys();
        let mut request = RecordWriteRequest { last: upload.last, keep: upload.keep as u64, parts: Vec::new() };
        let mut exchange = Exchange { after: upload.after, ..Exchange::default() };
        for chunk in upload.chunks {
            // Sealing fails only for an invalid public key, for which there is no other error.
            let sealed = seal(&chunk.json, &keys.agreement, &self.binding()).ok_or(SharingError::NoClusterKey)?;
            let file = BlobRef::of(&sealed);
            let inline = upload.is_inline.then(|| BASE64_STANDARD.encode(&sealed));
            if !upload.is_inline {
                cluster.upload_blob(signer, sealed.into()).await?;
            }
            request.parts.push(RecordPartBody { file, inline });
            exchange.parts.push(Part { file, is_inline: upload.is_inline, key: Some(keys.id()), lines: chunk.lines });
        }
        cluster.write_record(signer, &request).await?;
        let result = self.with_log(|log| log.append_exchange(exchange, Vec::new()));
        self.note_damage(result.err());
        Ok(())
    }

    fn binding(&self) -> HpkeBinding {
        HpkeBinding::OwnerRecord { cluster: self.session.about.cluster_id, user: self.session.identity.user() }
    }
}

fn gap_error() -> SharingError {
    let why = "the cluster has lost a part of your record, which may hold revocations; hint: run `client images` on the \
               computer that you shared from, or share again to go on without that part";
    SharingError::Denied { why: why.to_owned(), cover: Ok(None) }
}
