//! A command resumes an unfinished batch if, and only if, it asks for the same work.
//!
//! No batch here ever finishes, so each command could resume any of the earlier ones. Every option in a command's help
//! must be varied, or be listed as neutral.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use image_cloud_base::time::unix_millis;
use serde_json::{Value, json};
use testkit::SharingFixture;

use super::{block_image, bobs_keys, json_lines, run_unfinished, start_with_photos};

/// These options say how to reach the cluster and the keys, are another way to write the command, or only add what
/// an earlier run withheld. The cluster's ID is part of each record's path.
const NEUTRAL_OPTIONS: &str = "--input --restore --json --help --keys --passphrase-file --cluster --nodes --config --ca --admin-token-file --timeout";

/// A command, and edits to it. An edit replaces its first text with its second.
struct Variants {
    command: &'static str,
    other_work: &'static [(&'static str, &'static str)],
    same_work: &'static [(&'static str, &'static str)],
}

const ENCRYPT: Variants = Variants {
    command: "encrypt @one - --owner alice --to bob=3 --expires 1h --leases-returnable --form stored --output @out/",
    other_work: &[
        ("@one", "@one/a.png"),
        ("encrypt", "encrypt --recursive"),
        ("encrypt", "encrypt --force"),
        ("encrypt", "encrypt --local"),
        ("--owner alice", "--owner carol"),
        ("--to bob=3", "--to carol=3"),
        ("--to bob=3", "--to bob=4"),
        ("--expires 1h", "--expires 2h"),
        ("--leases-returnable", ""),
        ("--form stored", "--form compact"),
        ("--output @out/", "--output @other/"),
        ("--owner alice --to bob=3 --expires 1h --leases-returnable", ""),
        ("--owner alice --to bob=3 --expires 1h --leases-returnable --form stored", ""),
    ],
    // A repeated pattern may also match an earlier result.
    same_work: &[("@one -", "- @out/../one @out/locked_a.png --timeout 1m")],
};

const LEASE: Variants = Variants {
    command: "lease @got --views 2 --for 1h --user bob",
    other_work: &[
        ("@got", "@got/locked_a.png @got/locked_blocked.png"),
        ("lease", "lease --recursive"),
        ("--views 2", "--views 3"),
        ("--for 1h", "--for 2h"),
        ("--user bob", "--user carol"),
    ],
    same_work: &[("--for 1h", "--for 60m --output json")],
};

const VIEW: Variants = Variants {
    command: "view @got --user bob --output @opened/",
    other_work: &[
        ("@got", "@got/locked_a.png @got/locked_blocked.png"),
        ("view", "view --recursive"),
        ("view", "view --force"),
        ("view", "view --offline"),
        ("--user bob", "--user carol"),
        ("--output @opened/", "--output @other/"),
    ],
    same_work: &[("@got", "--input @got @opened/a.png"), ("@opened/", "@got/../opened")],
};

impl Variants {
    async fn assert_cover_every_option(&self, fixture: &SharingFixture) {
        let mut covered: BTreeSet<&str> = NEUTRAL_OPTIONS.split(' ').collect();
        for (from, to) in self.other_work.iter().chain(self.same_work) {
            covered.extend(from.split(' '));
            covered.extend(to.split(' '));
        }
        let (name, _arguments) = self.command.split_once(' ').unwrap();
        let help = fixture.run_ok(&format!("{name} -h")).await;
        // An option starts its line, or follows its short form. An alias is in brackets.
        let option_lines = help.lines().filter(|line| line.trim_start().starts_with('-'));
        let first_words = option_lines.flat_map(|line| line.split_whitespace().take(2));
        let options: Vec<&str> = first_words.filter(|word| word.starts_with("--") && !word.ends_with(']')).collect();
        assert!(options.contains(&"--recursive"), "{help}");
        for option in options {
            assert!(covered.contains(option), "add a variant for `{name} {option}`");
        }
    }

    async fn assert_only_same_work_resumes(&self, fixture: &SharingFixture) {
        let first = run_unfinished(fixture, self.command).await;
        assert!(!first.is_resumed, "{}", self.command);
        for (from, to) in self.same_work {
            let command = self.command.replacen(from, to, 1);
            let run = run_unfinished(fixture, &command).await;
            assert!(run.is_resumed, "{command}");
            assert_eq!(without_paths(&run.results["a"]), without_paths(&first.results["a"]), "{command}");
        }
        for (from, to) in self.other_work {
            let command = self.command.replacen(from, to, 1);
            let run = run_unfinished(fixture, &command).await;
            assert!(!run.is_resumed, "{command}");
            assert_ne!(run.results["a"], first.results["a"], "{command}");
        }
    }
}

fn without_paths(result: &Value) -> Value {
    let mut result = result.clone();
    result["input"] = Value::Null;
    result["output"] = Value::Null;
    result
}

async fn assert_encrypt_options_take_effect(fixture: &SharingFixture) {
    const HOUR_MS: u64 = 3_600_000;
    for (folder, flag, node) in [("@remote/", "", json!(1)), ("@local/", "--local", Value::Null)] {
        let command = ENCRYPT.command.replace("@out/", &format!("{folder} {flag}"));
        let earliest_expiry = unix_millis() + HOUR_MS;
        let run = run_unfinished(fixture, &command).await;
        let latest_expiry = unix_millis() + HOUR_MS;
        let result = &run.results["a"];
        let expires = result["expires_unix_ms"].as_u64().unwrap();
        assert!((earliest_expiry..=latest_expiry).contains(&expires), "{result}");
        assert_eq!(result["node"], node);

        // An ID is resolved through the owner's catalog.
        let image = result["image"].as_str().unwrap();
        let rights = json_lines(fixture, &format!("rights {image} --user alice")).await;
        let terms = &rights[0]["owned"]["terms"];
        let quotas: Vec<&Value> = terms["rights"].as_object().unwrap().values().collect();
        assert_eq!(quotas, [&json!(3)]);
        assert_eq!(terms["expires"], expires);
        assert_eq!(terms["leases_returnable"], true);
    }
    fixture.run_ok("encrypt @one --form stored -o @unowned/").await;
    for inspected in json_lines(fixture, "inspect @remote @local @unowned").await {
        assert_eq!(inspected["form"], "stored");
    }
}

/// If a record's name, keys or fields changed, a user who upgrades during a batch would pay for its images again.
async fn assert_records_are_as_released(fixture: &SharingFixture) {
    let root = fixture.path("").canonicalize().unwrap();
    let inspected = json_lines(fixture, "inspect @got/locked_a.png").await;
    let image = inspected[0]["image"].as_str().unwrap();
    let cluster = inspected[0]["cluster_id"].as_str().unwrap();
    let bob = bobs_keys(fixture);

    let inputs = format!("{{{:?}}}, recursive: false", root.join("got"));
    let outputs = Some(format!("{:?}, Refuse", root.join("opened")));
    let viewed = read_result(&bob, &format!("view\n{inputs}\n{outputs:?}"), image);
    assert_fields(&viewed, "/file/name /file/bytes /file/hash /payment/Request/id /payment/Request/right");
    assert_eq!(viewed["is_collected"], true);
    let viewed_offline = read_result(&bob, &format!("view --offline\n{inputs}\n{outputs:?}"), image);
    assert_eq!(viewed_offline["payment"], "Lease");
    let leased = read_result(&bob, &format!("lease 2 3600s\n{inputs}\nNone"), image);
    assert_fields(&leased, "/id /until /response/right");
    assert_eq!(leased["action"], json!({ "lease": { "views": 2, "for_ms": 3_600_000 } }));
    assert!(leased["response"]["key"].is_null(), "{leased}");

    let rights = json_lines(fixture, "rights @out/locked_a.png --user alice").await;
    let recipients = rights[0]["owned"]["rights"].as_object().unwrap();
    let bobs_id = recipients.keys().next().unwrap();
    let inputs = format!("{{{:?}, {:?}}}, recursive: false", root.join("-"), root.join("one"));
    let outputs = Some(format!("{:?}, Refuse", root.join("out")));
    let hash = blake3::hash(&fixture.read("one/a.png"));
    let original = format!("{:?} OriginalImageHash(\"{hash}\")", root.join("one").join("a.png"));
    for (keys, settings) in [
        (bob.with_file_name("alice"), format!("{{{bobs_id}: 3}} Some(3600s) false true Stored")),
        (fixture.path("keys"), format!("{cluster} Stored")),
    ] {
        let sealed = read_result(&keys, &format!("encrypt {settings}\n{inputs}\n{outputs:?}"), &original);
        assert_fields(&sealed, "/0/name /1/node /1/duration/secs /1/expires");
    }
}

/// Returns the last result in the record of a request, which must be stored under `key`.
fn read_result(keys: &Path, fingerprint: &str, key: &str) -> Value {
    let name = blake3::hash(fingerprint.as_bytes()).to_string();
    let record = fs::read_to_string(keys.join("batches").join(name)).expect(fingerprint);
    let last_line = record.lines().last().unwrap();
    let (stored_key, result): (String, Value) = serde_json::from_str(last_line).unwrap();
    assert_eq!(stored_key, key);
    result
}

fn assert_fields(result: &Value, pointers: &str) {
    for pointer in pointers.split(' ') {
        assert!(result.pointer(pointer).is_some(), "{pointer} is missing in {result}");
    }
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "slow"]
    async fn batch_resumes_only_the_same_request() {
        let fixture = start_with_photos(&["one/a.png", "blocked.png"]).await;
        fixture.run_ok("register carol").await;
        fixture.run_ok("encrypt @one @blocked.png --owner alice --to bob=99,carol=99 -o @got/").await;
        block_image(&fixture, "got/locked_blocked.png", &["bob", "carol"]).await;
        for variants in [ENCRYPT, LEASE, VIEW] {
            variants.assert_cover_every_option(&fixture).await;
            variants.assert_only_same_work_resumes(&fixture).await;
        }
        assert_records_are_as_released(&fixture).await;
        assert_encrypt_options_take_effect(&fixture).await;
    }
}
