use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

use image_cloud_base::config::secrets::shared_files::{self, CLIENT_FILES};
use image_cloud_base::config::secrets::{SecretDirectory, load_or_create};
use image_cloud_protocol::id::NodeId;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use rustls::{ServerConfig, ServerConnection, StreamOwned};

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

/// Three clusters, and three addresses at which any of them may respond.
struct Network {
    home: tempfile::TempDir,
    authorities: Vec<CertificateDer<'static>>,
    urls: Vec<String>,
    /// The cluster at each address.
    assignment: Arc<Mutex<[Option<usize>; 3]>>,
}

fn cluster_id(index: usize) -> ClusterId {
    ClusterId([0xA0 + index as u8; 32])
}

fn serve_identity(stream: TcpStream, config: Arc<ServerConfig>, cluster: ClusterId) -> std::io::Result<()> {
    let mut stream = BufReader::new(StreamOwned::new(ServerConnection::new(config).unwrap(), stream));
    while stream.read_line(&mut String::new())? > "\r\n".len() {}
    let body = serde_json::json!({
        "cluster_id": cluster, "key_id": "", "public_key": "09".repeat(32), "now": 0, "needs_invitation": true,
    })
    .to_string();
    let head = "HTTP/1.1 200 OK\r\ncontent-type: application/json\r\nconnection: close";
    write!(stream.get_mut(), "{head}\r\ncontent-length: {}\r\n\r\n{body}", body.len())?;
    stream.get_mut().flush()
}

impl Network {
    fn start() -> Network {
        let (home, assignment) = (tempfile::tempdir().unwrap(), Arc::new(Mutex::new([None::<usize>; 3])));
        let (mut authorities, mut configs, mut urls) = (Vec::new(), Vec::new(), Vec::new());
        for index in 0..3 {
            let node = load_or_create(&home.path().join(format!("{index}/cluster")), NodeId(1)).unwrap().credentials;
            let config = ServerConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
                .with_safe_default_protocol_versions()
                .unwrap()
                .with_no_client_auth()
                .with_single_cert(vec![node.certificate.clone()], node.key.clone_key());
            configs.push(Arc::new(config.unwrap()));
            authorities.push(node.authority.clone());
        }
        for address in 0..3 {
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            urls.push(format!("https://{}", listener.local_addr().unwrap()));
            let (assignment, configs) = (assignment.clone(), configs.clone());
            std::thread::spawn(move || {
                for stream in listener.incoming().flatten() {
                    let Some(index) = assignment.lock().unwrap()[address] else { continue };
                    let config = configs[index].clone();
                    std::thread::spawn(move || serve_identity(stream, config, cluster_id(index)));
                }
            });
        }
        Network { home, authorities, urls, assignment }
    }

    fn client(&self, name: &str) -> (KeyStore, ClusterOptions) {
        let (data, keys) = (self.home.path().join("no-data"), self.home.path().join(name));
        let store = KeyStore::open(&keys).unwrap();
        (store, ClusterOptions { data: Some(data), keys: Some(keys), ..ClusterOptions::default() })
    }

    /// Returns the addresses whose bits are set in `mask`.
    fn urls(&self, mask: u8) -> Vec<String> {
        (0..3).filter(|address| mask >> address & 1 == 1).map(|address: usize| self.urls[address].clone()).collect()
    }

    fn record(&self, index: usize, mask: u8) -> ClusterConnectionDetails {
        ClusterConnectionDetails::new(cluster_id(index), self.urls(mask), &self.authorities[index..=index])
    }
}

#[test]
fn one_cluster_is_trusted_whichever_responds() {
    let (network, mut selected) = (Network::start(), 0);
    for seed in 0..32 {
        let mut rng = SmallRng::seed_from_u64(seed);
        let (store, options) = network.client(&format!("keys-{seed}"));
        let config = options.load_local().unwrap().config;
        let (mut records, mut recorded) = (Vec::new(), 0);
        for index in 0..rng.random_range(1..=3) {
            let mask = rng.random_range(1..8_u8);
            recorded |= mask;
            records.push(network.record(index, mask));
            store.save_cluster(&records[index]).unwrap();
            if rng.random_bool(0.3) {
                let files = shared_files::read(&network.home.path().join(format!("{index}/cluster")), CLIENT_FILES);
                store.save_admin_files(cluster_id(index), &files.unwrap()).unwrap();
            }
            // Earlier releases recorded no join time.
            if rng.random_bool(0.7) {
                recency::record_join(&store, cluster_id(index), &config).unwrap();
            }
        }
        for nodes in [Vec::new(), network.urls(recorded & rng.random_range(1..8_u8))] {
            let (options, mut first) = (ClusterOptions { nodes, ..options.clone() }, None);
            for _ in 0..4 {
                let assignment = [(); 3].map(|()| Some(rng.random_range(0..4_usize)).filter(|index| *index < 3));
                *network.assignment.lock().unwrap() = assignment;
                // A selection may have updated the addresses.
                records.iter().for_each(|record| store.save_cluster(record).unwrap());
                let trusted = options.select().ok().map(|selection| selection.credentials.authorities);
                if let Some(trusted) = &trusted {
                    assert_eq!(trusted.len(), 1, "seed {seed}: number of trusted CAs");
                    selected += 1;
                }
                assert!(*first.get_or_insert(trusted.clone()) == trusted, "seed {seed}: {assignment:?} changed it");
            }
        }
    }
    assert!(selected > 100, "only {selected} selections succeeded");
}

#[test]
fn latest_invitation_wins_unless_an_id_is_given() {
    let network = Network::start();
    let (store, options) = network.client("keys");
    for index in [0, 1, 0] {
        store.save_cluster(&network.record(index, 0b001)).unwrap();
        record_invitation(&store, cluster_id(index)).unwrap();
        assert_eq!(options.select().unwrap().credentials.authorities, network.authorities[index..=index]);
    }
    let selection = options.select().unwrap();
    assert!(selection.note.is_some() && selection.hints().ends_with("--cluster a1a1a1a1a1a1"));
    let by_id = |id: &str| ClusterOptions { cluster: Some(id.to_owned()), ..options.clone() }.select();
    assert_eq!(by_id("A1a1a1").unwrap().credentials.authorities, network.authorities[1..=1]);
    assert!(matches!(by_id("a"), Err(SelectionError::AmbiguousId { .. })));
    assert!(matches!(by_id("x"), Err(SelectionError::UnknownId { .. })));
}

#[test]
fn unrecorded_id_selects_the_local_cluster_only_if_its_own_nodes_confirm_it() {
    let network = Network::start();
    let (_store, options) = network.client("keys");
    let options = ClusterOptions { data: Some(network.home.path().join("0")), nodes: network.urls(0b001), ..options };
    for responding in [None, Some(0), Some(1)] {
        *network.assignment.lock().unwrap() = [responding, None, None];
        for (named, digits) in [(0, 64), (0, 12), (1, 64)] {
            let cluster = Some(cluster_id(named).to_string()[..digits].to_uppercase());
            let result = ClusterOptions { cluster, ..options.clone() }.select();
            match (responding, named) {
                (Some(0), 0) => assert_eq!(result.unwrap().credentials.authorities, network.authorities[..1]),
                (Some(0), _) => assert!(matches!(result, Err(SelectionError::UnknownId { .. }))),
                _ => assert!(matches!(result, Err(SelectionError::UnconfirmedId { .. }))),
            }
        }
    }
}

#[test]
fn unrecorded_address_selects_by_certificate_but_not_across_clusters() {
    let network = Network::start();
    let (store, options) = network.client("keys");
    for index in 0..2 {
        store.save_cluster(&network.record(index, 1 << index)).unwrap();
    }
    *network.assignment.lock().unwrap() = [Some(0), Some(1), Some(1)];
    let at = |mask| ClusterOptions { nodes: network.urls(mask), ..options.clone() }.select();
    assert!(matches!(at(0), Err(SelectionError::SeveralInvitations(_))));
    assert_eq!(at(0b100).unwrap().credentials.authorities, network.authorities[1..=1]);
    for mask in [0b011, 0b101] {
        assert!(matches!(at(mask), Err(SelectionError::SeveralOwners(_))), "{mask:b}");
    }
    // Beside an unrecorded address, a recorded one still belongs to its record, whichever cluster responds there.
    for at_recorded in [None, Some(0), Some(1), Some(2)] {
        for at_unrecorded in [None, Some(1)] {
            let assignment = [None, at_recorded, at_unrecorded];
            *network.assignment.lock().unwrap() = assignment;
            let trusted = at(0b110).ok().map(|selection| selection.credentials.authorities);
            assert!(trusted.as_deref() == Some(&network.authorities[1..=1]), "{assignment:?}");
        }
    }
}

#[test]
fn record_with_another_clusters_ca_is_repaired() {
    let network = Network::start();
    let (store, options) = network.client("keys");
    store.save_cluster(&network.record(0, 0b001)).unwrap();
    let merged = ClusterConnectionDetails::new(cluster_id(1), network.urls(0b001), &network.authorities[..2]);
    store.save_cluster(&merged).unwrap();
    record_invitation(&store, cluster_id(1)).unwrap();
    *network.assignment.lock().unwrap() = [Some(0), None, None];
    assert!(matches!(options.select(), Err(SelectionError::UnknownCa(_))));
    for responding in [1, 0] {
        *network.assignment.lock().unwrap() = [Some(responding), None, None];
        assert_eq!(options.select().unwrap().credentials.authorities, network.authorities[1..=1]);
    }
}

/// Joins clusters 0 and 1, in this order, with join codes. Each has its own address.
fn join_two_clusters(network: &Network) -> ClusterOptions {
    let (store, options) = network.client("keys");
    let config = options.load_local().unwrap().config;
    for index in 0..2 {
        store.save_cluster(&network.record(index, 1 << index)).unwrap();
        let files = shared_files::read(&network.home.path().join(format!("{index}/cluster")), CLIENT_FILES);
        store.save_admin_files(cluster_id(index), &files.unwrap()).unwrap();
        recency::record_join(&store, cluster_id(index), &config).unwrap();
    }
    options
}

#[test]
fn token_outranks_a_later_join_but_not_configured_remote_nodes() {
    let network = Network::start();
    let mut options = join_two_clusters(&network);
    let admin_token = AdminToken::read(&network.home.path().join("0/cluster").join(ADMIN_TOKEN_FILE)).unwrap();
    // No CA certificate is beside the token, so only the token identifies the cluster.
    let directory = network.home.path().join("tokens");
    options.admin_token_file = Some(directory.join("token"));
    for token in [admin_token.to_read_only(), admin_token] {
        SecretDirectory::create(&directory).unwrap().write("token", token.secret()).unwrap();
        let selection = options.select().unwrap();
        let hint = format!("; hint: to use the joined cluster at {}, pass --cluster a1a1a1a1a1a1", network.urls[1]);
        assert_eq!(selection.hints(), hint);
        let note = format!("using the joined cluster, at {} (ID a0a0a0a0a0a0)", network.urls[0]);
        assert_eq!(selection.note, Some(note));
        assert!(selection.credentials.token.unwrap().matches(token.secret()));
    }
    let local = KnownCluster { secrets: Some(directory), ..KnownCluster::default() };
    let (chosen, _) = options.choose_default(local.marked_as_configured_remote()).unwrap();
    assert!(chosen.is_local());
}

#[test]
fn ca_selects_its_cluster_without_the_stored_token() {
    let network = Network::start();
    let mut options = join_two_clusters(&network);
    options.ca = Some(network.home.path().join("0/cluster").join(CA_CERT_FILE));
    let selection = options.select().unwrap();
    assert_eq!(to_urls(&selection.nodes), network.urls(0b001));
    assert!(selection.credentials.token.is_none());
    options.cluster = Some("a1a1a1a1".to_owned());
    assert!(matches!(options.select(), Err(SelectionError::ForeignCa { .. })));
}
