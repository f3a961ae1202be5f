//! DNS resolution. Each connection starts a lookup, because a host's IP address may change. If that is slow, as it often
//! is for `.local` names, the connection uses the previous result.

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::time::Duration;

use image_cloud_protocol::address::HostAndPort;
use parking_lot::Mutex;
use thiserror::Error;
use tokio::sync::watch;

use crate::platform::process::threads;

/// How long to wait for a lookup before using the previous result. A working resolver responds sooner, and even the
/// shortest connect timeout still leaves time for a handshake.
const FRESH_RESULT_TIMEOUT: Duration = Duration::from_millis(100);

/// A failed DNS lookup.
#[derive(Clone, Debug, Error)]
#[error("cannot resolve {host}: {reason}")]
pub struct DnsLookupError {
    host: String,
    reason: String,
}

type DnsLookupResult = Result<Vec<SocketAddr>, DnsLookupError>;

/// A channel that holds `None` until the lookup completes.
type PendingLookup = watch::Receiver<Option<DnsLookupResult>>;

/// The running lookup and the last completed lookup of one address.
#[derive(Default)]
struct Lookups {
    /// Concurrent callers share this lookup, so a hung resolver ties up one thread per name rather than one per attempt.
    pending: Option<PendingLookup>,
    previous: Option<DnsLookupResult>,
}

static LOOKUPS: Mutex<BTreeMap<HostAndPort, Lookups>> = Mutex::new(BTreeMap::new());

/// Resolves an address, with the preferred result first. Blocks the calling thread, possibly for many seconds.
pub fn resolve_blocking(address: &HostAndPort) -> DnsLookupResult {
    match address.to_socket_addr() {
        Some(socket_addr) => Ok(vec![socket_addr]),
        None => {
            let result = (address.host(), address.port()).to_socket_addrs();
            result.map(Iterator::collect).map_err(|error| lookup_error(address, &error))
        }
    }
}

/// Async version of [`resolve_blocking`]. The caller is responsible for the timeout.
pub async fn resolve(address: &HostAndPort) -> DnsLookupResult {
    if let Some(socket_addr) = address.to_socket_addr() {
        return Ok(vec![socket_addr]);
    }
    resolve_with(address, resolve_blocking).await
}

async fn resolve_with(address: &HostAndPort, look_up: fn(&HostAndPort) -> DnsLookupResult) -> DnsLookupResult {
    let mut receiver = start_or_join_lookup(address, look_up).map_err(|error| lookup_error(address, &error))?;
    let fallback = async {
        tokio::time::sleep(FRESH_RESULT_TIMEOUT).await;
        previous_addresses(address)
    };
    tokio::select! {
        biased;
        received = receiver.wait_for(Option::is_some) => match received.as_deref() {
            Ok(Some(result)) => result.clone(),
            // The resolver thread exited without a result.
            _ => Err(lookup_error(address, &io::ErrorKind::Interrupted.into())),
        },
        // Without previous addresses, this branch is disabled and the wait for the lookup continues.
        Some(addresses) = fallback => Ok(addresses),
    }
}

/// Returns the result of the last completed lookup, if it succeeded.
fn previous_addresses(address: &HostAndPort) -> Option<Vec<SocketAddr>> {
    let previous = LOOKUPS.lock().get(address)?.previous.clone()?;
    previous.ok()
}

/// Returns an error if a connection to `address` is waiting for a lookup. Used to attribute a connect timeout to DNS.
pub fn pending_lookup_error(address: &HostAndPort) -> Option<DnsLookupError> {
    let previous = match LOOKUPS.lock().get(address) {
        Some(lookups) if lookups.pending.is_some() => lookups.previous.clone(),
        _ => return None,
    };
    match previous {
        // The connection uses the previous addresses instead of waiting.
        Some(Ok(_)) => None,
        // The previous failure is the best explanation for the wait.
        Some(Err(error)) => Some(error),
        None => Some(DnsLookupError { host: address.host(), reason: "DNS lookup is still pending".to_owned() }),
    }
}

/// Starts a lookup on a dedicated thread, or joins the one in flight. On tokio's blocking pool, a hung lookup would
/// delay shutdown.
fn start_or_join_lookup(
    address: &HostAndPort,
    look_up: fn(&HostAndPort) -> DnsLookupResult,
) -> io::Result<PendingLookup> {
    let mut lookups_by_address = LOOKUPS.lock();
    let pending = &mut lookups_by_address.entry(address.clone()).or_default().pending;
    if let Some(receiver) = pending {
        return Ok(receiver.clone());
    }
    let (sender, receiver) = watch::channel(None);
    let address = address.clone();
    threads::spawn("resolver", move || {
        let result = look_up(&address);
        LOOKUPS.lock().insert(address, Lookups { pending: None, previous: Some(result.clone()) });
        sender.send_replace(Some(result));
    })?;
    *pending = Some(receiver.clone());
    Ok(receiver)
}

fn lookup_error(address: &HostAndPort, error: &io::Error) -> DnsLookupError {
    DnsLookupError { host: address.host(), reason: error.to_string() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn slow_lookup_is_named_at_first_and_then_bypassed() {
        static RESOLVER: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
        let name = HostAndPort::Name("slow.local".to_owned(), 1);
        let resolve = || {
            resolve_with(&name, |_| {
                let _turn = RESOLVER.blocking_lock();
                Ok(vec![([10, 0, 0, 1], 1).into()])
            })
        };
        let stall = RESOLVER.lock().await;
        assert!(
            tokio::time::timeout(Duration::ZERO, resolve()).await.is_err() && pending_lookup_error(&name).is_some()
        );
        drop(stall);
        let first = resolve().await.unwrap();
        let _stall = RESOLVER.lock().await;
        assert_eq!(resolve().await.unwrap(), first);
        assert!(pending_lookup_error(&name).is_none());
    }

    #[tokio::test]
    async fn each_completed_lookup_replaces_the_previous_result() {
        let name = HostAndPort::Name("moving.local".to_owned(), 1);
        let fail: fn(&HostAndPort) -> DnsLookupResult = |name| Err(lookup_error(name, &io::ErrorKind::NotFound.into()));
        let first: fn(&HostAndPort) -> DnsLookupResult = |_| Ok(vec![SocketAddr::from(([10, 0, 0, 1], 1))]);
        let second: fn(&HostAndPort) -> DnsLookupResult = |_| Ok(vec![SocketAddr::from(([10, 0, 0, 2], 1))]);
        for look_up in [fail, first, second, fail] {
            let expected = look_up(&name).ok();
            // `resolve_with` would fall back to the previous result on a slow computer.
            let mut receiver = start_or_join_lookup(&name, look_up).unwrap();
            let result: Option<DnsLookupResult> = receiver.wait_for(Option::is_some).await.unwrap().clone();
            assert_eq!(result.unwrap().ok(), expected);
            assert_eq!(previous_addresses(&name), expected);
            assert!(pending_lookup_error(&name).is_none());
        }
    }
}
