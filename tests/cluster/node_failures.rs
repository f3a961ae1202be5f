//! Failover tests with real processes on loopback: crashes, pauses, simulated failures and restarts.

use std::process::Stdio;
use std::time::Duration;

use image_cloud_base::config::secrets::read_cluster_key;
use image_cloud_base::time;
use image_cloud_image::{ClusterKey, ImageSizeLimits};
use image_cloud_protocol::election::ElectionCause;
use image_cloud_protocol::event::NodeEventKind;
use image_cloud_protocol::job::{EncryptionResponse, route};
use image_cloud_protocol::kv::route as kv;
use image_cloud_protocol::state_sync::RECOVER_COMMAND;
use image_cloud_protocol::status::NodeState;
use image_cloud_protocol::units::format::format_size;
use testkit::program::quote;
use testkit::signals::Signal;
use testkit::{RELAXED_TIMINGS, TestCluster, test_png, wait_for};

/// Seals an image on the given node and asserts that the cluster key unseals it to the original bytes.
async fn assert_can_seal(cluster: &TestCluster, id: u16) {
    let original = test_png(id as u8);
    let response = cluster.post(id, &format!("{}?name=p.png", route::SEAL), original.clone()).await.unwrap();
    let status = response.status();
    let body = response.bytes().await.unwrap();
    assert!(status.is_success(), "{status}: {}", String::from_utf8_lossy(&body));
    let key = read_cluster_key(&cluster.directory().join("data/cluster/cluster.key")).unwrap();
    let unsealed = image_cloud_image::unseal(&body, &ClusterKey::new(key.0), &ImageSizeLimits::default()).unwrap();
    assert!(unsealed.original == original && unsealed.name == "p.png");
}

/// E2: after `kill -9` of the coordinator, a new one is confirmed in a later term and the killed node rejoins.
#[tokio::test(flavor = "multi_thread")]
async fn killed_coordinator_is_replaced_and_rejoins() {
    let mut cluster = TestCluster::start(3, RELAXED_TIMINGS).await;
    let first = cluster.wait_until_stable().await;
    for id in 1..=3 {
        assert_can_seal(&cluster, id).await;
    }
    cluster.kill(first.node.0);
    let second = cluster.wait_until_stable_after(first.term.0).await;
    assert_ne!(first.node, second.node);
    for id in cluster.running() {
        assert_can_seal(&cluster, id).await;
    }
    cluster.spawn(first.node.0);
    let third = cluster.wait_until_stable().await;
    assert_eq!(third, second, "a rejoining node must not depose the coordinator");
    let follower = (1..=3).find(|id| ![first.node.0, second.node.0].contains(id)).unwrap();
    cluster.stop(follower).await;
    cluster.spawn(follower);
    assert_eq!(cluster.wait_until_stable().await, second, "a restarted follower must not depose the coordinator");
    for id in 1..=3 {
        assert_eq!(cluster.wait_for_status(id).await.term, second.term, "node {id}");
    }
    cluster.winners_by_term(&[1, 2, 3]).await;
    for id in 1..=3 {
        cluster.stop(id).await;
    }
}

/// E3: a coordinator paused with SIGSTOP is replaced, and follows the new one when it resumes.
#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(windows, ignore = "needs SIGSTOP")]
async fn paused_coordinator_is_replaced_and_resumes_as_follower() {
    let mut cluster = TestCluster::start(3, RELAXED_TIMINGS).await;
    let first = cluster.wait_until_stable().await;
    cluster.signal(first.node.0, Signal::STOP);
    let followers: Vec<u16> = cluster.running().into_iter().filter(|id| *id != first.node.0).collect();
    // The follower forwards the write to the paused coordinator, then retries with the new one, which commits it. It
    // holds the write for only 200 ms, so on a busy machine the caller has to retry with the same ID.
    let response = wait_for("the write has a definite outcome", async || {
        let request = testkit::http::client().post(cluster.url(followers[0]) + kv::KV);
        let request = request.bearer_auth(cluster.admin_token().secret()).header(route::REQUEST_ID, "07".repeat(16));
        let response = request.body(r#"{"operations":[{"op":"add","key":"visits","by":1}]}"#).send().await.unwrap();
        (![503, 504].contains(&response.status().as_u16())).then_some(response)
    })
    .await;
    assert_eq!(response.status().as_u16(), 200, "{}", response.text().await.unwrap());
    let second = wait_for("both followers confirm a new coordinator", async || {
        let a = cluster.status(followers[0]).await?.coordinator?;
        let b = cluster.status(followers[1]).await?.coordinator?;
        (a == b && a.term > first.term).then_some(a)
    })
    .await;
    cluster.signal(first.node.0, Signal::CONT);
    assert_eq!(cluster.wait_until_stable_after(first.term.0).await, second);
    let visits = testkit::http::get(format!("{}{}/visits", cluster.url(first.node.0), kv::KV)).await.unwrap();
    assert_eq!(visits.text().await.unwrap(), "1", "the write should be applied once");
    cluster.winners_by_term(&[1, 2, 3]).await;
    cluster.stop(first.node.0).await;
}

/// E1, E7: with real jobs running, the least loaded node is elected. The logged result lists each node's load and marks
/// the winner.
#[tokio::test(flavor = "multi_thread")]
async fn least_loaded_node_wins_and_result_is_logged() {
    let mut cluster =
        TestCluster::start(3, &format!("{RELAXED_TIMINGS}[jobs]\nworkers = 1\nsimulated_delay_ms = 60000\n")).await;
    let first = cluster.wait_until_stable().await;
    let followers: Vec<u16> = cluster.running().into_iter().filter(|id| *id != first.node.0).collect();
    let (busy, idle) = (followers[0], followers[1]);
    // Load the node with the lower ID, so that an ID tie-break cannot be mistaken for a load-based decision.
    let jobs: Vec<_> = (0..4)
        .map(|seed| {
            let (url, image) = (cluster.url(busy) + route::SEAL, test_png(seed));
            tokio::spawn(async move { testkit::http::client().post(url).body(image).send().await })
        })
        .collect();
    wait_for("the busy node's jobs cause a load above 3", async || {
        (f64::from(cluster.status(busy).await?.load_parts?.jobs) > 3.0).then_some(())
    })
    .await;
    cluster.kill(first.node.0);
    let second = cluster.wait_until_stable_after(first.term.0).await;
    assert_eq!(second.node.0, idle);
    let heading = format!("Election result, term {}", second.term);
    let result_text =
        wait_for("the result is printed", async || cluster.log(idle).split(&heading).nth(1).map(str::to_owned)).await;
    let lines: Vec<&str> = result_text.lines().filter(|line| line.trim_start().starts_with("node ")).collect();
    assert!(lines[0].contains(&format!("node {idle}")) && lines[0].contains("[COORDINATOR]"), "{lines:?}");
    assert!(lines[1].contains(&format!("node {busy}")) && !lines[1].contains("[COORDINATOR]"), "{lines:?}");
    for task in jobs {
        task.abort();
    }
}

/// A failed coordinator stops responding and is replaced. It recovers through `StateSync` and becomes Active again.
#[tokio::test(flavor = "multi_thread")]
async fn failed_node_is_unresponsive_and_recovers_via_state_sync() {
    let cluster = TestCluster::start(3, RELAXED_TIMINGS).await;
    let first = cluster.wait_until_stable().await;
    let failed = first.node.0;
    // Long enough for the other nodes to elect a new coordinator.
    cluster.inject_failure(failed, Duration::from_secs(8)).await;
    assert!(cluster.status(failed).await.is_none(), "a Failed node must not respond");
    let other = cluster.running().into_iter().find(|id| *id != failed).unwrap();
    let second = wait_for("the other nodes confirm a new coordinator", async || {
        let coordinator = cluster.status(other).await?.coordinator?;
        (coordinator.term > first.term).then_some(coordinator)
    })
    .await;
    assert_can_seal(&cluster, other).await;
    // A Failed node keeps its connections open, so only a timeout reveals the failure. Its heartbeats and its appends
    // end together, and either timeout can expire first.
    let mut events = Vec::new();
    for id in (1..=3).filter(|id| *id != failed) {
        events.extend(cluster.events(id).await.into_iter().map(|event| event.what));
    }
    let timeouts = [ElectionCause::Silence, ElectionCause::RaftSilence];
    let suspicions = timeouts.map(|cause| NodeEventKind::Suspected { coordinator: first, why: cause.to_string() });
    assert!(events.iter().any(|event| suspicions.contains(event)), "{events:?}");
    assert!(events.contains(&NodeEventKind::CoordinatorKnown { coordinator: second }), "{events:?}");
    assert_eq!(
        cluster.wait_until_stable_after(first.term.0).await,
        second,
        "the recovered node must not depose the coordinator"
    );
    let transitions: Vec<(NodeState, NodeState)> = cluster
        .events(failed)
        .await
        .into_iter()
        .filter_map(|event| match event.what {
            NodeEventKind::StateChanged { from, to, .. } => Some((from, to)),
            _ => None,
        })
        .collect();
    use NodeState::{Active, Failed, Recovering};
    assert_eq!(transitions[1..], [(Active, Failed), (Failed, Recovering), (Recovering, Active)]);
    let recovery = cluster.events(failed).await.into_iter().rev().find_map(|event| match event.what {
        NodeEventKind::Recovered { from, entries, took_ms } => Some((from, entries, took_ms)),
        _ => None,
    });
    let (from, entries, took_ms) = recovery.unwrap();
    let uptime_ms = cluster.wait_for_status(failed).await.uptime_ms;
    assert!((1..uptime_ms).contains(&took_ms), "{took_ms} should be in milliseconds");
    assert!(from.is_some_and(|from| from.0 != failed) && entries > 0, "{recovery:?}");
}

/// Jobs do not depend on the ledger: without a quorum, no coordinator is confirmed but sealing continues.
#[tokio::test(flavor = "multi_thread")]
async fn sealing_continues_without_quorum() {
    let mut cluster = TestCluster::start(3, "").await;
    let first = cluster.wait_until_stable().await;
    let survivor = cluster.running().into_iter().find(|id| *id != first.node.0).unwrap();
    // Kill both simultaneously, or the second could vote for the survivor before it dies.
    let victims: Vec<u16> = cluster.running().into_iter().filter(|id| *id != survivor).collect();
    victims.iter().for_each(|id| cluster.start_kill(*id));
    victims.iter().for_each(|id| cluster.kill(*id));
    wait_for("the survivor reports no coordinator", async || {
        cluster.status(survivor).await?.coordinator.is_none().then_some(())
    })
    .await;
    assert_can_seal(&cluster, survivor).await;

    // Invariant 41: a node that starts without a quorum cannot sync, but also accepts jobs.
    cluster.kill(survivor);
    cluster.spawn(survivor);
    wait_for("the restarted node is Active", async || {
        (cluster.status(survivor).await?.state == NodeState::Active).then_some(())
    })
    .await;
    assert_can_seal(&cluster, survivor).await;
    assert_eq!(cluster.wait_for_status(survivor).await.coordinator, None);
    cluster.spawn(first.node.0);
    cluster.wait_until_stable_after(first.term.0).await;
}

/// E5: two of three nodes fail and recover simultaneously without deadlocking.
#[tokio::test(flavor = "multi_thread")]
async fn simultaneous_recovery_of_two_nodes_does_not_deadlock() {
    let cluster = TestCluster::start(3, "").await;
    let first = cluster.wait_until_stable().await;
    let other = cluster.running().into_iter().find(|id| *id != first.node.0).unwrap();
    cluster.inject_failure(first.node.0, Duration::from_secs(1)).await;
    cluster.inject_failure(other, Duration::from_secs(1)).await;
    // The former coordinator may resume in its old term, because no election could succeed in the meantime.
    assert!(cluster.wait_until_stable().await.term >= first.term);
    cluster.winners_by_term(&[1, 2, 3]).await;
}

/// After all three nodes are killed and restarted together, they recover their logs and confirm a coordinator in a
/// later term.
#[tokio::test(flavor = "multi_thread")]
async fn full_cluster_restart_elects_coordinator() {
    let mut cluster = TestCluster::start(3, "").await;
    let first = cluster.wait_until_stable().await;
    let cluster_id = cluster.wait_for_status(1).await.cluster_id;
    for id in 1..=3 {
        cluster.kill(id);
    }
    for id in 1..=3 {
        cluster.spawn(id);
    }
    cluster.wait_until_stable_after(first.term.0).await;
    assert!(cluster_id.is_some());
    assert_eq!(cluster.wait_for_status(2).await.cluster_id, cluster_id, "the cluster ID should survive a restart");
}

/// A single-node cluster recovers from a failure even though it has no peer to sync from. Its parent process can
/// end the failure early.
#[tokio::test(flavor = "multi_thread")]
async fn single_node_recovers_from_failure() {
    let cluster = TestCluster::configure(1, "");
    let mut node = cluster.node_command(1).arg("--with-parent").stdin(Stdio::piped()).spawn();
    let active_coordinator = async || {
        let status = cluster.status(1).await?;
        if status.state == NodeState::Active { status.coordinator } else { None }
    };
    let first = wait_for("the node is Active", &active_coordinator).await;
    cluster.inject_failure(1, Duration::from_secs(500)).await;
    node.stderr_line("Active → Failed: simulated failure for 500.0 s").await;
    node.write_input(&format!("{RECOVER_COMMAND}\n"));
    assert_eq!(wait_for("the node has recovered", &active_coordinator).await, first);
    assert_can_seal(&cluster, 1).await;
}

/// E0: a wiped node could vote twice under its old ID, so it does not participate and logs how to replace it.
#[tokio::test(flavor = "multi_thread")]
async fn wiped_node_does_not_participate_and_logs_hint() {
    let mut cluster = TestCluster::start(3, RELAXED_TIMINGS).await;
    let coordinator = cluster.wait_until_stable().await;
    let wiped = cluster.running().into_iter().find(|id| *id != coordinator.node.0).unwrap();
    cluster.stop(wiped).await;
    std::fs::remove_dir_all(cluster.directory().join(format!("data/node-{wiped}"))).unwrap();
    cluster.spawn(wiped);
    let hint = format!("members replace {wiped}");
    wait_for("the wiped node logs the replacement command", async || cluster.log(wiped).contains(&hint).then_some(()))
        .await;
    // The peers reject its connections, so no election message can tell the core that it is not a member.
    let status = wait_for("the core excludes the node", async || {
        cluster.status(wiped).await.filter(|status| status.is_outsider)
    })
    .await;
    assert_eq!((status.state, status.last_log.length), (NodeState::Recovering, 0));
    assert_eq!(cluster.wait_for_status(coordinator.node.0).await.coordinator, Some(coordinator));
}

/// The `raft` strategy starts elections on Raft's own timeouts and otherwise shares its code with the default strategy.
#[tokio::test(flavor = "multi_thread")]
async fn raft_strategy_replaces_killed_coordinator() {
    let mut cluster = TestCluster::start(3, "[election]\nstrategy = \"raft\"\n").await;
    let first = cluster.wait_until_stable().await;
    cluster.kill(first.node.0);
    let second = cluster.wait_until_stable_after(first.term.0).await;
    assert_ne!(first.node, second.node);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(windows, ignore = "needs a pseudo-terminal")]
async fn node_in_a_terminal_narrates_its_election_and_failure() {
    let cluster = TestCluster::configure(1, "");
    let terminal = cluster.node_command(1).in_terminal().spawn();
    terminal.stdout_line(&format!("node 1 is listening on {}", cluster.url(1))).await;
    terminal.stdout_line("node 1 elected coordinator in term 1").await;
    terminal.stdout_line("node 1 is active").await;
    cluster.inject_failure(1, Duration::from_secs(500)).await;
    terminal.stdout_line("node 1 failed: simulated failure for 500.0 s").await;
}

/// The README sends readers to the debug log to see the election, the multicast and the state sync.
#[tokio::test(flavor = "multi_thread")]
async fn debug_log_shows_each_message_on_one_short_line() {
    let mut cluster = TestCluster::configure(2, RELAXED_TIMINGS);
    for id in [1, 2] {
        cluster.spawn_with_env(id, &[("RUST_LOG", "debug".into())]);
    }
    cluster.wait_until_stable().await;
    let client = cluster.client_command(&format!("1 2 --out {}/results", quote(cluster.directory())));
    let output = client.env("RUST_LOG", "debug").output_async().await;
    let client_log = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{client_log}");
    cluster.run_client_ok("heal").await;

    for id in [1, 2] {
        assert!(client_log.contains(&format!("client -> n{id} EncryptionRequest: job ")), "{client_log}");

        let expected = [
            " LoadQuery",
            " LoadResponse: load ",
            " Coordinator: term ",
            " StateSync: ",
            " StateSyncResponse: catch up to entry ",
            &format!("client -> n{id} EncryptionRequest: job "),
            &format!("n{id} -> client EncryptionResponse: job "),
            "no active link faults",
        ];
        for text in expected {
            wait_for(&format!("node {id} logs {text:?}"), async || cluster.log(id).contains(text).then_some(())).await;
        }
        for line in cluster.log(id).lines() {
            assert!(!line.contains(" { "), "a whole structure: {line}");
            assert!(!(line.contains("WARN") && line.contains("link faults")), "a false warning: {line}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(windows, ignore = "needs a pseudo-terminal")]
async fn node_in_a_terminal_shows_each_placed_and_finished_job() {
    let cluster = TestCluster::configure(1, "[jobs]\nsimulated_delay_ms = 5\n");
    let terminal = cluster.node_command(1).in_terminal().spawn();
    terminal.stdout_line("node 1 elected coordinator").await;
    terminal.stdout_line("node 1 is active").await;

    let job = format!(r#"{{"request_id":"{}","operation":"seal","size_bytes":3072}}"#, "07".repeat(16));
    let announcement = format!(r#"{{"requests":[{job}]}}"#);
    // The placement table learns that the node is Active only at the next tick.
    wait_for("the job is placed", async || {
        let response = cluster.post_json(1, route::ANNOUNCEMENTS, &announcement).await;
        let responses: Vec<EncryptionResponse> = response.json().await.ok()?;
        responses[0].placement
    })
    .await;
    terminal.stdout_line("3 KiB to node 1, the only one available (1: ").await;

    let image = test_png(1);
    let prefix = format!("encrypted an image of {} in ", format_size(image.len() as u64));
    let started_at = time::now();
    assert_eq!(cluster.post(1, route::SEAL, image).await.unwrap().status(), 200);
    let request_ms = time::now().since(started_at).as_secs_f64() * 1000.0;
    let line = terminal.stdout_line(&prefix).await;
    let took_ms: f64 = line.split_whitespace().nth_back(1).unwrap().parse().unwrap();
    assert!((5.0..request_ms + 1.0).contains(&took_ms), "{line}");
}
