//! Sockets and routes.
//!
//! Windows retries a refused connection for two seconds. To fail sooner, a loopback connection that is *overdue* (not
//! accepted within milliseconds) triggers a *port check*: if this process can bind the port, nothing listens on it.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};
use std::time::Duration;

use socket2::{Domain, SockRef, Socket, Type};
use tokio::net::TcpStream;

/// The delays before each port check. An open loopback port accepts a connection within microseconds.
///
/// One check is not enough: another process may be checking the same port, which makes it look bound for a moment.
const PORT_CHECK_DELAYS_MS: [u64; 3] = [2, 20, 200];

/// How long [`connect_blocking`] waits before it checks whether a loopback port is bound.
const LOOPBACK_CONNECT_TIMEOUT: Duration = Duration::from_millis(10);

/// Only Windows needs the port check. On Linux it would do harm: the kernel can forward a port that no socket is bound
/// to, and the check would report that port as closed.
const USES_PORT_CHECK: bool = cfg!(windows);

/// How often [`listen`] retries an address that is in use, and how long it waits before each retry.
const BIND_RETRIES: u32 = 3;
const BIND_RETRY_DELAY: Duration = Duration::from_millis(5);

/// The next step if [`listen`] fails with [`ErrorKind::PermissionDenied`], which is error 10013 on Windows.
pub const FORBIDDEN_PORT_HINT: &str = if cfg!(windows) {
    "check whether Windows has reserved the port (`netsh interface ipv4 show excludedportrange protocol=tcp`)"
} else {
    "check whether you may use the port (those below 1024 usually need root)"
};

fn bind(address: SocketAddr) -> io::Result<Socket> {
    let default_protocol = None;
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, default_protocol)?;
    // On Unix, this option lets a restarted server reuse its port immediately. Windows allows that by default, and
    // there the option would allow taking over a port that is in use.
    socket.set_reuse_address(cfg!(unix))?;
    socket.bind(&address.into())?;
    Ok(socket)
}

/// Listens with an accept queue of length `backlog`.
///
/// # Errors
/// Fails if the address is in use or is not local.
pub fn listen(address: SocketAddr, backlog: i32) -> io::Result<TcpListener> {
    let socket = bind_with_retries(address)?;
    // Windows caps the queue at about 200, unless the length is negated (`SOMAXCONN_HINT`).
    socket.listen(if cfg!(windows) { -backlog } else { backlog })?;
    Ok(socket.into())
}

/// Retries an address that is in use, because [`probe_unbound`] in another process may be holding the port for a moment.
fn bind_with_retries(address: SocketAddr) -> io::Result<Socket> {
    for _ in 0..BIND_RETRIES {
        match bind(address) {
            Err(error) if error.kind() == ErrorKind::AddrInUse => std::thread::sleep(BIND_RETRY_DELAY),
            result => return result,
        }
    }
    bind(address)
}

/// The port check. Briefly binds `address`, and returns whether it is a loopback address without a listener.
fn probe_unbound(address: SocketAddr) -> bool {
    if !address.ip().is_loopback() || bind(address).is_err() {
        return false;
    }
    // The successful bind is not proof: on macOS and Windows, it succeeds even if a socket listens on the wildcard
    // address. So check the same port on both wildcard addresses, and on the IPv6 loopback address.
    let others = [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into(), Ipv6Addr::LOCALHOST.into()];
    !others.into_iter().any(|ip| is_in_use(SocketAddr::new(ip, address.port())))
}

fn is_in_use(address: SocketAddr) -> bool {
    bind(address).is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
}

/// On Windows, completes if a check finds that `address` is a loopback address without a listener. Otherwise it never
/// completes, so race it against a connection attempt.
pub async fn wait_until_unbound(address: SocketAddr) {
    if !USES_PORT_CHECK {
        return std::future::pending().await;
    }
    for delay in PORT_CHECK_DELAYS_MS {
        tokio::time::sleep(Duration::from_millis(delay)).await;
        if probe_unbound(address) {
            return;
        }
    }
    std::future::pending::<()>().await;
}

/// Connects to `address`. A closed loopback port fails within milliseconds, even on Windows, which retries a refused
/// connection for two seconds.
///
/// # Errors
/// Fails like [`TcpStream::connect`].
pub async fn connect(address: SocketAddr) -> io::Result<TcpStream> {
    tokio::select! {
        biased;
        result = TcpStream::connect(address) => result,
        () = wait_until_unbound(address) => Err(ErrorKind::ConnectionRefused.into()),
    }
}

/// Like [`connect`], but blocks for up to `timeout`.
///
/// # Errors
/// Fails like [`std::net::TcpStream::connect_timeout`].
pub fn connect_blocking(address: SocketAddr, timeout: Duration) -> io::Result<std::net::TcpStream> {
    if USES_PORT_CHECK && address.ip().is_loopback() {
        let quick_attempt = std::net::TcpStream::connect_timeout(&address, LOOPBACK_CONNECT_TIMEOUT);
        let is_overdue = quick_attempt.as_ref().is_err_and(|error| error.kind() == ErrorKind::TimedOut);
        if !is_overdue {
            return quick_attempt;
        }
        if probe_unbound(address) {
            return Err(ErrorKind::ConnectionRefused.into());
        }
    }
    std::net::TcpStream::connect_timeout(&address, timeout)
}

/// Returns text to append to a connection error's message, if this system has an additional possible cause for it.
pub fn connect_hint(kind: ErrorKind) -> Option<&'static str> {
    if cfg!(target_os = "macos") && kind == ErrorKind::HostUnreachable {
        Some(", or this terminal lacks the Local Network permission in System Settings > Privacy & Security")
    } else {
        None
    }
}

/// Returns a second handle to the stream's socket.
///
/// # Errors
/// Fails if the process has too many open files.
pub fn duplicate(stream: &TcpStream) -> io::Result<std::net::TcpStream> {
    let socket = SockRef::from(stream).try_clone()?;
    #[cfg(windows)]
    socket.set_nonblocking(true)?;
    Ok(socket.into())
}

/// Makes Linux close the connection when sent data remains unacknowledged for `timeout`. Elsewhere it has no effect, so
/// callers also need a limit of their own.
///
/// # Errors
/// Fails if the socket rejects the option.
#[cfg_attr(not(target_os = "linux"), allow(unused_variables))]
pub fn set_user_timeout(stream: &TcpStream, timeout: Duration) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    SockRef::from(stream).set_tcp_user_timeout(Some(timeout))?;
    Ok(())
}

/// Whether the peer of a non-blocking socket has closed its sending side. Only Linux detects this while received data
/// is still unread.
pub fn has_peer_closed(socket: &std::net::TcpStream) -> bool {
    #[cfg(target_os = "linux")]
    {
        use rustix::event::{PollFd, PollFlags, Timespec, poll};
        let mut descriptors = [PollFd::new(socket, PollFlags::RDHUP)];
        let no_wait = Timespec::default();
        poll(&mut descriptors, Some(&no_wait)).is_ok_and(|ready| ready > 0)
    }
    #[cfg(not(target_os = "linux"))]
    match socket.peek(&mut [0]) {
        Ok(length) => length == 0,
        Err(error) => !matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted),
    }
}

/// What the system reveals about its default IPv4 route.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DefaultRoute {
    /// The names of the interfaces that have a default route in the main routing table.
    Interfaces(Vec<String>),
    /// The source address of traffic to the internet, if there is a route. It may belong to a VPN.
    Source(Option<IpAddr>),
}

/// Looks up the default route, without sending any packets.
pub fn default_route() -> DefaultRoute {
    if cfg!(target_os = "linux") {
        let routes = std::fs::read_to_string("/proc/net/route").unwrap_or_default();
        return DefaultRoute::Interfaces(parse_default_interfaces(&routes));
    }
    DefaultRoute::Source(route_source(INTERNET_ADDRESS))
}

/// An address that only the default route leads to, because it is reserved for documentation (RFC 5737).
pub const INTERNET_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));

/// Returns the source address of traffic to `destination`, or `None` if there is no route. Sends no packets.
pub fn route_source(destination: IpAddr) -> Option<IpAddr> {
    let wildcard: IpAddr =
        if destination.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((wildcard, 0)).ok()?;
    // Connecting a UDP socket only selects a route, so the port is arbitrary.
    socket.connect((destination, 9)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// Whether `address` can be bound, because it belongs to this machine.
pub fn is_local(address: IpAddr) -> bool {
    match bind(SocketAddr::new(address, 0)) {
        Ok(_) => true,
        Err(error) => error.kind() != ErrorKind::AddrNotAvailable,
    }
}

/// Returns the interfaces in the text of `/proc/net/route` that have a route to 0.0.0.0/0.
fn parse_default_interfaces(routes: &str) -> Vec<String> {
    let mut interfaces = Vec::new();
    for line in routes.lines() {
        let columns: Vec<&str> = line.split_whitespace().collect();
        let [interface, destination, _gateway, _flags, _references, _uses, _metric, mask, ..] = columns[..] else {
            continue;
        };
        if destination == "00000000" && mask == "00000000" {
            interfaces.push(interface.to_owned());
        }
    }
    interfaces
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_default_routes_are_parsed() {
        let routes = "Iface\tDestination\tGateway\tFlags\tRefCnt\tUse\tMetric\tMask\tMTU\tWindow\tIRTT\n\
                      wlan0\t00000000\t0101A8C0\t0003\t0\t0\t600\t00000000\t0\t0\t0\n\
                      tun0\t00000000\t0100080A\t0003\t0\t0\t0\t00000080\t0\t0\t0\n\
                      docker0\t000011AC\t00000000\t0001\t0\t0\t0\t0000FFFF\t0\t0\t0\n";
        assert_eq!(parse_default_interfaces(routes), ["wlan0"]);
    }

    #[test]
    fn listening_port_is_bound() {
        let listener = listen((Ipv4Addr::LOCALHOST, 0).into(), 8).unwrap();
        let address = listener.local_addr().unwrap();
        assert!(!probe_unbound(address));
        assert_eq!(listen(address, 8).unwrap_err().kind(), ErrorKind::AddrInUse);
    }
}
