//! A command that takes access away ends with what stays open, and `client images --to` lists it. `histories.rs`
//! generates the cases; this file has the wording, the limits and the failures.

mod histories;

use std::fs;

use serde_json::Value;
use testkit::{SharingFixture, test_png};

/// Shares new contents under `path`, and returns the prefix of the encrypted file's ID.
async fn share(fixture: &SharingFixture, path: &str, seed: u8, options: &str) -> String {
    fs::create_dir_all(fixture.path(path).parent().unwrap()).unwrap();
    fs::write(fixture.path(path), test_png(seed)).unwrap();
    let output = fixture.run_ok(&format!("share @{path} {options} --json --user alice")).await;
    let result: Value = serde_json::from_str(output.lines().next().unwrap()).unwrap();
    result["image"].as_str().unwrap_or_default().chars().take(12).collect()
}

/// Returns the prefixes of the IDs that `client images --to` lists.
async fn listed_for(fixture: &SharingFixture, name: &str) -> Vec<String> {
    let output = fixture.run_ok(&format!("images --to {name} -o json --user alice")).await;
    let images: Vec<Value> = serde_json::from_str(output.lines().next().unwrap()).unwrap();
    images.iter().map(|image| image["image"].as_str().unwrap()[..12].to_owned()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn warning_lists_ten_versions_with_the_same_contents_first_and_note_names_three_others() {
    let fixture = SharingFixture::start(&["alice", "bob"]).await;
    for seed in 1..=11 {
        fs::create_dir_all(fixture.path(&format!("all/{seed}"))).unwrap();
        fs::write(fixture.path(&format!("all/{seed}/a.jpeg")), test_png(seed)).unwrap();
    }
    for seed in 21..=24 {
        fs::write(fixture.path(&format!("all/other{seed}.png")), test_png(seed)).unwrap();
    }
    fixture.run_ok("share @all --recursive --to bob=2 --user alice").await;
    let copy = share(&fixture, "best/z.png", 30, "--to bob=2 --expires 1d").await;
    share(&fixture, "trip/a.png", 30, "--to bob=2").await;

    let output = fixture.run_ok("revoke @trip/locked_a.png bob --user alice").await;
    let (warning, note) = output.split_once("note: ").expect(&output);
    let listed: Vec<&str> = warning.lines().filter(|line| line.contains("locked_")).collect();
    assert!(listed.len() == 10 && listed[0].contains(&copy) && listed[0].contains("z.png, until "), "{output}");
    assert!(warning.contains("12 possible versions") && warning.contains("and 2 more"), "{output}");
    assert!(warning.contains("`client revoke ID bob --user alice`"), "{output}");
    assert!(note.contains("4 other images") && note.matches(".png").count() == 3, "{output}");
    assert!(note.contains("`client images --to bob --user alice`"), "{output}");
}

#[tokio::test(flavor = "multi_thread")]
async fn check_follows_every_result_except_a_usage_error_or_an_outage() {
    let mut fixture = SharingFixture::start(&["alice", "bob"]).await;
    share(&fixture, "trip/a.png", 1, "--to bob=2").await;
    let open = share(&fixture, "trip/a.png", 2, "--to bob=2").await;
    fixture.run_ok("encrypt @photo.png --owner bob --local -o @bobs.png").await;
    fs::write(fixture.path("trip/a.png"), test_png(3)).unwrap();
    fs::create_dir(fixture.path("empty")).unwrap();
    for (command, name) in [("quota --views 0", "bob"), ("revoke", "bob"), ("expire --in 0s", "")] {
        for (inputs, code, result) in [
            ("@trip/locked_a.png", 0, ""),
            // Alice cannot change Bob's image.
            ("@trip/locked_a.png @bobs.png", 1, "1 of 2 images"),
            ("@bobs.png", 5, "error: "),
            ("@trip/a.png", 3, "not encrypted"),
            ("@deleted/a.png", 3, "cannot read"),
            ("@empty", 2, "no encrypted images"),
        ] {
            let line = format!("{command} {inputs} {name} --user alice");
            let stderr = fixture.run_expecting(code, &line).await;
            let (before, check) = stderr.split_once("can still open").expect(&stderr);
            assert!(before.contains(result) && before.contains('\n') && check.contains(&open), "{line}: {stderr}");
            assert!(!check.contains("error: "), "{line}: {stderr}");
        }
        let partly_failing = format!("{command} @trip/locked_a.png @bobs.png {name} --user alice -o json");
        let stderr = fixture.run_expecting(1, &partly_failing).await;
        assert!(stderr.contains("can still open"), "{stderr}");
        serde_json::from_str::<Value>(stderr.lines().last().unwrap()).expect(&stderr);

        // A request ID is for a single image.
        let stderr = fixture.run_expecting(2, &format!("{partly_failing} --request-id {:032x}", 1)).await;
        assert!(!stderr.contains("can still open"), "{stderr}");
    }

    let shell = fixture.cluster.client_command(&fixture.expand_args("shell --user alice"));
    let output = shell.input("\nrevoke deleted/a.png bob\n").output_async().await;
    assert!(output.stderr.starts_with(b"error: line 2: cannot read"), "{output:?}");

    let unknown_name = fixture.run_expecting(3, "revoke @trip/locked_a.png erin --user alice").await;
    assert_eq!(fixture.run_expecting(3, "images --to erin --user alice").await, unknown_name);

    fixture.cluster.kill(1);
    let stderr = fixture.run_expecting(4, "revoke @trip/locked_a.png bob --user alice --timeout 200ms").await;
    assert!(!stderr.contains("still open"), "{stderr}");
    let stderr = fixture.run_expecting(3, "revoke @deleted/a.png bob --user alice --timeout 200ms").await;
    assert!(stderr.contains("warning: cannot check"), "{stderr}");
}

#[tokio::test(flavor = "multi_thread")]
async fn list_has_the_rows_that_a_name_or_a_links_number_can_open() {
    let fixture = SharingFixture::start(&["alice", "bob", "carol"]).await;
    share(&fixture, "a.png", 1, "--link Bob=2").await;
    let for_bob = share(&fixture, "b.png", 2, "--to bob=2").await;
    let for_carol = share(&fixture, "c.png", 3, "--to carol=2").await;
    let listed = listed_for(&fixture, "BOB").await;
    assert!(listed.len() == 2 && listed.contains(&for_bob), "{listed:?}");
    assert_eq!(listed_for(&fixture, "1").await, listed);
    let table = fixture.run_ok("images --to bob --user alice").await;
    assert!(table.contains("Bob (link 1): 2 of 2") && !table.contains(&for_carol), "{table}");

    fixture.cluster.run_client_ok("expel carol").await;
    assert!(listed_for(&fixture, "carol").await.is_empty());
    let output = fixture.run_ok("expire @a.png @b.png --in 0s --user alice").await;
    assert!(!output.contains("warning") && !output.contains("note"), "{output}");
}

#[tokio::test(flavor = "multi_thread")]
async fn unreadable_record_is_reported_and_hides_no_other_image() {
    let fixture = SharingFixture::start(&["alice", "bob"]).await;
    let selected = share(&fixture, "a.png", 1, "--to bob=2").await;
    let intact = share(&fixture, "a.png", 2, "--to bob=2").await;
    let damaged = share(&fixture, "b.png", 3, "--to bob=2").await;
    let modified = share(&fixture, "c.png", 4, "--to bob=2").await;
    let alice = testkit::p2p::open_session(&fixture, "alice").await;
    for mut record in alice.identity.catalog_entries().unwrap() {
        let id = record.image.to_string();
        if id.starts_with(&modified) {
            record.header.clear();
            alice.identity.save_catalog_entry(&record).unwrap();
        } else if id.starts_with(&damaged) {
            let user_directory = fixture.path("keys").join(&alice.about.cluster_id.to_string()[..16]).join("alice");
            fs::write(user_directory.join("pictures").join(id), "{").unwrap();
        }
    }
    for command in [format!("revoke {selected} bob"), "images --to bob".to_owned()] {
        let output = fixture.run_ok(&format!("{command} --user alice")).await;
        for expected in [&intact, &damaged, "1 image was not checked"] {
            assert!(output.contains(expected), "{expected}: {output}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn images_with_a_retired_key_are_closed_although_the_ledger_has_views() {
    let fixture = SharingFixture::start(&["alice", "bob"]).await;
    share(&fixture, "a.png", 1, "--to bob=2 --link Bob=2").await;
    fixture.run_ok("view @locked_a.png --user bob -o @seen.png").await;
    share(&fixture, "b.png", 2, "--to bob=2").await;
    let old_key = testkit::p2p::open_session(&fixture, "alice").await.about.key_id;
    for change in ["rotate".to_owned(), format!("retire {old_key}")] {
        let output = fixture.cluster.command(&format!("cloud-node key {change}")).output_async().await;
        assert!(output.status.success(), "{output:?}");
    }
    let open = share(&fixture, "a.png", 3, "--to bob=2").await;
    fixture.run_ok(&format!("grant {open} bob --views 1 --user alice")).await;
    testkit::wait_for("the node drops the key", async || {
        (listed_for(&fixture, "bob").await == [open.clone()]).then_some(())
    })
    .await;
    let output = fixture.run_ok("revoke @a.png bob --user alice").await;
    assert!(!output.contains("can still open"), "{output}");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(target_os = "linux"), ignore = "needs LD_PRELOAD")]
async fn expiry_is_judged_by_the_clusters_clock() {
    let fixture = SharingFixture::start(&["alice", "bob"]).await;
    let open = share(&fixture, "a.png", 1, "--to bob=2 --expires 100s").await;
    let closed = share(&fixture, "b.png", 2, "--to bob=2").await;
    fixture.run_ok(&format!("expire {closed} --in 0s --user alice")).await;
    for ahead_s in [110_i64, -110] {
        fs::write(fixture.path("clock"), ahead_s.to_ne_bytes()).unwrap();
        let command = fixture.cluster.client_command(&fixture.expand_args("images --to bob --user alice"));
        let libraries = [testkit::ld_preload::clock_skew_library()];
        let output = command.preload(&libraries).env("CLOCK_AHEAD", fixture.path("clock")).output_async().await;
        let table = String::from_utf8_lossy(&output.stdout);
        assert!(table.contains(&open) && !table.contains(&closed), "{output:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(target_os = "linux"), ignore = "needs LD_PRELOAD")]
async fn check_touches_no_recorded_directory() {
    let fixture = SharingFixture::start(&["alice", "bob"]).await;
    share(&fixture, "stalled-drive/a.png", 1, "--to bob=2").await;
    share(&fixture, "stalled-drive/a.png", 2, "--to bob=2").await;
    fs::copy(fixture.path("stalled-drive/locked_a.png"), fixture.path("copy.png")).unwrap();
    let libraries = [testkit::ld_preload::build("stalled_drive")];
    let run = async |command: &str| {
        let arguments = fixture.expand_args(&format!("{command} --user alice"));
        fixture.cluster.client_command(&arguments).preload(&libraries).output_async().await
    };
    assert_eq!(run("revoke @stalled-drive/locked_a.png bob").await.status.code(), Some(99), "the drive must stall");
    for command in ["quota @copy.png bob --views 0", "revoke @copy.png bob", "expire @copy.png --in 0s"] {
        let output = run(command).await;
        let has_warning = String::from_utf8_lossy(&output.stderr).contains("locked_a-2.png");
        assert!(output.status.success() && has_warning, "{command}: {output:?}");
    }
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "slow"]
    async fn check_asks_about_500_unopened_images_and_about_possible_versions_first() {
        let fixture = SharingFixture::start(&["alice", "bob"]).await;
        fs::create_dir(fixture.path("many")).unwrap();
        for number in 0..540 {
            let stem = if number < 20 { format!("{number}/a") } else { number.to_string() };
            let path = fixture.path(&format!("many/{stem}.png"));
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, test_png(1)).unwrap();
        }
        fixture.run_ok("encrypt @many --recursive --owner alice --to bob=1 --local -o @locked/").await;
        share(&fixture, "a.png", 2, "--to bob=2").await;
        let output = fixture.run_ok("revoke @a.png bob --user alice").await;
        for expected in ["20 possible versions", "480 other images", "40 images were not checked"] {
            assert!(output.contains(expected), "{expected}: {output}");
        }
        assert_eq!(listed_for(&fixture, "bob").await.len(), 540);
    }
}
