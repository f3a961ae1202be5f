//! `client whoami`: shows the local identity and whether the cluster accepts its keys.

use image_cloud_base::id::{ClusterId, UserId, UserKeyId};
use image_cloud_client::api::fresh_id;
use image_cloud_client::sharing::Person;
use serde::Serialize;

use crate::support::exit::CommandError;
use crate::support::identity::UserArguments;
use crate::support::output::{Format, print_values};
use crate::support::target::TargetArguments;

#[derive(Clone, Debug, clap::Args)]
#[command(before_help = "\
Examples:
  client whoami
  client whoami --user alice -o json")]
pub struct Arguments {
    #[command(flatten)]
    pub user: UserArguments,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    pub output: Format,
}

#[derive(Serialize)]
struct WhoamiResult {
    name: String,
    user: UserId,
    key: UserKeyId,
    cluster: ClusterId,
    /// Whether the local keys match the user's current keys in the cluster.
    key_is_current: bool,
    is_expelled: bool,
    has_passphrase: bool,
}

pub async fn run(arguments: &Arguments, target: &TargetArguments) -> Result<(), CommandError> {
    let Person { cluster, about, identity } = arguments.user.open(target, None).await?;
    let known = cluster.user(Some(identity.signer()), fresh_id(), &identity.user().to_string()).await?;
    let keys = identity.signer().keys();
    let shown = WhoamiResult {
        name: identity.name().to_owned(),
        user: identity.user(),
        key: keys.id(),
        cluster: about.cluster_id,
        key_is_current: known.as_ref().is_some_and(|known| known.keys == keys),
        is_expelled: known.is_some_and(|known| known.is_expelled),
        has_passphrase: identity.file().is_locked(),
    };
    print_values(&shown, arguments.output)
}
