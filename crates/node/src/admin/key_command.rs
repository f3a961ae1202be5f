//! `cloud-node key`: lists, rotates and retires the cluster keys on disk, and prints the operator's next steps.

use std::fmt::Write;
use std::path::{Path, PathBuf};

use image_cloud_base::config::secrets::key_ring::{self, KeyState, Retirement};
use image_cloud_base::config::secrets::{AdminToken, SecretsError, bundles};
use image_cloud_base::id::KeyId;
use image_cloud_base::time::local_date;

use super::error::NodeError;
use crate::state::LOOK_EVERY;

/// The location of the cluster keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyPlace {
    /// A single secrets directory shared by the nodes on one machine.
    Directory(PathBuf),
    /// The output directory of `cloud-node init --out`, with the operator directory and one bundle per node.
    Bundles(PathBuf),
}

impl KeyPlace {
    fn directory(&self) -> Result<PathBuf, SecretsError> {
        let path = match self {
            KeyPlace::Directory(path) => path.clone(),
            KeyPlace::Bundles(out) => bundles::operator(out),
        };
        if path.exists() { Ok(path) } else { Err(SecretsError::NoKeys { path }) }
    }
}

/// Generates a new current key and returns instructions for the operator.
///
/// # Errors
/// Fails if there is no key to rotate, or on file errors.
pub fn rotate(place: &KeyPlace) -> Result<String, NodeError> {
    let new = key_ring::rotate(&place.directory()?)?;
    let mut text =
        format!("Made the cluster key {new}: images are locked under it from now on. Old images still open.\n");
    text += &give_to_nodes(place, "it refuses images under a key that it does not have")?;
    Ok(text)
}

/// Retires an old key and returns instructions for the operator.
///
/// # Errors
/// Fails if the key is current or unknown, or on file errors.
pub fn retire(place: &KeyPlace, id: KeyId) -> Result<String, NodeError> {
    let done = key_ring::retire(&place.directory()?, id)?;
    let mut text = match done {
        Retirement::Done(kept) => format!(
            "Retired the cluster key {id}: no image that is locked under it opens any more.\n\
             The key itself is now {}, which no node reads: keep it elsewhere, or delete it to make that final.\n",
            kept.display()
        ),
        Retirement::Before => format!("The cluster key {id} was retired before.\n"),
    };
    // Distribute the keys even if this one was already retired, in case the earlier command was interrupted.
    text += &give_to_nodes(place, "it still opens images under the retired key, and locks new ones under its own")?;
    Ok(text)
}

/// Generates a new admin token and returns instructions for the operator.
///
/// # Errors
/// Fails if there are no secrets, or on file errors.
pub fn new_token(place: &KeyPlace) -> Result<String, NodeError> {
    let mut text = String::from("Made a new admin token. The old one, and tokens that can only look, count no more.\n");
    match place {
        KeyPlace::Directory(path) => {
            AdminToken::renew(path)?;
            let _ = writeln!(text, "Nodes that have their secrets in {} follow within a second.", path.display());
        }
        KeyPlace::Bundles(out) => {
            text += "Copy admin.token of each bundle to its machine, whose node follows within a second:\n";
            for bundle in bundles::new_token(out)? {
                let _ = writeln!(text, "  {}", on_its_machine(&bundle));
            }
        }
    }
    Ok(text)
}

/// Formats a table of the keys with their IDs, states and dates.
///
/// # Errors
/// Fails if there are no keys, or on file errors.
pub fn list(place: &KeyPlace) -> Result<String, NodeError> {
    let mut text = format!("{:<18}{:<9}{:<25}retired\n", "key", "state", "made");
    for key in key_ring::list(&place.directory()?)? {
        let (state, retired) = match key.state {
            KeyState::Current => ("current", String::new()),
            KeyState::Old => ("old", String::new()),
            KeyState::Retired(at) => ("retired", local_date(at)),
        };
        let line = format!("{:<18}{state:<9}{:<25}{retired}", key.id.to_string(), local_date(key.made_ms));
        text += &format!("{}\n", line.trim_end());
    }
    Ok(text)
}

fn give_to_nodes(place: &KeyPlace, meanwhile: &str) -> Result<String, NodeError> {
    Ok(match place {
        KeyPlace::Directory(path) => {
            // Nodes cache keys for up to `LOOK_EVERY`. Wait until every local node uses the new ones.
            std::thread::sleep(LOOK_EVERY);
            format!(
                "Nodes that have their secrets in {} follow by themselves, with the next image. Give old-keys.toml and then cluster.key to \
                 each node that has a directory of its own (--data or --secrets); until then {meanwhile}.\n",
                path.display()
            )
        }
        KeyPlace::Bundles(out) => {
            let given = bundles::spread_keys(out)?;
            let mut text =
                String::from("Copy old-keys.toml and then cluster.key of each bundle to its machine, in this order:\n");
            for bundle in given {
                let _ = writeln!(text, "  {}", on_its_machine(&bundle));
            }
            let _ = writeln!(
                text,
                "Each node follows by itself, with the next image; until its copy has come {meanwhile}."
            );
            text
        }
    })
}

fn on_its_machine(bundle: &Path) -> String {
    let name = bundle.file_name().unwrap_or_default().to_string_lossy();
    format!("{}  to the directory {name} of its machine", bundle.display())
}

#[cfg(test)]
mod tests {
    use image_cloud_base::config::ClusterConfig;
    use image_cloud_base::config::secrets::bundles::Occasion;
    use image_cloud_base::config::secrets::{of_bundle, read_cluster_keys};

    use super::*;

    #[test]
    fn bundles_get_the_keys_and_the_text_says_where_they_go() {
        let home = tempfile::tempdir().unwrap();
        let out = home.path().join("secrets");
        let nodes = ClusterConfig::default().nodes;
        bundles::make(&out, &nodes, Occasion::Create).unwrap();
        let first = of_bundle(&out.join("node-2"), image_cloud_base::id::NodeId(2)).unwrap().cluster_key;
        let place = KeyPlace::Bundles(out.clone());
        let text = rotate(&place).unwrap();
        assert!(
            text.contains("Old images still open") && text.contains("secrets/node-3  to the directory node-3"),
            "{text}"
        );
        for node in ["operator", "node-1", "node-2", "node-3"] {
            let keys = read_cluster_keys(&out.join(node).join("cluster.key")).unwrap();
            assert_eq!(keys.old, std::slice::from_ref(&first), "{node}");
        }
        let text = retire(&place, first.id()).unwrap();
        assert!(text.contains("operator/retired-") && text.contains("delete it"), "{text}");
        let keys = read_cluster_keys(&out.join("node-3/cluster.key")).unwrap();
        assert_eq!((keys.old.len(), keys.retired), (0, [first.id()].into()));
        assert!(retire(&place, first.id()).unwrap().contains("was retired before"));
        assert!(retire(&place, keys.current.id()).unwrap_err().is_usage());

        // Bundles created later also include the old keys.
        bundles::make(&out, &nodes[..1], Occasion::Add).unwrap();
        assert!(out.join("node-1/old-keys.toml").exists());
        let text = list(&place).unwrap();
        let lines: Vec<&str> = text.lines().collect();
        assert!(lines[1].starts_with(&format!("{}  current  2", keys.current.id())), "{text}");
        let has_both_dates = lines[2].len() > lines[1].len() + "2026-11-21".len();
        assert!(lines[2].starts_with(&format!("{}  retired  2", first.id())) && has_both_dates, "{text}");
    }
}
