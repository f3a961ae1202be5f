//! Crash workload for key storage: a node's first start, which creates the secrets and their directories, followed by
//! key rotations and a user's registration.

use std::collections::BTreeSet;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use image_cloud_base::config::secrets::{
    self, CLUSTER_KEY_FILE, Passphrase, SecretsError, key_ring, read_cluster_keys,
};
use image_cloud_base::id::{ClusterId, NodeId};
use image_cloud_client::keystore::{Identity, KeyStore};

use super::script::Marks;

/// Directories that exist before the workload starts. The data directory and the user's key directory do not.
pub const DIRECTORIES: [&str; 1] = ["home"];

const SECRETS: &str = "home/data/cluster";
const KEYS: &str = "home/share/keys";
const CLUSTER: ClusterId = ClusterId([7; 32]);
const ALICE: &str = "alice";

fn nobody_asks(name: &str) -> Result<Passphrase, SecretsError> {
    panic!("asked for the passphrase of {name}")
}

/// Creates the secrets, as a node does at startup.
pub fn start(root: &Path) -> Result<(), SecretsError> {
    secrets::of_one_machine(&root.join(SECRETS), NodeId(1)).map(drop)
}

/// Marks each key as soon as it could be used. From then on, losing the key would lose any data sealed with it.
pub fn run(root: &Path) {
    let marks = Marks::new(root);
    start(root).unwrap();
    let first = read_cluster_keys(&root.join(SECRETS).join(CLUSTER_KEY_FILE)).unwrap().current.id();
    marks.put(&format!("cluster {first}"));
    for _ in 0..3 {
        marks.put(&format!("cluster {}", key_ring::rotate(&root.join(SECRETS)).unwrap()));
    }
    let store = KeyStore::open(&root.join(KEYS)).unwrap();
    let mut alice = store.prepare(CLUSTER, ALICE, None, &nobody_asks).unwrap();
    marks.put(&format!("user {}", alice.signer().keys().id()));
    alice.finish_registration(alice.user()).unwrap();
    for _ in 0..3 {
        marks.put(&format!("user {}", alice.prepare_rotation().unwrap().id()));
        alice.finish_rotation().unwrap();
    }
}

/// Checks that every marked cluster key and the user's latest key survived.
pub fn check(root: &Path, marks: &[String]) -> Result<(), String> {
    close_to_others(&root.join("home"));
    let of = |word: &str| marks.iter().filter_map(|mark| mark.strip_prefix(word)).collect::<Vec<_>>();
    let text = |error: SecretsError| error.to_string();
    if !of("cluster ").is_empty() {
        let keys = read_cluster_keys(&root.join(SECRETS).join(CLUSTER_KEY_FILE)).map_err(text)?;
        let found: BTreeSet<String> = keys.old.iter().chain([&keys.current]).map(|key| key.id().to_string()).collect();
        if let Some(lost) = of("cluster ").into_iter().find(|key| !found.contains(*key)) {
            return Err(format!("the cluster's key {lost} is lost"));
        }
    }
    if let Some(last) = of("user ").last() {
        let store = KeyStore::open(&root.join(KEYS)).map_err(text)?;
        let is_registered = store.names(CLUSTER).map_err(text)? == [ALICE];
        let alice: Result<Identity, SecretsError> = match is_registered {
            true => store.load(CLUSTER, ALICE, &nobody_asks),
            false => store.prepare(CLUSTER, ALICE, None, &nobody_asks),
        };
        let alice = alice.map_err(text)?;
        let keys = [Some(alice.signer().keys()), alice.next()];
        if !keys.into_iter().flatten().any(|keys| keys.id().to_string() == *last) {
            return Err(format!("the user's key {last} is lost"));
        }
    }
    Ok(())
}

/// Recursively sets owner-only permissions, since the recording does not capture file modes.
fn close_to_others(path: &Path) {
    let is_directory = path.is_dir();
    fs::set_permissions(path, Permissions::from_mode(if is_directory { 0o700 } else { 0o600 })).unwrap();
    if is_directory {
        fs::read_dir(path).unwrap().for_each(|entry| close_to_others(&entry.unwrap().path()));
    }
}
