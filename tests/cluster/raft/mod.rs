//! Raft tests over real TCP and disk. Three nodes run in-process, each on its own runtime so that it can be killed.
#![expect(clippy::disallowed_methods, reason = "deadlines of tests are real time")]

mod harness;

use std::io::{Read, Write};
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures::future::join_all;
use futures::poll;
use image_cloud_base::id::{NodeId, RequestId, Term};
use image_cloud_base::protocol::election::{Campaign, ElectionMessage, RoundId};
use image_cloud_base::protocol::ledger::{KvOperation, KvResult, Write as LedgerWrite};
use image_cloud_base::protocol::state_sync::StateSync;
use image_cloud_base::protocol::status::Leadership;
use image_cloud_core::failure_detector::ProbeOutcome;
use image_cloud_node::raft::{CampaignError, HandOverError, ProposeError, RaftNode};
use image_cloud_node::transport::{CallError, probe};

use self::harness::{Cluster, DEADLINE, LEASE, WAITING_WRITES, eventually, heartbeat, wait_for};

/// Campaigns like the election core, retrying after each rejection until the node is leader. Once the term has
/// advanced, the election is given time to finish, because a retry would cost another term.
fn campaign_until_led(cluster: &Cluster, node: u16, campaign: Campaign, vacancy: Option<Leadership>) -> Term {
    let running = cluster.node(node);
    let before = running.view().term;
    eventually("the campaign is won", || {
        // Ignore the result: success shows up in the view, and a rejected campaign is retried.
        let _ = running.run(running.raft.group().campaign(campaign, vacancy));
        let asked = Instant::now();
        loop {
            let view = running.view();
            if view.leader == Some(NodeId(node)) {
                return Some(view.term);
            }
            let limit = if view.term > before { LEASE } else { Duration::from_millis(200) };
            if asked.elapsed() > limit {
                return None;
            }
            std::thread::sleep(Duration::from_millis(1));
        }
    })
}

fn leadership(term: Term, node: u16) -> Option<Leadership> {
    Some(Leadership { term, node: NodeId(node) })
}

#[test]
fn initialise_confirms_one_leader_and_names_the_cluster() {
    let cluster = Cluster::begun(3);
    cluster.commit(1, 7);
    cluster.all_recorded(&[7]);

    let id = cluster.node(1).raft.cluster_id().expect("the first membership is applied");
    assert!(cluster.nodes.values().all(|node| node.raft.cluster_id() == Some(id)));
    let view = eventually("the leader knows where the others are", || {
        let view = cluster.node(1).view();
        (view.matched.values().filter(|position| **position == view.last_log).count() == 3).then_some(view)
    });
    assert_eq!(view.voters.len(), 3);
    assert_eq!(view.commit, view.last_log.length);
    assert!(cluster.node(2).raft.group().last_append().is_some());

    eventually("to begin once more is refused by name", || {
        let again = cluster.node(2).run(cluster.node(2).raft.group().initialise(cluster.first_members()));
        matches!(again, Err(CampaignError::AlreadyInitialised { .. })).then_some(())
    });
}

#[test]
fn two_nodes_that_begin_with_the_same_members_end_up_with_one_leader() {
    let mut cluster = Cluster::new(3);
    cluster.start_all();
    let members = cluster.first_members();
    for node in [1, 2] {
        // The second node may find that the cluster is already initialized.
        let _ = cluster.node(node).run(cluster.node(node).raft.group().initialise(members.clone()));
    }
    let leader = eventually("one leader that all know", || {
        let leader = cluster.node(3).view().leader?;
        cluster.nodes.values().all(|node| node.view().leader == Some(leader)).then_some(leader)
    });
    cluster.commit(leader.0, 1);
    cluster.all_recorded(&[1]);
}

#[test]
fn an_agreed_death_is_confirmed_at_once_and_nothing_is_lost() {
    let mut cluster = Cluster::begun(3);
    let term = cluster.led_by(1);
    cluster.commit(1, 1);
    cluster.all_recorded(&[1]);
    cluster.kill(1);

    let killed = Instant::now();
    cluster.node(2).campaign(Campaign::AgreedDeath, leadership(term, 1)).unwrap();
    let after = cluster.led_by(2);
    println!("confirmed after {:?}", killed.elapsed());
    assert_eq!(after, Term(term.0 + 1), "one campaign, one term");
    let votes = cluster.node(2).view().votes;
    assert_eq!(votes, [NodeId(2), NodeId(3)], "the winner knows who voted for it");

    cluster.commit(2, 2);
    cluster.start(1);
    cluster.all_recorded(&[1, 2]);
    assert_eq!(cluster.led_by(2), after, "the old leader follows");
}

/// A leader that dies between its first heartbeat and its first append is replaced immediately, without the dead-man
/// switch.
#[test]
fn a_leader_that_never_appended_anything_is_succeeded_at_once() {
    let mut cluster = Cluster::begun(3);
    let first = cluster.led_by(1);
    cluster.commit(1, 1);
    cluster.all_recorded(&[1]);
    cluster.loses_appends.store(true, Ordering::Relaxed);
    cluster.kill(1);
    let second = campaign_until_led(&cluster, 2, Campaign::AgreedDeath, leadership(first, 1));
    assert_eq!(cluster.led_by(2), second, "node 3 knows it from a heartbeat");
    let heard = cluster.node(3).raft.group().last_append();
    eventually("node 3 hears a heartbeat of node 2", || {
        (cluster.node(3).raft.group().last_append() > heard).then_some(())
    });
    cluster.kill(2);
    cluster.start(1);

    let vacancy = leadership(second, 2);
    assert_eq!(cluster.node(3).campaign(Campaign::AgreedDeath, vacancy), Ok(()));
    campaign_until_led(&cluster, 3, Campaign::PreVote, vacancy);
    cluster.loses_appends.store(false, Ordering::Relaxed);
    cluster.commit(3, 2);
    cluster.all_recorded(&[1, 2]);
}

#[test]
fn an_agreement_about_an_older_term_counts_for_nothing() {
    let cluster = Cluster::begun(3);
    let term = cluster.led_by(1);
    let node = cluster.node(2);
    for vacancy in [leadership(Term(term.0 - 1), 1), leadership(term, 3), leadership(Term(term.0 + 1), 1)] {
        let refused = node.campaign(Campaign::AgreedDeath, vacancy);
        assert!(matches!(refused, Err(CampaignError::Moved { .. })), "{vacancy:?}: {refused:?}");
    }
    assert_eq!(node.campaign(Campaign::AgreedDeath, None), Err(CampaignError::NoVacancy));
    assert_eq!(cluster.led_by(1), term);
}

#[test]
fn an_agreed_death_does_not_bypass_the_check_of_the_log() {
    let mut cluster = Cluster::begun(3);
    let term = cluster.led_by(1);
    cluster.commit(1, 1);
    cluster.all_recorded(&[1]);
    cluster.node(3).gate.shut();
    cluster.commit(1, 2);
    eventually("node 2 has the entry", || (cluster.node(2).recorded() == [1, 2]).then_some(()));
    cluster.kill(1);
    cluster.node(3).gate.open();

    // Node 3 lacks a committed entry, so node 2 must never vote for it, however often it campaigns.
    for _ in 0..5 {
        let _ = cluster.node(3).run(cluster.node(3).raft.group().campaign(Campaign::AgreedDeath, leadership(term, 1)));
        let asked = Instant::now();
        while asked.elapsed() < Duration::from_millis(50) {
            assert_ne!(cluster.node(3).view().leader, Some(NodeId(3)));
            std::thread::sleep(Duration::from_millis(1));
        }
    }
    campaign_until_led(&cluster, 2, Campaign::PreVote, None);
    cluster.commit(2, 3);
    cluster.all_recorded(&[1, 2, 3]);
}

#[test]
fn a_pre_vote_does_not_depose_a_healthy_leader() {
    let cluster = Cluster::begun(3);
    let term = cluster.led_by(1);
    // Run for longer than an unrenewed lease would last.
    let until = Instant::now() + LEASE * 3 / 2;
    let mut commits = Vec::new();
    while Instant::now() < until {
        cluster.node(2).campaign(Campaign::PreVote, None).unwrap();
        // On a loaded machine the leader's lease may lapse briefly. It then resumes committing in the same term.
        cluster.commit(1, commits.len() as u64);
        commits.push(commits.len() as u64);
        std::thread::sleep(Duration::from_millis(10));
    }
    assert_eq!(cluster.led_by(1), term);
}

#[test]
fn silence_is_answered_by_a_pre_vote_after_the_lease() {
    let mut cluster = Cluster::begun(3);
    let term = cluster.led_by(1);
    cluster.kill(1);
    let killed = Instant::now();
    let after = campaign_until_led(&cluster, 3, Campaign::PreVote, None);
    println!("confirmed after {:?}", killed.elapsed());
    assert_eq!(after, Term(term.0 + 1), "refused pre-votes cost no term");
}

#[test]
fn leadership_is_handed_over_to_a_ready_node_only() {
    let mut cluster = Cluster::begun(3);
    let term = cluster.led_by(1);
    cluster.commit(1, 1);
    cluster.all_recorded(&[1]);
    let (two, three) = (cluster.node(2).member, cluster.node(3).member);

    let leader = cluster.node(1);
    assert_eq!(leader.hand_over(leader.member), Err(HandOverError::NotAVoter { to: leader.member }));
    assert_eq!(cluster.node(2).hand_over(three), Err(HandOverError::NotLeader));

    cluster.kill(3);
    let refused = cluster.node(1).hand_over(three);
    assert!(matches!(refused, Err(HandOverError::NotReady { .. })), "{refused:?}");
    cluster.commit(1, 2);
    eventually("node 2 is caught up", || (cluster.node(2).recorded() == [1, 2]).then_some(()));

    eventually("node 2 answers in time", || cluster.node(1).hand_over(two).ok());
    assert_eq!(cluster.led_by(2), Term(term.0 + 1));
    cluster.commit(2, 3);
    cluster.start(3);
    cluster.all_recorded(&[1, 2, 3]);
}

/// E4: if the leadership transfer message is lost, the leader keeps rejecting writes and stops renewing its lease. Once
/// the lease expires, another node's pre-vote replaces it.
#[test]
fn a_lost_hand_over_is_repaired_by_a_pre_vote_of_another_node() {
    let cluster = Cluster::begun(3);
    let term = cluster.led_by(1);
    cluster.commit(1, 1);
    cluster.all_recorded(&[1]);
    let leader = cluster.node(1);
    eventually("node 2 answers in time", || {
        // Deliver only the query for the target's last log position, and drop everything after it.
        cluster.votes_left.store(1, Ordering::Relaxed);
        leader.hand_over(cluster.node(2).member).ok()
    });
    eventually("the leader refuses writes", || leader.propose(2).err());
    assert_eq!(leader.view().leader, Some(NodeId(1)), "it holds that it leads");
    // The leader starts rejecting writes before it sends the transfer message to both followers. Wait until both
    // messages are dropped before delivering votes again.
    eventually("the transfer is lost", || (cluster.votes_lost.load(Ordering::Relaxed) >= 2).then_some(()));
    cluster.votes_left.store(u64::MAX, Ordering::Relaxed);
    let after = campaign_until_led(&cluster, 3, Campaign::PreVote, None);
    assert_eq!((cluster.led_by(3), after), (after, Term(term.0 + 1)));
    cluster.commit(3, 3);
    cluster.all_recorded(&[1, 3]);
}

/// During a rolling restart, leadership is transferred to a node that has just restarted and has received no entries
/// since.
#[test]
fn leadership_is_handed_over_to_a_node_that_has_just_come_back() {
    let mut cluster = Cluster::begun(3);
    let term = cluster.led_by(1);
    cluster.commit(1, 1);
    cluster.all_recorded(&[1]);
    cluster.kill(2);
    cluster.start(2);
    assert_eq!(cluster.led_by(1), term);
    let leader = cluster.node(1);
    let to = cluster.node(2).member;
    eventually("node 2 is ready", || leader.hand_over(to).ok());
    assert_eq!(cluster.led_by(2), Term(term.0 + 1));
}

/// Under load, entries are always in flight. The transfer target waits for them, so no acknowledged write is lost.
#[test]
fn leadership_is_handed_over_under_load() {
    let cluster = Cluster::begun(3);
    for round in 0..6 {
        let from = eventually("somebody leads", || cluster.node(1).view().leader);
        let to = NodeId(from.0 % 3 + 1);
        let leader = cluster.node(from.0);
        std::thread::scope(|scope| {
            for writer in 0..4 {
                // Some of these writes are rejected during the transfer.
                scope.spawn(move || {
                    (0..30).for_each(|number| drop(leader.propose(1000 * round + 100 * writer + number)));
                });
            }
            std::thread::sleep(Duration::from_millis(10));
            let member = cluster.node(to.0).member;
            eventually("the hand-over is begun", || leader.hand_over(member).ok());
            cluster.led_by(to.0);
        });
        cluster.commit(to.0, 9000 + round);
    }
}

/// Increments the writer's counter. Retries use the same request ID and are deduplicated.
async fn add(raft: &RaftNode, writer: u64, number: u64) -> Result<i64, ProposeError> {
    let mut id = [0; 16];
    id[..8].copy_from_slice(&writer.to_be_bytes());
    id[8..].copy_from_slice(&number.to_be_bytes());
    let operation = KvOperation::Add { key: writer.to_string().into(), by: 1, floor: None };
    let answer = raft.write(LedgerWrite::kv(RequestId(id), vec![operation])).await?;
    match answer.kv().unwrap() {
        [KvResult::Sum(sum)] => Ok(*sum),
        other => panic!("an addition gives a sum, not {other:?}"),
    }
}

/// Like [`add`], but retries until it succeeds, since writes queued behind a stalled disk are rejected.
async fn added(raft: &RaftNode, writer: u64, number: u64) -> i64 {
    wait_for("the write is done", async || add(raft, writer, number).await.ok()).await
}

/// Each writer's writes are applied in order and exactly once. Without a quorum, writes queued behind the stalled entry
/// are rejected without being proposed. Retrying the stalled writes with the same IDs resolves their outcome.
#[test]
fn many_writers_are_answered_once_each_and_told_when_there_is_no_quorum() {
    const WRITERS: u64 = 100;
    const WRITES: u64 = 5;
    let cluster = Cluster::begun(3);
    let leader = cluster.node(1);
    leader.run(async {
        let before = leader.raft.ledger().0;
        let each = |writer| async move {
            for number in 0..WRITES {
                assert_eq!(added(&leader.raft, writer, number).await, number as i64 + 1, "in order, and once");
            }
        };
        join_all((0..WRITERS).map(each)).await;
        let entries = leader.raft.ledger().0 - before;
        assert!(entries < WRITERS * WRITES / 10, "they share entries: {entries}");

        cluster.loses_appends.store(true, Ordering::Relaxed);
        let stalled = join_all((0..WRITERS).map(|writer| add(&leader.raft, writer, WRITES)));
        let behind = async {
            // Start well after the first writes are proposed, but before the leader times them out.
            tokio::time::sleep(Duration::from_secs(2)).await;
            let begun = Instant::now();
            let refused = join_all((WRITERS..2 * WRITERS).map(|writer| add(&leader.raft, writer, 0))).await;
            (refused, begun.elapsed())
        };
        let (stalled, (refused, took)) = futures::join!(stalled, behind);
        for answer in &refused {
            assert_eq!(*answer, Err(ProposeError::NoQuorum), "it came behind the stalled entries, which took {took:?}");
        }
        for answer in &stalled {
            assert!(matches!(answer, Err(ProposeError::Unknown(_) | ProposeError::NoQuorum)), "{answer:?}");
        }

        cluster.loses_appends.store(false, Ordering::Relaxed);
        for writer in 0..WRITERS {
            assert_eq!(added(&leader.raft, writer, WRITES).await, WRITES as i64 + 1, "done once, whenever");
        }
        for writer in WRITERS..2 * WRITERS {
            assert_eq!(added(&leader.raft, writer, 0).await, 1);
        }
    });
}

/// Writes in an in-flight entry hold no queue slots, so a full batch can queue for the next entry. This keeps the log
/// busy under overload.
#[test]
fn an_entry_that_is_being_committed_keeps_nobody_from_waiting() {
    let cluster = Cluster::begun(3);
    let leader = cluster.node(1);
    // If the test stalls for 500 ms, queued writes are rejected and the check fails spuriously, so try several times.
    let has_room_before_any_answer = (0..5).any(|attempt| {
        cluster.commit(1, attempt);
        cluster.loses_appends.store(true, Ordering::Relaxed);
        let answered = AtomicUsize::new(0);
        leader.run(async {
            let mut writes = pin!(join_all((0..WAITING_WRITES as u64).map(async |writer| {
                let _ = add(&leader.raft, writer, attempt).await;
                answered.fetch_add(1, Ordering::Relaxed);
            })));
            wait_for("there is room again", async || {
                let _ = poll!(writes.as_mut());
                (!leader.raft.is_full_of_writes()).then_some(())
            })
            .await;
        });
        cluster.loses_appends.store(false, Ordering::Relaxed);
        answered.load(Ordering::Relaxed) == 0
    });
    assert!(has_room_before_any_answer, "the slots came back with the answers");
}

#[test]
fn native_elections_find_a_leader_when_they_are_on() {
    let mut cluster = Cluster::begun(3);
    cluster.kill(1);
    for node in cluster.nodes.values() {
        node.raft.group().set_native_elections(true);
    }
    let leader = eventually("a leader by itself", || cluster.node(2).view().leader.filter(|leader| leader.0 != 1));
    cluster.commit(leader.0, 1);
}

#[test]
fn everything_survives_a_restart_of_one_and_of_all() {
    let mut cluster = Cluster::begun(3);
    cluster.commit(1, 1);
    let cluster_id = cluster.node(1).raft.cluster_id();
    cluster.kill(3);
    cluster.commit(1, 2);
    cluster.start(3);
    cluster.all_recorded(&[1, 2]);

    let term = cluster.led_by(1);
    for node in 1..=3 {
        cluster.kill(node);
    }
    cluster.start_all();
    for node in cluster.nodes.values() {
        let view = node.view();
        assert!(view.term >= term, "a vote that was synced is not forgotten");
    }
    assert_ne!(cluster.node(1).view().leader, Some(NodeId(1)), "nobody leads without a new election");
    let after = campaign_until_led(&cluster, 2, Campaign::PreVote, None);
    assert!(after > term);
    cluster.commit(2, 3);
    cluster.all_recorded(&[1, 2, 3]);
    assert!(cluster.nodes.values().all(|node| node.raft.cluster_id() == cluster_id));
}

#[test]
fn a_node_that_lags_behind_the_log_gets_a_snapshot() {
    let mut cluster = Cluster::new(3);
    cluster.snapshot_after = 20;
    cluster.keep_after_snapshot = 0;
    cluster.start_all();
    cluster.begin();
    // The leader retains entries that are in flight to node 3, so after one outage the log alone may suffice. Repeat
    // until a snapshot is needed.
    let mut expected: Vec<u64> = Vec::new();
    let begun = Instant::now();
    loop {
        assert!(begun.elapsed() < DEADLINE, "no snapshot was sent");
        cluster.kill(3);
        for _ in 0..60 {
            expected.push(expected.len() as u64);
            cluster.commit(1, expected.len() as u64 - 1);
        }
        cluster.start(3);
        cluster.all_recorded(&expected);
        if cluster.snapshot_chunks.load(Ordering::Relaxed) > 0 {
            break;
        }
    }

    // The snapshot also preserves the cluster ID across a restart.
    cluster.kill(3);
    cluster.start(3);
    cluster.all_recorded(&expected);
    assert_eq!(cluster.node(3).raft.cluster_id(), cluster.node(1).raft.cluster_id());
}

#[test]
fn a_wiped_node_neither_votes_nor_appends() {
    let mut cluster = Cluster::begun(3);
    let term = cluster.led_by(1);
    cluster.commit(1, 1);
    cluster.all_recorded(&[1]);
    let old = cluster.node(3).member;
    cluster.kill(3);
    cluster.wipe(3);
    cluster.start(3);
    assert_ne!(cluster.node(3).member, old);

    // The wiped node receives no entries.
    cluster.commit(1, 2);
    eventually("node 2 has the entry", || (cluster.node(2).recorded() == [1, 2]).then_some(()));
    assert_eq!(cluster.node(3).view().last_log.length, 0);
    // With node 1 killed, two of the three voters are gone, so the wiped node's vote must not elect node 2.
    cluster.kill(1);
    let until = Instant::now() + Duration::from_millis(800);
    while Instant::now() < until {
        let node = cluster.node(2);
        let _ = node.run(node.raft.group().campaign(Campaign::AgreedDeath, leadership(term, 1)));
        let _ = node.run(node.raft.group().campaign(Campaign::PreVote, None));
        assert_ne!(node.view().leader, Some(NodeId(2)), "a wiped voter voted twice");
        std::thread::sleep(Duration::from_millis(10));
    }
    let view = cluster.node(3).view();
    assert_eq!((view.term, view.last_log.length), (Term(0), 0));
    cluster.start(1);
    campaign_until_led(&cluster, 2, Campaign::PreVote, None);
}

#[test]
fn heartbeats_election_messages_and_state_sync_arrive_and_an_end_is_reported() {
    let mut cluster = Cluster::new(2);
    cluster.start_all();
    let (one, two) = (cluster.node(1).member, cluster.node(2).member);
    let mut sequence = 0;
    eventually("a heartbeat arrives", || {
        sequence += 1;
        cluster.node(1).links.heartbeat(heartbeat(one, sequence));
        cluster.node(2).heard.lock().unwrap().heartbeats.last().filter(|heard| heard.member == one).map(drop)
    });
    let message = ElectionMessage::Ok { round: RoundId { caller: NodeId(1), number: 9 } };
    cluster.node(1).run(async { cluster.node(1).links.election(NodeId(2), message.clone()) }).unwrap();
    eventually("an election message arrives", || {
        (cluster.node(2).heard.lock().unwrap().elections == [(one, message.clone())]).then_some(())
    });
    let request = StateSync { node: NodeId(1), applied: 0 };
    let response = cluster.node(1).run(cluster.node(1).links.state_sync(NodeId(2), request, Duration::from_secs(5)));
    assert!(response.unwrap().active);

    // Node 2 connects to node 1, which detects the disconnect as soon as node 2 is killed.
    eventually("a heartbeat arrives", || {
        cluster.node(2).links.heartbeat(heartbeat(two, 1));
        (!cluster.node(1).heard.lock().unwrap().heartbeats.is_empty()).then_some(())
    });
    assert!(cluster.node(1).heard.lock().unwrap().closed.is_empty());
    cluster.kill(2);
    eventually("the end is reported", || (cluster.node(1).heard.lock().unwrap().closed == [two]).then_some(()));

    // After node 2 restarts, node 1 reconnects automatically and its heartbeats arrive again.
    cluster.start(2);
    let back = Instant::now();
    eventually("a heartbeat arrives", || {
        sequence += 1;
        cluster.node(1).links.heartbeat(heartbeat(one, sequence));
        (!cluster.node(2).heard.lock().unwrap().heartbeats.is_empty()).then_some(())
    });
    println!("heard after {:?}", back.elapsed());
}

#[test]
fn a_failed_node_is_silent_and_its_connections_stay_open() {
    let mut cluster = Cluster::new(2);
    cluster.start_all();
    let two = cluster.node(2).member;
    let request = || StateSync { node: NodeId(1), applied: 0 };
    // The sequence number identifies when a heartbeat was sent: 1 before the failure, 2 during it, 3 after it. Counting
    // heartbeats would be racy, because an earlier one may arrive after the gate closes.
    let heard = |cluster: &Cluster, sequence: u64| {
        cluster.node(1).heard.lock().unwrap().heartbeats.iter().any(|heard| heard.sequence == sequence)
    };
    let ask = |cluster: &Cluster, from: u16, to: u16, limit: u64| {
        let node = cluster.node(from);
        node.run(node.links.state_sync(NodeId(to), request(), Duration::from_millis(limit)))
    };
    ask(&cluster, 1, 2, 5_000).unwrap();
    eventually("a heartbeat arrives", || {
        cluster.node(2).links.heartbeat(heartbeat(two, 1));
        heard(&cluster, 1).then_some(())
    });

    cluster.node(2).gate.shut();
    let before = Instant::now();
    assert!(matches!(ask(&cluster, 1, 2, 100), Err(CallError::Timeout(_))), "the old connection is silent");
    assert!(matches!(ask(&cluster, 2, 1, 100), Err(CallError::Timeout(_))), "it sends nothing, and fails by time");
    assert!(before.elapsed() >= Duration::from_millis(200));
    cluster.node(2).links.heartbeat(heartbeat(two, 2));

    // The node accepts new connections but never responds on them.
    let found = cluster.node(1).run(probe(&cluster.address(2).into(), Duration::from_secs(1)));
    assert_eq!(found, ProbeOutcome::Connected);
    let mut stranger = std::net::TcpStream::connect(cluster.address(2)).unwrap();
    stranger.write_all(b"GET / HTTP/1.1\r\n\r\n").unwrap();
    stranger.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
    let silence = stranger.read(&mut [0; 16]).unwrap_err();
    assert!(matches!(silence.kind(), std::io::ErrorKind::WouldBlock | std::io::ErrorKind::TimedOut), "{silence}");

    assert!(!heard(&cluster, 2), "a failed node sends no heartbeat");
    assert!(cluster.node(1).heard.lock().unwrap().closed.is_empty(), "connections stay open");

    cluster.node(2).gate.open();
    // Connections that dropped a request are now closed.
    eventually("node 2 answers", || ask(&cluster, 1, 2, 5_000).ok());
    eventually("node 2 is answered", || ask(&cluster, 2, 1, 5_000).ok());
    eventually("heartbeats go on", || {
        cluster.node(2).links.heartbeat(heartbeat(two, 3));
        heard(&cluster, 3).then_some(())
    });
    assert!(!heard(&cluster, 2), "what it would have sent while it was failed is lost");
}
