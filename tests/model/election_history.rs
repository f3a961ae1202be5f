//! Rule E7 in the simulator: the log records an election even if its winner does not stay leader.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use image_cloud_node::raft::RaftCommand;
use image_cloud_protocol::election::{ElectionMessage, ElectionResult};
use image_cloud_protocol::id::NodeId;
use openraft::AsyncRuntime;
use sim::disk::FsyncMode;
use sim::node_cluster::SimCluster;
use sim::raft_cluster::{NetworkModel, SimMessage, SimMessageBody, SimWorld};
use sim::runtime::SimRuntime;
use testkit::env_or;

use crate::election_simulation::{known_coordinator, run_for, wait_for_coordinator};

const FIRST: usize = 0;
const WINNER: usize = 1;
const LAGGING: usize = 2;

/// What goes wrong after the winner is elected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    None,
    AnnouncementsAreLate,
    FirstAnnouncementIsLost,
    /// The lagging node receives no entries, so the winner gives up on the transfer.
    TargetStaysBehind,
    /// The winner is killed while it waits for the lagging node.
    WinnerIsKilled,
    /// The winner is killed before it replicates an entry, and then the first coordinator restarts.
    WinnerIsKilledUnseen,
}

struct Network {
    fault: Fault,
    /// Whether Raft requests to the lagging node are delivered late.
    is_lagging: AtomicBool,
    /// The winner's first announcement to the lagging node.
    announced: Mutex<Option<ElectionResult>>,
}

impl NetworkModel for Network {
    fn on_send(&self, message: &SimMessage) -> Option<Duration> {
        let latency = Duration::from_micros(200 + message.number * 7_919 % 1_500);
        match (&message.body, message.from, message.to) {
            (SimMessageBody::Request(_), FIRST, LAGGING) if self.is_lagging.load(Ordering::Relaxed) => None,
            (SimMessageBody::Request(_), WINNER, LAGGING)
                if matches!(
                    self.fault,
                    Fault::TargetStaysBehind | Fault::WinnerIsKilled | Fault::WinnerIsKilledUnseen
                ) && self.is_lagging.load(Ordering::Relaxed)
                    && self.announced.lock().unwrap().is_some() =>
            {
                None
            }
            (SimMessageBody::Election(message), WINNER, LAGGING) => {
                let ElectionMessage::Coordinator { result, .. } = &**message else { return Some(latency) };
                let mut announced = self.announced.lock().unwrap();
                let is_first = announced.is_none();
                announced.get_or_insert_with(|| result.clone());
                match self.fault {
                    Fault::AnnouncementsAreLate => Some(Duration::from_millis(200)),
                    Fault::FirstAnnouncementIsLost if is_first => None,
                    _ => Some(latency),
                }
            }
            _ => Some(latency),
        }
    }

    fn on_arrival(&self, _: &SimMessage, _: bool) {}
}

/// Kills the coordinator while the least-loaded node's log lags. Returns the winner's announcement and the history.
async fn elect_with_lagging_node(seed: u64, fault: Fault) -> Result<(ElectionResult, Vec<ElectionResult>), String> {
    let network = Arc::new(Network { fault, is_lagging: AtomicBool::default(), announced: Mutex::default() });
    let world = SimWorld::new(seed, FsyncMode::Durable).with_network(network.clone());
    let cluster = SimCluster::new(world, Vec::new(), None);
    for (index, load) in [(FIRST, 0.0), (WINNER, 0.9), (LAGGING, 0.1)] {
        cluster.set_load(index, load, 0.0);
        cluster.start(index).await;
    }
    let first = wait_for_coordinator(&cluster, None, Duration::from_secs(5)).await?;
    run_for(&cluster, Duration::from_millis(300)).await?;
    network.is_lagging.store(true, Ordering::Relaxed);
    let (group, _) = cluster.world.running_group(FIRST).unwrap();
    group.propose(RaftCommand::ProveLeadership).await.unwrap();
    run_for(&cluster, Duration::from_millis(25)).await?;
    cluster.kill(FIRST);
    wait_for_coordinator(&cluster, Some(first), Duration::from_secs(1)).await?;
    match fault {
        Fault::WinnerIsKilled => {
            cluster.start(FIRST).await;
            // This node was down during the announcement, so it could not record that election if it stayed leader.
            cluster.set_load(FIRST, 0.5, 0.0);
            run_for(&cluster, Duration::from_millis(400)).await?;
            cluster.kill(WINNER);
            network.is_lagging.store(false, Ordering::Relaxed);
            run_for(&cluster, Duration::from_secs(3)).await?;
        }
        Fault::WinnerIsKilledUnseen => {
            let winner = known_coordinator(&cluster, WINNER);
            cluster.kill(WINNER);
            network.is_lagging.store(false, Ordering::Relaxed);
            cluster.start(FIRST).await;
            wait_for_coordinator(&cluster, winner, Duration::from_secs(10)).await?;
            return Ok((network.announced.lock().unwrap().clone().ok_or("the winner announced nothing")?, Vec::new()));
        }
        Fault::TargetStaysBehind => {
            cluster.start(FIRST).await;
            run_for(&cluster, Duration::from_millis(2_200)).await?;
        }
        _ => {}
    }
    run_for(&cluster, Duration::from_millis(400)).await?;
    let announced = network.announced.lock().unwrap().clone().ok_or("the winner announced nothing")?;
    Ok((announced, cluster.check_election_history()?))
}

fn assert_election_is_recorded(fault: Fault, successor: Option<NodeId>) {
    for seed in 0..env_or("SEEDS", 1) {
        let outcome = SimRuntime::with_seed(seed).block_on(elect_with_lagging_node(seed, fault));
        let (announced, history) = outcome.unwrap_or_else(|error| panic!("seed {seed}, {fault:?}: {error}"));
        assert_eq!(announced.vacancy, Some(history[0].coordinator));
        assert_eq!((announced.votes.len(), announced.standings.len()), (2, 2));
        assert_eq!(history[1], ElectionResult { transferred_to: successor, ..announced }, "seed {seed}, {fault:?}");
    }
}

#[test]
fn election_that_ends_in_a_transfer_is_recorded() {
    for fault in [Fault::None, Fault::AnnouncementsAreLate, Fault::FirstAnnouncementIsLost] {
        assert_election_is_recorded(fault, Some(NodeId(3)));
    }
}

#[test]
fn election_whose_transfer_is_abandoned_is_recorded() {
    assert_election_is_recorded(Fault::TargetStaysBehind, None);
}

#[test]
fn election_whose_winner_is_killed_is_recorded() {
    assert_election_is_recorded(Fault::WinnerIsKilled, None);
}

/// The restarted node has the longest log, and learns of the dead winner only from the third node.
#[test]
fn coordinator_that_never_sent_a_heartbeat_is_replaced() {
    for seed in 0..env_or("SEEDS", 2) {
        let outcome = SimRuntime::with_seed(seed).block_on(elect_with_lagging_node(seed, Fault::WinnerIsKilledUnseen));
        assert_eq!(outcome.err(), None, "seed {seed}");
    }
}
