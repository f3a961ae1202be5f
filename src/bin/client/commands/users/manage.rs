//! `client users`, `invite` and `expel`: list, invite and ban users.

use std::time::Duration;

use comfy_table::Table;
use image_cloud_base::diagnostic;
use image_cloud_base::terminal::StandardStream;
use image_cloud_base::time::unix_millis;
use image_cloud_client::api::new_request_id;
use image_cloud_client::{Cluster, UserRequestSigner};
use image_cloud_protocol::problem_details::ProblemCode;
use image_cloud_protocol::units::parse::parse_duration;
use image_cloud_protocol::user::{UnixMillis, User};
use image_cloud_sharing::SharingError;
use tokio::time::sleep;

use crate::commands::users::register::parse_name;
use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::confirm::confirm;
use crate::support::exit_codes::{CliExitCode, CommandError};
use crate::support::output::{OutputFormat, TableLayout, format_date, json_line, new_table, print_line, print_table};
use crate::support::user_identity::UserIdentityArguments;

/// The signer argument of a request that is sent without a user's signature.
const UNSIGNED: Option<&UserRequestSigner> = None;

/// How often `client invite NAME` checks whether the user has joined.
const JOIN_POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client users
  client users -o json")]
pub struct ListUsersArguments {
    #[command(flatten)]
    pub user: UserIdentityArguments,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    pub output: OutputFormat,
}

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client invite bob                 print a code for bob to use with client join
  client invite bob --for 1d
  (umask 077; client invite > invitation.txt)       a secret for any name
  (umask 077; client invite --read-only > read-only.token)   for Prometheus

An invitation code is single-use and valid only for the named user. It includes the cluster's address, so the user \
needs nothing else. Without a name, anyone who has the secret can register once. Requires the admin token.")]
pub struct InviteArguments {
    /// User to invite; no one else can use the invitation
    #[arg(value_name = "NAME", value_parser = parse_name)]
    pub name: Option<String>,
    /// Print a read-only token, e.g. for Prometheus, instead of an invitation
    #[arg(long, conflicts_with_all = ["name", "time"])]
    pub read_only: bool,
    /// How long the invitation is valid
    #[arg(long = "for", value_name = "TIME", default_value = "7d", value_parser = parse_duration)]
    pub time: Duration,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    pub output: OutputFormat,
}

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client expel mallory

Permanently bans the user and rejects all their future requests. Requires the admin token.")]
pub struct ExpelUserArguments {
    /// User name or ID
    #[arg(value_name = "USER")]
    pub user: String,
    /// Skip the confirmation prompt
    #[arg(short, long)]
    pub yes: bool,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    pub output: OutputFormat,
}

pub async fn users(arguments: &ListUsersArguments, target: &ClusterConnectionArguments) -> Result<(), CommandError> {
    let users = fetch_users(&arguments.user, target.open()?).await?;
    if arguments.output == OutputFormat::Json {
        return print_line(&json_line(&users)?);
    }
    // A narrow terminal omits the KEY column.
    let key_column = 2;
    print_table(|layout| users_table(&users, layout), &[key_column])
}

fn users_table(users: &[User], layout: TableLayout) -> Table {
    let mut table = new_table();
    table.set_header(["NAME", "USER", "KEY", ""]);
    for user in users {
        let state = if user.is_expelled {
            "banned".to_owned()
        } else if let Some(reset_at) = user.reset {
            format!("keys reset {}", format_date(reset_at))
        } else {
            String::new()
        };
        table.add_row([user.name.clone(), layout.id(user.id), user.keys.id().to_string(), state]);
    }
    table
}

/// Lists the users. Without `--user`, an unsigned request is tried first, because it needs no local keys.
async fn fetch_users(identity: &UserIdentityArguments, cluster: Cluster) -> Result<Vec<User>, CommandError> {
    if identity.user.is_none() {
        match cluster.users(UNSIGNED, new_request_id()).await {
            // The cluster requires authentication, so retry with a signed request.
            Err(error) if error.problem_code() == Some(ProblemCode::Unauthorized) => {}
            result => return Ok(result?),
        }
    }
    let session = identity.keys.open_with(cluster, identity.user.as_deref()).await?;
    Ok(session.cluster.users(Some(session.signer()), new_request_id()).await?)
}

pub async fn invite(arguments: &InviteArguments, target: &ClusterConnectionArguments) -> Result<(), CommandError> {
    if arguments.read_only {
        return print_read_only_token(arguments, target);
    }
    let cluster = target.open()?;
    let name = arguments.name.as_deref();

    // Wait for the user to join only in interactive use.
    let should_wait = StandardStream::Stdout.is_terminal() && arguments.output != OutputFormat::Json;
    // A user whose keys were reset already has a record, so joining shows only as a change to that record.
    let previous_record = match name {
        Some(name) if should_wait => cluster.user(UNSIGNED, new_request_id(), name).await?,
        _ => None,
    };

    let invitation = cluster.invite(new_request_id(), arguments.time.as_millis() as u64, name).await?;
    if arguments.output == OutputFormat::Json {
        return print_line(&json_line(&invitation)?);
    }
    // A named user gets a code (`line`), which includes the address of the cluster. Otherwise there is only a secret.
    if let Some(name) = name
        && let Some(code) = &invitation.line
    {
        print_line(code)?;
        diagnostic!(
            "Send this invitation code to {name}, who should run `client join` and paste it. It is single-use, valid \
             only for {name}, and expires {}.",
            format_date(invitation.until)
        );
        if should_wait {
            wait_for_join(name, previous_record.as_ref(), &cluster, invitation.until).await?;
        }
        return Ok(());
    }
    let secret = &invitation.invitation;
    print_line(secret)?;
    diagnostic!(
        "Anyone who has this secret can register once, until {}. Give it to one person, in a file that only they can read.",
        format_date(invitation.until)
    );
    Ok(())
}

fn print_read_only_token(arguments: &InviteArguments, target: &ClusterConnectionArguments) -> Result<(), CommandError> {
    let admin_token = target.settings()?.credentials.token.ok_or_else(|| {
        let text =
            "admin token not found (required to derive the read-only token); hint: specify it with --admin-token-file";
        CommandError::new(CliExitCode::NotFound, text)
    })?;
    let token = admin_token.to_read_only();
    if arguments.output == OutputFormat::Json {
        return print_line(&json_line(&serde_json::json!({ "token": token.secret() }))?);
    }
    print_line(token.secret())?;
    diagnostic!(
        "This token grants read-only access to /metrics, status, members and events. It is valid until the admin \
         token is replaced."
    );
    Ok(())
}

/// Polls until `name` has joined or the invitation expires. `previous_record` predates the invitation.
async fn wait_for_join(
    name: &str,
    previous_record: Option<&User>,
    cluster: &Cluster,
    expires_at: UnixMillis,
) -> Result<(), CommandError> {
    diagnostic!("waiting for {name} to join; press Ctrl-C to stop waiting (the invitation stays valid)");
    while unix_millis() < expires_at.0 {
        sleep(JOIN_POLL_INTERVAL).await;
        // Ignore errors: the nodes may be restarting.
        if let Ok(Some(user)) = cluster.user(UNSIGNED, new_request_id(), name).await
            && has_joined(previous_record, &user)
        {
            diagnostic!("{name} has joined");
            return Ok(());
        }
    }
    Err(CommandError::new(
        CliExitCode::Failure,
        format!("the invitation expired before {name} joined; hint: run `client invite {name}` to create a new one"),
    ))
}

/// Whether the user is new or has registered again. Registering again updates the `reset` time. The keys are not
/// compared, because a key rotation changes them too.
fn has_joined(previous_record: Option<&User>, user: &User) -> bool {
    previous_record.is_none_or(|previous| previous.reset != user.reset)
}

pub async fn expel(arguments: &ExpelUserArguments, target: &ClusterConnectionArguments) -> Result<(), CommandError> {
    let cluster = target.open()?;
    let no_such_user = || SharingError::NoSuchUser { name: arguments.user.clone() };
    let user = cluster.user(UNSIGNED, new_request_id(), &arguments.user).await?.ok_or_else(no_such_user)?;
    // Prompt only in interactive use.
    if !arguments.yes && StandardStream::Stdin.is_terminal() {
        let consequence = format!(
            "{} will no longer be able to open any image, and no one will be able to open {0}'s images",
            user.name
        );
        confirm(&consequence, "Permanently ban this user?").await?;
    }
    let expelled = cluster.remove_user(new_request_id(), user.id).await?;
    if arguments.output == OutputFormat::Json {
        return print_line(&json_line(&expelled)?);
    }
    diagnostic!("banned {} (user {})", user.name, user.id);
    Ok(())
}

#[cfg(test)]
mod tests {
    use image_cloud_protocol::user::{PublicKey, UserPublicKeys};

    use super::*;
    use crate::support::test_fixtures::{table_rows, user};

    #[test]
    fn user_with_reset_keys_joins_only_by_registering_again() {
        let keys = |byte| UserPublicKeys { signing: PublicKey([byte; 32]), agreement: PublicKey([byte; 32]) };
        let bob = User { id: keys(1).user(), name: "bob".to_owned(), keys: keys(1), is_expelled: false, reset: None };
        assert!(has_joined(None, &bob));
        assert!(!has_joined(Some(&bob), &bob));
        assert!(!has_joined(Some(&bob), &User { keys: keys(2), ..bob.clone() }));
        assert!(has_joined(Some(&bob), &User { keys: keys(2), reset: Some(UnixMillis(1)), ..bob.clone() }));
    }

    #[test]
    fn table_shows_a_ban_in_preference_to_a_key_reset() {
        let reset_at = UnixMillis(100_000_000);
        let reset = User { reset: Some(reset_at), ..user("bob") };
        let banned = User { is_expelled: true, ..reset.clone() };
        for (user, state) in [(reset, format!("keys reset {}", format_date(reset_at))), (banned, "banned".to_owned())] {
            let row = format!("bob|{}|{}|{state}", user.id, user.keys.id());
            assert_eq!(table_rows(&users_table(&[user], TableLayout::Full)), ["NAME|USER|KEY|", row.as_str()]);
        }
    }
}
