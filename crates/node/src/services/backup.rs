//! A backup of the running cluster. It is sent while it is being written, so it is never in memory as a whole.

use std::io::{self, Write};

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use image_cloud_base::protocol::backup::{self, Description, FormerMember};
use image_cloud_base::protocol::problem::Problem;
use image_cloud_base::time::unix_millis;
use image_cloud_image::ClusterKey;
use tokio::sync::mpsc::{Sender, channel};

use super::node::Node;

/// How many pieces may wait for a slow reader.
const QUEUED_PIECES: usize = 4;

/// A backup in pieces. An error ends it early.
pub type Backup = BoxStream<'static, io::Result<Bytes>>;

/// Begins a backup of everything that was committed before the call. The cluster keeps taking commands, which the backup does not contain.
///
/// # Errors
/// No majority confirms what the latest state is.
pub async fn make(node: &Node) -> Result<Backup, Problem> {
    let ledger = &node.ledger;
    ledger.read_barrier().await?;
    let replica = ledger.raft.replica();
    let cluster = replica.cluster_id().ok_or_else(|| ledger.no_cluster_id())?;
    let members = replica.members.iter().map(|(member, place)| FormerMember { member: *member, place: place.clone() });
    let description = Description {
        cluster,
        position: replica.position,
        made_unix_ms: unix_millis(),
        keys: node.rights.tools.keys.ring().keys().map(ClusterKey::id).collect(),
        members: members.collect(),
        amount: replica.ledger().amount(),
    };
    let (sender, receiver) = channel(QUEUED_PIECES);
    tokio::task::spawn_blocking(move || {
        if let Err(error) = backup::write(&description, replica.state(), Pieces(&sender)) {
            // Without this error the reader would take the part for a whole backup. If the reader has gone, nobody needs the error.
            let _ = sender.blocking_send(Err(error));
        }
    });
    Ok(stream::unfold(receiver, |mut receiver| async { Some((receiver.recv().await?, receiver)) }).boxed())
}

/// Hands each piece on, and waits while the reader is slow.
struct Pieces<'a>(&'a Sender<io::Result<Bytes>>);

impl Write for Pieces<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let sent = self.0.blocking_send(Ok(Bytes::copy_from_slice(bytes)));
        sent.map(|()| bytes.len()).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
