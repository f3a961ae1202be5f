//! Crash workload for key storage: a node's first start, which creates the secrets and their directories, followed by
//! key rotations and a user's registration.

use std::collections::BTreeSet;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use image_cloud_base::config::secrets::{
    self, CLUSTER_KEY_FILE, Passphrase, SecretsError, key_ring, read_cluster_keys,
};
use image_cloud_client::keystore::{KeyStore, UserIdentity};
use image_cloud_protocol::id::{ClusterId, NodeId};

use super::log_workload::ProgressMarkerWriter;

/// Directories that exist before the workload starts. The data directory and the user's key directory do not.
pub const DIRECTORIES: [&str; 1] = ["home"];

const SECRETS_DIR: &str = "home/data/cluster";
const KEYS_DIR: &str = "home/share/keys";
const CLUSTER: ClusterId = ClusterId([7; 32]);
const ALICE: &str = "alice";

fn unexpected_passphrase_prompt(name: &str) -> Result<Passphrase, SecretsError> {
    panic!("unexpected passphrase prompt for {name}")
}

/// Creates the secrets, as a node does at startup.
pub fn init_secrets(root: &Path) -> Result<(), SecretsError> {
    secrets::load_or_create(&root.join(SECRETS_DIR), NodeId(1)).map(drop)
}

/// Marks each key as soon as it could be used. From then on, losing the key would lose any data sealed with it.
pub fn run(root: &Path) {
    let marks = ProgressMarkerWriter::new(root);
    init_secrets(root).unwrap();
    let initial_key_id = read_cluster_keys(&root.join(SECRETS_DIR).join(CLUSTER_KEY_FILE)).unwrap().current.id();
    marks.write_line(&format!("cluster {initial_key_id}"));
    for _ in 0..3 {
        marks.write_line(&format!("cluster {}", key_ring::rotate(&root.join(SECRETS_DIR)).unwrap()));
    }
    let store = KeyStore::open(&root.join(KEYS_DIR)).unwrap();
    let mut alice = store.prepare(CLUSTER, ALICE, None, &unexpected_passphrase_prompt).unwrap();
    marks.write_line(&format!("user {}", alice.signer().keys().id()));
    alice.finish_registration(alice.user()).unwrap();
    for _ in 0..3 {
        marks.write_line(&format!("user {}", alice.prepare_rotation().unwrap().id()));
        alice.finish_rotation().unwrap();
    }
}

/// Checks that every marked cluster key and the user's latest key survived.
pub fn check(root: &Path, marks: &[String]) -> Result<(), String> {
    restrict_permissions(&root.join("home"));
    let marks_with_prefix =
        |prefix: &str| marks.iter().filter_map(|mark| mark.strip_prefix(prefix)).collect::<Vec<_>>();
    let stringify = |error: SecretsError| error.to_string();
    if !marks_with_prefix("cluster ").is_empty() {
        let keys = read_cluster_keys(&root.join(SECRETS_DIR).join(CLUSTER_KEY_FILE)).map_err(stringify)?;
        let stored_ids: BTreeSet<String> =
            keys.old.iter().chain([&keys.current]).map(|key| key.id().to_string()).collect();
        if let Some(lost) = marks_with_prefix("cluster ").into_iter().find(|key| !stored_ids.contains(*key)) {
            return Err(format!("cluster key {lost} was lost"));
        }
    }
    if let Some(last_key_id) = marks_with_prefix("user ").last() {
        let store = KeyStore::open(&root.join(KEYS_DIR)).map_err(stringify)?;
        let is_registered = store.names(CLUSTER).map_err(stringify)? == [ALICE];
        let alice: Result<UserIdentity, SecretsError> = match is_registered {
            true => store.load(CLUSTER, ALICE, &unexpected_passphrase_prompt),
            false => store.prepare(CLUSTER, ALICE, None, &unexpected_passphrase_prompt),
        };
        let alice = alice.map_err(stringify)?;
        let keys = [Some(alice.signer().keys()), alice.next()];
        if !keys.into_iter().flatten().any(|keys| keys.id().to_string() == *last_key_id) {
            return Err(format!("user key {last_key_id} was lost"));
        }
    }
    Ok(())
}

/// Recursively sets owner-only permissions, since the recording does not capture file modes.
fn restrict_permissions(path: &Path) {
    let is_directory = path.is_dir();
    fs::set_permissions(path, Permissions::from_mode(if is_directory { 0o700 } else { 0o600 })).unwrap();
    if is_directory {
        fs::read_dir(path).unwrap().for_each(|entry| restrict_permissions(&entry.unwrap().path()));
    }
}
