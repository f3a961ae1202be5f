//! The addresses and secrets of a cluster that is already running.

use std::path::Path;

use image_cloud_base::config::secrets::{
    self, AdminToken, CA_CERT_FILE, SecretsError, cluster_name_from_ca, read_certificates,
};
use image_cloud_client::{ClientCredentials, NodeAddress};

use super::error::CliUsageError;
use crate::load::verification_workers::ResponseVerifyMode;
use crate::run::arguments::DemoArguments;
use crate::run::resolve::ClusterTarget;

/// The default secrets of a cluster on this machine.
const DEFAULT_KEY: &str = "data/cluster/cluster.key";
const DEFAULT_TOKEN: &str = "data/cluster/admin.token";

pub(super) fn target(arguments: &DemoArguments) -> Result<ClusterTarget, CliUsageError> {
    let mut addresses = Vec::new();
    for text in &arguments.attach {
        let address: NodeAddress = text.parse().map_err(|_| CliUsageError::Address(text.clone()))?;
        addresses.push(address.url);
    }
    Ok(ClusterTarget::Attached { addresses })
}

/// Only the verification of encrypted images needs the cluster key, and `--op label` encrypts nothing.
pub(super) fn needs_key(arguments: &DemoArguments) -> bool {
    arguments.op.encrypts() && arguments.verify != ResponseVerifyMode::None
}

/// Returns `None` if the run does not need the key, or lacks it and may do without.
pub(super) fn cluster_key(arguments: &DemoArguments) -> Result<Option<secrets::ClusterKeyBytes>, CliUsageError> {
    let has_key = arguments.cluster_key.is_some() || has_default_key_for(arguments.ca.as_deref());
    if !needs_key(arguments) || (arguments.is_key_optional && !has_key) {
        return Ok(None);
    }
    load_cluster_key(arguments).map(Some)
}

pub(super) fn missing_key_warning() -> String {
    let key = Path::new(DEFAULT_KEY);
    let key = std::path::absolute(key).unwrap_or_else(|_| key.to_owned());
    format!(
        "the cluster key is not at {}, so encrypted images are checked for their format and checksums, but not \
         decrypted; hint: for a full check, run the demo in the nodes' directory, or pass --cluster-key",
        key.display()
    )
}

fn load_cluster_key(arguments: &DemoArguments) -> Result<secrets::ClusterKeyBytes, CliUsageError> {
    let path = arguments.cluster_key.as_deref().unwrap_or(Path::new(DEFAULT_KEY));
    secrets::read_cluster_key(path).map_err(|error| CliUsageError::NoKey {
        verify: arguments.verify.to_string(),
        looked_at: path.display().to_string(),
        why: error.to_string(),
    })
}

/// Loads the CA certificate and admin token for an attached cluster. Explicitly specified files must exist; the default
/// token is optional.
pub(super) fn load_credentials(arguments: &DemoArguments) -> Result<ClientCredentials, CliUsageError> {
    let mut credentials =
        ClientCredentials { authorities: Vec::new(), token: None, cluster: arguments.expected_cluster.clone() };
    if let Some(path) = &arguments.ca {
        credentials.authorities = secrets::read_certificates(path).map_err(|error| secret_error("--ca", &error))?;
    }

    let token_path = arguments.admin_token_file.as_deref().unwrap_or(Path::new(DEFAULT_TOKEN));
    if arguments.admin_token_file.is_some() || token_path.exists() {
        let token = AdminToken::read(token_path).map_err(|error| secret_error("--admin-token-file", &error))?;
        credentials.token = Some(token);
    }
    Ok(credentials)
}

fn secret_error(flag: &'static str, error: &SecretsError) -> CliUsageError {
    CliUsageError::Secret { flag, why: error.to_string() }
}

/// Returns whether the default cluster key exists and may belong to the attached cluster, whose CA file is `ca`.
fn has_default_key_for(ca: Option<&Path>) -> bool {
    let key = Path::new(DEFAULT_KEY);
    if !key.exists() {
        return false;
    }
    // The CA file next to the key identifies the key's cluster.
    let ca_of_key = key.with_file_name(CA_CERT_FILE);
    let is_for_other_cluster = ca.is_some_and(|ca| are_different_clusters(ca, &ca_of_key));
    !is_for_other_cluster
}

/// Returns `true` only if both CA files name a cluster and they have no certificate in common.
fn are_different_clusters(first_file: &Path, second_file: &Path) -> bool {
    let first = read_certificates(first_file).unwrap_or_default();
    let second = read_certificates(second_file).unwrap_or_default();
    let first_names_cluster = first.iter().any(|ca| cluster_name_from_ca(ca).is_some());
    let second_names_cluster = second.iter().any(|ca| cluster_name_from_ca(ca).is_some());
    let have_common_ca = second.iter().any(|ca| first.contains(ca));
    first_names_cluster && second_names_cluster && !have_common_ca
}

#[cfg(test)]
mod tests {
    use image_cloud_base::config::ClusterConfig;
    use image_cloud_protocol::id::NodeId;

    use super::*;
    use crate::test_fixtures::parse_arguments;

    #[test]
    fn clusters_differ_only_if_both_are_known() {
        let root = tempfile::tempdir().unwrap();
        let [first, second] = ["first", "second"].map(|name| {
            let config = ClusterConfig { data: root.path().join(name), ..ClusterConfig::default() };
            config.node_secrets(NodeId(1)).unwrap();
            config.secrets_directory().join(CA_CERT_FILE)
        });
        let missing = root.path().join("missing");
        assert!(are_different_clusters(&first, &second));
        assert!(!are_different_clusters(&first, &first));
        assert!(!are_different_clusters(&first, &missing));
        assert!(!are_different_clusters(&missing, &second));
    }

    #[test]
    fn default_ports_are_accepted() {
        let attached = target(&parse_arguments(&["--attach=http://127.0.0.1:80,https://h:443,https://i"])).unwrap();
        let addresses = ["http://127.0.0.1:80", "https://h:443", "https://i:443"].map(String::from).to_vec();
        assert_eq!(attached, ClusterTarget::Attached { addresses });
    }

    #[test]
    fn unreadable_secret_names_its_option() {
        for option in ["--ca", "--admin-token-file"] {
            let arguments = parse_arguments(&["--attach=https://h:1", option, "no-such-file"]);
            assert!(matches!(load_credentials(&arguments), Err(CliUsageError::Secret { flag, .. }) if flag == option));
        }
    }
}
