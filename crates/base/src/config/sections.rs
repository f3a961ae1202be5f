//! The settings of most sections of the configuration, with their defaults. `config/cluster.toml` lists the same defaults.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::id::NodeId;
use crate::protocol::kv::{KEY_LIMIT_BYTES, VALUE_LIMIT_BYTES};

/// The section `[election]`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ElectionNumbers {
    /// `bully` or `raft`.
    pub strategy: StrategyName,
    /// Time between two heartbeats to each peer, in milliseconds.
    pub heartbeat_ms: u64,
    /// Silence after which a node is suspected, in milliseconds.
    pub suspicion_ms: u64,
    /// Time between two ticks of the cores, in milliseconds.
    pub tick_ms: u64,
    /// Time between two Raft heartbeats, in milliseconds. A heartbeat must be answered within this time, so it must be longer than a round
    /// trip between nodes.
    pub raft_heartbeat_ms: u64,
    /// The shortest time in which Raft's own elections find a leader, in milliseconds.
    pub raft_election_min_ms: u64,
    /// The longest time in which Raft's own elections find a leader, in milliseconds. Half of it is the voters' lease.
    pub raft_election_max_ms: u64,
    /// How long the caller of a round waits for answers, in milliseconds.
    pub round_timeout_ms: u64,
    /// How long a nominee may take to win before it is passed over, in milliseconds.
    pub nominee_timeout_ms: u64,
    /// Least time between two campaigns of one node in one vacancy, in milliseconds.
    pub back_off_ms: u64,
    /// Time without a confirmed leader after which Raft's own elections are switched on, in milliseconds.
    pub dead_man_ms: u64,
    /// The nodes that should lead, the most preferred first. Nodes that are not listed come after them. If the list is empty, load decides.
    pub prefer: Vec<NodeId>,
    /// How much less loaded another node must be for a live coordinator to hand over to it, in jobs per worker.
    pub hand_over_margin: f64,
    /// The load that the coordinator's own work causes, in jobs per worker. That work moves to the new coordinator, so it is subtracted
    /// from the load of the present one before the two are compared.
    pub hand_over_cost: f64,
    /// How long the other node must have been less loaded without a break before the coordinator hands over, in seconds. For a preferred
    /// node: how long it must have been ready.
    pub hand_over_hold_s: f64,
    /// How long a coordinator stays at least after an election or a hand-over, in seconds.
    pub hand_over_cooldown_s: f64,
    /// How long the coordinator's disk may work without finishing a sync before the coordinator hands over, in milliseconds.
    pub disk_stall_ms: u64,
}

impl Default for ElectionNumbers {
    fn default() -> Self {
        ElectionNumbers {
            strategy: StrategyName::Bully,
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
            hand_over_margin: 1.0,
            hand_over_cost: 0.25,
            hand_over_hold_s: 30.0,
            hand_over_cooldown_s: 60.0,
            disk_stall_ms: 500,
        }
    }
}

/// The name of an election strategy in the file and on the command line.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "snake_case")]
pub enum StrategyName {
    /// Load-based Bully nominates, Raft confirms.
    #[default]
    Bully,
    /// Raft's own randomised timeouts.
    Raft,
}

/// The section `[log]`: when a snapshot replaces the ledger's log, and how much of the log is kept. docs/configuration.md says how much
/// disk space this takes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LogNumbers {
    /// Entries after which a snapshot is made, once the log is as large as all replicated state.
    pub snapshot_entries: u64,
    /// Size of the log after which a snapshot is made, in mebibytes, under the same condition.
    pub snapshot_mib: u64,
    /// Time after which a snapshot is made if anything was written since the last one, in seconds.
    pub snapshot_s: f64,
    /// How many entries the log keeps after a snapshot has them, for nodes that were away briefly.
    pub keep_entries: u64,
    /// How much disk these entries may take, in mebibytes.
    pub keep_mib: u64,
}

impl Default for LogNumbers {
    fn default() -> Self {
        LogNumbers { snapshot_entries: 7_000, snapshot_mib: 64, snapshot_s: 3600.0, keep_entries: 1_000, keep_mib: 16 }
    }
}

/// The section `[jobs]`, which is about image jobs.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct JobNumbers {
    /// Image workers; 0 means one per core.
    pub workers: u32,
    /// Jobs that may wait per worker; beyond that the node answers Busy.
    pub waiting_per_worker: u32,
    /// The least time that every job takes, in milliseconds, to simulate longer work. With 0 a job takes only as long as its work.
    pub simulated_delay_ms: u64,
    /// Simulated load that is added to the node's own, in jobs per worker.
    pub simulated_load: f64,
    /// How long a node that was told to stop may go on to finish its jobs, in seconds.
    pub finish_s: f64,
    /// Memory for the answers that are kept for repeated request ids, in mebibytes.
    pub repeats_mib: u64,
    /// A picture file of your own in place of the Access Denied banner.
    pub cover: Option<PathBuf>,
}

impl Default for JobNumbers {
    fn default() -> Self {
        JobNumbers {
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

/// The section `[failures]`, which is about simulated failures.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct FailureNumbers {
    /// Whether nodes fail at random.
    pub random: bool,
    /// How often a node decides at random whether to fail, in seconds.
    pub every_s: f64,
    /// Probability of a failure at each such decision.
    pub probability: f64,
    /// Shortest failure, in seconds.
    pub min_s: f64,
    /// Longest failure, in seconds.
    pub max_s: f64,
}

impl Default for FailureNumbers {
    fn default() -> Self {
        FailureNumbers { random: false, every_s: 30.0, probability: 0.2, min_s: 10.0, max_s: 20.0 }
    }
}

/// The section `[recovery]`, which is about nodes that rejoin after a failure or a start.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RecoveryNumbers {
    /// How long a `StateSync` may go unanswered before the next peer is asked, in milliseconds.
    pub answer_limit_ms: u64,
    /// Time without a coordinator after which a node takes jobs although it is not in sync, in milliseconds.
    pub jobs_only_after_ms: u64,
}

impl Default for RecoveryNumbers {
    fn default() -> Self {
        RecoveryNumbers { answer_limit_ms: 1_000, jobs_only_after_ms: 2000 }
    }
}

/// The section `[links]`, which is about links to pictures.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LinkNumbers {
    /// Where others reach the port for links of the nodes, as in `https://photos.example.org`.
    pub address: Option<String>,
}

/// The section `[limits]`: how much the nodes accept.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LimitNumbers {
    /// Largest original, in mebibytes.
    pub original_mib: u64,
    /// Largest sealed file, in mebibytes.
    pub sealed_mib: u64,
    /// Most pixels of an image, in millions.
    pub megapixels: u64,
    /// Longest side of an image, in pixels.
    pub side: u32,
    /// Largest ledger, in mebibytes. It counts keys and values, 128 bytes more for each key, users, and images.
    pub ledger_mib: u64,
    /// Memory for pictures that are decoded at the same time, in mebibytes. One that needs more is decoded alone.
    pub decode_memory_mib: u64,
    /// Memory for images, in mebibytes. An image counts from its first received byte until the caller has taken the last byte of the
    /// answer.
    pub transfer_memory_mib: u64,
    /// Longest key of the key-value store, in bytes.
    pub key_bytes: u32,
    /// Largest value of the key-value store, in kibibytes.
    pub value_kib: u32,
    /// How much the cluster keeps for one user, in mebibytes. With 0 it keeps no pictures.
    pub kept_user_mib: u64,
    /// Room on the disk that kept pictures leave to the log, in mebibytes.
    pub kept_free_mib: u64,
    /// Writes that may wait at the leader for the next entry of the log; beyond that it answers Overloaded. 0 means
    /// [`Self::WAITING_WRITES_PER_CORE`].
    pub waiting_writes: u32,
}

impl LimitNumbers {
    /// How many writes may wait for each core by default. On two cores, with ten times as many requests at once, a refusal then arrives
    /// within 50 ms (`benches/overload.rs`).
    pub const WAITING_WRITES_PER_CORE: u32 = 32;
}

impl Default for LimitNumbers {
    fn default() -> Self {
        LimitNumbers {
            original_mib: 64,
            sealed_mib: 160,
            megapixels: 100,
            side: 16_384,
            ledger_mib: 512,
            decode_memory_mib: 512,
            transfer_memory_mib: 512,
            key_bytes: KEY_LIMIT_BYTES as u32,
            value_kib: (VALUE_LIMIT_BYTES >> 10) as u32,
            kept_user_mib: 4096,
            kept_free_mib: 2048,
            waiting_writes: 0,
        }
    }
}
