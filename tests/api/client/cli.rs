//! Tests the `client` binary's output and exit codes.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use image_cloud_base::config::secrets;
use image_cloud_base::time::now;
use image_cloud_image::{BufferPool, ClusterId, ClusterKey, DataKey, ImageNonce, ImageSizeLimits, SealKeys};
use image_cloud_protocol::job::{ImageLabel, SealedImageEncoding};
use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};
use serde_json::json;
use testkit::files::with_forward_slashes;
use testkit::program::{CommandOutcome, Program, quote};
use testkit::signals::Signal;
use testkit::wait::{WAIT_TIMEOUT, eventually};

use super::fake_node::{FakeAnnounceBehavior, FakeNode, FakeUploadBehavior, fake_output};

/// Returns a `client` command that runs in `directory` against the given nodes.
pub fn client_command(directory: &Path, nodes: &[&FakeNode], arguments: &[&str]) -> Program {
    let urls: Vec<&str> = nodes.iter().map(|node| node.url.as_str()).collect();
    let command = Program::new("client", directory).args(arguments).env("CLOUD_NODES", urls.join(","));
    command.env("CLOUD_KEYS", directory.join("keys")).env("TZ", "UTC")
}

/// Runs `client` and returns its exit code, stdout and stderr.
pub fn run(directory: &Path, nodes: &[&FakeNode], arguments: &[&str]) -> (i32, String, String) {
    client_command(directory, nodes, arguments).run().into_parts()
}

/// Runs a command line, given without `client`, in an empty directory.
pub fn run_against(nodes: &[&FakeNode], line: &str) -> CommandOutcome {
    let directory = tempfile::tempdir().unwrap();
    client_command(directory.path(), nodes, &[]).words(line).timeout(WAIT_TIMEOUT).run()
}

#[test]
fn config_variable_replaces_the_default_file() {
    let directory = tempfile::tempdir().unwrap();
    let nodes = [1, 2].map(FakeNode::start);
    for (node, name) in nodes.iter().zip(["cluster.toml", "other.toml"]) {
        let address = node.url.trim_start_matches("http://");
        let text = format!("[[nodes]]\nid = {}\nhttp = \"{address}\"\npeer = \"127.0.0.1:1\"\n", node.id);
        std::fs::write(directory.path().join(name), text).unwrap();
    }
    Program::new("client get session", &directory).env("CLOUD_CONFIG", "other.toml").run().expect_success();
    assert!(nodes[0].received().kv_queries.is_empty());
    assert!(!nodes[1].received().kv_queries.is_empty());
}

#[test]
fn version_flag_prints_the_release() {
    let version = run_against(&[], "--version").expect_success();
    assert!(version.starts_with(concat!("client ", env!("CARGO_PKG_VERSION"))), "{version}");
}

/// The wait for the coordinator is bounded, so on a busy computer, the client may still place some jobs.
#[tokio::test(flavor = "multi_thread")]
async fn positional_form_asks_the_coordinator_after_its_first_job_too() {
    let cluster = testkit::TestCluster::single("").await;
    let (_, output, _) = cluster.run_client("1 12").await;
    assert!(output.matches("placed by the coordinator").count() > 2, "{output}");
}

#[test]
fn positional_form_sends_requests_and_prints_output_directory() {
    let directory = tempfile::tempdir().unwrap();
    let node = FakeNode::start(1);
    let (code, stdout, stderr) = run(directory.path(), &[&node], &["1", "5"]);
    assert_eq!((code, stderr.as_str()), (0, ""), "{stdout}");
    let lines: Vec<&str> = stdout.lines().collect();
    assert_eq!(lines.len(), 6, "{stdout}");
    assert!(lines[4].starts_with("request 5/5: picture-1-5.png"), "{stdout}");
    let summary = with_forward_slashes(lines[5]);
    assert!(
        summary.contains("5 of 5 requests succeeded") && summary.ends_with("results in results/client-1"),
        "{stdout}"
    );
    let results = std::fs::read_dir(directory.path().join("results/client-1")).unwrap().count();
    assert_eq!(results, 5);
    let ids: std::collections::BTreeSet<_> = node.received().uploads.iter().map(|upload| upload.0).collect();
    assert_eq!(ids.len(), 5);
    let before = node.received().uploads.len();
    // The second run uses new request IDs, so no response is served from a cache. It overwrites the results.
    assert_eq!(run(directory.path(), &[&node], &["1", "5"]).0, 0);
    assert!(node.received().uploads.iter().skip(before).all(|upload| !ids.contains(&upload.0)));
}

#[test]
fn request_line_explains_its_retries_once() {
    let directory = tempfile::tempdir().unwrap();
    let node = FakeNode::start(1);
    let rejection = ProblemDetails::new(ProblemCode::NoClusterId, "waiting for node 3").retry_after(1);
    node.configure(|script| script.uploads = vec![FakeUploadBehavior::Reject(Box::new(rejection)); 3].into());
    let (_, stdout, _) = run(directory.path(), &[&node], &["1", "1"]);
    assert!(stdout.contains("ms (3 retries because the cluster was not ready yet)\n"), "{stdout}");
    assert!(!stdout.contains("no_cluster_id"), "{stdout}");
}

#[test]
fn commands_wait_only_once_for_the_cluster_to_form() {
    const JOBS: usize = 40;
    let directory = tempfile::tempdir().unwrap();
    for number in 0..JOBS {
        std::fs::write(directory.path().join(format!("{number}.gif")), b"GIF89a").unwrap();
    }
    // The retry delay exceeds the deadline, so that no job has to wait.
    let rejection = ProblemDetails::new(ProblemCode::NoClusterId, "waiting for node 3").retry_after(60_000);
    let reject = FakeUploadBehavior::Reject(Box::new(rejection));
    let run_line = |line: &str, first_upload: &FakeUploadBehavior| {
        let node = FakeNode::start(1);
        node.configure(|script| script.uploads = vec![reject.clone(); 100 * JOBS].into());
        node.configure(|script| script.uploads.push_front(first_upload.clone()));
        client_command(directory.path(), &[&node], &[]).words(line).words("--timeout 5s").run().into_parts()
    };

    let (code, stdout, stderr) = run_line("1 5", &reject);
    assert_eq!((code, stdout.matches("not sent").count()), (4, 4), "{stdout}");
    assert!(stderr.contains("5 of 5 requests failed\nhint: start the missing nodes"), "{stderr}");
    let (code, _, stderr) = run_line("encrypt .", &reject);
    assert!(code == 4 && stderr.contains("9.gif: not sent"), "{stderr}");
    let (code, stdout, stderr) = run_line("1 3", &FakeUploadBehavior::Ok);
    assert!(code == 1 && !stdout.contains("not sent"), "{stdout}");
    assert!(stderr.contains("2 of 3 requests failed"), "{stderr}");
}

/// At 80 columns, no example wraps and no line exceeds the terminal width.
#[test]
fn help_fits_terminal_width() {
    let home = tempfile::tempdir().unwrap();
    let help =
        |command: &str, columns: &str| Program::new(command, &home).arg("--help").env("COLUMNS", columns).run().stdout;
    let mut commands = vec!["client".to_owned(), "cloud-node".to_owned(), "demo".to_owned()];
    let mut command_count = 0;
    while let Some(command) = commands.pop() {
        let (narrow, wide) = (help(&command, "80"), help(&command, "1000"));
        let examples = |text: &str| text.split("\n\n").find(|part| part.starts_with("Examples:")).map(str::to_owned);
        assert_eq!(examples(&narrow), examples(&wide), "{command}");
        let too_wide = narrow.lines().find(|line| line.chars().count() > 80);
        assert_eq!(too_wide, None, "{command}");
        command_count += 1;
        let listed = wide.lines().filter_map(|line| line.strip_prefix("  ")?.split_once("  "));
        let names =
            listed.map(|(name, _)| name).filter(|name| name.starts_with(|first: char| first.is_ascii_lowercase()));
        let is_subcommand = |name: &&str| !name.contains(' ') && *name != "help" && !command.starts_with(name);
        commands.extend(names.filter(is_subcommand).map(|name| format!("{command} {name}")));
    }
    assert!(command_count > 60, "{command_count}");
}

#[test]
fn encrypt_numbers_default_output_and_requires_force_to_overwrite() {
    let directory = tempfile::tempdir().unwrap();
    let node = FakeNode::start(1);
    std::fs::write(directory.path().join("cat.jpg"), b"meow").unwrap();
    let encrypt = ["encrypt", "--input", "cat.jpg"];
    let (code, stdout, stderr) = run(directory.path(), &[&node], &encrypt);
    assert_eq!((code, stdout.as_str()), (0, ""), "{stderr}");
    let output = directory.path().join("encrypted_lsb_image.png");
    assert_eq!(std::fs::read(&output).unwrap(), fake_output(b"meow"));

    let (code, _, stderr) = run(directory.path(), &[&node], &encrypt);
    assert!(code == 0 && stderr.contains("encrypted_lsb_image-2.png"), "{stderr}");
    let with_output = [&encrypt[..], &["-o", "encrypted_lsb_image.png"]].concat();
    let before = node.received().uploads.len();
    let (code, _, stderr) = run(directory.path(), &[&node], &with_output);
    assert_eq!(code, 1);
    assert!(stderr.contains("encrypted_lsb_image.png already exists") && stderr.contains("--force"), "{stderr}");
    assert_eq!(node.received().uploads.len(), before, "the command must fail before uploading");
    assert_eq!(run(directory.path(), &[&node], &[&with_output[..], &["--force"]].concat()).0, 0);
    let (code, _, stderr) = run(directory.path(), &[&node], &[&encrypt[..], &["-o", "json"]].concat());
    assert!(code == 2 && stderr.contains("./json") && !directory.path().join("json").exists(), "{stderr}");

    let (code, stdout, _) =
        run(directory.path(), &[&node], &["label", "cat.jpg", "--to", "a,b", "--quota", "2", "-o", "-"]);
    assert_eq!((code, stdout.as_bytes()), (0, &*fake_output(b"meow")));
}

#[test]
fn each_error_kind_has_a_message_and_exit_code() {
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("cat.jpg"), b"meow").unwrap();
    let node = FakeNode::start(1);
    let reject_uploads = |code| {
        let problem = ProblemDetails::new(code, "refused by the test");
        // Reject several uploads, because the client retries if the first response is slow.
        node.configure(|script| script.uploads = vec![FakeUploadBehavior::Reject(Box::new(problem)); 9].into());
    };
    let check = |arguments: &[&str], expected: i32, fragment: &str| {
        let (code, stdout, stderr) = run(directory.path(), &[&node], arguments);
        assert_eq!(code, expected, "{arguments:?}: {stderr}");
        let mut lines = stderr.lines();
        assert!(lines.next().is_some_and(|line| line.starts_with("error: ") && line.contains(fragment)), "{stderr}");
        assert!(lines.all(|line| line.starts_with("hint: ")) && !stderr.contains("; hint: "), "{stderr}");
        assert_eq!(stdout, "", "{arguments:?}");
    };
    let encrypt = ["encrypt", "--input", "cat.jpg"];
    check(&["encrypt", "--input", "dog.jpg"], 3, "dog.jpg");
    check(&["status", "--config", "no.toml", "--nodes", "x y"], 2, "x y");
    check(&["fail", "9", "--for", "1s"], 3, "node 9");
    check(&["fail", "coordinator", "--for", "1s"], 4, "no confirmed coordinator");
    reject_uploads(ProblemCode::BadImage);
    check(&encrypt, 6, "refused by the test");
    reject_uploads(ProblemCode::TooLarge);
    check(&encrypt, 1, "refused by the test");
    reject_uploads(ProblemCode::Forbidden);
    check(&encrypt, 5, "refused by the test");
    check(&["label", "cat.jpg", "--to", "a,,b", "--quota", "1"], 2, "user name");
    check(&["decrypt", "cat.jpg", "--cluster-key", "no.key"], 3, "no.key");
    assert!(!directory.path().join("encrypted_lsb_image.png").exists());

    let problem = ProblemDetails::new(ProblemCode::TooLarge, "too large; hint: resize it");
    node.configure(|script| script.uploads = vec![FakeUploadBehavior::Reject(Box::new(problem)); 9].into());
    let (_, _, stderr) = run(directory.path(), &[&node], &encrypt);
    assert!(stderr.contains("(node 1)") && stderr.ends_with("\nhint: resize it\n"), "{stderr}");
    let (code, _, stderr) = run(directory.path(), &[&node], &["register", &"a".repeat(64)]);
    assert!(code == 2 && stderr.contains("\nhint: choose a different name\n"), "{stderr}");
}

/// With `-o json`, errors are written to stderr as JSON with a stable code.
#[test]
fn json_mode_prints_errors_as_one_json_line() {
    let directory = tempfile::tempdir().unwrap();
    let node = FakeNode::start(1);
    let check = |arguments: &[&str], expected: serde_json::Value| {
        // On a busy machine, a short `--timeout` can expire before the node's first response.
        let (code, stdout, stderr) = eventually(&format!("{arguments:?} fails with {}", expected["code"]), || {
            let (code, stdout, stderr) = run(directory.path(), &[&node], arguments);
            if arguments.contains(&"--timeout") && !stderr.contains(&expected["code"].to_string()) {
                println!("retrying after {stderr}");
                return None;
            }
            Some((code, stdout, stderr))
        });
        assert!(stdout.is_empty() && stderr.lines().count() == 1, "{arguments:?}: {stdout}{stderr}");
        let error: serde_json::Value = serde_json::from_str(&stderr).unwrap();
        assert_eq!(error["error"]["exit_code"], code);
        for (key, value) in expected.as_object().unwrap() {
            assert_eq!(&error["error"][key], value, "{arguments:?}: {stderr}");
        }
    };
    let reject_kv_requests = |problem| {
        node.configure(|script| script.store_error = Some(problem));
    };
    let id = "07".repeat(16);
    let add = ["incr", "views", "--request-id", &id, "-o", "json"];

    reject_kv_requests(ProblemDetails::new(ProblemCode::NoQuorum, "no quorum").retry_after(50));
    let no_quorum = json!({"code": "no_quorum", "exit_code": 4, "retryable": true, "retry_after_ms": 50});
    check(&["get", "color", "--timeout", "300ms", "-o", "json"], no_quorum);
    reject_kv_requests(ProblemDetails::new(ProblemCode::OutcomeUnknown, "the outcome is unknown"));
    check(
        &[&add[..], &["--timeout", "300ms"]].concat(),
        json!({"code": "outcome_unknown", "exit_code": 4, "retryable": false, "request_id": id}),
    );
    reject_kv_requests(ProblemDetails::new(ProblemCode::Conflict, "views is not a number"));
    check(&add, json!({"code": "conflict", "exit_code": 1, "retryable": false, "request_id": null}));
    reject_kv_requests(ProblemDetails::new(ProblemCode::NotFound, "no such key"));
    check(&["get", "color", "-o", "json"], json!({"code": "not_found", "exit_code": 3, "retryable": false}));
    check(&["leader", "-o", "json"], json!({"code": "unavailable", "exit_code": 4, "retryable": true}));
    check(&["fail", "9", "--for", "1s", "-o", "json"], json!({"code": "not_found", "exit_code": 3}));
    let (_, _, text) = run(directory.path(), &[&node], &["get", "color"]);
    assert!(text.starts_with("error: key \"color\" not found"), "{text}");
}

#[test]
fn key_expiry_is_shown_by_list_and_get() {
    let directory = tempfile::tempdir().unwrap();
    let node = FakeNode::start(1);
    let stdout_of = |arguments: &[&str]| run(directory.path(), &[&node], arguments).1;
    let run_json = |arguments: &[&str]| serde_json::from_str::<serde_json::Value>(&stdout_of(arguments)).unwrap();
    let (listed, fetched) = (run_json(&["list", "-o", "json"]), run_json(&["get", "session", "-o", "json"]));
    assert_eq!(listed[0]["expires_unix_ms"], 1_924_991_999_000_u64);
    for (name, value) in listed[0].as_object().unwrap() {
        assert_eq!(&fetched[name], value, "{name}");
    }
    let table = stdout_of(&["list"]);
    assert!(table.contains("EXPIRES") && table.contains("2030-12-31 23:59:59"), "{table}");
}

#[test]
fn fault_commands_support_json_output() {
    let directory = tempfile::tempdir().unwrap();
    let nodes = [1, 2, 3].map(FakeNode::start);
    let run_json = |line: &str| {
        let arguments: Vec<&str> = line.split(' ').chain(["-o", "json"]).collect();
        let (code, stdout, stderr) = run(directory.path(), &nodes.each_ref(), &arguments);
        assert_eq!((code, stderr.as_str()), (0, ""), "{line}");
        serde_json::from_str::<serde_json::Value>(&stdout).unwrap()
    };
    assert_eq!(run_json("fail 2 --for 5s"), json!({"node": 2, "duration_ms": 5000}));
    assert_eq!(nodes[1].received().fail_durations_ms.last(), Some(&5000));
    let partition = run_json("partition 1,2/3");
    let faults = |node: usize| partition["nodes"][node - 1]["faults"].as_array().unwrap();
    assert_eq!([1, 2, 3].map(|node| faults(node).len()), [1, 1, 2]);
    assert_eq!((&faults(1)[0]["peer"], &faults(1)[0]["cut_out"]), (&json!(3), &json!(true)));
    for (line, cuts_both_ways) in [("partition --only 1/2", true), ("partition --one-way 1/2", false)] {
        let result = run_json(line);
        let link = &result["nodes"][0]["faults"][0];
        assert_eq!((&link["cut_out"], &link["cut_in"]), (&json!(true), &json!(cuts_both_ways)), "{line}");
        assert_eq!(result["nodes"][2]["faults"], json!([]), "{line}");
    }
    let slowed = run_json("slow 1/2 --delay 50ms --jitter 10ms --loss 25%");
    for sender in 0..2 {
        let link = &slowed["nodes"][sender]["faults"][0];
        assert_eq!((&link["delay_ms"], &link["jitter_ms"], &link["loss"]), (&json!(50), &json!(10), &json!(0.25)));
    }
    let healed = [1, 2, 3].map(|node| json!({"node": node, "faults": []}));
    assert_eq!(run_json("heal"), json!({"nodes": healed}));

    for (line, expected) in
        [("fail 2 --for 5s", "node 2 is simulating a failure for 5s"), ("heal", "link faults on nodes 1, 2, 3")]
    {
        let stderr = run_against(&nodes.each_ref(), line).stderr;
        assert!(stderr.trim_end().ends_with(expected), "{stderr}");
    }
}

/// `client hash` reports a lagging or unresponsive node instead of waiting for it.
#[test]
fn hash_reports_partitioned_node_without_waiting() {
    let directory = tempfile::tempdir().unwrap();
    let nodes = [1, 2, 3].map(FakeNode::start);
    let hash = || run(directory.path(), &nodes.each_ref(), &["hash", "--timeout", "60s"]);
    nodes[2].configure(|script| (script.applied, script.without_quorum_ms) = (7, Some(3000)));
    let start = now();
    let (code, table, stderr) = hash();
    assert!(now().since(start) < Duration::from_secs(30), "the command waited for the partitioned node");
    assert_eq!(code, 4, "{table}{stderr}");
    let lag_message = format!("{} has applied 7 of 10 entries (no quorum for 3.0 s)", nodes[2].url);
    assert!(stderr.contains(&lag_message), "{stderr}");

    nodes[2].configure(|script| script.announce_behavior = FakeAnnounceBehavior::Hang);
    let before = nodes[2].received().hash_calls;
    let (code, table, stderr) = hash();
    assert_eq!(code, 0, "{table}{stderr}");
    assert!(table.contains("no response within") && table.contains("equal, 2 of 3 nodes responded"), "{table}");
    assert_eq!(nodes[2].received().hash_calls, before, "an unresponsive node must not be queried again");
}

#[test]
fn unreachable_cluster_fails_fast_with_hint() {
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("cat.jpg"), b"meow").unwrap();
    let address = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string();
    for arguments in
        [&["encrypt", "--input", "cat.jpg"][..], &["1", "5"], &["fail", "coordinator", "--for", "1s"], &["status"]]
    {
        // On a busy machine, starting the process can take longer than the limit.
        eventually(&format!("{arguments:?} fails within 5 s"), || {
            let start = now();
            let (code, _, stderr) = run(directory.path(), &[], &[arguments, &["--nodes", &address]].concat());
            assert_eq!(code, 4, "{arguments:?}: {stderr}");
            assert!(stderr.contains(&address) && stderr.contains("cloud-node up"), "{stderr}");
            (now().since(start) < Duration::from_secs(5)).then_some(())
        });
    }
}

#[test]
fn status_shows_all_nodes_as_a_table_and_as_json() {
    let directory = tempfile::tempdir().unwrap();
    let nodes = [1, 2, 3].map(FakeNode::start);
    nodes[0].configure(|script| script.coordinator = Some((4, 2)));
    nodes[2].configure(|script| script.announce_behavior = FakeAnnounceBehavior::Hang);
    let node_refs = [&nodes[0], &nodes[1], &nodes[2]];
    let (code, table, _) = run(directory.path(), &node_refs, &["status"]);
    assert_eq!(code, 0);
    for fragment in ["coordinator: node 2 since term 4", "[COORDINATOR]", "unreachable", "1.2 s ago"] {
        assert!(table.contains(fragment), "{fragment} is missing from\n{table}");
    }
    let (_, json, _) = run(directory.path(), &node_refs, &["status", "-o", "json"]);
    let json: serde_json::Value = serde_json::from_str(&json).unwrap();
    assert_eq!(json["coordinator"]["node"], 2);
    assert_eq!(
        json["nodes"].as_array().unwrap().len(),
        4,
        "expected extra rows for the unresponsive address and for node 3 as reported by its peers: {json}"
    );
}

#[test]
#[cfg_attr(windows, ignore = "needs SIGINT and SIGTERM")]
fn signal_keeps_completed_results_and_sets_the_exit_code() {
    for (signal, code) in [(Signal::INT, 130), (Signal::TERM, 143)] {
        let directory = tempfile::tempdir().unwrap();
        let node = FakeNode::start(1);
        // The client retries slow requests, so many uploads must hang.
        let uploads =
            [FakeUploadBehavior::Ok, FakeUploadBehavior::Ok].into_iter().chain(vec![FakeUploadBehavior::Hang; 99]);
        node.configure(|script| script.uploads = uploads.collect());
        let child = client_command(directory.path(), &[&node], &["1", "5"]).spawn();
        eventually("a request hangs", || (node.received().uploads.len() >= 3).then_some(()));
        child.signal(signal);
        let output = child.wait();
        assert_eq!(output.status.code(), Some(code));
        let completed = String::from_utf8(output.stdout).unwrap().lines().count();
        assert!((1..3).contains(&completed), "{completed}");
        assert_eq!(std::fs::read_dir(directory.path().join("results/client-1")).unwrap().count(), completed);
    }
}

#[test]
#[cfg_attr(windows, ignore = "needs SIGINT and SIGTERM")]
fn signal_ends_a_command_that_blocks_its_thread() {
    let directory = tempfile::tempdir().unwrap();
    let node = FakeNode::start(1);
    for (signal, code) in [(Signal::INT, 130), (Signal::TERM, 143)] {
        let command = client_command(directory.path(), &[&node], &["shell"]);
        let mut shell = command.stdin(Stdio::piped()).timeout(WAIT_TIMEOUT).spawn();
        // After this error, the shell blocks on its open input without yielding to the runtime.
        shell.write_input("set color 'blue\n");
        eventually("the shell rejects the line", || shell.stderr().contains("unterminated quote").then_some(()));
        shell.signal(signal);
        assert_eq!(shell.wait().status.code(), Some(code));
    }
}

#[test]
#[cfg_attr(windows, ignore = "needs SIGINT and SIGTERM")]
fn watched_status_succeeds_on_ctrl_c_but_not_on_sigterm() {
    let directory = tempfile::tempdir().unwrap();
    let node = FakeNode::start(1);
    let exit_code_after = |signal: Signal| {
        let command = client_command(directory.path(), &[&node], &["status", "--watch", "-o", "json"]);
        let status = command.timeout(WAIT_TIMEOUT).spawn();
        eventually("the status is printed", || status.stdout().contains('\n').then_some(()));
        status.signal(signal);
        status.wait().status.code()
    };
    assert_eq!(exit_code_after(Signal::TERM), Some(143));
    // On a busy machine, the forced exit with code 130 can come first.
    eventually("Ctrl-C is a success", || (exit_code_after(Signal::INT) == Some(0)).then_some(()));
}

#[test]
fn decrypt_requires_cluster_key_and_inspect_shows_only_public_fields() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name);
    let key = secrets::load_or_create(&path("cluster"), image_cloud_protocol::id::NodeId(1)).unwrap().cluster_key;
    let original = small_png();
    let keys = SealKeys {
        cluster_key: ClusterKey::new(key.0),
        cluster_id: ClusterId([1; 32]),
        image_nonce: ImageNonce([2; 32]),
        data_key: DataKey([3; 32]),
    };
    let sealed = image_cloud_image::encrypt_image(&original, "cat.png", &keys, &ImageSizeLimits::default()).unwrap();
    std::fs::write(path("sealed.png"), &sealed).unwrap();

    let decrypt = ["decrypt", "sealed.png", "--cluster-key", "cluster/cluster.key"];
    assert_eq!(run(directory.path(), &[], &decrypt).0, 0);
    assert_eq!(
        std::fs::read(path("decrypted_cat.png")).unwrap(),
        original,
        "the output must match the original exactly"
    );
    assert_eq!(run(directory.path(), &[], &decrypt).0, 0);
    assert_eq!(std::fs::read(path("decrypted_cat-2.png")).unwrap(), original, "a second run must write a new file");

    let (code, json, _) = run(directory.path(), &[], &["inspect", "sealed.png", "-o", "json"]);
    let json: serde_json::Value = serde_json::from_str(&json).unwrap();
    assert_eq!((code, &json["payload_bytes"]), (0, &serde_json::json!(original.len())));
    let (_, table, _) = run(directory.path(), &[], &["inspect", "sealed.png"]);
    assert!(table.contains("payload bytes") && !table.contains("cat.png"), "{table}");

    let other_key = secrets::load_or_create(&path("other"), image_cloud_protocol::id::NodeId(1)).unwrap().cluster_key;
    assert_ne!(other_key, key);
    let exit_code = |arguments: &[&str]| run(directory.path(), &[], arguments).0;
    assert_eq!(exit_code(&["decrypt", "sealed.png", "--cluster-key", "other/cluster.key"]), 5);
    std::fs::write(path("original.png"), &original).unwrap();
    assert_eq!(exit_code(&["inspect", "original.png"]), 3);
    let recompressed = image::load_from_memory(&sealed).unwrap().into_rgb8();
    recompressed.save_with_format(path("chat.jpg"), image::ImageFormat::Jpeg).unwrap();
    let (code, _, error) = run(directory.path(), &[], &["inspect", "chat.jpg"]);
    assert_eq!(code, 6, "{error}");
    assert!(
        error.contains("this copy was altered in transit") && error.contains("ask for the original file"),
        "{error}"
    );
    std::fs::write(path("text.png"), b"not an image").unwrap();
    assert_eq!(exit_code(&["inspect", "text.png"]), 6);
    std::fs::write(path("torn.png"), &sealed[..sealed.len() / 2]).unwrap();
    assert_eq!(exit_code(&["decrypt", "torn.png", "--cluster-key", "cluster/cluster.key"]), 6);
}

#[test]
fn read_label_prints_json() {
    let directory = tempfile::tempdir().unwrap();
    let label = ImageLabel { usernames: vec!["alice".into(), "bob".into()], quota: 5 };
    let limits = ImageSizeLimits::default();
    let (form, mut scratch) = (SealedImageEncoding::Compact, BufferPool::new(0));
    let labeled = image_cloud_image::label(&small_png(), &label, &limits, form, &mut scratch).unwrap();
    std::fs::write(directory.path().join("labelled.png"), labeled).unwrap();
    std::fs::write(directory.path().join("plain.png"), small_png()).unwrap();
    let (code, stdout, _) = run(directory.path(), &[], &["read-label", "labelled.png"]);
    assert_eq!((code, stdout.as_str()), (0, "{\"usernames\":[\"alice\",\"bob\"],\"quota\":5}\n"));
    assert_eq!(run(directory.path(), &[], &["read-label", "plain.png"]).0, 3);
    let (code, stdout, _) = run(directory.path(), &[], &["capacity", "plain.png", "-o", "json"]);
    let json: serde_json::Value = serde_json::from_str(&stdout).unwrap();
    // 64 × 64 pixels × 3 samples at one bit each, minus the 32-bit length prefix.
    assert_eq!((code, &json["label_bytes"]), (0, &serde_json::json!(64 * 64 * 3 / 8 - 4)));
}

/// Returns a 64 × 64 PNG.
fn small_png() -> Vec<u8> {
    let mut file = std::io::Cursor::new(Vec::new());
    let pixels = image::RgbImage::from_fn(64, 64, |x, y| image::Rgb([x as u8, y as u8, 7]));
    pixels.write_to(&mut file, image::ImageFormat::Png).unwrap();
    file.into_inner()
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(windows, ignore = "needs a pseudo-terminal")]
async fn control_characters_reach_pipes_but_not_terminals() {
    const TEXT: &str = "name\u{1b}]0;title\u{7}";
    let cluster = testkit::TestCluster::single("").await;
    let client = |arguments: &str| cluster.client_command(&arguments.replace("TEXT", &quote(TEXT)));
    client("set TEXT TEXT").run().expect_success();
    assert_eq!(client("get TEXT").run().stdout, format!("{TEXT}\n"));
    for arguments in ["list", "get TEXT", "get --raw TEXT", "inspect TEXT", "leader TEXT"] {
        let screen = client(arguments).in_terminal().run().stdout;
        assert!(screen.contains("name") && !screen.contains("\u{1b}]"), "{arguments}: {screen:?}");
    }
}
