//! Invalid input is rejected with a specific message and a documented exit code, without panics or data loss.

use std::fs;
use std::net::{SocketAddr, TcpListener};
use std::process::Output;
use std::time::Duration;

use image_cloud_protocol::job::route;
use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};
use testkit::files::{RESTRICT_DIRECTORY_COMMAND, make_world_readable, with_forward_slashes};
use testkit::program::Program;
use testkit::{TestCluster, test_png};

fn cloud_node(arguments: &[&str]) -> Output {
    let home = tempfile::tempdir().unwrap();
    Program::new("cloud-node", &home).args(arguments).output()
}

/// Asserts that the process exited with `code`, did not panic, and printed each of `expected` to stderr.
fn assert_exit(output: &Output, code: i32, expected: &[&str]) {
    let stderr = with_forward_slashes(&String::from_utf8_lossy(&output.stderr));
    assert_eq!(output.status.code(), Some(code), "{stderr}");
    assert!(!stderr.contains("panicked"), "{stderr}");
    for substring in expected {
        assert!(stderr.contains(substring), "{substring:?} not found in {stderr}");
    }
}

#[test]
fn unknown_node_id_error_lists_valid_ids() {
    let temp_dir = tempfile::tempdir().unwrap();
    let config = temp_dir.path().join("c.toml");
    fs::write(&config, "").unwrap();
    assert_exit(&cloud_node(&["7", "--config", config.to_str().unwrap()]), 2, &["node 7", "1, 2, 3"]);
    assert_exit(&cloud_node(&["zero"]), 2, &["zero", "cloud-node 1"]);
}

#[test]
fn port_in_use_error_suggests_listen_flag() {
    let cluster = TestCluster::configure(1, "");
    let port = cluster.url(1).rsplit(':').next().unwrap().parse::<u16>().unwrap();
    let _listener = TcpListener::bind(("127.0.0.1", port)).unwrap();
    let config = cluster.directory().join("cluster.toml");
    assert_exit(&cloud_node(&["1", "--config", config.to_str().unwrap()]), 1, &[&port.to_string(), "--listen"]);
}

#[test]
fn non_loopback_address_requires_secrets() {
    let cluster = TestCluster::configure(1, "");
    let config = cluster.directory().join("cluster.toml");
    let output = cloud_node(&["1", "--config", config.to_str().unwrap(), "--listen", "0.0.0.0:18001"]);
    assert_exit(&output, 2, &["0.0.0.0:18001", "cloud-node init", "--secrets"]);
}

#[test]
fn unknown_config_key_and_missing_file_are_usage_errors() {
    let temp_dir = tempfile::tempdir().unwrap();
    let config = temp_dir.path().join("c.toml");
    fs::write(&config, "[jobs]\nworker = 3\n").unwrap();
    assert_exit(&cloud_node(&["1", "--config", config.to_str().unwrap()]), 2, &["c.toml", "line 2", "worker"]);
    assert_exit(&cloud_node(&["1", "--config", "no/such/file.toml"]), 2, &["no/such/file.toml"]);
}

/// With the layout of docs/several-computers.md, the node loads the configuration next to its bundle and warns if there
/// is none.
#[test]
fn config_next_to_bundle_is_loaded() {
    let temp_dir = tempfile::tempdir().unwrap();
    // The invalid worker count makes the node exit early.
    let start = || Program::new("cloud-node 1 --secrets node-1 --workers 99999", &temp_dir).output();
    assert_exit(&start(), 2, &["no node list is configured", "cluster.toml", "--config", "99999"]);
    fs::write(temp_dir.path().join("cluster.toml"), "[jobs]\nworker = 3\n").unwrap();
    assert_exit(&start(), 2, &["cluster.toml", "line 2", "worker"]);
}

#[test]
fn world_readable_secrets_are_rejected() {
    let cluster = TestCluster::configure(1, "");
    let secrets = cluster.directory().join("data/cluster");
    fs::create_dir_all(&secrets).unwrap();
    // On Windows, a node restricts an empty directory itself.
    fs::write(secrets.join("notes.txt"), "").unwrap();
    make_world_readable(&secrets);
    let config = cluster.directory().join("cluster.toml");
    assert_exit(
        &cloud_node(&["1", "--config", config.to_str().unwrap()]),
        1,
        &["data/cluster", RESTRICT_DIRECTORY_COMMAND],
    );
}

/// `reset` lists the files it would delete. It requires `--yes` and fails if the node is running.
#[tokio::test(flavor = "multi_thread")]
async fn reset_requires_confirmation_and_stopped_node() {
    let mut cluster = TestCluster::single("").await;
    let config = cluster.directory().join("cluster.toml");
    let reset =
        |extra_args: &[&str]| cloud_node(&[&["reset", "1", "--config", config.to_str().unwrap()], extra_args].concat());
    assert_exit(&reset(&["--yes"]), 1, &["data/node-1", "in use by process"]);
    cluster.stop(1).await;
    assert_exit(&reset(&[]), 2, &["would permanently delete", "data/node-1", "--yes"]);
    assert!(cluster.directory().join("data/node-1/raft/log").is_dir());
    let output = reset(&["--yes"]);
    assert_exit(&output, 0, &[]);
    assert!(String::from_utf8_lossy(&output.stdout).contains("members replace 1"), "{output:?}");
    assert!(!cluster.directory().join("data/node-1").exists());
    assert!(cluster.directory().join("data/cluster/cluster.key").exists(), "secrets should be preserved");
}

#[tokio::test(flavor = "multi_thread")]
async fn data_directory_cannot_be_shared_by_two_processes() {
    let cluster = TestCluster::single("").await;
    let other = TestCluster::configure(1, "");
    let data = cluster.directory().join("data");
    let config = other.directory().join("cluster.toml");
    let output = cloud_node(&["1", "--config", config.to_str().unwrap(), "--data", data.to_str().unwrap()]);
    assert_exit(&output, 1, &["node-1"]);
    cluster.wait_for_status(1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_images_and_requests_return_problem_codes() {
    let cluster = TestCluster::single("[limits]\noriginal_mib = 1\n").await;
    let label_path = format!("{}?to=alice,bob&quota=5", route::LABEL);
    let mut truncated = test_png(1);
    truncated.truncate(truncated.len() / 2);
    let tiny = {
        let mut file = std::io::Cursor::new(Vec::new());
        image::RgbImage::new(4, 4).write_to(&mut file, image::ImageFormat::Png).unwrap();
        file.into_inner()
    };
    let seal_with = |query: &str| format!("{}?{query}", route::SEAL);
    let cases: [(&str, Vec<u8>, ProblemCode); 14] = [
        (route::SEAL, b"hello".to_vec(), ProblemCode::BadImage),
        (route::SEAL, Vec::new(), ProblemCode::BadImage),
        (&label_path, truncated, ProblemCode::BadImage),
        (&label_path, tiny, ProblemCode::CarrierTooSmall),
        (route::SEAL, vec![0; (1 << 20) + 1], ProblemCode::TooLarge),
        (route::LABEL, test_png(2), ProblemCode::BadRequest),
        ("/api/v1/nothing", Vec::new(), ProblemCode::NotFound),
        // The longest valid name gets as far as the image check.
        (&seal_with(&format!("name={}", "x".repeat(255))), Vec::new(), ProblemCode::BadImage),
        (&seal_with(&format!("name={}", "x".repeat(256))), Vec::new(), ProblemCode::BadRequest),
        (&seal_with("name=a%0Ab"), Vec::new(), ProblemCode::BadRequest),
        (&seal_with("to=bob=1"), Vec::new(), ProblemCode::SignatureRefused),
        (&seal_with("expires=1"), Vec::new(), ProblemCode::SignatureRefused),
        (&seal_with("leases_returnable=true"), Vec::new(), ProblemCode::SignatureRefused),
        (&format!("{}?to=alice,,bob&quota=5", route::LABEL), Vec::new(), ProblemCode::BadRequest),
    ];
    for (path, body, code) in cases {
        let response = cluster.post(1, path, body).await.unwrap();
        assert_eq!(response.headers()["content-type"], "application/problem+json", "{path}");
        let status = response.status().as_u16();
        let problem: ProblemDetails = serde_json::from_slice(&response.bytes().await.unwrap()).unwrap();
        assert_eq!((problem.code, problem.status), (code, status), "{path}: {problem:?}");
        assert_eq!(problem.need.is_some(), matches!(code, ProblemCode::CarrierTooSmall | ProblemCode::TooLarge));
        if code == ProblemCode::TooLarge {
            assert_eq!((problem.need, problem.have), (Some((1 << 20) + 1), Some(1 << 20)));
        }
    }
    let wrong_method = testkit::http::get(cluster.url(1) + route::SEAL).await.unwrap();
    assert_eq!(wrong_method.status().as_u16(), ProblemCode::MethodNotAllowed.status());
    cluster.wait_for_status(1).await;
}

/// Any image within `limits.megapixels` can be labeled: one that needs more than `limits.decode_memory_mib` is decoded
/// exclusively.
#[tokio::test(flavor = "multi_thread")]
async fn images_exceeding_decode_budget_are_labeled_serially() {
    let cluster = TestCluster::single("[limits]\ndecode_memory_mib = 1\n").await;
    let label_path = format!("{}?to=alice&quota=5", route::LABEL);
    let responses =
        futures::future::join_all((1..=4).map(|number| cluster.post(1, &label_path, test_png(number)))).await;
    for response in responses {
        assert_eq!(response.unwrap().status().as_u16(), 200);
    }
}

/// An `Upgrade` header disables the HTTP server's body length check, so the node itself must enforce the length it
/// reserved memory for.
#[tokio::test(flavor = "multi_thread")]
async fn upload_exceeding_content_length_is_rejected_immediately() {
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
        let mut response = [0; 512];
        let read_result = tokio::time::timeout(testkit::WAIT_TIMEOUT / 3, stream.read(&mut response)).await;
        let bytes_read = read_result.expect("the node should stop reading and respond").unwrap();
        let response = String::from_utf8_lossy(&response[..bytes_read]);
        assert!(response.starts_with("HTTP/1.1 4"), "{length:?}: {response}");
    }
}

/// After a busy response to an image of up to 64 KiB, the client can retry on the same connection.
#[tokio::test(flavor = "multi_thread")]
async fn rejecting_small_image_keeps_connection_alive() {
    use tokio::io::AsyncWriteExt;

    let cluster = TestCluster::single("[jobs]\nworkers = 1\nwaiting_per_worker = 0\n").await;
    let address = cluster.http_address(1);
    let mut stalled_upload = tokio::net::TcpStream::connect(address).await.unwrap();
    let head = format!("POST {} HTTP/1.1\r\nHost: {address}\r\nContent-Length: 10\r\n\r\n", route::SEAL);
    stalled_upload.write_all(head.as_bytes()).await.unwrap();
    // Poll the status instead of probing with an image, which could arrive first and take the slot itself.
    let is_occupied = async || cluster.status(1).await.filter(|status| status.queued == 1);
    testkit::wait_for("the only job slot is occupied", is_occupied).await;
    let rejected = cluster.post(1, route::SEAL, test_png(1)).await.unwrap();
    assert_eq!(rejected.status().as_u16(), 503);
    assert_eq!(rejected.headers().get("connection"), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn request_id_reuse_with_different_request_is_rejected() {
    let cluster = TestCluster::single("").await;
    let send = async |path: &str, image: Vec<u8>| {
        let request = testkit::http::client().post(cluster.url(1) + path).header(route::REQUEST_ID, "ab".repeat(16));
        request.body(image).send().await.unwrap()
    };
    let first = send(route::SEAL, test_png(1)).await;
    assert_eq!(first.status().as_u16(), 200);
    let first = first.bytes().await.unwrap();
    assert_eq!(
        send(route::SEAL, test_png(1)).await.bytes().await.unwrap(),
        first,
        "a retry should return the same response"
    );
    let mut longer = test_png(1);
    longer.push(0);
    let mut modified = test_png(1);
    *modified.last_mut().unwrap() ^= 1;
    let label_path = format!("{}?to=alice&quota=5", route::LABEL);
    for (path, image) in [(label_path.as_str(), test_png(1)), (route::SEAL, longer), (route::SEAL, modified)] {
        let response = send(path, image).await;
        let problem: ProblemDetails = serde_json::from_slice(&response.bytes().await.unwrap()).unwrap();
        assert_eq!(problem.code, ProblemCode::BadRequest, "{path}: {problem:?}");
    }
}

/// Invariant 9: the node generates a fresh nonce for every wrap, regardless of client input.
#[tokio::test(flavor = "multi_thread")]
async fn each_seal_uses_unique_nonce() {
    let cluster = TestCluster::single("").await;
    let mut nonces = std::collections::BTreeSet::new();
    for _ in 0..8 {
        let sealed = cluster.post(1, route::SEAL, test_png(1)).await.unwrap().bytes().await.unwrap();
        let header = image_cloud_image::read_header(&sealed, &image_cloud_image::ImageSizeLimits::default()).unwrap();
        assert!(nonces.insert(header.public.image_nonce.0), "nonce was reused");
    }
    let path_with_nonce = format!("{}?image_nonce={}", route::SEAL, "00".repeat(32));
    assert_eq!(cluster.post(1, &path_with_nonce, test_png(1)).await.unwrap().status().as_u16(), 400);
}

/// Sends `head`, then one byte every 100 ms. Returns everything received until the node closes the connection.
async fn send_slowly(address: SocketAddr, head: String) -> String {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    let (mut reader, mut writer) = tokio::net::TcpStream::connect(address).await.unwrap().into_split();
    writer.write_all(head.as_bytes()).await.unwrap();
    let writer_task = tokio::spawn(async move {
        while writer.write_all(b"x").await.is_ok() {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    });
    let mut response = Vec::new();
    // The connection may be reset, because the node does not read the rest of the request.
    let read_result = tokio::time::timeout(testkit::WAIT_TIMEOUT, reader.read_to_end(&mut response)).await;
    writer_task.abort();
    assert!(read_result.is_ok(), "connection still open after {:?} for {head:?}", testkit::WAIT_TIMEOUT);
    String::from_utf8_lossy(&response).into_owned()
}

/// The node times out requests whose headers or body arrive too slowly, with an explanation in the case of the body. It
/// also closes idle connections.
#[tokio::test(flavor = "multi_thread")]
async fn slow_headers_and_bodies_time_out() {
    let cluster = TestCluster::single("[http]\nupload_s = 0.5\n").await;
    let address = cluster.http_address(1);
    let send_slow_body = |method: &str, path: &str| {
        let headers = "Content-Type: application/json\r\nConnection: close";
        send_slowly(
            address,
            format!("{method} {path} HTTP/1.1\r\nHost: {address}\r\n{headers}\r\nContent-Length: 5000\r\n\r\n"),
        )
    };
    let slow_head = "GET /livez HTTP/1.1\r\nHost: x\r\nX-Slow: ";
    let (put, json, image, head, second_head, idle) = tokio::join!(
        send_slow_body("PUT", "/api/v1/kv/slow"),
        send_slow_body("POST", "/api/v1/kv"),
        send_slow_body("POST", route::SEAL),
        send_slowly(address, slow_head.to_owned()),
        send_slowly(address, format!("GET /livez HTTP/1.1\r\nHost: {address}\r\n\r\n{slow_head}")),
        send_slowly(address, String::new()),
    );
    for (case, response) in [("a value", put), ("JSON", json), ("an image", image)] {
        assert!(response.starts_with("HTTP/1.1 408") && response.contains("\"too_slow\""), "{case}: {response}");
        assert!(response.contains("after 0.5 s") && response.contains("upload_s"), "{case}: {response}");
    }
    for response in [head, idle] {
        assert!(response.is_empty() || response.starts_with("HTTP/1.1 4"), "{response}");
    }
    assert!(second_head.starts_with("HTTP/1.1 200"), "{second_head}");
    cluster.wait_for_status(1).await;
}

/// Sends the head of a request but never its body, and returns the head of the response.
async fn send_without_body(address: SocketAddr, request: &str, length_header: &str) -> String {
    use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};

    let mut stream = tokio::net::TcpStream::connect(address).await.unwrap();
    let head = format!("{request} HTTP/1.1\r\nHost: {address}\r\n{length_header}\r\n\r\n");
    stream.write_all(head.as_bytes()).await.unwrap();
    let mut reader = BufReader::new(stream);
    let mut response = String::new();
    while !response.ends_with("\r\n\r\n") {
        assert_ne!(reader.read_line(&mut response).await.unwrap(), 0, "{request}: closed after {response:?}");
    }
    response
}

#[tokio::test(flavor = "multi_thread")]
async fn unfinished_bodies_share_a_memory_budget_until_their_connections_close() {
    // A round reserves 5.2 MiB, so the budget of 64 MiB runs out only if all four kinds of body count.
    const ROUNDS: usize = 13;
    let cluster = TestCluster::single("").await;
    let address = cluster.http_address(1);
    let mut uploads = tokio::task::JoinSet::new();
    for _ in 0..ROUNDS {
        for request in ["PUT /api/v1/kv/key", "POST /api/v1/kv"] {
            for length_header in ["Content-Length: 1048576", "Transfer-Encoding: chunked"] {
                uploads.spawn(send_without_body(address, request, length_header));
            }
        }
    }
    let first = uploads.join_next().await.unwrap().unwrap();
    assert!(first.starts_with("HTTP/1.1 503") && first.contains("retry-after"), "{first}");

    uploads.shutdown().await;
    testkit::wait_for("the budget has room again", async || {
        // The size of a body is checked only after its reservation.
        let response = send_without_body(address, "POST /api/v1/kv", "Content-Length: 9000000").await;
        response.starts_with("HTTP/1.1 413").then_some(())
    })
    .await;
}

/// The HTTP library supports header names of at most 65,535 bytes.
#[tokio::test(flavor = "multi_thread")]
async fn oversized_header_name_only_closes_connection() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    let cluster = TestCluster::single("").await;
    let address = cluster.http_address(1);
    let mut stream = tokio::net::TcpStream::connect(address).await.unwrap();
    let name = "x".repeat(70_000);
    let head = format!("GET /livez HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n{name}: 1\r\n\r\n");
    stream.write_all(head.as_bytes()).await.unwrap();
    let mut response = Vec::new();
    // The connection may be reset.
    let read_result = tokio::time::timeout(testkit::WAIT_TIMEOUT, stream.read_to_end(&mut response)).await;
    assert!(read_result.is_ok(), "the node neither responded nor closed the connection");
    let response = String::from_utf8_lossy(&response);
    assert!(response.is_empty() || response.starts_with("HTTP/1.1 4"), "{response}");
    cluster.wait_for_status(1).await;
    assert!(!cluster.log(1).contains("panicked"), "{}", cluster.log(1));
}

/// After a response, neither slow headers of the next request nor the remainder of a rejected body can hold the
/// connection open indefinitely.
#[tokio::test(flavor = "multi_thread")]
async fn slow_client_cannot_exceed_connection_age_limit() {
    let cluster = TestCluster::single("[http]\nconnection_s = 1\n").await;
    let address = cluster.http_address(1);
    let (head, body) = tokio::join!(
        send_slowly(address, format!("GET /livez HTTP/1.1\r\nHost: {address}\r\n\r\nGET /livez HTTP/1.1\r\nX-Slow: ")),
        send_slowly(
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
async fn last_response_before_age_limit_sets_connection_close() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    let cluster = TestCluster::single("[http]\nconnection_s = 3\n").await;
    let host = cluster.http_address(1);
    let mut stream = tokio::net::TcpStream::connect(host).await.unwrap();
    let request = format!("GET /livez HTTP/1.1\r\nHost: {host}\r\n\r\n");
    let (mut response_count, mut buffer) = (0, [0; 4096]);
    testkit::wait_for("a response closes the connection", async || {
        stream.write_all(request.as_bytes()).await.unwrap();
        let bytes_read = stream.read(&mut buffer).await.unwrap();
        let response = String::from_utf8_lossy(&buffer[..bytes_read]);
        assert!(response.starts_with("HTTP/1.1 200"), "after {response_count} responses: {response:?}");
        response_count += 1;
        response.contains("connection: close").then_some(())
    })
    .await;
    assert!(response_count > 1, "the connection was closed before its age limit");
}

/// Idle connections far in excess of the connection limit delay a real request but do not block it.
#[tokio::test(flavor = "multi_thread")]
async fn idle_connections_do_not_starve_requests() {
    let cluster = TestCluster::single("[http]\nconnections = 16\n").await;
    let mut idle = Vec::new();
    for _ in 0..50 {
        idle.push(tokio::net::TcpStream::connect(cluster.http_address(1)).await.unwrap());
    }
    testkit::wait_for("a request succeeds", async || cluster.status(1).await).await;
    drop(idle);
    let url = format!("{}/api/v1/kv/after", cluster.url(1));
    assert!(testkit::http::client().put(url).body("x").send().await.unwrap().status().is_success());
}

/// A cluster may have one node or an even number of nodes. At startup it logs how many node failures it tolerates.
#[tokio::test(flavor = "multi_thread")]
async fn small_cluster_logs_its_fault_tolerance() {
    for (nodes, expected) in
        [(1, "a single voter tolerates no failures"), (2, "2 voters have a failure tolerance of 0")]
    {
        let cluster = TestCluster::start(nodes, "").await;
        assert!(cluster.log(1).contains(expected), "{}", cluster.log(1));
    }
}

#[test]
fn space_in_a_list_of_recipients_is_named() {
    let home = tempfile::tempdir().unwrap();
    let line = "encrypt --input photo.png --owner alice --to bob=1, carol=2";
    let command = Program::new(&format!("client {line}"), &home);
    let shell = Program::new("client shell --nodes 127.0.0.1:1", &home).input(line);
    // PowerShell splits an unquoted word at its commas.
    let hint = if cfg!(windows) { r#"--to "bob=1,carol=2""# } else { "--to bob=1,carol=2" };
    for program in [command, shell] {
        assert_exit(&program.output(), 2, &["space", hint]);
    }
}
