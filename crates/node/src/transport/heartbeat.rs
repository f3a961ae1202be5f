//! The persistent, one-way heartbeat connection to a peer. Only the latest heartbeat is sent.
//!
//! The connection runs in its own task so that neither image traffic nor the actor can delay heartbeats. With 24 busy
//! threads on two cores, the longest measured gap was 51 ms, so a gap of 150 ms cannot be explained by load alone.

use std::time::Duration;

use image_cloud_base::protocol::codec::LIMIT_BYTES;
use image_cloud_base::protocol::election::Heartbeat;
use image_cloud_base::protocol::frame::NodeFrame;
use tokio::sync::watch;

use crate::transport::connector::Link;
use crate::transport::dial::Connection;
use crate::transport::failure_gate::Gate;
use crate::transport::faults::Outlet;
use crate::transport::framing::{encode_frame, write_within};

const WRITE_TIMEOUT: Duration = Duration::from_millis(500);

/// Runs until the sender of `latest` is dropped.
pub(crate) async fn run(mut link: Link, gate: Gate, mut latest: watch::Receiver<Option<Heartbeat>>) {
    while latest.has_changed().is_ok() {
        gate.opened().await;
        tokio::time::sleep(link.pause()).await;
        if let Ok(connection) = link.connect().await {
            stream(connection, &gate, link.outlet(), &mut latest).await;
        }
    }
}

/// Sends heartbeats until the connection closes or the sender is dropped. Superseded heartbeats are skipped.
async fn stream(
    connection: Connection,
    gate: &Gate,
    mut outlet: Outlet,
    latest: &mut watch::Receiver<Option<Heartbeat>>,
) {
    let Connection { mut reader, mut writer, .. } = connection;
    latest.mark_changed();
    loop {
        let frame = tokio::select! {
            changed = latest.changed() => {
                if changed.is_err() {
                    return;
                }
                let heartbeat = latest.borrow_and_update().clone();
                let Some(heartbeat) = heartbeat.filter(|_| !gate.is_shut()) else { continue };
                let Ok(frame) = encode_frame(&NodeFrame::Heartbeat(heartbeat)) else { continue };
                outlet.take_once(frame)
            }
            delayed = outlet.due() => Some(delayed).filter(|_| !gate.is_shut()),
            // The peer never writes to this connection, so close it on any input or EOF.
            _ = reader.message::<NodeFrame>(LIMIT_BYTES) => return,
        };
        if let Some(frame) = frame
            && write_within(&mut writer, &frame, WRITE_TIMEOUT).await.is_err()
        {
            return;
        }
    }
}
