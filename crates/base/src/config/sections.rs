//! Configuration sections and their defaults. `config/cluster.toml` lists the same defaults.

use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;

use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::kv::{DEFAULT_MAX_KEY_BYTES, DEFAULT_MAX_VALUE_BYTES};
use serde::{Deserialize, Serialize};

/// The `[election]` section.
///
/// The *coordinator* is the Raft leader, and a *vacancy* is a period without one. With the `bully` strategy, the nodes
/// compare their loads in a *round* and choose a *nominee*, which then *campaigns* for Raft's votes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ElectionConfig {
    /// `bully` or `raft`.
    pub strategy: ElectionStrategyName,
    /// Interval between heartbeats to each peer, in milliseconds.
    pub heartbeat_ms: u64,
    /// Failure detector timeout: a node is suspected after this long without a message, in milliseconds.
    pub suspicion_ms: u64,
    /// Tick interval of the core state machines, in milliseconds.
    pub tick_ms: u64,
    /// Raft heartbeat interval, in milliseconds.
    pub raft_heartbeat_ms: u64,
    /// Minimum Raft election timeout, in milliseconds.
    pub raft_election_min_ms: u64,
    /// Maximum Raft election timeout, in milliseconds. The voters' leader lease is half of this value.
    pub raft_election_max_ms: u64,
    /// Timeout for the responses in an election round, in milliseconds.
    pub round_timeout_ms: u64,
    /// Timeout for a nominee to win before it is skipped, in milliseconds.
    pub nominee_timeout_ms: u64,
    /// Minimum backoff between a node's campaigns during one vacancy, in milliseconds.
    pub back_off_ms: u64,
    /// Dead-man switch timeout: native Raft elections are enabled after this long without a confirmed leader, in
    /// milliseconds.
    pub dead_man_ms: u64,
    /// Preferred coordinators, in priority order. Unlisted nodes rank last. If the list is empty, nodes are ranked by
    /// load.
    pub prefer: Vec<NodeId>,
    /// Minimum load difference that triggers a leadership transfer from a live coordinator, in jobs per worker.
    #[serde(rename = "hand_over_margin")]
    pub transfer_margin: f64,
    /// Load attributed to the coordinator role, in jobs per worker. It moves with the role, so it is subtracted from
    /// the current coordinator's load before the comparison.
    #[serde(rename = "hand_over_cost")]
    pub transfer_cost: f64,
    /// How long another node must remain continuously less loaded before a leadership transfer, in seconds. For a
    /// preferred node, how long it must have been ready.
    #[serde(rename = "hand_over_hold_s")]
    pub transfer_hold_s: f64,
    /// Minimum coordinator tenure after an election or leadership transfer, in seconds.
    #[serde(rename = "hand_over_cooldown_s")]
    pub transfer_cooldown_s: f64,
    /// Disk stall timeout: the coordinator transfers leadership if its disk is busy this long without completing an
    /// fsync, in milliseconds.
    pub disk_stall_ms: u64,
}

impl Default for ElectionConfig {
    fn default() -> Self {
        ElectionConfig {
            strategy: ElectionStrategyName::Bully,
            heartbeat_ms: 20,
            suspicion_ms: 150,
            tick_ms: 5,
            raft_heartbeat_ms: 400,
            raft_election_min_ms: 1_600,
            raft_election_max_ms: 2_400,
            round_timeout_ms: 600,
            nominee_timeout_ms: 1_000,
            back_off_ms: 20,
            dead_man_ms: 3000,
            prefer: Vec::new(),
            transfer_margin: 1.0,
            transfer_cost: 0.25,
            transfer_hold_s: 30.0,
            transfer_cooldown_s: 60.0,
            disk_stall_ms: 500,
        }
    }
}

/// An election strategy, as named in the configuration file and on the command line.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "snake_case")]
#[value(rename_all = "snake_case")]
pub enum ElectionStrategyName {
    /// Load-based Bully nominates a candidate, and Raft confirms it.
    #[default]
    Bully,
    /// Standard Raft elections with randomized timeouts.
    Raft,
}

/// The `[log]` section: snapshot triggers and log retention. See docs/configuration.md for the resulting disk usage.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LogConfig {
    /// Number of entries that triggers a snapshot, provided the log is at least as large as the replicated state.
    pub snapshot_entries: u64,
    /// Log size that triggers a snapshot under the same condition, in MiB.
    pub snapshot_mib: u64,
    /// Snapshot interval, in seconds. Applies only if there were writes since the last snapshot.
    pub snapshot_s: f64,
    /// Number of entries retained after a snapshot, so that briefly unreachable nodes can catch up from the log.
    pub keep_entries: u64,
    /// Maximum size of the retained entries, in MiB.
    pub keep_mib: u64,
}

impl Default for LogConfig {
    fn default() -> Self {
        LogConfig { snapshot_entries: 7_000, snapshot_mib: 64, snapshot_s: 3600.0, keep_entries: 1_000, keep_mib: 16 }
    }
}

/// The `[jobs]` section: image job processing.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct JobsConfig {
    /// Number of image workers. 0 means one per core.
    pub workers: u32,
    /// Maximum queued jobs per worker. Further jobs are rejected with `Busy`.
    pub waiting_per_worker: u32,
    /// Minimum duration of every job, in milliseconds, to simulate heavier work. 0 disables the delay.
    pub simulated_delay_ms: u64,
    /// Simulated load added to the node's measured load, in jobs per worker.
    pub simulated_load: f64,
    /// Grace period for finishing jobs during shutdown, in seconds.
    pub finish_s: f64,
    /// Size of the response cache that deduplicates repeated request IDs, in MiB.
    pub repeats_mib: u64,
    /// Path to a custom cover image that replaces the Access Denied banner.
    pub cover: Option<PathBuf>,
}

impl Default for JobsConfig {
    fn default() -> Self {
        JobsConfig {
            workers: 0,
            waiting_per_worker: 32,
            simulated_delay_ms: 0,
            simulated_load: 0.0,
            finish_s: 8.0,
            repeats_mib: 64,
            cover: None,
        }
    }
}

/// The `[failures]` section: simulated failures.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct FailureConfig {
    /// Whether nodes fail at random.
    pub random: bool,
    /// Interval between random failure decisions, in seconds.
    pub every_s: f64,
    /// Probability of failing at each decision.
    pub probability: f64,
    /// Minimum failure duration, in seconds.
    pub min_s: f64,
    /// Maximum failure duration, in seconds.
    pub max_s: f64,
}

impl Default for FailureConfig {
    fn default() -> Self {
        FailureConfig { random: false, every_s: 30.0, probability: 0.2, min_s: 10.0, max_s: 20.0 }
    }
}

/// The `[recovery]` section: rejoining the cluster after a failure or startup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RecoveryConfig {
    /// Timeout for a `StateSync` response before trying the next peer, in milliseconds.
    #[serde(rename = "answer_limit_ms")]
    pub response_timeout_ms: u64,
    /// Time after which a recovering node accepts jobs without being in sync, in milliseconds.
    pub jobs_only_after_ms: u64,
}

impl Default for RecoveryConfig {
    fn default() -> Self {
        RecoveryConfig { response_timeout_ms: 1_000, jobs_only_after_ms: 2000 }
    }
}

/// The `[links]` section: share links.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ShareLinkConfig {
    /// Public base URL of the nodes' share link port, e.g. `https://photos.example.org`.
    pub address: Option<String>,
    /// IP address of the share link port, for a proxy in another container or on another machine. Defaults to loopback.
    pub listen: Option<IpAddr>,
}

impl ShareLinkConfig {
    /// Returns the IP address at which programs on a node's machine reach its share link port.
    pub fn local_ip(&self) -> IpAddr {
        self.listen.filter(|address| !address.is_unspecified()).unwrap_or(Ipv4Addr::LOCALHOST.into())
    }
}

/// The `[limits]` section: size and resource limits.
///
/// A *sealed* file is an encrypted image, and the *ledger* is the replicated state. A *blob* is an image that is stored
/// in the cluster, which the keys call "kept".
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LimitsConfig {
    /// Maximum size of an original image, in MiB.
    pub original_mib: u64,
    /// Maximum size of a sealed file, in MiB.
    pub sealed_mib: u64,
    /// Maximum image area, in megapixels.
    pub megapixels: u64,
    /// Maximum image width or height, in pixels.
    pub side: u32,
    /// Maximum ledger size, in MiB. Counts keys and values, 128 bytes of overhead per key, users and images.
    pub ledger_mib: u64,
    /// Memory budget for concurrent image decoding, in MiB. An image that exceeds it is decoded exclusively.
    pub decode_memory_mib: u64,
    /// Memory budget for in-flight images, in MiB. An image counts from its first received byte until the client has
    /// read the entire response.
    pub transfer_memory_mib: u64,
    /// Maximum key length in the key-value store, in bytes.
    pub key_bytes: u32,
    /// Maximum value size in the key-value store, in KiB.
    pub value_kib: u32,
    /// Blob storage quota per user, in MiB. 0 disables blob storage.
    #[serde(rename = "kept_user_mib")]
    pub user_storage_mib: u64,
    /// Free disk space that blob storage must leave for the log, in MiB.
    #[serde(rename = "kept_free_mib")]
    pub reserved_disk_mib: u64,
    /// Maximum writes queued at the leader for the next log entry. Further writes are rejected with `Overloaded`. 0
    /// means [`Self::WAITING_WRITES_PER_CORE`] per core.
    pub waiting_writes: u32,
}

impl LimitsConfig {
    /// Default write queue capacity per core. On two cores with ten times as many concurrent requests, rejections
    /// arrive within 50 ms (`benches/overload.rs`).
    pub const WAITING_WRITES_PER_CORE: u32 = 32;
}

impl Default for LimitsConfig {
    fn default() -> Self {
        LimitsConfig {
            original_mib: 64,
            sealed_mib: 160,
            megapixels: 100,
            side: 16_384,
            ledger_mib: 512,
            decode_memory_mib: 512,
            transfer_memory_mib: 512,
            key_bytes: DEFAULT_MAX_KEY_BYTES as u32,
            value_kib: (DEFAULT_MAX_VALUE_BYTES >> 10) as u32,
            user_storage_mib: 4096,
            reserved_disk_mib: 2048,
            waiting_writes: 0,
        }
    }
}
