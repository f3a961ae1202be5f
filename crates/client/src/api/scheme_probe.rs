//! Probes an address to detect whether the listener is a node and whether it uses TLS.

use std::io::{ErrorKind, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::time::Duration;

use image_cloud_base::platform::net;
use image_cloud_protocol::job::route::LIVEZ;

use super::settings::NodeAddress;

/// Timeout for connecting, and for each read. Reads need one because a node that simulates a failure never responds.
const PROBE_TIMEOUT: Duration = Duration::from_millis(300);

#[derive(PartialEq)]
enum Scheme {
    Http,
    Https,
}

/// Switches all addresses from `http` to `https` if the first responding node uses TLS. All nodes of a cluster use the
/// same scheme.
pub(crate) fn detect_scheme(nodes: &mut [NodeAddress]) {
    let mut plaintext_hosts = nodes.iter().filter_map(|node| node.url.strip_prefix("http://"));
    let detected_scheme = plaintext_hosts.find_map(probe_scheme);
    if detected_scheme == Some(Scheme::Https) {
        for node in nodes {
            if let Some(host) = node.url.strip_prefix("http://") {
                node.url = format!("https://{host}");
            }
        }
    }
}

/// Returns whether a node's URL accepts TCP connections.
pub fn is_reachable(url: &str) -> bool {
    let host = url.split_once("://").map_or(url, |(_, host)| host);
    connect(host).is_some()
}

/// Detects TLS by sending a plaintext request, to which a TLS server responds with an alert or by closing the
/// connection. Returns `None` if no server responds.
fn probe_scheme(host: &str) -> Option<Scheme> {
    let mut stream = send_liveness_probe(host)?;
    let mut prefix = [0; 4];
    match stream.read(&mut prefix) {
        // A plaintext response starts with "HTTP", of which only the first byte may have arrived.
        Ok(len) if prefix[..len].starts_with(b"H") => Some(Scheme::Http),
        Ok(_) => Some(Scheme::Https),
        Err(error) if error.kind() == ErrorKind::ConnectionReset => Some(Scheme::Https),
        Err(_) => None,
    }
}

/// Sends a plaintext liveness request and returns the connection, or `None` if no server is listening.
fn send_liveness_probe(host: &str) -> Option<TcpStream> {
    let mut stream = connect(host)?;
    stream.set_read_timeout(Some(PROBE_TIMEOUT)).ok()?;
    // Send the request in a single write, because a second write would fail if the server closed the connection after
    // the first.
    let request = format!("GET {LIVEZ} HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).ok()?;
    Some(stream)
}

fn connect(host: &str) -> Option<TcpStream> {
    // `localhost` may resolve to two addresses, and the node may listen on only one.
    let mut addresses = host.to_socket_addrs().ok()?;
    addresses.find_map(|address| net::connect_blocking(address, PROBE_TIMEOUT).ok())
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    /// Returns the schemes detected for two addresses: a closed port, and a server that sends `response`.
    fn detected_schemes(response: &'static [u8]) -> Vec<String> {
        let closed_port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let server = std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let _ = stream.read(&mut [0; 512]);
            stream.write_all(response).unwrap();
        });
        let server_address = format!("localhost:{}", address.port());
        let mut nodes: Vec<NodeAddress> =
            [closed_port.to_string(), server_address].map(|text| text.parse().unwrap()).into();
        detect_scheme(&mut nodes);
        server.join().unwrap();
        nodes.into_iter().map(|node| node.url.split("://").next().unwrap().to_owned()).collect()
    }

    #[test]
    fn non_http_response_is_detected_as_tls() {
        assert_eq!(detected_schemes(b"HTTP/1.1 200 OK\r\n\r\n"), ["http", "http"]);
        assert_eq!(detected_schemes(&[0x15, 3, 3, 0, 2, 2, 10]), ["https", "https"]);
        assert_eq!(detected_schemes(b""), ["https", "https"]);
    }
}
