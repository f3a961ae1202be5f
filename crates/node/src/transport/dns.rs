//! DNS resolution. Results are not cached, because a host's IP address may change between connections.

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};

use image_cloud_base::protocol::address::HostAndPort;
use parking_lot::{Mutex, MutexGuard};
use thiserror::Error;
use tokio::sync::watch;

/// A failed DNS lookup.
#[derive(Clone, Debug, Error)]
#[error("cannot resolve {host}: {reason}")]
pub struct DnsLookupError {
    host: String,
    reason: String,
}

type DnsLookupResult = Result<Vec<SocketAddr>, DnsLookupError>;
type PendingDnsLookups = BTreeMap<HostAndPort, watch::Receiver<Option<DnsLookupResult>>>;

/// In-flight lookups. Concurrent lookups of the same name are deduplicated, so a hung resolver ties up one thread per
/// name rather than one per attempt.
static PENDING_LOOKUPS: Mutex<PendingDnsLookups> = Mutex::new(BTreeMap::new());

fn pending_lookups() -> MutexGuard<'static, PendingDnsLookups> {
    PENDING_LOOKUPS.lock()
}

/// Resolves an address, with the preferred result first. Blocks the calling thread, possibly for many seconds.
pub fn resolve_blocking(address: &HostAndPort) -> DnsLookupResult {
    match address.to_socket_addr() {
        Some(socket_addr) => Ok(vec![socket_addr]),
        None => {
            let result = (address.host(), address.port()).to_socket_addrs();
            result.map(Iterator::collect).map_err(|error| resolve_error(address, &error))
        }
    }
}

/// Async version of [`resolve_blocking`]. The caller is responsible for the timeout.
pub async fn resolve(address: &HostAndPort) -> DnsLookupResult {
    if let Some(socket_addr) = address.to_socket_addr() {
        return Ok(vec![socket_addr]);
    }
    let mut receiver = start_lookup(address).map_err(|error| resolve_error(address, &error))?;
    let result = receiver.wait_for(Option::is_some).await.ok().and_then(|result| result.clone());
    result.unwrap_or_else(|| Err(resolve_error(address, &io::ErrorKind::Interrupted.into())))
}

/// Returns an error if `address` is still being resolved. Used to attribute a connect timeout to DNS.
pub fn pending_lookup_error(address: &HostAndPort) -> Option<DnsLookupError> {
    let is_pending = pending_lookups().contains_key(address);
    is_pending.then(|| DnsLookupError { host: address.host(), reason: "DNS lookup is still pending".to_owned() })
}

/// Starts a lookup on a dedicated thread, or joins the one in flight. On tokio's blocking pool, a hung lookup would
/// delay shutdown.
fn start_lookup(address: &HostAndPort) -> io::Result<watch::Receiver<Option<DnsLookupResult>>> {
    let mut lookups = pending_lookups();
    if let Some(receiver) = lookups.get(address) {
        return Ok(receiver.clone());
    }
    let (sender, receiver) = watch::channel(None);
    let query = address.clone();
    std::thread::Builder::new().name("resolver".to_owned()).spawn(move || {
        let result = resolve_blocking(&query);
        pending_lookups().remove(&query);
        sender.send_replace(Some(result));
    })?;
    lookups.insert(address.clone(), receiver.clone());
    Ok(receiver)
}

fn resolve_error(address: &HostAndPort, error: &io::Error) -> DnsLookupError {
    DnsLookupError { host: address.host(), reason: error.to_string() }
}
