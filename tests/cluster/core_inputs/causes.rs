//! Faults whose recorded cause shows which input has arrived.

use std::time::Duration;

use image_cloud_base::time::now;
use image_cloud_protocol::election::ElectionCause;
use image_cloud_protocol::event::NodeEventKind;
use image_cloud_protocol::status::ElectedCoordinator;
use testkit::nemesis::{set_drop_large, set_sync_delay};
use testkit::{TestCluster, wait_for};

use super::{NODES, field_values, followers, has_line, repeat_until, spawn, start_write};

/// A transfer takes at least four messages between processes, at 50 µs each.
const MIN_TRANSFER_TIME: Duration = Duration::from_micros(200);

/// Elections probe only the coordinator, so nothing but a closed connection leads to the probe of a follower.
pub async fn killed_follower(cluster: &mut TestCluster) {
    repeat_until("the probe of a killed follower is refused", async || {
        let coordinator = cluster.wait_until_stable().await;
        let [killed, observer] = followers(coordinator);
        let log_start = cluster.log(observer).len();
        cluster.kill(killed);
        wait_for("the status explains why the follower is unreachable", async || {
            let peers = cluster.status(observer).await?.peers;
            peers.into_iter().find(|peer| peer.node.0 == killed)?.problem
        })
        .await;
        // A restarted node would accept the probe.
        let suspicion = format!("node {killed} is suspected to have failed");
        wait_for(&suspicion, async || cluster.log(observer)[log_start..].contains(&suspicion).then_some(())).await;
        spawn(cluster, killed);
        cluster.wait_until_stable().await;
        has_line(&cluster.log(observer)[log_start..], &[&suspicion, &ElectionCause::ConnectionRefused.to_string()])
    })
    .await;
}

pub async fn stopped_coordinator(cluster: &mut TestCluster) {
    repeat_until("a stopping coordinator transfers leadership", async || {
        let coordinator = cluster.wait_until_stable().await;
        let id = coordinator.node.0;
        cluster.stop(id).await;
        assert!(cluster.log(id).contains("Active → Stopping: termination requested"));
        let cause = cause_of_replacement(cluster, coordinator).await;
        spawn(cluster, id);
        cause == ElectionCause::PlannedStop
    })
    .await;
}

pub async fn stalled_disk(cluster: &TestCluster) {
    repeat_until("a stalled disk is reported and moves the leadership", async || {
        let coordinator = cluster.wait_until_stable().await;
        let [follower, _] = followers(coordinator);
        let log_start = cluster.log(follower).len();
        // This is three times the default of `disk_stall_ms`.
        set_sync_delay(cluster, coordinator.node.0, Duration::from_millis(1500));
        write_until_replaced(cluster, coordinator).await;
        set_sync_delay(cluster, coordinator.node.0, Duration::ZERO);
        let cause = cause_of_replacement(cluster, coordinator).await;

        let log = cluster.log(follower);
        let mut waits = field_values(&log[log_start..], "disk_waits_ms").into_iter().flat_map(str::parse::<u32>);
        // Ordinary fsyncs also appear in heartbeats, but are shorter.
        let is_in_heartbeat = waits.any(|wait_ms| (250..=1500).contains(&wait_ms));
        cause == ElectionCause::DiskStall && is_in_heartbeat
    })
    .await;
}

/// Heartbeats pass and all disks are fast, so only the entry's wait for a quorum reveals the fault.
pub async fn stalled_replication(cluster: &TestCluster) {
    repeat_until("a lost entry moves the leadership and is overwritten", async || {
        let started_at = now();
        let first = cluster.wait_until_stable().await;
        let id = first.node.0;
        set_drop_large(cluster, id, true);
        write_until_replaced(cluster, first).await;
        let second = cluster.wait_until_stable_after(first.term.0).await;
        set_drop_large(cluster, id, false);
        cluster.assert_replicas_converge(&NODES).await;

        let is_recorded = cluster.events(id).await.iter().any(|event| {
            let NodeEventKind::Transferred { coordinator, to, cause, took_micros } = event.what else { return false };
            let possible_durations = MIN_TRANSFER_TIME..now().since(started_at);
            let has_right_unit = possible_durations.contains(&Duration::from_micros(took_micros));
            coordinator == first && to == second.node && cause == ElectionCause::Transfer && has_right_unit
        });
        let peers = cluster.wait_for_status(id).await.peers;
        let is_explained = peers.into_iter().filter_map(|peer| peer.problem).any(|problem| problem.contains("MTU"));
        let is_overwritten = field_values(&cluster.log(id), "overwritten").iter().any(|count| *count != "0");
        eprintln!("recorded: {is_recorded}, explained: {is_explained}, overwritten: {is_overwritten}");
        is_recorded && is_explained && is_overwritten
    })
    .await;
}

/// Leaves the cluster with fewer members.
pub async fn removed_coordinator(cluster: &TestCluster) {
    let cause = ElectionCause::MembershipChange.to_string();
    wait_for("the coordinator transfers leadership before its removal", async || {
        for id in NODES {
            let coordinator = cluster.status(id).await.and_then(|status| status.coordinator);
            if coordinator.is_some_and(|coordinator| coordinator.node.0 == id) {
                cluster.run_client(&format!("members remove {id}")).await;
            }
            if has_line(&cluster.log(id), &["transferring leadership", &cause]) {
                return Some(());
            }
        }
        None
    })
    .await;
}

async fn write_until_replaced(cluster: &TestCluster, coordinator: ElectedCoordinator) {
    let [follower, _] = followers(coordinator);
    wait_for("the coordinator is replaced", async || {
        start_write(cluster, coordinator.node.0).await;
        cluster.status(follower).await?.coordinator.filter(|successor| successor.term > coordinator.term)
    })
    .await;
}

async fn cause_of_replacement(cluster: &TestCluster, coordinator: ElectedCoordinator) -> ElectionCause {
    let successor = cluster.wait_until_stable_after(coordinator.term.0).await;
    wait_for("the election is recorded", async || cluster.status(successor.node.0).await?.cause).await
}
