//! The flags that change permissions and answer requests, and the tables that show the result.

use std::fs;

use image_cloud_base::time::unix_millis;
use serde_json::json;
use testkit::SharingFixture;

use super::messages::assert_messages_show_their_figures;
use super::{assert_lifetime, run_json};

async fn lease_and_return_views(fixture: &SharingFixture) {
    let start_ms = unix_millis();
    let lease = run_json(fixture, "lease @a.png --views 5 --for 3h --user bob").await;
    assert_lifetime(&lease["until"], start_ms, 3);
    assert_eq!(lease["views"], 5);
    assert_eq!(lease["right"]["leased"], 5);
    let returned = run_json(fixture, "lease return @a.png --views 2 --user bob").await;
    assert_eq!(returned["right"]["leased"], 3);

    fixture.run_ok("returns @a.png --forbid --user alice").await;
    let stderr = fixture.run_expecting(1, "lease return @a.png --views 1 --user bob").await;
    assert!(stderr.contains("the owner does not allow returns"), "{stderr}");
}

async fn grant_once_per_request_id(fixture: &SharingFixture) {
    let grant = "grant @a.png bob --views 4 --user alice --request-id 00000000000000000000000000000007";
    for _ in 0..2 {
        assert_eq!(run_json(fixture, grant).await["right"]["granted"], 24);
    }
}

async fn burn_only_with_confirmation(fixture: &SharingFixture) {
    let stderr = fixture.run_expecting(1, "burn @a.png @b.png --user bob").await;
    assert!(stderr.contains("views of 2 images") && stderr.contains("pass --yes"), "{stderr}");
    let output = fixture.run_ok("burn @a.png @b.png --yes --user bob").await;
    assert!(output.contains("0 of 24 views left") && output.contains("0 of 1 view left"), "{output}");
}

/// Returns the cells of a table, row by row, starting with its header.
fn table_rows(output: &str) -> Vec<Vec<&str>> {
    let lines = output.lines().filter(|line| line.starts_with('│'));
    lines.map(|line| line.trim_matches('│').split('┆').map(str::trim).collect()).collect()
}

/// All of Bob's counters differ by now, so swapped columns would show.
async fn assert_tables_show_each_change(fixture: &SharingFixture) {
    let rights = fixture.run_ok("rights @a.png --user alice").await;
    let header = ["USER", "LEFT", "GRANTED", "SPENT", "LEASED", "REVOKED", "BURNED", ""];
    assert_eq!(table_rows(&rights), [header, ["bob", "0", "24", "1", "3", "12", "8", ""]]);

    let history = fixture.run_ok("views @a.png --user alice").await;
    let mut rows = table_rows(&history);
    let time_column = 1;
    for row in &mut rows {
        row.remove(time_column);
    }
    let expected = [
        ["", "USER", "NODE", "ACTION", "LEFT"],
        ["1", "bob", "1", "leased 5 views", "15 of 20"],
        ["2", "bob", "1", "returned 2 views (as reported by bob's client)", "17 of 20"],
        ["3", "alice", "1", "disallowed lease returns", ""],
        ["4", "alice", "1", "granted bob 4 views", "21 of 24"],
        ["5", "alice", "1", "set bob's quota to 9 views", "9 of 24"],
        ["6", "bob", "1", "viewed", "8 of 24"],
        ["7", "bob", "1", "burned", "0 of 24"],
    ];
    assert_eq!(rows, expected);

    let audit = run_json(fixture, "audit verify @a.png --user alice").await;
    assert!(audit["entries"] == 7 && audit["users"] == 1, "{audit}");
    assert_eq!(run_json(fixture, "images --user alice").await.as_array().unwrap().len(), 2);

    let images = fixture.run_ok("images --user alice").await;
    let row = vec![audit["image"].as_str().unwrap(), "photo.png", "bob: 0 of 24", "never", "7"];
    assert!(table_rows(&images).contains(&row), "{images}");
}

async fn set_and_remove_expiry(fixture: &SharingFixture) {
    let rights = "rights @a.png --user bob";
    let start_ms = unix_millis();
    fixture.run_ok("expire @a.png --in 5h --user alice").await;
    assert_lifetime(&run_json(fixture, rights).await["expires"], start_ms, 5);
    fixture.run_ok("expire @a.png --never --user alice").await;
    assert!(run_json(fixture, rights).await["expires"].is_null());
}

async fn approve_only_the_range(fixture: &SharingFixture) {
    for (number, file) in [(1, "a.png"), (2, "b.png")] {
        let request = run_json(fixture, &format!("request @{file} --views 2 --user bob")).await;
        assert_eq!(request["number"], number);
    }
    let approval = run_json(fixture, "approve 1-1 --yes --user alice").await;
    assert_eq!(approval["state"], json!({"approved": {"views": 2}}));
    let inbox = run_json(fixture, "inbox --all --user alice").await;
    assert_eq!(inbox[0]["state"], approval["state"]);
    assert_eq!(inbox[1]["state"], "open");
}

async fn verify_subdirectories_only_if_recursive(fixture: &SharingFixture) {
    fs::create_dir_all(fixture.path("outer/inner")).unwrap();
    fs::copy(fixture.path("a.png"), fixture.path("outer/a.png")).unwrap();
    fs::copy(fixture.path("b.png"), fixture.path("outer/inner/b.png")).unwrap();
    for (flag, images) in [("", 1), ("--recursive", 2)] {
        let output = fixture.run_ok(&format!("audit verify @outer --user alice {flag}")).await;
        assert_eq!(output.matches("audit chain is intact").count(), images, "{output}");
    }
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "slow"]
    async fn permission_flags_reach_the_ledger() {
        let fixture = SharingFixture::start(&["alice", "bob"]).await;
        fixture.run_ok("encrypt @photo.png --owner alice --to bob=20 --leases-returnable -o @a.png").await;
        fixture.run_ok("encrypt @photo.png --owner alice --to bob=1 -o @b.png").await;
        lease_and_return_views(&fixture).await;
        grant_once_per_request_id(&fixture).await;
        fixture.run_ok("quota @a.png bob --views 9 --user alice").await;
        fixture.run_ok("view @a.png --user bob -o @seen.png").await;
        burn_only_with_confirmation(&fixture).await;
        assert_tables_show_each_change(&fixture).await;
        set_and_remove_expiry(&fixture).await;
        approve_only_the_range(&fixture).await;
        verify_subdirectories_only_if_recursive(&fixture).await;
        assert_messages_show_their_figures(&fixture).await;
    }
}
