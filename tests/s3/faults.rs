//! Each fault of the store gives a clear error and deletes nothing, and the rest of the cluster carries on.

use std::fs;
use std::time::Duration;

use testkit::namespaces::run_test;
use testkit::program::quote;
use testkit::s3::SECRET_KEY;
use testkit::share_link::ShareLinkClient;
use testkit::wait_for;
use tokio::time::timeout;

use super::fixture::{FAST_COLLECTION, LOCATION, NODES, S3Fixture, run};

/// Returns a PNG that needs a multipart upload.
fn large_png() -> Vec<u8> {
    let mut pixels = vec![0; 2048 * 2048 * 3];
    blake3::Hasher::new().finalize_xof().fill(&mut pixels);
    let mut file = Vec::new();
    let mut encoder = png::Encoder::new(&mut file, 2048, 2048);
    encoder.set_color(png::ColorType::Rgb);
    encoder.set_compression(png::Compression::NoCompression);
    encoder.write_header().unwrap().write_image_data(&pixels).unwrap();
    file
}

#[track_caller]
fn assert_explains(output: &str, reason: &str) {
    println!("{output}");
    assert!(output.contains(reason) && output.contains("hint: "), "expected {reason:?} and a hint: {output}");
}

#[test]
fn misconfigured_nodes_explain_the_problem_and_change_nothing() {
    run_test(module_path!(), "misconfigured_nodes_explain_the_problem_and_change_nothing", async || {
        let mut fixture = S3Fixture::start_on_bucket().await;
        fixture.share(0..2).await;
        let owner = fixture.store.get("family/cluster.id").await;
        let other_owner: Vec<u8> =
            owner.iter().map(|byte| if byte.is_ascii_hexdigit() { b'1' } else { *byte }).collect();
        fixture.store.put("other/cluster.id", &other_owner).await;
        fixture.store.put(&format!("other/{}", "a".repeat(64)), b"another cluster's blob").await;
        let objects = fixture.keys().await;
        // A directory to migrate.
        let source = fixture.sharing.path("kept");
        fs::create_dir(&source).unwrap();
        fs::write(source.join("cluster.id"), owner).unwrap();
        fs::write(source.join(blake3::hash(b"blob").to_string()), b"blob").unwrap();

        fixture.kill_all();
        fixture.store.proxy.take_requests();
        for variable in ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"] {
            let node = fixture.command("1").env_remove(variable);
            let (code, output) = run(node).await;
            assert_eq!(code, 2);
            assert_explains(&output, &format!("{variable} is not set"));
        }
        assert_eq!(fixture.store.proxy.take_requests(), [""; 0]);

        for (location, secret_key, reason) in [
            (LOCATION, "wrong-secret", "403 Forbidden"),
            ("s3://missing/family", SECRET_KEY, "NoSuchBucket"),
            ("s3://photos/other", SECRET_KEY, "belongs to another cluster"),
        ] {
            fixture.location = location;
            fixture.environment = vec![FAST_COLLECTION, ("AWS_SECRET_ACCESS_KEY", secret_key)];
            fixture.restart_all().await;
            fixture.wait_for_warning(reason).await;
            wait_for("`cloud-node ready` gives the reason", async || {
                fixture.cloud_node(4, "ready").await.contains(reason).then_some(())
            })
            .await;
            assert_explains(&fixture.sharing.run_expecting(1, &fixture.share_command(2..3)).await, reason);
            let migrate = format!("migrate-images {location} --from {}", quote(&source));
            assert_explains(&fixture.cloud_node(1, &migrate).await, reason);
            fixture.assert_cluster_carries_on().await;
            assert_eq!(fixture.keys().await, objects);
            assert_eq!(fixture.store.get("other/cluster.id").await, other_owner);
            for log in NODES.map(|id| fixture.sharing.cluster.log(id)) {
                assert!(!log.contains(secret_key) && !log.contains("has lost"));
            }
        }

        (fixture.location, fixture.environment) = (LOCATION, Vec::new());
        fixture.restart_all().await;
        fixture.share(2..3).await;
        fixture.assert_bob_opens(0..3).await;
    });
}

#[test]
fn listing_that_fails_on_its_second_page_deletes_nothing() {
    run_test(module_path!(), "listing_that_fails_on_its_second_page_deletes_nothing", async || {
        let mut fixture = S3Fixture::start_on_bucket().await;
        fixture.share(0..2).await;
        // Each page has an unreferenced blob.
        let orphans = ["0", "f"].map(|digit| digit.repeat(64));
        fixture.store.put("family/1-other-[0001-1000]", b"").await;
        for orphan in &orphans {
            fixture.store.put(&format!("family/{orphan}"), b"orphan").await;
        }
        let mut keys = fixture.keys().await;

        fixture.store.proxy.fail_requests("continuation-token");
        fixture.environment = vec![FAST_COLLECTION];
        fixture.restart_all().await;
        fixture.wait_for_warning("cannot list the objects").await;
        fixture.assert_cluster_carries_on().await;
        fixture.wait_for_warning("cannot list the objects").await;
        fixture.assert_bob_opens(0..2).await;
        assert_eq!(fixture.keys().await, keys);

        fixture.store.proxy.clear_faults();
        for orphan in &orphans {
            keys.remove(&format!("family/{orphan}"));
            keys.insert(format!("family/quarantine/{orphan}"));
        }
        wait_for("only the orphans are quarantined", async || (fixture.keys().await == keys).then_some(())).await;
        assert_eq!(fixture.store.get(&format!("family/quarantine/{}", orphans[0])).await, b"orphan");
    });
}

#[test]
fn visitor_of_a_link_is_told_to_retry_while_the_store_fails() {
    run_test(module_path!(), "visitor_of_a_link_is_told_to_retry_while_the_store_fails", async || {
        let fixture = S3Fixture::start_on_bucket().await;
        let url = fixture.sharing.run_client("share @photo.png --link Grandma=3 --user alice").await.1;
        let link = ShareLinkClient::new(&fixture.sharing, &url);
        let list = link.status().await.unwrap().list.to_string();

        fixture.store.proxy.fail_requests("GET /photos/family/");
        let problem: serde_json::Value = serde_json::from_slice(&link.fetch_blob(&list).await).unwrap();
        assert_eq!(problem["status"], 503, "{problem}");
        assert!(!problem.to_string().contains("photos") && !problem.to_string().contains("AWS"), "{problem}");

        fixture.store.proxy.clear_faults();
        wait_for("a retry succeeds", async || {
            (blake3::hash(&link.fetch_blob(&list).await).to_string() == list).then_some(())
        })
        .await;
    });
}

#[test]
fn store_that_dies_mid_upload_or_corrupts_an_object_is_reported() {
    run_test(module_path!(), "store_that_dies_mid_upload_or_corrupts_an_object_is_reported", async || {
        let mut fixture = S3Fixture::start_on_bucket().await;
        fixture.share(0..1).await;
        let (keys, first_blob) = (fixture.keys().await, fixture.blob_keys().await.pop_first().unwrap());
        let backup = quote(fixture.sharing.path("all.icb"));
        fixture.sharing.cluster.run_client_ok(&format!("backup {backup}")).await;

        // The store dies during the second part.
        let (large, share_large) = (large_png(), "share @large.png --to bob=9 --user alice");
        fs::write(fixture.sharing.path("large.png"), &large).unwrap();
        fixture.store.proxy.stall_after(7 << 20);
        let mut share = Box::pin(fixture.sharing.run_expecting(1, share_large));
        // `.ci/s3` uses unoptimized binaries. On a busy machine, encrypting this image can take them longer than
        // `wait_for` allows, so wait for as long as the client runs.
        while !fixture.store.proxy.is_stalled() {
            if let Ok(stderr) = timeout(Duration::from_millis(50), &mut share).await {
                panic!("the share failed before its second part: {stderr}");
            }
        }
        fixture.store.kill();
        fixture.store.proxy.clear_faults();
        let stderr = share.await;
        assert_explains(&stderr, &format!("cannot access {LOCATION}"));
        fixture.wait_for_warning(&format!("cannot access {LOCATION}")).await;
        fixture.assert_cluster_carries_on().await;

        // The nodes recover without a restart.
        fixture.store.restart().await;
        assert_eq!(fixture.keys().await, keys);
        assert!(!fixture.wait_until_ready().await.contains("lost"));
        fixture.sharing.run_ok(share_large).await;
        fixture.sharing.run_ok("fetch 2 --user bob -o @bob/").await;
        fixture.sharing.run_ok("view @bob/locked_large.png --user bob -o @bob/large.png").await;
        assert!(fixture.sharing.read("bob/large.png") == large);

        let mut content = fixture.store.get(&first_blob).await;
        content[100] ^= 1;
        fixture.store.put(&first_blob, &content).await;
        let (code, _, stderr) = fixture.sharing.run_client("fetch 1 --user bob -o @bob/").await;
        println!("{stderr}");
        assert!(code != 0 && !fixture.sharing.path("bob/locked_0.png").exists());
        fixture.wait_for_warning("corrupt").await;
        assert_eq!(fixture.store.get(&first_blob).await, content);
        fixture.cloud_node(0, &format!("restore {backup} --images-only")).await;
        assert!(!fixture.wait_until_ready().await.contains("lost"));
        fixture.assert_bob_opens(0..1).await;
    });
}
