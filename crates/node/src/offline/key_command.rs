//! `cloud-node key`: lists, rotates and retires the cluster keys on disk, and prints the operator's next steps.
//!
//! The current key encrypts new images. A rotation turns it into an old key, which still decrypts existing images. A
//! retired key no longer decrypts anything. A *bundle* is a directory with the secrets of one node.

use std::fmt::Write;
use std::path::{Path, PathBuf};

use image_cloud_base::config::secrets::key_ring::{self, ClusterKeyState, RetireKeyOutcome};
use image_cloud_base::config::secrets::{AdminToken, SecretsError, bundles};
use image_cloud_base::config::{ClusterConfig, JoinedNode};
use image_cloud_base::terminal::one_line;
use image_cloud_base::time::format_local;
use image_cloud_protocol::cluster_version::ClusterVersion;
use image_cloud_protocol::id::KeyId;

use super::error::NodeError;
use crate::state::KEY_CACHE_TTL;

/// The location of the cluster keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClusterKeyLocation {
    /// A single secrets directory shared by the nodes on one machine.
    Directory(PathBuf),
    /// The output directory of `cloud-node init --out`, with the operator directory and one bundle per node.
    Bundles(PathBuf),
}

impl ClusterKeyLocation {
    fn directory(&self) -> Result<PathBuf, SecretsError> {
        let path = match self {
            ClusterKeyLocation::Directory(path) => path.clone(),
            ClusterKeyLocation::Bundles(bundles_dir) => bundles::operator_dir(bundles_dir),
        };
        if path.exists() { Ok(path) } else { Err(SecretsError::NoKeys { path }) }
    }
}

/// Generates a new current key and returns instructions for the operator.
///
/// # Errors
/// Fails if there is no key to rotate, or on file errors.
pub fn rotate(location: &ClusterKeyLocation) -> Result<String, NodeError> {
    let key_id = key_ring::rotate(&location.directory()?)?;
    let mut text = format!(
        "Created cluster key {key_id}, which will be used to encrypt new images. Existing images can still be opened.\n"
    );
    let next_steps = publish_keys(location)?;
    text += &next_steps;
    text += "Any other member fetches the new key within seconds from a running member that has it. Until then, it \
             rejects images encrypted with that key.\n";
    Ok(text)
}

/// Merges the keys in the secrets directory `source`, and returns the result for the operator.
///
/// # Errors
/// Fails if they belong to another cluster, or on file errors.
pub fn import(location: &ClusterKeyLocation, source: &Path) -> Result<String, NodeError> {
    let directory = location.directory()?;
    let source_keys = key_ring::list(source)?;
    let key_id = key_ring::import_directory(&directory, source)?;
    let mut text = format!("Merged the keys in {}. The current cluster key is {key_id}.\n", one_line(source.display()));
    for key in key_ring::list(&directory)? {
        let is_usable_in_source = source_keys.iter().any(|other| other.id == key.id && !is_retired(other));
        if is_retired(&key) && is_usable_in_source {
            let _ = writeln!(text, "Key {} stays retired here. To undo that, see docs/security.md.", key.id);
        }
    }
    let next_steps = publish_keys(location)?;
    text += &next_steps;
    Ok(text)
}

/// Retires an old key and returns instructions for the operator.
///
/// # Errors
/// Fails if the key is current or unknown, or on file errors.
pub fn retire(location: &ClusterKeyLocation, id: KeyId) -> Result<String, NodeError> {
    let retirement = key_ring::retire(&location.directory()?, id)?;
    let mut text = match retirement {
        RetireKeyOutcome::Done(archive_path) => format!(
            "Retired cluster key {id}. Images encrypted with it can no longer be opened.\nThe key was moved to {}, \
             which nodes do not read. Store it elsewhere, or delete it on every server to make the retirement \
             permanent.\n",
            one_line(archive_path.display())
        ),
        RetireKeyOutcome::Before => format!("Cluster key {id} is already retired.\n"),
    };
    // Distribute the keys even if this one was already retired, in case the earlier command was interrupted.
    match location {
        ClusterKeyLocation::Directory(path) => {
            wait_for_key_caches();
            text += &format_pickup_note(path);
        }
        ClusterKeyLocation::Bundles(bundles_dir) => {
            bundles::distribute_keys(bundles_dir)?;
            text += &format!(
                "Updated the bundles. If the nodes use copies, run `cloud-node key retire {id} --secrets DIR` on one \
                 machine.\n"
            );
        }
    }
    text += &format_propagation_note("retire the key for each node that has its own directory");
    Ok(text)
}

/// Generates a new admin token and returns instructions for the operator.
///
/// # Errors
/// Fails if there are no secrets, or on file errors.
pub fn rotate_admin_token(location: &ClusterKeyLocation) -> Result<String, NodeError> {
    let mut text = String::from(
        "Created a new admin token. The old token, all read-only tokens and the join code are no longer valid.\n",
    );
    match location {
        ClusterKeyLocation::Directory(path) => {
            AdminToken::renew(path)?;
            let _ = writeln!(
                text,
                "Nodes that use the secrets in {} will pick it up within a second.",
                one_line(path.display())
            );
            // Check whether `cloud-node create` or `join` set up these secrets.
            let config = ClusterConfig { secrets: Some(path.clone()), ..ClusterConfig::default() };
            if JoinedNode::exists(&config) {
                text += "Run `cloud-node code`, and repeat `client join` on each client computer.\n";
            }
        }
        ClusterKeyLocation::Bundles(bundles_dir) => {
            text += "If the nodes use copies of the bundles, copy admin.token from one bundle to a running node:\n";
            for bundle in bundles::rotate_token(bundles_dir)? {
                let _ = writeln!(text, "  {}", format_copy_instruction(&bundle));
            }
        }
    }
    text += &format_propagation_note("copy admin.token to every server");
    Ok(text)
}

/// Formats a table of the keys with their IDs, states and dates.
///
/// # Errors
/// Fails if there are no keys, or on file errors.
pub fn list(location: &ClusterKeyLocation) -> Result<String, NodeError> {
    let mut text = format!("{:<18}{:<9}{:<25}retired\n", "key", "state", "created");
    for key in key_ring::list(&location.directory()?)? {
        let (state, retirement_date) = match key.state {
            ClusterKeyState::Current => ("current", String::new()),
            ClusterKeyState::Old => ("old", String::new()),
            ClusterKeyState::Retired(retired_at) => ("retired", format_local(retired_at)),
        };
        let line = format!("{:<18}{state:<9}{:<25}{retirement_date}", key.id.to_string(), format_local(key.made_ms));
        text += &format!("{}\n", line.trim_end());
    }
    Ok(text)
}

fn is_retired(key: &key_ring::ClusterKeyMetadata) -> bool {
    matches!(key.state, ClusterKeyState::Retired(_))
}

/// Makes changed keys available to the nodes, and returns the operator's next steps.
fn publish_keys(location: &ClusterKeyLocation) -> Result<String, NodeError> {
    match location {
        ClusterKeyLocation::Directory(path) => {
            wait_for_key_caches();
            Ok(format_pickup_note(path))
        }
        ClusterKeyLocation::Bundles(bundles_dir) => update_bundles(bundles_dir),
    }
}

/// Waits until the running nodes' cached copies of the keys have expired.
fn wait_for_key_caches() {
    std::thread::sleep(KEY_CACHE_TTL);
}

fn format_pickup_note(path: &Path) -> String {
    format!(
        "Nodes that use the secrets in {} will pick up the change on their next image job.\n",
        one_line(path.display())
    )
}

/// The command cannot know the cluster version, so the note also names the `manual_step` that older clusters need.
fn format_propagation_note(manual_step: &str) -> String {
    format!(
        "The other members follow within seconds, or when they return. If the upgrade to {} is not finished, \
         {manual_step} instead.\n",
        ClusterVersion::SECRET_SYNC
    )
}

/// Copies the operator's keys to each bundle in `bundles_dir`, and returns instructions for deploying them.
fn update_bundles(bundles_dir: &Path) -> Result<String, NodeError> {
    let mut text = String::from(
        "Copy a bundle to a temporary directory on its machine, and run `cloud-node key import TEMPORARY --secrets DIR` there:\n",
    );
    for bundle in bundles::distribute_keys(bundles_dir)? {
        let _ = writeln!(text, "  {}", one_line(bundle.display()));
    }
    Ok(text)
}

fn format_copy_instruction(bundle: &Path) -> String {
    let name = bundle.file_name().unwrap_or_default().to_string_lossy();
    format!("{}  to the directory {name} on its machine", one_line(bundle.display()))
}

#[cfg(test)]
mod tests {
    use image_cloud_base::config::ClusterConfig;
    use image_cloud_base::config::secrets::bundles::BundleAction;
    use image_cloud_base::config::secrets::{load_bundle, read_cluster_keys};

    use super::*;

    #[test]
    fn bundle_keeps_its_own_keys_and_retirements() {
        let root = tempfile::tempdir().unwrap();
        let (out, nodes) = (root.path().join("secrets"), ClusterConfig::default().nodes);
        let generate = |action| bundles::generate(&out, &nodes, action);
        let keys = || read_cluster_keys(&out.join("node-2/cluster.key")).unwrap();
        generate(bundles::BundleAction::Create).unwrap();
        let (first, second) = (keys().current.id(), key_ring::rotate(&out.join("node-2")).unwrap());
        key_ring::retire(&out.join("node-2"), first).unwrap();
        rotate(&ClusterKeyLocation::Bundles(out.clone())).unwrap();
        generate(bundles::BundleAction::Renew).unwrap();
        std::fs::remove_dir_all(out.join("operator")).unwrap();
        assert!(generate(bundles::BundleAction::Create).is_err());
        assert!(
            keys().retired.contains(&first) && keys().old.iter().chain([&keys().current]).any(|key| key.id() == second)
        );
    }

    #[test]
    fn key_changes_update_bundles_and_print_instructions() {
        let root = tempfile::tempdir().unwrap();
        let out = root.path().join("secrets");
        let nodes = ClusterConfig::default().nodes;
        bundles::generate(&out, &nodes, BundleAction::Create).unwrap();
        let original_key = load_bundle(&out.join("node-2"), image_cloud_protocol::id::NodeId(2)).unwrap().cluster_key;
        let location = ClusterKeyLocation::Bundles(out.clone());
        let text = rotate(&location).unwrap().replace(std::path::MAIN_SEPARATOR, "/");
        assert!(text.contains("Existing images can still be opened") && text.contains("secrets/node-3\n"), "{text}");
        assert!(text.contains("fetches the new key"), "{text}");
        for node in ["operator", "node-1", "node-2", "node-3"] {
            let keys = read_cluster_keys(&out.join(node).join("cluster.key")).unwrap();
            assert_eq!(keys.old, std::slice::from_ref(&original_key), "{node}");
        }
        let text = retire(&location, original_key.id()).unwrap().replace(std::path::MAIN_SEPARATOR, "/");
        assert!(text.contains("operator/retired-") && text.contains("delete it"), "{text}");
        assert!(text.contains("The other members follow"), "{text}");
        let keys = read_cluster_keys(&out.join("node-3/cluster.key")).unwrap();
        assert_eq!((keys.old.len(), keys.retired), (0, [original_key.id()].into()));
        assert!(retire(&location, original_key.id()).unwrap().contains("is already retired"));
        assert!(retire(&location, keys.current.id()).unwrap_err().is_usage());

        // Bundles created later also include the old keys.
        bundles::generate(&out, &nodes[..1], BundleAction::Add).unwrap();
        assert!(out.join("node-1/old-keys.toml").exists());
        let text = list(&location).unwrap();
        let lines: Vec<&str> = text.lines().collect();
        assert!(lines[1].starts_with(&format!("{}  current  2", keys.current.id())), "{text}");
        let has_both_dates = lines[2].len() > lines[1].len() + "2026-11-21".len();
        assert!(lines[2].starts_with(&format!("{}  retired  2", original_key.id())) && has_both_dates, "{text}");
    }
}
