//! Follows every configuration key to the field that uses it.
//!
//! The test gives each key a value of its own, and builds a real node. Its assertions get their expected values from
//! [`Keys`], which takes the unit from the key's name, and notices a key that no assertion has read.

use std::collections::{BTreeMap, BTreeSet};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use image_cloud_base::config::{ClusterConfig, ConfiguredNode, HttpTlsMode};
use image_cloud_core::election::{BootstrapMode, ElectionSettings, ElectionStrategy};
use image_cloud_core::failure_detector::FailureDetectorSettings;
use image_cloud_core::failure_injection::{FailureInjectorInput, FailureInjectorSettings};
use image_cloud_core::heartbeat_filter::HeartbeatFilter;
use image_cloud_core::job_admission::JobAdmissionSettings;
use image_cloud_core::log_compaction::SnapshotThresholds;
use image_cloud_core::node_lifecycle::NodeLifecycleSettings;
use image_cloud_image::ImageSizeLimits;
use image_cloud_protocol::id::{MemberId, NodeId, NodeLoad};
use image_cloud_protocol::time::MonotonicTime;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::network::NodeNetworkStack;
use super::options::NodeOptions;
use super::startup::prepare_active_period;
use super::wiring::{ProcessContext, build_core, start_node};
use super::{settings, share_link_listener};
use crate::data_dir::DataDir;
use crate::http::HttpServerSettings;
use crate::raft::RaftConfig;
use crate::services::Node;

/// Keys that only a process shows, in `tests/api/settings.rs` and `tests/api/authentication.rs`.
const PROCESS_KEYS: [&str; 2] = ["log_level", "secrets"];

#[test]
fn every_key_reaches_its_field() {
    let keep_config = |_: &mut ClusterConfig| {};
    with_node(keep_config, async |process, http, node| {
        let ProcessContext { options, directory, .. } = process;
        let config = &options.config;
        let mut keys = Keys::new(config);
        check_cores(&mut keys, options, directory);
        check_raft(&mut keys, &settings::raft_settings(config, directory.member(), directory));
        check_peers(&mut keys, config, &node);
        check_jobs(&mut keys, config, &node);
        check_http(&mut keys, http, &node);
        check_blobs(&mut keys, &node);
        check_share_links(&mut keys, config, &node);
        check_shutdown(&mut keys, config);
        assert_eq!(node.status().await.unwrap().workers, keys.get::<u32>("jobs.workers"));
        assert_eq!(Vec::from_iter(keys.unread), PROCESS_KEYS, "every key needs an assertion");
    });
}

/// Runs `check` on node 1 of [`distinct_config`]. The node has its actor and services, but no servers or heartbeats.
pub(super) fn with_node(
    configure: fn(&mut ClusterConfig),
    check: impl AsyncFnOnce(&ProcessContext, &HttpServerSettings, Node),
) {
    let root = tempfile::tempdir().unwrap();
    // The node dials its peer, so the test holds the peer's ports too.
    let sockets = [(); 4].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let mut options = node_options(distinct_config(root.path(), &sockets));
    configure(&mut options.config);
    let [http_socket, peer_socket, _other_http_socket, _other_peer_socket] = sockets;
    let config = &options.config;
    let directory = Arc::new(DataDir::open(&config.node_directory(options.id), options.id).unwrap());
    let (workers, listeners) =
        prepare_active_period(&options, &directory, vec![http_socket], vec![peer_socket]).unwrap();
    let process = ProcessContext {
        options: options.clone(),
        directory: directory.clone(),
        parent: None,
        bucket: None,
        chooser: None,
        via: Vec::new(),
        on_start: None,
    };

    actix::System::new().block_on(async {
        let network = NodeNetworkStack::open(&options, &directory, &listeners.tls).await.unwrap();
        let node = start_node(&process, &network, workers, &listeners.http.access, &listeners.http_sockets[0]).unwrap();
        check(&process, &listeners.http, node).await;
        network.raft.shutdown().await;
    });
}

/// Docs, simulations and running nodes must agree on the defaults.
#[test]
fn core_defaults_match_config_defaults() {
    let mut options = node_options(ClusterConfig::default());
    options.first_start = BootstrapMode::Everybody;
    let config = &options.config;
    let root = tempfile::tempdir().unwrap();
    let directory = DataDir::open(&root.path().join("node-1"), options.id).unwrap();
    let member = directory.member();

    let cores = settings::core_settings(&options, member, &config.nodes);
    assert_eq!(cores.election, ElectionSettings::new(member, vec![NodeId(1), NodeId(2), NodeId(3)]));
    assert_eq!(cores.detector, FailureDetectorSettings::new(vec![NodeId(2), NodeId(3)]));
    assert_eq!(cores.recovery, NodeLifecycleSettings::new(member.node));
    assert!(!cores.failures.random);
    assert_eq!(settings::image_limits(&config.limits), ImageSizeLimits::default());

    let cpu_cores = std::thread::available_parallelism().unwrap().get();
    assert_eq!(settings::worker_count(config) as usize, cpu_cores);
    let raft = settings::raft_settings(config, member, &directory);
    let expected = RaftConfig { waiting_writes: 32 * cpu_cores, ..RaftConfig::new(member, directory.raft()) };
    assert_eq!(format!("{raft:?}"), format!("{expected:?}"));

    // With the default timings, these two are at their lower bounds.
    assert_eq!(settings::connect_timeout(&config.election), Duration::from_millis(1_500));
    assert_eq!(settings::unreachable_timeout(&config.election), Duration::from_secs(1));
}

#[test]
fn regular_ticks_coincide_with_heartbeats() {
    let mut options = node_options(ClusterConfig::default());
    // A joining node has no deadline that would bring its tick forward.
    options.first_start = BootstrapMode::Never;
    options.config.election.heartbeat_ms = 41;
    let member = MemberId { node: options.id, ..MemberId::default() };
    let mut core = build_core(MonotonicTime(0), &options, settings::core_settings(&options, member, &[]));
    assert_eq!(core.schedule_tick(MonotonicTime(0)), Some(MonotonicTime::from_millis(41)));
}

#[test]
fn seed_decides_when_a_node_first_fails() {
    let first_failure_s = |seed: u64| {
        let mut options = node_options(ClusterConfig::default());
        options.seed = seed;
        options.config.failures.random = true;
        let member = MemberId { node: options.id, ..MemberId::default() };
        let mut core = build_core(MonotonicTime(0), &options, settings::core_settings(&options, member, &[]));
        for second in 0..10_000 {
            core.step(MonotonicTime::from_millis(second * 1000), FailureInjectorInput::Tick);
            if core.has_failed() {
                return second;
            }
        }
        panic!("no failure with seed {seed}");
    };
    let seeds = [1, 2, 3, 4, 5];
    let times = seeds.map(first_failure_s);
    assert_eq!(seeds.map(first_failure_s), times);
    assert!(BTreeSet::from(times).len() > 1, "{times:?}");
}

/// The durations without a key must keep the cores' defaults, with which the simulator runs.
fn check_cores(keys: &mut Keys, options: &NodeOptions, directory: &DataDir) {
    let member = directory.member();
    let cores = settings::core_settings(options, member, &options.config.nodes);
    let election = ElectionSettings {
        strategy: ElectionStrategy::Raft,
        first_start: options.first_start,
        heartbeat_timeout: keys.duration("election.suspicion_ms"),
        transfer_timeout: keys.duration("election.raft_election_min_ms") / 2,
        lease: keys.duration("election.raft_election_max_ms") / 2,
        round_timeout: keys.duration("election.round_timeout_ms"),
        nominee_timeout: keys.duration("election.nominee_timeout_ms"),
        back_off: keys.duration("election.back_off_ms"),
        leaderless_timeout: keys.duration("election.dead_man_ms"),
        prefer: keys.get("election.prefer"),
        transfer_margin: NodeLoad::from(keys.get::<f64>("election.hand_over_margin")),
        transfer_cost: NodeLoad::from(keys.get::<f64>("election.hand_over_cost")),
        transfer_hold: keys.duration("election.hand_over_hold_s"),
        transfer_cooldown: keys.duration("election.hand_over_cooldown_s"),
        disk_stall: keys.duration("election.disk_stall_ms"),
        ..ElectionSettings::new(member, vec![NodeId(1), NodeId(2)])
    };
    assert_eq!(cores.election, election);

    let detector = FailureDetectorSettings {
        heartbeat_timeout: election.heartbeat_timeout,
        lease: election.lease,
        tick: keys.duration("election.tick_ms"),
        ..FailureDetectorSettings::new(vec![NodeId(2)])
    };
    assert_eq!(cores.detector, detector);

    let recovery = NodeLifecycleSettings {
        response_timeout: keys.duration("recovery.answer_limit_ms"),
        jobs_only_after: keys.duration("recovery.jobs_only_after_ms"),
        ..NodeLifecycleSettings::new(member.node)
    };
    assert_eq!(cores.recovery, recovery);

    let failures = FailureInjectorSettings {
        random: keys.get("failures.random"),
        every: keys.duration("failures.every_s"),
        probability: keys.get("failures.probability"),
        shortest: keys.duration("failures.min_s"),
        longest: keys.duration("failures.max_s"),
    };
    assert_eq!(cores.failures, failures);

    for node in keys.get::<Vec<ConfiguredNode>>("nodes") {
        assert_eq!(cores.configured[&node.id], node.http);
    }
}

fn check_raft(keys: &mut Keys, raft: &RaftConfig) {
    assert_eq!(raft.directory, keys.get::<PathBuf>("data").join("node-1/raft"));
    assert_eq!(raft.heartbeat, keys.duration("election.raft_heartbeat_ms"));
    assert_eq!(raft.election_min, keys.duration("election.raft_election_min_ms"));
    assert_eq!(raft.election_max, keys.duration("election.raft_election_max_ms"));
    assert!(raft.native_elections);
    assert_eq!(raft.keep_after_snapshot, keys.get::<u64>("log.keep_entries"));
    assert_eq!(raft.keep_bytes, keys.bytes("log.keep_mib"));
    assert_eq!(raft.ledger_bytes, keys.bytes("limits.ledger_mib"));
    assert_eq!(raft.waiting_writes, keys.get::<usize>("limits.waiting_writes"));
    let thresholds = SnapshotThresholds {
        entries: keys.get("log.snapshot_entries"),
        bytes: keys.bytes("log.snapshot_mib"),
        age: keys.duration("log.snapshot_s"),
    };
    assert_eq!(SnapshotThresholds::from(raft), thresholds);
}

fn check_peers(keys: &mut Keys, config: &ClusterConfig, node: &Node) {
    let interval = keys.duration("election.heartbeat_ms");
    let suspicion = keys.duration("election.suspicion_ms");
    let heartbeats = settings::heartbeat_settings(config);
    assert_eq!(heartbeats.interval, interval);
    assert_eq!(heartbeats.workers, keys.get::<u32>("jobs.workers"));
    assert_eq!(format!("{:?}", heartbeats.filter), format!("{:?}", HeartbeatFilter::new(interval, suspicion)));
    let connect_timeout = keys.duration("election.raft_election_max_ms") / 4;
    let peers = format!("{:?}", node.peers);
    assert!(peers.contains(&format!("connect_timeout: {connect_timeout:?},")));
    assert_eq!(node.ledger.settings().lost_after, suspicion);
    assert_eq!(node.ledger.settings().first_nodes, [NodeId(1), NodeId(2)]);
    assert_eq!(node.shared.settings.random_failures, Some(keys.get("failures.random")));
    assert_eq!(node.shared.settings.strategy, Some(keys.get("election.strategy")));
}

fn check_jobs(keys: &mut Keys, config: &ClusterConfig, node: &Node) {
    let admission = JobAdmissionSettings {
        workers: keys.get("jobs.workers"),
        waiting_per_worker: keys.get("jobs.waiting_per_worker"),
        transfer_bytes: keys.bytes("limits.transfer_memory_mib"),
        repeat_bytes: keys.bytes("jobs.repeats_mib"),
        simulated_load: keys.get("jobs.simulated_load"),
        // The job simulation uses the same value.
        smoothing: Duration::from_millis(500),
    };
    assert_eq!(settings::job_admission_settings(config), admission);
    assert_eq!(node.jobs.free_decode_bytes(), keys.bytes("limits.decode_memory_mib"));
    assert_eq!(node.shared.settings.waiting_per_worker, Some(admission.waiting_per_worker));
    assert_eq!(node.shared.settings.simulated_delay_ms, Some(keys.get("jobs.simulated_delay_ms")));

    let workers = &node.worker_context;
    assert_eq!(workers.simulated_delay, keys.duration("jobs.simulated_delay_ms"));
    let limits = ImageSizeLimits {
        original_bytes: keys.bytes("limits.original_mib"),
        sealed_bytes: keys.bytes("limits.sealed_mib"),
        pixels: keys.get::<u64>("limits.megapixels") * 1_000_000,
        side: keys.get("limits.side"),
        ..ImageSizeLimits::default()
    };
    assert_eq!(workers.limits, limits);
    assert_eq!(*node.jobs.image_limits(), limits);
    let cover_file = std::fs::read(keys.get::<PathBuf>("jobs.cover")).unwrap();
    let cover = image_cloud_image::CoverImage::from_file(&cover_file, &limits).unwrap();
    assert_eq!(format!("{:?}", workers.cover), format!("{cover:?}"));
}

fn check_http(keys: &mut Keys, server: &HttpServerSettings, node: &Node) {
    assert_eq!(node.ledger.settings().http.tls, keys.get::<HttpTlsMode>("http.tls"));
    assert!(server.tls.is_some());
    assert!(server.access.every_call);
    assert_eq!(server.access.hosts, keys.get::<Vec<String>>("http.hosts"));
    assert_eq!(server.connections, keys.get::<u32>("http.connections"));
    assert_eq!(server.connection_time, keys.duration("http.connection_s"));
    assert_eq!(node.limits.upload_time, keys.duration("http.upload_s"));
    assert_eq!(node.limits.original_bytes, keys.bytes("limits.original_mib"));
    assert_eq!(node.limits.key_bytes as u64, keys.bytes("limits.key_bytes"));
    assert_eq!(node.limits.value_bytes as u64, keys.bytes("limits.value_kib"));
}

fn check_blobs(keys: &mut Keys, node: &Node) {
    assert_eq!(node.blobs.store().directory, keys.get::<PathBuf>("kept").join("kept"));
    assert_eq!(node.blobs.store().reserved, keys.bytes("limits.kept_free_mib"));
    assert_eq!(node.blobs.limits().max_user_bytes, keys.bytes("limits.kept_user_mib"));
    assert_eq!(
        node.blobs.limits().max_blob_bytes,
        keys.bytes("limits.sealed_mib") + settings::MIB,
        "a blob also holds a preview"
    );
}

fn check_share_links(keys: &mut Keys, config: &ClusterConfig, node: &Node) {
    assert_eq!(node.link_base_url.address, keys.get::<String>("links.address"));
    assert!(node.link_base_url.is_public);

    let mut without_address = config.clone();
    without_address.links.address = None;
    let local_url = share_link_listener::base_url(&without_address, node.shared.address.port());
    assert!(local_url.address.contains(&keys.get::<String>("links.listen")), "{local_url:?}");
    assert!(!local_url.is_public);
}

fn check_shutdown(keys: &mut Keys, config: &ClusterConfig) {
    let shutdown = settings::shutdown_settings(config);
    assert_eq!(shutdown.finish_timeout, keys.duration("jobs.finish_s"));
    assert_eq!(shutdown.drain_delay, keys.duration("http.drain_s"));
}

pub(super) fn node_options(config: ClusterConfig) -> NodeOptions {
    NodeOptions {
        id: NodeId(1),
        addresses: config.nodes[0].addresses(),
        config,
        first_start: BootstrapMode::Majority,
        home: None,
        secrets_from: None,
        seed: 1,
        exit_with_parent: false,
    }
}

/// Returns a configuration of two nodes in which each key has its own value.
fn distinct_config(root: &Path, sockets: &[TcpListener; 4]) -> ClusterConfig {
    let addresses = sockets.each_ref().map(|socket| socket.local_addr().unwrap().to_string());
    // Fractions reveal a conversion that truncates. The timeouts are long enough to exceed the daemon's lower bounds.
    let config = json!({
        "data": root.join("data"),
        "kept": root.join("disk"),
        "nodes": [
            {"id": 1, "http": addresses[0], "peer": addresses[1]},
            {"id": 2, "http": addresses[2], "peer": addresses[3]},
        ],
        "http": {
            "tls": "always", "hosts": ["cloud.example"], "connections": 21, "upload_s": 22.5, "connection_s": 23.5,
            "drain_s": 24.5,
        },
        "election": {
            "strategy": "raft", "heartbeat_ms": 101, "suspicion_ms": 1102, "tick_ms": 33, "raft_heartbeat_ms": 104,
            "raft_election_min_ms": 7000, "raft_election_max_ms": 8000, "round_timeout_ms": 107,
            "nominee_timeout_ms": 1108, "back_off_ms": 109, "dead_man_ms": 9000, "prefer": [2],
            "hand_over_margin": 111.5, "hand_over_cost": 112.5, "hand_over_hold_s": 113.5,
            "hand_over_cooldown_s": 114.5, "disk_stall_ms": 115,
        },
        "log": {
            "snapshot_entries": 201, "snapshot_mib": 202, "snapshot_s": 203.5, "keep_entries": 204, "keep_mib": 205,
        },
        "jobs": {
            "workers": 301, "waiting_per_worker": 302, "simulated_delay_ms": 303, "simulated_load": 304.5,
            "finish_s": 305.5, "repeats_mib": 306,
            "cover": concat!(env!("CARGO_MANIFEST_DIR"), "/../../fuzz/seeds/label/grey.png"),
        },
        "failures": {"random": true, "every_s": 401.5, "probability": 0.75, "min_s": 42.5, "max_s": 43.5},
        "recovery": {"answer_limit_ms": 501, "jobs_only_after_ms": 502},
        "limits": {
            "original_mib": 601, "sealed_mib": 602, "megapixels": 603, "side": 604, "ledger_mib": 605,
            "decode_memory_mib": 606, "transfer_memory_mib": 607, "key_bytes": 608, "value_kib": 609,
            "kept_user_mib": 610, "kept_free_mib": 611, "waiting_writes": 612,
        },
        "links": {"address": "https://photos.example/", "listen": "127.0.0.2"},
    });
    serde_json::from_value(config).unwrap()
}

/// The values of a configuration, by key.
struct Keys {
    values: BTreeMap<String, Value>,
    defaults: BTreeMap<String, Value>,
    unread: BTreeSet<String>,
}

impl Keys {
    fn new(config: &ClusterConfig) -> Keys {
        let values = values_by_key(config);
        let unread = values.keys().cloned().collect();
        Keys { values, defaults: values_by_key(&ClusterConfig::default()), unread }
    }

    /// Returns a key's value, and marks the key as read.
    fn get<T: DeserializeOwned>(&mut self, key: &str) -> T {
        let value = &self.values[key];
        assert_ne!(*value, self.defaults[key], "the default would hide that {key} is ignored");
        let uses = self.values.values().filter(|other| *other == value).count();
        assert!(uses == 1 || value.is_boolean(), "an equal value would hide that {key} is swapped");
        self.unread.remove(key);
        serde_json::from_value(value.clone()).unwrap()
    }

    fn duration(&mut self, key: &str) -> Duration {
        match key.rsplit('_').next() {
            Some("ms") => Duration::from_millis(self.get(key)),
            Some("s") => Duration::from_secs_f64(self.get(key)),
            _ => panic!("{key} is not a duration"),
        }
    }

    fn bytes(&mut self, key: &str) -> u64 {
        let count: u64 = self.get(key);
        match key.rsplit('_').next() {
            Some("bytes") => count,
            Some("kib") => count * 1024,
            Some("mib") => count * 1024 * 1024,
            _ => panic!("{key} is not a size"),
        }
    }
}

/// Lists all keys. JSON, unlike TOML, includes the optional ones that are unset.
fn values_by_key(config: &ClusterConfig) -> BTreeMap<String, Value> {
    let mut values = BTreeMap::new();
    for (name, entry) in json!(config).as_object().unwrap() {
        let Some(section) = entry.as_object() else {
            values.insert(name.clone(), entry.clone());
            continue;
        };
        for (key, value) in section {
            values.insert(format!("{name}.{key}"), value.clone());
        }
    }
    values
}
