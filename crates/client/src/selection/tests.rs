use image_cloud_base::config::secrets::shared_files::{self, CLIENT_FILES};
use image_cloud_base::config::secrets::{SecretDirectory, load_or_create};
use image_cloud_base::id::NodeId;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::*;

/// Cluster 0 is started here, 1 and 2 are joined with a code, and 3 with an invitation. None of them responds.
#[test]
fn last_started_or_joined_cluster_is_selected_with_its_own_token() {
    for seed in 0..8 {
        let (home, mut rng) = (tempfile::tempdir().unwrap(), SmallRng::seed_from_u64(seed));
        let (data, keys) = (home.path().join("0"), home.path().join("keys"));
        let store = KeyStore::open(&keys).unwrap();
        let options = ClusterOptions { data: Some(data), keys: Some(keys), ..ClusterOptions::default() };
        let (mut expected, mut seen) = (None, [false; 4]);
        for _ in 0..8 {
            let index = rng.random_range(0..4_u8);
            let (directory, id) = (home.path().join(format!("{index}/cluster")), ClusterId([index; 32]));
            let secrets = load_or_create(&directory, NodeId(1)).unwrap();
            let (ca, config) = ([secrets.credentials.authority], options.load_local().unwrap().config);
            if index == 0 {
                recency::record_start(&config, Some(&store)).unwrap();
            } else {
                let nodes = vec![format!("https://127.0.0.1:{index}")];
                store.save_cluster(&ClusterConnectionDetails::new(id, nodes, &ca)).unwrap();
            }
            if matches!(index, 1 | 2) {
                store.save_admin_files(id, &shared_files::read(&directory, CLIENT_FILES).unwrap()).unwrap();
                recency::record_join(&store, id, &config).unwrap();
            }
            if index < 3 || expected.is_none() {
                expected = Some((ca.to_vec(), (index < 3).then(|| secrets.admin_token.secret().to_owned())));
            }
            seen[usize::from(index)] = true;

            let Selection { credentials, secrets, note, others, .. } = options.select().unwrap();
            let token = credentials.token.map(|token| token.secret().to_owned());
            assert!(Some((credentials.authorities, token)) == expected, "seed {seed}");
            let alternatives = seen.iter().filter(|is_seen| **is_seen).count() - 1;
            assert_eq!((others.len(), note.is_some()), (alternatives, alternatives > 0), "seed {seed}");
            // The clock turns out to have been a day ahead.
            if let Some(secrets) = secrets.filter(|_| rng.random_bool(0.3)) {
                let ahead = recency::selected_at(&secrets) + 86_400_000;
                SecretDirectory::open(&secrets).unwrap().write("selected", &ahead.to_string()).unwrap();
            }
        }
    }
}
