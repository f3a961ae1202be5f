//! Converts the configuration into settings for Raft and the `core` modules.
//!
//! `settings_tests.rs` follows every key to the field that uses it. A component that hides its fields gets its settings
//! from a function here, and takes them whole, so that no untested conversion lies between the two.

use std::time::Duration;

use image_cloud_base::config::{ClusterConfig, ConfiguredNode, ElectionConfig, ElectionStrategyName, LimitsConfig};
use image_cloud_core::election::{self, ElectionStrategy};
use image_cloud_core::heartbeat_filter::HeartbeatFilter;
use image_cloud_core::job_admission::JobAdmissionSettings;
use image_cloud_core::{failure_detector, failure_injection, node_lifecycle};
use image_cloud_image::ImageSizeLimits;
use image_cloud_protocol::id::{MemberId, NodeId, NodeLoad};
use image_cloud_protocol::reported_settings::{CURRENT_BUILD, ReportedSettings};

use super::heartbeats::HeartbeatSettings;
use super::options::NodeOptions;
use super::shutdown::ShutdownSettings;
use crate::actor::node_core::NodeCoreSettings;
use crate::data_dir::DataDir;
use crate::raft::RaftConfig;
use crate::state::quorum::NO_QUORUM_TIMEOUT;
use crate::transport::CONNECT_TIMEOUT;

pub const MIB: u64 = 1 << 20;

/// The time constant of the smoothed load.
const LOAD_SMOOTHING: Duration = Duration::from_millis(500);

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

pub fn job_admission_settings(config: &ClusterConfig) -> JobAdmissionSettings {
    JobAdmissionSettings {
        workers: worker_count(config),
        waiting_per_worker: config.jobs.waiting_per_worker,
        transfer_bytes: config.limits.transfer_memory_mib * MIB,
        repeat_bytes: config.jobs.repeats_mib * MIB,
        simulated_load: config.jobs.simulated_load,
        smoothing: LOAD_SMOOTHING,
    }
}

pub fn heartbeat_settings(config: &ClusterConfig) -> HeartbeatSettings {
    let interval = Duration::from_millis(config.election.heartbeat_ms);
    let suspicion_timeout = Duration::from_millis(config.election.suspicion_ms);
    HeartbeatSettings {
        interval,
        filter: HeartbeatFilter::new(interval, suspicion_timeout),
        workers: worker_count(config),
    }
}

pub fn shutdown_settings(config: &ClusterConfig) -> ShutdownSettings {
    ShutdownSettings {
        finish_timeout: Duration::from_secs_f64(config.jobs.finish_s),
        drain_delay: Duration::from_secs_f64(config.http.drain_s),
    }
}

/// Returns the timeout for connecting to a peer, which grows on a slow network.
///
/// Connecting takes 3 round trips. On a slow network, the maximum election timeout should be set to 12 round trips
/// (docs/configuration.md), so a quarter of the election timeout is enough.
pub fn connect_timeout(election: &ElectionConfig) -> Duration {
    let three_round_trips = Duration::from_millis(election.raft_election_max_ms) / 4;
    CONNECT_TIMEOUT.max(three_round_trips)
}

/// Returns how long a silent member still counts toward the ledger's quorum.
pub fn unreachable_timeout(election: &ElectionConfig) -> Duration {
    NO_QUORUM_TIMEOUT.max(Duration::from_millis(election.suspicion_ms))
}

pub fn core_settings(options: &NodeOptions, member: MemberId, configured_nodes: &[ConfiguredNode]) -> NodeCoreSettings {
    let config = &options.config;
    NodeCoreSettings {
        election: election_settings(options, member),
        detector: failure_detector_settings(config, member.node),
        recovery: recovery_settings(config, member.node),
        failures: failure_injector_settings(config),
        configured: configured_nodes.iter().map(|node| (node.id, node.http.clone())).collect(),
    }
}

fn election_settings(options: &NodeOptions, member: MemberId) -> election::ElectionSettings {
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
        heartbeat_timeout: Duration::from_millis(election_config.suspicion_ms),
        round_timeout: Duration::from_millis(election_config.round_timeout_ms),
        nominee_timeout: Duration::from_millis(election_config.nominee_timeout_ms),
        lease: lease(election_config),
        back_off: Duration::from_millis(election_config.back_off_ms),
        leaderless_timeout: fallback_timeout,
        transfer_timeout: leadership_transfer_timeout,
        prefer: election_config.prefer.clone(),
        transfer_margin: NodeLoad::from(election_config.transfer_margin),
        transfer_cost: NodeLoad::from(election_config.transfer_cost),
        transfer_hold: Duration::from_secs_f64(election_config.transfer_hold_s),
        transfer_cooldown: Duration::from_secs_f64(election_config.transfer_cooldown_s),
        disk_stall: Duration::from_millis(election_config.disk_stall_ms),
        ..election::ElectionSettings::new(member, nodes)
    }
}

/// Returns how long after its last contact with a leader a voter rejects other candidates, like [`RaftConfig::lease`].
fn lease(election_config: &ElectionConfig) -> Duration {
    Duration::from_millis(election_config.raft_election_max_ms) / 2
}

fn failure_detector_settings(config: &ClusterConfig, node_id: NodeId) -> failure_detector::FailureDetectorSettings {
    let election_config = &config.election;
    let peers = config.nodes.iter().map(|node| node.id).filter(|node| *node != node_id).collect();
    failure_detector::FailureDetectorSettings {
        heartbeat_timeout: Duration::from_millis(election_config.suspicion_ms),
        lease: lease(election_config),
        tick: Duration::from_millis(election_config.tick_ms),
        ..failure_detector::FailureDetectorSettings::new(peers)
    }
}

fn failure_injector_settings(config: &ClusterConfig) -> failure_injection::FailureInjectorSettings {
    let failure_config = &config.failures;
    failure_injection::FailureInjectorSettings {
        random: failure_config.random,
        every: Duration::from_secs_f64(failure_config.every_s),
        probability: failure_config.probability,
        shortest: Duration::from_secs_f64(failure_config.min_s),
        longest: Duration::from_secs_f64(failure_config.max_s),
    }
}

fn recovery_settings(config: &ClusterConfig, node_id: NodeId) -> node_lifecycle::NodeLifecycleSettings {
    node_lifecycle::NodeLifecycleSettings {
        response_timeout: Duration::from_millis(config.recovery.response_timeout_ms),
        jobs_only_after: Duration::from_millis(config.recovery.jobs_only_after_ms),
        ..node_lifecycle::NodeLifecycleSettings::new(node_id)
    }
}

pub fn raft_settings(config: &ClusterConfig, member: MemberId, directory: &DataDir) -> RaftConfig {
    let election_config = &config.election;
    let log = &config.log;
    RaftConfig {
        heartbeat: Duration::from_millis(election_config.raft_heartbeat_ms),
        election_min: Duration::from_millis(election_config.raft_election_min_ms),
        election_max: Duration::from_millis(election_config.raft_election_max_ms),
        native_elections: match election_config.strategy {
            ElectionStrategyName::Bully => false,
            ElectionStrategyName::Raft => true,
        },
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
    settings.build = Some(CURRENT_BUILD.to_owned());
    settings.random_failures = Some(config.failures.random);
    settings
}
