//! `client join`: registers with a remote cluster using an invitation code from `client invite NAME`.

use std::io::{self, IsTerminal, Read, stdin};
use std::path::{Path, PathBuf};
use std::time::Duration;

use image_cloud_base::config::decode_text;
use image_cloud_base::config::secrets::read_secret;
use image_cloud_base::id::ClusterId;
use image_cloud_base::platform::console::TerminalLineReader;
use image_cloud_base::protocol::invitation::{CODE_PREFIX, InvitationCode, ParseInvitationError, encode_secret};
use image_cloud_client::sharing::{self, RegistrationOptions};
use image_cloud_client::{ClientSettings, Cluster};
use serde_json::json;
use tokio::time::timeout;

use crate::commands::users::register::backup_hint;
use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::confirm::read_line;
use crate::support::exit_codes::{CliExitCode, CommandError};
use crate::support::report::{Report, Reporter, warn_waiting};
use crate::support::user_identity::{KeyUnlockArguments, fetch_cluster_identity};

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client join                    Prompt for the invitation code
  client join invitation.txt     Read it from a file that only you can read
  client join --passphrase       Protect the new keys with a passphrase

The invitation code contains the cluster's addresses and your user name. Your keys are generated locally and never \
leave this machine. After you join, `client` finds the cluster automatically.")]
pub struct RedeemInvitationArguments {
    /// File (readable only by you) containing the invitation code, or - for stdin [default: prompt, or read piped input]
    #[arg(value_name = "FILE")]
    pub file: Option<PathBuf>,
    /// Protect the keys with a passphrase
    #[arg(long)]
    pub passphrase: bool,
    #[command(flatten)]
    pub keys: KeyUnlockArguments,
}

/// The maximum amount of input searched for an invitation code.
const MAX_INPUT_BYTES: u64 = 64 << 10;

/// The longest pause between the lines of one paste.
const PASTE_WINDOW: Duration = Duration::from_millis(100);

/// How long to wait for the default cluster to identify itself.
const DEFAULT_CLUSTER_TIMEOUT: Duration = Duration::from_secs(2);

pub async fn run(
    arguments: &RedeemInvitationArguments,
    target: &ClusterConnectionArguments,
    reporter: Reporter,
) -> Result<(), CommandError> {
    let invitation = read_invitation(arguments.file.as_deref()).await?;
    let settings = target.with_timeout(ClientSettings::from_invitation(&invitation).await?);
    let cluster = Cluster::new(ClientSettings { on_wait: warn_waiting, ..settings })?;
    let cluster_identity = fetch_cluster_identity(&cluster).await?;
    let (keys, name) = (&arguments.keys, &*invitation.name);
    let store = keys.store()?;
    let mut options =
        RegistrationOptions { name, invitation: Some(encode_secret(&invitation.secret)), passphrase: None };
    // Keys left by an interrupted join already have their passphrase.
    let has_keys = store.names(cluster_identity.cluster_id)?.iter().any(|existing| existing == name);
    if !has_keys && (arguments.passphrase || keys.passphrase_file.is_some()) {
        options.passphrase = Some(keys.new_passphrase(name)?);
    }
    let prompt = |name: &str| keys.passphrase(name);
    let identity = sharing::join(&cluster, &cluster_identity, &store, options, invitation.until, &prompt).await?;
    store.remember_cluster(&cluster, &cluster_identity)?;
    let urls: Vec<String> = invitation.nodes.iter().map(|address| format!("https://{address}")).collect();
    let warning = connection_warning(cluster_identity.cluster_id, &urls, target).await;
    let connection = if warning.is_none() { "; `client` will now connect to it automatically" } else { "" };
    let fields =
        json!({ "name": name, "user": identity.user(), "cluster": cluster_identity.cluster_id, "nodes": urls });
    let message = format!("{name} joined the cluster{connection}; hint: {}", backup_hint(name));
    reporter.print(&Report::new("joined", fields).message(message).warnings(warning))
}

/// Returns a warning if later commands will not use the cluster at `urls` by default. Another cluster, such as a local
/// one, may take precedence.
async fn connection_warning(joined: ClusterId, urls: &[String], target: &ClusterConnectionArguments) -> Option<String> {
    let settings = match target.settings() {
        Ok(settings) => settings,
        Err(error) => return error.message,
    };
    if settings.nodes.iter().any(|node| urls.contains(&node.url)) {
        return None;
    }
    // One cluster can have several addresses, e.g. loopback addresses on its own machine.
    if let Ok(default) = Cluster::new(ClientSettings { request_deadline: DEFAULT_CLUSTER_TIMEOUT, ..settings })
        && default.identity().await.is_ok_and(|identity| identity.cluster_id == joined)
    {
        return None;
    }
    Some(format!("`client` defaults to a different cluster; hint: pass --nodes {} to use this one", urls.first()?))
}

/// Reads the invitation from a file, a pipe or the terminal.
async fn read_invitation(file: Option<&Path>) -> Result<InvitationCode, CommandError> {
    let explicit_path = file.filter(|path| *path != Path::new("-"));
    let Some(path) = explicit_path else {
        return if file.is_none() && stdin().is_terminal() { prompt_for_invitation().await } else { read_piped() };
    };
    if path.to_string_lossy().parse::<InvitationCode>() != Err(ParseInvitationError::Missing) {
        let message = "an invitation code on the command line is visible to other users and saved in your shell history; hint: \
             run `client join` without arguments and paste the code at the prompt";
        return Err(CommandError::new(CliExitCode::Usage, message));
    }
    if !path.exists() {
        let message = format!(
            "file not found: {}; hint: run `client join` without arguments and paste the invitation code",
            path.display()
        );
        return Err(CommandError::new(CliExitCode::NotFound, message));
    }
    read_secret(path)?.parse().map_err(|error| invitation_error(error).with_path(path))
}

fn invitation_error(error: ParseInvitationError) -> CommandError {
    CommandError::new(CliExitCode::Usage, error.to_string())
}

fn stdin_error(error: io::Error) -> CommandError {
    CommandError::from_io("cannot read standard input", &error, "specify a file that contains the invitation code")
}

fn read_piped() -> Result<InvitationCode, CommandError> {
    let mut input = Vec::new();
    stdin().lock().take(MAX_INPUT_BYTES).read_to_end(&mut input).map_err(stdin_error)?;
    // The code is ASCII, so the text around it may have any encoding.
    let text = decode_text(&input).unwrap_or_else(|_| String::from_utf8_lossy(&input).into_owned());
    text.parse().map_err(invitation_error)
}

/// Prompts for the invitation code. The pasted text may be an entire email with the code wrapped across lines, so this
/// reads until the code is complete.
async fn prompt_for_invitation() -> Result<InvitationCode, CommandError> {
    eprint!("Paste your invitation code: ");
    let mut terminal = TerminalLineReader::default();
    let (mut input, mut pasted) = (Vec::new(), None);
    let parsed = loop {
        let line = match pasted.take() {
            Some(line) => line,
            None => read_line(&mut terminal).await,
        };
        let line = line.map_err(stdin_error)?;
        input.extend_from_slice(&line);
        let parsed = String::from_utf8_lossy(&input).parse();
        let is_exhausted = line.is_empty() || input.len() as u64 > MAX_INPUT_BYTES;
        // Consume the rest of the paste before prompting again.
        if parsed.is_err()
            && !is_exhausted
            && let Ok(next) = timeout(PASTE_WINDOW, read_line(&mut terminal)).await
        {
            pasted = Some(next);
            continue;
        }
        let is_last = is_exhausted || line.trim_ascii().is_empty();
        let retry_prompt = match &parsed {
            Err(ParseInvitationError::Missing) if !is_last => {
                format!("The code starts with \"{CODE_PREFIX}\". Paste it")
            }
            Err(ParseInvitationError::Incomplete) if !is_last => "The code is incomplete. Paste the rest".to_owned(),
            _ => break parsed,
        };
        eprint!("{retry_prompt}, or press Enter to cancel: ");
    };
    // Otherwise the shell would execute the rest of a pasted email.
    terminal.discard_input();
    parsed.map_err(invitation_error)
}
