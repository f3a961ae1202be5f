//! Copies an assistant's record to the lead, one requested chunk at a time. The record's own checksums cover the copy.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, bail};
use base64::prelude::{BASE64_STANDARD, Engine};
use image_cloud_base::time::now;

use super::board::{Board, tick};
use super::post::{Chunk, MachineId, RecordPosition, Role};
use crate::record::request_csv;
use crate::record::run_record::{EVENTS_FILE, MANIFEST_FILE};

/// The manifest is last, so that an incomplete copy is not a run.
const FILES: [&str; 3] = [request_csv::FILE_NAME, EVENTS_FILE, MANIFEST_FILE];
const CHUNK_BYTES: u64 = 512 << 10;
const RESEND_INTERVAL: Duration = Duration::from_secs(5);
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Serves the record in `directory` until `lead` has all of it.
pub async fn deliver(board: &Board, lead: MachineId, directory: &Path) -> Result<()> {
    let mut sent = None;
    loop {
        let Some(Role::Lead(state)) = board.find(lead).map(|heard| heard.post.role) else {
            bail!("the first machine stopped responding");
        };
        if state.collected.contains(&board.id) {
            return Ok(());
        }
        if let Some(outcome) = state.outcome {
            bail!(outcome.err().unwrap_or_else(|| "the first machine gave up waiting for them".to_owned()));
        }
        let wanted = state.wanted.get(&board.id).copied();
        board.state.lock().is_transferring = wanted.is_some();
        let is_due = |at: &_| sent.is_none_or(|(last, time)| last != *at || now().since(time) > RESEND_INTERVAL);
        if let Some(at) = wanted.filter(is_due) {
            let chunk = Chunk { from: board.id, at, base64: BASE64_STANDARD.encode(read_chunk(directory, at)?) };
            sent = board.send(lead, &chunk).await.ok().map(|()| (at, now()));
        }
        tick().await;
    }
}

fn read_chunk(directory: &Path, at: RecordPosition) -> io::Result<Vec<u8>> {
    let mut file = File::open(directory.join(FILES.get(at.file).ok_or(io::ErrorKind::InvalidInput)?))?;
    file.seek(SeekFrom::Start(at.offset))?;
    let mut bytes = Vec::new();
    file.take(CHUNK_BYTES).read_to_end(&mut bytes).map(|_| bytes)
}

/// Fetches the record of `assistant` into `directory`.
pub async fn collect(board: &Board, assistant: MachineId, directory: &Path) -> Result<()> {
    fs::create_dir_all(directory)?;
    for (file, name) in FILES.iter().enumerate() {
        let (mut at, mut out) = (RecordPosition { file, offset: 0 }, File::create(directory.join(name))?);
        loop {
            let bytes = BASE64_STANDARD.decode(fetch_chunk(board, assistant, at).await?.base64)?;
            if bytes.is_empty() {
                break;
            }
            out.write_all(&bytes)?;
            at.offset += bytes.len() as u64;
        }
    }
    Ok(())
}

async fn fetch_chunk(board: &Board, assistant: MachineId, at: RecordPosition) -> Result<Chunk> {
    if let Role::Lead(lead) = &mut board.state.lock().role {
        lead.wanted.insert(assistant, at);
    }
    let deadline = now() + STALL_TIMEOUT;
    while now() < deadline && board.find(assistant).is_some() {
        if let Some(chunk) = board.state.lock().chunks.remove(&assistant).filter(|chunk| chunk.at == at) {
            return Ok(chunk);
        }
        tick().await;
    }
    bail!("the transfer of its records stalled")
}
