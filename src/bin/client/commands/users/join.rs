//! `client join`: registers with a remote cluster using an invitation code from `client invite NAME`.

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
    /// File (mode 0600) containing the invitation code, or - for stdin [default: prompt, or read piped input]
    #[arg(value_name = "FILE")]
    pub file: Option<PathBuf>,
    /// Protect the keys with a passphrase
    #[arg(long)]
    pub passphrase: bool,
    #[command(flatten)]
    pub keys: KeyArguments,
}

/// The maximum amount of input searched for an invitation code.
const TEXT_LIMIT: u64 = 64 << 10;

pub async fn run(arguments: &Arguments, target: &TargetArguments) -> Result<(), CommandError> {
    let line = line(arguments.file.as_deref())?;
    let settings = ClientSettings::invited(&line).await?;
    let cluster = Cluster::new(ClientSettings { on_wait: |why| eprintln!("client: waiting: {why}"), ..settings })?;
    let about = identity_of(&cluster).await?;
    let (keys, name) = (&arguments.keys, &*line.name);
    let store = keys.store()?;
    let mut newcomer = Newcomer { name, invitation: Some(secret_text(&line.secret)), passphrase: None };
    // Keys left by an interrupted join already have their passphrase.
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

/// Explains how later commands reach the cluster. Another cluster, such as a local one, may take precedence.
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

/// Reads the invitation from a file, a pipe or the terminal.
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

/// Prompts for the invitation code. The pasted text may be an entire email with the code wrapped across lines, so this
/// reads until the code is complete.
fn typed() -> Result<InvitationLine, CommandError> {
    eprint!("Paste the line that you were sent: ");
    let mut text = Vec::new();
    let read = loop {
        let before = text.len();
        stdin().lock().take(TEXT_LIMIT).read_until(b'\n', &mut text).map_err(unreadable)?;
        let read = String::from_utf8_lossy(&text).parse();
        let is_over = text.len() == before || text.len() as u64 > TEXT_LIMIT;
        // Consume the rest of the paste before prompting again.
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
    // Discard unread input, so that the shell does not execute the rest of a pasted email. Best effort.
    let _ = tcflush(stdin(), QueueSelector::IFlush);
    read.map_err(no_invitation)
}

/// Whether more pasted input is waiting on stdin.
fn has_more() -> bool {
    let moment = Timespec { tv_sec: 0, tv_nsec: 100_000_000 };
    poll(&mut [PollFd::new(&stdin(), PollFlags::IN)], Some(&moment)).is_ok_and(|ready| ready > 0)
}
