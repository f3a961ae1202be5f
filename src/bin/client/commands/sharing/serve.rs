//! `client serve`: serves the user's offered images to recipients and hosts the web gallery.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use image_cloud_client::p2p::HandOut;
use image_cloud_client::sharing::ReadLetter;
use image_cloud_client::web::gallery::Gallery;
use tokio::signal::unix::SignalKind;

use crate::support::exit::{CommandError, Exit};
use crate::support::identity::UserArguments;
use crate::support::output::print_line;
use crate::support::signals::{IS_SERVING, watch};
use crate::support::target::TargetArguments;

#[derive(Clone, Debug, clap::Args)]
#[command(before_help = "\
Examples:
  client serve --user alice             until Ctrl-C
  client serve --user bob --pictures ~/received

Prints the address of a page for a browser on this machine: who asks you for views, what is offered to you, the locked pictures that you may \
open, and who opened yours when. Whoever has that address can do what you can.

Hands out what you have offered with `client share`, to those to whom you have offered it.")]
pub struct Arguments {
    /// Port for serving images to recipients [default: any free port]
    #[arg(long, value_name = "PORT", default_value_t = 0, hide_default_value = true)]
    pub port: u16,
    /// Gallery port; if it is in use, the next few ports are tried
    #[arg(long, value_name = "PORT", default_value_t = 7300)]
    pub page_port: u16,
    /// Directory where the gallery reads and saves encrypted images
    #[arg(long, value_name = "DIR", default_value = ".")]
    pub pictures: PathBuf,
    #[command(flatten)]
    pub user: UserArguments,
}

pub async fn run(arguments: &Arguments, target: &TargetArguments) -> Result<(), CommandError> {
    let (mut interrupt, mut terminate) = (watch(SignalKind::interrupt())?, watch(SignalKind::terminate())?);
    let Arguments { port, page_port, pictures, user } = arguments;
    let unusable = |error| {
        let text =
            format!("{} is no directory for pictures: {error}; name another with --pictures", pictures.display());
        CommandError::new(Exit::Usage, text)
    };
    let directory = pictures.canonicalize().and_then(|path| path.read_dir().map(|_| path)).map_err(unusable)?;
    let person = Arc::new(user.open(target, None).await?);
    let name = person.identity.name().to_owned();
    let gallery = Gallery::new(person.clone(), &directory, &target.limits());
    let page = gallery.open(*page_port).map_err(|error| {
        CommandError::new(
            Exit::Failed,
            format!("cannot serve a page at port {page_port}: {error}; choose another with --page-port"),
        )
    })?;
    let is_mine = |read: &ReadLetter| read.letter.from.id == person.identity.user();
    let was_here = person.letters().await?.iter().any(|read| is_mine(read) && read.letter.presence.is_some());
    let hand_out = HandOut::open(person, *port).await?;
    IS_SERVING.store(true, Ordering::Relaxed);
    print_line(&page.address)?;
    let addresses: Vec<String> = hand_out.addresses().await.iter().map(ToString::to_string).collect();
    eprintln!("open this address in a browser on this machine");
    eprintln!("{name} is here for others, at {}; Ctrl-C ends it", addresses.join(", "));
    if was_here {
        eprintln!("another program of {name} was there for them a moment ago: if it runs still, end that one");
    }
    let ended = tokio::select! {
        error = hand_out.stay() => Err(error.into()),
        _ = interrupt.recv() => Ok(()),
        _ = terminate.recv() => Err(CommandError::quiet(Exit::Terminated)),
    };
    hand_out.close().await;
    IS_SERVING.store(false, Ordering::Relaxed);
    ended
}
