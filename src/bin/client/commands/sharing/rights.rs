//! Permission commands: `client rights` shows an image's permissions; `grant`, `quota`, `revoke`, `expire`, `returns`
//! and `burn` change them.

use std::path::{Path, PathBuf};
use std::time::Duration;

use image_cloud_base::id::{RequestId, UserId};
use image_cloud_base::protocol::rights::{ImageAction, MOST_VIEWS, Right};
use image_cloud_base::protocol::sharing::Look;
use image_cloud_base::protocol::user::Date;
use image_cloud_base::time::unix_millis;
use image_cloud_base::units::format::count;
use image_cloud_base::units::parse::{duration, whole};
use image_cloud_client::api::fresh_id;
use image_cloud_client::sharing::Person;

use crate::commands::sharing::grantee::{locked_from, whose};
use crate::commands::sharing::view::left;
use crate::commands::sharing::view_history::AboutArguments;
use crate::support::batch::{answer, ask};
use crate::support::confirm::agrees;
use crate::support::exit::{CommandError, Exit};
use crate::support::identity::UserArguments;
use crate::support::output::{Format, date, new_table, print_table};
use crate::support::sealed_files::{self, ImagesAndUserArgument, ImagesArgument};
use crate::support::target::TargetArguments;

/// Flags shared by the commands that change permissions.
#[derive(Clone, Debug, clap::Args)]
pub struct ActionArguments {
    #[command(flatten)]
    pub user: UserArguments,
    /// Idempotency key, 32 hex digits: a request with the same ID is applied only once [default: random]
    #[arg(long, value_name = "ID")]
    pub request_id: Option<RequestId>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    pub output: Format,
}

#[derive(Clone, Debug, clap::Args)]
#[command(before_help = "\
Examples:
  client rights locked.png --user bob       what bob has left
  client rights locked.png --user alice     the owner: what everybody has left
  client rights received/ --user bob        of all pictures in a directory

Looking spends nothing.")]
pub struct RightsArguments {
    #[command(flatten)]
    pub about: AboutArguments,
}

#[derive(Clone, Debug, clap::Args)]
#[command(before_help = "\
Examples:
  client grant locked.png bob --views 2 --user alice
  client grant *.png bob --views 2 --user alice     the last word is the user
  client grant photo.jpg Grandma --views 2          whoever has this link")]
#[command(override_usage = "client grant [OPTIONS] --views <N> <IMAGE>... <USER>")]
pub struct GrantArguments {
    #[command(flatten)]
    pub images: ImagesAndUserArgument,
    /// Number of views to add
    #[arg(long, value_name = "N", value_parser = whole(1..=MOST_VIEWS))]
    pub views: u64,
    #[command(flatten)]
    pub action: ActionArguments,
}

#[derive(Clone, Debug, clap::Args)]
#[command(before_help = "\
Examples:
  client quota locked.png bob --views 1 --user alice      bob has one view left
  client quota *.png bob --views 1 --user alice           of each of them")]
#[command(override_usage = "client quota [OPTIONS] --views <N> <IMAGE>... <USER>")]
pub struct QuotaArguments {
    #[command(flatten)]
    pub images: ImagesAndUserArgument,
    /// New number of remaining views
    #[arg(long, value_name = "N", value_parser = whole(0..=MOST_VIEWS))]
    pub views: u64,
    #[command(flatten)]
    pub action: ActionArguments,
}

#[derive(Clone, Debug, clap::Args)]
#[command(before_help = "\
Examples:
  client revoke locked.png carol --user alice
  client revoke *.png carol --user alice     the last word is the user

It holds for every view after it. What carol has opened before she may have kept.")]
#[command(override_usage = "client revoke [OPTIONS] <IMAGE>... <USER>")]
pub struct RevokeArguments {
    #[command(flatten)]
    pub images: ImagesAndUserArgument,
    #[command(flatten)]
    pub action: ActionArguments,
}

#[derive(Clone, Debug, clap::Args)]
#[command(before_help = "\
Examples:
  client expire locked.png --in 7d --user alice
  client expire locked.png --in 0s --user alice     only the owner opens it now
  client expire locked.png --never --user alice")]
#[command(group(clap::ArgGroup::new("when").required(true).args(["within", "never"])))]
pub struct ExpireArguments {
    #[command(flatten)]
    pub images: ImagesArgument,
    /// Time until the permissions expire
    #[arg(long = "in", id = "within", value_name = "TIME", value_parser = duration)]
    pub within: Option<Duration>,
    /// Remove the expiration time
    #[arg(long)]
    pub never: bool,
    #[command(flatten)]
    pub action: ActionArguments,
}

#[derive(Clone, Debug, clap::Args)]
#[command(before_help = "\
Examples:
  client returns locked.png --allow --user alice
  client returns locked.png --forbid --user alice

Whether leased views may be given back. That they were not used is the word of the reader's client.")]
#[command(group(clap::ArgGroup::new("whether").required(true).args(["allow", "forbid"])))]
pub struct ReturnsArguments {
    #[command(flatten)]
    pub images: ImagesArgument,
    /// Allow returning leased views
    #[arg(long)]
    pub allow: bool,
    /// Forbid returning leased views
    #[arg(long)]
    pub forbid: bool,
    #[command(flatten)]
    pub action: ActionArguments,
}

#[derive(Clone, Debug, clap::Args)]
#[command(before_help = "\
Examples:
  client burn locked.png --user bob     bob gives up the views that he has left")]
pub struct BurnArguments {
    #[command(flatten)]
    pub images: ImagesArgument,
    /// Skip the confirmation prompt for multiple images
    #[arg(short, long)]
    pub yes: bool,
    #[command(flatten)]
    pub action: ActionArguments,
}

pub async fn grant(arguments: &GrantArguments, target: &TargetArguments) -> Result<(), CommandError> {
    let GrantArguments { images, views, action } = arguments;
    let ((images, to), person) = (images.parts()?, action.user.open(target, None).await?);
    let (images, user) = whose(images, &to, true, &person, &action.user.keys, target).await?;
    let done = format!("granted {to} {}", count(*views, "more view", "more views"));
    act(&person, &images, ImageAction::Grant { user, views: *views }, action, target, &done).await
}

pub async fn quota(arguments: &QuotaArguments, target: &TargetArguments) -> Result<(), CommandError> {
    let QuotaArguments { images, views, action } = arguments;
    let ((images, of), person) = (images.parts()?, action.user.open(target, None).await?);
    let (images, user) = whose(images, &of, true, &person, &action.user.keys, target).await?;
    let done = format!("set how many views {of} has left");
    act(&person, &images, ImageAction::SetQuota { user, left: *views }, action, target, &done).await
}

pub async fn revoke(arguments: &RevokeArguments, target: &TargetArguments) -> Result<(), CommandError> {
    let RevokeArguments { images, action } = arguments;
    let ((images, from), person) = (images.parts()?, action.user.open(target, None).await?);
    let (images, user) = whose(images, &from, false, &person, &action.user.keys, target).await?;
    let done = format!("revoked {from}'s right");
    act(&person, &images, ImageAction::Revoke { user }, action, target, &done).await
}

pub async fn expire(arguments: &ExpireArguments, target: &TargetArguments) -> Result<(), CommandError> {
    let ExpireArguments { images, within, action, .. } = arguments;
    let person = action.user.open(target, None).await?;
    let images = locked_from(images.paths()?, &person, target)?;
    let at = within.map(from_now);
    let done = at.map_or_else(|| "the rights do not end".to_owned(), |at| format!("the rights end at {}", date(at)));
    act(&person, &images, ImageAction::Expire { at }, action, target, &done).await
}

pub async fn returns(arguments: &ReturnsArguments, target: &TargetArguments) -> Result<(), CommandError> {
    let ReturnsArguments { images, allow, action, .. } = arguments;
    let person = action.user.open(target, None).await?;
    let images = locked_from(images.paths()?, &person, target)?;
    let done = format!("leased views may {}be given back", if *allow { "" } else { "not " });
    act(&person, &images, ImageAction::AllowReturns { allowed: *allow }, action, target, &done).await
}

pub async fn burn(arguments: &BurnArguments, target: &TargetArguments) -> Result<(), CommandError> {
    let BurnArguments { images, yes, action } = arguments;
    let (images, person) = (images.paths()?, action.user.open(target, None).await?);
    if images.len() > 1 && !yes {
        let loss = format!("you give up all views that you have left of {} pictures", images.len());
        agrees(&loss, "Burn them?").await?;
    }
    act(&person, &images, ImageAction::Burn, action, target, "gave up what was left").await
}

/// Returns the timestamp `time` from now, by the local clock.
pub fn from_now(time: Duration) -> Date {
    Date(unix_millis().saturating_add(u64::try_from(time.as_millis()).unwrap_or(u64::MAX)))
}

async fn act(
    person: &Person,
    images: &[PathBuf],
    what: ImageAction,
    arguments: &ActionArguments,
    target: &TargetArguments,
    done: &str,
) -> Result<(), CommandError> {
    if images.len() > 1 && arguments.request_id.is_some() {
        let text = "--request-id repeats the request about one picture: name that one alone";
        return Err(CommandError::new(Exit::Usage, text));
    }
    let act = async |image: &Path| {
        let file = sealed_files::find(image, &arguments.user.keys, target)?;
        let id = arguments.request_id.unwrap_or_else(fresh_id);
        let answer = person.act(&file, what, id).await.map_err(|error| {
            let is_open = error.refusal().is_none_or(|code| code.is_worth_a_retry());
            let error = CommandError::from(error);
            if is_open { error.left_open(id) } else { error }
        })?;
        let right = answer.right.map_or_else(String::new, |right| format!(": {}", left(Some(right))));
        Ok((answer, format!("{done}{right}")))
    };
    answer(images, "changed the rights to", arguments.output, act).await
}

pub async fn rights(RightsArguments { about }: &RightsArguments, target: &TargetArguments) -> Result<(), CommandError> {
    let (images, person) = (about.images.paths()?, about.user.open(target, None).await?);
    let images = locked_from(images, &person, target)?;
    let look = async |image: &Path| {
        let file = sealed_files::find(image, &about.user.keys, target)?;
        let mut look = person.cluster.look(person.signer(), fresh_id(), &file.look(u64::MAX)).await?;
        if let Some(owned) = &mut look.owned {
            owned.audit.clear();
        }
        Ok(look)
    };
    let looks = ask(&images, look, |_| ()).await;
    if about.output == Format::Json || looks.results.is_empty() {
        return looks.print_json("showed");
    }
    let me = person.identity.user();
    let rights = |look: &Look| -> Vec<(UserId, Right)> {
        match &look.owned {
            Some(owned) => owned.rights.iter().map(|(user, right)| (*user, *right)).collect(),
            None => look.right.map(|right| (me, right)).into_iter().collect(),
        }
    };
    let users =
        looks.results.iter().flat_map(|(_, look)| rights(look).into_iter().map(|(user, _)| user).chain([look.owner]));
    let names = person.names(users).await?;
    // The image and expiry columns are shown only for multiple images.
    let columns = if images.len() > 1 { 0..10 } else { 1..9 };
    let table = |_| {
        let mut table = new_table();
        let header = ["IMAGE", "USER", "LEFT", "GRANTED", "SPENT", "LEASED", "REVOKED", "BURNT", "", "ENDS"];
        table.set_header(&header[columns.clone()]);
        for (image, look) in &looks.results {
            for (user, right) in rights(look) {
                let Right { granted, left, spent, revoked, burnt, leased, is_revoked } = right;
                let numbers = [left, granted, spent, leased, revoked, burnt].map(|number| number.to_string());
                let state = if is_revoked { "revoked" } else { "" };
                let ends = look.expires.map_or_else(|| "never".to_owned(), date);
                let (first, last) = ([image.display().to_string(), names.of(user)], [state.to_owned(), ends]);
                table.add_row(&[&first[..], &numbers, &last].concat()[columns.clone()]);
            }
        }
        table
    };
    let optional = [7, 6, 5, 9].map(|column| column - columns.start);
    print_table(table, &optional)?;
    if let [(_, look)] = &looks.results[..]
        && images.len() == 1
    {
        let ends = look.expires.map_or_else(|| "do not end".to_owned(), |at| format!("end at {}", date(at)));
        eprintln!("owned by {}, who opens it uncounted; the rights {ends}", names.of(look.owner));
    }
    looks.summary("showed", "pictures")
}
