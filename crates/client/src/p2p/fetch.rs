//! The recipient's side of a transfer: downloads an offered image over any available route, trusting only the owner's
//! key and the file hash.

use std::collections::HashMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::address::Address;
use image_cloud_base::protocol::inbox::{LetterRequest, Presence};
use image_cloud_base::protocol::user::PublicKey;
use image_cloud_base::time::now;
use image_cloud_base::units::format;
use parking_lot::Mutex;
use reqwest::header::CONNECTION;
use reqwest::{Client, StatusCode, redirect};

use super::blobs::{NoCopy, from_cluster};
use super::error::PeerError;
use super::offer::{Offered, Progress};
use super::partial_download::Part;
use super::{path_of, relay, tls};
use crate::sharing::Person;
use crate::sharing::output_file::numbered;

const CONNECTING: Duration = Duration::from_secs(5);

/// The maximum time without data from the owner.
const SILENCE: Duration = Duration::from_secs(10);

/// The minimum accepted throughput, as a window and the bytes required in each window.
const SLOWEST: (Duration, u64) = (Duration::from_secs(10), 16 << 10);

/// A route is retried if it delivered at least this many bytes before the connection failed.
const RETRY_AFTER_BYTES: u64 = 64 << 10;

/// HTTP clients keyed by the owner's public key, so that downloads from the same owner reuse connections.
#[derive(Default)]
pub struct Connections(Mutex<HashMap<PublicKey, Client>>);

impl Connections {
    fn to(&self, owner: &PublicKey, person: &Person) -> Result<Client, PeerError> {
        let mut known = self.0.lock();
        if let Some(client) = known.get(owner) {
            return Ok(client.clone());
        }
        let client = connect(person, owner)?;
        known.insert(*owner, client.clone());
        Ok(client)
    }
}

/// Downloads an offered image into `directory` and returns its path. An interrupted download leaves a partial file,
/// which the next call resumes. `progress` receives the byte count and can cancel the download.
pub async fn fetch(
    person: &Person,
    connections: &Connections,
    offered: &Offered,
    directory: &Path,
    progress: &Progress<'_>,
) -> Result<PathBuf, PeerError> {
    let place = directory.join(&offered.name);
    // The file may have a numeric suffix if another image had the same name.
    let names = (1..).map(|number| numbered(&place, number)).take_while(|name| name.exists());
    let fetched = names.into_iter().find(|name| offered.is_at(name));
    let place = if let Some(place) = fetched {
        // An earlier call downloaded the image but failed to notify the cluster.
        place
    } else {
        match from_cluster(person, offered, &place, progress).await {
            Ok(fetched) => fetched,
            Err(NoCopy::Failed(error)) => return Err(error),
            Err(NoCopy::Why(why)) => match from_owner(person, connections, offered, &place, progress).await {
                Err(PeerError::Away { owner, until }) if offered.kept.is_some() => {
                    return Err(PeerError::NoCopy { owner, why, until });
                }
                fetched => fetched?,
            },
        }
    };
    // The download has succeeded even if the notification fails.
    if let Err(error) = person.write(&LetterRequest::Fetched { number: offered.number }).await {
        log::warn!("{} is fetched, and the cluster does not know it: {error}", offered.number);
    }
    Ok(place)
}

/// Downloads the image from the owner's machine.
async fn from_owner(
    person: &Person,
    connections: &Connections,
    offered: &Offered,
    place: &Path,
    progress: &Progress<'_>,
) -> Result<PathBuf, PeerError> {
    let mut part = Part::open(place, offered.hash, offered.bytes)?;
    let fetched = complete(person, connections, offered, &mut part, progress).await;
    let is_right = || part.is(offered.hash).then_some(());
    let checked = fetched.and_then(|()| is_right().ok_or_else(|| offered.wrong("sent another file than was offered")));
    if let Err(error) = checked {
        if part.have() == 0 || matches!(error, PeerError::Wrong { .. }) {
            part.delete();
        }
        return Err(error);
    }
    part.finish(place)
}

/// The reason a download attempt failed.
enum AttemptFailure {
    /// The connection could not be established or was lost.
    Broken(String),
    /// The peer did not present the owner's key.
    SomebodyElse,
    /// The owner's server misbehaved, as described by the text.
    Wrong(&'static str),
    /// This machine does not have the file, but another of the owner's machines might.
    Gone,
    /// A non-retryable error.
    Failed(PeerError),
}

impl From<PeerError> for AttemptFailure {
    fn from(error: PeerError) -> Self {
        AttemptFailure::Failed(error)
    }
}

impl From<reqwest::Error> for AttemptFailure {
    fn from(error: reqwest::Error) -> Self {
        // reqwest wraps TLS errors in connection errors and exposes them only in the `Debug` output.
        let details = format!("{error:?}");
        match error.is_connect() {
            true if details.contains("InvalidCertificate") || details.contains("InvalidMessage") => {
                AttemptFailure::SomebodyElse
            }
            false if error.is_timeout() => AttemptFailure::Wrong("sends nothing"),
            false if details.contains("Parse(") => AttemptFailure::Wrong("sends nonsense"),
            _ => AttemptFailure::Broken(innermost(&error)),
        }
    }
}

fn innermost(error: &dyn std::error::Error) -> String {
    error.source().map_or_else(|| error.to_string(), innermost)
}

/// Downloads the rest of the file. Tries each route in turn, and retries a route that made enough progress before
/// failing.
async fn complete(
    person: &Person,
    connections: &Connections,
    offered: &Offered,
    part: &mut Part,
    progress: &Progress<'_>,
) -> Result<(), PeerError> {
    if part.missing() == 0 {
        // An earlier process was killed after downloading the last byte.
        return Ok(());
    }
    let owner = || offered.owner.name.clone();
    let presence = offered.presence.as_ref();
    let presence = presence.ok_or_else(|| PeerError::Away { owner: owner(), until: offered.until.clone() })?;
    let http = connections.to(&offered.owner.keys.signing, person)?;
    let (mut why, mut is_somebody_else, mut is_gone, mut wrong) = ("no way leads there".to_owned(), false, false, None);
    for way in ways(person, presence).await {
        while part.missing() > 0 {
            let before = part.have();
            match attempt(&http, &way, person, offered, part, progress).await {
                Ok(()) => {}
                Err(missed)
                    if !matches!(missed, AttemptFailure::Failed(_)) && part.have() >= before + RETRY_AFTER_BYTES => {}
                Err(missed) => {
                    match missed {
                        AttemptFailure::Broken(cause) => why = format!("{way}: {cause}"),
                        AttemptFailure::SomebodyElse => is_somebody_else = true,
                        AttemptFailure::Wrong(what) => wrong = Some(what),
                        AttemptFailure::Gone => is_gone = true,
                        AttemptFailure::Failed(error) => return Err(error),
                    }
                    break;
                }
            }
        }
        if part.missing() == 0 {
            return Ok(());
        }
    }
    if let Some(what) = wrong {
        return Err(offered.wrong(what));
    }
    if is_gone {
        return Err(PeerError::Gone { owner: owner() });
    }
    if is_somebody_else {
        return Err(PeerError::SomebodyElse { owner: owner() });
    }
    let kept = match part.have() {
        0 => String::new(),
        have => format!(", and the {} that have come are kept", format::size(have)),
    };
    Err(PeerError::NotReached { owner: owner(), why, until: offered.until.clone(), kept })
}

/// A route to the owner.
enum Way {
    /// A direct connection to one of the owner's addresses.
    To(Address),
    /// A connection relayed by the node that the owner is listening at.
    Through(NodeId),
}

impl fmt::Display for Way {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Way::To(address) => write!(formatter, "{address}"),
            Way::Through(node) => write!(formatter, "through node {node}"),
        }
    }
}

/// Returns the candidate routes to the owner. Loopback addresses refer to this machine, so they are used only if the
/// cluster is local too.
async fn ways(person: &Person, presence: &Presence) -> Vec<Way> {
    let is_here = person.cluster.addresses_here().await.iter().all(|own| own.is_loopback());
    let direct = presence.addresses.iter().filter(|address| is_here || !address.is_loopback()).cloned();
    direct.map(Way::To).chain(presence.node.map(Way::Through)).collect()
}

fn connect(person: &Person, owner: &PublicKey) -> Result<Client, PeerError> {
    let unusable = |error: &dyn std::fmt::Display| PeerError::Tls(error.to_string());
    let tls = tls::calling(person.signer().secret(), owner).map_err(|error| unusable(&error))?;
    Client::builder()
        .tls_backend_preconfigured(tls)
        .http1_only()
        .no_proxy()
        .redirect(redirect::Policy::none())
        .tcp_nodelay(true)
        .connect_timeout(CONNECTING)
        .read_timeout(SILENCE)
        .build()
        .map_err(|error| unusable(&error))
}

/// Downloads the rest of the file over one route.
async fn attempt(
    http: &Client,
    way: &Way,
    person: &Person,
    offered: &Offered,
    part: &mut Part,
    progress: &Progress<'_>,
) -> Result<(), AttemptFailure> {
    let owner = || offered.owner.name.clone();
    let url = |address: &Address| format!("https://{address}{}", path_of(offered.number, part.have()));
    let request = match way {
        Way::To(address) => http.get(url(address)),
        // Each image uses its own relay, which the node holds until it is closed, so disable keep-alive.
        Way::Through(node) => {
            let line = relay::call(person, *node, offered.number).await.map_err(AttemptFailure::Broken)?;
            http.get(url(&line.into())).header(CONNECTION, "close")
        }
    };
    let mut answer = request.send().await?;
    match answer.status() {
        StatusCode::OK => {}
        StatusCode::FORBIDDEN => return Err(PeerError::Denied { owner: owner() }.into()),
        StatusCode::GONE => return Err(AttemptFailure::Gone),
        StatusCode::SERVICE_UNAVAILABLE => {
            return Err(AttemptFailure::Broken("the program there reaches no node".to_owned()));
        }
        status => return Err(offered.wrong(format!("answers with status {status}")).into()),
    }
    if answer.content_length() != Some(part.missing()) {
        return Err(offered.wrong("sends more or less than was offered").into());
    }
    let (mut since, mut then) = (now(), part.have());
    while let Some(piece) = answer.chunk().await? {
        part.add(&piece)?;
        if progress(part.have()).is_break() {
            return Err(PeerError::Stopped { have: part.have() }.into());
        }
        let (time, least) = SLOWEST;
        if now().since(since) >= time {
            if part.have() - then < least {
                return Err(offered.wrong("sends too slowly").into());
            }
            (since, then) = (now(), part.have());
        }
    }
    Ok(())
}
