//! Raft's settings, and their conversion to those of openraft.
//!
//! The *ledger* is the state that Raft replicates. A *native* election is one that Raft's own timer starts, as opposed
//! to the cluster's load-based election.

use std::path::PathBuf;
use std::time::Duration;

use image_cloud_protocol::id::MemberId;
use openraft::{Config, SnapshotPolicy};

use super::error::RaftError;
use super::log_store::SEGMENT_BYTES;
use super::network::MAX_APPEND_ENTRIES;

/// Lower bound on openraft's election timeout, which leaves room for a heartbeat interval of one millisecond.
const SHORTEST_ELECTION_TIMEOUT: Duration = Duration::from_millis(3);

/// Raft configuration for one node.
#[derive(Clone, Debug)]
pub struct RaftConfig {
    /// This node's ID and incarnation.
    pub member: MemberId,
    /// Directory for the log and the snapshot, created if missing and protected by the data directory lock. The sibling
    /// file `<directory>.begun` records that this node has voted, so that a lost log is not mistaken for a first start.
    pub(crate) directory: PathBuf,
    /// Leader heartbeat interval (default: 400 ms).
    pub heartbeat: Duration,
    /// Minimum time for a native Raft election to elect a leader (default: 1.6 s).
    pub election_min: Duration,
    /// Maximum time for a native Raft election to elect a leader (default: 2.4 s). The [lease](RaftConfig::lease) is
    /// half of this.
    pub election_max: Duration,
    /// Whether Raft's own election timer is enabled from startup, as the `raft` strategy requires.
    pub native_elections: bool,
    /// Number of entries that triggers a snapshot (default: 7,000), provided the log is at least as large as the
    /// ledger.
    pub snapshot_after: u64,
    /// Log size that triggers a snapshot (default: 64 MiB), provided the log is at least as large as the ledger.
    pub snapshot_after_bytes: u64,
    /// Time that triggers a snapshot if anything was committed since the last one (default: 1 h).
    pub snapshot_after_time: Duration,
    /// Number of entries retained after a snapshot (default: 1,000), so that a briefly unreachable node can catch up
    /// from the log.
    pub keep_after_snapshot: u64,
    /// Size limit for those retained entries (default: 16 MiB). The last segment is always retained.
    pub keep_bytes: u64,
    /// Maximum ledger size, as measured by `Ledger::footprint_bytes` (default: 512 MiB). The whole ledger is held in
    /// memory and written to every snapshot.
    pub(crate) ledger_bytes: u64,
    /// Size limit of the deduplication table, which caches the results of writes for retries (default: 256 MiB). Above
    /// it, new requests are rejected. Results are retained for a minute, so this supports 46,000 writes/s, more than
    /// the highest measured throughput. A full table and a full ledger still fit in one snapshot.
    pub dedup_bytes: u64,
    /// Size of each log segment (default: 8 MiB). Only whole segments are deleted.
    pub segment_bytes: usize,
    /// Capacity of the queue of writes waiting for the next entry (default: 256). Further writes are rejected
    /// immediately.
    pub waiting_writes: usize,
}

impl RaftConfig {
    /// Creates a configuration with default values.
    pub fn new(member: MemberId, directory: impl Into<PathBuf>) -> Self {
        RaftConfig {
            member,
            directory: directory.into(),
            heartbeat: Duration::from_millis(400),
            election_min: Duration::from_millis(1_600),
            election_max: Duration::from_millis(2_400),
            native_elections: false,
            snapshot_after: 7_000,
            snapshot_after_bytes: 64 << 20,
            snapshot_after_time: Duration::from_secs(3600),
            keep_after_snapshot: 1_000,
            keep_bytes: 16 << 20,
            ledger_bytes: 512 << 20,
            dedup_bytes: 256 << 20,
            segment_bytes: SEGMENT_BYTES,
            waiting_writes: 256,
        }
    }

    /// Returns the leader lease: how long after the last contact with a leader a voter rejects other candidates, unless
    /// a quorum has declared that leader dead. A leader accepts writes only if its round trips are shorter.
    pub(crate) fn lease(&self) -> Duration {
        self.election_max / 2
    }
}

/// Converts the settings to an openraft configuration.
///
/// Before it campaigns, an openraft voter waits twice: for the leader lease, which equals openraft's
/// `election_timeout_max`, and then for a random election timeout. openraft's timeouts are therefore half of ours, so
/// that the two waits together stay within `election_max`.
pub(super) fn build_config(settings: &RaftConfig, snapshot_policy: SnapshotPolicy) -> Result<Config, RaftError> {
    let millis = |duration: Duration| duration.as_millis() as u64;
    // openraft requires heartbeat < minimum timeout < maximum timeout, in whole milliseconds. The bounds below preserve
    // that order even for the very short timings of tests.
    let min_timeout = (settings.election_min / 2).max(SHORTEST_ELECTION_TIMEOUT);

    let longest_heartbeat = min_timeout / 2;
    let heartbeat = settings.heartbeat.min(longest_heartbeat);

    let just_above_min_timeout_ms = millis(min_timeout) + 1;
    let max_timeout_ms = millis(settings.lease()).max(just_above_min_timeout_ms);

    let config = Config {
        cluster_name: format!("node {}", settings.member.node),
        heartbeat_interval: millis(heartbeat),
        election_timeout_min: millis(min_timeout),
        election_timeout_max: max_timeout_ms,
        enable_elect: settings.native_elections,
        enable_pre_vote: Some(true),
        // A leader sends entries before it has synced them. After a crash, it may therefore lack entries of its own
        // term that a quorum has committed. It must not resume as leader, but campaign like any other node.
        enable_leader_restore: Some(false),
        max_payload_entries: MAX_APPEND_ENTRIES,
        snapshot_policy,
        max_in_snapshot_log_to_keep: settings.keep_after_snapshot,
        // Minimize the per-entry timing buffer, which only a disabled openraft feature uses.
        log_stage_capacity: Some(1),
        ..Config::default()
    };
    config.validate().map_err(|error| RaftError::Settings { node: settings.member, error: error.to_string() })
}

#[cfg(test)]
mod tests {
    use image_cloud_protocol::id::{Incarnation, NodeId};

    use super::*;

    #[test]
    fn settings_reach_openraft() {
        let member = MemberId { node: NodeId(1), incarnation: Incarnation(7) };
        let mut settings = RaftConfig::new(member, "unused");
        settings.heartbeat = Duration::from_millis(101);
        settings.election_min = Duration::from_millis(2 * 500);
        settings.election_max = Duration::from_millis(2 * 700);
        settings.keep_after_snapshot = 102;
        let config = build_config(&settings, SnapshotPolicy::Never).unwrap();
        assert_eq!(config.heartbeat_interval, 101);
        assert_eq!(config.election_timeout_min, 500);
        assert_eq!(config.election_timeout_max, 700);
        assert_eq!(config.max_in_snapshot_log_to_keep, 102);
        assert_eq!(config.max_payload_entries, MAX_APPEND_ENTRIES);
        assert_eq!(config.enable_pre_vote, Some(true));
        assert_eq!(config.enable_leader_restore, Some(false));
        assert!(!config.enable_elect);

        settings.native_elections = true;
        settings.heartbeat = Duration::from_millis(400);
        let config = build_config(&settings, SnapshotPolicy::Never).unwrap();
        assert!(config.enable_elect);
        assert_eq!(config.heartbeat_interval, 250, "two heartbeats must fit into the shortest timeout");
    }
}
