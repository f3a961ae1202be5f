//! `client fetch`: downloads offered images.

use std::ops::ControlFlow;
use std::path::PathBuf;
use std::str::FromStr;

use image_cloud_base::protocol::inbox::{LetterState, Matter};
use image_cloud_client::p2p::{Connections, Offered, fetch};
use image_cloud_client::sharing::Person;
use image_cloud_client::sharing::output_file::is_directory;
use indicatif::{ProgressBar, ProgressStyle};

use crate::support::batch::each;
use crate::support::exit::{CommandError, Exit};
use crate::support::identity::UserArguments;
use crate::support::output::size;
use crate::support::target::TargetArguments;

#[derive(Clone, Debug, clap::Args)]
#[command(before_help = "\
Examples:
  client fetch 8 --user bob             its number is in `client inbox`
  client fetch all --user bob -o photos/

What a broken connection leaves is kept, and the same command goes on with it. Then `client view` opens the picture.")]
pub struct Arguments {
    /// Offer numbers from `client inbox`, or `all`
    #[arg(value_name = "NUMBER", required = true)]
    pub offers: Vec<Which>,
    /// Output directory [default: current directory]
    #[arg(short, long, value_name = "DIR")]
    pub output: Option<PathBuf>,
    #[command(flatten)]
    pub user: UserArguments,
}

/// Selects one offer or all offers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Which {
    All,
    One(u64),
}

impl FromStr for Which {
    type Err = String;

    fn from_str(text: &str) -> Result<Which, String> {
        match text {
            "all" => Ok(Which::All),
            _ => text.parse().map(Which::One).map_err(|_| "a number is expected, or \"all\"".to_owned()),
        }
    }
}

pub async fn run(arguments: &Arguments, target: &TargetArguments) -> Result<(), CommandError> {
    let directory = arguments.output.clone().unwrap_or_default();
    if arguments.output.is_some() && !is_directory(&directory)? {
        let text = format!("{0} is no directory: -o {0}/ makes one", directory.display());
        return Err(CommandError::new(Exit::Usage, text));
    }
    let person = arguments.user.open(target, None).await?;
    let mut offers = find_offers(&arguments.offers, &person).await?;
    let connections = Connections::default();
    if offers.len() == 1 {
        let offered = &offers.remove(0)?;
        let style = ProgressStyle::with_template("{bar:30} {bytes} of {total_bytes}  {bytes_per_sec}  {eta} left");
        // `indicatif` hides the bar if stderr is not a terminal.
        let bar = ProgressBar::new(offered.bytes).with_style(style.unwrap_or(ProgressStyle::default_bar()));
        let place = fetch(&person, &connections, offered, &directory, &|have| {
            bar.set_position(have);
            ControlFlow::Continue(())
        })
        .await;
        bar.finish_and_clear();
        eprintln!("{}", line(offered, &place?));
        return Ok(());
    }
    // An invalid offer number must not abort the other downloads.
    let one = async |offered: &Result<Offered, CommandError>| {
        let offered = offered.as_ref().map_err(CommandError::clone)?;
        let fetched = fetch(&person, &connections, offered, &directory, &|_| ControlFlow::Continue(()));
        let place = fetched.await.map_err(|error| {
            let error = CommandError::from(error);
            CommandError { text: error.text.map(|text| format!("{}: {text}", offered.number)), ..error }
        })?;
        Ok(line(offered, &place))
    };
    each(&offers, "fetched", one).await
}

fn line(offered: &Offered, place: &std::path::Path) -> String {
    format!("fetched {} from {}: {}", size(offered.bytes as usize), offered.owner.name, place.display())
}

async fn find_offers(which: &[Which], person: &Person) -> Result<Vec<Result<Offered, CommandError>>, CommandError> {
    let me = person.identity.user();
    if !which.contains(&Which::All) {
        let mut offers = Vec::new();
        for which in which {
            if let Which::One(number) = which {
                let offered = async { Ok(Offered::of(&person.letter(*number).await?, me)?) };
                offers.push(offered.await);
            }
        }
        return Ok(offers);
    }
    let letters = person.letters().await?;
    let waiting = letters.iter().filter(|read| {
        let letter = &read.letter;
        letter.state == LetterState::Open && letter.from.id != me && matches!(letter.matter, Matter::Offer { .. })
    });
    let offers: Vec<_> = waiting.map(|read| Ok(Offered::of(read, me)?)).collect();
    if offers.is_empty() {
        return Err(CommandError::new(Exit::NotFound, "nobody offers you a picture that you have not fetched"));
    }
    Ok(offers)
}
