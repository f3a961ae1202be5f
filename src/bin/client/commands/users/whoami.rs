//! `client whoami`: shows the local identity and whether the cluster accepts its keys.

use image_cloud_client::api::new_request_id;
use image_cloud_protocol::id::{ClusterId, UserId, UserKeyId};
use image_cloud_protocol::problem_details::ProblemCode;
use image_cloud_sharing::UserSession;
use serde::Serialize;

use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::CommandError;
use crate::support::output::{OutputFormat, print_values};
use crate::support::report::warn;
use crate::support::user_identity::UserIdentityArguments;

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client whoami
  client whoami --user alice -o json")]
pub struct WhoamiArguments {
    #[command(flatten)]
    pub user: UserIdentityArguments,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    pub output: OutputFormat,
}

#[derive(Serialize)]
struct WhoamiResult {
    name: String,
    user: UserId,
    key: UserKeyId,
    cluster: ClusterId,
    /// Whether the local keys are the user's current keys in the cluster, and were not rejected.
    key_is_current: bool,
    is_expelled: bool,
    has_passphrase: bool,
}

pub async fn run(arguments: &WhoamiArguments, target: &ClusterConnectionArguments) -> Result<(), CommandError> {
    let UserSession { cluster, about: cluster_identity, identity } = arguments.user.open(target).await?;
    let record = cluster.user(Some(identity.signer()), new_request_id(), &identity.user().to_string()).await?;
    let local_keys = identity.signer().keys();
    let is_expelled = record.as_ref().is_some_and(|record| record.is_expelled);
    let mut key_is_current = record.is_some_and(|record| record.keys == local_keys);

    // The user's record still shows keys that an administrator has reset. To detect that, send a request that requires
    // a valid signature. Any such request will do, so this one reads the first inbox item.
    if key_is_current && !is_expelled {
        match cluster.inbox_item(identity.signer(), 1).await {
            Ok(_) => {}
            Err(error) if error.problem_code() == Some(ProblemCode::SignatureRefused) => {
                warn(error);
                key_is_current = false;
            }
            Err(error) => return Err(error.into()),
        }
    }

    let result = WhoamiResult {
        name: identity.name().to_owned(),
        user: identity.user(),
        key: local_keys.id(),
        cluster: cluster_identity.cluster_id,
        key_is_current,
        is_expelled,
        has_passphrase: identity.file().is_encrypted(),
    };
    print_values(&result, arguments.output)
}
