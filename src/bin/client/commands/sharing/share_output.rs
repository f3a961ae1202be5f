//! Prints the progress and the outcome of `client share` and `client album`.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::OnceLock;

use image_cloud_base::units::format::pluralize;
use image_cloud_client::Cluster;
use image_cloud_client::sharing::output_file::OutputDestination;
use image_cloud_client::sharing::{
    AlbumRemoval, LinkChange, ShareEvent, ShareFailure, ShareOutcome, SharedImage, SharedLink, UserSession,
};
use indicatif::ProgressBar;
use serde_json::{Value, json};

use crate::support::exit_codes::{CliExitCode, CommandError, with_user_flag};
use crate::support::input_files::extension_warning;
use crate::support::output::{date, format_size};
use crate::support::progress::{explain_timeout, progress_line, show_count};
use crate::support::report::{Report, Reporter, warn};

pub struct SharePrinter<'a> {
    reporter: Reporter,
    owner: &'a str,
    album: Option<&'a str>,
    cluster: &'a Cluster,
    pub bar: ProgressBar,
    print_error: OnceLock<CommandError>,
}

impl<'a> SharePrinter<'a> {
    pub fn new(reporter: Reporter, session: &'a UserSession, album: Option<&'a str>) -> SharePrinter<'a> {
        let (owner, cluster) = (session.identity.name(), &session.cluster);
        SharePrinter { reporter, owner, album, cluster, bar: progress_line(), print_error: OnceLock::new() }
    }

    pub fn print(&self, event: ShareEvent<'_>) {
        let report = match event {
            ShareEvent::Progress { done, total } => return show_count(&self.bar, done, total),
            ShareEvent::Warning(warning) => {
                return self.bar.suspend(|| warn(with_user_flag(&warning.to_string(), Some(self.owner))));
            }
            ShareEvent::Image(image) => self.image_report(image),
            ShareEvent::Link(link) => self.link_report(link),
            ShareEvent::Removal(removal) => self.removal_report(removal),
            _ => return,
        };
        let report = if self.album.is_some() { report.field("album", self.album) } else { report };
        if let Err(error) = self.bar.suspend(|| self.reporter.print(&report)) {
            self.print_error.get_or_init(|| error);
        }
    }

    /// Removes the progress bar, and fails if anything failed. `input_count` is the number of images given.
    pub fn finish(self, outcome: ShareOutcome, input_count: usize) -> Result<(), CommandError> {
        self.bar.finish_and_clear();
        if let Some(error) = self.print_error.into_inner() {
            return Err(error);
        }
        let has_results = !(outcome.images.is_empty() && outcome.links.is_empty() && outcome.removals.is_empty());
        let failed_images: BTreeSet<String> =
            outcome.failures.iter().filter_map(|failure| failure.image.clone()).collect();
        let has_general_failure = outcome.failures.iter().any(|failure| failure.image.is_none());
        if has_general_failure
            && input_count > outcome.images.len().max(1)
            && outcome.links.is_empty()
            && !self.reporter.is_json
        {
            warn(format!(
                "stopped after {} of {input_count} images; hint: share the others again",
                outcome.images.len()
            ));
        }
        let mut messages = BTreeSet::new();
        let errors = outcome.failures.into_iter().map(|failure| explain_timeout(self.cluster, command_error(failure)));
        let mut errors: Vec<CommandError> = errors.filter(|error| messages.insert(error.message.clone())).collect();
        let Some(last) = errors.last().cloned() else { return Ok(()) };
        let summary = if has_general_failure || (errors.len() == 1 && input_count <= 1) {
            errors.pop();
            last
        } else {
            let has_common_exit_code = !has_results && errors.iter().all(|error| error.exit == last.exit);
            let exit = if has_common_exit_code { last.exit } else { CliExitCode::Failure };
            let failed = pluralize(failed_images.len() as u64, "image", "images");
            let others = if has_results { "; the rest succeeded" } else { "" };
            CommandError::new(exit, format!("{failed} could not be shared{others}"))
        };
        Err(CommandError { causes: errors.into_iter().filter_map(|error| error.message).collect(), ..summary })
    }

    fn image_report(&self, shared: &SharedImage) -> Report {
        let (input, output) = (&shared.input, shared.file.display().to_string());
        let recipients: Vec<Value> =
            shared.offers.iter().map(|offer| json!({ "user": offer.user, "views": offer.views })).collect();
        let offers: Vec<Value> =
            shared.offers.iter().map(|offer| json!({ "user": offer.user, "offer": offer.number })).collect();
        let fields = json!({
            "input": input, "output": output, "output_bytes": shared.file_bytes, "image": shared.image,
            "already_encrypted": shared.encryption.is_none(), "owner": self.owner, "recipients": recipients,
            "offers": offers, "stored_in_cluster": shared.is_stored, "expires_unix_ms": shared.expires,
            "album": self.album
        });
        let report = Report::new("shared", fields).printed_warnings(shared.warnings.iter().map(ToString::to_string));
        let report = match shared.encryption {
            None => report.message(format!("{output} is already encrypted")),
            Some((input_bytes, duration)) => {
                let (input_size, output_size) = (format_size(input_bytes), format_size(shared.file_bytes));
                report
                    .field("input_bytes", input_bytes)
                    .field("node", Value::Null)
                    .field("duration_ms", duration.as_millis() as u64)
                    .message(format!("encrypted {input} ({input_size}) locally: {output} ({output_size})"))
                    .warnings(extension_warning(&OutputDestination::New(shared.file.clone())))
            }
        };
        let names: Vec<&str> = shared.offers.iter().map(|offer| offer.user.as_str()).collect();
        if names.is_empty() { report } else { report.append(&format!("; offered to {}", names.join(", "))) }
    }

    fn link_report(&self, link: &SharedLink) -> Report {
        let SharedLink { number, recipient, url, views, until, image_count, .. } = link;
        let view_limit = views.map_or_else(|| "unlimited views".to_owned(), |views| pluralize(views, "view", "views"));
        let terms = format!("{view_limit}, expires {}", date(*until));
        let fields = json!({
            "link": number, "recipient": recipient, "url": url, "views": views, "expires_unix_ms": until,
            "image_count": image_count
        });
        let report = match &link.change {
            LinkChange::Created => Report::new("link_created", fields)
                .message(format!("Share link for {recipient} ({terms}). Anyone who has this link can use it:"))
                .output(url),
            LinkChange::Extended(images) => {
                let added = pluralize(images.len() as u64, "image", "images");
                Report::new("link_updated", fields)
                    .field("images", images)
                    .message(format!("updated the share link for {recipient}: added {added}"))
            }
            LinkChange::Renewed => Report::new("link_reset", fields)
                .message(format!(
                    "the share link for {recipient} now expires {}; its views are unchanged:",
                    date(*until)
                ))
                .output(url),
            _ => {
                let album = self.album.unwrap_or_default();
                Report::new("link_reset", fields)
                    .message(format!("{recipient} already has a share link to {album}; it was reset ({terms}):"))
                    .output(url)
            }
        };
        report.printed_warnings(link.warnings.iter().map(ToString::to_string))
    }

    fn removal_report(&self, removal: &AlbumRemoval) -> Report {
        let album = self.album.unwrap_or_default();
        match removal {
            AlbumRemoval::Recipient(name) => Report::new("recipient_removed", json!({ "recipient": name }))
                .message(format!("revoked {name}'s access to album {album}")),
            AlbumRemoval::Image { selector, image } => {
                Report::new("images_removed", json!({ "input": selector, "images": [image] }))
                    .message(format!("removed {selector} from album {album}"))
            }
            _ => Report::new("album_deleted", json!({}))
                .message(format!("deleted album {album}; its image files were not removed")),
        }
    }
}

fn command_error(failure: ShareFailure) -> CommandError {
    let error = CommandError::from(failure.error);
    match failure.image {
        Some(image) => error.with_path(Path::new(&image)),
        None => error,
    }
}
