//! DNS resolution. Results are not cached, because a host's IP address may change between connections.

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};

use image_cloud_base::protocol::address::Address;
use parking_lot::{Mutex, MutexGuard};
use thiserror::Error;
use tokio::sync::watch;

/// A failed DNS lookup.
#[derive(Clone, Debug, Error)]
#[error("{name} has no address: {why}")]
pub struct NoAddress {
    name: String,
    why: String,
}

type Found = Result<Vec<SocketAddr>, NoAddress>;
type LookUps = BTreeMap<Address, watch::Receiver<Option<Found>>>;

/// In-flight lookups. Concurrent lookups of the same name are deduplicated, so a hung resolver ties up one thread per
/// name rather than one per attempt.
static UNDER_WAY: Mutex<LookUps> = Mutex::new(BTreeMap::new());

fn under_way() -> MutexGuard<'static, LookUps> {
    UNDER_WAY.lock()
}

/// Resolves an address, with the preferred result first. Blocks the calling thread, possibly for many seconds.
pub fn look_up(address: &Address) -> Found {
    match address.fixed() {
        Some(fixed) => Ok(vec![fixed]),
        None => {
            let found = (address.host(), address.port()).to_socket_addrs();
            found.map(Iterator::collect).map_err(|error| no_address(address, &error))
        }
    }
}

/// Async version of [`look_up`]. The caller is responsible for the timeout.
pub async fn resolve(address: &Address) -> Found {
    if let Some(fixed) = address.fixed() {
        return Ok(vec![fixed]);
    }
    let mut answer = begin(address).map_err(|error| no_address(address, &error))?;
    let answered = answer.wait_for(Option::is_some).await.ok().and_then(|found| found.clone());
    answered.unwrap_or_else(|| Err(no_address(address, &io::ErrorKind::Interrupted.into())))
}

/// Returns an error if `address` is still being resolved. Used to attribute a connect timeout to DNS.
pub fn unanswered(address: &Address) -> Option<NoAddress> {
    let is_asked = under_way().contains_key(address);
    is_asked.then(|| NoAddress { name: address.host(), why: "the resolver has not answered yet".to_owned() })
}

/// Starts a lookup on a dedicated thread, or joins the one in flight. On tokio's blocking pool, a hung lookup would
/// delay shutdown.
fn begin(address: &Address) -> io::Result<watch::Receiver<Option<Found>>> {
    let mut look_ups = under_way();
    if let Some(answer) = look_ups.get(address) {
        return Ok(answer.clone());
    }
    let (sender, answer) = watch::channel(None);
    let asked = address.clone();
    std::thread::Builder::new().name("resolver".to_owned()).spawn(move || {
        let found = look_up(&asked);
        under_way().remove(&asked);
        sender.send_replace(Some(found));
    })?;
    look_ups.insert(address.clone(), answer.clone());
    Ok(answer)
}

fn no_address(address: &Address, error: &io::Error) -> NoAddress {
    NoAddress { name: address.host(), why: error.to_string() }
}
