//! Finds out which user listens on a TCP port of this computer. Only Linux tells that to an unprivileged process.
//!
//! Its tables `/proc/net/tcp` and `/proc/net/tcp6` have one row per socket. Here, user 1001 listens on 127.0.0.1:8001:
//!
//! ```text
//! sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode
//!  0: 0100007F:1F41 00000000:0000 0A 00000000:00000000 00:00000000 00000000  1001        0 52814
//! ```

use std::net::{IpAddr, SocketAddr};

/// The `st` of a listening socket.
const LISTEN_STATE: &str = "0A";

/// A listening TCP socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Listener {
    pub address: SocketAddr,
    pub user_id: u32,
}

/// Returns the listeners of all users but this process's own. The list is empty if the system does not tell.
pub fn of_other_users() -> Vec<Listener> {
    let Some(own_id) = linux_user_id() else { return Vec::new() };
    let mut listeners = Vec::new();
    for path in ["/proc/net/tcp", "/proc/net/tcp6"] {
        let table = std::fs::read_to_string(path).unwrap_or_default();
        listeners.extend(table.lines().filter_map(parse_row));
    }
    listeners.retain(|listener| listener.user_id != own_id);
    listeners
}

#[cfg(target_os = "linux")]
fn linux_user_id() -> Option<u32> {
    Some(rustix::process::geteuid().as_raw())
}

#[cfg(not(target_os = "linux"))]
fn linux_user_id() -> Option<u32> {
    None
}

/// Returns `None` unless the row describes a listening socket.
fn parse_row(row: &str) -> Option<Listener> {
    let columns: Vec<&str> = row.split_whitespace().collect();
    let [_slot, local, _remote, LISTEN_STATE, _queues, _timer, _retransmits, user_id, ..] = columns[..] else {
        return None;
    };
    let (ip, port) = local.split_once(':')?;
    let port = u16::from_str_radix(port, 16).ok()?;
    Some(Listener { address: SocketAddr::new(parse_ip(ip)?, port), user_id: user_id.parse().ok()? })
}

/// The kernel prints an address as 32-bit words of eight digits, each in the processor's byte order.
fn parse_ip(digits: &str) -> Option<IpAddr> {
    let mut octets = Vec::new();
    for start in (0..digits.len()).step_by(8) {
        let word = u32::from_str_radix(digits.get(start..start + 8)?, 16).ok()?;
        octets.extend(word.to_ne_bytes());
    }
    if let Ok(ipv4) = <[u8; 4]>::try_from(octets.as_slice()) {
        return Some(IpAddr::from(ipv4));
    }
    let ipv6 = <[u8; 16]>::try_from(octets).ok()?;
    Some(IpAddr::from(ipv6).to_canonical())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg_attr(target_endian = "big", ignore = "the rows come from a little-endian processor")]
    fn only_complete_rows_of_listening_sockets_are_parsed() {
        for (local, address) in [
            ("0100007F:1F41", "127.0.0.1:8001"),
            ("00000000:FFFF", "0.0.0.0:65535"),
            ("00000000000000000000000001000000:1F41", "[::1]:8001"),
            ("0000000000000000FFFF00000100007F:1F41", "127.0.0.1:8001"),
        ] {
            let row = format!("  0: {local} 00000000:0000 0A 00000000:00000000 00:00000000 00000000  1001  0 52814");
            assert_eq!(parse_row(&row), Some(Listener { address: address.parse().unwrap(), user_id: 1001 }));
            assert_eq!(parse_row(&row.replace(" 0A ", " 01 ")), None);
            assert_eq!(parse_row(&row.replace(local, &local[1..])), None);
            for length in 0..row.find(" 1001").unwrap() {
                assert_eq!(parse_row(&row[..length]), None);
            }
        }
    }

    #[test]
    fn own_listener_is_omitted() {
        let socket = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = socket.local_addr().unwrap();
        assert!(of_other_users().iter().all(|listener| listener.address != address));
    }
}
