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

use super::board::{Board, tick};
use super::post::{Chunk, MachineId, RecordPosition, Role};
use crate::record::request_csv;
use crate::record::run_record::{EVENTS_FILE, MANIFEST_FILE};

/// The manifest is last, so that an incomplete copy cannot be mistaken for a complete run.
const FILES: [&str; 3] = [request_csv::FILE_NAME, EVENTS_FILE, MANIFEST_FILE];
const CHUNK_BYTES: u64 = 512 * 1024;
const RESEND_INTERVAL: Duration = Duration::from_secs(5);
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Serves the record in `directory` until `lead` has all of it.
pub async fn deliver(board: &Board, lead: MachineId, directory: &Path) -> Result<()> {
    // The position and time of the last chunk that reached a node.
    let mut last_sent = None;
    loop {
        let Some(Role::Lead(state)) = board.find(lead).map(|heard| heard.post.role) else {
            bail!("the first machine stopped responding");
        };
        if state.collected.contains(&board.id) {
            return Ok(());
        }
        // An outcome means that the lead has ended its run without this machine's records.
        match state.outcome {
            Some(Err(error)) => bail!(error),
            Some(Ok(())) => bail!("the first machine gave up waiting for them"),
            None => {}
        }

        let wanted = state.wanted.get(&board.id).copied();
        // This flag makes the board refresh faster.
        board.state.lock().is_transferring = wanted.is_some();
        if let Some(at) = wanted {
            let was_just_sent =
                last_sent.is_some_and(|(position, time)| position == at && now().since(time) <= RESEND_INTERVAL);
            if !was_just_sent {
                let chunk = Chunk { from: board.id, at, base64: BASE64_STANDARD.encode(read_chunk(directory, at)?) };
                let result = board.send(lead, &chunk).await;
                last_sent = if result.is_ok() { Some((at, now())) } else { None };
            }
        }
        tick().await;
    }
}

fn read_chunk(directory: &Path, at: RecordPosition) -> io::Result<Vec<u8>> {
    let name = FILES.get(at.file).ok_or(io::ErrorKind::InvalidInput)?;
    let mut file = File::open(directory.join(name))?;
    file.seek(SeekFrom::Start(at.offset))?;
    let mut bytes = Vec::new();
    file.take(CHUNK_BYTES).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Fetches the record of `assistant` into `directory`.
pub async fn collect(board: &Board, assistant: MachineId, directory: &Path) -> Result<()> {
    fs::create_dir_all(directory)?;
    for (file, name) in FILES.iter().enumerate() {
        let mut at = RecordPosition { file, offset: 0 };
        let mut out = File::create(directory.join(name))?;
        loop {
            let chunk = fetch_chunk(board, assistant, at).await?;
            let bytes = BASE64_STANDARD.decode(chunk.base64)?;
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
        let received = board.state.lock().chunks.remove(&assistant);
        // A chunk from another position is a late duplicate, and is discarded.
        if let Some(chunk) = received
            && chunk.at == at
        {
            return Ok(chunk);
        }
        tick().await;
    }
    bail!("the transfer of its records stalled")
}
