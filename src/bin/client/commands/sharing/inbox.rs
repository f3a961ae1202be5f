//! The inbox commands: `client inbox`, `request`, `approve`, `refuse` and `withdraw`.

use std::path::{Path, absolute};

use image_cloud_base::protocol::inbox::{Letter, LetterAnswer, LetterRequest, LetterState, Matter};
use image_cloud_base::protocol::rights::MOST_VIEWS;
use image_cloud_base::units::format::count;
use image_cloud_base::units::parse::whole;
use image_cloud_client::sharing::{PeopleError, ReadLetter};

use crate::commands::sharing::inbox_selection::{NumbersArgument, picture, sentence};
use crate::support::batch::{answer, collect};
use crate::support::exit::{CommandError, Exit};
use crate::support::files::PicturesArgument;
use crate::support::identity::UserArguments;
use crate::support::image_job::file_name;
use crate::support::output::{Format, json_line, print_line};
use crate::support::sealed_files;
use crate::support::target::TargetArguments;

/// Arguments shared by the inbox commands.
#[derive(Clone, Debug, clap::Args)]
pub struct LetterArguments {
    #[command(flatten)]
    pub user: UserArguments,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    pub output: Format,
}

#[derive(Clone, Debug, clap::Args)]
#[command(before_help = "\
Examples:
  client request beach.png --views 5 --user carol
  client request received/ --user carol         one view of each picture there

Whoever has a locked file may ask its owner, who need not be there: the request waits for 30 days. Asked again, it is the same request.")]
pub struct RequestArguments {
    #[command(flatten)]
    pub pictures: PicturesArgument,
    /// Number of views to request per image
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = whole(1..=MOST_VIEWS))]
    pub views: u64,
    #[command(flatten)]
    pub letter: LetterArguments,
}

#[derive(Clone, Debug, clap::Args)]
#[command(before_help = "\
Examples:
  client inbox --user alice             who asks for views, and what is offered
  client inbox --all --user alice       also what has its answer")]
pub struct InboxArguments {
    /// Include closed requests and offers (retained for 30 days)
    #[arg(short, long)]
    pub all: bool,
    #[command(flatten)]
    pub letter: LetterArguments,
}

#[derive(Clone, Debug, clap::Args)]
#[command(before_help = "\
Examples:
  client approve 7 --user alice             as many views as were asked for
  client approve 7 --views 3 --user alice
  client approve 7 9 12-20 --user alice     shows what is within 12-20, and asks")]
pub struct ApproveArguments {
    #[command(flatten)]
    pub numbers: NumbersArgument,
    /// Number of views to grant per request [default: the number requested]
    #[arg(long, value_name = "N", value_parser = whole(1..=MOST_VIEWS))]
    pub views: Option<u64>,
    #[command(flatten)]
    pub letter: LetterArguments,
}

#[derive(Clone, Debug, clap::Args)]
pub struct CloseArguments {
    #[command(flatten)]
    pub numbers: NumbersArgument,
    #[command(flatten)]
    pub letter: LetterArguments,
}

pub async fn request(arguments: &RequestArguments, target: &TargetArguments) -> Result<(), CommandError> {
    let RequestArguments { pictures, views, letter } = arguments;
    let (pictures, person) = (pictures.locked()?, letter.user.open(target, None).await?);
    let letters = person.letters().await?;
    let request = async |place: &Path| {
        let file = sealed_files::find(place, &letter.user.keys, target)?;
        let before = letters.iter().find(|ReadLetter { letter, .. }| {
            let is_request = matches!(letter.matter, Matter::Request { .. });
            is_request
                && letter.image == file.image
                && letter.from.id == person.identity.user()
                && letter.state == LetterState::Open
        });
        let answer = person.request_views(&file, *views).await?;
        // Record the image name for display in the inbox. Do not overwrite an existing entry, which may be the owner's
        // and more complete.
        if place.is_file()
            && let Ok(None) = person.identity.picture(file.image)
        {
            let _ = person.identity.keep(&file.to_keep(file_name(place), absolute(place).ok()));
        }
        let number = answer.number.unwrap_or_default();
        let instead = match before.map(|before| before.letter.number) {
            Some(before) if before != number => format!(", in place of request {before}"),
            _ => String::new(),
        };
        let done = format!("request {number} waits for the owner's answer{instead}: `client inbox` will show it");
        Ok((answer, done))
    };
    answer(&pictures, "asked for views of", letter.output, request).await
}

pub async fn approve(arguments: &ApproveArguments, target: &TargetArguments) -> Result<(), CommandError> {
    let ApproveArguments { numbers, views, letter } = arguments;
    let person = letter.user.open(target, None).await?;
    let me = person.identity.user();
    let is_meant = |letter: &Letter| {
        matches!(letter.matter, Matter::Request { .. }) && letter.from.id != me && letter.state == LetterState::Open
    };
    let numbers = numbers.choose(&person, "approves", is_meant, &[]).await?;
    let approve = async |number: u64| {
        let read = person.letter(number).await?;
        if read.letter.from.id == me {
            let text =
                format!("{number} is your own: whoever it is for answers it; `client withdraw {number}` takes it back");
            return Err(CommandError::new(Exit::Denied, text));
        }
        let answer = person.write(&LetterRequest::Approve { number, views: *views }).await?;
        let given = match answer.state {
            Some(LetterState::Approved { views }) => count(views, "view", "views"),
            _ => "no view".to_owned(),
        };
        Ok((answer, format!("gave {} {given} of {}", read.letter.from.name, picture(&read))))
    };
    answer_each(&numbers, "approved", "requests", letter.output, approve).await
}

/// Declines requests and offers from other users.
pub async fn refuse(arguments: &CloseArguments, target: &TargetArguments) -> Result<(), CommandError> {
    close(arguments, target, false).await
}

/// Withdraws the user's own requests, offers and share links.
pub async fn withdraw(arguments: &CloseArguments, target: &TargetArguments) -> Result<(), CommandError> {
    close(arguments, target, true).await
}

async fn close(
    CloseArguments { numbers, letter }: &CloseArguments,
    target: &TargetArguments,
    is_own: bool,
) -> Result<(), CommandError> {
    let person = letter.user.open(target, None).await?;
    let me = person.identity.user();
    let is_meant = |letter: &Letter| {
        // A fetched offer can be fetched again until it is withdrawn.
        let is_open = letter.state == LetterState::Open || (is_own && letter.state == LetterState::Fetched);
        is_open && is_own == (letter.from.id == me)
    };
    let (does, did, is_done) =
        if is_own { ("withdraws", "withdrew", "withdrawn") } else { ("refuses", "refused", "refused") };
    let links = if is_own && person.about.keeps_pictures { person.links().await? } else { Vec::new() };
    let numbers = numbers.choose(&person, does, is_meant, &links).await?;
    let close = async |number: u64| {
        let Letter { from, matter, .. } = match person.letter(number).await {
            // Share links use the same number space as inbox items.
            Err(PeopleError::NoSuchLetter { .. }) if links.iter().any(|link| link.number == number) => {
                let answer = person.cluster.close_link(person.signer(), number).await?;
                return Ok((answer, format!("link {number} is over: it opens nothing any more")));
            }
            letter => letter?.letter,
        };
        // Check the direction, so that a mistyped number does not permanently close the wrong item.
        if is_own != (from.id == me) {
            let text = match is_own {
                true => format!("{number} is from {}: `client refuse {number}` says no to it", from.name),
                false => format!("{number} is your own: `client withdraw {number}` takes it back"),
            };
            return Err(CommandError::new(Exit::Denied, text));
        }
        let answer = person.write(&LetterRequest::Close { number }).await?;
        let rest = match matter {
            Matter::Offer { .. } if is_own => "; the views stay: `client revoke` takes them back",
            _ => "",
        };
        Ok((answer, format!("{number} is {is_done}{rest}")))
    };
    answer_each(
        &numbers,
        did,
        if is_own { "requests, offers and links" } else { "requests and offers" },
        letter.output,
        close,
    )
    .await
}

/// Calls `answer` for each inbox item and prints the results.
async fn answer_each(
    numbers: &[u64],
    done: &str,
    letters: &str,
    format: Format,
    answer: impl AsyncFn(u64) -> Result<(LetterAnswer, String), CommandError>,
) -> Result<(), CommandError> {
    let answer = async |number: &u64| match answer(*number).await {
        Err(error) if numbers.len() > 1 => {
            Err(CommandError { text: error.text.map(|text| format!("{number}: {text}")), ..error })
        }
        answered => answered,
    };
    let show = |(_, line): &(LetterAnswer, String)| {
        if format == Format::Table {
            eprintln!("{line}");
        }
    };
    let answered = collect(numbers, answer, show).await;
    if format == Format::Json {
        answered.results.iter().try_for_each(|(answer, _)| print_line(&json_line(answer)?))?;
    }
    answered.summary(done, letters)
}

pub async fn inbox(
    InboxArguments { all, letter }: &InboxArguments,
    target: &TargetArguments,
) -> Result<(), CommandError> {
    let person = letter.user.open(target, None).await?;
    let mut letters = person.letters().await?;
    let me = person.identity.user();
    // Without `--all`, hide closed items except for responses to the user's own requests, which users expect to find
    // here.
    letters.retain(|read| {
        let is_answer = read.letter.from.id == me && matches!(read.letter.matter, Matter::Request { .. });
        *all || read.letter.state == LetterState::Open || (is_answer && read.letter.state != LetterState::Withdrawn)
    });
    if letter.output == Format::Json {
        return print_line(&json_line(&letters)?);
    }
    for read in &letters {
        print_line(&format!("{:<5} {}", read.letter.number, sentence(read, me)))?;
    }
    let user = letter.user.user.as_ref().map_or_else(String::new, |user| format!(" --user {user}"));
    let waits = |matter: fn(&Matter) -> bool| {
        letters.iter().any(|read| {
            read.letter.from.id != me && read.letter.state == LetterState::Open && matter(&read.letter.matter)
        })
    };
    if letters.is_empty() {
        eprintln!("nothing waits{}", if *all { "" } else { "; --all shows what was answered" });
    }
    if waits(|matter| matches!(matter, Matter::Request { .. })) {
        eprintln!("answer a request with `client approve NUMBER{user}`, or `client refuse NUMBER{user}`");
    }
    if waits(|matter| matches!(matter, Matter::Offer { .. })) {
        eprintln!("get what is offered with `client fetch NUMBER{user}`, or `client decline NUMBER{user}`");
    }
    Ok(())
}
