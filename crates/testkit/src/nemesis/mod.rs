//! Seeded random fault injection for a cluster of processes. Each fault is healed before the next one, so all nodes are
//! running in between.

pub mod clock_skew;
mod packet_loss;
mod slow_disk;

use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::time::Duration;

use futures::future::join_all;
use image_cloud_base::time::now;
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::job::route;
use image_cloud_protocol::membership;
use image_cloud_protocol::membership::MemberList;
use image_cloud_protocol::network_faults::NetworkLinkFault;
use image_cloud_protocol::state_sync::SimulateFailureRequest;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use serde_json::json;

use crate::files::copy_dir;
use crate::node_runner::wait_until_ready;
use crate::signals::Signal;
use crate::{TestCluster, wait_for};
use clock_skew::ClockSkewInjector;
pub use packet_loss::set_drop_large;
pub use slow_disk::set_sync_delay;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NemesisFault {
    /// SIGKILL, followed by a restart.
    Kill,
    /// SIGKILL of two nodes together, which is a majority in a three-node cluster.
    KillTwo,
    /// SIGSTOP followed by SIGCONT, so the node resumes with stale state.
    Pause,
    /// The node's built-in simulated failure.
    Fail,
    /// An asymmetric partition that drops one node's inbound or outbound messages.
    CutOneWay,
    /// Like `CutOneWay`, but lasts several seconds, so all node-to-node timeouts and leases expire.
    CutOneWayLong,
    /// Partitions a minority from the rest.
    Partition,
    /// Delays all node-to-node messages.
    Delay,
    /// Drops one node's large packets, so its heartbeats arrive but its log entries do not.
    DropLargePackets,
    /// Delays every fsync, either on one node or on all of them.
    SlowDisks,
    /// Skews one node's wall clock.
    ClockSkew,
    /// Restarts a node with stale data, as if restored from a backup. The node must stay out of the cluster until it is
    /// reset and readmitted.
    RestoreStaleData,
    /// Empties one node's blob disk, while the node is running or after a SIGKILL. Like an operator, the nemesis waits
    /// for `cloud-node ready` first. Requires [`start_cluster_with_blob_disks`].
    LoseBlobDisk,
}

impl NemesisFault {
    /// Whether this operating system can inject the fault.
    fn is_supported(self) -> bool {
        let needs_ld_preload =
            matches!(self, NemesisFault::DropLargePackets | NemesisFault::SlowDisks | NemesisFault::ClockSkew);
        (cfg!(target_os = "linux") || !needs_ld_preload) && (cfg!(unix) || self != NemesisFault::Pause)
    }
}

/// The default faults in one round, shuffled each time.
const FAULTS_PER_ROUND: [NemesisFault; 16] = [
    NemesisFault::Kill,
    NemesisFault::Kill,
    NemesisFault::KillTwo,
    NemesisFault::Pause,
    NemesisFault::Pause,
    NemesisFault::Fail,
    NemesisFault::CutOneWay,
    NemesisFault::CutOneWay,
    NemesisFault::CutOneWayLong,
    NemesisFault::Partition,
    NemesisFault::Delay,
    NemesisFault::DropLargePackets,
    NemesisFault::SlowDisks,
    NemesisFault::ClockSkew,
    NemesisFault::ClockSkew,
    NemesisFault::RestoreStaleData,
];

const SECS_PER_HOUR: i64 = 3600;

/// Clock skew ranges, in seconds. A clock that is a day behind would see the node certificates as not yet valid.
const SKEW_AHEAD_SECS: Range<i64> = 60..30 * 24 * SECS_PER_HOUR;
const SKEW_BEHIND_SECS: Range<i64> = 60..20 * SECS_PER_HOUR;

pub struct Nemesis {
    rng: SmallRng,
    http: reqwest::Client,
    clocks: ClockSkewInjector,
    /// The faults in each round.
    round: Vec<NemesisFault>,
    /// Faults remaining in the current round.
    pending_faults: Vec<NemesisFault>,
    /// Number of times each fault was injected.
    pub fault_counts: BTreeMap<NemesisFault, usize>,
}

/// Starts a cluster whose clocks, packets and disks the nemesis can control.
pub fn start_cluster(nodes: u16) -> TestCluster {
    spawn_nodes(TestCluster::configure(nodes, ""), nodes)
}

/// Like [`start_cluster`], with a separate blob directory for each node.
pub fn start_cluster_with_blob_disks(nodes: u16) -> TestCluster {
    spawn_nodes(TestCluster::configure_with_blob_disks(nodes, ""), nodes)
}

fn spawn_nodes(mut cluster: TestCluster, nodes: u16) -> TestCluster {
    let clocks = ClockSkewInjector::new(&cluster);
    (1..=nodes).for_each(|node| clocks.spawn(&mut cluster, node));
    cluster
}

impl Nemesis {
    /// Creates a nemesis once the cluster is stable.
    pub async fn new(seed: u64, cluster: &TestCluster) -> Nemesis {
        cluster.wait_until_stable().await;
        let token = format!("Bearer {}", cluster.admin_token().secret());
        let headers = [(reqwest::header::AUTHORIZATION, token.parse().unwrap())].into_iter().collect();
        let http = crate::http::builder().timeout(Duration::from_secs(1)).default_headers(headers).build().unwrap();
        let (rng, clocks) = (SmallRng::seed_from_u64(seed), ClockSkewInjector::new(cluster));
        Nemesis {
            rng,
            http,
            clocks,
            round: FAULTS_PER_ROUND.into_iter().filter(|fault| fault.is_supported()).collect(),
            pending_faults: Vec::new(),
            fault_counts: BTreeMap::new(),
        }
    }

    /// Replaces the faults in each round.
    #[must_use]
    pub fn with_faults(self, round: &[NemesisFault]) -> Nemesis {
        Nemesis { round: round.to_vec(), ..self }
    }

    /// Sleeps for a short random interval.
    pub async fn wait_between_faults(&mut self) {
        self.sleep(20..300).await;
    }

    /// Injects the next fault and then heals it.
    pub async fn inject_next_fault(&mut self, cluster: &mut TestCluster) {
        if self.pending_faults.is_empty() {
            self.pending_faults.extend(&self.round);
            self.pending_faults.shuffle(&mut self.rng);
        }
        let fault = self.pending_faults.pop().unwrap();
        *self.fault_counts.entry(fault).or_default() += 1;
        let victim = self.choose_victim(cluster).await;
        let mut others: Vec<u16> = cluster.running().into_iter().filter(|node| *node != victim).collect();
        others.shuffle(&mut self.rng);
        match fault {
            NemesisFault::Kill => self.kill(cluster, &[victim]).await,
            NemesisFault::KillTwo => self.kill(cluster, &[victim, others[0]]).await,
            NemesisFault::Pause => {
                cluster.signal(victim, Signal::STOP);
                self.sleep(50..700).await;
                cluster.signal(victim, Signal::CONT);
            }
            NemesisFault::Fail => {
                let duration = self.random_duration(50..700);
                let command = json!(SimulateFailureRequest { duration_ms: duration.as_millis() as u64 });
                post(&self.http, cluster.url(victim) + route::FAIL, &command).await;
                tokio::time::sleep(duration).await;
            }
            NemesisFault::CutOneWay => self.cut_one_way(cluster, victim, &others, 100..900).await,
            NemesisFault::CutOneWayLong => self.cut_one_way(cluster, victim, &others, 2_000..4_000).await,
            NemesisFault::Partition => {
                let minority_size = others.len() / 2;
                let minority: Vec<u16> =
                    std::iter::once(victim).chain(others[..minority_size - 1].iter().copied()).collect();
                let majority = &others[minority_size - 1..];
                let cut = |peer| NetworkLinkFault { cut_in: true, cut_out: true, ..NetworkLinkFault::none(peer) };
                let faults = minority.iter().map(|node| (*node, link_faults(majority, cut))).collect();
                self.apply_link_faults(cluster, faults, 100..900).await;
            }
            NemesisFault::Delay => {
                let delay_ms = self.rng.random_range(20..=100);
                let delayed = |peer| NetworkLinkFault { delay_ms, ..NetworkLinkFault::none(peer) };
                let nodes = cluster.running();
                let peers = |node| nodes.iter().copied().filter(|peer| *peer != node).collect::<Vec<_>>();
                let faults = nodes.iter().map(|node| (*node, link_faults(&peers(*node), delayed))).collect();
                self.apply_link_faults(cluster, faults, 1_000..3_000).await;
            }
            NemesisFault::DropLargePackets => {
                packet_loss::set_drop_large(cluster, victim, true);
                self.sleep(1_000..4_000).await;
                packet_loss::set_drop_large(cluster, victim, false);
            }
            NemesisFault::SlowDisks => {
                let nodes = if self.rng.random_bool(0.5) { cluster.running() } else { vec![victim] };
                for node in &nodes {
                    set_sync_delay(cluster, *node, self.random_duration(300..1_000));
                }
                self.sleep(1_500..3_500).await;
                nodes.iter().for_each(|node| set_sync_delay(cluster, *node, Duration::ZERO));
            }
            NemesisFault::ClockSkew => {
                let is_ahead = self.rng.random_bool(0.5);
                let skew_range = if is_ahead { SKEW_AHEAD_SECS } else { SKEW_BEHIND_SECS };
                let skew_secs = self.rng.random_range(skew_range);
                self.clocks.set_offset(victim, if is_ahead { skew_secs } else { -skew_secs });
                self.sleep(500..2_000).await;
                self.clocks.set_offset(victim, 0);
            }
            NemesisFault::RestoreStaleData => self.restore_stale_data(cluster, victim).await,
            NemesisFault::LoseBlobDisk => {
                wait_until_ready(cluster).await;
                if self.rng.random_bool(0.5) {
                    cluster.replace_blob_disk(victim);
                } else {
                    cluster.kill(victim);
                    cluster.replace_blob_disk(victim);
                    self.clocks.spawn(cluster, victim);
                }
            }
        }
    }

    /// Kills these nodes with SIGKILL and restarts them after a random delay.
    pub async fn kill(&mut self, cluster: &mut TestCluster, victims: &[u16]) {
        victims.iter().for_each(|node| cluster.kill(*node));
        self.sleep(1..400).await;
        victims.iter().for_each(|node| self.clocks.spawn(cluster, *node));
    }

    /// Drops either the victim's inbound or its outbound messages.
    async fn cut_one_way(&mut self, cluster: &TestCluster, victim: u16, others: &[u16], millis: Range<u64>) {
        let is_inbound = self.rng.random_bool(0.5);
        let cut = |peer| NetworkLinkFault { cut_in: is_inbound, cut_out: !is_inbound, ..NetworkLinkFault::none(peer) };
        self.apply_link_faults(cluster, BTreeMap::from([(victim, link_faults(others, cut))]), millis).await;
    }

    /// Applies the link faults for a random duration, then clears them.
    async fn apply_link_faults(
        &mut self,
        cluster: &TestCluster,
        faults: BTreeMap<u16, Vec<NetworkLinkFault>>,
        millis: Range<u64>,
    ) {
        for (node, links) in &faults {
            post(&self.http, cluster.url(*node) + route::FAULTS, &json!(links)).await;
        }
        self.sleep(millis).await;
        for node in faults.keys() {
            wait_for(&format!("node {node} clears its link faults"), async || {
                post(&self.http, cluster.url(*node) + route::FAULTS, &json!([])).await.filter(|status| *status == 200)
            })
            .await;
        }
    }

    /// Replaces a node's data with an older backup. `client status` must report the stale data, and the commands that
    /// it suggests must repair the node.
    async fn restore_stale_data(&mut self, cluster: &mut TestCluster, victim: u16) {
        let data = cluster.directory().join(format!("data/node-{victim}"));
        let backup = cluster.directory().join("copy");
        cluster.kill(victim);
        copy_dir(&data, &backup);
        // The backup may contain every entry that the other nodes currently have.
        let statuses = join_all(cluster.running().into_iter().map(|node| cluster.status(node))).await;
        let backup_entries = statuses.into_iter().flatten().map(|status| status.last_log.length).max();
        self.clocks.spawn(cluster, victim);
        let leader = cluster.wait_until_stable().await;

        // Wait until the node has acknowledged entries beyond the backup. Without client traffic, that never happens.
        let deadline = now() + Duration::from_secs(2);
        let is_ahead_of_backup = wait_for("the leader knows that the node is ahead of its backup", async || {
            let is_ahead_of_backup = self.acknowledged_entries(cluster, leader.node, victim).await > backup_entries;
            (is_ahead_of_backup || now() > deadline).then_some(is_ahead_of_backup)
        })
        .await;
        if !is_ahead_of_backup {
            // The backup may or may not be stale, so neither outcome could be checked.
            return fs::remove_dir_all(&backup).unwrap();
        }
        cluster.kill(victim);
        fs::remove_dir_all(&data).unwrap();
        fs::rename(&backup, &data).unwrap();
        self.clocks.spawn(cluster, victim);
        let is_detected = wait_for(&format!("the stale data on node {victim} is detected"), async || {
            let (_, stdout, stderr) = cluster.run_client("status").await;
            let is_reported = (stdout + &stderr).contains(&format!("members replace {victim}"));
            // Only a leader that saw the node's earlier log position can detect the stale data.
            let current_leader = cluster.status(leader.node.0).await?.coordinator;
            let has_leader_changed = current_leader.is_some_and(|current_leader| current_leader != leader);
            (is_reported || has_leader_changed).then_some(is_reported)
        })
        .await;
        if !is_detected {
            println!("stale data on node {victim} was not detected: {leader:?} ended first");
        }

        cluster.stop(victim).await;
        cluster.command(&format!("cloud-node reset {victim} --yes")).run().expect_success();
        self.clocks.spawn(cluster, victim);
        wait_for(&format!("node {victim} is readmitted"), async || {
            let (code, ..) = cluster.run_client(&cluster.membership_command("replace", victim)).await;
            (code == 0).then_some(())
        })
        .await;
    }

    /// Returns how many log entries `node` has acknowledged to `leader`. The node's own log may be further ahead.
    async fn acknowledged_entries(&self, cluster: &TestCluster, leader: NodeId, node: u16) -> Option<u64> {
        let response = self.http.get(cluster.url(leader.0) + membership::route::MEMBERS).send().await.ok()?;
        let list: MemberList = response.json().await.ok()?;
        list.members.iter().find(|member| member.node == NodeId(node))?.entries
    }

    /// Chooses a node to target, usually the leader if one is known.
    pub async fn choose_victim(&mut self, cluster: &TestCluster) -> u16 {
        let running = cluster.running();
        let random_node = running[self.rng.random_range(0..running.len())];
        if self.rng.random_bool(0.35) {
            return random_node;
        }
        let mut leader = None;
        for node in &running {
            let coordinator = cluster.status(*node).await.and_then(|status| status.coordinator);
            leader = leader.max(coordinator.map(|coordinator| (coordinator.term, coordinator.node.0)));
        }
        leader.map(|(_, node)| node).filter(|node| running.contains(node)).unwrap_or(random_node)
    }

    async fn sleep(&mut self, millis: Range<u64>) {
        tokio::time::sleep(self.random_duration(millis)).await;
    }

    fn random_duration(&mut self, millis: Range<u64>) -> Duration {
        Duration::from_millis(self.rng.random_range(millis))
    }
}

/// Builds a link fault for each peer.
fn link_faults(peers: &[u16], fault: impl Fn(NodeId) -> NetworkLinkFault) -> Vec<NetworkLinkFault> {
    peers.iter().map(|peer| fault(NodeId(*peer))).collect()
}

async fn post(http: &reqwest::Client, url: String, body: &serde_json::Value) -> Option<u16> {
    let request = http.post(url).header("content-type", "application/json").body(body.to_string());
    Some(request.send().await.ok()?.status().as_u16())
}
