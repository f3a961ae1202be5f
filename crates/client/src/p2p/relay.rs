//! Both ends of a line through a node. Each end is joined to a socket on this machine, so that the HTTP client and server there need not
//! know about the line.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::inbox::WAITING_MS;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, copy_bidirectional_with_sizes};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};

use crate::sharing::Person;

/// Size of the buffers for forwarding, in bytes.
const PIECE: usize = 64 << 10;

/// How long the HTTP client on this machine may take to connect to the line.
const ACCEPT_LIMIT: Duration = Duration::from_secs(5);

/// Pause between a line that the node has ended and the next one.
const PAUSE: Duration = Duration::from_secs(1);

/// Waits at a node for readers to call, and connects each call to this program's server at `own`. Returns when the node does not answer.
pub async fn wait_at(node: Option<NodeId>, person: &Person, own: SocketAddr) {
    let Some(node) = node else { return };
    while let Ok(mut line) = person.cluster.joint(person.signer(), node, None).await {
        let mut first = vec![0; PIECE];
        match timeout(Duration::from_millis(WAITING_MS), line.read(&mut first)).await {
            // Nobody called. Open a new line: one that is silent for long may be cut on the way, and neither side would notice.
            Err(_) => {}
            Ok(Ok(read)) if read > 0 => {
                first.truncate(read);
                tokio::spawn(async move { connect_to_server(&first, line, own).await });
            }
            Ok(_) => sleep(PAUSE).await,
        }
    }
}

/// Joins a call to this program's server. `first` are the bytes of the call that have been read already.
async fn connect_to_server(first: &[u8], line: impl AsyncRead + AsyncWrite + Unpin, own: SocketAddr) -> io::Result<()> {
    // A server that listens on all addresses listens on loopback, too.
    let here = match own.ip() {
        IpAddr::V4(any) if any.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(any) if any.is_unspecified() => Ipv6Addr::LOCALHOST.into(),
        here => here,
    };
    let mut server = TcpStream::connect((here, own.port())).await?;
    server.write_all(first).await?;
    join(line, server).await
}

/// Calls the owner who offers the picture of `letter`. Returns an address on this machine that leads there, for one connection.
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
