//! Finds out what listens at an address: a node or another program, and with TLS or without.

use std::io::{ErrorKind, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::time::Duration;

use image_cloud_base::protocol::job::route::LIVEZ;

use super::settings::NodeAddress;

/// How long to wait for a connection, and for an answer from a node on this machine. A node that simulates a failure never answers.
const WAIT: Duration = Duration::from_millis(300);

/// Changes `http` to `https` in all addresses if the first node that answers speaks TLS: all nodes of a cluster use the same scheme.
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

/// Whether a node runs at an address of this machine without TLS. Other programs use the same ports.
pub fn node_runs_at(host: &str) -> bool {
    let mut answer = Vec::new();
    let read = ask(host).map(|stream| stream.take(4096).read_to_end(&mut answer));
    matches!(read, Some(Ok(_))) && answer.ends_with(b"\r\n\r\nlive\n")
}

/// Whether a program listens at the URL of a node.
pub fn is_reached(url: &str) -> bool {
    connect(url.split_once("://").map_or(url, |(_, host)| host)).is_some()
}

/// Sends an unencrypted request: a server with TLS answers with an alert, or closes the connection. Returns none if no server answers.
fn speaks_tls(host: &str) -> Option<bool> {
    let mut first = [0; 4];
    match ask(host)?.read(&mut first) {
        Ok(read) => Some(!first[..read].starts_with(b"H")),
        Err(error) if error.kind() == ErrorKind::ConnectionReset => Some(true),
        Err(_) => None,
    }
}

/// Asks a server without TLS whether it lives. Returns the connection on which it answers, or none if there is no server.
fn ask(host: &str) -> Option<TcpStream> {
    let mut stream = connect(host)?;
    stream.set_read_timeout(Some(WAIT)).ok()?;
    // One write for the whole request: a server that closes the connection after a first part would make a second write fail.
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

    /// The schemes that `find` chooses for two addresses: nobody listens at the first, and a server sends `answer` at the second.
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
