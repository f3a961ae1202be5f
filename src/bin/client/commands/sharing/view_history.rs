//! Owner commands: `client views` (an image's audit log), `images` and `audit verify`.
//!
//! The audit log is a hash chain: each entry's `link` is the hash of that entry and the previous link.

use std::collections::BTreeMap;

use comfy_table::Table;
use image_cloud_base::terminal::one_line;
use image_cloud_client::ImageAuditReport;
use image_cloud_client::keystore::CatalogEntry;
use image_cloud_protocol::id::{ImageId, UserId};
use image_cloud_protocol::rights::{ImageAuditEntry, ImageRightsAction, MAX_VIEWS};
use image_cloud_protocol::sharing_api::OwnedImage;
use image_cloud_protocol::units::format::pluralize;
use image_cloud_sharing::audit::verify;
use image_cloud_sharing::batch::PlannedImage;
use image_cloud_sharing::closed_links::{ClosedLinks, closed_links};
use image_cloud_sharing::open_images::{Recipients, find_recipients, open_images};
use image_cloud_sharing::photos::Photos;
use image_cloud_sharing::{UserNames, UserSession};
use serde_json::json;

use crate::commands::sharing::lost_images::warn_about_lost_images;
use crate::commands::sharing::share_links::format_balance;
use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::{CliExitCode, CommandError};
use crate::support::image_arguments::EncryptedImagesArgument;
use crate::support::image_batch::{ImageBatch, Planner};
use crate::support::output::{OutputFormat, TableLayout, format_date, json_line, new_table, print_line, print_table};
use crate::support::report::warn;
use crate::support::user_identity::UserIdentityArguments;

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client views locked.png --user alice
  client views photo.jpg --user alice         all images encrypted from it
  client views locked/ --user alice           all images in a directory
  client views locked.png --user alice -o json

Shows who opened the image, when and through which node, and every permission change. Only the owner can run this \
command.")]
pub struct ViewHistoryArguments {
    #[command(flatten)]
    pub query: ImageQueryArguments,
}

/// Arguments for commands that query images.
#[derive(Clone, Debug, clap::Args)]
pub struct ImageQueryArguments {
    #[command(flatten)]
    pub images: EncryptedImagesArgument,
    #[command(flatten)]
    pub user: UserIdentityArguments,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    pub output: OutputFormat,
}

impl ImageQueryArguments {
    /// Opens the user's session, and resolves the arguments to images. `verb` starts the summary, e.g. "checked".
    pub async fn plan(
        &self,
        verb: &'static str,
        target: &ClusterConnectionArguments,
    ) -> Result<(UserSession, ImageBatch), CommandError> {
        let planner = Planner::new(verb, target);
        let scan = self.images.paths().scan_sealed(&self.user.keys.store, target)?;
        let scan = planner.check(scan)?;
        let session = self.user.open(target).await?;
        let batch = planner.plan_for_owner(scan, &session).await?;
        Ok((session, batch))
    }
}

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client images --user alice
  client images --to bob --user alice       what bob can open now
  client revoke 3f9a1c bob --user alice     an ID prefix is enough

Lists the images in your record, which your computers share from cluster version 14, plus your other images that have \
been opened. ENTRIES is the number of audit log entries; run `client views` to see them.")]
pub struct ListImagesArguments {
    /// List only the images that this user, or a share link with this name or number, can open now
    #[arg(long, value_name = "NAME")]
    pub to: Option<String>,
    #[command(flatten)]
    pub user: UserIdentityArguments,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    pub output: OutputFormat,
}

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client audit verify locked.png --user alice

Recomputes the entire audit chain. Exits with code 6 if verification fails.")]
pub struct AuditArguments {
    #[command(subcommand)]
    pub command: AuditSubcommand,
}

#[derive(Clone, Debug, clap::Subcommand)]
pub enum AuditSubcommand {
    /// Verify that no entry was altered or omitted and that the view counts are consistent
    #[command(after_help = "\
Examples:
  client audit verify locked.png --user alice
  client audit verify locked/ --user alice -o json    one line per image

Exits with code 6 if verification fails.")]
    Verify(ImageQueryArguments),
}

const HISTORY_HEADER: [&str; 7] = ["IMAGE", "", "TIME", "USER", "NODE", "ACTION", "LEFT"];
const IMAGE_COLUMN: usize = 0;
const NUMBER_COLUMN: usize = 1;
const NODE_COLUMN: usize = 4;

pub async fn views(arguments: &ViewHistoryArguments, target: &ClusterConnectionArguments) -> Result<(), CommandError> {
    let (session, batch) = arguments.query.plan("showed", target).await?;
    let fetch = async |image: &PlannedImage| {
        let header = batch.inputs.header(image)?;
        Ok(session.audit_report(&header).await?.audit)
    };
    let audits = batch.collect_rows_or_print_json(arguments.query.output, fetch).await;
    // JSON results have already been printed, and leave nothing for the table.
    if audits.is_empty() {
        return batch.runner.finish();
    }

    let mut user_ids = Vec::new();
    for (_, entries) in &audits {
        for entry in entries {
            user_ids.push(entry.by);
            if let Some(user) = target_user(&entry.action) {
                user_ids.push(user);
            }
        }
    }
    let names = session.names(user_ids).await?;

    // The image column is shown only for multiple images.
    let first_column = if batch.inputs.is_single() { NUMBER_COLUMN } else { IMAGE_COLUMN };
    // A narrow terminal may hide these columns. `print_table` counts from the first column that is shown.
    let optional_columns = [NODE_COLUMN - first_column, NUMBER_COLUMN - first_column];
    print_table(|_| history_table(&audits, &names, first_column), &optional_columns)?;
    batch.runner.finish()
}

/// Builds one row per audit entry of each image, without the columns before `first_column`.
fn history_table(audits: &[(String, Vec<ImageAuditEntry>)], names: &UserNames, first_column: usize) -> Table {
    let mut table = new_table();
    table.set_header(&HISTORY_HEADER[first_column..]);
    for (image, entries) in audits {
        for entry in entries {
            let row = [
                one_line(image),
                entry.number.to_string(),
                format_date(entry.at),
                names.display_name(entry.by),
                entry.node.to_string(),
                describe_action(entry, names),
                entry.right.map_or_else(String::new, |balance| format_balance(&balance)),
            ];
            table.add_row(&row[first_column..]);
        }
    }
    table
}

/// Returns the user that an action targets.
const fn target_user(action: &ImageRightsAction) -> Option<UserId> {
    match action {
        ImageRightsAction::Grant { user, .. }
        | ImageRightsAction::SetQuota { user, .. }
        | ImageRightsAction::Revoke { user } => Some(*user),
        _ => None,
    }
}

fn describe_action(entry: &ImageAuditEntry, names: &UserNames) -> String {
    match &entry.action {
        ImageRightsAction::View => "viewed".to_owned(),
        ImageRightsAction::Grant { user, views } => {
            format!("granted {} {}", names.display_name(*user), format_quota(*views))
        }
        ImageRightsAction::SetQuota { user, left } => {
            format!("set {}'s quota to {}", names.display_name(*user), format_quota(*left))
        }
        ImageRightsAction::Revoke { user } => format!("revoked {}'s access", names.display_name(*user)),
        ImageRightsAction::Expire { at: None } => "removed expiration".to_owned(),
        ImageRightsAction::Expire { at: Some(at) } => format!("set expiration to {}", format_date(*at)),
        ImageRightsAction::Burn => "burned".to_owned(),
        ImageRightsAction::Lease { views, .. } => format!("leased {}", pluralize(*views, "view", "views")),
        ImageRightsAction::Return { views, .. } => {
            format!(
                "returned {} (as reported by {}'s client)",
                pluralize(*views, "view", "views"),
                names.display_name(entry.by)
            )
        }
        ImageRightsAction::AllowReturns { allowed: true } => "allowed lease returns".to_owned(),
        ImageRightsAction::AllowReturns { allowed: false } => "disallowed lease returns".to_owned(),
    }
}

fn format_quota(views: u64) -> String {
    if views == MAX_VIEWS { "unlimited views".to_owned() } else { pluralize(views, "view", "views") }
}

pub async fn images(arguments: &ListImagesArguments, target: &ClusterConnectionArguments) -> Result<(), CommandError> {
    let session = arguments.user.open(target).await?;
    for warning in Photos::catch_up(&session, &session.about, &target.limits()).await? {
        warn(warning);
    }
    let catalog = session.identity.readable_catalog_entries();
    let mut recipients = Recipients::new();
    let images = if let Some(name) = &arguments.to {
        recipients = find_recipients(&session, name).await?;
        let list = open_images(&session, &recipients, &catalog.readable, &target.limits()).await?;
        if let Some(error) = catalog.error {
            warn(format!("the list may lack an image: {error}"));
        }
        if list.unchecked > 0 {
            warn(format!("{} not checked", pluralize(list.unchecked, "image was", "images were")));
        }
        list.images
    } else {
        session.images(&target.limits()).await?
    };
    warn_about_lost_images(&session).await;
    if arguments.output == OutputFormat::Json {
        return print_line(&json_line(&images)?);
    }
    let holders: Vec<UserId> = images.iter().flat_map(|image| image.rights.keys().copied()).collect();
    let closed = closed_links(&session, &holders).await?;
    let names = session.names(holders).await?;
    // A narrow terminal may hide these columns.
    let expiry_column = 3;
    let entries_column = 4;
    let table = |layout| images_table(&images, &catalog.readable, &names, &recipients, &closed, layout);
    print_table(table, &[entries_column, expiry_column])
}

/// Builds one row per image. The image names come from `catalog`, this machine's record of encrypted images.
fn images_table(
    images: &[OwnedImage],
    catalog: &[CatalogEntry],
    names: &UserNames,
    recipients: &Recipients,
    closed: &ClosedLinks,
    layout: TableLayout,
) -> Table {
    let catalog_by_id: BTreeMap<ImageId, &CatalogEntry> = catalog.iter().map(|entry| (entry.image, entry)).collect();

    let mut table = new_table();
    table.set_header(["IMAGE", "NAME", "VIEWS LEFT", "EXPIRES", "ENTRIES"]);
    for OwnedImage { image, expires, rights, entries } in images {
        let mut balances = Vec::new();
        for (user, balance) in rights {
            let views = match closed.get(user) {
                Some(reason) => (*reason).to_owned(),
                None => format_balance(balance),
            };
            let link = recipients.get(user).and_then(|each| each.link.as_ref()).map(|link| format!(" (link {link})"));
            balances.push(format!("{}{}: {views}", names.display_name(*user), link.unwrap_or_default()));
        }
        let expiry = expires.map_or_else(|| "never".to_owned(), format_date);
        let name = catalog_by_id.get(image).map_or_else(|| "-".to_owned(), |entry| describe_file_names(entry));
        table.add_row([layout.id(image), name, balances.join("\n"), expiry, entries.to_string()]);
    }
    table
}

/// Returns the original's name and the encrypted file's name. Both are needed, because an original may be encrypted
/// several times for different recipients.
fn describe_file_names(entry: &CatalogEntry) -> String {
    let mut text = one_line(&entry.name);
    if let Some(path) = &entry.file
        && let Some(encrypted_name) = path.file_name()
    {
        text += &format!("\nin {}", one_line(encrypted_name.display()));
    }
    text
}

pub async fn audit(arguments: &AuditArguments, target: &ClusterConnectionArguments) -> Result<(), CommandError> {
    let AuditSubcommand::Verify(query) = &arguments.command;
    let (session, batch) = query.plan("checked", target).await?;
    let check = async |image: &PlannedImage| {
        let report = session.audit_report(&batch.inputs.header(image)?).await?;
        verify(&report).map_err(|fault| {
            CommandError::new(CliExitCode::Corrupt, format!("audit chain verification failed: {fault}"))
        })?;
        Ok(report)
    };
    batch.run_and_show(check, |image, report| print_verified(&batch, image, &report, query.output)).await;
    batch.runner.finish()
}

fn print_verified(
    batch: &ImageBatch,
    image: &PlannedImage,
    report: &ImageAuditReport,
    format: OutputFormat,
) -> Result<(), CommandError> {
    if format == OutputFormat::Json {
        let fields = json!({
            "image": report.image, "entries": report.entries, "users": report.rights.len(), "link": report.link,
            "whole": true
        });
        return batch.print_json(image, &fields);
    }
    let verdict = format!(
        "audit chain is intact: {}, {}, view counts are consistent; last link {}",
        pluralize(report.entries, "entry", "entries"),
        pluralize(report.rights.len() as u64, "user", "users"),
        report.link
    );
    print_line(&batch.with_label(image, &verdict))
}
