//! Both endpoints of a relayed connection. Each is bridged to a local socket, so the relay is transparent to the HTTP
//! client and server.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::inbox::WAITING_MS;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, copy_bidirectional_with_sizes};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};

use crate::sharing::Person;

/// The size of the forwarding buffers.
const PIECE: usize = 64 << 10;

/// How long to wait for the local HTTP client to connect.
const ACCEPT_LIMIT: Duration = Duration::from_secs(5);

/// The delay before reconnecting after the node closes a relay.
const PAUSE: Duration = Duration::from_secs(1);

/// Accepts relayed connections through `node` and forwards them to the local server at `own`. Returns when the node
/// becomes unreachable.
pub async fn wait_at(node: Option<NodeId>, person: &Person, own: SocketAddr) {
    let Some(node) = node else { return };
    while let Ok(mut line) = person.cluster.joint(person.signer(), node, None).await {
        let mut first = vec![0; PIECE];
        match timeout(Duration::from_millis(WAITING_MS), line.read(&mut first)).await {
            // No peer connected. Reconnect, because an idle connection can be dropped without either side noticing.
            Err(_) => {}
            Ok(Ok(read)) if read > 0 => {
                first.truncate(read);
                tokio::spawn(async move { connect_to_server(&first, line, own).await });
            }
            Ok(_) => sleep(PAUSE).await,
        }
    }
}

/// Bridges a relayed connection to the local server, starting with the bytes already read into `first`.
async fn connect_to_server(first: &[u8], line: impl AsyncRead + AsyncWrite + Unpin, own: SocketAddr) -> io::Result<()> {
    // A wildcard listener also accepts loopback connections.
    let here = match own.ip() {
        IpAddr::V4(any) if any.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(any) if any.is_unspecified() => Ipv6Addr::LOCALHOST.into(),
        here => here,
    };
    let mut server = TcpStream::connect((here, own.port())).await?;
    server.write_all(first).await?;
    join(line, server).await
}

/// Opens a relay to the owner of an offer. Returns a local address that forwards a single connection to the owner.
pub async fn call(person: &Person, node: NodeId, letter: u64) -> Result<SocketAddr, String> {
    let line = person.cluster.joint(person.signer(), node, Some(letter)).await.map_err(|error| error.reason())?;
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.map_err(|error| error.to_string())?;
    let address = listener.local_addr().map_err(|error| error.to_string())?;
    tokio::spawn(async move {
        let caller = timeout(ACCEPT_LIMIT, listener.accept()).await;
        drop(listener);
        match caller {
            Ok(Ok((caller, _))) => join(line, caller).await,
            _ => Ok(()),
        }
    });
    Ok(address)
}

async fn join(mut line: impl AsyncRead + AsyncWrite + Unpin, mut socket: TcpStream) -> io::Result<()> {
    socket.set_nodelay(true)?;
    copy_bidirectional_with_sizes(&mut line, &mut socket, PIECE, PIECE).await.map(|_| ())
}
