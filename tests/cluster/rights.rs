//! View quota tests with real processes: views are never overspent or lost, despite races and node crashes.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use image_cloud_base::test_effort::quick_or_thorough;
use image_cloud_protocol::problem_details::ProblemCode;
use image_cloud_protocol::rights::{ImageAuditEntry, ImageRightsAction, genesis_hash};
use image_cloud_protocol::sharing_api::{ImageRightsActionResponse, RightsInfo, route};
use testkit::users::{TestUser, image_id, read_header, unique_request_id};
use testkit::{RELAXED_TIMINGS, TestCluster, env_or, test_png, wait_for};

/// Asserts that every user's view counts balance and that the audit hash chain is intact. Returns the audit entries.
fn verify_audit(info: &RightsInfo) -> &[ImageAuditEntry] {
    let details = info.owned.as_ref().expect("the owner should get the full details");
    for (user, right) in &details.rights {
        assert!(right.is_conserved(), "{user}: {right:?}");
    }
    let mut chain_hash = genesis_hash(info.image, &details.terms);
    for entry in &details.audit {
        assert_eq!(entry.link, entry.compute_hash(chain_hash));
        chain_hash = entry.link;
    }
    assert_eq!(chain_hash, details.link);
    &details.audit
}

/// Starts three nodes with the given configuration and registers Alice and Bob.
async fn start_with_alice_and_bob(config: &str) -> (TestCluster, TestUser, TestUser) {
    let cluster = TestCluster::start(3, config).await;
    let alice = TestUser::register(&cluster, "alice", 1).await;
    let bob = TestUser::register(&cluster, "bob", 2).await;
    (cluster, alice, bob)
}

/// Secret keys do not appear in node logs, the Raft log or snapshots, and core dumps are disabled.
#[tokio::test(flavor = "multi_thread")]
async fn secrets_do_not_leak_to_logs_or_disk() {
    let (mut cluster, alice, bob) =
        start_with_alice_and_bob(&format!("{RELAXED_TIMINGS}[log]\nsnapshot_entries = 4\n")).await;
    let sealed = alice.seal(&cluster.url(1), &test_png(1), "&to=bob%3D2").await.unwrap();
    let (header, id) = (read_header(&sealed), unique_request_id());
    let response = bob.send_action(&cluster, &header, ImageRightsAction::View, id).await.unwrap();
    let data_key = bob.extract_key(&response, id).unwrap().data_key;
    bob.send_action(&cluster, &header, ImageRightsAction::Lease { views: 1, for_ms: 60_000 }, unique_request_id())
        .await
        .unwrap();
    // Error responses are readable by anyone, so search them too.
    let mut corrupted = header.clone();
    corrupted[header.len() - 1] ^= 1;
    let mut error_bodies = Vec::new();
    for (user, header) in [(&bob, &header), (&bob, &corrupted), (&alice, &corrupted)] {
        let problem =
            user.send_action(&cluster, header, ImageRightsAction::View, unique_request_id()).await.unwrap_err();
        error_bodies.extend(serde_json::to_vec(&problem).unwrap());
    }
    let cluster_key = std::fs::read_to_string(cluster.directory().join("data/cluster/cluster.key")).unwrap();
    let token = cluster.admin_token();
    #[cfg(target_os = "linux")]
    for pid in cluster.pids() {
        let limits = std::fs::read_to_string(format!("/proc/{pid}/limits")).unwrap();
        let core_limit = limits.lines().find(|line| line.starts_with("Max core file size")).unwrap();
        assert!(core_limit.split_whitespace().filter(|word| *word == "0").count() == 2, "{core_limit}");
    }
    for node in 1..=3 {
        let snapshot = cluster.directory().join(format!("data/node-{node}/raft/snapshot/snapshot"));
        wait_for("the node has a snapshot", async || snapshot.exists().then_some(())).await;
    }
    // Stop the nodes so that they flush buffered data to disk.
    for node in 1..=3 {
        cluster.stop(node).await;
    }
    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>().into_bytes();
    let base64 = |bytes: &[u8]| base64::Engine::encode(&base64::prelude::BASE64_STANDARD, bytes).into_bytes();
    let secrets = [("alice's key", alice.secret.to_bytes()), ("bob's key", bob.secret.to_bytes())];
    let mut canaries = vec![
        ("the data key", data_key.to_vec()),
        ("the data key", hex(&data_key)),
        ("the data key", base64(&data_key)),
        ("the cluster key", cluster_key.trim().as_bytes().to_vec()),
        ("the admin token", token.secret().as_bytes().to_vec()),
    ];
    for (name, secret) in secrets {
        canaries.extend([(name, secret[..32].to_vec()), (name, hex(&secret[..32])), (name, base64(&secret))]);
    }
    for (name, canary) in &canaries {
        assert!(
            !error_bodies.windows(canary.len()).any(|window| window == canary),
            "{name} leaked into an error response"
        );
    }
    let mut searched_bytes = 0;
    let mut directories = vec![cluster.directory()];
    while let Some(directory) = directories.pop() {
        for entry in std::fs::read_dir(directory).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                // Skip the directory that is meant to hold the secrets.
                directories.extend((!path.ends_with("data/cluster")).then_some(path));
                continue;
            }
            let mut bytes = std::fs::read(&path).unwrap();
            // A log segment is preallocated with zeros.
            let padding = bytes.chunks(4096).rev().take_while(|block| *block == [0; 4096]).count();
            bytes.truncate(bytes.len() - padding * 4096);
            searched_bytes += bytes.len();
            for (name, canary) in &canaries {
                let has_leak = bytes.windows(canary.len()).any(|window| window == canary);
                assert!(!has_leak, "{name} leaked into {}", path.display());
            }
        }
    }
    assert!(searched_bytes > 10_000, "only {searched_bytes} bytes were searched");
}

/// A follower does the public-key work itself and forwards the command to the leader. Clients are not redirected.
#[tokio::test(flavor = "multi_thread")]
async fn any_node_serves_view_requests() {
    let (cluster, alice, bob) = start_with_alice_and_bob(RELAXED_TIMINGS).await;
    let leader = cluster.wait_until_stable().await.node.0;
    let sealed = alice.seal(&cluster.url(1), &test_png(1), "&to=bob%3D10").await.unwrap();
    let header = read_header(&sealed);
    for node in 1..=3 {
        let id = unique_request_id();
        let body = testkit::users::rights_request(&header, ImageRightsAction::View);
        let response = wait_for("the node has applied Bob's registration", async || {
            let request = bob.sign_json_request(route::RIGHTS, &body, id);
            match bob.send::<ImageRightsActionResponse>(&cluster.url(node), &request).await {
                // The node has not applied the registration yet.
                Err(problem) if problem.code == ProblemCode::NotLeader => None,
                response => Some(response),
            }
        });
        let response = response.await.unwrap();
        assert!(bob.extract_key(&response, id).is_some());
        assert_eq!(response.right.unwrap().left, 10 - u64::from(node), "node {node}, leader {leader}");
    }
    let info = alice.query_rights(&cluster, &header).await.unwrap();
    let nodes: BTreeSet<u16> = verify_audit(&info).iter().map(|entry| entry.node.0).collect();
    assert_eq!(nodes, BTreeSet::from([1, 2, 3]), "the audit log should record the serving node");
    assert!(bob.query_rights(&cluster, &header).await.unwrap().owned.is_none(), "a recipient must not see the others");
    cluster.assert_replicas_converge(&[1, 2, 3]).await;
}

mod slow {
    use image_cloud_base::time::unix_millis;
    use image_cloud_protocol::user::UnixMillis;

    use super::*;

    /// 64 clients race for 10 views while the leader is killed. Exactly 10 keys are released, each with an audit entry.
    /// `VIEW_RACES` sets the number of races.
    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "slow"]
    async fn racing_views_do_not_exceed_quota() {
        let races = env_or("VIEW_RACES", quick_or_thorough(1, 2));
        let (mut cluster, alice, bob) = start_with_alice_and_bob(RELAXED_TIMINGS).await;
        for race in 0..races {
            let leader = cluster.wait_until_stable().await;
            let sealed = alice.seal(&cluster.url(leader.node.0), &test_png(1), "&to=bob%3D10").await.unwrap();
            let header = read_header(&sealed);
            let urls = cluster.urls();
            let send_view = async |index: usize| {
                let (mut urls, id) = (urls.clone(), unique_request_id());
                urls.rotate_left(index % 3);
                let body = testkit::users::rights_request(&header, ImageRightsAction::View);
                (id, bob.post_with_retries_to::<ImageRightsActionResponse>(&urls, route::RIGHTS, &body, id).await)
            };
            let kill = async {
                // Vary the time of the kill between races.
                tokio::time::sleep(Duration::from_millis((race + 1) * 3 % 40)).await;
                cluster.kill(leader.node.0);
            };
            let (results, ()) = tokio::join!(join_all((0..64).map(send_view)), kill);
            let (mut granted, mut denied) = (BTreeSet::new(), 0);
            for (id, result) in results {
                match result {
                    Ok(response) => {
                        assert!(bob.extract_key(&response, id).is_some());
                        assert!(granted.insert(id));
                    }
                    Err(problem) => {
                        assert_eq!(problem.code, ProblemCode::Denied, "{problem:?}");
                        denied += 1;
                    }
                }
            }
            assert_eq!((granted.len(), denied), (10, 54), "race {race}");
            cluster.spawn(leader.node.0);
            let info = alice.query_rights(&cluster, &header).await.unwrap();
            let audited: BTreeSet<_> = verify_audit(&info).iter().map(|entry| entry.id).collect();
            assert_eq!(audited, granted, "race {race}");
            assert_eq!(info.image, image_id(&header));
        }
        cluster.wait_until_stable().await;
        cluster.assert_replicas_converge(&[1, 2, 3]).await;
    }

    /// Log order decides a race with a revocation: views before its entry succeed, and none succeed after it.
    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "slow"]
    async fn revocation_is_ordered_with_concurrent_views() {
        let (cluster, alice, bob) = start_with_alice_and_bob(RELAXED_TIMINGS).await;
        let revocations = [
            ImageRightsAction::Revoke { user: bob.user },
            ImageRightsAction::SetQuota { user: bob.user, left: 0 },
            ImageRightsAction::Expire { at: Some(UnixMillis(1)) },
        ];
        for action in revocations.repeat(quick_or_thorough(1, 2)) {
            let sealed = alice.seal(&cluster.url(1), &test_png(1), "&to=bob%3D64").await.unwrap();
            let header = read_header(&sealed);
            let body = testkit::users::rights_request(&header, ImageRightsAction::View);
            let send_view = async |_| {
                bob.post_with_retries::<ImageRightsActionResponse>(&cluster, route::RIGHTS, &body, unique_request_id())
                    .await
            };
            let revoke = alice.send_action(&cluster, &header, action, unique_request_id());
            let (results, revocation) = tokio::join!(join_all((0..32).map(send_view)), revoke);
            let revocation = revocation.unwrap();
            let mut view_count = 0;
            for response in results.into_iter().flatten() {
                assert!(response.commit <= revocation.commit, "a view succeeded after {action:?}");
                view_count += 1;
            }
            let info = alice.query_rights(&cluster, &header).await.unwrap();
            let entries = verify_audit(&info);
            let position = entries.iter().position(|entry| entry.action == action).unwrap();
            assert_eq!(
                (position, entries.len()),
                (view_count, view_count + 1),
                "all views should precede the revocation"
            );
            assert_eq!(info.owned.unwrap().rights[&bob.user].spent, view_count as u64);
        }
    }

    /// Alice grants views while Bob spends them and the leader is killed. Each grant is applied exactly once, so no view is
    /// duplicated or lost.
    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "slow"]
    async fn concurrent_grants_and_views_are_conserved() {
        let (mut cluster, alice, bob) = start_with_alice_and_bob(RELAXED_TIMINGS).await;
        let leader = cluster.wait_until_stable().await.node.0;
        let sealed = alice.seal(&cluster.url(leader), &test_png(1), "&to=bob%3D5").await.unwrap();
        let header = read_header(&sealed);
        let urls = cluster.urls();
        let view = testkit::users::rights_request(&header, ImageRightsAction::View);
        let grant = testkit::users::rights_request(&header, ImageRightsAction::Grant { user: bob.user, views: 1 });
        let send_view = async |_| {
            bob.post_with_retries_to::<ImageRightsActionResponse>(&urls, route::RIGHTS, &view, unique_request_id())
                .await
        };
        let send_grant = async |_| {
            alice
                .post_with_retries_to::<ImageRightsActionResponse>(&urls, route::RIGHTS, &grant, unique_request_id())
                .await
        };
        let kill = async {
            tokio::time::sleep(Duration::from_millis(10)).await;
            cluster.kill(leader);
        };
        let (view_results, grant_results, ()) =
            tokio::join!(join_all((0..48).map(send_view)), join_all((0..20).map(send_grant)), kill);
        assert!(grant_results.iter().all(Result::is_ok), "{grant_results:?}");
        let view_count = view_results.iter().flatten().count() as u64;
        let info = alice.query_rights(&cluster, &header).await.unwrap();
        verify_audit(&info);
        let right = info.owned.unwrap().rights[&bob.user];
        assert_eq!((right.granted, right.spent, right.left), (25, view_count, 25 - view_count));
        for _ in view_count..25 {
            bob.view(&cluster, &sealed).await.unwrap();
        }
        assert_eq!(bob.view(&cluster, &sealed).await.unwrap_err().code, ProblemCode::Denied);
    }

    /// Expiry is enforced across a leader change: views succeed only before the expiry time. Clearing the expiry restores
    /// access.
    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "slow"]
    async fn expiry_is_enforced_by_entry_timestamp() {
        let (mut cluster, alice, bob) = start_with_alice_and_bob(RELAXED_TIMINGS).await;
        let leader = cluster.wait_until_stable().await.node.0;
        let sealed = alice.seal(&cluster.url(leader), &test_png(1), "&to=bob%3D1000000").await.unwrap();
        let header = read_header(&sealed);
        let expiry = UnixMillis(unix_millis() + 600);
        alice
            .send_action(&cluster, &header, ImageRightsAction::Expire { at: Some(expiry) }, unique_request_id())
            .await
            .unwrap();
        let urls = cluster.urls();
        let body = testkit::users::rights_request(&header, ImageRightsAction::View);
        let view_until_denied = async |_| {
            let mut granted = BTreeSet::new();
            loop {
                let id = unique_request_id();
                match bob.post_with_retries_to::<ImageRightsActionResponse>(&urls, route::RIGHTS, &body, id).await {
                    Ok(_) => granted.insert(id),
                    Err(problem) => break (granted, problem),
                };
            }
        };
        let kill = async {
            tokio::time::sleep(Duration::from_millis(100)).await;
            cluster.kill(leader);
        };
        let (results, ()) = tokio::join!(join_all((0..8).map(view_until_denied)), kill);
        let mut granted = BTreeSet::new();
        for (request_ids, problem) in results {
            assert!(problem.code == ProblemCode::Denied && problem.detail.contains("expired"), "{problem:?}");
            granted.extend(request_ids);
        }
        let info = alice.query_rights(&cluster, &header).await.unwrap();
        let views: Vec<_> =
            verify_audit(&info).iter().filter(|entry| entry.action == ImageRightsAction::View).collect();
        assert!(views.iter().all(|entry| entry.at < expiry), "a view succeeded after the expiry");
        assert_eq!(views.iter().map(|entry| entry.id).collect::<BTreeSet<_>>(), granted);
        alice
            .send_action(&cluster, &header, ImageRightsAction::Expire { at: None }, unique_request_id())
            .await
            .unwrap();
        bob.view(&cluster, &sealed).await.unwrap();
    }

    /// The leader is killed after replicating a view but before responding. The next leader serves the retry from the same
    /// entry, so only one view is spent.
    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "slow"]
    async fn replicated_view_is_served_by_next_leader() {
        let (mut cluster, alice, bob) = start_with_alice_and_bob(RELAXED_TIMINGS).await;
        // The test cannot control when the entry is sent, so it retries until it hits that window.
        for attempt in 1.. {
            let leader = cluster.wait_until_stable().await.node.0;
            let followers =
                (1..=3).filter(|node| *node != leader).map(|node| node.to_string()).collect::<Vec<_>>().join(",");
            let sealed = alice.seal(&cluster.url(leader), &test_png(1), "&to=bob%3D2").await.unwrap();
            let (header, id) = (read_header(&sealed), unique_request_id());
            let body = testkit::users::rights_request(&header, ImageRightsAction::View);
            cluster.run_client_ok(&format!("slow {leader}/{followers} --delay 80ms")).await;
            let url = cluster.url(leader);
            let request = bob.sign_json_request(route::RIGHTS, &body, id);
            let first_attempt = bob.send::<ImageRightsActionResponse>(&url, &request);
            let kill = async {
                tokio::time::sleep(Duration::from_millis(120)).await;
                cluster.kill(leader);
            };
            let (first_result, ()) = tokio::join!(first_attempt, kill);
            let response = bob
                .post_with_retries_to::<ImageRightsActionResponse>(&cluster.urls(), route::RIGHTS, &body, id)
                .await
                .unwrap();
            assert!(bob.extract_key(&response, id).is_some());
            let right = response.right.unwrap();
            assert_eq!((right.spent, right.left), (1, 1));
            let info = alice.query_rights(&cluster, &header).await.unwrap();
            let entries = verify_audit(&info);
            assert_eq!((entries.len(), entries[0].id), (1, id));
            if first_result.is_ok() {
                assert_eq!(entries[0].node.0, leader, "the leader responded without a quorum");
            }
            // If the test was delayed, the leader was killed too late.
            let survived_crash = first_result.is_err() && entries[0].node.0 == leader;
            cluster.spawn(leader);
            cluster.wait_until_stable().await;
            cluster.run_client_ok("heal").await;
            if survived_crash {
                break;
            }
            assert!(attempt < 20, "never killed the leader between replication and response");
        }
    }
}
