//! `client register`: creates a user account.
//!
//! Invitations come in two forms. This command takes the *secret* that `client invite` prints. The *code* that
//! `client invite NAME` prints is for `client join`.

use std::path::{Path, PathBuf};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use image_cloud_base::config::secrets::read_secret;
use image_cloud_protocol::invitation::{InvitationCode, ParseInvitationError};
use image_cloud_protocol::user::check_name;
use image_cloud_sharing as sharing;
use image_cloud_sharing::RegistrationOptions;

use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::{CliExitCode, CommandError};
use crate::support::output::{OutputFormat, json_line, print_line};
use crate::support::report::notify;
use crate::support::user_identity::{KeyUnlockArguments, fetch_cluster_identity};

/// The length of an invitation secret, which is 32 characters in Base64.
const INVITATION_SECRET_BYTES: usize = 24;

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client register alice
  client register alice --passphrase     protect the keys with a passphrase
  client register alice --invitation-file invitation.txt

Keys are generated locally. Private keys never leave this machine; the cluster receives only the public keys. \
Registering with a cluster on another machine requires an invitation.")]
pub struct RegisterUserArguments {
    /// User name (first come, first served)
    #[arg(value_name = "NAME", value_parser = parse_name)]
    pub name: String,
    /// File (readable only by you) containing the secret printed by `client invite`
    #[arg(long, value_name = "FILE")]
    pub invitation_file: Option<PathBuf>,
    /// Protect the keys with a passphrase
    #[arg(long)]
    pub passphrase: bool,
    #[command(flatten)]
    pub keys: KeyUnlockArguments,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    pub output: OutputFormat,
}

pub fn parse_name(text: &str) -> Result<String, String> {
    check_name(text).map(|()| text.to_owned())
}

pub async fn run(arguments: &RegisterUserArguments, target: &ClusterConnectionArguments) -> Result<(), CommandError> {
    let RegisterUserArguments { name, invitation_file, keys, .. } = arguments;
    let invitation = match invitation_file {
        Some(path) => Some(read_invitation_secret(path)?),
        None => None,
    };
    let cluster = target.open()?;
    let cluster_identity = fetch_cluster_identity(&cluster).await?;
    let store = keys.store()?;

    let mut options = RegistrationOptions { name, invitation, passphrase: None };
    // Check that the name can be registered before prompting for a passphrase.
    sharing::check_registration(&cluster, &cluster_identity, &store, &options).await?;
    // `--passphrase-file` implies `--passphrase`.
    if arguments.passphrase || keys.passphrase_file.is_some() {
        options.passphrase = Some(keys.new_passphrase(name)?);
    }

    let prompt_passphrase = |name: &str| keys.passphrase(name);
    let (identity, registration) =
        sharing::register(&cluster, &cluster_identity, &store, options, &prompt_passphrase).await?;
    store.remember_cluster(&cluster, &cluster_identity)?;
    if arguments.output == OutputFormat::Json {
        return print_line(&json_line(&registration)?);
    }
    notify(format!("registered {name} as user {}; hint: {}", identity.user(), backup_hint(name)));
    Ok(())
}

/// Reads the invitation secret from the `--invitation-file`.
fn read_invitation_secret(path: &Path) -> Result<String, CommandError> {
    let text = read_secret(path)?;
    if let Some(invitation) = find_invitation_secret(&text) {
        return Ok(invitation);
    }

    let path = path.display();
    // Only `Missing` means that the text has no invitation code. Any other parse error is about a code that is there.
    let message = match text.parse::<InvitationCode>() {
        Err(ParseInvitationError::Missing) => format!("no invitation found in {path}: expected a 32-character token"),
        _ => format!("{path} contains an invitation code for `client join`; hint: run `client join {path}`"),
    };
    Err(CommandError::new(CliExitCode::Usage, message))
}

/// Extracts the secret from `text`, since users may paste the entire output of `client invite`.
fn find_invitation_secret(text: &str) -> Option<String> {
    let is_invitation =
        |word: &&str| BASE64_STANDARD.decode(word).is_ok_and(|bytes| bytes.len() == INVITATION_SECRET_BYTES);
    text.split(|character: char| character.is_whitespace() || "\"'“”".contains(character))
        .find(is_invitation)
        .map(str::to_owned)
}

/// Returns the hint that reminds a new user to back up their keys.
pub fn backup_hint(name: &str) -> String {
    format!(
        "back up your keys now with `client keys export --user {name} -o {name}.toml` and store the file elsewhere; \
         without them you cannot open the images stored for you"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invitation_is_found_in_surrounding_text() {
        let invitation = BASE64_STANDARD.encode([251; 24]);
        for text in [
            invitation.clone(),
            format!("\"{invitation}\"\r\n"),
            format!("{invitation}\nAnyone who has this secret can register once"),
        ] {
            assert_eq!(find_invitation_secret(&text).as_ref(), Some(&invitation), "{text}");
        }
        assert_eq!(find_invitation_secret("Anyone who has this secret can register once"), None);
    }
}
