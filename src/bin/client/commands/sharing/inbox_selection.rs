//! Selection and description of inbox items for the inbox commands.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::str::FromStr;

use image_cloud_base::id::UserId;
use image_cloud_base::protocol::inbox::{Letter, LetterState, Matter};
use image_cloud_base::units::format::count;
use image_cloud_client::sharing::{OwnLink, Person, ReadLetter};

use crate::support::confirm::agrees;
use crate::support::exit::{CommandError, Exit};
use crate::support::output::{Room, date};

/// The inbox items that a command applies to.
#[derive(Clone, Debug, clap::Args)]
pub struct NumbersArgument {
    /// Item numbers from `client inbox`: one or more numbers, ranges such as 8-47, or `all`
    #[arg(value_name = "NUMBER", required = true)]
    numbers: Vec<Numbers>,
    /// Skip the confirmation prompt for ranges and `all`
    #[arg(short, long)]
    yes: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Numbers {
    One(u64),
    /// All applicable items in the range.
    Within(RangeInclusive<u64>),
}

impl FromStr for Numbers {
    type Err = String;

    fn from_str(text: &str) -> Result<Numbers, String> {
        let within = |(first, last): (&str, &str)| Some(Numbers::Within(first.parse().ok()?..=last.parse().ok()?));
        let one = || text.parse().ok().map(Numbers::One);
        let numbers = match text {
            "all" => Some(Numbers::Within(0..=u64::MAX)),
            _ => one().or_else(|| text.split_once('-').and_then(within)),
        };
        numbers.ok_or_else(|| "a number is expected, a range as in 8-47, or \"all\"".to_owned())
    }
}

impl NumbersArgument {
    /// Returns the selected item numbers without duplicates. A range expands to the items in it that match `is_meant`;
    /// these are listed for confirmation because the user did not name them individually. `does` is the verb for the
    /// prompt, e.g. "withdraws". `links` are the share links that the command can close.
    pub async fn choose(
        &self,
        person: &Person,
        does: &str,
        is_meant: impl Fn(&Letter) -> bool,
        links: &[OwnLink],
    ) -> Result<Vec<u64>, CommandError> {
        let is_within = |number: u64| {
            self.numbers.iter().any(|numbers| matches!(numbers, Numbers::Within(range) if range.contains(&number)))
        };
        let mut chosen: BTreeSet<u64> = self
            .numbers
            .iter()
            .filter_map(|one| if let Numbers::One(number) = one { Some(*number) } else { None })
            .collect();
        if self.numbers.iter().all(|numbers| matches!(numbers, Numbers::One(_))) {
            return Ok(chosen.into_iter().collect());
        }
        let mut found = person.letters().await?;
        found.retain(|read| is_within(read.letter.number) && is_meant(&read.letter));
        let links: Vec<&OwnLink> = links.iter().filter(|link| is_within(link.number)).collect();
        if found.is_empty() && links.is_empty() && chosen.is_empty() {
            return Err(CommandError::new(Exit::NotFound, "nothing there can be answered so: see `client inbox`"));
        }
        let has_found = !found.is_empty() || !links.is_empty();
        if !self.yes && has_found {
            let me = person.identity.user();
            found.iter().for_each(|read| eprintln!("{:<5} {}", read.letter.number, sentence(read, me)));
            for OwnLink { number, name, pictures, .. } in &links {
                eprintln!("{number:<5} a link for {} to {pictures}", name.as_deref().unwrap_or("?"));
            }
            agrees(&format!("this {does} all that is shown here"), "Go on?").await?;
        }
        chosen.extend(found.iter().map(|read| read.letter.number).chain(links.iter().map(|link| link.number)));
        Ok(chosen.into_iter().collect())
    }
}

/// Describes an inbox item from the perspective of `me`, its sender or recipient.
pub fn sentence(read: &ReadLetter, me: UserId) -> String {
    let Letter { from, to, matter, state, until, left, presence, kept, .. } = &read.letter;
    let picture = picture(read);
    let whom = to.as_ref().map_or("the owner", |user| &user.name);
    let is_mine = from.id == me;
    let says = match matter {
        Matter::Request { views } if is_mine => {
            format!("you asked {whom} for {} of {picture}", count(*views, "view", "views"))
        }
        Matter::Request { views } => format!("{} asks for {} of {picture}", from.name, count(*views, "view", "views")),
        Matter::Offer { .. } if is_mine => format!("you offer {picture} to {whom}"),
        Matter::Offer { .. } => {
            let views = count(left.unwrap_or_default(), "view", "views");
            let place = match (kept, presence) {
                (Some(_), _) => "the cluster has it".to_owned(),
                (None, Some(_)) => format!("{} is here", from.name),
                (None, None) => format!("{} is away", from.name),
            };
            format!("{} offers {picture}, {views}; {place}", from.name)
        }
    };
    match state {
        LetterState::Open if is_mine => format!("{says}: no answer yet, kept until {}", date(*until)),
        LetterState::Open => says,
        LetterState::Approved { views } if is_mine => {
            format!("{says}: approved, {}; open it with `client view`", count(*views, "view", "views"))
        }
        LetterState::Approved { views } => format!("{says}: approved, {}", count(*views, "view", "views")),
        LetterState::Refused => format!("{says}: refused"),
        LetterState::Withdrawn => format!("{says}: withdrawn"),
        LetterState::Fetched => format!("{says}: fetched"),
    }
}

/// Returns the image's name, or a prefix of its ID.
pub fn picture(read: &ReadLetter) -> String {
    read.picture.clone().unwrap_or_else(|| format!("picture {}", Room::Little.id(read.letter.image)))
}
