//! Node addresses: an IP address or hostname, and a port.

// `core::net` provides the address types without sockets, which keeps this module free of I/O.
use core::net::{Ipv4Addr, SocketAddr, SocketAddrV4, SocketAddrV6};
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use thiserror::Error;

/// An address such as `127.0.0.1:8001`, `[fd00::1]:8001` or `node-1.example:8001`. Equality is syntactic: hostnames are
/// not resolved.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum HostAndPort {
    /// An IP address and a port.
    Ip(SocketAddr),
    /// A lowercase hostname, resolved on each connection, and a port.
    Name(String, u16),
}

#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error(
    "\"{0}\" is not a valid address (expected HOST:PORT, e.g. 10.0.0.1:8001, [fd00::1]:8001 or node-1.example:8001)"
)]
pub struct ParseAddressError(String);

impl HostAndPort {
    pub fn port(&self) -> u16 {
        match self {
            HostAndPort::Ip(address) => address.port(),
            HostAndPort::Name(_, port) => *port,
        }
    }

    /// Returns the same host with a different port.
    pub fn with_port(&self, port: u16) -> HostAndPort {
        match self {
            HostAndPort::Ip(address) => HostAndPort::Ip(SocketAddr::new(address.ip(), port)),
            HostAndPort::Name(name, _) => HostAndPort::Name(name.clone(), port),
        }
    }

    /// Returns the host without the port.
    pub fn host(&self) -> String {
        match self {
            HostAndPort::Ip(address) => address.ip().to_string(),
            HostAndPort::Name(name, _) => name.clone(),
        }
    }

    /// Returns the socket address if it needs no DNS lookup. `localhost` maps to 127.0.0.1; other hostnames return
    /// `None`.
    pub fn to_socket_addr(&self) -> Option<SocketAddr> {
        match self {
            HostAndPort::Ip(address) => Some(*address),
            HostAndPort::Name(name, port) if name == "localhost" => Some((Ipv4Addr::LOCALHOST, *port).into()),
            HostAndPort::Name(..) => None,
        }
    }

    /// Returns whether this is a loopback address. `localhost` is the only hostname that qualifies, because others
    /// depend on DNS.
    pub fn is_loopback(&self) -> bool {
        self.to_socket_addr().is_some_and(|address| address.ip().is_loopback())
    }

    /// Returns whether this is a wildcard address: `0.0.0.0` or `[::]`.
    pub fn is_unspecified(&self) -> bool {
        self.to_socket_addr().is_some_and(|address| address.ip().is_unspecified())
    }
}

impl From<SocketAddr> for HostAndPort {
    fn from(address: SocketAddr) -> Self {
        HostAndPort::Ip(address)
    }
}

impl fmt::Display for HostAndPort {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            HostAndPort::Ip(address) => write!(formatter, "{address}"),
            HostAndPort::Name(name, port) => write!(formatter, "{name}:{port}"),
        }
    }
}

impl FromStr for HostAndPort {
    type Err = ParseAddressError;

    fn from_str(text: &str) -> Result<Self, ParseAddressError> {
        if let Ok(address) = text.parse() {
            return Ok(HostAndPort::Ip(address));
        }

        let invalid = || ParseAddressError(text.to_owned());
        let (name, port) = text.rsplit_once(':').ok_or_else(invalid)?;
        if !is_hostname(name) {
            return Err(invalid());
        }
        let port = port.parse().map_err(|_| invalid())?;
        Ok(HostAndPort::Name(name.to_ascii_lowercase(), port))
    }
}

/// Whether `name` is valid in a certificate. That excludes a trailing dot, which is meaningful only to resolvers.
fn is_hostname(name: &str) -> bool {
    let last_label = name.rsplit('.').next().unwrap_or_default();
    let resembles_ip = last_label.bytes().all(|byte| byte.is_ascii_digit());
    name.len() <= 253 && name.split('.').all(is_hostname_label) && !resembles_ip
}

fn is_hostname_label(label: &str) -> bool {
    let has_valid_characters = label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    (1..=63).contains(&label.len()) && has_valid_characters && !label.starts_with('-') && !label.ends_with('-')
}

/// The binary representation. The first two variants encode exactly like [`SocketAddr`], for compatibility with logs
/// written by earlier releases.
#[derive(Serialize, Deserialize)]
#[serde(rename = "Encoded")]
enum WireAddress {
    V4(SocketAddrV4),
    V6(SocketAddrV6),
    Name(String, u16),
}

impl Serialize for HostAndPort {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            return serializer.collect_str(self);
        }
        let encoded = match self {
            HostAndPort::Ip(SocketAddr::V4(address)) => WireAddress::V4(*address),
            HostAndPort::Ip(SocketAddr::V6(address)) => WireAddress::V6(*address),
            HostAndPort::Name(name, port) => WireAddress::Name(name.clone(), *port),
        };
        encoded.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for HostAndPort {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if deserializer.is_human_readable() {
            return String::deserialize(deserializer)?.parse().map_err(de::Error::custom);
        }
        Ok(match WireAddress::deserialize(deserializer)? {
            WireAddress::V4(address) => HostAndPort::Ip(address.into()),
            WireAddress::V6(address) => HostAndPort::Ip(address.into()),
            WireAddress::Name(name, port) => HostAndPort::Name(name, port),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::{decode, encode};

    fn parse_address(text: &str) -> HostAndPort {
        text.parse().unwrap()
    }

    /// Logs and snapshots from earlier releases, which did not support hostnames, use this encoding for IP addresses.
    #[test]
    fn ip_encoding_is_backward_compatible() {
        let v4 = vec![0, 10, 0, 0, 1, 251, 0x41, 0x1f];
        let v6 = [&[1, 0xfd][..], &[0; 14], &[1, 251, 0x41, 0x1f]].concat();
        let name = [&[2, 6][..], b"node-1", &[251, 0x41, 0x1f]].concat();
        for (text, bytes) in [("10.0.0.1:8001", v4), ("[fd00::1]:8001", v6), ("node-1:8001", name)] {
            assert_eq!(encode(&parse_address(text)).unwrap(), bytes, "{text}");
            assert_eq!(decode::<HostAndPort>(&bytes).unwrap(), parse_address(text));
            if let Ok(ip) = text.parse::<SocketAddr>() {
                assert_eq!(encode(&ip).unwrap(), bytes, "{text}");
            }
        }
    }

    #[test]
    fn hostnames_are_the_names_that_tls_accepts() {
        let long_labels = ["a".repeat(59), "a".repeat(63), "1".repeat(64), format!("{}.", "a".repeat(63)).repeat(3)];
        let parts: Vec<String> =
            ["", "a", "Z", "1", "-", "_", ".", "é"].map(String::from).into_iter().chain(long_labels).collect();
        let mut names = vec![String::new()];
        for _ in 0..4 {
            names = names.iter().flat_map(|name| parts.iter().map(move |part| format!("{name}{part}"))).collect();
        }
        for name in names {
            let is_valid = rustls::pki_types::DnsName::try_from(name.as_str()).is_ok() && !name.ends_with('.');
            assert_eq!(is_hostname(&name), is_valid, "{name}");
        }
    }

    #[test]
    fn addresses_round_trip_through_text_and_json() {
        for text in ["127.0.0.1:8001", "[::1]:8001", "localhost:8001", "node-2.example:8001", "cloud_node_2:8001"] {
            assert_eq!(parse_address(text).to_string(), text);
            let json = format!("\"{text}\"");
            assert_eq!(serde_json::to_string(&parse_address(text)).unwrap(), json);
            assert_eq!(serde_json::from_str::<HostAndPort>(&json).unwrap(), parse_address(text));
        }
        assert_eq!(parse_address("Node-2.Example:8001"), parse_address("node-2.example:8001"));
    }

    #[test]
    fn invalid_address_is_quoted_in_error() {
        for text in [
            "",
            "8001",
            ":8001",
            "localhost",
            "localhost:",
            "localhost:99999",
            "http://localhost:8001",
            "localhost:8001/",
            "node 2:8001",
            "-node:8001",
            "node..example:8001",
            "node.example.:8001",
            "::1:8001",
            // Mistyped IP addresses.
            "10.0.0:8001",
            "10.0.0.256:8001",
        ] {
            let error = text.parse::<HostAndPort>().unwrap_err().to_string();
            assert!(error.contains(&format!("\"{text}\" is not a valid address")), "{error}");
        }
    }

    #[test]
    fn localhost_is_the_only_loopback_hostname() {
        for text in ["127.0.0.1:1", "127.9.9.9:1", "[::1]:1", "localhost:1", "LOCALHOST:1"] {
            assert!(parse_address(text).is_loopback(), "{text}");
        }
        for text in ["10.0.0.1:1", "0.0.0.0:1", "node-1:1", "localhost.example:1", "ip6-localhost:1"] {
            assert!(!parse_address(text).is_loopback(), "{text}");
        }
        assert!(parse_address("0.0.0.0:1").is_unspecified() && !parse_address("node-1:1").is_unspecified());
    }
}
