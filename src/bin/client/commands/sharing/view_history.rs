//! Owner commands: `client views` (an image's audit log), `images` and `audit verify`.

use std::collections::BTreeMap;

use image_cloud_base::id::{ImageId, UserId};
use image_cloud_base::protocol::rights::{ImageAuditEntry, ImageRightsAction, ViewBalance};
use image_cloud_base::protocol::sharing_api::OwnedImage;
use image_cloud_base::units::format::pluralize;
use image_cloud_client::keystore::CatalogEntry;
use image_cloud_client::sharing::audit::{ImageAuditReport, verify};
use image_cloud_client::sharing::batch::PlannedImage;
use image_cloud_client::sharing::{UserNames, UserSession};
use serde_json::json;

use crate::commands::sharing::lost_images::warn_about_lost_images;
use crate::commands::sharing::share_links::format_balance;
use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::{CliExitCode, CommandError};
use crate::support::image_arguments::EncryptedImagesArgument;
use crate::support::image_batch::{ImageBatch, Planner};
use crate::support::output::{OutputFormat, TableLayout, date, json_line, new_table, print_line, print_table};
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

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client images --user alice
  client revoke 3f9a1c bob --user alice     an ID prefix is enough

Lists the images you encrypted on this machine, plus those encrypted elsewhere that have been opened. ENTRIES is the \
number of audit log entries; run `client views` to see them.")]
pub struct ListImagesArguments {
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

pub async fn views(
    ViewHistoryArguments { query: about }: &ViewHistoryArguments,
    target: &ClusterConnectionArguments,
) -> Result<(), CommandError> {
    let (session, batch) = about.plan("showed", target).await?;
    let fetch = async |image: &PlannedImage| Ok(session.audit_report(&batch.inputs.header(image)?).await?.audit);
    let audits = batch.table_rows(about.output, fetch).await;
    if audits.is_empty() {
        return batch.display.finish();
    }
    let entries = || audits.iter().flat_map(|(image, audit)| audit.iter().map(move |entry| (image, entry)));
    let user_ids = entries().flat_map(|(_, entry)| [Some(entry.by), target_user(&entry.action)]).flatten();
    let names = session.names(user_ids).await?;
    // The image column is shown only for multiple images.
    let first_column = usize::from(batch.inputs.is_single());
    let table = |_| {
        let mut table = new_table();
        table.set_header(&["IMAGE", "", "TIME", "USER", "NODE", "ACTION", "LEFT"][first_column..]);
        for (image, entry) in entries() {
            let row = [
                image.clone(),
                entry.number.to_string(),
                date(entry.at),
                names.display_name(entry.by),
                entry.node.to_string(),
                describe_action(entry, &names),
                entry.right.map_or_else(String::new, |right| format!("{} of {}", right.left, right.granted)),
            ];
            table.add_row(&row[first_column..]);
        }
        table
    };
    let [number, node] = [1 - first_column, 4 - first_column];
    print_table(table, &[node, number])?;
    batch.display.finish()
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
            format!("granted {} {}", names.display_name(*user), pluralize(*views, "view", "views"))
        }
        ImageRightsAction::SetQuota { user, left } => {
            format!("set {}'s quota to {}", names.display_name(*user), pluralize(*left, "view", "views"))
        }
        ImageRightsAction::Revoke { user } => format!("revoked {}'s access", names.display_name(*user)),
        ImageRightsAction::Expire { at: None } => "removed expiration".to_owned(),
        ImageRightsAction::Expire { at: Some(at) } => format!("set expiration to {}", date(*at)),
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

pub async fn images(arguments: &ListImagesArguments, target: &ClusterConnectionArguments) -> Result<(), CommandError> {
    let session = arguments.user.open(target).await?;
    let images = session.images(&target.limits()).await?;
    warn_about_lost_images(&session).await;
    if arguments.output == OutputFormat::Json {
        return print_line(&json_line(&images)?);
    }
    let names = session.names(images.iter().flat_map(|image| image.rights.keys().copied())).await?;
    let catalog = session.identity.catalog_entries()?;
    let entry: BTreeMap<ImageId, &CatalogEntry> = catalog.iter().map(|entry| (entry.image, entry)).collect();
    let table = |layout: TableLayout| {
        let mut table = new_table();
        table.set_header(["IMAGE", "NAME", "VIEWS LEFT", "EXPIRES", "ENTRIES"]);
        for OwnedImage { image, expires, rights, entries } in &images {
            let format_right = |(user, right): (&UserId, &ViewBalance)| {
                format!("{}: {}", names.display_name(*user), format_balance(right))
            };
            let rights: Vec<String> = rights.iter().map(format_right).collect();
            let expiry = expires.map_or_else(|| "never".to_owned(), date);
            let name = entry.get(image).map_or_else(|| "-".to_owned(), |entry| display_name(entry));
            table.add_row([layout.id(image), name, rights.join("\n"), expiry, entries.to_string()]);
        }
        table
    };
    let [expiry_column, entries_column] = [3, 4];
    print_table(table, &[entries_column, expiry_column])
}

/// Returns the original's name and the sealed file's name, since an original may be sealed several times for different
/// recipients.
fn display_name(entry: &CatalogEntry) -> String {
    let sealed_name =
        entry.file.as_ref().and_then(|path| path.file_name()).map(|name| name.to_string_lossy().into_owned());
    let sealed_name =
        sealed_name.map_or_else(String::new, |sealed_name| format!("\nin {}", sealed_name.escape_debug()));
    format!("{}{sealed_name}", entry.name.escape_debug())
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
    let show = |image: &PlannedImage, report: ImageAuditReport| {
        if query.output == OutputFormat::Json {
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
    };
    batch.show_each(check, show).await;
    batch.display.finish()
}

impl ImageQueryArguments {
    /// Opens the user's session, and plans the images. `verb` is the verb of the summary.
    pub async fn plan(
        &self,
        verb: &'static str,
        target: &ClusterConnectionArguments,
    ) -> Result<(UserSession, ImageBatch), CommandError> {
        let planner = Planner::new(verb, target);
        let scan = planner.check(self.images.paths().scan_sealed(&self.user.keys.store, target)?)?;
        let session = self.user.open(target).await?;
        let batch = planner.plan_for_owner(scan, &session).await?;
        Ok((session, batch))
    }
}
