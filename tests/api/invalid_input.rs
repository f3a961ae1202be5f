//! Invalid input is rejected with a specific message and a documented exit code, without panics or data loss.

use std::fs;
use std::net::{SocketAddr, TcpListener};
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use image_cloud_base::protocol::job::route;
use image_cloud_base::protocol::problem::{Problem, ProblemCode};
use testkit::{TestCluster, picture};

fn cloud_node(arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_cloud-node")).args(arguments).stdin(Stdio::null()).output().unwrap()
}

/// Asserts that the process exited with `code`, did not panic, and printed each of `words` to stderr.
fn check(output: &Output, code: i32, words: &[&str]) {
    let text = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(code), "{text}");
    assert!(!text.contains("panicked"), "{text}");
    for word in words {
        assert!(text.contains(word), "{word:?} is missing in {text}");
    }
}

#[test]
fn a_wrong_node_id_is_told_which_ids_there_are() {
    let home = tempfile::tempdir().unwrap();
    let config = home.path().join("c.toml");
    fs::write(&config, "").unwrap();
    check(&cloud_node(&["7", "--config", config.to_str().unwrap()]), 2, &["node 7", "1, 2, 3"]);
    check(&cloud_node(&["zero"]), 2, &["zero", "cloud-node 1"]);
}

#[test]
fn a_port_in_use_is_named_with_the_flag_that_changes_it() {
    let cluster = TestCluster::configure(1, "");
    let port = cluster.url(1).rsplit(':').next().unwrap().parse::<u16>().unwrap();
    let _held = TcpListener::bind(("127.0.0.1", port)).unwrap();
    let config = cluster.directory().join("cluster.toml");
    check(&cloud_node(&["1", "--config", config.to_str().unwrap()]), 1, &[&port.to_string(), "--listen"]);
}

#[test]
fn an_address_that_is_not_loopback_is_told_what_is_missing() {
    let cluster = TestCluster::configure(1, "");
    let config = cluster.directory().join("cluster.toml");
    let output = cloud_node(&["1", "--config", config.to_str().unwrap(), "--listen", "0.0.0.0:18001"]);
    check(&output, 2, &["0.0.0.0:18001", "cloud-node init", "--secrets"]);
}

#[test]
fn an_unknown_key_and_a_missing_file_are_usage_errors() {
    let home = tempfile::tempdir().unwrap();
    let config = home.path().join("c.toml");
    fs::write(&config, "[jobs]\nworker = 3\n").unwrap();
    check(&cloud_node(&["1", "--config", config.to_str().unwrap()]), 2, &["c.toml", "line 2", "worker"]);
    check(&cloud_node(&["1", "--config", "no/such/file.toml"]), 2, &["no/such/file.toml"]);
}

/// With the bundle layout from docs/security.md, the node loads the configuration next to its bundle and warns if there
/// is none.
#[test]
fn the_configuration_beside_a_bundle_is_found() {
    let home = tempfile::tempdir().unwrap();
    let start = || {
        let mut node = Command::new(env!("CARGO_BIN_EXE_cloud-node"));
        // The invalid worker count makes the node exit early.
        node.args(["1", "--secrets", "node-1", "--workers", "99999"]).current_dir(home.path());
        node.env_remove("CLOUD_CONFIG").env_remove("RUST_LOG").stdin(Stdio::null()).output().unwrap()
    };
    check(&start(), 2, &["there is no configuration", "cluster.toml", "--config", "99999"]);
    fs::write(home.path().join("cluster.toml"), "[jobs]\nworker = 3\n").unwrap();
    check(&start(), 2, &["cluster.toml", "line 2", "worker"]);
}

#[test]
fn secrets_that_others_can_read_are_refused() {
    let cluster = TestCluster::configure(1, "");
    let secrets = cluster.directory().join("data/cluster");
    fs::create_dir_all(&secrets).unwrap();
    fs::set_permissions(&secrets, fs::Permissions::from_mode(0o755)).unwrap();
    let config = cluster.directory().join("cluster.toml");
    check(&cloud_node(&["1", "--config", config.to_str().unwrap()]), 1, &["data/cluster", "chmod 700"]);
}

/// `reset` lists the files it would delete. It requires `--yes` and fails if the node is running.
#[tokio::test(flavor = "multi_thread")]
async fn a_reset_must_be_meant_and_spares_a_running_node() {
    let mut cluster = TestCluster::single("").await;
    let config = cluster.directory().join("cluster.toml");
    let reset = |more: &[&str]| cloud_node(&[&["reset", "1", "--config", config.to_str().unwrap()], more].concat());
    check(&reset(&["--yes"]), 1, &["data/node-1", "in use by process"]);
    cluster.stop(1).await;
    check(&reset(&[]), 2, &["would delete", "data/node-1", "--yes"]);
    assert!(cluster.directory().join("data/node-1/raft/log").is_dir());
    let output = reset(&["--yes"]);
    check(&output, 0, &[]);
    assert!(String::from_utf8_lossy(&output.stdout).contains("members replace 1"), "{output:?}");
    assert!(!cluster.directory().join("data/node-1").exists());
    assert!(cluster.directory().join("data/cluster/cluster.key").exists(), "secrets stay");
}

#[tokio::test(flavor = "multi_thread")]
async fn two_processes_on_one_data_directory_are_refused() {
    let cluster = TestCluster::single("").await;
    let other = TestCluster::configure(1, "");
    let data = cluster.directory().join("data");
    let config = other.directory().join("cluster.toml");
    let output = cloud_node(&["1", "--config", config.to_str().unwrap(), "--data", data.to_str().unwrap()]);
    check(&output, 1, &["node-1"]);
    cluster.status_of(1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_images_and_requests_are_problems_with_a_code() {
    let cluster = TestCluster::single("[limits]\noriginal_mib = 1\n").await;
    let label = format!("{}?to=alice,bob&quota=5", route::LABEL);
    let mut truncated = picture(1);
    truncated.truncate(truncated.len() / 2);
    let tiny = {
        let mut file = std::io::Cursor::new(Vec::new());
        image::RgbImage::new(4, 4).write_to(&mut file, image::ImageFormat::Png).unwrap();
        file.into_inner()
    };
    let cases: [(&str, Vec<u8>, ProblemCode); 7] = [
        (route::SEAL, b"hello".to_vec(), ProblemCode::BadImage),
        (route::SEAL, Vec::new(), ProblemCode::BadImage),
        (&label, truncated, ProblemCode::BadImage),
        (&label, tiny, ProblemCode::CarrierTooSmall),
        (route::SEAL, vec![0; (1 << 20) + 1], ProblemCode::TooLarge),
        (route::LABEL, picture(2), ProblemCode::BadRequest),
        ("/api/v1/nothing", Vec::new(), ProblemCode::NotFound),
    ];
    for (path, body, code) in cases {
        let response = cluster.post(1, path, body).await.unwrap();
        assert_eq!(response.headers()["content-type"], "application/problem+json", "{path}");
        let status = response.status().as_u16();
        let problem: Problem = serde_json::from_slice(&response.bytes().await.unwrap()).unwrap();
        assert_eq!((problem.code, problem.status), (code, status), "{path}: {problem:?}");
        assert_eq!(problem.need.is_some(), matches!(code, ProblemCode::CarrierTooSmall | ProblemCode::TooLarge));
    }
    let wrong_method = reqwest::get(cluster.url(1) + route::SEAL).await.unwrap();
    assert_eq!(wrong_method.status().as_u16(), ProblemCode::MethodNotAllowed.status());
    cluster.status_of(1).await;
}

/// Any image within `limits.megapixels` can be labeled: one that needs more than `limits.decode_memory_mib` is decoded
/// exclusively.
#[tokio::test(flavor = "multi_thread")]
async fn pictures_over_the_decoding_memory_are_labelled_one_after_another() {
    let cluster = TestCluster::single("[limits]\ndecode_memory_mib = 1\n").await;
    let label = format!("{}?to=alice&quota=5", route::LABEL);
    let answers = futures::future::join_all((1..=4).map(|number| cluster.post(1, &label, picture(number)))).await;
    for answer in answers {
        assert_eq!(answer.unwrap().status().as_u16(), 200);
    }
}

/// An `Upgrade` header disables the HTTP server's body length check, so the node itself must enforce the length it
/// reserved memory for.
#[tokio::test(flavor = "multi_thread")]
async fn an_upload_past_its_content_length_is_refused_at_once() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    let cluster = TestCluster::single("").await;
    let address = cluster.url(1).trim_start_matches("http://").to_owned();
    for length in ["", "Content-Length: 5\r\n"] {
        let mut stream = tokio::net::TcpStream::connect(&address).await.unwrap();
        let head = format!(
            "POST {} HTTP/1.1\r\nHost: {address}\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n{length}\r\n",
            route::SEAL
        );
        stream.write_all(head.as_bytes()).await.unwrap();
        stream.write_all(&[0; 4096]).await.unwrap();
        let mut answer = [0; 512];
        let read = tokio::time::timeout(testkit::DEADLINE / 3, stream.read(&mut answer)).await;
        let read = read.expect("the node went on reading").unwrap();
        let answer = String::from_utf8_lossy(&answer[..read]);
        assert!(answer.starts_with("HTTP/1.1 4"), "{length:?}: {answer}");
    }
}

/// After a busy response to an image of up to 64 KiB, the client can retry on the same connection.
#[tokio::test(flavor = "multi_thread")]
async fn a_refused_small_image_costs_no_connection() {
    use tokio::io::AsyncWriteExt;

    let cluster = TestCluster::single("[jobs]\nworkers = 1\nwaiting_per_worker = 0\n").await;
    let address = cluster.http_address(1);
    let mut held = tokio::net::TcpStream::connect(address).await.unwrap();
    let head = format!("POST {} HTTP/1.1\r\nHost: {address}\r\nContent-Length: 10\r\n\r\n", route::SEAL);
    held.write_all(head.as_bytes()).await.unwrap();
    // Poll the status instead of probing with an image, which could arrive first and take the slot itself.
    let taken = async || cluster.status(1).await.filter(|status| status.queued == 1);
    testkit::wait_for("the only place is taken", taken).await;
    let refused = cluster.post(1, route::SEAL, picture(1)).await.unwrap();
    assert_eq!(refused.status().as_u16(), 503);
    assert_eq!(refused.headers().get("connection"), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_id_used_for_another_request_is_refused() {
    let cluster = TestCluster::single("").await;
    let send = async |path: &str, image: Vec<u8>| {
        let request = reqwest::Client::new().post(cluster.url(1) + path).header(route::REQUEST_ID, "ab".repeat(16));
        request.body(image).send().await.unwrap()
    };
    let first = send(route::SEAL, picture(1)).await;
    assert_eq!(first.status().as_u16(), 200);
    let first = first.bytes().await.unwrap();
    assert_eq!(send(route::SEAL, picture(1)).await.bytes().await.unwrap(), first, "repeated");
    let mut longer = picture(1);
    longer.push(0);
    let mut altered = picture(1);
    *altered.last_mut().unwrap() ^= 1;
    let label = format!("{}?to=alice&quota=5", route::LABEL);
    for (path, image) in [(label.as_str(), picture(1)), (route::SEAL, longer), (route::SEAL, altered)] {
        let response = send(path, image).await;
        let problem: Problem = serde_json::from_slice(&response.bytes().await.unwrap()).unwrap();
        assert_eq!(problem.code, ProblemCode::BadRequest, "{path}: {problem:?}");
    }
}

/// Invariant 9: the node generates a fresh nonce for every wrap, regardless of client input.
#[tokio::test(flavor = "multi_thread")]
async fn every_seal_has_a_nonce_of_its_own() {
    let cluster = TestCluster::single("").await;
    let mut nonces = std::collections::BTreeSet::new();
    for _ in 0..8 {
        let sealed = cluster.post(1, route::SEAL, picture(1)).await.unwrap().bytes().await.unwrap();
        let header = image_cloud_image::header_of(&sealed, &image_cloud_image::Limits::default()).unwrap();
        assert!(nonces.insert(header.public.image_nonce.0), "a nonce came twice");
    }
    let chosen = format!("{}?image_nonce={}", route::SEAL, "00".repeat(32));
    assert_eq!(cluster.post(1, &chosen, picture(1)).await.unwrap().status().as_u16(), 400);
}

/// Sends `head`, then one byte every 100 ms. Returns everything received until the node closes the connection.
async fn drip(address: SocketAddr, head: String) -> String {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    let (mut reader, mut writer) = tokio::net::TcpStream::connect(address).await.unwrap().into_split();
    writer.write_all(head.as_bytes()).await.unwrap();
    let dripping = tokio::spawn(async move {
        while writer.write_all(b"x").await.is_ok() {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    });
    let mut answer = Vec::new();
    // The connection may be reset, because the node does not read the rest of the request.
    let read = tokio::time::timeout(testkit::DEADLINE, reader.read_to_end(&mut answer)).await;
    dripping.abort();
    assert!(read.is_ok(), "after {:?} the node still waits for {head:?}", testkit::DEADLINE);
    String::from_utf8_lossy(&answer).into_owned()
}

/// The node times out requests whose headers or body arrive too slowly, with an explanation in the case of the body. It
/// also closes idle connections.
#[tokio::test(flavor = "multi_thread")]
async fn slow_heads_and_bodies_are_given_up() {
    let cluster = TestCluster::single("[http]\nupload_s = 0.5\n").await;
    let address = cluster.http_address(1);
    let body = |method: &str, path: &str| {
        let form = "Content-Type: application/json\r\nConnection: close";
        drip(address, format!("{method} {path} HTTP/1.1\r\nHost: {address}\r\n{form}\r\nContent-Length: 5000\r\n\r\n"))
    };
    let slow_head = "GET /livez HTTP/1.1\r\nHost: x\r\nX-Slow: ";
    let (put, json, image, head, later_head, silent) = tokio::join!(
        body("PUT", "/api/v1/kv/slow"),
        body("POST", "/api/v1/kv"),
        body("POST", route::SEAL),
        drip(address, slow_head.to_owned()),
        drip(address, format!("GET /livez HTTP/1.1\r\nHost: {address}\r\n\r\n{slow_head}")),
        drip(address, String::new()),
    );
    for (what, answer) in [("a value", put), ("JSON", json), ("an image", image)] {
        assert!(answer.starts_with("HTTP/1.1 408") && answer.contains("\"too_slow\""), "{what}: {answer}");
        assert!(answer.contains("upload_s"), "{what}: {answer}");
    }
    for answer in [head, silent] {
        assert!(answer.is_empty() || answer.starts_with("HTTP/1.1 4"), "{answer}");
    }
    assert!(later_head.starts_with("HTTP/1.1 200"), "{later_head}");
    cluster.status_of(1).await;
}

/// The HTTP library supports header names of at most 65,535 bytes.
#[tokio::test(flavor = "multi_thread")]
async fn a_header_with_a_longer_name_than_any_costs_its_connection_only() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    let cluster = TestCluster::single("").await;
    let address = cluster.http_address(1);
    let mut stream = tokio::net::TcpStream::connect(address).await.unwrap();
    let name = "x".repeat(70_000);
    let head = format!("GET /livez HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n{name}: 1\r\n\r\n");
    stream.write_all(head.as_bytes()).await.unwrap();
    let mut answer = Vec::new();
    // The connection may be reset.
    let read = tokio::time::timeout(testkit::DEADLINE, stream.read_to_end(&mut answer)).await;
    assert!(read.is_ok(), "the node neither answers nor closes the connection");
    let answer = String::from_utf8_lossy(&answer);
    assert!(answer.is_empty() || answer.starts_with("HTTP/1.1 4"), "{answer}");
    cluster.status_of(1).await;
    assert!(!cluster.log(1).contains("panicked"), "{}", cluster.log(1));
}

/// After a response, neither slow headers of the next request nor the remainder of a rejected body can hold the
/// connection open indefinitely.
#[tokio::test(flavor = "multi_thread")]
async fn an_old_connection_ends_whatever_drips_on_it() {
    let cluster = TestCluster::single("[http]\nconnection_s = 1\n").await;
    let address = cluster.http_address(1);
    let (head, body) = tokio::join!(
        drip(address, format!("GET /livez HTTP/1.1\r\nHost: {address}\r\n\r\nGET /livez HTTP/1.1\r\nX-Slow: ")),
        drip(
            address,
            format!("POST /nowhere HTTP/1.1\r\nHost: {address}\r\nTransfer-Encoding: chunked\r\n\r\nFFFF\r\n")
        ),
    );
    assert!(head.starts_with("HTTP/1.1 200"), "{head}");
    assert!(body.starts_with("HTTP/1.1 404"), "{body}");
}

/// When an active connection reaches its maximum age, its last response carries `Connection: close`, so no request is
/// lost.
#[tokio::test(flavor = "multi_thread")]
async fn the_last_answer_on_an_old_connection_says_so() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    let cluster = TestCluster::single("[http]\nconnection_s = 3\n").await;
    let host = cluster.http_address(1);
    let mut stream = tokio::net::TcpStream::connect(host).await.unwrap();
    let request = format!("GET /livez HTTP/1.1\r\nHost: {host}\r\n\r\n");
    let (mut answers, mut buffer) = (0, [0; 4096]);
    testkit::wait_for("the last answer", async || {
        stream.write_all(request.as_bytes()).await.unwrap();
        let read = stream.read(&mut buffer).await.unwrap();
        let answer = String::from_utf8_lossy(&buffer[..read]);
        assert!(answer.starts_with("HTTP/1.1 200"), "after {answers} answers: {answer:?}");
        answers += 1;
        answer.contains("connection: close").then_some(())
    })
    .await;
    assert!(answers > 1, "it was not old yet");
}

/// Idle connections far in excess of the connection limit delay a real request but do not block it.
#[tokio::test(flavor = "multi_thread")]
async fn too_many_idle_connections_keep_nobody_out() {
    let cluster = TestCluster::single("[http]\nconnections = 16\n").await;
    let mut idle = Vec::new();
    for _ in 0..50 {
        idle.push(tokio::net::TcpStream::connect(cluster.http_address(1)).await.unwrap());
    }
    testkit::wait_for("a request is answered", async || cluster.status(1).await).await;
    drop(idle);
    let key = format!("{}/api/v1/kv/after", cluster.url(1));
    assert!(reqwest::Client::new().put(key).body("x").send().await.unwrap().status().is_success());
}

/// A cluster may have one node or an even number of nodes. At startup it logs how many node failures it tolerates.
#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_of_one_or_two_is_told_what_it_survives() {
    for (nodes, words) in [(1, "survives no loss"), (2, "2 voters survive no loss")] {
        let cluster = TestCluster::start(nodes, "").await;
        assert!(cluster.log(1).contains(words), "{}", cluster.log(1));
    }
}
