//! The persistent, one-way heartbeat connection to a peer. Only the latest heartbeat is sent.
//!
//! The connection runs in its own task so that neither image traffic nor the actor can delay heartbeats. With 24 busy
//! threads on two cores, the longest measured gap was 51 ms, well below the 150 ms after which a peer is suspected.
//!
//! While this node simulates a failure, the [`FailureGate`] is closed and nothing is sent.

use std::time::Duration;

use bytes::Bytes;
use image_cloud_protocol::codec::MAX_MESSAGE_BYTES;
use image_cloud_protocol::peer_frame::PeerWireFrame;
use tokio::sync::watch;

use crate::transport::connector::PeerConnector;
use crate::transport::dial::OutboundPeerConnection;
use crate::transport::failure_gate::FailureGate;
use crate::transport::faults::FaultInjector;
use crate::transport::framing::write_with_timeout;

const WRITE_TIMEOUT: Duration = Duration::from_millis(500);

/// Keeps the connection open and sends each encoded heartbeat in `latest`, until the sender of `latest` is dropped.
pub(crate) async fn run(mut connector: PeerConnector, gate: FailureGate, mut latest: watch::Receiver<Option<Bytes>>) {
    // `has_changed` fails once the sender has been dropped.
    while latest.has_changed().is_ok() {
        // Wait for the reconnect backoff to end and the gate to open.
        connector.wait_for_turn(&gate).await;
        if let Ok(connection) = connector.connect().await {
            connector.availability.set_heartbeat_connection(true);
            tokio::select! {
                () = send_heartbeats(connection, &gate, connector.fault_injector(), &mut latest) => {}
                () = connector.wait_until_unreachable() => {}
            }
            connector.availability.set_heartbeat_connection(false);
        }
    }
}

/// Sends heartbeats until the connection closes or the sender is dropped. Superseded heartbeats are skipped.
async fn send_heartbeats(
    connection: OutboundPeerConnection,
    gate: &FailureGate,
    mut injector: FaultInjector,
    latest: &mut watch::Receiver<Option<Bytes>>,
) {
    let OutboundPeerConnection { mut reader, mut writer, .. } = connection;
    // Send the current heartbeat immediately instead of waiting for the next one.
    latest.mark_changed();
    loop {
        let frame = tokio::select! {
            changed = latest.changed() => {
                if changed.is_err() {
                    return;
                }
                let heartbeat = latest.borrow_and_update().clone();
                let Some(heartbeat) = heartbeat else { continue };
                if gate.is_closed() {
                    continue;
                }
                injector.submit_once(heartbeat.into())
            }
            delayed = injector.next_delayed() => {
                if gate.is_closed() {
                    continue;
                }
                Some(delayed)
            }
            // The peer never writes to this connection, so close it on any input or EOF.
            _ = reader.message::<PeerWireFrame>(MAX_MESSAGE_BYTES) => return,
        };
        // There is no frame if fault injection has delayed or dropped the heartbeat.
        let Some(frame) = frame else { continue };
        if write_with_timeout(&mut writer, &frame, WRITE_TIMEOUT).await.is_err() {
            return;
        }
    }
}
