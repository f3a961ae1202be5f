//! Converts the configuration into settings for Raft and the `core` modules.

use std::time::Duration;

use image_cloud_base::config::{ClusterConfig, ElectionConfig, ElectionStrategyName, LimitsConfig};
use image_cloud_base::id::{MemberId, NodeId, NodeLoad};
use image_cloud_base::protocol::reported_settings::ReportedSettings;
use image_cloud_core::election::{self, ElectionStrategy};
use image_cloud_core::{failure_detector, failure_injection, node_lifecycle};
use image_cloud_image::ImageSizeLimits;

use super::options::NodeOptions;
use crate::data_dir::DataDir;
use crate::raft::RaftConfig;

pub const MIB: u64 = 1 << 20;

pub fn cpu_cores() -> u32 {
    std::thread::available_parallelism().map_or(1, |cores| cores.get() as u32)
}

/// Returns the number of HTTP threads: half the cores, from two to four.
///
/// With one thread, a leader on two cores leaves one core idle while requests queue. That lowers the throughput of
/// views and single writes by 25%, although image jobs run 10% faster. With four, three idle nodes have about 70
/// threads, which leaves most of a lab server's `ulimit -u 256` to the image workers.
pub fn http_threads() -> usize {
    (cpu_cores() as usize / 2).clamp(2, 4)
}

/// Returns the configured number of image workers, or one per CPU core by default.
pub fn worker_count(config: &ClusterConfig) -> u32 {
    if config.jobs.workers > 0 { config.jobs.workers } else { cpu_cores() }
}

pub fn image_limits(limits: &LimitsConfig) -> ImageSizeLimits {
    ImageSizeLimits::from_config(limits.original_mib, limits.sealed_mib, limits.megapixels, limits.side)
}

pub fn election_settings(options: &NodeOptions, member: MemberId) -> election::ElectionSettings {
    let election_config = &options.config.election;
    let nodes = options.config.nodes.iter().map(|node| node.id).collect();
    // After this long without a leader, the node falls back to Raft's own elections.
    let fallback_timeout = Duration::from_millis(election_config.dead_man_ms);
    let leadership_transfer_timeout = Duration::from_millis(election_config.raft_election_min_ms) / 2;
    election::ElectionSettings {
        strategy: match election_config.strategy {
            ElectionStrategyName::Bully => ElectionStrategy::Bully,
            ElectionStrategyName::Raft => ElectionStrategy::Raft,
        },
        first_start: options.first_start,
        suspicion: Duration::from_millis(election_config.suspicion_ms),
        round_timeout: Duration::from_millis(election_config.round_timeout_ms),
        nominee_timeout: Duration::from_millis(election_config.nominee_timeout_ms),
        lease: lease(election_config),
        back_off: Duration::from_millis(election_config.back_off_ms),
        dead_man: fallback_timeout,
        hand_over: leadership_transfer_timeout,
        prefer: election_config.prefer.clone(),
        hand_over_margin: NodeLoad::from(election_config.hand_over_margin),
        hand_over_cost: NodeLoad::from(election_config.hand_over_cost),
        hand_over_hold: Duration::from_secs_f64(election_config.hand_over_hold_s),
        hand_over_cool_down: Duration::from_secs_f64(election_config.hand_over_cooldown_s),
        disk_stall: Duration::from_millis(election_config.disk_stall_ms),
        ..election::ElectionSettings::new(member, nodes)
    }
}

/// Returns how long after its last contact with a leader a voter rejects other candidates, like [`RaftConfig::lease`].
fn lease(election_config: &ElectionConfig) -> Duration {
    Duration::from_millis(election_config.raft_election_max_ms) / 2
}

pub fn failure_detector_settings(config: &ClusterConfig, node_id: NodeId) -> failure_detector::FailureDetectorSettings {
    let election_config = &config.election;
    let peers = config.nodes.iter().map(|node| node.id).filter(|node| *node != node_id).collect();
    failure_detector::FailureDetectorSettings {
        suspicion: Duration::from_millis(election_config.suspicion_ms),
        lease: lease(election_config),
        tick: Duration::from_millis(election_config.tick_ms),
        ..failure_detector::FailureDetectorSettings::new(peers)
    }
}

pub fn failure_injector_settings(config: &ClusterConfig) -> failure_injection::FailureInjectorSettings {
    let failure_config = &config.failures;
    failure_injection::FailureInjectorSettings {
        random: failure_config.random,
        every: Duration::from_secs_f64(failure_config.every_s),
        probability: failure_config.probability,
        shortest: Duration::from_secs_f64(failure_config.min_s),
        longest: Duration::from_secs_f64(failure_config.max_s),
    }
}

pub fn recovery_settings(config: &ClusterConfig, node_id: NodeId) -> node_lifecycle::NodeRecoverySettings {
    node_lifecycle::NodeRecoverySettings {
        answer_limit: Duration::from_millis(config.recovery.answer_limit_ms),
        jobs_only_after: Duration::from_millis(config.recovery.jobs_only_after_ms),
        ..node_lifecycle::NodeRecoverySettings::new(node_id)
    }
}

pub fn raft_settings(config: &ClusterConfig, member: MemberId, directory: &DataDir) -> RaftConfig {
    let election_config = &config.election;
    let log = &config.log;
    RaftConfig {
        heartbeat: Duration::from_millis(election_config.raft_heartbeat_ms),
        election_min: Duration::from_millis(election_config.raft_election_min_ms),
        election_max: Duration::from_millis(election_config.raft_election_max_ms),
        native_elections: election_config.strategy == ElectionStrategyName::Raft,
        snapshot_after: log.snapshot_entries,
        snapshot_after_bytes: log.snapshot_mib * MIB,
        snapshot_after_time: Duration::from_secs_f64(log.snapshot_s),
        keep_after_snapshot: log.keep_entries,
        keep_bytes: log.keep_mib * MIB,
        ledger_bytes: config.limits.ledger_mib * MIB,
        waiting_writes: match config.limits.waiting_writes {
            // Zero selects the default.
            0 => (LimitsConfig::WAITING_WRITES_PER_CORE * cpu_cores()) as usize,
            writes => writes as usize,
        },
        ..RaftConfig::new(member, directory.raft())
    }
}

pub(super) fn reported_settings(config: &ClusterConfig) -> ReportedSettings {
    let strategy = serde_json::json!(config.election.strategy);
    let mut settings = ReportedSettings::default();
    settings.simulated_delay_ms = Some(config.jobs.simulated_delay_ms);
    settings.waiting_per_worker = Some(config.jobs.waiting_per_worker);
    settings.strategy = strategy.as_str().map(str::to_owned);
    settings
}

#[cfg(test)]
mod tests {
    use image_cloud_base::id::Incarnation;
    use image_cloud_core::election::BootstrapMode;

    use super::*;

    const MEMBER: MemberId = MemberId { node: NodeId(1), incarnation: Incarnation(7) };

    fn options(config: ClusterConfig) -> NodeOptions {
        NodeOptions {
            id: MEMBER.node,
            place: config.nodes[0].addresses(),
            config,
            first_start: BootstrapMode::Everybody,
            home: None,
            secrets_from: None,
            seed: 1,
            exit_with_parent: false,
        }
    }

    /// Docs, tests and running nodes must agree on the defaults.
    #[test]
    fn core_defaults_match_config_defaults() {
        let config = ClusterConfig::default();
        let nodes: Vec<NodeId> = config.nodes.iter().map(|node| node.id).collect();
        let peers = nodes.iter().copied().filter(|node| *node != MEMBER.node).collect();
        assert_eq!(
            failure_detector_settings(&config, MEMBER.node),
            failure_detector::FailureDetectorSettings::new(peers)
        );
        assert_eq!(image_limits(&config.limits), ImageSizeLimits::default());
        assert_eq!(election_settings(&options(config), MEMBER), election::ElectionSettings::new(MEMBER, nodes));
    }

    /// An omitted key would silently keep its default, so each one gets a value of its own.
    #[test]
    fn election_keys_reach_the_cores() {
        let election = ElectionConfig {
            strategy: ElectionStrategyName::Raft,
            heartbeat_ms: 101,
            suspicion_ms: 102,
            tick_ms: 103,
            raft_heartbeat_ms: 104,
            raft_election_min_ms: 2 * 105,
            raft_election_max_ms: 2 * 106,
            round_timeout_ms: 107,
            nominee_timeout_ms: 108,
            back_off_ms: 109,
            dead_man_ms: 110,
            prefer: vec![NodeId(2)],
            hand_over_margin: 111.0,
            hand_over_cost: 112.0,
            hand_over_hold_s: 113.0,
            hand_over_cooldown_s: 114.0,
            disk_stall_ms: 115,
        };
        let config = ClusterConfig { election, ..ClusterConfig::default() };
        let millis = Duration::from_millis;
        let liveness = failure_detector_settings(&config, MEMBER.node);
        assert_eq!([liveness.suspicion, liveness.tick, liveness.lease], [102, 103, 106].map(millis));
        let expected = election::ElectionSettings {
            strategy: ElectionStrategy::Raft,
            suspicion: millis(102),
            hand_over: millis(105),
            lease: millis(106),
            round_timeout: millis(107),
            nominee_timeout: millis(108),
            back_off: millis(109),
            dead_man: millis(110),
            prefer: vec![NodeId(2)],
            hand_over_margin: NodeLoad::from(111.0),
            hand_over_cost: NodeLoad::from(112.0),
            hand_over_hold: Duration::from_secs(113),
            hand_over_cool_down: Duration::from_secs(114),
            disk_stall: millis(115),
            ..election::ElectionSettings::new(MEMBER, config.nodes.iter().map(|node| node.id).collect())
        };
        assert_eq!(election_settings(&options(config), MEMBER), expected);
    }
}
