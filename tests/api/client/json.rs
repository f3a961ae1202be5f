//! Tests the global `--json` flag of the `client` binary.

use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};
use serde_json::{Value, json};
use testkit::files::with_forward_slashes;
use testkit::{SharingFixture, test_png};

use super::cli::{client_command, run};
use super::fake_node::{FakeNode, FakeUploadBehavior};

fn parse_lines(text: &str) -> Vec<Value> {
    text.lines().map(|line| serde_json::from_str(line).expect(line)).collect()
}

/// Returns the `error` object on the last line of stderr.
fn parse_error(stderr: &str) -> Value {
    parse_lines(stderr.lines().last().unwrap())[0]["error"].take()
}

#[track_caller]
fn assert_fields(object: &Value, expected: &Value) {
    for (name, value) in expected.as_object().unwrap() {
        assert_eq!(object.get(name), Some(value), "{name} in {object}");
    }
}

#[track_caller]
fn assert_sizes(report: &Value, input_bytes: usize) {
    let output_bytes = std::fs::metadata(report["output"].as_str().unwrap()).unwrap().len();
    assert_fields(report, &json!({"input_bytes": input_bytes, "output_bytes": output_bytes}));
}

/// Runs a command with `--json`, and checks that it prints one object with the given fields for each of `expected`.
async fn run_json(fixture: &SharingFixture, arguments: &str, expected: &[Value]) -> Vec<Value> {
    let (code, stdout, stderr) = fixture.run_client(&format!("{arguments} --json")).await;
    let objects = parse_lines(&stdout);
    assert_eq!((code, objects.len()), (0, expected.len()), "{arguments}: {stdout}{stderr}");
    objects.iter().zip(expected).for_each(|(object, expected)| assert_fields(object, expected));
    objects
}

#[test]
fn flag_equals_json_output_format_in_any_position() {
    let directory = tempfile::tempdir().unwrap();
    let node = FakeNode::start(1);
    node.configure(|script| script.coordinator = Some((4, 1)));
    let run = |line: String| run(directory.path(), &[&node], &line.split(' ').collect::<Vec<_>>());
    for command in ["leader", "list", "get session", "fail 1 --for 1s", "fail 9 --for 1s"] {
        let expected = run(format!("{command} -o json"));
        assert_eq!(parse_lines(&format!("{}{}", expected.1, expected.2)).len(), 1, "{command}");
        assert_eq!(run(format!("--json {command}")), expected);
        assert_eq!(run(format!("{command} --json")), expected);
        let (code, stdout, stderr) = run(format!("--json {command} -o table"));
        assert!(code == 2 && stdout.is_empty() && stderr.starts_with("error: --json cannot"), "{stderr}");
    }
}

#[test]
fn raw_data_on_stdout_is_rejected_before_any_work() {
    let directory = tempfile::tempdir().unwrap();
    let node = FakeNode::start(1);
    std::fs::write(directory.path().join("cat.jpg"), "meow").unwrap();
    for line in [
        "encrypt cat.jpg -o -",
        "encrypt cat.jpg -o /dev/stdout",
        "encrypt cat.jpg -o /dev/fd/1",
        "label cat.jpg --to bob --quota 1 -o -",
        "decrypt cat.jpg --cluster-key cluster.key -o -",
        "view cat.jpg -o -",
        "backup -",
        "keys export -o -",
        "get session --raw",
    ] {
        if cfg!(windows) && line.contains("/dev/") {
            continue;
        }
        let arguments: Vec<&str> = line.split(' ').chain(["--json"]).collect();
        let (code, stdout, stderr) = run(directory.path(), &[&node], &arguments);
        assert_eq!((code, stdout.as_str()), (2, ""), "{line}: {stderr}");
        assert!(parse_error(&stderr)["message"].as_str().unwrap().contains("--json"), "{line}: {stderr}");
    }
    assert!(node.received().uploads.is_empty());
    assert_eq!(run(directory.path(), &[&node], &["completions", "bash", "--json"]).0, 2);
}

#[test]
fn send_prints_each_request_and_a_summary() {
    let directory = tempfile::tempdir().unwrap();
    let node = FakeNode::start(1);
    let (code, stdout, stderr) = run(directory.path(), &[&node], &["--json", "1", "2"]);
    let [_, second, summary] = &parse_lines(&stdout)[..] else { panic!("{stdout}{stderr}") };
    assert_eq!(code, 0);
    assert_fields(second, &json!({"type": "encrypted", "client": 1, "request": 2, "node": 1}));
    let input_bytes = node.received().uploads.last().unwrap().2;
    let output_bytes = std::fs::metadata(directory.path().join("results/client-1/request-2.png")).unwrap().len();
    assert_fields(second, &json!({"input_bytes": input_bytes, "output_bytes": output_bytes}));
    assert_eq!(with_forward_slashes(second["output"].as_str().unwrap()), "results/client-1/request-2.png");
    assert_fields(
        summary,
        &json!({"type": "summary", "succeeded": 2, "failed": 0, "nodes": [{"node": 1, "requests": 2}]}),
    );

    let problem = Box::new(ProblemDetails::new(ProblemCode::Forbidden, "rejected by the test"));
    node.configure(|script| script.uploads = vec![FakeUploadBehavior::Reject(problem); 9].into());
    let (code, stdout, stderr) = run(directory.path(), &[&node], &["1", "1", "--json"]);
    let [request, summary] = &parse_lines(&stdout)[..] else { panic!("{stdout}{stderr}") };
    assert_eq!((code, &request["error"]["code"], &summary["failed"]), (5, &json!("forbidden"), &json!(1)));
    assert_eq!(parse_error(&stderr)["exit_code"], 5);
}

#[test]
fn batch_prints_its_successes_and_reports_its_failures() {
    let directory = tempfile::tempdir().unwrap();
    let node = FakeNode::start(1);
    std::fs::write(directory.path().join("cat.jpg"), "meow").unwrap();
    let (code, stdout, stderr) = run(directory.path(), &[&node], &["encrypt", "cat.jpg", "dog.jpg", "--json"]);
    let [encrypted] = &parse_lines(&stdout)[..] else { panic!("{stdout}{stderr}") };
    assert_fields(encrypted, &json!({"input": "cat.jpg", "input_bytes": 4, "output": "locked_cat.png", "node": 1}));
    assert!(code == 1 && parse_error(&stderr)["message"].as_str().unwrap().contains("dog.jpg"), "{stderr}");
}

#[tokio::test(flavor = "multi_thread")]
async fn dashboard_prints_its_url() {
    let directory = tempfile::tempdir().unwrap();
    let node = FakeNode::start(1);
    let server = client_command(directory.path(), &[&node], &["dashboard", "--port", "0", "--json"]).spawn();
    let dashboard = &parse_lines(&server.stdout_line("").await)[0];
    assert!(dashboard["url"].as_str().unwrap().starts_with("http://"), "{dashboard}");
}

#[tokio::test(flavor = "multi_thread")]
async fn sharing_commands_print_one_object_per_result() {
    let fixture = SharingFixture::start(&["alice", "bob"]).await;
    let recipients = json!([{"user": "bob", "views": 2}]);
    let expected = json!({"type": "encrypted", "node": 1, "owner": "alice", "recipients": recipients, "warnings": []});
    let encrypted = run_json(&fixture, "encrypt @photo.png --owner alice --to bob=2 -o @sealed.png", &[expected]).await;
    let image = &encrypted[0]["image"];
    assert!(image.is_string(), "{image}");
    run_json(&fixture, "audit verify @sealed.png --user alice", &[json!({"image": image, "whole": true})]).await;
    fixture.run_expecting(2, "view @sealed.png --user bob -o - --json").await;
    let expected = json!({"type": "viewed", "image": image, "views_left": 1, "output": fixture.path("a.jpg")});
    let viewed = run_json(&fixture, "view @sealed.png --user bob -o @a.jpg", &[expected]).await;
    let original_bytes = fixture.original.len();
    assert_fields(&viewed[0], &json!({"views_granted": 2, "offline": false, "output_bytes": original_bytes}));
    assert_sizes(&encrypted[0], original_bytes);
    assert!(viewed[0]["warnings"][0].as_str().unwrap().contains("extension"), "{viewed:?}");
    let expected = json!({"type": "labeled", "usernames": ["bob"], "quota": 3});
    let labeled = run_json(&fixture, "label @photo.png --to bob --quota 3 -o @labeled.png", &[expected]).await;
    assert_sizes(&labeled[0], original_bytes);

    let expected = [
        json!({"type": "link_created", "recipient": "Grandma", "views": 3, "image_count": 1}),
        json!({"type": "shared", "recipients": recipients, "stored_in_cluster": true, "already_encrypted": false}),
    ];
    let shared = run_json(&fixture, "share @photo.png --to bob=2 --link Grandma=3 --user alice", &expected).await;
    assert!(shared[0]["url"].as_str().unwrap().contains('#'), "{shared:?}");
    assert_sizes(&shared[1], original_bytes);
    let offer = &shared[1]["offers"][0]["offer"];
    let expected = json!({"type": "fetched", "offer": offer, "owner": "alice", "image": shared[1]["image"]});
    run_json(&fixture, &format!("fetch {offer} --user bob -o @received/"), &[expected]).await;

    std::fs::write(fixture.path("other.png"), test_png(8)).unwrap();
    for (edit, types) in [
        ("@photo.png --to bob=1 --link Uncle", &["shared", "link_created"][..]),
        ("@other.png --link Uncle=2", &["shared", "link_reset", "link_updated"]),
        ("--remove bob --remove other.png", &["recipient_removed", "images_removed"]),
        ("--delete", &["album_deleted"]),
    ] {
        let expected: Vec<Value> = types.iter().map(|kind| json!({"type": kind, "album": "Trip"})).collect();
        run_json(&fixture, &format!("album Trip {edit} --user alice"), &expected).await;
    }

    for (command, kind) in [("rotate", "keys_rotated"), ("export -o @bob.toml", "keys_exported")] {
        run_json(&fixture, &format!("keys {command} --user bob"), &[json!({"type": kind, "name": "bob"})]).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unregistered_viewer_gets_the_cover_and_key_export_warns_about_format_names() {
    let fixture = SharingFixture::start(&["alice"]).await;
    fixture.run_ok("encrypt @photo.png --owner alice -o @sealed.png").await;
    let stderr = fixture.run_expecting(3, "view @sealed.png --user mallory -o @denied.jpg").await;
    assert_eq!(fixture.read("denied.png"), fixture.read("sealed.png"));
    let [error, hint] = stderr.lines().collect::<Vec<_>>()[..] else { panic!("{stderr}") };
    assert!(error.ends_with("denied.png") && hint.starts_with("hint: run `client register"), "{stderr}");
    let stderr = fixture.run_expecting(3, "view @sealed.png --user mallory -o @out/ --json").await;
    assert_eq!(parse_error(&stderr)["code"], "not_found");
    assert_eq!(fixture.read("out/viewable_image.png"), fixture.read("sealed.png"));
    fixture.run_expecting(3, "view @sealed.png --user mallory -o @photo.png --force").await;
    assert_eq!(fixture.read("photo.png"), fixture.original, "the cover must not overwrite a file");

    for (name, is_format) in [("table", true), ("json", true), ("alice.toml", false)] {
        let export = fixture.cluster.client_command(&fixture.expand_args(&format!("keys export -o {name}")));
        let stderr = String::from_utf8(export.current_dir(fixture.path("")).output_async().await.stderr).unwrap();
        assert!(fixture.path(name).is_file(), "{stderr}");
        assert_eq!(stderr.contains("warning: your private keys were written to a file named"), is_format, "{stderr}");
    }
}
