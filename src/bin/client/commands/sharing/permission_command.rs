//! Runs a command that changes an owner's permissions, and words its results.

use std::cell::Cell;
use std::path::Path;
use std::time::Duration;

use image_cloud_protocol::id::RequestId;
use image_cloud_protocol::units::format::{list_names, pluralize};
use image_cloud_protocol::user::UnixMillis;
use image_cloud_sharing::batch::{BatchError, PlannedImage};
use image_cloud_sharing::photos::{AppliedChange, PermissionChange, PermissionChanges, WithheldImage, WithheldReason};
use image_cloud_sharing::{RemovedGrantee, ShareError, SharingError};
use serde_json::json;

use super::view::format_views_left;
use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::{CliExitCode, CommandError, all_withheld_error, with_user_flag};
use crate::support::image_arguments::ImagePaths;
use crate::support::image_batch::{ImageBatch, Planner, notify_resuming};
use crate::support::output::{OutputFormat, TableLayout, format_date};
use crate::support::report::{Report, Reporter, notify, warn};
use crate::support::user_identity::UserIdentityArguments;
use crate::support::withheld::{input_argument, quote, report_withheld};

/// Flags shared by the commands that change permissions.
#[derive(Clone, Debug, clap::Args)]
pub struct PermissionChangeArguments {
    #[command(flatten)]
    pub user: UserIdentityArguments,
    /// Idempotency key, 32 hex digits: a request with the same ID is applied only once [default: random]
    #[arg(long, value_name = "ID")]
    pub request_id: Option<RequestId>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    pub output: OutputFormat,
}

/// The verb of a batch's summary, e.g. "changed permissions for all 3 images".
pub const SUMMARY_VERB: &str = "changed permissions for";

pub struct PermissionCommand<'a> {
    pub flags: &'a PermissionChangeArguments,
    pub target: &'a ClusterConnectionArguments,
    pub change: PermissionChange,
    pub restores: bool,
}

/// A related photo that the command has closed too.
struct AlsoClosed {
    name: String,
    undo: String,
}

impl PermissionCommand<'_> {
    pub async fn run(&self, paths: &ImagePaths) -> Result<(), CommandError> {
        let planner = Planner::new(SUMMARY_VERB, self.target);
        let mut scan = paths.scan_sealed(&self.flags.user.keys.store, self.target)?;
        scan.read_pipes();
        // A deleted photo can still be taken away, by the path at which it was recorded.
        let may_be_recorded = self.change.takes_away() && (scan.has_places() || paths.paths.is_empty());
        if !may_be_recorded {
            scan = planner.check(scan)?;
        }
        let session = self.flags.user.open(self.target).await?;
        scan.match_cluster(&session).await?;
        check_request_id(self.flags, paths.paths.len() == 1)?;
        let mut changes = PermissionChanges::plan(&session, &mut scan, self.change.clone(), self.restores).await?;
        let batch = planner.plan(scan)?;
        if self.flags.request_id.is_none() && changes.open_record(&batch.inputs)? {
            notify_resuming();
        }
        if matches!(self.change, PermissionChange::Expire(_)) {
            warn_about_links(&changes);
        }

        self.apply(&changes, &batch).await;
        if let Err(error) = changes.update_link_lists().await {
            let hint = "; hint: the views were changed, but the link may still show sharp thumbnails";
            batch.runner.defer_error(CommandError::from(error).with_hints(hint));
        }
        batch.runner.print(|| {
            report_withheld(changes.withheld(), &|image| self.undo_command(image), self.reporter(), self.user())
        });
        if changes.revokes_all() {
            match changes.remove_grantee().await {
                Ok(removed) => batch.runner.print(|| self.reporter().print(&self.removal_report(&removed))),
                Err(error) => batch.runner.defer_error(error.into()),
            }
        }
        if let Err(error) = changes.photos.finish().await {
            batch.runner.defer_error(ShareError::RecordNotStored(error).into());
        }
        for warning in changes.photos.take_warnings() {
            warn(warning);
        }
        if let Some(error) = changes.photos.take_damage() {
            let mut error = CommandError::from(error)
                .with_hints("; hint: then repeat this command, so that it is complete and remembered");
            // `Denied` would say that the change was refused, although it has been made.
            if error.exit == CliExitCode::Denied {
                error.exit = CliExitCode::Failure;
            }
            batch.runner.defer_error(error);
        }
        batch.runner.finish()?;
        if changes.is_all_withheld() { Err(all_withheld_error()) } else { Ok(()) }
    }

    fn reporter(&self) -> Reporter {
        Reporter { is_json: self.flags.output == OutputFormat::Json }
    }

    fn user(&self) -> Option<&str> {
        self.target.user.as_deref()
    }

    async fn apply(&self, changes: &PermissionChanges<'_>, batch: &ImageBatch) {
        let images: Vec<(usize, &PlannedImage)> = batch.inputs.images.iter().enumerate().collect();
        let has_failed = Cell::new(false);
        let apply_one = async |&(index, image): &(usize, &PlannedImage), _turn| {
            let request_id = changes.request_id(index, self.flags.request_id);
            changes.apply(index, request_id).await.map_err(|error| {
                has_failed.set(true);
                batch.with_input_path(request_error(error, request_id), Path::new(&image.label()))
            })
        };
        let mut also_closed = Vec::new();
        let mut has_results = false;
        let show = |&(_, image): &(usize, &PlannedImage), applied: AppliedChange| {
            has_results = true;
            let undo =
                self.reopen_command(&applied, changes.photos.now()).map(|undo| with_user_flag(&undo, self.user()));
            also_closed.extend(undo.clone().map(|undo| AlsoClosed { name: applied.name.clone(), undo }));
            if !self.reporter().is_json {
                notify(batch.with_label(image, &self.describe(&applied, changes.expiry())));
                return Ok(());
            }
            let mut line = json!(applied.response);
            if let Some(undo) = undo {
                line["related"] = true.into();
                line["undo"] = undo.into();
            }
            batch.print_json(image, &line)
        };
        let transfer_client = None;
        batch.runner.run_or_skip(&images, |(_, image)| image.label(), transfer_client, apply_one, show).await;

        if let Some(first) = also_closed.first() {
            let names: Vec<String> = also_closed.iter().map(|closed| closed.name.clone()).collect();
            let it = if names.len() == 1 { "it" } else { "each" };
            warn(format!(
                "this also applies to {}, because {it} may be the same photo; hint: to undo that for {}, run `{}`",
                list_names(&names),
                first.name,
                first.undo
            ));
        }
        if !has_results && !has_failed.get() && changes.withheld().is_empty() {
            notify(match self.change.grantee() {
                Some(grantee) if self.change.takes_away() => format!("{grantee} had no access to take away"),
                _ => {
                    "no copy that can still open was changed; hint: to extend an edited photo's earlier version, name \
                      it by its ID from `client images`"
                        .to_owned()
                }
            });
        }
    }

    fn describe(&self, applied: &AppliedChange, expiry: Option<UnixMillis>) -> String {
        let mut message = match &self.change {
            PermissionChange::Grant { grantee, views } => {
                format!("granted {grantee} {}", pluralize(*views, "more view", "more views"))
            }
            PermissionChange::Quota { grantee, views: 1.. } => format!("updated {grantee}'s quota"),
            PermissionChange::Quota { grantee, .. }
            | PermissionChange::Revoke { grantee }
            | PermissionChange::RevokeAll { grantee } => format!("revoked {grantee}'s access"),
            PermissionChange::Expire(_) => expiry.map_or("permissions never expire".to_owned(), |at| {
                format!("permissions expire at {}", format_date(at))
            }),
            PermissionChange::AllowReturns(allowed) => {
                format!("leased views may {}be returned", if *allowed { "" } else { "not " })
            }
        };
        if let Some(number) = applied.link {
            message += &format!(" in share link {number}");
        }
        // A revocation leaves no views, and the total of all that were ever granted would only confuse.
        if let Some(balance) = applied.response.right.filter(|balance| !balance.is_revoked) {
            message += &format!(": {}", format_views_left(Some(balance)));
        }
        message
    }

    /// Returns the command that undoes the change of a related photo, if that took something away.
    fn reopen_command(&self, applied: &AppliedChange, now: UnixMillis) -> Option<String> {
        if !applied.is_related {
            return None;
        }
        let id = TableLayout::Compact.id(applied.response.image);
        let Some(grantee) = self.change.grantee() else {
            return Some(match applied.expiry_before {
                Some(at) => {
                    format!("client expire {id} --in {}s", Duration::from_millis(at.0.saturating_sub(now.0)).as_secs())
                }
                None => format!("client expire {id} --never"),
            });
        };
        let grantee = applied.link.map_or_else(|| quote(grantee), |number| number.to_string());
        (applied.views_before > 0).then(|| format!("client grant {id} {grantee} --views {}", applied.views_before))
    }

    /// A command on a single image lifts its block.
    fn undo_command(&self, image: &WithheldImage) -> String {
        let input = input_argument(image);
        let (command, grantee, views) = match &self.change {
            PermissionChange::Grant { grantee, views } => ("grant", quote(grantee), *views),
            PermissionChange::Quota { grantee, views } => ("quota", quote(grantee), *views),
            _ => return String::new(),
        };
        match image.reason {
            WithheldReason::Expired => format!("client expire {input} --never"),
            WithheldReason::OldCopy => format!("client share {input} --to {grantee}={views}"),
            _ => format!("client {command} {input} {grantee} --views {views}"),
        }
    }

    fn removal_report(&self, RemovedGrantee { albums, links, offers, albums_elsewhere }: &RemovedGrantee) -> Report {
        let grantee = self.change.grantee().unwrap_or_default();
        let fields = json!({ "recipient": grantee, "albums": albums, "links": links, "offers": offers });
        let albums = pluralize(albums.len() as u64, "album", "albums");
        let links = pluralize(links.len() as u64, "share link", "share links");
        let offers = pluralize(*offers, "offer", "offers");
        let describe_elsewhere = |album: &String| {
            format!(
                "album {album} is on another computer, and gives {grantee} the photos that you add to it; hint: run this \
                 command there too"
            )
        };
        Report::new("recipient_removed", fields)
            .message(format!("removed {grantee} from {albums}, and withdrew {links} and {offers}"))
            .warnings(albums_elsewhere.iter().map(describe_elsewhere))
    }
}

fn warn_about_links(changes: &PermissionChanges<'_>) {
    for (name, until) in changes.links_ending_sooner() {
        warn(format!(
            "the share link for {name} still expires on {}; hint: create a new link with --expires, or extend an \
             album's link with `client album ALBUM --link NAME --expires TIME`",
            format_date(until)
        ));
    }
}

pub fn check_request_id(flags: &PermissionChangeArguments, is_one_image: bool) -> Result<(), CommandError> {
    if flags.request_id.is_some() && !is_one_image {
        let text = "--request-id applies to a single image; hint: specify only the image to retry";
        return Err(CommandError::new(CliExitCode::Usage, text));
    }
    Ok(())
}

/// Converts the error of a request. Only a final rejection by a node proves that it was not applied.
pub fn request_error(error: BatchError, request_id: RequestId) -> CommandError {
    let is_outcome_unknown = match &error {
        BatchError::Sharing(SharingError::Call(error)) => error.problem_code().is_none_or(|code| code.is_retryable()),
        _ => false,
    };
    let error = CommandError::from(error);
    if is_outcome_unknown { error.with_unknown_outcome(request_id) } else { error }
}
