//! Both endpoints of a relayed connection. Each is bridged to a local socket, so the relay is transparent to the HTTP
//! client and server.
//!
//! A relay is a connection through a cluster node, for a recipient who cannot reach an image's owner directly. The
//! owner waits in [`accept_relayed`], and the recipient calls [`dial`].

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use image_cloud_base::task::spawn;
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::inbox::RELAY_WAIT_TIMEOUT_MS;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, copy_bidirectional_with_sizes};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};

use crate::UserSession;

/// The size of the forwarding buffers.
const BUFFER_BYTES: usize = 64 << 10;

/// How long to wait for the local HTTP client to connect.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(5);

/// The delay before reconnecting after the node closes a relay.
const RECONNECT_DELAY: Duration = Duration::from_secs(1);

/// Accepts relayed connections through `node` and forwards them to the local server at `server_address`. Returns when
/// the node becomes unreachable.
pub async fn accept_relayed(node: NodeId, session: &UserSession, server_address: SocketAddr) {
    // A relay that is opened without an offer number waits for any recipient.
    let any_offer = None;
    loop {
        let Ok(mut relay) = session.cluster.open_relay(session.signer(), node, any_offer).await else { return };
        let mut initial_bytes = vec![0; BUFFER_BYTES];
        let first_read = timeout(Duration::from_millis(RELAY_WAIT_TIMEOUT_MS), relay.read(&mut initial_bytes));
        let Ok(read_result) = first_read.await else {
            // No recipient connected. Reconnect, because an idle connection can drop without either side noticing.
            continue;
        };
        match read_result {
            // The node closed the relay, or the connection failed.
            Ok(0) | Err(_) => sleep(RECONNECT_DELAY).await,
            Ok(len) => {
                initial_bytes.truncate(len);
                spawn(async move { _ = connect_to_server(&initial_bytes, relay, server_address).await });
            }
        }
    }
}

/// Bridges a relayed connection to the local server, starting with the bytes already read into `initial_bytes`.
async fn connect_to_server(
    initial_bytes: &[u8],
    relay: impl AsyncRead + AsyncWrite + Unpin,
    server_address: SocketAddr,
) -> io::Result<()> {
    // If the server listens on all addresses, reach it through loopback.
    let ip = match server_address.ip() {
        IpAddr::V4(address) if address.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(address) if address.is_unspecified() => Ipv6Addr::LOCALHOST.into(),
        ip => ip,
    };
    let mut server = TcpStream::connect((ip, server_address.port())).await?;
    server.write_all(initial_bytes).await?;
    forward(relay, server).await
}

/// Opens a relay to the owner of an offer. Returns a local address that forwards a single connection to the owner.
pub async fn dial(session: &UserSession, node: NodeId, offer_number: u64) -> Result<SocketAddr, String> {
    let relay =
        session.cluster.open_relay(session.signer(), node, Some(offer_number)).await.map_err(|error| error.reason())?;
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.map_err(|error| error.to_string())?;
    let address = listener.local_addr().map_err(|error| error.to_string())?;
    spawn(async move {
        let timed_accept = timeout(ACCEPT_TIMEOUT, listener.accept()).await;
        drop(listener);
        let Ok(accept_result) = timed_accept else { return };
        if let Ok((socket, _client_address)) = accept_result {
            _ = forward(relay, socket).await;
        }
    });
    Ok(address)
}

async fn forward(mut relay: impl AsyncRead + AsyncWrite + Unpin, mut socket: TcpStream) -> io::Result<()> {
    socket.set_nodelay(true)?;
    copy_bidirectional_with_sizes(&mut relay, &mut socket, BUFFER_BYTES, BUFFER_BYTES).await.map(|_| ())
}
