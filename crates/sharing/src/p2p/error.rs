//! The error type for peer-to-peer image transfers.
//!
//! In all variants, `number` is the offer's inbox item number, `until` is its expiry, and `owner` is its sender's name.

use std::io::{self, ErrorKind};
use std::path::PathBuf;

use image_cloud_protocol::units::format;
use thiserror::Error;

use crate::SharingError;
use crate::output_file::OutputWriteError;

/// An error from serving or fetching an offered image.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum P2pTransferError {
    /// An error from the user's session with the cluster.
    #[error(transparent)]
    People(#[from] SharingError),
    /// The downloaded file could not be moved to its destination.
    #[error(transparent)]
    Sink(#[from] OutputWriteError),
    #[error("inbox item {number} is not an offer addressed to you; hint: run `client inbox` to list your offers")]
    NoOffer { number: u64 },
    #[error("offer {number} is closed: {why}")]
    Over { number: u64, why: String },
    #[error("{owner} is offline (the offer is valid until {until}); hint: run `client inbox` to see who is online")]
    Away { owner: String, until: String },
    #[error(
        "cannot download the cluster's copy ({why}), and {owner} is offline; hint: try again later (the offer is \
         valid until {until})"
    )]
    NoCopy { owner: String, why: String, until: String },
    /// `kept` is a clause that says where the download will resume. It is empty if nothing was received.
    #[error("cannot reach {owner} ({why}); hint: try again later (the offer is valid until {until}{kept})")]
    NotReached { owner: String, why: String, until: String, kept: String },
    #[error(
        "the peer at {owner}'s address did not present {owner}'s key, so nothing was downloaded; hint: try again \
         when {owner} is reachable"
    )]
    SomebodyElse { owner: String },
    #[error(
        "{owner}'s client denied the download; hint: run `client inbox` and `client whoami` to check whether the \
         offer was withdrawn or your keys were replaced"
    )]
    Denied { owner: String },
    #[error(
        "the file was moved, changed or deleted on the computer that {owner} is serving from; hint: try again when \
         {owner}'s other computers are online, or ask {owner} to share it again"
    )]
    Gone { owner: String },
    /// The owner's server misbehaved. `what` describes how, e.g. "sent data too slowly".
    #[error("{owner} {what}, so the download was discarded; hint: ask {owner} to share it again")]
    Wrong { owner: String, what: String },
    /// The partial file could not be written. `missing` is the formatted size of the data that it still lacks.
    #[error("cannot write {}: {source} ({missing} remaining); hint: {}, then run the command again to resume", .path.display(), write_error_hint(.source))]
    Disk { path: PathBuf, source: io::Error, missing: String },
    /// The caller canceled the download after `have` bytes.
    #[error("download interrupted after {}; hint: run the command again to resume", format::format_size(*.have))]
    Stopped { have: u64 },
    #[error("another process is downloading this image to {}; hint: wait for it to finish, or stop it", .path.display())]
    Twice { path: PathBuf },
    #[error("cannot listen on port {port}: {source}; hint: choose another port with --port")]
    Port { port: u16, source: io::Error },
    #[error("cannot set up TLS: {0}")]
    Tls(String),
}

fn write_error_hint(error: &io::Error) -> &'static str {
    match error.kind() {
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded | ErrorKind::FileTooLarge => "free up disk space",
        _ => "choose another directory with -o",
    }
}
