//! `client keys`: rotates, exports, imports and resets a user's keys.

use std::io::Write;
use std::path::{Path, PathBuf};

use image_cloud_base::fs::sync_parent_of_user_output;
use image_cloud_base::platform::console::STDIN_PATH;
use image_cloud_base::platform::fs::{create_private_file, sync_file};
use image_cloud_base::terminal::StandardStream;
use image_cloud_client::api::new_request_id;
use image_cloud_client::keystore::UserIdentity;
use image_cloud_sharing::output_file::{OutputDestination, OverwritePolicy};
use image_cloud_sharing::photos::{Photos, RecordWarning};
use image_cloud_sharing::{SharingError, UserSession};
use serde_json::json;

use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::confirm::confirm;
use crate::support::exit_codes::{CliExitCode, CommandError};
use crate::support::image_job::as_format_name;
use crate::support::report::{Report, Reporter};
use crate::support::user_identity::{KeyUnlockArguments, UserIdentityArguments};

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client keys rotate --user alice
  client keys export --user alice -o alice.toml   Export for another machine
  client keys import alice.toml
  client keys reset alice                         Recover from lost keys

After a rotation, requests signed with the old keys are rejected.")]
pub struct UserKeysArguments {
    #[command(subcommand)]
    pub command: UserKeysSubcommand,
}

#[derive(Clone, Debug, clap::Subcommand)]
pub enum UserKeysSubcommand {
    /// Replace your keys with new ones
    Rotate(UserIdentityArguments),
    /// Export your keys, protected by their passphrase if they have one
    Export {
        /// New file to write (readable only by you), or - for stdout
        #[arg(short, long, value_name = "FILE")]
        output: PathBuf,
        #[command(flatten)]
        user: UserIdentityArguments,
    },
    /// Import keys exported on another machine
    Import {
        /// Exported key file, or - for stdin
        #[arg(value_name = "FILE")]
        input: PathBuf,
        #[command(flatten)]
        keys: KeyUnlockArguments,
    },
    /// Revoke lost keys and let the user register again (administrators only)
    Reset {
        /// User name or ID
        #[arg(value_name = "USER")]
        user: String,
        /// Skip the confirmation prompt
        #[arg(short, long)]
        yes: bool,
    },
}

pub async fn run(
    arguments: &UserKeysArguments,
    target: &ClusterConnectionArguments,
    reporter: Reporter,
) -> Result<(), CommandError> {
    match &arguments.command {
        UserKeysSubcommand::Rotate(user) => rotate(user, target, reporter).await,
        UserKeysSubcommand::Export { output, user } => {
            let destination = check_export_destination(output)?;
            let UserSession { identity, about: cluster_identity, .. } = user.open(target).await?;
            let mut key_file = identity.file().clone();
            // Include the connection details, so that the other machine can find the cluster.
            key_file.joined = user.keys.store()?.find_cluster(cluster_identity.cluster_id)?;
            write_export(&destination, &key_file.text())?;
            reporter.print(&export_report(&identity, output, &destination))
        }
        UserKeysSubcommand::Import { input, keys } => import(input, keys, reporter),
        UserKeysSubcommand::Reset { user, yes } => reset(user, *yes, target, reporter).await,
    }
}

fn check_export_destination(output: &Path) -> Result<OutputDestination, CommandError> {
    if output.is_file() {
        let message = format!(
            "{} already exists; hint: specify a new file with -o (existing files are never overwritten)",
            output.display()
        );
        return Err(CommandError::new(CliExitCode::Failure, message));
    }
    Ok(OutputDestination::check(output, OverwritePolicy::Refuse)?)
}

fn write_export(destination: &OutputDestination, contents: &str) -> Result<(), CommandError> {
    match destination {
        OutputDestination::New(path) => write_private_file(path, contents).map_err(|error| {
            CommandError::from_io(format!("cannot write {}", path.display()), &error, "specify a new file with -o")
        }),
        pipe => {
            pipe.write(contents.as_bytes())?;
            Ok(())
        }
    }
}

fn export_report(identity: &UserIdentity, output: &Path, destination: &OutputDestination) -> Report {
    let name = identity.name();
    let file = destination.name();
    let has_passphrase = identity.file().is_encrypted();

    let mut warnings = Vec::new();
    if !has_passphrase {
        warnings.push("keep this file secret: anyone who has it can impersonate you".to_owned());
    }
    if as_format_name(output).is_some() {
        warnings.push(format!(
            "your private keys were written to a file named \"{file}\" because -o specifies this command's \
             output file, not its output format; hint: rename or delete ./{file}"
        ));
    }

    let fields = json!({ "name": name, "user": identity.user(), "output": file, "has_passphrase": has_passphrase });
    Report::new("keys_exported", fields).message(format!("exported the keys for {name} to {file}")).warnings(warnings)
}

fn import(input: &Path, keys: &KeyUnlockArguments, reporter: Reporter) -> Result<(), CommandError> {
    let input = if input == Path::new("-") { Path::new(STDIN_PATH) } else { input };
    let file = keys.store()?.import(input)?;
    let fields = json!({ "name": file.name, "user": file.user, "cluster": file.cluster });
    let message = format!("imported the keys for {} (user {}) in cluster {}", file.name, file.user, file.cluster);
    reporter.print(&Report::new("keys_imported", fields).message(message))
}

async fn reset(
    name_or_id: &str,
    is_confirmed: bool,
    target: &ClusterConnectionArguments,
    reporter: Reporter,
) -> Result<(), CommandError> {
    let cluster = target.open()?;
    let no_such_user = || SharingError::NoSuchUser { name: name_or_id.to_owned() };
    // An administrator is identified by the admin token, not by a signature.
    let signer = None;
    let user = cluster.user(signer, new_request_id(), name_or_id).await?.ok_or_else(no_such_user)?;
    let name = &user.name;
    // Prompt only in interactive use.
    if !is_confirmed && StandardStream::Stdin.is_terminal() {
        let consequence = format!(
            "{name}'s keys are revoked, and the next person to register as {name} within a week gets all of \
             {name}'s permissions"
        );
        confirm(&consequence, "Have you verified the identity of the person requesting the reset?").await?;
    }
    cluster.reset_user_keys(new_request_id(), user.id).await?;

    let warnings = vec![format!(
        "{name} keeps all permissions, but images stored in the cluster for {name} are encrypted for the old keys \
         and must be offered again"
    )];

    let message = format!(
        "{name} has one week to register new keys; hint: on the cluster host, run `client register {name}` with a new --keys \
         directory if the old keys are still there; \
         hint: for another machine, run `client invite {name}` and then `client join` there"
    );
    let report = Report::new("keys_reset", json!({ "name": name, "user": user.id }));
    reporter.print(&report.message(message).warnings(warnings))
}

async fn rotate(
    user: &UserIdentityArguments,
    target: &ClusterConnectionArguments,
    reporter: Reporter,
) -> Result<(), CommandError> {
    let mut session = user.open(target).await?;
    let keys = session.rotate_keys().await?;
    // This encrypts the record to the new keys, which are all that another computer gets.
    let warnings = Photos::catch_up(&session, &session.about, &target.limits())
        .await
        .unwrap_or_else(|error| vec![RecordWarning::NotExchanged { reason: error.to_string() }]);
    let name = session.identity.name();
    let key = keys.id();
    let report = Report::new("keys_rotated", json!({ "name": name, "user": session.identity.user(), "key": key }));
    let report = report.message(format!("rotated the keys for {name} (new key ID: {key})"));
    reporter.print(&report.warnings(warnings.iter().map(RecordWarning::to_string)))
}

fn write_private_file(path: &Path, contents: &str) -> std::io::Result<()> {
    let mut file = create_private_file(path)?;
    file.write_all(contents.as_bytes())?;
    sync_file(&file)?;
    sync_parent_of_user_output(path)
}
