//! Probes an address to detect whether the listener is a node and whether it uses TLS.

use std::io::{ErrorKind, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::time::Duration;

use image_cloud_base::protocol::job::route::LIVEZ;

use super::settings::NodeAddress;

/// Connect timeout, and response timeout for a local node. A node that is simulating a failure never responds.
const WAIT: Duration = Duration::from_millis(300);

/// Switches all addresses from `http` to `https` if the first responding node uses TLS. All nodes of a cluster use the
/// same scheme.
pub fn find(nodes: &mut [NodeAddress]) {
    let in_clear = nodes.iter().filter_map(|node| node.url.strip_prefix("http://"));
    if in_clear.filter_map(speaks_tls).next() == Some(true) {
        for node in nodes {
            if let Some(host) = node.url.strip_prefix("http://") {
                node.url = format!("https://{host}");
            }
        }
    }
}

/// Returns whether a node without TLS is running at a local address, as opposed to another program using the same port.
pub fn node_runs_at(host: &str) -> bool {
    let mut answer = Vec::new();
    let read = ask(host).map(|stream| stream.take(4096).read_to_end(&mut answer));
    matches!(read, Some(Ok(_))) && answer.ends_with(b"\r\n\r\nlive\n")
}

/// Returns whether a node's URL accepts TCP connections.
pub fn is_reached(url: &str) -> bool {
    connect(url.split_once("://").map_or(url, |(_, host)| host)).is_some()
}

/// Detects TLS by sending a plaintext request, to which a TLS server responds with an alert or by closing the
/// connection. Returns `None` if no server responds.
fn speaks_tls(host: &str) -> Option<bool> {
    let mut first = [0; 4];
    match ask(host)?.read(&mut first) {
        Ok(read) => Some(!first[..read].starts_with(b"H")),
        Err(error) if error.kind() == ErrorKind::ConnectionReset => Some(true),
        Err(_) => None,
    }
}

/// Sends a plaintext liveness request and returns the connection, or `None` if no server is listening.
fn ask(host: &str) -> Option<TcpStream> {
    let mut stream = connect(host)?;
    stream.set_read_timeout(Some(WAIT)).ok()?;
    // Send the request in a single write, because a second write would fail if the server closed the connection after
    // the first.
    let request = format!("GET {LIVEZ} HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).ok()?;
    Some(stream)
}

fn connect(host: &str) -> Option<TcpStream> {
    // `localhost` may resolve to two addresses, and the node may listen on only one.
    let mut addresses = host.to_socket_addrs().ok()?;
    addresses.find_map(|address| TcpStream::connect_timeout(&address, WAIT).ok())
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    /// Returns the schemes detected for two addresses: a closed port, and a server that sends `response`.
    fn found(answer: &'static [u8]) -> Vec<String> {
        let nobody = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let server = std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let _ = stream.read(&mut [0; 512]);
            stream.write_all(answer).unwrap();
        });
        let named = format!("localhost:{}", address.port());
        let mut nodes: Vec<NodeAddress> = [nobody.to_string(), named].map(|at| at.parse().unwrap()).into();
        find(&mut nodes);
        server.join().unwrap();
        nodes.into_iter().map(|node| node.url.split("://").next().unwrap().to_owned()).collect()
    }

    #[test]
    fn a_server_that_does_not_answer_in_clear_speaks_tls() {
        assert_eq!(found(b"HTTP/1.1 200 OK\r\n\r\n"), ["http", "http"]);
        assert_eq!(found(&[0x15, 3, 3, 0, 2, 2, 10]), ["https", "https"]);
        assert_eq!(found(b""), ["https", "https"]);
    }
}
