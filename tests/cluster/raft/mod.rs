//! Raft tests over real TCP and disk. Three nodes run in-process, each on its own runtime so that it can be killed.
#![expect(clippy::disallowed_methods, reason = "test deadlines use real time")]

mod harness;

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures::future::join_all;
use futures::{FutureExt, poll};
use image_cloud_core::failure_detector::PortProbeOutcome;
use image_cloud_node::raft::{ElectionCampaignError, LeadershipTransferError, ProposeError, RaftNode};
use image_cloud_node::transport::{RpcError, probe};
use image_cloud_protocol::election::{CampaignKind, ElectionMessage, ElectionRoundId};
use image_cloud_protocol::id::{NodeId, RequestId, Term};
use image_cloud_protocol::ledger::{KvOperation, KvOperationResult, LedgerWriteCommand as LedgerWrite};
use image_cloud_protocol::state_sync::StateSync;
use image_cloud_protocol::status::ElectedCoordinator;

use self::harness::{LEADER_LEASE, MAX_PENDING_WRITES, RaftTestCluster, WAIT_TIMEOUT, eventually, wait_for};

/// Campaigns like the election core, retrying after each rejection until the node is leader. Once the term has
/// advanced, the election is given time to finish, because a retry would cost another term.
fn campaign_until_elected(
    cluster: &RaftTestCluster,
    node: u16,
    campaign: CampaignKind,
    vacancy: Option<ElectedCoordinator>,
) -> Term {
    let candidate = cluster.node(node);
    let initial_term = candidate.view().term;
    eventually("the campaign is won", || {
        // Ignore the result: success shows up in the view, and a rejected campaign is retried.
        let _ = candidate.block_on(candidate.raft.group().campaign(campaign, vacancy));
        let start = Instant::now();
        loop {
            let view = candidate.view();
            if view.leader == Some(NodeId(node)) {
                return Some(view.term);
            }
            let timeout = if view.term > initial_term { LEADER_LEASE } else { Duration::from_millis(200) };
            if start.elapsed() > timeout {
                return None;
            }
            std::thread::sleep(Duration::from_millis(1));
        }
    })
}

/// Starts three nodes and waits until all have applied marker 1. Also returns the term in which node 1 leads.
fn cluster_with_first_marker() -> (RaftTestCluster, Term) {
    let cluster = RaftTestCluster::bootstrapped(3);
    let term = cluster.wait_for_leader(1);
    cluster.commit(1, 1);
    cluster.wait_for_applied(&[1]);
    (cluster, term)
}

fn leadership(term: Term, node: u16) -> Option<ElectedCoordinator> {
    Some(ElectedCoordinator { term, node: NodeId(node) })
}

#[test]
fn bootstrap_elects_leader_and_assigns_cluster_id() {
    let cluster = RaftTestCluster::bootstrapped(3);
    cluster.commit(1, 7);
    cluster.wait_for_applied(&[7]);

    let id = cluster.node(1).raft.cluster_id().expect("the initial membership should be applied");
    assert!(cluster.nodes.values().all(|node| node.raft.cluster_id() == Some(id)));
    let view = eventually("all match indexes have reached the end of the log", || {
        let view = cluster.node(1).view();
        (view.matched.values().filter(|position| **position == view.last_log).count() == 3).then_some(view)
    });
    assert_eq!(view.voters.len(), 3);
    assert_eq!(view.commit, view.last_log.length);
    assert!(cluster.node(2).raft.group().last_append().is_some());

    eventually("a second bootstrap is rejected as already initialized", || {
        let result = cluster.node(2).block_on(cluster.node(2).raft.group().initialize(cluster.initial_members()));
        matches!(result, Err(ElectionCampaignError::AlreadyInitialised { .. })).then_some(())
    });
}

#[test]
fn abandoned_joint_configuration_is_completed_with_the_new_voters() {
    let (cluster, _) = cluster_with_first_marker();
    let leader = cluster.node(1);
    let group = leader.raft.group();
    let before = group.membership();
    let removed = BTreeSet::from([cluster.node(3).member]);
    eventually("the change has begun", || {
        // A call that is dropped after one poll proposes only the first of its two entries.
        let _ = leader.block_on(async { group.change_voters(&before, None, &removed).now_or_never() });
        (group.membership().log_length > before.log_length).then_some(())
    });
    let voters = eventually("the change is complete", || {
        // Raft rejects this until the first entry is committed.
        let _ = leader.block_on(group.finish_change(&group.membership()));
        let membership = group.membership();
        (!membership.is_changing()).then_some(membership.voters)
    });
    assert_eq!(voters, BTreeSet::from([leader.member, cluster.node(2).member]));
}

#[test]
fn concurrent_bootstrap_elects_one_leader() {
    let mut cluster = RaftTestCluster::new(3);
    cluster.start_all();
    let members = cluster.initial_members();
    for node in [1, 2] {
        // The second node may find that the cluster is already initialized.
        let _ = cluster.node(node).block_on(cluster.node(node).raft.group().initialize(members.clone()));
    }
    let leader = eventually("all nodes agree on one leader", || {
        let leader = cluster.node(3).view().leader?;
        cluster.nodes.values().all(|node| node.view().leader == Some(leader)).then_some(leader)
    });
    cluster.commit(leader.0, 1);
    cluster.wait_for_applied(&[1]);
}

#[test]
fn confirmed_failure_elects_immediately_without_data_loss() {
    let (mut cluster, term) = cluster_with_first_marker();
    cluster.kill(1);

    let killed_at = Instant::now();
    cluster.node(2).campaign(CampaignKind::AgreedDeath, leadership(term, 1)).unwrap();
    let new_term = cluster.wait_for_leader(2);
    println!("confirmed after {:?}", killed_at.elapsed());
    assert_eq!(new_term, Term(term.0 + 1), "the campaign should use exactly one term");
    let votes = cluster.node(2).view().votes;
    assert_eq!(votes, [NodeId(2), NodeId(3)], "the winner should record its votes");

    cluster.commit(2, 2);
    cluster.start(1);
    cluster.wait_for_applied(&[1, 2]);
    assert_eq!(cluster.wait_for_leader(2), new_term, "the old leader should rejoin as a follower");
}

/// A leader that dies between its first heartbeat and its first append is replaced immediately, without the dead-man
/// switch.
#[test]
fn leader_without_appends_is_replaced_immediately() {
    let (mut cluster, first_term) = cluster_with_first_marker();
    cluster.drop_appends.store(true, Ordering::Relaxed);
    cluster.kill(1);
    let second_term = campaign_until_elected(&cluster, 2, CampaignKind::AgreedDeath, leadership(first_term, 1));
    assert_eq!(cluster.wait_for_leader(2), second_term, "node 3 should discover the leader from a heartbeat");
    let last_contact = cluster.node(3).raft.group().last_append();
    eventually("node 3 receives a heartbeat from node 2", || {
        (cluster.node(3).raft.group().last_append() > last_contact).then_some(())
    });
    cluster.kill(2);
    cluster.start(1);

    let vacancy = leadership(second_term, 2);
    assert_eq!(cluster.node(3).campaign(CampaignKind::AgreedDeath, vacancy), Ok(()));
    campaign_until_elected(&cluster, 3, CampaignKind::PreVote, vacancy);
    cluster.drop_appends.store(false, Ordering::Relaxed);
    cluster.commit(3, 2);
    cluster.wait_for_applied(&[1, 2]);
}

#[test]
fn campaign_for_mismatched_vacancy_is_rejected() {
    let cluster = RaftTestCluster::bootstrapped(3);
    let term = cluster.wait_for_leader(1);
    let node = cluster.node(2);
    for vacancy in [leadership(Term(term.0 - 1), 1), leadership(term, 3), leadership(Term(term.0 + 1), 1)] {
        let result = node.campaign(CampaignKind::AgreedDeath, vacancy);
        assert_eq!(result, Err(ElectionCampaignError::Moved { vacancy: vacancy.unwrap(), latest: term }));
    }
    assert_eq!(node.campaign(CampaignKind::AgreedDeath, None), Err(ElectionCampaignError::NoVacancy));
    assert_eq!(cluster.wait_for_leader(1), term);
}

#[test]
fn confirmed_failure_does_not_bypass_log_check() {
    let (mut cluster, term) = cluster_with_first_marker();
    cluster.node(3).gate.close();
    cluster.commit(1, 2);
    eventually("node 2 has the entry", || (cluster.node(2).applied_markers() == [1, 2]).then_some(()));
    cluster.kill(1);
    cluster.node(3).gate.open();

    // Node 3 lacks a committed entry, so node 2 must never vote for it, however often it campaigns.
    for _ in 0..5 {
        let _ = cluster
            .node(3)
            .block_on(cluster.node(3).raft.group().campaign(CampaignKind::AgreedDeath, leadership(term, 1)));
        let start = Instant::now();
        while start.elapsed() < Duration::from_millis(50) {
            assert_ne!(cluster.node(3).view().leader, Some(NodeId(3)));
            std::thread::sleep(Duration::from_millis(1));
        }
    }
    campaign_until_elected(&cluster, 2, CampaignKind::PreVote, None);
    cluster.commit(2, 3);
    cluster.wait_for_applied(&[1, 2, 3]);
}

#[test]
fn pre_vote_does_not_depose_healthy_leader() {
    let cluster = RaftTestCluster::bootstrapped(3);
    let term = cluster.wait_for_leader(1);
    // Run for longer than an unrenewed lease would last.
    let deadline = Instant::now() + LEADER_LEASE * 3 / 2;
    let mut commits = Vec::new();
    while Instant::now() < deadline {
        cluster.node(2).campaign(CampaignKind::PreVote, None).unwrap();
        // On a loaded machine the leader's lease may lapse briefly. It then resumes committing in the same term.
        cluster.commit(1, commits.len() as u64);
        commits.push(commits.len() as u64);
        std::thread::sleep(Duration::from_millis(10));
    }
    assert_eq!(cluster.wait_for_leader(1), term);
}

#[test]
fn pre_vote_succeeds_after_lease_expires() {
    let mut cluster = RaftTestCluster::bootstrapped(3);
    let term = cluster.wait_for_leader(1);
    // Node 3 cannot win with a shorter log than node 2.
    cluster.commit(1, 1);
    cluster.wait_for_applied(&[1]);
    cluster.kill(1);
    let killed_at = Instant::now();
    let new_term = campaign_until_elected(&cluster, 3, CampaignKind::PreVote, None);
    println!("confirmed after {:?}", killed_at.elapsed());
    assert_eq!(new_term, Term(term.0 + 1), "rejected pre-votes must not advance the term");
}

#[test]
fn leadership_transfer_requires_ready_target() {
    let (mut cluster, term) = cluster_with_first_marker();
    let (member_2, member_3) = (cluster.node(2).member, cluster.node(3).member);

    let leader = cluster.node(1);
    assert_eq!(
        leader.transfer_leadership(leader.member),
        Err(LeadershipTransferError::NotAVoter { to: leader.member })
    );
    assert_eq!(cluster.node(2).transfer_leadership(member_3), Err(LeadershipTransferError::NotLeader));

    cluster.kill(3);
    let result = cluster.node(1).transfer_leadership(member_3);
    assert!(matches!(result, Err(LeadershipTransferError::NotReady { to, .. }) if to == member_3), "{result:?}");
    cluster.commit(1, 2);
    eventually("node 2 is caught up", || (cluster.node(2).applied_markers() == [1, 2]).then_some(()));

    eventually("the transfer to node 2 is accepted", || cluster.node(1).transfer_leadership(member_2).ok());
    assert_eq!(cluster.wait_for_leader(2), Term(term.0 + 1));
    cluster.commit(2, 3);
    cluster.start(3);
    cluster.wait_for_applied(&[1, 2, 3]);
}

/// E4: if the leadership transfer message is lost, the leader keeps rejecting writes and stops renewing its lease. Once
/// the lease expires, another node's pre-vote replaces it.
#[test]
fn pre_vote_recovers_from_lost_transfer() {
    let (cluster, term) = cluster_with_first_marker();
    let leader = cluster.node(1);
    eventually("the transfer to node 2 is accepted", || {
        // Deliver only the query for the target's last log position, and drop everything after it.
        cluster.vote_budget.store(1, Ordering::Relaxed);
        leader.transfer_leadership(cluster.node(2).member).ok()
    });
    eventually("the leader rejects writes", || leader.propose(2).err());
    assert_eq!(leader.view().leader, Some(NodeId(1)), "node 1 should still report itself as leader");
    // The leader starts rejecting writes before it sends the transfer message to both followers. Wait until both
    // messages are dropped before delivering votes again.
    eventually("both transfer messages are dropped", || {
        (cluster.dropped_votes.load(Ordering::Relaxed) >= 2).then_some(())
    });
    cluster.vote_budget.store(i64::MAX, Ordering::Relaxed);
    let new_term = campaign_until_elected(&cluster, 3, CampaignKind::PreVote, None);
    assert_eq!((cluster.wait_for_leader(3), new_term), (new_term, Term(term.0 + 1)));
    cluster.commit(3, 3);
    cluster.wait_for_applied(&[1, 3]);
}

/// During a rolling restart, leadership is transferred to a node that has just restarted and has received no entries
/// since.
#[test]
fn leadership_transfers_to_restarted_node() {
    let (mut cluster, term) = cluster_with_first_marker();
    cluster.kill(2);
    cluster.start(2);
    assert_eq!(cluster.wait_for_leader(1), term);
    let leader = cluster.node(1);
    let to = cluster.node(2).member;
    eventually("node 2 is ready", || leader.transfer_leadership(to).ok());
    assert_eq!(cluster.wait_for_leader(2), Term(term.0 + 1));
}

/// Under load, entries are always in flight. The transfer target waits for them, so no acknowledged write is lost.
#[test]
fn leadership_transfers_under_load() {
    let cluster = RaftTestCluster::bootstrapped(3);
    for round in 0..6 {
        let from = eventually("a leader is elected", || cluster.node(1).view().leader);
        let to = NodeId(from.0 % 3 + 1);
        let leader = cluster.node(from.0);
        std::thread::scope(|scope| {
            for writer in 0..4 {
                // Some of these writes are rejected during the transfer.
                scope.spawn(move || {
                    (0..30).for_each(|sequence| drop(leader.propose(1000 * round + 100 * writer + sequence)));
                });
            }
            std::thread::sleep(Duration::from_millis(10));
            let member = cluster.node(to.0).member;
            eventually("the transfer has started", || leader.transfer_leadership(member).ok());
            cluster.wait_for_leader(to.0);
        });
        cluster.commit(to.0, 9000 + round);
    }
}

/// Increments the writer's counter. Retries use the same request ID and are deduplicated.
async fn increment(raft: &RaftNode, writer: u64, sequence: u64) -> Result<i64, ProposeError> {
    let mut id = [0; 16];
    id[..8].copy_from_slice(&writer.to_be_bytes());
    id[8..].copy_from_slice(&sequence.to_be_bytes());
    let operation = KvOperation::Add { key: writer.to_string().into(), by: 1, floor: None };
    let result = raft.write(LedgerWrite::kv(RequestId(id), vec![operation])).await?;
    match result.kv().unwrap() {
        [KvOperationResult::Sum(sum)] => Ok(*sum),
        other => panic!("expected a sum, got {other:?}"),
    }
}

/// Like [`increment`], but retries until it succeeds, since writes queued behind a stalled disk are rejected.
async fn increment_with_retry(raft: &RaftNode, writer: u64, sequence: u64) -> i64 {
    wait_for("the write succeeds", async || increment(raft, writer, sequence).await.ok()).await
}

/// Each writer's writes are applied in order and exactly once. Without a quorum, writes queued behind the stalled entry
/// are rejected without being proposed. Retrying the stalled writes with the same IDs resolves their outcome.
#[test]
fn concurrent_writes_apply_once_and_fail_without_quorum() {
    const WRITERS: u64 = 100;
    const WRITES_PER_WRITER: u64 = 5;
    let cluster = RaftTestCluster::bootstrapped(3);
    let leader = cluster.node(1);
    leader.block_on(async {
        let initial_index = leader.raft.ledger().0;
        let run_writer = |writer| async move {
            for sequence in 0..WRITES_PER_WRITER {
                assert_eq!(
                    increment_with_retry(&leader.raft, writer, sequence).await,
                    sequence as i64 + 1,
                    "writes should be applied in order, exactly once"
                );
            }
        };
        join_all((0..WRITERS).map(run_writer)).await;
        let entries = leader.raft.ledger().0 - initial_index;
        assert!(entries < WRITERS * WRITES_PER_WRITER / 10, "writes should be batched, got {entries} entries");

        cluster.drop_appends.store(true, Ordering::Relaxed);
        let stalled = join_all((0..WRITERS).map(|writer| increment(&leader.raft, writer, WRITES_PER_WRITER)));
        let late_writes = async {
            // Start well after the first writes are proposed, but before the leader times them out.
            tokio::time::sleep(Duration::from_secs(2)).await;
            let start = Instant::now();
            let rejected = join_all((WRITERS..2 * WRITERS).map(|writer| increment(&leader.raft, writer, 0))).await;
            (rejected, start.elapsed())
        };
        let (stalled, (rejected, elapsed)) = futures::join!(stalled, late_writes);
        for result in &rejected {
            assert_eq!(
                *result,
                Err(ProposeError::NoQuorum),
                "a write queued behind stalled entries should be rejected (took {elapsed:?})"
            );
        }
        for result in &stalled {
            assert!(matches!(result, Err(ProposeError::Unknown(_) | ProposeError::NoQuorum)), "{result:?}");
        }

        cluster.drop_appends.store(false, Ordering::Relaxed);
        for writer in 0..WRITERS {
            assert_eq!(
                increment_with_retry(&leader.raft, writer, WRITES_PER_WRITER).await,
                WRITES_PER_WRITER as i64 + 1,
                "a stalled write should be applied exactly once"
            );
        }
        for writer in WRITERS..2 * WRITERS {
            assert_eq!(increment_with_retry(&leader.raft, writer, 0).await, 1);
        }
    });
}

/// Writes in an in-flight entry hold no queue slots, so a full batch can queue for the next entry. This keeps the log
/// busy under overload.
#[test]
fn in_flight_entry_does_not_hold_queue_slots() {
    let cluster = RaftTestCluster::bootstrapped(3);
    let leader = cluster.node(1);
    // If the test stalls for 500 ms, queued writes are rejected and the check fails spuriously, so try several times.
    let slots_freed_before_commit = (0..5).any(|attempt| {
        cluster.commit(1, attempt);
        cluster.drop_appends.store(true, Ordering::Relaxed);
        let completed = AtomicUsize::new(0);
        leader.block_on(async {
            let mut writes = pin!(join_all((0..MAX_PENDING_WRITES as u64).map(async |writer| {
                let _ = increment(&leader.raft, writer, attempt).await;
                completed.fetch_add(1, Ordering::Relaxed);
            })));
            wait_for("the write queue has free slots", async || {
                let _ = poll!(writes.as_mut());
                (!leader.raft.is_write_queue_full()).then_some(())
            })
            .await;
        });
        cluster.drop_appends.store(false, Ordering::Relaxed);
        completed.load(Ordering::Relaxed) == 0
    });
    assert!(slots_freed_before_commit, "queue slots should be released before the writes complete");
}

#[test]
fn native_elections_elect_leader_when_enabled() {
    let mut cluster = RaftTestCluster::bootstrapped(3);
    // A node can know the leader before it has the entry that makes it a voter.
    cluster.commit(1, 0);
    cluster.wait_for_applied(&[0]);
    cluster.kill(1);
    for node in cluster.nodes.values() {
        node.raft.group().set_native_elections(true);
    }
    let leader = eventually("a new leader is elected", || cluster.node(2).view().leader.filter(|leader| leader.0 != 1));
    cluster.commit(leader.0, 1);
}

#[test]
fn state_survives_single_node_and_full_restart() {
    let mut cluster = RaftTestCluster::bootstrapped(3);
    cluster.commit(1, 1);
    let cluster_id = cluster.node(1).raft.cluster_id();
    cluster.kill(3);
    cluster.commit(1, 2);
    cluster.start(3);
    cluster.wait_for_applied(&[1, 2]);

    let term = cluster.wait_for_leader(1);
    for node in 1..=3 {
        cluster.kill(node);
    }
    cluster.start_all();
    for node in cluster.nodes.values() {
        let view = node.view();
        assert!(view.term >= term, "a synced vote must survive a restart");
    }
    assert_ne!(cluster.node(1).view().leader, Some(NodeId(1)), "the old leader must not resume without an election");
    let new_term = campaign_until_elected(&cluster, 2, CampaignKind::PreVote, None);
    assert!(new_term > term);
    cluster.commit(2, 3);
    cluster.wait_for_applied(&[1, 2, 3]);
    assert!(cluster.nodes.values().all(|node| node.raft.cluster_id() == cluster_id));
}

#[test]
fn lagging_node_receives_snapshot() {
    let mut cluster = RaftTestCluster::new(3);
    cluster.snapshot_after = 20;
    cluster.keep_after_snapshot = 0;
    cluster.start_all();
    cluster.bootstrap();
    // The leader retains entries that are in flight to node 3, so after one outage the log alone may suffice. Repeat
    // until a snapshot is needed.
    let mut expected: Vec<u64> = Vec::new();
    let start = Instant::now();
    loop {
        assert!(start.elapsed() < WAIT_TIMEOUT, "no snapshot was sent");
        cluster.kill(3);
        for _ in 0..60 {
            expected.push(expected.len() as u64);
            cluster.commit(1, expected.len() as u64 - 1);
        }
        cluster.start(3);
        cluster.wait_for_applied(&expected);
        if cluster.snapshot_chunks.load(Ordering::Relaxed) > 0 {
            break;
        }
    }

    // The snapshot also preserves the cluster ID across a restart.
    cluster.kill(3);
    cluster.start(3);
    cluster.wait_for_applied(&expected);
    assert_eq!(cluster.node(3).raft.cluster_id(), cluster.node(1).raft.cluster_id());
}

#[test]
fn wiped_node_neither_votes_nor_appends() {
    let (mut cluster, term) = cluster_with_first_marker();
    let old_member = cluster.node(3).member;
    cluster.kill(3);
    cluster.wipe(3);
    cluster.start(3);
    assert_ne!(cluster.node(3).member, old_member);

    // The wiped node receives no entries.
    cluster.commit(1, 2);
    eventually("node 2 has the entry", || (cluster.node(2).applied_markers() == [1, 2]).then_some(()));
    assert_eq!(cluster.node(3).view().last_log.length, 0);
    // With node 1 killed, two of the three voters are gone, so the wiped node's vote must not elect node 2.
    cluster.kill(1);
    let deadline = Instant::now() + Duration::from_millis(800);
    while Instant::now() < deadline {
        let node = cluster.node(2);
        let _ = node.block_on(node.raft.group().campaign(CampaignKind::AgreedDeath, leadership(term, 1)));
        let _ = node.block_on(node.raft.group().campaign(CampaignKind::PreVote, None));
        assert_ne!(node.view().leader, Some(NodeId(2)), "the wiped node's vote was counted");
        std::thread::sleep(Duration::from_millis(10));
    }
    let view = cluster.node(3).view();
    assert_eq!((view.term, view.last_log.length), (Term(0), 0));
    cluster.start(1);
    campaign_until_elected(&cluster, 2, CampaignKind::PreVote, None);
}

#[test]
fn transport_delivers_messages_and_reports_disconnects() {
    let mut cluster = RaftTestCluster::new(2);
    cluster.start_all();
    let (member_1, member_2) = (cluster.node(1).member, cluster.node(2).member);
    let mut sequence = 0;
    eventually("a heartbeat arrives", || {
        sequence += 1;
        harness::send_heartbeat(&cluster.node(1).peer_pool, member_1, sequence);
        cluster
            .node(2)
            .received
            .lock()
            .unwrap()
            .heartbeats
            .last()
            .filter(|received| received.member == member_1)
            .map(drop)
    });
    let message = ElectionMessage::Ok { round: ElectionRoundId { caller: NodeId(1), number: 9 } };
    cluster.node(1).block_on(async { cluster.node(1).peer_pool.election(NodeId(2), message.clone()) }).unwrap();
    eventually("an election message arrives", || {
        (cluster.node(2).received.lock().unwrap().elections == [(member_1, message.clone())]).then_some(())
    });
    let request = StateSync { node: NodeId(1), applied: 0 };
    let response =
        cluster.node(1).block_on(cluster.node(1).peer_pool.state_sync(NodeId(2), request, Duration::from_secs(5)));
    assert!(response.unwrap().active);

    // Node 2 connects to node 1, which detects the disconnect as soon as node 2 is killed.
    eventually("a heartbeat arrives", || {
        harness::send_heartbeat(&cluster.node(2).peer_pool, member_2, 1);
        (!cluster.node(1).received.lock().unwrap().heartbeats.is_empty()).then_some(())
    });
    assert!(cluster.node(1).received.lock().unwrap().closed.is_empty());
    cluster.kill(2);
    eventually("the disconnect is reported", || {
        (cluster.node(1).received.lock().unwrap().closed == [member_2]).then_some(())
    });

    // After node 2 restarts, node 1 reconnects automatically and its heartbeats arrive again.
    cluster.start(2);
    let restarted_at = Instant::now();
    eventually("a heartbeat arrives", || {
        sequence += 1;
        harness::send_heartbeat(&cluster.node(1).peer_pool, member_1, sequence);
        (!cluster.node(2).received.lock().unwrap().heartbeats.is_empty()).then_some(())
    });
    println!("heartbeat received after {:?}", restarted_at.elapsed());
}

#[test]
fn failed_node_is_unresponsive_but_keeps_connections_open() {
    let mut cluster = RaftTestCluster::new(2);
    cluster.start_all();
    let member_2 = cluster.node(2).member;
    let request = || StateSync { node: NodeId(1), applied: 0 };
    // The sequence number identifies when a heartbeat was sent: 1 before the failure, 2 during it, 3 after it. Counting
    // heartbeats would be racy, because an earlier one may arrive after the gate closes.
    let has_received = |cluster: &RaftTestCluster, sequence: u64| {
        cluster.node(1).received.lock().unwrap().heartbeats.iter().any(|received| received.sequence == sequence)
    };
    let sync = |cluster: &RaftTestCluster, from: u16, to: u16, timeout_ms: u64| {
        let node = cluster.node(from);
        node.block_on(node.peer_pool.state_sync(NodeId(to), request(), Duration::from_millis(timeout_ms)))
    };
    sync(&cluster, 1, 2, 5_000).unwrap();
    eventually("a heartbeat arrives", || {
        harness::send_heartbeat(&cluster.node(2).peer_pool, member_2, 1);
        has_received(&cluster, 1).then_some(())
    });

    cluster.node(2).gate.close();
    let start = Instant::now();
    assert!(
        matches!(sync(&cluster, 1, 2, 100), Err(RpcError::Timeout(_))),
        "a request on the existing connection should time out"
    );
    assert!(
        matches!(sync(&cluster, 2, 1, 100), Err(RpcError::Timeout(_))),
        "a request from the failed node should time out"
    );
    assert!(start.elapsed() >= Duration::from_millis(200));
    harness::send_heartbeat(&cluster.node(2).peer_pool, member_2, 2);

    // The node accepts new connections but never responds on them.
    let outcome = cluster.node(1).block_on(probe(&cluster.address(2).into(), Duration::from_secs(1)));
    assert_eq!(outcome, PortProbeOutcome::Connected);
    let mut stream = std::net::TcpStream::connect(cluster.address(2)).unwrap();
    stream.write_all(b"GET / HTTP/1.1\r\n\r\n").unwrap();
    stream.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
    let error = stream.read(&mut [0; 16]).unwrap_err();
    assert!(matches!(error.kind(), std::io::ErrorKind::WouldBlock | std::io::ErrorKind::TimedOut), "{error}");

    assert!(!has_received(&cluster, 2), "a failed node must not send heartbeats");
    assert!(cluster.node(1).received.lock().unwrap().closed.is_empty(), "connections should stay open");

    cluster.node(2).gate.open();
    // Connections that dropped a request are now closed.
    eventually("node 2 responds", || sync(&cluster, 1, 2, 5_000).ok());
    eventually("node 2 receives a response", || sync(&cluster, 2, 1, 5_000).ok());
    eventually("heartbeats resume", || {
        harness::send_heartbeat(&cluster.node(2).peer_pool, member_2, 3);
        has_received(&cluster, 3).then_some(())
    });
    assert!(!has_received(&cluster, 2), "heartbeats from during the failure should be dropped");
}
