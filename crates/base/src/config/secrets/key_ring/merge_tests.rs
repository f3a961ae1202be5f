//! Generated sequences of rotations, retirements and imports among nodes with skewed clocks.

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::*;

const NODES: usize = 5;
const HOUR_MS: u64 = 3_600_000;

type Import = fn(&Path, &Path);

fn merge_rings(to: &Path, from: &Path) {
    import_directory(to, from).unwrap();
}

/// The way of bundles and join codes, whose target may have no keys yet.
fn install_ring(to: &Path, from: &Path) {
    copy_or_import(from, &SecretDirectory::open(to).unwrap()).unwrap();
}

/// A faulty import, which discards the target's own rotations.
fn replace_ring(to: &Path, from: &Path) {
    let (current, old) = export(from).unwrap();
    if old.is_empty() {
        return;
    }
    let directory = SecretDirectory::open(to).unwrap();
    directory.write(OLD_KEYS_FILE, &old).unwrap();
    directory.write(CLUSTER_KEY_FILE, &current).unwrap();
}

fn keys(directory: &Path) -> ClusterKeyRing {
    read_cluster_keys(&directory.join(CLUSTER_KEY_FILE)).unwrap()
}

fn usable(directory: &Path) -> BTreeSet<KeyId> {
    let ring = keys(directory);
    ring.old.iter().chain([&ring.current]).map(ClusterKeyBytes::id).collect()
}

/// Creates the secrets directories of one cluster.
fn create_nodes(root: &Path, count: usize) -> Vec<PathBuf> {
    let (first_key, nodes) = (cluster_key::generate().unwrap(), (0..count).map(|node| root.join(node.to_string())));
    nodes.inspect(|path| SecretDirectory::create(path).unwrap().write(CLUSTER_KEY_FILE, &first_key).unwrap()).collect()
}

fn check_sequence(seed: u64, import: Import) -> Result<(), String> {
    let (root, mut rng) = (tempfile::tempdir().unwrap(), SmallRng::seed_from_u64(seed));
    let nodes = create_nodes(root.path(), NODES);
    let clocks: Vec<u64> =
        nodes.iter().map(|_| unix_millis() - 2 * HOUR_MS + rng.random_range(0..4) * HOUR_MS).collect();
    let (mut created, mut retired) = (usable(&nodes[0]), vec![BTreeSet::new(); NODES]);
    let require = |condition: bool, failure: &str| condition.then_some(()).ok_or_else(|| failure.to_owned());
    for _ in 0..30 {
        let index = rng.random_range(0..NODES);
        let (node, mut expected) = (&nodes[index], usable(&nodes[index]));
        match (rng.random_range(0..5), keys(node).old) {
            (0, _) => {
                let id = rotate_at(node, clocks[index]).unwrap();
                created.insert(id);
                // Importing a ring that this one contains changes nothing.
                import(node, node);
                require(keys(node).current.id() == id, "the new key is not current")?;
            }
            (1, old) if !old.is_empty() => {
                let id = old[rng.random_range(0..old.len())].id();
                retire(node, id).unwrap();
                expected.remove(&id);
                retired[index].insert(id);
            }
            _ => import(node, &nodes[rng.random_range(0..NODES)]),
        }
        require(usable(node).is_superset(&expected), "a key was lost")?;
        require(usable(node).is_disjoint(&retired[index]), "a retired key was restored")?;
    }
    for _ in 0..2 {
        nodes.iter().for_each(|to| nodes.iter().for_each(|from| import(to, from)));
    }
    created.retain(|id| retired.iter().all(|retired| !retired.contains(id)));
    nodes.iter().try_for_each(|node| {
        require(usable(node).is_superset(&created), "a key has not reached every node")?;
        require(keys(node).current == keys(&nodes[0]).current, "the current keys differ")
    })
}

#[test]
fn rings_keep_every_unretired_key_and_converge() {
    for seed in 0..crate::test_effort::quick_or_thorough(6, 12) {
        assert_eq!(check_sequence(seed, merge_rings), Ok(()), "seed {seed}");
        assert_eq!(check_sequence(seed, install_ring), Ok(()), "seed {seed}");
    }
    assert!((0..12).any(|seed| check_sequence(seed, replace_ring).is_err()), "the check should be able to fail");
}

/// An older release has rotated with an arbitrary clock, and the second node has missed the last rotation.
#[test]
fn current_key_of_an_older_release_stays_current() {
    for seed in 0..16 {
        let (root, mut rng) = (tempfile::tempdir().unwrap(), SmallRng::seed_from_u64(seed));
        let (nodes, stamps) = (create_nodes(root.path(), 2), [(); 3].map(|()| rng.random_range(0..HOUR_MS)));
        rotate(&nodes[0]).unwrap();
        merge_rings(&nodes[1], &nodes[0]);
        let current = rotate(&nodes[0]).unwrap();
        for node in &nodes {
            let mut ring = KeyRingFile::read(&node.join(OLD_KEYS_FILE)).unwrap();
            ring.keys.iter_mut().zip(stamps).for_each(|(key, stamp)| key.created_ms = stamp);
            ring.write(&SecretDirectory::open(node).unwrap()).unwrap();
        }
        assert_eq!(import_directory(&nodes[0], &nodes[1]).unwrap(), current, "{stamps:?}");
        assert_eq!(import_directory(&nodes[1], &nodes[0]).unwrap(), current, "{stamps:?}");
    }
}

#[test]
fn interrupted_import_loses_nothing_and_can_be_repeated() {
    let root = tempfile::tempdir().unwrap();
    let nodes = create_nodes(root.path(), 2);
    let (first_key, _) = export(&nodes[1]).unwrap();
    let [_, current] = [(); 2].map(|()| rotate(&nodes[0]).unwrap());
    merge_rings(&nodes[1], &nodes[0]);
    SecretDirectory::open(&nodes[1]).unwrap().write(CLUSTER_KEY_FILE, &first_key).unwrap();
    assert_eq!(import_directory(&nodes[0], &nodes[1]).unwrap(), current);
    assert_eq!(import_directory(&nodes[1], &nodes[0]).unwrap(), current);
    assert_eq!(usable(&nodes[1]), usable(&nodes[0]));
}

#[test]
fn keys_of_another_cluster_are_rejected() {
    let roots = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [own, other] = roots.each_ref().map(|root| create_nodes(root.path(), 1).remove(0));
    let before = keys(&own);
    assert!(import_directory(&own, &other).unwrap_err().to_string().contains("another cluster"));
    assert_eq!(keys(&own), before);
}
