//! Validates setting ranges and cross-setting constraints when the configuration is loaded.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::ops::RangeInclusive;

use image_cloud_protocol::address::HostAndPort;
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::kv::{MAX_KEY_BYTES, MAX_VALUE_BYTES};
use image_cloud_protocol::membership::{MAX_MEMBERS, MemberAddresses};
use image_cloud_protocol::state_sync::SimulateFailureRequest;

use super::base_url::parse_base_url;
use super::file::{ClusterConfig, ConfigError, ConfiguredNode};
use super::sections::{ElectionConfig, ElectionStrategyName, FailureConfig};

/// Upper bound for settings in mebibytes (1 TiB).
const MAX_MIB: u64 = 1 << 20;

/// Upper bound for `limits.kept_free_mib` (1 EiB): more than any disk has, and its bytes still fit in a `u64`.
const MAX_DISK_RESERVE_MIB: u64 = 1 << 40;

/// Upper bound for `limits.sealed_mib`, the size of an encrypted image, if images are stored in a bucket. S3 copies
/// objects of at most 5 GiB.
const MAX_BUCKET_SEALED_MIB: u64 = 5000;

/// Upper bound for `limits.ledger_mib`. A snapshot is limited to 1 GiB and must hold both the ledger and its
/// deduplication table.
const MAX_LEDGER_MIB: u64 = 768;

/// Upper bound for settings in jobs per worker.
const MAX_LOAD: f64 = 1e6;

/// Upper bound for settings in milliseconds (one hour).
pub(super) const MAX_MS: u64 = 3_600_000;

/// Upper bound for `http.upload_s` (one hour).
const MAX_UPLOAD_SECONDS: f64 = 3600.0;

/// Upper bound for settings in seconds that users may set to a huge value to mean "never". It is the largest power of
/// ten that a `Duration` can hold.
const MAX_DURATION_SECONDS: f64 = 1e19;

/// Upper bound for all other settings in seconds (one year).
const MAX_SECONDS: f64 = 31_536_000.0;

impl ClusterConfig {
    /// Validates each setting and the constraints between settings.
    ///
    /// # Errors
    /// Returns [`ConfigError::Contradiction`], naming the out-of-range or conflicting values.
    pub fn validate(&self) -> Result<(), ConfigError> {
        check_nodes(&self.nodes)?;
        check_paths(self)?;
        check_milliseconds(self)?;
        check_timeouts(&self.election)?;
        check_preferred(&self.election, &self.nodes)?;
        check_leadership_transfer(&self.election)?;
        check_failures(&self.failures)?;
        if !self.jobs.simulated_load.is_finite() || self.jobs.simulated_load < 0.0 {
            return invalid("jobs.simulated_load must be a non-negative number");
        }
        check_link_address(self.links.address.as_deref())?;
        if self.blob_bucket()?.is_some() {
            check_range("limits.sealed_mib with a bucket", self.limits.sealed_mib, 1..=MAX_BUCKET_SEALED_MIB)?;
        }
        check_seconds(self)?;
        check_sizes(self)
    }
}

/// Rejects paths that can only be typing errors.
fn check_paths(config: &ClusterConfig) -> Result<(), ConfigError> {
    let ClusterConfig { data, secrets, blob_root, jobs, .. } = config;
    let paths = [
        ("data", Some(data)),
        ("secrets", secrets.as_ref()),
        ("kept", blob_root.as_ref()),
        ("jobs.cover", jobs.cover.as_ref()),
    ];
    for (key, path) in paths {
        let Some(path) = path else { continue };
        let path = path.to_string_lossy();
        if path.is_empty() {
            return invalid(format!(
                "{key} is an empty path; hint: remove the setting to use the default, or write \".\" for the working \
                 directory"
            ));
        }
        if path.contains(char::is_control) {
            return invalid(format!(
                "{key} = {path:?} contains a control character, because a backslash starts an escape sequence in \
                 double quotes; hint: put the path in single quotes"
            ));
        }
    }
    Ok(())
}

/// Checks that the base URL for share links is an HTTP or HTTPS URL.
fn check_link_address(address: Option<&str>) -> Result<(), ConfigError> {
    let Some(address) = address else { return Ok(()) };
    if let Err(reason) = parse_base_url(address) {
        return invalid(format!(
            "links.address is not a valid base URL: {reason}; hint: use a URL such as https://photos.example.org"
        ));
    }
    Ok(())
}

/// Checks the node count and that all node IDs and addresses are unique.
fn check_nodes(nodes: &[ConfiguredNode]) -> Result<(), ConfigError> {
    if nodes.is_empty() {
        return invalid("no nodes are defined; hint: add a [[nodes]] table with id and http");
    }
    if nodes.len() > MAX_MEMBERS {
        return invalid(format!(
            "{} nodes are defined, but a cluster can have at most {MAX_MEMBERS} members; hint: remove some nodes",
            nodes.len()
        ));
    }
    let mut ids = BTreeSet::new();
    let mut addresses = BTreeMap::new();
    for node in nodes {
        let ConfiguredNode { id, http, .. } = node;
        if node.peer.is_none() && MemberAddresses::from_http(http).is_none() {
            let port = http.port();
            return invalid(format!(
                "node {id} has HTTP port {port}, so its default peer port would exceed 65535; hint: set peer \
                 explicitly"
            ));
        }
        let is_unique = ids.insert(*id);
        if id.0 == 0 || !is_unique {
            return invalid(format!(
                "invalid node ID {id}: IDs must be unique and nonzero; hint: number the nodes from 1"
            ));
        }
        reserve_addresses(node, &mut addresses)?;
    }
    Ok(())
}

/// Checks that the node's two addresses conflict neither with each other nor with `used`, and adds them to `used`.
fn reserve_addresses(node: &ConfiguredNode, used: &mut BTreeMap<HostAndPort, NodeId>) -> Result<(), ConfigError> {
    let ConfiguredNode { id, http, .. } = node;
    let peer = node.peer_address();
    for address in [http, &peer] {
        if let Some(other) = used.insert(address.clone(), *id) {
            return invalid(format!(
                "address {address} of node {id} is already used by node {other}; hint: give each node two unused \
                 ports, one for HTTP and one for peers (the HTTP port + 1000 by default)"
            ));
        }
    }
    // `0.0.0.0` covers every local address, so it conflicts with the node's other address on the same port.
    // Different nodes may share it, because they may run on different machines.
    if http.port() == peer.port() && (http.is_unspecified() || peer.is_unspecified()) {
        return invalid(format!(
            "node {id}'s HTTP address {http} conflicts with its peer address {peer}; hint: use different ports"
        ));
    }

    Ok(())
}

/// Checks the millisecond settings. The lower bounds ensure progress; the upper bounds prevent arithmetic overflow.
fn check_milliseconds(config: &ClusterConfig) -> Result<(), ConfigError> {
    let ClusterConfig { election, jobs, recovery, .. } = config;
    check_range("election.heartbeat_ms", election.heartbeat_ms, 1..=MAX_MS)?;
    check_range("election.suspicion_ms", election.suspicion_ms, 1..=MAX_MS)?;
    check_range("election.tick_ms", election.tick_ms, 1..=MAX_MS)?;
    check_range("election.raft_heartbeat_ms", election.raft_heartbeat_ms, 1..=MAX_MS)?;
    check_range("election.raft_election_min_ms", election.raft_election_min_ms, 1..=MAX_MS)?;
    check_range("election.raft_election_max_ms", election.raft_election_max_ms, 1..=MAX_MS)?;
    check_range("election.round_timeout_ms", election.round_timeout_ms, 1..=MAX_MS)?;
    check_range("election.nominee_timeout_ms", election.nominee_timeout_ms, 1..=MAX_MS)?;
    check_range("election.back_off_ms", election.back_off_ms, 1..=MAX_MS)?;
    check_range("election.dead_man_ms", election.dead_man_ms, 1..=MAX_MS)?;
    // An fsync can take 50 ms on a healthy disk.
    check_range("election.disk_stall_ms", election.disk_stall_ms, 50..=MAX_MS)?;
    check_range("jobs.simulated_delay_ms", jobs.simulated_delay_ms, 0..=MAX_MS)?;
    check_range("recovery.answer_limit_ms", recovery.response_timeout_ms, 1..=MAX_MS)?;
    check_range("recovery.jobs_only_after_ms", recovery.jobs_only_after_ms, 1..=MAX_MS)
}

/// Checks that the timeouts of the failure detector and of Raft are long enough for their heartbeat intervals.
fn check_timeouts(election: &ElectionConfig) -> Result<(), ConfigError> {
    let ElectionConfig { heartbeat_ms, suspicion_ms, raft_heartbeat_ms, .. } = *election;
    if suspicion_ms < 3 * heartbeat_ms {
        return invalid(format!(
            "suspicion_ms {suspicion_ms} must be at least three times heartbeat_ms {heartbeat_ms}"
        ));
    }
    let min_timeout = election.raft_election_min_ms;
    let max_timeout = election.raft_election_max_ms;
    if raft_heartbeat_ms >= min_timeout {
        return invalid(format!(
            "election.raft_heartbeat_ms {raft_heartbeat_ms} must be less than election.raft_election_min_ms \
             {min_timeout}, or followers time out between heartbeats; hint: use about a quarter of the election timeout"
        ));
    }
    if min_timeout >= max_timeout {
        return invalid(format!(
            "election.raft_election_min_ms {min_timeout} must be less than election.raft_election_max_ms \
             {max_timeout}; hint: set both, with a range between them to avoid split votes"
        ));
    }
    Ok(())
}

/// Checks that `election.prefer` lists only configured nodes, without duplicates, and that the strategy supports it.
fn check_preferred(election: &ElectionConfig, nodes: &[ConfiguredNode]) -> Result<(), ConfigError> {
    let known: BTreeSet<NodeId> = nodes.iter().map(|node| node.id).collect();
    let mut seen = BTreeSet::new();
    for node in &election.prefer {
        if !known.contains(node) {
            let known_ids: Vec<String> = known.iter().map(ToString::to_string).collect();
            return invalid(format!(
                "election.prefer lists unknown node {node} (configured nodes: {})",
                known_ids.join(", ")
            ));
        }
        if !seen.insert(node) {
            return invalid(format!("election.prefer lists node {node} twice; hint: list each node once"));
        }
    }
    if election.prefer.is_empty() {
        return Ok(());
    }
    match election.strategy {
        ElectionStrategyName::Bully => Ok(()),
        ElectionStrategyName::Raft => {
            invalid("election.prefer requires strategy \"bully\", because \"raft\" elects a random leader")
        }
    }
}

/// Checks the leadership transfer settings.
fn check_leadership_transfer(election: &ElectionConfig) -> Result<(), ConfigError> {
    check_range("election.hand_over_margin", election.transfer_margin, 0.0..=MAX_LOAD)?;
    check_range("election.hand_over_cost", election.transfer_cost, 0.0..=MAX_LOAD)?;
    check_range("election.hand_over_hold_s", election.transfer_hold_s, 0.0..=MAX_SECONDS)?;
    check_range("election.hand_over_cooldown_s", election.transfer_cooldown_s, 0.0..=MAX_SECONDS)?;
    if election.transfer_margin == 0.0 {
        return invalid(
            "election.hand_over_margin is 0, so every load change would trigger a leadership transfer; hint: use \
             0.01 or more",
        );
    }
    Ok(())
}

fn check_failures(failures: &FailureConfig) -> Result<(), ConfigError> {
    check_range("failures.probability", failures.probability, 0.0..=1.0)?;
    let FailureConfig { every_s, min_s, max_s, .. } = *failures;
    let max_duration = SimulateFailureRequest::MAX_DURATION.as_secs_f64();
    // Comparisons with NaN are false, so NaN is rejected too.
    let is_valid = every_s > 0.0 && 0.0 < min_s && min_s <= max_s && max_s <= max_duration;
    if !is_valid {
        return invalid(format!("[failures] requires every_s > 0 and 0 < min_s ≤ max_s ≤ {max_duration}"));
    }
    Ok(())
}

fn check_seconds(config: &ClusterConfig) -> Result<(), ConfigError> {
    check_range("jobs.finish_s", config.jobs.finish_s, 0.0..=MAX_SECONDS)?;
    check_range("log.snapshot_s", config.log.snapshot_s, 1.0..=MAX_SECONDS)?;
    check_range("failures.every_s", config.failures.every_s, 0.0..=MAX_DURATION_SECONDS)?;
    check_range("http.drain_s", config.http.drain_s, 0.0..=MAX_DURATION_SECONDS)?;
    check_range("http.upload_s", config.http.upload_s, 0.1..=MAX_UPLOAD_SECONDS)?;
    check_range("http.connection_s", config.http.connection_s, 1.0..=MAX_SECONDS)
}

/// Checks sizes and counts. The lower bounds keep the nodes operable; the upper bounds prevent arithmetic overflow.
fn check_sizes(config: &ClusterConfig) -> Result<(), ConfigError> {
    let ClusterConfig { log, jobs, limits, http, .. } = config;
    check_range("log.snapshot_entries", log.snapshot_entries, 1..=1_000_000)?;
    check_range("log.snapshot_mib", log.snapshot_mib, 1..=MAX_MIB)?;
    check_range("log.keep_entries", log.keep_entries, 0..=1_000_000)?;
    check_range("log.keep_mib", log.keep_mib, 0..=MAX_MIB)?;
    check_range("jobs.workers", jobs.workers, 0..=1024)?;
    check_range("jobs.waiting_per_worker", jobs.waiting_per_worker, 0..=100_000)?;
    check_range("jobs.repeats_mib", jobs.repeats_mib, 0..=MAX_MIB)?;
    check_range("limits.original_mib", limits.original_mib, 1..=MAX_MIB)?;
    check_range("limits.sealed_mib", limits.sealed_mib, 1..=MAX_MIB)?;
    check_range("limits.ledger_mib", limits.ledger_mib, 1..=MAX_LEDGER_MIB)?;
    check_range("limits.decode_memory_mib", limits.decode_memory_mib, 1..=MAX_MIB)?;
    check_range("limits.transfer_memory_mib", limits.transfer_memory_mib, 1..=MAX_MIB)?;
    check_range("limits.kept_user_mib", limits.user_storage_mib, 0..=MAX_MIB)?;
    check_range("limits.kept_free_mib", limits.reserved_disk_mib, 0..=MAX_DISK_RESERVE_MIB)?;
    check_range("limits.megapixels", limits.megapixels, 1..=1_000_000)?;
    check_range("limits.side", limits.side, 1..=1_000_000)?;
    check_range("limits.key_bytes", limits.key_bytes, 1..=MAX_KEY_BYTES as u32)?;
    check_range("limits.value_kib", limits.value_kib, 1..=(MAX_VALUE_BYTES >> 10) as u32)?;
    check_range("limits.waiting_writes", limits.waiting_writes, 0..=65_536)?;
    check_range("http.connections", http.connections, 16..=100_000)
}

/// Rejects a value that is out of range or NaN, naming `key` in the error.
fn check_range<N: Display + PartialOrd>(key: &str, value: N, range: RangeInclusive<N>) -> Result<(), ConfigError> {
    if range.contains(&value) {
        return Ok(());
    }
    invalid(format!(
        "{key} is {value}, which is out of range; hint: use a number from {} to {}",
        range.start(),
        range.end()
    ))
}

fn invalid(message: impl Into<String>) -> Result<(), ConfigError> {
    Err(ConfigError::Contradiction(message.into()))
}
