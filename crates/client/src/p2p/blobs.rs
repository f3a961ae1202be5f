//! Downloads an offered image from the cluster's blob store, which works while the owner is offline.

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::timeout;

use super::error::PeerError;
use super::offer::{Offered, Progress};
use super::partial_download::Part;
use crate::sharing::{Glimpse, Person, glimpse_begins};

/// The maximum time without data from a node.
const SILENCE: Duration = Duration::from_secs(15);

/// The maximum number of times a download is started or resumed. Each attempt may use a different node.
const ATTEMPTS: usize = 6;

/// An error from downloading a blob.
pub enum NoCopy {
    /// The blob does not exist or no node can serve it.
    Why(String),
    /// An error that fetching from the owner would not avoid.
    Failed(PeerError),
}

impl From<PeerError> for NoCopy {
    fn from(error: PeerError) -> Self {
        NoCopy::Failed(error)
    }
}

/// Downloads the offer's blob and unseals it with the blob key. A partial download is retained for the next call.
pub async fn from_cluster(
    person: &Person,
    offered: &Offered,
    place: &Path,
    progress: &Progress<'_>,
) -> Result<PathBuf, NoCopy> {
    let why = |why: &str| NoCopy::Why(why.to_owned());
    let kept = offered.kept.as_ref().ok_or_else(|| why("there is none"))?;
    let key = person.second_key(offered.image, kept);
    let key = key.ok_or_else(|| why("it is for keys that are not on this machine"))?;
    let mut failed = why("no node sends it");
    for _ in 0..ATTEMPTS {
        let mut part = Part::open(place, kept.file.hash, kept.file.bytes)?;
        let fetched = rest(person, offered.number, &mut part, progress).await;
        if let Err(NoCopy::Failed(error)) = fetched {
            return Err(error.into());
        }
        if part.missing() > 0 {
            let has_nothing = part.have() == 0;
            if has_nothing {
                part.delete();
            }
            match fetched {
                // Every node has been tried, and none has the blob.
                Err(error) if has_nothing => return Err(error),
                Err(error) => failed = error,
                Ok(()) => {}
            }
            continue;
        }
        let mut content = if part.is(kept.file.hash) { part.content()? } else { Vec::new() };
        part.delete();
        let picture_ends = usize::try_from(glimpse_begins(offered.bytes)).unwrap_or(usize::MAX).min(content.len());
        let glimpse = Glimpse::open(&content.split_off(picture_ends), &key);
        let Some(picture) = key.open(content) else {
            failed = why("it is damaged");
            continue;
        };
        let mut whole = Part::open(place, offered.hash, offered.bytes)?;
        whole.restart()?;
        whole.add(&picture)?;
        if whole.is(offered.hash) {
            // Failing to cache the preview does not fail the download.
            let _ = glimpse.map(|glimpse| person.identity.keep_glimpse(offered.image, &glimpse));
            return Ok(whole.finish(place)?);
        }
        whole.delete();
        return Err(why("it is another file than was offered"));
    }
    Err(failed)
}

/// Downloads the remaining bytes until the end of the blob or a connection failure.
async fn rest(person: &Person, number: u64, part: &mut Part, progress: &Progress<'_>) -> Result<(), NoCopy> {
    if part.missing() == 0 {
        return Ok(());
    }
    let answer = person.cluster.kept(person.signer(), number, part.have()).await;
    let mut answer = answer.map_err(|error| NoCopy::Why(error.reason()))?;
    if answer.content_length() != Some(part.missing()) {
        return Err(NoCopy::Why("a node sends more or less than was offered".to_owned()));
    }
    let broken = |why: &dyn std::fmt::Display| NoCopy::Why(format!("the connection broke off: {why}"));
    loop {
        let piece = timeout(SILENCE, answer.chunk()).await.map_err(|_| broken(&"a node fell silent"))?;
        let Some(piece) = piece.map_err(|error| broken(&error))? else { return Ok(()) };
        part.add(&piece)?;
        if progress(part.have()) == ControlFlow::Break(()) {
            return Err(NoCopy::Failed(PeerError::Stopped { have: part.have() }));
        }
    }
}
