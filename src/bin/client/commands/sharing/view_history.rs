//! Owner commands: `client views` (an image's audit log), `images` and `audit verify`.

use std::collections::BTreeMap;
use std::path::Path;

use image_cloud_base::id::{ImageId, UserId};
use image_cloud_base::protocol::rights::{AuditEntry, ImageAction, Right};
use image_cloud_base::protocol::sharing::OwnedImage;
use image_cloud_base::units::format::count;
use image_cloud_client::keystore::KeptPicture;
use image_cloud_client::sharing::audit::{ReportedImage, verify};
use image_cloud_client::sharing::{Names, Person};
use serde_json::json;

use crate::commands::sharing::grantee::locked_from;
use crate::support::batch::ask;
use crate::support::exit::{CommandError, Exit};
use crate::support::identity::UserArguments;
use crate::support::output::{Format, Room, date, json_line, new_table, print_line, print_table};
use crate::support::sealed_files::{self, ImagesArgument};
use crate::support::target::TargetArguments;

#[derive(Clone, Debug, clap::Args)]
#[command(before_help = "\
Examples:
  client views locked.png --user alice
  client views photo.jpg --user alice         of all that was locked from it
  client views locked/ --user alice           of all pictures in a directory
  client views locked.png --user alice -o json

Who opened it when, at which node, and every change of the rights. For the owner.")]
pub struct ViewsArguments {
    #[command(flatten)]
    pub about: AboutArguments,
}

/// Arguments for commands that query images.
#[derive(Clone, Debug, clap::Args)]
pub struct AboutArguments {
    #[command(flatten)]
    pub images: ImagesArgument,
    #[command(flatten)]
    pub user: UserArguments,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    pub output: Format,
}

#[derive(Clone, Debug, clap::Args)]
#[command(before_help = "\
Examples:
  client images --user alice
  client revoke 3f9a1c bob --user alice     the beginning of an id will do

The pictures that you have locked on this machine, and those locked elsewhere that somebody has opened. ENTRIES counts what was done with \
one: `client views` shows it.")]
pub struct ImagesArguments {
    #[command(flatten)]
    pub user: UserArguments,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    pub output: Format,
}

#[derive(Clone, Debug, clap::Args)]
#[command(before_help = "\
Examples:
  client audit verify locked.png --user alice

Computes the whole chain anew. Exit code 6 if it does not hold.")]
pub struct AuditArguments {
    #[command(subcommand)]
    pub command: AuditCommand,
}

#[derive(Clone, Debug, clap::Subcommand)]
pub enum AuditCommand {
    /// Verify that no entry was altered or omitted and that the view counts are consistent
    #[command(before_help = "\
Examples:
  client audit verify locked.png --user alice
  client audit verify locked/ --user alice -o json    a line for each picture

Exit code 6 if the chain does not hold.")]
    Verify(AboutArguments),
}

pub async fn views(ViewsArguments { about }: &ViewsArguments, target: &TargetArguments) -> Result<(), CommandError> {
    let (images, person) = (about.images.paths()?, about.user.open(target, None).await?);
    let images = locked_from(images, &person, target)?;
    let fetch = async |image: &Path| Ok(fetch_account(&person, image, about, target).await?.audit);
    let audits = ask(&images, fetch, |_| ()).await;
    if about.output == Format::Json || audits.results.is_empty() {
        return audits.print_json("showed");
    }
    let entries = || audits.results.iter().flat_map(|(image, audit)| audit.iter().map(move |entry| (image, entry)));
    let named = entries().flat_map(|(_, entry)| [Some(entry.by), user_in(&entry.action)]).flatten();
    let names = person.names(named).await?;
    // The image column is shown only for multiple images.
    let first = usize::from(images.len() == 1);
    let table = |_| {
        let mut table = new_table();
        table.set_header(&["IMAGE", "", "WHEN", "WHO", "NODE", "WHAT", "LEFT"][first..]);
        for (image, entry) in entries() {
            let row = [
                image.display().to_string(),
                entry.number.to_string(),
                date(entry.at),
                names.of(entry.by),
                entry.node.to_string(),
                describe_action(entry, &names),
                entry.right.map_or_else(String::new, |right| format!("{} of {}", right.left, right.granted)),
            ];
            table.add_row(&row[first..]);
        }
        table
    };
    let [number, node] = [1 - first, 4 - first];
    print_table(table, &[node, number])?;
    audits.summary("showed", "pictures")
}

/// Returns the user that an action targets.
const fn user_in(action: &ImageAction) -> Option<UserId> {
    match action {
        ImageAction::Grant { user, .. } | ImageAction::SetQuota { user, .. } | ImageAction::Revoke { user } => {
            Some(*user)
        }
        _ => None,
    }
}

fn describe_action(entry: &AuditEntry, names: &Names) -> String {
    match &entry.action {
        ImageAction::View => "viewed".to_owned(),
        ImageAction::Grant { user, views } => format!("granted {} {}", names.of(*user), count(*views, "view", "views")),
        ImageAction::SetQuota { user, left } => {
            format!("set what {} has left to {}", names.of(*user), count(*left, "view", "views"))
        }
        ImageAction::Revoke { user } => format!("took back the views of {}", names.of(*user)),
        ImageAction::Expire { at: None } => "rights do not end".to_owned(),
        ImageAction::Expire { at: Some(at) } => format!("rights end at {}", date(*at)),
        ImageAction::Burn => "burnt".to_owned(),
        ImageAction::Lease { views, .. } => format!("leased {}", count(*views, "view", "views")),
        ImageAction::Return { views, .. } => {
            format!("returned {} (claimed by {}'s client)", count(*views, "view", "views"), names.of(entry.by))
        }
        ImageAction::AllowReturns { allowed: true } => "leases returnable".to_owned(),
        ImageAction::AllowReturns { allowed: false } => "leases not returnable".to_owned(),
    }
}

pub async fn images(arguments: &ImagesArguments, target: &TargetArguments) -> Result<(), CommandError> {
    let person = arguments.user.open(target, None).await?;
    let images = person.images(&target.limits()).await?;
    if arguments.output == Format::Json {
        return print_line(&json_line(&images)?);
    }
    let names = person.names(images.iter().flat_map(|image| image.rights.keys().copied())).await?;
    let kept = person.identity.pictures()?;
    let kept: BTreeMap<ImageId, &KeptPicture> = kept.iter().map(|kept| (kept.image, kept)).collect();
    let table = |room: Room| {
        let mut table = new_table();
        table.set_header(["IMAGE", "NAME", "VIEWS LEFT", "ENDS", "ENTRIES"]);
        for OwnedImage { image, expires, rights, entries } in &images {
            let left =
                |(user, right): (&UserId, &Right)| format!("{}: {} of {}", names.of(*user), right.left, right.granted);
            let rights: Vec<String> = rights.iter().map(left).collect();
            let ends = expires.map_or_else(|| "never".to_owned(), date);
            let name = kept.get(image).map_or_else(|| "-".to_owned(), |kept| names_of(kept));
            table.add_row([room.id(image), name, rights.join("\n"), ends, entries.to_string()]);
        }
        table
    };
    let [ends, entries] = [3, 4];
    print_table(table, &[entries, ends])
}

/// Returns the original's name and the sealed file's name, since an original may be sealed several times for different
/// recipients.
fn names_of(kept: &KeptPicture) -> String {
    let locked = kept.file.as_ref().and_then(|path| path.file_name()).map(|name| name.to_string_lossy().into_owned());
    let locked = locked.map_or_else(String::new, |locked| format!("\nin {}", locked.escape_debug()));
    format!("{}{locked}", kept.name.escape_debug())
}

pub async fn audit(arguments: &AuditArguments, target: &TargetArguments) -> Result<(), CommandError> {
    let AuditCommand::Verify(about) = &arguments.command;
    let (images, person) = (about.images.paths()?, about.user.open(target, None).await?);
    let images = locked_from(images, &person, target)?;
    let check = async |image: &Path| {
        let account = fetch_account(&person, image, about, target).await?;
        verify(&account)
            .map_err(|fault| CommandError::new(Exit::Damaged, format!("the audit chain does not hold: {fault}")))?;
        Ok(account)
    };
    let verified = ask(&images, check, |_| ()).await;
    if about.output == Format::Json {
        let whole = |account: ReportedImage| {
            json!({
                "image": account.image, "entries": account.entries, "users": account.rights.len(), "link": account.link,
                "whole": true
            })
        };
        return verified.map(whole).print_json("checked");
    }
    for (image, account) in &verified.results {
        let name = if images.len() > 1 { format!("{}: ", image.display()) } else { String::new() };
        print_line(&format!(
            "{name}the chain is whole: {}, {}, no view lost and none made up; last link {}",
            count(account.entries, "entry", "entries"),
            count(account.rights.len() as u64, "user", "users"),
            account.link
        ))?;
    }
    verified.summary("checked", "pictures")
}

/// Fetches the cluster's full report on an image for its owner.
async fn fetch_account(
    person: &Person,
    image: &Path,
    about: &AboutArguments,
    target: &TargetArguments,
) -> Result<ReportedImage, CommandError> {
    Ok(person.told(&sealed_files::find(image, &about.user.keys, target)?).await?)
}
