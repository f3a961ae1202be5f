//! Emulates slow network links with a TCP relay in front of each node, so that it needs neither root nor a particular
//! operating system. It adds latency and limits bandwidth, but loses no packets.
//!
//! The relay reads each connection in chunks. Each direction of a link sends one chunk at a time, which takes as long
//! as the bandwidth requires. The chunk is then in flight for half a round trip before the relay delivers it.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use image_cloud_base::platform::net;
use image_cloud_base::platform::process::threads;
use image_cloud_base::time::now;
use image_cloud_base::timer::sleep_precisely_until;
use image_cloud_protocol::time::MonotonicTime;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::{mpsc, oneshot};
use tokio::time::sleep;

/// Connections take turns on a link in chunks that take this long to send, within the size limits below.
const CHUNK_TIME: Duration = Duration::from_millis(2);
const MIN_CHUNK_BYTES: usize = 1500;
const MAX_CHUNK_BYTES: usize = 64 << 10;
const BYTES_PER_MBIT: f64 = 125_000.0;

/// The number of chunks that one connection can have in flight in each direction, like a TCP window.
const WINDOW_CHUNKS: usize = 256;

/// A connection that has waited this long for data counts as idle.
const MIN_IDLE_TIME: Duration = Duration::from_millis(1);
/// A connection whose timer fires late makes up for at most this much lost time, which limits the resulting burst.
const MAX_CATCH_UP: Duration = Duration::from_millis(50);

/// A small receive buffer lets a sender see the progress of its upload.
const RECEIVE_BUFFER_BYTES: u32 = 128 << 10;
const LISTEN_BACKLOG: u32 = 4096;
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(10);

/// The two directions of a link, as indices into [`Link::free_at`].
const UPLOAD: usize = 0;
const DOWNLOAD: usize = 1;

/// The properties of one link.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct LinkShape {
    pub round_trip: Duration,
    /// The bandwidth in each direction, shared by all connections. `None` is unlimited.
    pub mbit_per_s: Option<f64>,
}

/// The link to one node. It runs on a thread of its own until it is dropped.
#[derive(Debug)]
pub struct EmulatedLink {
    /// The address at which clients reach the node through this link.
    pub address: SocketAddr,
    link: Arc<Mutex<Link>>,
    /// Dropping this sender stops the thread.
    _stop: oneshot::Sender<()>,
}

impl EmulatedLink {
    /// Starts a relay to `node` on a free loopback port.
    ///
    /// # Errors
    /// Fails if the system has no free port or thread.
    pub fn start(node: SocketAddr, shape: LinkShape) -> io::Result<EmulatedLink> {
        let socket = TcpSocket::new_v4()?;
        socket.set_recv_buffer_size(RECEIVE_BUFFER_BYTES)?;
        socket.bind((Ipv4Addr::LOCALHOST, 0).into())?;
        let address = socket.local_addr()?;

        let (stop_sender, stop_receiver) = oneshot::channel();
        let link = Arc::new(Mutex::new(Link { shape, free_at: Default::default() }));
        let shared_link = link.clone();
        let (ready_sender, ready_receiver) = std::sync::mpsc::channel();
        let thread = threads::spawn("link", move || -> io::Result<()> {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            runtime.block_on(async {
                let listener = socket.listen(LISTEN_BACKLOG)?;
                let _ = ready_sender.send(());
                tokio::spawn(accept_connections(listener, node, shared_link));
                let _ = stop_receiver.await;
                Ok(())
            })
        })?;

        if ready_receiver.recv().is_err() {
            // The thread has exited before it could listen, so return its error.
            let thread_result = thread.join().map_err(|_| io::Error::other("the link's thread panicked"))?;
            thread_result?;
        }
        Ok(EmulatedLink { address, link, _stop: stop_sender })
    }

    pub fn set_shape(&self, shape: LinkShape) {
        self.link.lock().shape = shape;
    }
}

/// The state that all connections through one link share.
#[derive(Debug)]
struct Link {
    shape: LinkShape,
    /// When each direction has sent all the chunks that it has accepted.
    free_at: [MonotonicTime; 2],
}

impl Link {
    fn chunk_bytes(&self) -> usize {
        let Some(mbit_per_s) = self.shape.mbit_per_s else { return MAX_CHUNK_BYTES };
        let bytes = mbit_per_s * BYTES_PER_MBIT * CHUNK_TIME.as_secs_f64();
        (bytes as usize).clamp(MIN_CHUNK_BYTES, MAX_CHUNK_BYTES)
    }

    /// Reserves the link for a chunk that has been waiting since `ready_at`. Returns two times: when its last byte is
    /// sent, and when it arrives.
    fn reserve(
        &mut self,
        now: MonotonicTime,
        ready_at: MonotonicTime,
        direction: usize,
        bytes: usize,
    ) -> (MonotonicTime, MonotonicTime) {
        let seconds = match self.shape.mbit_per_s {
            Some(mbit_per_s) => bytes as f64 / (mbit_per_s * BYTES_PER_MBIT),
            None => 0.0,
        };
        let starts_at = self.free_at[direction].max(ready_at);
        let sent_at = starts_at + Duration::from_secs_f64(seconds);
        self.free_at[direction] = sent_at;
        // `sent_at` is in the past if the connection is catching up. The chunk still gets the full latency.
        let arrives_at = sent_at.max(now) + self.shape.round_trip / 2;
        (sent_at, arrives_at)
    }
}

async fn accept_connections(listener: TcpListener, node: SocketAddr, link: Arc<Mutex<Link>>) {
    loop {
        match listener.accept().await {
            Ok((client, _)) => {
                tokio::spawn(relay(client, node, link.clone()));
            }
            // The process may be out of file descriptors.
            Err(_) => sleep(ACCEPT_RETRY_DELAY).await,
        }
    }
}

/// Connects a client to the node, and forwards data until both directions have ended.
async fn relay(client: TcpStream, node_address: SocketAddr, link: Arc<Mutex<Link>>) -> io::Result<()> {
    let node = net::connect(node_address).await?;
    client.set_nodelay(true)?;
    node.set_nodelay(true)?;
    let (from_client, to_client) = client.into_split();
    let (from_node, to_node) = node.into_split();
    // An error in one direction does not cancel the other: a node that rejects an upload closes early, and its response
    // must still arrive.
    let (upload, download) =
        tokio::join!(forward(from_client, to_node, &link, UPLOAD), forward(from_node, to_client, &link, DOWNLOAD));
    upload.and(download)
}

/// Forwards one direction of a connection. Dropping `to` passes on the end of the stream.
async fn forward(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    link: &Mutex<Link>,
    direction: usize,
) -> io::Result<()> {
    let (chunk_sender, mut chunk_receiver) = mpsc::channel(WINDOW_CHUNKS);
    let transmit = async move {
        let mut last_sent_at = now();
        let mut last_sleep_ended_at = now();
        while from.readable().await.is_ok() {
            let mut chunk = Vec::with_capacity(link.lock().chunk_bytes());
            let bytes = match from.read_buf(&mut chunk).await {
                Ok(0) | Err(_) => break,
                Ok(bytes) => bytes,
            };

            // The sleep below can end late, which would waste bandwidth. So if this chunk was already waiting when the
            // last sleep ended, it is backdated to directly follow the previous chunk.
            let was_idle = now().since(last_sleep_ended_at) >= MIN_IDLE_TIME;
            let ready_at = if was_idle { now() } else { last_sent_at.max(now() - MAX_CATCH_UP) };
            let (sent_at, arrives_at) = link.lock().reserve(now(), ready_at, direction, bytes);
            if chunk_sender.send((arrives_at, chunk)).await.is_err() {
                break;
            }
            sleep_precisely_until(sent_at).await;
            last_sent_at = sent_at;
            last_sleep_ended_at = now();
        }
    };
    let deliver = async move {
        while let Some((arrives_at, chunk)) = chunk_receiver.recv().await {
            sleep_precisely_until(arrives_at).await;
            to.write_all(&chunk).await?;
        }
        Ok(())
    };
    let ((), delivery_result) = tokio::join!(transmit, deliver);
    delivery_result
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    const SHAPE: LinkShape = LinkShape { round_trip: Duration::from_millis(40), mbit_per_s: Some(8.0) };

    #[test]
    fn connections_share_each_direction() {
        let mut link = Link { shape: SHAPE, free_at: Default::default() };
        let arrivals = [0, 0, 1].map(|direction| link.reserve(MonotonicTime(0), MonotonicTime(0), direction, 10_000).1);
        assert_eq!(arrivals, [30, 40, 30].map(MonotonicTime::from_millis));
    }

    #[tokio::test]
    async fn bytes_and_the_end_of_the_stream_arrive_no_sooner_than_the_link_allows() {
        let node = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let link = EmulatedLink::start(node.local_addr().unwrap(), SHAPE).unwrap();
        let (sent, start): (Vec<u8>, _) = ((0..50_000).map(|index| (index % 251) as u8).collect(), now());
        let mut client = TcpStream::connect(link.address).await.unwrap();
        client.write_all(&sent).await.unwrap();
        drop(client);
        let mut received = Vec::new();
        node.accept().await.unwrap().0.read_to_end(&mut received).await.unwrap();
        assert!(received == sent);
        assert!(now().since(start) >= Duration::from_millis(65));
    }
}
