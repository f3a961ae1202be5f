//! View quota tests with real processes: views are never overspent or lost, despite races and node crashes.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use image_cloud_base::protocol::problem::ProblemCode;
use image_cloud_base::protocol::rights::{AuditEntry, ImageAction, first_link};
use image_cloud_base::protocol::sharing::{Look, RightsAnswer, route};
use image_cloud_base::protocol::user::Date;
use image_cloud_base::time::unix_millis;
use testkit::users::{Person, fresh_id, header_of, image_id};
use testkit::{PATIENT, TestCluster, from_environment, picture};

/// Asserts that every user's view counts balance and that the audit hash chain is intact. Returns the audit entries.
fn check(look: &Look) -> &[AuditEntry] {
    let owned = look.owned.as_ref().expect("the owner sees it all");
    for (user, right) in &owned.rights {
        assert!(right.is_conserved(), "{user}: {right:?}");
    }
    let mut link = first_link(look.image, &owned.terms);
    for entry in &owned.audit {
        assert_eq!(entry.link, entry.link_behind(link));
        link = entry.link;
    }
    assert_eq!(link, owned.link);
    &owned.audit
}

/// Starts three nodes with the given configuration and registers Alice and Bob.
async fn alice_and_bob(config: &str) -> (TestCluster, Person, Person) {
    let cluster = TestCluster::start(3, config).await;
    let alice = Person::register(&cluster, "alice", 1).await;
    let bob = Person::register(&cluster, "bob", 2).await;
    (cluster, alice, bob)
}

/// The scenario from docs/sharing.md: Bob can view the image up to his quota, and Alice's changes take effect
/// immediately.
#[tokio::test(flavor = "multi_thread")]
async fn named_people_open_it_as_often_as_they_may() {
    let (cluster, alice, bob) = alice_and_bob(PATIENT).await;
    let carol = Person::register(&cluster, "carol", 3).await;
    let original = picture(1);
    let sealed = alice.seal(&cluster.url(1), &original, "&to=bob%3D2,Carol%3D1").await.unwrap();
    let header = header_of(&sealed);

    assert_eq!(bob.view(&cluster, &sealed).await.unwrap(), original, "bit for bit");
    assert_eq!(bob.view(&cluster, &sealed).await.unwrap(), original);
    assert_eq!(bob.view(&cluster, &sealed).await.unwrap_err().code, ProblemCode::Denied);
    assert_eq!(alice.view(&cluster, &sealed).await.unwrap(), original, "her own views are not counted");

    let grant = ImageAction::Grant { user: bob.user, views: 1 };
    alice.act(&cluster, &header, grant, fresh_id()).await.unwrap();
    assert_eq!(bob.view(&cluster, &sealed).await.unwrap(), original);
    alice.act(&cluster, &header, ImageAction::Revoke { user: carol.user }, fresh_id()).await.unwrap();
    let refused = carol.view(&cluster, &sealed).await.unwrap_err();
    assert!(refused.detail.contains("taken"), "{refused:?}");

    let look = bob.look(&cluster, &header).await.unwrap();
    assert_eq!((look.right.unwrap().left, look.right.unwrap().spent), (0, 3));
    assert!(look.owned.is_none(), "who else may open it is not bob's business");
    let look = alice.look(&cluster, &header).await.unwrap();
    assert_eq!(check(&look).len(), 5);
    cluster.replicas_are_equal(&[1, 2, 3]).await;
}

/// Secret keys do not appear in node logs, the Raft log or snapshots, and core dumps are disabled.
#[tokio::test(flavor = "multi_thread")]
async fn no_secret_is_in_a_log_or_on_a_nodes_disk() {
    let (mut cluster, alice, bob) = alice_and_bob(&format!("{PATIENT}[log]\nsnapshot_entries = 4\n")).await;
    let sealed = alice.seal(&cluster.url(1), &picture(1), "&to=bob%3D2").await.unwrap();
    let (header, id) = (header_of(&sealed), fresh_id());
    let answer = bob.act(&cluster, &header, ImageAction::View, id).await.unwrap();
    let data_key = bob.key_in(&answer, id).unwrap().data_key;
    bob.act(&cluster, &header, ImageAction::Lease { views: 1, for_ms: 60_000 }, fresh_id()).await.unwrap();
    // Error responses are readable by anyone, so search them too.
    let mut wrong = header.clone();
    wrong[header.len() - 1] ^= 1;
    let mut told = Vec::new();
    for (who, header) in [(&bob, &header), (&bob, &wrong), (&alice, &wrong)] {
        let refused = who.act(&cluster, header, ImageAction::View, fresh_id()).await.unwrap_err();
        told.extend(serde_json::to_vec(&refused).unwrap());
    }
    let cluster_key = std::fs::read_to_string(cluster.directory().join("data/cluster/cluster.key")).unwrap();
    let token = cluster.admin_token();
    for pid in cluster.pids() {
        let limits = std::fs::read_to_string(format!("/proc/{pid}/limits")).unwrap();
        let core = limits.lines().find(|line| line.starts_with("Max core file size")).unwrap();
        assert!(core.split_whitespace().filter(|word| *word == "0").count() == 2, "{core}");
    }
    // Stop the nodes so that they flush buffered data to disk.
    for node in 1..=3 {
        cluster.stop(node).await;
    }
    let hexadecimal = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>().into_bytes();
    let base64 = |bytes: &[u8]| base64::Engine::encode(&base64::prelude::BASE64_STANDARD, bytes).into_bytes();
    let secrets = [("alice's", alice.secret.to_bytes()), ("bob's", bob.secret.to_bytes())];
    let mut canaries = vec![
        ("the data key", data_key.to_vec()),
        ("the data key", hexadecimal(&data_key)),
        ("the data key", base64(&data_key)),
        ("the cluster key", cluster_key.trim().as_bytes().to_vec()),
        ("the admin token", token.secret().as_bytes().to_vec()),
    ];
    for (whose, secret) in secrets {
        canaries.extend([
            (whose, secret[..32].to_vec()),
            (whose, hexadecimal(&secret[..32])),
            (whose, base64(&secret)),
        ]);
    }
    for (whose, canary) in &canaries {
        assert!(!told.windows(canary.len()).any(|window| window == canary), "{whose} key is in a refusal");
    }
    let (mut searched, mut snapshots) = (0, 0);
    let mut places = vec![cluster.directory()];
    while let Some(place) = places.pop() {
        for entry in std::fs::read_dir(place).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                // Skip the directory that is meant to hold the secrets.
                places.extend((!path.ends_with("data/cluster")).then_some(path));
                continue;
            }
            let mut bytes = std::fs::read(&path).unwrap();
            // A log segment is preallocated with zeros.
            let padding = bytes.chunks(4096).rev().take_while(|block| *block == [0; 4096]).count();
            bytes.truncate(bytes.len() - padding * 4096);
            searched += bytes.len();
            snapshots += usize::from(path.ends_with("snapshot"));
            for (whose, canary) in &canaries {
                let found = bytes.windows(canary.len()).any(|window| window == canary);
                assert!(!found, "{whose} key is in {}", path.display());
            }
        }
    }
    assert_eq!(snapshots, 3, "one of each node");
    assert!(searched > 10_000, "hardly anything was searched: {searched} bytes");
}

/// A follower does the public-key work itself and forwards the command to the leader. Clients are not redirected.
#[tokio::test(flavor = "multi_thread")]
async fn any_node_answers_a_view_while_the_leader_orders() {
    let cluster = TestCluster::start(3, "").await;
    let leader = cluster.settled().await.node.0;
    let alice = Person::register(&cluster, "alice", 1).await;
    let bob = Person::register(&cluster, "bob", 2).await;
    let sealed = alice.seal(&cluster.url(1), &picture(1), "&to=bob%3D10").await.unwrap();
    let header = header_of(&sealed);
    for node in 1..=3 {
        let id = fresh_id();
        let body = testkit::users::rights_request(&header, ImageAction::View);
        let answer = testkit::wait_for("the node knows bob", async || {
            let asked = bob.ask_json(route::RIGHTS, &body, id);
            match bob.send::<RightsAnswer>(&cluster.url(node), &asked).await {
                // The node has not applied the registration yet.
                Err(problem) if problem.code == ProblemCode::NotLeader => None,
                answer => Some(answer),
            }
        });
        let answer = answer.await.unwrap();
        assert!(bob.key_in(&answer, id).is_some());
        assert_eq!(answer.right.unwrap().left, 10 - u64::from(node), "node {node}; {leader} leads");
    }
    let look = alice.look(&cluster, &header).await.unwrap();
    let nodes: BTreeSet<u16> = check(&look).iter().map(|entry| entry.node.0).collect();
    assert_eq!(nodes, BTreeSet::from([1, 2, 3]), "the audit says who was asked");
}

/// 64 clients race for 10 views while the leader is killed. Exactly 10 keys are released, each with an audit entry.
/// `VIEW_RACES` sets the number of races (default: 2).
#[tokio::test(flavor = "multi_thread")]
async fn readers_who_race_get_exactly_the_views_there_are() {
    let races = from_environment("VIEW_RACES", 2);
    let (mut cluster, alice, bob) = alice_and_bob(PATIENT).await;
    for race in 0..races {
        let leader = cluster.settled().await;
        let sealed = alice.seal(&cluster.url(leader.node.0), &picture(1), "&to=bob%3D10").await.unwrap();
        let header = header_of(&sealed);
        let urls = cluster.urls();
        let read = async |reader: usize| {
            let (mut urls, id) = (urls.clone(), fresh_id());
            urls.rotate_left(reader % 3);
            let body = testkit::users::rights_request(&header, ImageAction::View);
            (id, bob.until_decided_at::<RightsAnswer>(&urls, route::RIGHTS, &body, id).await)
        };
        let kill = async {
            // Vary the time of the kill between races.
            tokio::time::sleep(Duration::from_millis(race * 3 % 40)).await;
            cluster.kill(leader.node.0);
        };
        let (decided, ()) = tokio::join!(join_all((0..64).map(read)), kill);
        let (mut opened, mut refused) = (BTreeSet::new(), 0);
        for (id, decided) in decided {
            match decided {
                Ok(answer) => {
                    assert!(bob.key_in(&answer, id).is_some());
                    assert!(opened.insert(id));
                }
                Err(problem) => {
                    assert_eq!(problem.code, ProblemCode::Denied, "{problem:?}");
                    refused += 1;
                }
            }
        }
        assert_eq!((opened.len(), refused), (10, 54), "race {race}");
        cluster.spawn(leader.node.0);
        let look = alice.look(&cluster, &header).await.unwrap();
        let written: BTreeSet<_> = check(&look).iter().map(|entry| entry.id).collect();
        assert_eq!(written, opened, "race {race}");
        assert_eq!(look.image, image_id(&header));
    }
    cluster.settled().await;
    cluster.replicas_are_equal(&[1, 2, 3]).await;
}

/// Log order decides a race with a revocation: views before its entry succeed, and none succeed after it.
#[tokio::test(flavor = "multi_thread")]
async fn what_is_taken_away_parts_the_views_before_it_from_those_after_it() {
    let (cluster, alice, bob) = alice_and_bob(PATIENT).await;
    let takes_away = [
        ImageAction::Revoke { user: bob.user },
        ImageAction::SetQuota { user: bob.user, left: 0 },
        ImageAction::Expire { at: Some(Date(1)) },
    ];
    for action in takes_away.into_iter().cycle().take(6) {
        let sealed = alice.seal(&cluster.url(1), &picture(1), "&to=bob%3D64").await.unwrap();
        let header = header_of(&sealed);
        let body = testkit::users::rights_request(&header, ImageAction::View);
        let read = async |_| bob.until_decided::<RightsAnswer>(&cluster, route::RIGHTS, &body, fresh_id()).await;
        let taking = alice.act(&cluster, &header, action, fresh_id());
        let (decided, taken) = tokio::join!(join_all((0..32).map(read)), taking);
        let (taken, mut opened) = (taken.unwrap(), 0);
        for answer in decided.into_iter().flatten() {
            assert!(answer.commit <= taken.commit, "a view after {action:?}");
            opened += 1;
        }
        let look = alice.look(&cluster, &header).await.unwrap();
        let entries = check(&look);
        let place = entries.iter().position(|entry| entry.action == action).unwrap();
        assert_eq!((place, entries.len()), (opened, opened + 1), "all views stand before it");
        assert_eq!(look.owned.unwrap().rights[&bob.user].spent, opened as u64);
    }
}

/// Alice grants views while Bob spends them and the leader is killed. Each grant is applied exactly once, so no view is
/// duplicated or lost.
#[tokio::test(flavor = "multi_thread")]
async fn views_that_are_granted_while_others_are_spent_are_all_there() {
    let (mut cluster, alice, bob) = alice_and_bob(PATIENT).await;
    let leader = cluster.settled().await.node.0;
    let sealed = alice.seal(&cluster.url(leader), &picture(1), "&to=bob%3D5").await.unwrap();
    let header = header_of(&sealed);
    let urls = cluster.urls();
    let view = testkit::users::rights_request(&header, ImageAction::View);
    let grant = testkit::users::rights_request(&header, ImageAction::Grant { user: bob.user, views: 1 });
    let read = async |_| bob.until_decided_at::<RightsAnswer>(&urls, route::RIGHTS, &view, fresh_id()).await;
    let add = async |_| alice.until_decided_at::<RightsAnswer>(&urls, route::RIGHTS, &grant, fresh_id()).await;
    let kill = async {
        tokio::time::sleep(Duration::from_millis(10)).await;
        cluster.kill(leader);
    };
    let (read, added, ()) = tokio::join!(join_all((0..48).map(read)), join_all((0..20).map(add)), kill);
    assert!(added.iter().all(Result::is_ok), "{added:?}");
    let opened = read.iter().flatten().count() as u64;
    let look = alice.look(&cluster, &header).await.unwrap();
    check(&look);
    let right = look.owned.unwrap().rights[&bob.user];
    assert_eq!((right.granted, right.spent, right.left), (25, opened, 25 - opened));
    for _ in opened..25 {
        bob.view(&cluster, &sealed).await.unwrap();
    }
    assert_eq!(bob.view(&cluster, &sealed).await.unwrap_err().code, ProblemCode::Denied);
}

/// Expiry is enforced across a leader change: views succeed only before the expiry time. Clearing the expiry restores
/// access.
#[tokio::test(flavor = "multi_thread")]
async fn an_expiry_parts_the_views_by_the_date_of_their_entries() {
    let (mut cluster, alice, bob) = alice_and_bob(PATIENT).await;
    let leader = cluster.settled().await.node.0;
    let sealed = alice.seal(&cluster.url(leader), &picture(1), "&to=bob%3D1000000").await.unwrap();
    let header = header_of(&sealed);
    let end = Date(unix_millis() + 600);
    alice.act(&cluster, &header, ImageAction::Expire { at: Some(end) }, fresh_id()).await.unwrap();
    let urls = cluster.urls();
    let body = testkit::users::rights_request(&header, ImageAction::View);
    let read_on = async |_| {
        let mut opened = BTreeSet::new();
        loop {
            let id = fresh_id();
            match bob.until_decided_at::<RightsAnswer>(&urls, route::RIGHTS, &body, id).await {
                Ok(_) => opened.insert(id),
                Err(problem) => break (opened, problem),
            };
        }
    };
    let kill = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        cluster.kill(leader);
    };
    let (readers, ()) = tokio::join!(join_all((0..8).map(read_on)), kill);
    let mut opened = BTreeSet::new();
    for (mine, problem) in readers {
        assert!(problem.code == ProblemCode::Denied && problem.detail.contains("expired"), "{problem:?}");
        opened.extend(mine);
    }
    let look = alice.look(&cluster, &header).await.unwrap();
    let views: Vec<_> = check(&look).iter().filter(|entry| entry.action == ImageAction::View).collect();
    assert!(views.iter().all(|entry| entry.at < end), "a view behind the end");
    assert_eq!(views.iter().map(|entry| entry.id).collect::<BTreeSet<_>>(), opened);
    alice.act(&cluster, &header, ImageAction::Expire { at: None }, fresh_id()).await.unwrap();
    bob.view(&cluster, &sealed).await.unwrap();
}

/// The leader is killed after replicating a view but before responding. The next leader serves the retry from the same
/// entry, so only one view is spent.
#[tokio::test(flavor = "multi_thread")]
async fn a_view_that_outlives_its_leader_is_answered_by_the_next_one() {
    let (mut cluster, alice, bob) = alice_and_bob(PATIENT).await;
    // The test cannot control when the entry is sent, so it retries until it hits that window.
    for attempt in 1.. {
        let leader = cluster.settled().await.node.0;
        let others = (1..=3).filter(|node| *node != leader).map(|node| node.to_string()).collect::<Vec<_>>().join(",");
        let sealed = alice.seal(&cluster.url(leader), &picture(1), "&to=bob%3D2").await.unwrap();
        let (header, id) = (header_of(&sealed), fresh_id());
        let body = testkit::users::rights_request(&header, ImageAction::View);
        cluster.done(&format!("slow {leader}/{others} --delay 80ms")).await;
        let url = cluster.url(leader);
        let asked = bob.ask_json(route::RIGHTS, &body, id);
        let ask = bob.send::<RightsAnswer>(&url, &asked);
        let kill = async {
            tokio::time::sleep(Duration::from_millis(120)).await;
            cluster.kill(leader);
        };
        let (unanswered, ()) = tokio::join!(ask, kill);
        let answer = bob.until_decided_at::<RightsAnswer>(&cluster.urls(), route::RIGHTS, &body, id).await.unwrap();
        assert!(bob.key_in(&answer, id).is_some());
        let right = answer.right.unwrap();
        assert_eq!((right.spent, right.left), (1, 1));
        let look = alice.look(&cluster, &header).await.unwrap();
        let entries = check(&look);
        assert_eq!((entries.len(), entries[0].id), (1, id));
        if unanswered.is_ok() {
            assert_eq!(entries[0].node.0, leader, "an answer without a majority");
        }
        // If the test was delayed, the leader was killed too late.
        let outlived = unanswered.is_err() && entries[0].node.0 == leader;
        cluster.spawn(leader);
        cluster.settled().await;
        cluster.done("heal").await;
        if outlived {
            break;
        }
        assert!(attempt < 20, "the moment was not met");
    }
}
