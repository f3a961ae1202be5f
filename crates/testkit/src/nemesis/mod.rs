//! Seeded random fault injection for a cluster of processes. Each fault is healed before the next one, so all nodes are
//! running in between.

mod clocks;
mod packets;

use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::process::Command;
use std::time::Duration;

use futures::future::join_all;
use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::job::route;
use image_cloud_base::protocol::network_faults::LinkFault;
use image_cloud_base::protocol::state_sync::FailCommand;
use image_cloud_base::time::now;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use rustix::process::Signal;
use serde_json::json;

use crate::{TestCluster, wait_for};
use clocks::Clocks;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Strike {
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
    Part,
    /// Delays all node-to-node messages.
    Slow,
    /// Drops one node's large packets, so its heartbeats arrive but its log entries do not.
    LoseLarge,
    /// Skews one node's wall clock.
    Clock,
    /// Restarts a node with stale data, as if restored from a backup. The node must stay out of the cluster until it is
    /// reset and readmitted.
    OldCopy,
}

/// The faults in one round, shuffled each time.
const ROUND: [Strike; 15] = [
    Strike::Kill,
    Strike::Kill,
    Strike::KillTwo,
    Strike::Pause,
    Strike::Pause,
    Strike::Fail,
    Strike::CutOneWay,
    Strike::CutOneWay,
    Strike::CutOneWayLong,
    Strike::Part,
    Strike::Slow,
    Strike::LoseLarge,
    Strike::Clock,
    Strike::Clock,
    Strike::OldCopy,
];

const HOUR_S: i64 = 3600;

/// Clock skew ranges, in seconds. A clock that is a day behind would see the node certificates as not yet valid.
const AHEAD_S: Range<i64> = 60..30 * 24 * HOUR_S;
const BEHIND_S: Range<i64> = 60..20 * HOUR_S;

pub struct Nemesis {
    rng: SmallRng,
    http: reqwest::Client,
    clocks: Clocks,
    /// Faults remaining in the current round.
    round: Vec<Strike>,
    /// Number of times each fault was injected.
    pub done: BTreeMap<Strike, usize>,
}

/// Starts a cluster whose clocks the nemesis can control.
pub fn start(nodes: u16) -> TestCluster {
    let mut cluster = TestCluster::configure(nodes, "");
    let clocks = Clocks::of(&cluster);
    (1..=nodes).for_each(|node| clocks.spawn(&mut cluster, node));
    cluster
}

impl Nemesis {
    /// Creates a nemesis once the cluster is stable.
    pub async fn new(seed: u64, cluster: &TestCluster) -> Nemesis {
        cluster.settled().await;
        let token = format!("Bearer {}", cluster.admin_token().secret());
        let headers = [(reqwest::header::AUTHORIZATION, token.parse().unwrap())].into_iter().collect();
        let http = reqwest::Client::builder().timeout(Duration::from_secs(1)).default_headers(headers).build().unwrap();
        let (rng, clocks) = (SmallRng::seed_from_u64(seed), Clocks::of(cluster));
        Nemesis { rng, http, clocks, round: Vec::new(), done: BTreeMap::new() }
    }

    /// Sleeps for a short random interval.
    pub async fn rest(&mut self) {
        self.sleep(20..300).await;
    }

    /// Injects the next fault and then heals it.
    pub async fn strike(&mut self, cluster: &mut TestCluster) {
        if self.round.is_empty() {
            self.round.extend(ROUND);
            self.round.shuffle(&mut self.rng);
        }
        let strike = self.round.pop().unwrap();
        *self.done.entry(strike).or_default() += 1;
        let victim = self.victim(cluster).await;
        let mut others: Vec<u16> = cluster.running().into_iter().filter(|node| *node != victim).collect();
        others.shuffle(&mut self.rng);
        match strike {
            Strike::Kill => self.kill(cluster, &[victim]).await,
            Strike::KillTwo => self.kill(cluster, &[victim, others[0]]).await,
            Strike::Pause => {
                cluster.signal(victim, Signal::STOP);
                self.sleep(50..700).await;
                cluster.signal(victim, Signal::CONT);
            }
            Strike::Fail => {
                let duration = self.duration(50..700);
                let command = json!(FailCommand { duration_ms: duration.as_millis() as u64 });
                post(&self.http, cluster.url(victim) + route::FAIL, &command).await;
                tokio::time::sleep(duration).await;
            }
            Strike::CutOneWay => self.cut_one_way(cluster, victim, &others, 100..900).await,
            Strike::CutOneWayLong => self.cut_one_way(cluster, victim, &others, 2_000..4_000).await,
            Strike::Part => {
                let few = others.len() / 2;
                let minority: Vec<u16> = std::iter::once(victim).chain(others[..few - 1].iter().copied()).collect();
                let majority = &others[few - 1..];
                let cut = |peer| LinkFault { cut_in: true, cut_out: true, ..LinkFault::none(peer) };
                let faults = minority.iter().map(|node| (*node, links(majority, cut))).collect();
                self.fault(cluster, faults, 100..900).await;
            }
            Strike::Slow => {
                let delay_ms = self.rng.random_range(20..=100);
                let slow = |peer| LinkFault { delay_ms, ..LinkFault::none(peer) };
                let nodes = cluster.running();
                let peers = |node| nodes.iter().copied().filter(|peer| *peer != node).collect::<Vec<_>>();
                let faults = nodes.iter().map(|node| (*node, links(&peers(*node), slow))).collect();
                self.fault(cluster, faults, 1_000..3_000).await;
            }
            Strike::LoseLarge => {
                packets::lose_large(cluster, victim, true);
                self.sleep(1_000..4_000).await;
                packets::lose_large(cluster, victim, false);
            }
            Strike::Clock => {
                let is_ahead = self.rng.random_bool(0.5);
                let wrong = if is_ahead { AHEAD_S } else { BEHIND_S };
                let by = self.rng.random_range(wrong);
                self.clocks.set(victim, if is_ahead { by } else { -by });
                self.sleep(500..2_000).await;
                self.clocks.set(victim, 0);
            }
            Strike::OldCopy => self.restore_old_copy(cluster, victim).await,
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
        let inwards = self.rng.random_bool(0.5);
        let cut = |peer| LinkFault { cut_in: inwards, cut_out: !inwards, ..LinkFault::none(peer) };
        self.fault(cluster, BTreeMap::from([(victim, links(others, cut))]), millis).await;
    }

    /// Applies the link faults for a random duration, then clears them.
    async fn fault(&mut self, cluster: &TestCluster, faults: BTreeMap<u16, Vec<LinkFault>>, millis: Range<u64>) {
        for (node, links) in &faults {
            post(&self.http, cluster.url(*node) + route::FAULTS, &json!(links)).await;
        }
        self.sleep(millis).await;
        for node in faults.keys() {
            wait_for(&format!("node {node} mends its links"), async || {
                post(&self.http, cluster.url(*node) + route::FAULTS, &json!([])).await.filter(|status| *status == 200)
            })
            .await;
        }
    }

    /// Replaces a node's data with an older backup. `client status` must report the stale data, and the commands that
    /// it suggests must repair the node.
    async fn restore_old_copy(&mut self, cluster: &mut TestCluster, victim: u16) {
        let data = cluster.directory().join(format!("data/node-{victim}"));
        let copy = cluster.directory().join("copy");
        cluster.kill(victim);
        let copying = Command::new("cp").arg("-a").args([&data, &copy]).status().unwrap();
        assert!(copying.success());
        // The backup may contain every entry that the other nodes currently have.
        let others = join_all(cluster.running().into_iter().map(|node| cluster.status(node))).await;
        let copied = others.into_iter().flatten().map(|status| status.last_log).max();
        self.clocks.spawn(cluster, victim);
        cluster.settled().await;

        // Wait until the node has acknowledged entries beyond the backup. Without client traffic, that never happens.
        let patience = now() + Duration::from_secs(2);
        let has_more = wait_for("the node has more than its copy", async || {
            let has_more = Some(cluster.status(victim).await?.last_log) > copied;
            (has_more || now() > patience).then_some(has_more)
        })
        .await;
        self.sleep(200..600).await;
        let leader = cluster.settled().await;
        cluster.kill(victim);
        fs::remove_dir_all(&data).unwrap();
        fs::rename(&copy, &data).unwrap();
        self.clocks.spawn(cluster, victim);
        if !has_more {
            return;
        }
        let is_recognised = wait_for(&format!("the old copy of node {victim} is recognised"), async || {
            let (_, table, said) = cluster.client("status").await;
            let is_told = (table + &said).contains(&format!("members replace {victim}"));
            // Only a leader that saw the node's earlier log position can detect the stale data.
            let follows = cluster.status(leader.node.0).await?.coordinator;
            let is_led_by_another = follows.is_some_and(|follows| follows != leader);
            (is_told || is_led_by_another).then_some(is_told)
        })
        .await;
        if !is_recognised {
            println!("the old copy of node {victim} was not recognised: {leader:?} was over before");
        }

        cluster.stop(victim).await;
        let mut reset = Command::new(&cluster.program);
        reset.args(["reset", &victim.to_string(), "--yes", "--config"]).arg(cluster.directory().join("cluster.toml"));
        let reset = reset.output().unwrap();
        assert!(reset.status.success(), "{}", String::from_utf8_lossy(&reset.stderr));
        self.clocks.spawn(cluster, victim);
        wait_for(&format!("node {victim} is taken in anew"), async || {
            let (code, ..) = cluster.client(&cluster.change("replace", victim)).await;
            (code == 0).then_some(())
        })
        .await;
    }

    /// Chooses a node to target, usually the leader if one is known.
    pub async fn victim(&mut self, cluster: &TestCluster) -> u16 {
        let running = cluster.running();
        let any = running[self.rng.random_range(0..running.len())];
        if self.rng.random_bool(0.35) {
            return any;
        }
        let mut leader = None;
        for node in &running {
            let told = cluster.status(*node).await.and_then(|status| status.coordinator);
            leader = leader.max(told.map(|told| (told.term, told.node.0)));
        }
        leader.map(|(_, node)| node).filter(|node| running.contains(node)).unwrap_or(any)
    }

    async fn sleep(&mut self, millis: Range<u64>) {
        tokio::time::sleep(self.duration(millis)).await;
    }

    fn duration(&mut self, millis: Range<u64>) -> Duration {
        Duration::from_millis(self.rng.random_range(millis))
    }
}

/// Builds a link fault for each peer.
fn links(peers: &[u16], fault: impl Fn(NodeId) -> LinkFault) -> Vec<LinkFault> {
    peers.iter().map(|peer| fault(NodeId(*peer))).collect()
}

async fn post(http: &reqwest::Client, url: String, body: &serde_json::Value) -> Option<u16> {
    let request = http.post(url).header("content-type", "application/json").body(body.to_string());
    Some(request.send().await.ok()?.status().as_u16())
}
