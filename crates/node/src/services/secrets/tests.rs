//! The stores on real directories. A call stands for each exchange between two members.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use image_cloud_base::config::secrets::{
    self, ADMIN_TOKEN_FILE, AdminToken, CLUSTER_KEY_FILE, OLD_KEYS_FILE, SecretDirectory, key_ring, read_cluster_keys,
    read_secret,
};
use image_cloud_protocol::id::{KeyId, NodeId};
use tempfile::TempDir;

use super::{AdminTokenStore, ClusterKeyPaths, ClusterKeyStore};
use crate::state::ClusterKeyFileCache;

struct Member {
    secrets: PathBuf,
    data: PathBuf,
    token: AdminTokenStore,
    keys: ClusterKeyStore,
}

impl Member {
    fn open(secrets: &Path, data: &Path) -> Member {
        let own_records = data.join("node");
        let token = AdminTokenStore::open(secrets.to_owned(), own_records.clone(), file_token(secrets));
        let paths = ClusterKeyPaths { supplied: secrets.to_owned(), spare: data.join("spare"), own_records };
        let keys = ClusterKeyStore::open(Arc::new(ClusterKeyFileCache::open(secrets).unwrap()), paths);
        Member { secrets: secrets.to_owned(), data: data.to_owned(), token, keys }
    }

    fn upgrade(&self) {
        self.token.start_following();
        self.token.confirm(&[]);
        self.keys.start_following();
    }

    fn restart(self) -> Member {
        Member::open(&self.secrets, &self.data)
    }

    fn pull(&self, peer: &Member) {
        self.token.merge(&peer.token.export());
        self.keys.adopt(&peer.keys.export().unwrap()).unwrap();
    }

    fn accepts(&self, token: &AdminToken) -> bool {
        self.token.reload().matches(token.secret())
    }

    fn can_use(&self, key: KeyId) -> bool {
        self.keys.cache.ring().key(key).is_ok()
    }

    /// Runs an operator's command, which may write even where the node cannot.
    fn operate<T>(&self, command: impl FnOnce(&Path) -> T) -> T {
        let was_read_only = fs::remove_dir(self.secrets.join("lock")).is_ok();
        let result = command(&self.secrets);
        if was_read_only {
            self.make_read_only();
        }
        result
    }

    /// Permissions would not stop root, but nobody can open a directory as a lock file.
    fn make_read_only(&self) {
        let _ = fs::remove_file(self.secrets.join("lock"));
        fs::create_dir(self.secrets.join("lock")).unwrap();
    }

    fn replace_token(&self) -> AdminToken {
        self.operate(AdminToken::renew).unwrap();
        file_token(&self.secrets)
    }
}

fn file_token(secrets: &Path) -> AdminToken {
    AdminToken::read(&secrets.join(ADMIN_TOKEN_FILE)).unwrap()
}

/// Creates members at version 13 that use the secrets directories with these names.
fn create_members<const N: usize>(names: [&str; N]) -> (TempDir, [Member; N]) {
    let root = tempfile::tempdir().unwrap();
    let original = root.path().join("original");
    secrets::load_or_create(&original, NodeId(1)).unwrap();
    let members = std::array::from_fn(|index| {
        let directory = root.path().join(names[index]);
        secrets::restore_backup(&original, &directory).unwrap();
        Member::open(&directory, &root.path().join(format!("data-{index}")))
    });
    (root, members)
}

/// Undoes a retirement as docs/security.md describes.
fn undo_retirement(directory: &Path, key: KeyId) {
    let saved = read_secret(&directory.join(format!("retired-{key}.key"))).unwrap();
    let secret = format!("secret = \"{}\"", saved.lines().last().unwrap());
    let ring = read_secret(&directory.join(OLD_KEYS_FILE)).unwrap();
    let lines: Vec<&str> =
        ring.lines().map(|line| if line.starts_with("retired_ms") { &secret } else { line }).collect();
    SecretDirectory::open(directory).unwrap().write(OLD_KEYS_FILE, &lines.join("\n")).unwrap();
}

#[test]
fn before_the_upgrade_the_file_decides_and_nothing_is_recorded() {
    let (_root, [member]) = create_members(["a"]);
    let first = file_token(&member.secrets);
    let second = member.replace_token();
    assert!(member.token.reload_if_older_than(Duration::MAX).matches(first.secret()), "the token is cached");
    assert!(member.accepts(&second));
    first.store(&SecretDirectory::open(&member.secrets).unwrap()).unwrap();
    assert!(member.accepts(&first));
    fs::remove_file(member.secrets.join(ADMIN_TOKEN_FILE)).unwrap();
    assert!(member.accepts(&first), "the last token outlasts its file");

    member.keys.adopt(&member.keys.export().unwrap()).unwrap();
    assert!(!member.data.exists());
}

#[test]
fn node_with_read_only_secrets_keeps_the_newest_token_and_can_replace_it() {
    let (_root, [writable, read_only]) = create_members(["a", "b"]);
    read_only.make_read_only();
    writable.upgrade();
    read_only.upgrade();
    let first = file_token(&read_only.secrets);
    writable.replace_token();
    writable.token.reload();
    let third = writable.replace_token();
    read_only.pull(&writable);
    let read_only = read_only.restart();
    assert!(read_only.accepts(&third) && file_token(&read_only.secrets).matches(first.secret()));

    let fourth = read_only.replace_token();
    writable.pull(&read_only);
    assert!(writable.accepts(&fourth) && file_token(&writable.secrets).matches(fourth.secret()));
}

#[test]
fn removed_node_leaves_the_restored_token_in_a_shared_directory() {
    let (root, [removed]) = create_members(["a"]);
    removed.upgrade();
    let supplied = file_token(&removed.secrets);
    removed.replace_token();
    removed.token.reload();
    secrets::restore_backup(&root.path().join("original"), &removed.secrets).unwrap();
    let restored = Member::open(&removed.secrets, &root.path().join("restored"));
    restored.upgrade();
    removed.restart().token.confirm(&[None]);
    assert!(restored.accepts(&supplied));
}

#[test]
fn retirement_and_its_undo_reach_shared_read_only_and_stale_directories() {
    let (_root, members) = create_members(["a", "shared", "shared", "read-only", "stale"]);
    let [origin, sharing, sibling, read_only, stale] = members;
    read_only.make_read_only();
    for member in [&origin, &sharing, &sibling, &read_only] {
        member.upgrade();
    }
    let first = origin.keys.cache.current().id();
    let second = key_ring::rotate(&origin.secrets).unwrap();
    key_ring::retire(&origin.secrets, first).unwrap();
    sharing.pull(&origin);
    read_only.pull(&sibling);
    let read_only = read_only.restart();
    stale.upgrade();
    origin.pull(&stale);
    stale.pull(&read_only);
    let members = [&origin, &sharing, &sibling, &read_only, &stale];
    for member in members {
        assert!(!member.can_use(first) && member.keys.cache.current().id() == second, "{:?}", member.data);
    }

    // A node that has followed the retirement has saved the key too.
    undo_retirement(&stale.secrets, first);
    for member in members {
        member.pull(&origin);
        member.pull(&stale);
        assert!(member.can_use(first), "{:?}", member.data);
    }

    read_only.operate(|directory| {
        key_ring::import_directory(directory, &origin.secrets).unwrap();
        key_ring::retire(directory, first).unwrap();
    });
    origin.pull(&read_only);
    assert!(!origin.can_use(first) && !read_only.can_use(first));
}

#[test]
fn spare_keys_move_to_a_directory_that_has_become_writable() {
    let (_root, [origin, member]) = create_members(["a", "b"]);
    member.make_read_only();
    origin.upgrade();
    member.upgrade();
    member.pull(&origin);
    assert!(!member.data.join("spare").exists(), "keys are copied only when needed");
    let key = key_ring::rotate(&origin.secrets).unwrap();
    member.pull(&origin);

    fs::remove_dir(member.secrets.join("lock")).unwrap();
    member.keys.refresh();
    assert_eq!(read_cluster_keys(&member.secrets.join(CLUSTER_KEY_FILE)).unwrap().current.id(), key);
    assert!(member.can_use(key) && !member.data.join("spare").join(CLUSTER_KEY_FILE).exists());
}

#[test]
fn retirement_from_before_the_upgrade_stays_local() {
    let (_root, [origin, other]) = create_members(["a", "b"]);
    let first = origin.keys.cache.current().id();
    key_ring::rotate(&origin.secrets).unwrap();
    key_ring::retire(&origin.secrets, first).unwrap();
    origin.upgrade();
    other.upgrade();
    let origin = origin.restart();
    other.pull(&origin);
    origin.pull(&other);
    assert!(other.can_use(first));
    assert_eq!(read_cluster_keys(&origin.secrets.join(CLUSTER_KEY_FILE)).unwrap().retired, BTreeSet::from([first]));
}
