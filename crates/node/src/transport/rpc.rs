//! A persistent request/response connection to one peer, opened either eagerly or on first use.

use std::collections::BTreeMap;
use std::time::Duration;

use image_cloud_base::protocol::codec::{CodecError, LIMIT_BYTES};
use image_cloud_base::protocol::frame::{NodeFrame, time_on_the_way};
use thiserror::Error;
use tokio::sync::{mpsc, oneshot};

use crate::transport::connector::Link;
use crate::transport::dial::Connection;
use crate::transport::failure_gate::Gate;
use crate::transport::faults::Outlet;
use crate::transport::framing::{WireError, write_within};

/// Maximum number of messages queued per connection.
pub(crate) const QUEUE_LIMIT: usize = 64;

/// Minimum interval between checks for whether an eagerly opened connection can be reopened.
const REOPEN_PAUSE: Duration = Duration::from_millis(20);

/// Write timeout for a frame delayed by fault injection, on top of its transfer time.
const DELAYED_WRITE_TIMEOUT: Duration = Duration::from_millis(500);

/// A message that was not delivered or a request that received no response. The peer may still have received it, except
/// in the case of `UnknownNode`, `Busy` and `TooLong`.
#[derive(Debug, Error)]
pub enum CallError {
    /// The node is not a member or, before the first membership, not in the configuration.
    #[error("there is no such node in the cluster")]
    UnknownNode,
    #[error("{QUEUE_LIMIT} messages wait for this connection already")]
    Busy,
    /// There is no connection, or it closed before the response arrived.
    #[error("not connected: {0}")]
    Unreachable(String),
    #[error("no answer within {} ms", .0.as_millis())]
    Timeout(Duration),
    /// The message exceeds the frame size limit.
    #[error(transparent)]
    TooLong(#[from] CodecError),
    #[error("the answer is of another kind than the question")]
    WrongAnswer,
}

/// A frame queued for the peer. For a request, `waiter` holds its ID and response channel.
#[derive(Debug)]
pub(crate) struct Outgoing {
    pub frame: Vec<u8>,
    pub waiter: Option<(u64, Waiter)>,
    pub limit: Duration,
}

pub(crate) type Waiter = oneshot::Sender<Result<NodeFrame, String>>;

/// Runs until the sender of `queue` is dropped.
pub(crate) async fn run(mut link: Link, gate: Gate, mut queue: mpsc::Receiver<Outgoing>) {
    let mut connection: Option<Connection> = None;
    let mut waiters: BTreeMap<u64, Waiter> = BTreeMap::new();
    let mut outlet = link.outlet();
    // Set when fault injection drops a request or response. Real TCP would retransmit it or close the connection, so
    // close the connection once the fault is healed.
    let mut has_lost = false;
    loop {
        // Connections used by elections and by a new leader are opened eagerly, to keep handshakes out of the failover
        // path.
        let waits_for_peer = connection.is_none() && link.purpose.is_kept_open();
        if waits_for_peer && link.pause().is_zero() && !gate.is_shut() {
            connection = link.connect().await.ok();
        }
        let lost = tokio::select! {
            () = tokio::time::sleep(link.pause().max(REOPEN_PAUSE)), if connection.is_none() && waits_for_peer => None,
            outgoing = queue.recv() => {
                let Some(outgoing) = outgoing else { return };
                has_lost |= outgoing.waiter.is_some() && link.faults.cut_out(link.to);
                send(&mut link, &gate, &mut outlet, &mut connection, &mut waiters, outgoing).await
            }
            () = link.faults.healed(&gate, link.to), if has_lost => Some("messages were lost".to_owned()),
            delayed = outlet.due() => match &mut connection {
                Some(connection) if !gate.is_shut() => {
                    write(connection, &delayed, DELAYED_WRITE_TIMEOUT + time_on_the_way(delayed.len())).await
                },
                _ => None,
            },
            answer = next_answer(&mut connection) => {
                has_lost |= gate.is_shut() || link.faults.cut_in(link.to);
                deliver(&link, &gate, &mut waiters, answer)
            }
        };
        if let Some(why) = lost {
            has_lost = false;
            connection = None;
            outlet.clear();
            fail_all(&mut waiters, &why);
        }
    }
}

/// Reads the next frame from the peer. Never resolves while disconnected.
async fn next_answer(connection: &mut Option<Connection>) -> Result<Option<NodeFrame>, WireError> {
    match connection {
        Some(connection) => connection.reader.message(LIMIT_BYTES).await,
        None => std::future::pending().await,
    }
}

/// Sends a frame, unless fault injection delays or drops it. Returns the reason if the connection was lost.
async fn send(
    link: &mut Link,
    gate: &Gate,
    outlet: &mut Outlet,
    connection: &mut Option<Connection>,
    waiters: &mut BTreeMap<u64, Waiter>,
    outgoing: Outgoing,
) -> Option<String> {
    waiters.retain(|_, waiter| !waiter.is_closed());
    let abandoned = outgoing.waiter.as_ref().is_some_and(|(_, waiter)| waiter.is_closed());
    if gate.is_shut() || abandoned {
        return None;
    }
    if link.faults.cut_out(link.to) {
        // Let the caller time out, as it would if the response were lost.
        waiters.extend(outgoing.waiter);
        return None;
    }
    if connection.is_none() {
        if !link.pause().is_zero() {
            refuse(outgoing, "the last attempt failed just now");
            return None;
        }
        match link.connect().await {
            Ok(opened) => *connection = Some(opened),
            Err(error) => {
                refuse(outgoing, &error.to_string());
                return None;
            }
        }
    }
    let Some(connection) = connection else { return None };
    waiters.extend(outgoing.waiter);
    let frame = outlet.take(outgoing.frame)?;
    write(connection, &frame, outgoing.limit).await
}

/// Writes a frame. Returns the reason if the connection was lost.
async fn write(connection: &mut Connection, frame: &[u8], limit: Duration) -> Option<String> {
    write_within(&mut connection.writer, frame, limit).await.err().map(|error| error.to_string())
}

fn refuse(outgoing: Outgoing, why: &str) {
    if let Some((_, waiter)) = outgoing.waiter {
        // The caller may have timed out and dropped the receiver.
        let _ = waiter.send(Err(why.to_owned()));
    }
}

/// Routes a response to the waiting caller. Returns the reason if the connection was lost.
fn deliver(
    link: &Link,
    gate: &Gate,
    waiters: &mut BTreeMap<u64, Waiter>,
    answer: Result<Option<NodeFrame>, WireError>,
) -> Option<String> {
    let frame = match answer {
        Ok(Some(frame)) => frame,
        Ok(None) => return Some("the peer closed the connection".to_owned()),
        Err(error) => return Some(error.to_string()),
    };
    if link.faults.cut_in(link.to) {
        return None;
    }
    let (NodeFrame::StateSyncResponse { id, .. }
    | NodeFrame::RaftResponse { id, .. }
    | NodeFrame::ChangeResponse { id, .. }
    | NodeFrame::KeptResponse { id, .. }) = &frame
    else {
        return Some("the peer asks where it should answer".to_owned());
    };
    if let Some(waiter) = waiters.remove(id).filter(|_| !gate.is_shut()) {
        let _ = waiter.send(Ok(frame));
    }
    None
}

fn fail_all(waiters: &mut BTreeMap<u64, Waiter>, why: &str) {
    for (_, waiter) in std::mem::take(waiters) {
        let _ = waiter.send(Err(why.to_owned()));
    }
}
