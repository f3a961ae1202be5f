//! The error type for peer-to-peer image transfers.

use std::io::{self, ErrorKind};
use std::path::PathBuf;

use image_cloud_base::units::format;
use thiserror::Error;

use crate::sharing::SharingError;
use crate::sharing::output_file::SinkError;

/// An error from serving or fetching an offered image.
#[derive(Debug, Error)]
pub enum TransferError {
    #[error(transparent)]
    People(#[from] SharingError),
    #[error(transparent)]
    Sink(#[from] SinkError),
    #[error("{number} offers you no picture: `client inbox` shows what does")]
    NoOffer { number: u64 },
    #[error("{number} is over: {why}")]
    Over { number: u64, why: String },
    #[error("{owner} is away; the offer stays until {until}: `client inbox` shows who is here")]
    Away { owner: String, until: String },
    #[error(
        "the cluster's copy did not come ({why}), and {owner} is away; the offer stays until {until}: run this again later"
    )]
    NoCopy { owner: String, why: String, until: String },
    #[error("{owner} was not reached ({why}); the offer stays until {until}{kept}: run this again later")]
    NotReached { owner: String, why: String, until: String, kept: String },
    #[error(
        "who answers in {owner}'s place does not have {owner}'s key: nothing was taken from there; run this again when {owner} is reached"
    )]
    SomebodyElse { owner: String },
    #[error(
        "{owner}'s program does not hand it out to you: was the offer withdrawn, or were keys replaced? `client whoami` and `client inbox` tell"
    )]
    Denied { owner: String },
    #[error(
        "{owner} has moved, changed or deleted the file on the computer that answers: run this again when {owner}'s other computers are on, or \
         ask {owner} to share it again"
    )]
    Gone { owner: String },
    #[error("{owner} {what}; the copy was deleted: ask {owner} to share it again")]
    Wrong { owner: String, what: String },
    #[error("cannot write {}: {source}; {missing} are missing: {}, and run this again to go on", .path.display(), remedy(.source))]
    Disk { path: PathBuf, source: io::Error, missing: String },
    #[error("it was stopped after {}: run this again to go on", format::format_size(*.have))]
    Stopped { have: u64 },
    #[error("another program fetches this picture at the moment, and writes {}: wait for it, or end it", .path.display())]
    Twice { path: PathBuf },
    #[error("cannot listen on port {port}: {source}; choose another one with --port")]
    Port { port: u16, source: io::Error },
    #[error("cannot set up TLS: {0}")]
    Tls(String),
}

/// Suggests a fix for a write error.
fn remedy(error: &io::Error) -> &'static str {
    match error.kind() {
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded | ErrorKind::FileTooLarge => "make room for them",
        _ => "name another directory with -o",
    }
}
