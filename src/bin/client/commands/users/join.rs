//! `client join`: registers a user with a code from `client invite NAME`, or becomes an administrator with a code from
//! `cloud-node create` or `cloud-node code`.

use std::path::PathBuf;
use std::time::Duration;

use image_cloud_admin::joining::join_as_administrator;
use image_cloud_admin::joining::read_code::read_code;
use image_cloud_base::output::write_diagnostic;
use image_cloud_client::selection::record_invitation;
use image_cloud_client::{ClientCredentials, ClientSettings, Cluster};
use image_cloud_protocol::id::ClusterId;
use image_cloud_protocol::invitation::{InvitationCode, encode_secret};
use image_cloud_protocol::join::{JoinCode, PastedCode};
use image_cloud_sharing as sharing;
use image_cloud_sharing::RegistrationOptions;
use serde_json::json;

use crate::commands::users::register::backup_hint;
use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::{CliExitCode, CommandError};
use crate::support::report::{Report, Reporter, warn_waiting};
use crate::support::user_identity::{KeyUnlockArguments, fetch_cluster_identity};

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client join                    Prompt for the code
  client join invitation.txt     Read it from a file that only you can read
  client join --passphrase       Protect the new keys with a passphrase

An invitation code from `client invite NAME` registers you as a user. Your keys are generated locally and never leave \
this machine. A join code from `cloud-node create` or `cloud-node code` stores the admin token instead, for stress tests \
and administration. After you join, `client` and `demo --attach` find the cluster automatically.")]
pub struct RedeemInvitationArguments {
    /// File (readable only by you) containing the code, or - for stdin [default: prompt, or read piped input]
    #[arg(value_name = "FILE")]
    pub file: Option<PathBuf>,
    /// Protect the keys with a passphrase
    #[arg(long)]
    pub passphrase: bool,
    #[command(flatten)]
    pub keys: KeyUnlockArguments,
}

/// How long to wait for the default cluster to identify itself.
const DEFAULT_CLUSTER_TIMEOUT: Duration = Duration::from_secs(2);

pub async fn run(
    arguments: &RedeemInvitationArguments,
    target: &ClusterConnectionArguments,
    reporter: Reporter,
) -> Result<(), CommandError> {
    match read_code(arguments.file.as_deref(), |prompt| write_diagnostic(prompt)).await? {
        PastedCode::Invitation(invitation) => register(&invitation, arguments, target, reporter).await,
        PastedCode::Join(code) => become_administrator(&code, arguments, target, reporter).await,
    }
}

async fn become_administrator(
    code: &JoinCode,
    arguments: &RedeemInvitationArguments,
    target: &ClusterConnectionArguments,
    reporter: Reporter,
) -> Result<(), CommandError> {
    if arguments.passphrase || arguments.keys.passphrase_file.is_some() {
        let message = "a join code creates no keys that a passphrase could protect; hint: omit the passphrase";
        return Err(CommandError::new(CliExitCode::Usage, message));
    }
    let joined = join_as_administrator(code, &arguments.keys.store()?).await?;
    let joined_credentials = ClientCredentials { authorities: joined.authorities(), ..ClientCredentials::default() };
    let warning = warning_if_not_default(joined.cluster, &joined.nodes, &joined_credentials, target).await;
    let message = "joined the cluster as an administrator; hint: run `client status`, `client 1 5` or `demo --attach`";
    let fields = json!({ "name": null, "user": null, "cluster": joined.cluster, "nodes": joined.nodes });
    reporter.print(&Report::new("joined", fields).message(message.to_owned()).warnings(warning))
}

async fn register(
    invitation: &InvitationCode,
    arguments: &RedeemInvitationArguments,
    target: &ClusterConnectionArguments,
    reporter: Reporter,
) -> Result<(), CommandError> {
    let settings = target.with_timeout(ClientSettings::from_invitation(invitation).await?);
    let joined_credentials = settings.credentials.clone();
    let cluster = Cluster::new(ClientSettings { on_wait: warn_waiting, ..settings })?;
    let cluster_identity = fetch_cluster_identity(&cluster).await?;

    let keys = &arguments.keys;
    let name: &str = &invitation.name;
    let store = keys.store()?;
    let mut options =
        RegistrationOptions { name, invitation: Some(encode_secret(&invitation.secret)), passphrase: None };
    // Keys left by an interrupted join already have their passphrase.
    let has_keys = store.names(cluster_identity.cluster_id)?.iter().any(|existing| existing == name);
    let wants_passphrase = arguments.passphrase || keys.passphrase_file.is_some();
    if wants_passphrase && !has_keys {
        options.passphrase = Some(keys.new_passphrase(name)?);
    }
    let prompt = |name: &str| keys.passphrase(name);
    let identity = sharing::join(&cluster, &cluster_identity, &store, options, invitation.until, &prompt).await?;
    store.remember_cluster(&cluster, &cluster_identity)?;
    // The time of joining is used to choose the default among several clusters.
    record_invitation(&store, cluster_identity.cluster_id)?;

    let urls: Vec<String> = invitation.nodes.iter().map(|address| format!("https://{address}")).collect();
    let warning = warning_if_not_default(cluster_identity.cluster_id, &urls, &joined_credentials, target).await;
    let is_default_cluster = warning.is_none();
    let default_note = if is_default_cluster { "; `client` will now connect to it automatically" } else { "" };
    let fields =
        json!({ "name": name, "user": identity.user(), "cluster": cluster_identity.cluster_id, "nodes": urls });
    let message = format!("{name} joined the cluster{default_note}; hint: {}", backup_hint(name));
    reporter.print(&Report::new("joined", fields).message(message).warnings(warning))
}

/// Returns a warning if later commands will not use the joined cluster by default. Another cluster, such as a local
/// one, may take precedence.
async fn warning_if_not_default(
    joined_id: ClusterId,
    joined_urls: &[String],
    joined_credentials: &ClientCredentials,
    target: &ClusterConnectionArguments,
) -> Option<String> {
    let default_settings = match target.settings() {
        Ok(settings) => settings,
        // No default cluster can be selected, so the reason becomes the warning.
        Err(error) => return error.message,
    };
    let has_same_ca = default_settings.credentials.authorities == joined_credentials.authorities;
    let has_common_node = default_settings.nodes.iter().any(|node| joined_urls.contains(&node.url));
    if has_same_ca && has_common_node {
        return None;
    }
    // One cluster can have several addresses, e.g. loopback addresses on its own machine. So the default cluster may
    // still be the joined one, which its ID reveals.
    if let Ok(default_cluster) =
        Cluster::new(ClientSettings { request_deadline: DEFAULT_CLUSTER_TIMEOUT, ..default_settings })
        && default_cluster.identity().await.is_ok_and(|identity| identity.cluster_id == joined_id)
    {
        return None;
    }
    Some(format!(
        "`client` defaults to a different cluster; hint: pass --cluster {:.12} to use this one",
        joined_id.to_string()
    ))
}
