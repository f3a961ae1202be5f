//! The heartbeat connection to one peer: always open, one way, the latest heartbeat only.
//!
//! The connection has a task of its own, so that neither pictures nor the actor delay heartbeats. With 24 busy threads on two cores the
//! longest gap seen was 51 ms, so 150 ms of silence mean more than load.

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

/// Sends heartbeats until the connection or the sender is gone. If a newer heartbeat is there, the older one is skipped.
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
            // The peer never sends anything on this connection. Any input, or the end of the stream, ends it.
            _ = reader.message::<NodeFrame>(LIMIT_BYTES) => return,
        };
        if let Some(frame) = frame
            && write_within(&mut writer, &frame, WRITE_TIMEOUT).await.is_err()
        {
            return;
        }
    }
}
