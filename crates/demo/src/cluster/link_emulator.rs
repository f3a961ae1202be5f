//! Emulates slow network links with a TCP relay in front of each node, so that it needs neither root nor a particular
//! operating system. It adds latency and limits bandwidth, but loses no packets.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use image_cloud_base::time::{MonotonicTime, now};
use image_cloud_base::timer::sleep_precisely_until;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::{mpsc, oneshot};
use tokio::time::sleep;

/// Connections take turns on a link in chunks of this duration, within these sizes.
const CHUNK_TIME: Duration = Duration::from_millis(2);
const CHUNK_BYTES: (usize, usize) = (1500, 64 << 10);

/// The number of chunks that one connection can have in flight in each direction, like a TCP window.
const WINDOW_CHUNKS: usize = 256;

/// A connection that had no data for this long was idle. Any other continues where its last chunk ended, however late
/// its timer has fired.
const MIN_IDLE_TIME: Duration = Duration::from_millis(1);
/// Limits the burst after a late timer, e.g. after a suspend.
const MAX_BACKLOG: Duration = Duration::from_millis(50);

/// A small receive buffer lets a sender see the progress of its upload.
const RECEIVE_BUFFER_BYTES: u32 = 128 << 10;

/// The properties of one link.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct LinkShape {
    pub round_trip: Duration,
    /// In each direction, shared by all connections. `None` is unlimited.
    pub mbit_per_s: Option<f64>,
}

#[derive(Debug)]
struct Link {
    shape: LinkShape,
    /// When each direction has sent all the chunks that it has accepted.
    free_at: [MonotonicTime; 2],
}

impl Link {
    fn chunk_bytes(&self) -> usize {
        let bytes = self.shape.mbit_per_s.map_or(f64::MAX, |mbit| mbit * 125_000.0 * CHUNK_TIME.as_secs_f64());
        (bytes as usize).clamp(CHUNK_BYTES.0, CHUNK_BYTES.1)
    }

    /// Returns when a chunk that has been waiting since `ready_at` has been sent, and when it arrives.
    fn send(
        &mut self,
        now: MonotonicTime,
        ready_at: MonotonicTime,
        direction: usize,
        bytes: usize,
    ) -> (MonotonicTime, MonotonicTime) {
        let seconds = self.shape.mbit_per_s.map_or(0.0, |mbit| bytes as f64 / (mbit * 125_000.0));
        let sent_at = self.free_at[direction].max(ready_at) + Duration::from_secs_f64(seconds);
        self.free_at[direction] = sent_at;
        (sent_at, sent_at.max(now) + self.shape.round_trip / 2)
    }
}

/// The link to one node. It runs on a thread of its own until it is dropped.
#[derive(Debug)]
pub struct EmulatedLink {
    /// The address at which clients reach the node through this link.
    pub address: SocketAddr,
    link: Arc<Mutex<Link>>,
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
        let (address, (stop, stopped)) = (socket.local_addr()?, oneshot::channel());
        let link = Arc::new(Mutex::new(Link { shape, free_at: Default::default() }));
        let (shared_link, (ready, is_ready)) = (link.clone(), std::sync::mpsc::channel());
        let serve = move || -> io::Result<()> {
            tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
                let listener = socket.listen(4096)?;
                let _ = ready.send(());
                tokio::spawn(async move {
                    loop {
                        match listener.accept().await {
                            Ok((client, _)) => _ = tokio::spawn(relay(client, node, shared_link.clone())),
                            // The process may be out of file descriptors.
                            Err(_) => sleep(Duration::from_millis(10)).await,
                        }
                    }
                });
                let _ = stopped.await;
                Ok(())
            })
        };
        let thread = std::thread::Builder::new().name("link".to_owned()).spawn(serve)?;
        if is_ready.recv().is_err() {
            thread.join().map_err(|_| io::Error::other("the link's thread panicked"))??;
        }
        Ok(EmulatedLink { address, link, _stop: stop })
    }

    pub fn set_shape(&self, shape: LinkShape) {
        self.link.lock().shape = shape;
    }
}

async fn relay(client: TcpStream, node: SocketAddr, link: Arc<Mutex<Link>>) -> io::Result<()> {
    let node = TcpStream::connect(node).await?;
    client.set_nodelay(true)?;
    node.set_nodelay(true)?;
    let ((from_client, to_client), (from_node, to_node)) = (client.into_split(), node.into_split());
    // A node that rejects an upload closes early, and its response must still arrive.
    let (upload, download) =
        tokio::join!(forward(from_client, to_node, &link, 0), forward(from_node, to_client, &link, 1));
    upload.and(download)
}

/// Forwards one direction of a connection. Dropping `to` passes on the end of the stream.
async fn forward(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    link: &Mutex<Link>,
    direction: usize,
) -> io::Result<()> {
    let (sender, mut in_flight) = mpsc::channel(WINDOW_CHUNKS);
    let send = async move {
        let (mut last_sent_at, mut woken_at) = (now(), now());
        while from.readable().await.is_ok() {
            let mut chunk = Vec::with_capacity(link.lock().chunk_bytes());
            let Ok(bytes @ 1..) = from.read_buf(&mut chunk).await else { break };
            let ready_at =
                if now().since(woken_at) < MIN_IDLE_TIME { last_sent_at.max(now() - MAX_BACKLOG) } else { now() };
            let (sent_at, arrives_at) = link.lock().send(now(), ready_at, direction, bytes);
            if sender.send((arrives_at, chunk)).await.is_err() {
                break;
            }
            sleep_precisely_until(sent_at).await;
            (last_sent_at, woken_at) = (sent_at, now());
        }
    };
    let deliver = async move {
        while let Some((arrives_at, chunk)) = in_flight.recv().await {
            sleep_precisely_until(arrives_at).await;
            to.write_all(&chunk).await?;
        }
        Ok(())
    };
    tokio::join!(send, deliver).1
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    const SHAPE: LinkShape = LinkShape { round_trip: Duration::from_millis(40), mbit_per_s: Some(8.0) };

    #[test]
    fn connections_share_each_direction() {
        let mut link = Link { shape: SHAPE, free_at: Default::default() };
        let arrivals = [0, 0, 1].map(|direction| link.send(MonotonicTime(0), MonotonicTime(0), direction, 10_000).1);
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
