//! Copies the record of a run (its files) from an assisting machine to the lead, the machine that merges the records.
//!
//! The lead publishes the position that it wants next, and the assistant sends the chunk at that position. An empty
//! chunk ends a file. Chunks need no checksums, because the record's own checksums are verified when it is read.
//!
//! Both machines communicate through the [`Board`], where each posts its state and reads the other's.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, bail};
use base64::prelude::{BASE64_STANDARD, Engine};
use image_cloud_base::time::now;
use image_cloud_protocol::time::MonotonicTime;

use super::board::{Board, tick};
use super::post::{Chunk, MachineId, RecordPosition, Role};
use crate::record::request_csv;
use crate::record::run_record::{EVENTS_FILE, MANIFEST_FILE};

/// The manifest is last, so that an incomplete copy cannot be mistaken for a complete run.
const FILES: [&str; 3] = [request_csv::FILE_NAME, EVENTS_FILE, MANIFEST_FILE];
const CHUNK_BYTES: u64 = 512 * 1024;
const RESEND_INTERVAL: Duration = Duration::from_secs(5);
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// A chunk that has reached a node.
#[derive(Clone, Copy)]
struct SentChunk {
    position: RecordPosition,
    sent_at: MonotonicTime,
}

/// Serves the record in `directory` until `lead` has all of it.
pub async fn deliver(board: &Board, lead: MachineId, directory: &Path) -> Result<()> {
    let mut last_sent: Option<SentChunk> = None;
    loop {
        let Some(Role::Lead(lead_state)) = board.find(lead).map(|received| received.post.role) else {
            bail!("the first machine stopped responding");
        };
        if lead_state.collected.contains(&board.id) {
            return Ok(());
        }
        // An outcome means that the lead has ended its run without this machine's records.
        match lead_state.outcome {
            Some(Err(error)) => bail!(error),
            Some(Ok(())) => bail!("the first machine gave up waiting for them"),
            None => {}
        }

        let wanted = lead_state.wanted.get(&board.id).copied();
        // This flag makes the board refresh faster.
        board.state.lock().is_transferring = wanted.is_some();
        if let Some(position) = wanted {
            let was_just_sent =
                last_sent.is_some_and(|sent| sent.position == position && now().since(sent.sent_at) <= RESEND_INTERVAL);
            if !was_just_sent {
                let base64 = BASE64_STANDARD.encode(read_chunk(directory, position)?);
                let chunk = Chunk { from: board.id, at: position, base64 };
                last_sent = match board.send_chunk(lead, &chunk).await {
                    Ok(()) => Some(SentChunk { position, sent_at: now() }),
                    // The next iteration tries again.
                    Err(_) => None,
                };
            }
        }
        tick().await;
    }
}

fn read_chunk(directory: &Path, position: RecordPosition) -> io::Result<Vec<u8>> {
    let name = FILES.get(position.file).ok_or(io::ErrorKind::InvalidInput)?;
    let mut file = File::open(directory.join(name))?;
    file.seek(SeekFrom::Start(position.offset))?;
    let mut bytes = Vec::new();
    file.take(CHUNK_BYTES).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Fetches the record of `assistant` into `directory`.
pub async fn collect(board: &Board, assistant: MachineId, directory: &Path) -> Result<()> {
    fs::create_dir_all(directory)?;
    for (file_index, name) in FILES.iter().enumerate() {
        let mut position = RecordPosition { file: file_index, offset: 0 };
        let mut out = File::create(directory.join(name))?;
        loop {
            let chunk = fetch_chunk(board, assistant, position).await?;
            let bytes = BASE64_STANDARD.decode(chunk.base64)?;
            if bytes.is_empty() {
                break;
            }
            out.write_all(&bytes)?;
            position.offset += bytes.len() as u64;
        }
    }
    Ok(())
}

/// Asks `assistant` for the chunk at `position`, and waits until it arrives, the assistant is lost, or the time is up.
async fn fetch_chunk(board: &Board, assistant: MachineId, position: RecordPosition) -> Result<Chunk> {
    if let Role::Lead(lead) = &mut board.state.lock().role {
        lead.wanted.insert(assistant, position);
    }
    let deadline = now() + STALL_TIMEOUT;
    while now() < deadline && board.find(assistant).is_some() {
        let received = board.state.lock().chunks.remove(&assistant);
        // A chunk from another position is a late duplicate, and is discarded.
        if let Some(chunk) = received
            && chunk.at == position
        {
            return Ok(chunk);
        }
        tick().await;
    }
    bail!("the transfer of its records stalled")
}
