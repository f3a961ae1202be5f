//! `client join`: become a user of a cluster on another machine, with the line that `client invite NAME` has printed there.

use std::io::{self, BufRead, IsTerminal, Read, stdin};
use std::path::{Path, PathBuf};

use image_cloud_base::config::secrets::read_secret;
use image_cloud_base::protocol::invitation::{BEGINNING, InvitationLine, NoInvitation, secret_text};
use image_cloud_client::sharing::{self, Newcomer};
use image_cloud_client::{ClientSettings, Cluster};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::termios::{QueueSelector, tcflush};

use crate::commands::users::register::advise_copy;
use crate::support::exit::{CommandError, Exit};
use crate::support::identity::{KeyArguments, identity_of};
use crate::support::target::TargetArguments;

#[derive(Clone, Debug, clap::Args)]
#[command(before_help = "\
Examples:
  client join                    asks for the line that you were sent
  client join invitation.txt     reads it from a file that only you can read
  client join --passphrase       puts the new keys under one

The line says where the cluster is and who you are. Your keys are made here and never leave this machine. From then on `client` finds the \
cluster by itself.")]
pub struct Arguments {
    /// A file (mode 0600) with the line, or - for standard input [default: asks for the line, or reads what is piped in]
    #[arg(value_name = "FILE")]
    pub file: Option<PathBuf>,
    /// Put the keys under a passphrase
    #[arg(long)]
    pub passphrase: bool,
    #[command(flatten)]
    pub keys: KeyArguments,
}

/// The longest text in which a line is looked for, in bytes.
const TEXT_LIMIT: u64 = 64 << 10;

pub async fn run(arguments: &Arguments, target: &TargetArguments) -> Result<(), CommandError> {
    let line = line(arguments.file.as_deref())?;
    let settings = ClientSettings::invited(&line).await?;
    let cluster = Cluster::new(ClientSettings { on_wait: |why| eprintln!("client: waiting: {why}"), ..settings })?;
    let about = identity_of(&cluster).await?;
    let (keys, name) = (&arguments.keys, &*line.name);
    let store = keys.store()?;
    let mut newcomer = Newcomer { name, invitation: Some(secret_text(&line.secret)), passphrase: None };
    // Keys that an interrupted call has left here have their passphrase already.
    let has_keys = store.names(about.cluster_id)?.iter().any(|known| known == name);
    if !has_keys && (arguments.passphrase || keys.passphrase_file.is_some()) {
        newcomer.passphrase = Some(keys.new_passphrase(name)?);
    }
    let ask = |name: &str| keys.passphrase(name);
    sharing::join(&cluster, &about, &store, newcomer, line.until, &ask).await?;
    store.remember(&cluster, &about)?;
    eprintln!("{name} has joined; {}", how_to_call(&line, target));
    advise_copy(name);
    Ok(())
}

/// Says how later commands find the cluster. Others may come first, such as one that runs on this machine.
fn how_to_call(line: &InvitationLine, target: &TargetArguments) -> String {
    let urls: Vec<String> = line.nodes.iter().map(|address| format!("https://{address}")).collect();
    match target.settings() {
        Ok(settings) if settings.nodes.iter().any(|node| urls.contains(&node.url)) => {
            "`client` finds the cluster by itself from now on".to_owned()
        }
        Ok(_) => format!("here `client` means another cluster: for this one add --nodes {}", urls[0]),
        Err(error) => error.text.unwrap_or_default(),
    }
}

/// Reads the invitation from the place that the user has named, or from the terminal.
fn line(file: Option<&Path>) -> Result<InvitationLine, CommandError> {
    let named = file.filter(|path| *path != Path::new("-"));
    let Some(path) = named else {
        return if file.is_none() && stdin().is_terminal() { typed() } else { piped() };
    };
    if path.to_string_lossy().parse::<InvitationLine>() != Err(NoInvitation::Missing) {
        let text = "an invitation in the command line is seen by others on this machine, and stays in the shell's history: type `client join` \
                    alone, and paste it when you are asked";
        return Err(CommandError::new(Exit::Usage, text));
    }
    if !path.exists() {
        let text =
            format!("there is no file {}: type `client join` alone, and paste the line that you got", path.display());
        return Err(CommandError::new(Exit::NotFound, text));
    }
    read_secret(path)?.parse().map_err(|why| no_invitation(why).about(path))
}

fn no_invitation(why: NoInvitation) -> CommandError {
    CommandError::new(Exit::Usage, why.to_string())
}

fn unreadable(error: io::Error) -> CommandError {
    CommandError::file("cannot read standard input", &error, "name a file with the line")
}

fn piped() -> Result<InvitationLine, CommandError> {
    let mut text = Vec::new();
    stdin().lock().take(TEXT_LIMIT).read_to_end(&mut text).map_err(unreadable)?;
    String::from_utf8_lossy(&text).parse().map_err(no_invitation)
}

/// Asks for the line. What is pasted may be a whole mail, in which the line is broken: this reads on until the line is whole.
fn typed() -> Result<InvitationLine, CommandError> {
    eprint!("Paste the line that you were sent: ");
    let mut text = Vec::new();
    let read = loop {
        let before = text.len();
        stdin().lock().take(TEXT_LIMIT).read_until(b'\n', &mut text).map_err(unreadable)?;
        let read = String::from_utf8_lossy(&text).parse();
        let is_over = text.len() == before || text.len() as u64 > TEXT_LIMIT;
        // What follows in the same paste is read at once.
        if read.is_err() && !is_over && has_more() {
            continue;
        }
        let is_last = is_over || text[before..].trim_ascii().is_empty();
        let what_is_wrong = match &read {
            Err(NoInvitation::Missing) if !is_last => format!("It begins with \"{BEGINNING}\". Paste it"),
            Err(NoInvitation::Incomplete) if !is_last => "A part is missing. Paste the rest".to_owned(),
            _ => break read,
        };
        eprint!("{what_is_wrong}, or press Enter: ");
    };
    // The rest of a pasted mail must not become the next commands of the shell. If the terminal refuses, there is nothing else to do.
    let _ = tcflush(stdin(), QueueSelector::IFlush);
    read.map_err(no_invitation)
}

/// Whether further pasted lines wait to be read.
fn has_more() -> bool {
    let moment = Timespec { tv_sec: 0, tv_nsec: 100_000_000 };
    poll(&mut [PollFd::new(&stdin(), PollFlags::IN)], Some(&moment)).is_ok_and(|ready| ready > 0)
}
