//! Online backups. A backup is streamed as it is encoded, so it is never fully buffered in memory.

use std::collections::BTreeSet;
use std::io::{self, Write};

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use image_cloud_base::task::spawn_blocking;
use image_cloud_base::time::unix_millis;
use image_cloud_image::ClusterKey;
use image_cloud_protocol::backup;
use image_cloud_protocol::backup::{BackupMember, BackupMetadata};
use image_cloud_protocol::blobs::BlobRef;
use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};
use tokio::sync::mpsc::{Sender, channel};

use super::node_handle::Node;

/// Maximum number of chunks buffered for a slow client.
const MAX_QUEUED_CHUNKS: usize = 4;

/// A backup as a stream of chunks. An error terminates the stream.
pub(crate) type BackupStream = BoxStream<'static, io::Result<Bytes>>;

/// Starts a backup of all state committed before the call, and returns it with the blobs that it references. The
/// cluster keeps accepting commands, which are not included.
pub(crate) async fn start_backup_with_references(
    node: &Node,
) -> Result<(BackupStream, BTreeSet<BlobRef>), ProblemDetails> {
    node.ledger.read_barrier().await?;
    let state_copy = node.raft.replica();
    let cluster = state_copy.cluster_id().ok_or_else(|| node.ledger.no_cluster_id())?;
    let members = state_copy
        .members
        .iter()
        .map(|(member, addresses)| BackupMember { member: *member, addresses: addresses.clone() });
    let metadata = BackupMetadata {
        cluster,
        position: state_copy.position,
        made_unix_ms: unix_millis(),
        keys: node.worker_context.keys.ring().keys().map(ClusterKey::id).collect(),
        members: members.collect(),
        amount: state_copy.ledger().record_counts(),
    };

    let ledger_copy = state_copy.ledger().clone();
    let blobs = spawn_blocking(move || ledger_copy.referenced_blobs())
        .await
        .map_err(|error| ProblemDetails::new(ProblemCode::Internal, error.to_string()))?;

    let (sender, receiver) = channel(MAX_QUEUED_CHUNKS);
    let _detached = spawn_blocking(move || {
        if let Err(error) = backup::write(&metadata, state_copy.state(), ChannelWriter(&sender)) {
            // Report the error, or the client would mistake a truncated backup for a complete one. Sending fails only
            // if the client has disconnected.
            let _ = sender.blocking_send(Err(error));
        }
    });
    let chunks = stream::unfold(receiver, |mut receiver| async {
        let chunk = receiver.recv().await?;
        Some((chunk, receiver))
    });
    Ok((chunks.boxed(), blobs))
}

/// Sends each write as a chunk, blocking while the channel is full.
struct ChannelWriter<'a>(&'a Sender<io::Result<Bytes>>);

impl Write for ChannelWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let chunk = Bytes::copy_from_slice(bytes);
        match self.0.blocking_send(Ok(chunk)) {
            Ok(()) => Ok(bytes.len()),
            Err(_) => Err(io::ErrorKind::BrokenPipe.into()),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
