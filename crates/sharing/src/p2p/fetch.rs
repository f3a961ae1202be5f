//! The recipient's side of a transfer: downloads an offered image over any available route, trusting only the owner's
//! key and the file hash.
//!
//! The cluster's copy of the image (its *blob*) is tried first. Then come the *routes* to the owner's machine: each of
//! its addresses, and finally a connection that a node relays.

use std::collections::HashMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use image_cloud_base::time::now;
use image_cloud_protocol::address::HostAndPort;
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::inbox::{InboxRequest, UserPresence};
use image_cloud_protocol::units::format;
use image_cloud_protocol::user::PublicKey;
use parking_lot::Mutex;
use reqwest::header::CONNECTION;
use reqwest::{Client, StatusCode, redirect};

use super::blobs::{BlobFetchError, fetch_from_cluster};
use super::error::P2pTransferError;
use super::offer::{DownloadProgressFn, IncomingOffer};
use super::partial_download::PartialDownload;
use super::{offer_path, relay, tls};
use crate::UserSession;
use crate::output_file::numbered_path;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The maximum time without data from the owner.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// A download is abandoned if it receives fewer than [`MIN_BYTES_PER_WINDOW`] in a window of this length.
const THROUGHPUT_WINDOW: Duration = Duration::from_secs(10);
const MIN_BYTES_PER_WINDOW: u64 = 16 << 10;

/// A route is retried if it delivered at least this many bytes before the connection failed.
const MIN_BYTES_FOR_RETRY: u64 = 64 << 10;

/// HTTP clients keyed by the owner's public key, so that downloads from the same owner reuse connections.
#[derive(Default)]
pub struct P2pHttpClients(Mutex<HashMap<PublicKey, Client>>);

impl P2pHttpClients {
    fn client_for(&self, owner: &PublicKey, session: &UserSession) -> Result<Client, P2pTransferError> {
        let mut cache = self.0.lock();
        if let Some(client) = cache.get(owner) {
            return Ok(client.clone());
        }
        let client = build_client(session, owner)?;
        cache.insert(*owner, client.clone());
        Ok(client)
    }
}

/// Downloads an offered image into an existing `directory`, and returns its path. An interrupted download leaves a partial
/// file, which the next call resumes. `progress` receives the byte count and can cancel the download.
pub async fn fetch(
    session: &UserSession,
    clients: &P2pHttpClients,
    offer: &IncomingOffer,
    directory: &Path,
    progress: &DownloadProgressFn<'_>,
) -> Result<PathBuf, P2pTransferError> {
    let destination = directory.join(&offer.name);
    // An earlier call may have downloaded the image but failed to notify the cluster, or it is offered again.
    let saved_path = if let Some(earlier_download) = find_earlier_download(offer, &destination) {
        if let Some(blob) = &offer.blob {
            // This offer may add the image to an album. The image is saved even if that cannot be learned.
            let _ = session.download_preview_metadata(offer.number, offer.image, offer.bytes, blob).await;
        }
        earlier_download
    } else {
        match fetch_from_cluster(session, offer, &destination, progress).await {
            Ok(path) => path,
            Err(BlobFetchError::Fatal(error)) => return Err(error),
            Err(BlobFetchError::Unavailable(cluster_failure)) => {
                let from_owner = fetch_from_owner(session, clients, offer, &destination, progress).await;
                from_owner.map_err(|error| mention_cluster_failure(error, offer, cluster_failure))?
            }
        }
    };
    // The download has succeeded even if the notification fails.
    if let Err(error) = session.send_inbox_request(&InboxRequest::Fetched { number: offer.number }).await {
        log::warn!("downloaded offer {} but could not notify the cluster: {error}", offer.number);
    }
    Ok(saved_path)
}

/// Looks for the offered file at `destination`, and under the numbered names that it gets if that name is taken.
fn find_earlier_download(offer: &IncomingOffer, destination: &Path) -> Option<PathBuf> {
    let candidates = (1..).map(|number| numbered_path(destination, number));
    candidates.take_while(|path| path.exists()).find(|path| offer.matches_file(path))
}

/// If `error` says that the owner is offline and the cluster should have had a copy, adds why that copy failed.
fn mention_cluster_failure(
    error: P2pTransferError,
    offer: &IncomingOffer,
    cluster_failure: String,
) -> P2pTransferError {
    match error {
        P2pTransferError::Away { owner, until } if offer.blob.is_some() => {
            P2pTransferError::NoCopy { owner, why: cluster_failure, until }
        }
        other => other,
    }
}

/// Downloads the image from the owner's machine.
async fn fetch_from_owner(
    session: &UserSession,
    clients: &P2pHttpClients,
    offer: &IncomingOffer,
    destination: &Path,
    progress: &DownloadProgressFn<'_>,
) -> Result<PathBuf, P2pTransferError> {
    let mut partial = PartialDownload::open(destination, offer.hash, offer.bytes)?;
    let mut result = download_remaining(session, clients, offer, &mut partial, progress).await;
    if result.is_ok() && !partial.has_hash(offer.hash) {
        result = Err(offer.bad_response_error("sent a file that does not match the offer"));
    }
    if let Err(error) = result {
        // Keep the partial file for a later attempt, unless it is empty or cannot be trusted.
        let has_owner_misbehaved = matches!(error, P2pTransferError::Wrong { .. });
        if partial.received() == 0 || has_owner_misbehaved {
            partial.delete();
        }
        return Err(error);
    }
    partial.finish(destination)
}

/// The reason a download attempt failed.
enum AttemptError {
    Route(RouteError),
    /// A non-retryable error.
    Fatal(P2pTransferError),
}

/// A failure that a retry or another route may avoid.
enum RouteError {
    /// The connection could not be established or was lost.
    Connection(String),
    /// The peer did not present the owner's key.
    KeyMismatch,
    /// The response stalled or was not valid HTTP, as described by the text. Another route may still work. A valid
    /// response with the wrong contents is `Fatal` instead.
    StalledOrMalformed(&'static str),
    /// The machine that responded does not have the file, but another of the owner's machines might.
    FileMissing,
}

impl From<P2pTransferError> for AttemptError {
    fn from(error: P2pTransferError) -> Self {
        AttemptError::Fatal(error)
    }
}

impl From<reqwest::Error> for AttemptError {
    fn from(error: reqwest::Error) -> Self {
        AttemptError::Route(classify_http_error(&error))
    }
}

fn classify_http_error(error: &reqwest::Error) -> RouteError {
    // reqwest wraps TLS errors in connection errors and exposes them only in the `Debug` output.
    let details = format!("{error:?}");
    if error.is_connect() {
        if details.contains("InvalidCertificate") || details.contains("InvalidMessage") {
            return RouteError::KeyMismatch;
        }
    } else if error.is_timeout() {
        return RouteError::StalledOrMalformed("stopped sending data");
    } else if details.contains("Parse(") {
        return RouteError::StalledOrMalformed("sent an invalid response");
    }
    RouteError::Connection(root_cause(error))
}

fn root_cause(error: &dyn std::error::Error) -> String {
    match error.source() {
        Some(source) => root_cause(source),
        None => error.to_string(),
    }
}

/// Downloads the rest of the file. Tries each route in turn, and retries a route that made enough progress before
/// failing.
async fn download_remaining(
    session: &UserSession,
    clients: &P2pHttpClients,
    offer: &IncomingOffer,
    partial: &mut PartialDownload,
    progress: &DownloadProgressFn<'_>,
) -> Result<(), P2pTransferError> {
    if partial.remaining() == 0 {
        // An earlier process was killed after downloading the last byte.
        return Ok(());
    }
    let Some(presence) = &offer.presence else {
        return Err(P2pTransferError::Away { owner: offer.owner.name.clone(), until: offer.expiry_text.clone() });
    };
    let http = clients.client_for(&offer.owner.keys.signing, session)?;

    let mut failures = RouteFailures::default();
    for route in find_routes(session, presence).await {
        while partial.remaining() > 0 {
            let received_before = partial.received();
            let result = download_via(&http, &route, session, offer, partial, progress).await;
            let made_progress = partial.received() >= received_before + MIN_BYTES_FOR_RETRY;
            match result {
                Ok(()) => {}
                Err(AttemptError::Fatal(error)) => return Err(error),
                // Retry this route.
                Err(AttemptError::Route(_)) if made_progress => {}
                // Move on to the next route.
                Err(AttemptError::Route(failure)) => {
                    failures.record(&route, failure);
                    break;
                }
            }
        }
        if partial.remaining() == 0 {
            return Ok(());
        }
    }
    Err(failures.into_error(offer, partial.received()))
}

/// The latest failure of each kind on the routes that were tried.
#[derive(Default)]
struct RouteFailures {
    stalled_or_malformed: Option<&'static str>,
    is_file_missing: bool,
    is_key_mismatch: bool,
    connection: Option<String>,
}

impl RouteFailures {
    fn record(&mut self, route: &P2pRoute, failure: RouteError) {
        match failure {
            RouteError::Connection(cause) => self.connection = Some(format!("{route}: {cause}")),
            RouteError::KeyMismatch => self.is_key_mismatch = true,
            RouteError::StalledOrMalformed(description) => self.stalled_or_malformed = Some(description),
            RouteError::FileMissing => self.is_file_missing = true,
        }
    }

    /// Returns the most specific failure of a download that stopped after `received` bytes.
    fn into_error(self, offer: &IncomingOffer, received: u64) -> P2pTransferError {
        if let Some(description) = self.stalled_or_malformed {
            return offer.bad_response_error(description);
        }
        let owner = offer.owner.name.clone();
        if self.is_file_missing {
            return P2pTransferError::Gone { owner };
        }
        if self.is_key_mismatch {
            return P2pTransferError::SomebodyElse { owner };
        }
        let reason = self.connection.unwrap_or_else(|| "no route to the owner".to_owned());
        let resume_note = match received {
            0 => String::new(),
            _ => format!(", and the download will resume from {}", format::format_size(received)),
        };
        P2pTransferError::NotReached { owner, why: reason, until: offer.expiry_text.clone(), kept: resume_note }
    }
}

/// A route to the owner.
enum P2pRoute {
    /// A direct connection to one of the owner's addresses.
    Direct(HostAndPort),
    /// A connection relayed by the node that the owner is listening at.
    Relay(NodeId),
}

impl fmt::Display for P2pRoute {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            P2pRoute::Direct(address) => write!(formatter, "{address}"),
            P2pRoute::Relay(node) => write!(formatter, "via node {node}"),
        }
    }
}

/// Returns the candidate routes to the owner. Loopback addresses refer to this machine, so they are used only if the
/// cluster is local too.
async fn find_routes(session: &UserSession, presence: &UserPresence) -> Vec<P2pRoute> {
    let is_local_cluster = session.cluster.local_addresses().await.iter().all(|ip| ip.is_loopback());
    let addresses = presence.addresses.iter().filter(|address| is_local_cluster || !address.is_loopback()).cloned();
    let relay_route = presence.node.map(P2pRoute::Relay);
    addresses.map(P2pRoute::Direct).chain(relay_route).collect()
}

fn build_client(session: &UserSession, owner: &PublicKey) -> Result<Client, P2pTransferError> {
    let tls_error = |error: &dyn std::fmt::Display| P2pTransferError::Tls(error.to_string());
    let tls = tls::client_config(session.signer().secret(), owner).map_err(|error| tls_error(&error))?;
    Client::builder()
        .tls_backend_preconfigured(tls)
        .http1_only()
        .no_proxy()
        .redirect(redirect::Policy::none())
        .tcp_nodelay(true)
        .connect_timeout(CONNECT_TIMEOUT)
        .read_timeout(READ_TIMEOUT)
        .build()
        .map_err(|error| tls_error(&error))
}

/// Downloads the rest of the file over one route.
async fn download_via(
    http: &Client,
    route: &P2pRoute,
    session: &UserSession,
    offer: &IncomingOffer,
    partial: &mut PartialDownload,
    progress: &DownloadProgressFn<'_>,
) -> Result<(), AttemptError> {
    let url = |address: &HostAndPort| format!("https://{address}{}", offer_path(offer.number, partial.received()));
    let request = match route {
        P2pRoute::Direct(address) => http.get(url(address)),
        P2pRoute::Relay(node) => {
            let relay_address = relay::dial(session, *node, offer.number)
                .await
                .map_err(|cause| AttemptError::Route(RouteError::Connection(cause)))?;
            // A relay serves one download. Keep-alive would leave it open, and the node would have to keep it too.
            http.get(url(&relay_address.into())).header(CONNECTION, "close")
        }
    };

    let mut response = request.send().await?;
    match response.status() {
        StatusCode::OK => {}
        StatusCode::FORBIDDEN => return Err(P2pTransferError::Denied { owner: offer.owner.name.clone() }.into()),
        StatusCode::GONE => return Err(AttemptError::Route(RouteError::FileMissing)),
        StatusCode::SERVICE_UNAVAILABLE => {
            let cause = "the owner's client cannot reach the cluster".to_owned();
            return Err(AttemptError::Route(RouteError::Connection(cause)));
        }
        status => return Err(offer.bad_response_error(format!("responded with status {status}")).into()),
    }
    if response.content_length() != Some(partial.remaining()) {
        return Err(offer.bad_response_error("sent a file whose size does not match the offer").into());
    }

    let mut window_start = now();
    let mut window_start_bytes = partial.received();
    while let Some(chunk) = response.chunk().await? {
        partial.append(&chunk)?;
        if progress(partial.received()).is_break() {
            return Err(P2pTransferError::Stopped { have: partial.received() }.into());
        }
        if now().since(window_start) >= THROUGHPUT_WINDOW {
            if partial.received() - window_start_bytes < MIN_BYTES_PER_WINDOW {
                return Err(offer.bad_response_error("sent data too slowly").into());
            }
            window_start = now();
            window_start_bytes = partial.received();
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
