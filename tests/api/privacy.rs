//! Verifies that the default commands meet the privacy guarantees in the README and docs/sharing.md.

use std::fs;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use serde_json::json;
use testkit::local_pages::{PageServerProcess, assert_routes_require_code, path_variants, raw_status};
use testkit::program::quote;
use testkit::{RELAXED_TIMINGS, SharingFixture, TestCluster, test_png, wait_for};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

#[tokio::test(flavor = "multi_thread")]
async fn local_web_routes_require_access_code() {
    let fixture = SharingFixture::start(&["alice"]).await;
    let gallery = fixture.cluster.client_command(&fixture.expand_args("serve --user alice --page-port 0 --pictures @"));
    let gallery = PageServerProcess::start(gallery).await;
    assert_routes_require_code(&gallery.address, include_str!("../../crates/web/src/gallery/mod.rs")).await;
    let dashboard = PageServerProcess::start(fixture.cluster.client_command("dashboard --control --port 0")).await;
    assert_routes_require_code(&dashboard.address, include_str!("../../crates/web/src/dashboard/mod.rs")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn path_variants_do_not_bypass_authentication() {
    let mut cluster = TestCluster::configure(1, RELAXED_TIMINGS);
    cluster.spawn_with_args(1, &["--insecure-http"]);
    wait_for("the node accepts writes", async || (cluster.run_client("set a b").await.0 == 0).then_some(())).await;
    let host = cluster.http_address(1).to_string();
    let document: serde_json::Value = serde_json::from_str(&image_cloud_node::http::openapi_json()).unwrap();
    let public_paths =
        ["/livez", "/readyz", "/api/v1/openapi.json", "/api/v1/cluster/identity", "/api/v1/cluster/join"];
    for (path, operations) in
        document["paths"].as_object().unwrap().iter().filter(|(path, _)| !public_paths.contains(&&***path))
    {
        for method in operations.as_object().unwrap().keys().map(|method| method.to_uppercase()) {
            for path in path_variants(&path.replace(['{', '}'], "")) {
                assert_eq!(raw_status(&host, &method, &path, "").await, 401, "{method} {path}");
            }
        }
        // A method that the path does not support reaches a fallback, which needs the same protection.
        let path = path.replace(['{', '}'], "");
        for method in ["GET", "HEAD", "OPTIONS", "PATCH"] {
            assert_eq!(raw_status(&host, method, &path, "").await, 401, "{method} {path}");
        }
    }

    cluster.run_client_ok("shutdown 1 --yes").await;
    wait_for("the node is in standby", async || {
        cluster.run_client("status").await.1.contains("is on standby").then_some(())
    })
    .await;
    for (method, path) in [("GET", "/api/v1/status"), ("GET", "/api/v1/events"), ("POST", "/api/v1/node/restart")] {
        assert_eq!(raw_status(&host, method, path, "").await, 401, "{path}");
        for path in path_variants(path) {
            assert!([401, 503].contains(&raw_status(&host, method, &path, "").await), "{method} {path}");
        }
    }
}

/// A TCP proxy that records what clients send to a node.
pub struct RecordingProxy {
    pub address: SocketAddr,
    received: Arc<Mutex<Vec<u8>>>,
}

impl RecordingProxy {
    pub async fn start(node: SocketAddr) -> RecordingProxy {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let recorder = RecordingProxy { address: listener.local_addr().unwrap(), received: Arc::default() };
        let received = recorder.received.clone();
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let (mut from_client, mut to_client) = client.into_split();
                let (mut from_node, mut to_node) = TcpStream::connect(node).await.unwrap().into_split();
                tokio::spawn(async move { tokio::io::copy(&mut from_node, &mut to_client).await });
                let received = received.clone();
                tokio::spawn(async move {
                    let mut buffer = vec![0; 1 << 16];
                    while let Ok(length @ 1..) = from_client.read(&mut buffer).await {
                        received.lock().unwrap().extend(&buffer[..length]);
                        let _ = to_node.write_all(&buffer[..length]).await;
                    }
                });
            }
        });
        recorder
    }

    /// Returns how often the node has received `request` since the last call.
    pub fn take_count(&self, request: &str) -> usize {
        let received = std::mem::take(&mut *self.received.lock().unwrap());
        String::from_utf8_lossy(&received).matches(request).count()
    }

    /// Returns whether the node has received an image, raw or base64-encoded, since the last call. Detects PNG (the
    /// original, or the sealed PNG, which the cluster key can unseal) and JPEG (a preview, or a share link's downscaled
    /// rendition).
    fn saw_image(&self, expected_request: &str) -> bool {
        let received = std::mem::take(&mut *self.received.lock().unwrap());
        let contains = |needle: &[u8]| received.windows(needle.len()).any(|window| window == needle);
        assert!(contains(expected_request.as_bytes()), "{expected_request} did not go through the proxy");
        assert!(!contains(b"canary"), "an album name or a name in a share link leaked to the node");
        has_image(&received)
    }
}

fn has_image(bytes: &[u8]) -> bool {
    let text = String::from_utf8_lossy(bytes);
    ["PNG\r\n\x1a\n", "iVBORw0KGgo", "\x10JFIF\0", "/9j/4AAQ"].iter().any(|signature| text.contains(signature))
}

#[tokio::test(flavor = "multi_thread")]
async fn sharing_sends_no_plaintext_to_the_cluster() {
    const UPLOAD_REQUEST: &str = "PUT /api/v1/kept";
    let fixture = SharingFixture::start(&["alice", "bob"]).await;
    let recorder = RecordingProxy::start(fixture.cluster.http_address(1)).await;
    fs::write(fixture.path("canary.png"), test_png(30)).unwrap();
    let via_recorder = |command: &str| format!("{command} --user alice --nodes {}", recorder.address);
    for (seed, (command, request)) in (1..).zip([
        ("share IMAGE --to bob=1", UPLOAD_REQUEST),
        ("share IMAGE --to bob=1 --local", UPLOAD_REQUEST),
        ("share IMAGE --to bob=1 --preview=sharp", UPLOAD_REQUEST),
        ("share IMAGE --to bob=1 --no-keep", "POST /api/v1/letters"),
        ("share @canary.png --link canary", UPLOAD_REQUEST),
        ("share IMAGE --link Grandma --original", UPLOAD_REQUEST),
        ("album canary IMAGE --to bob=1 --link canary --preview", UPLOAD_REQUEST),
        ("album canary IMAGE", UPLOAD_REQUEST),
        ("encrypt IMAGE --to bob=1 --local -o @local.png", "POST /api/v1/"),
        ("view @locked_1.png -o @viewed.png", "POST /api/v1/"),
    ]) {
        fs::write(fixture.path(&format!("{seed}.png")), test_png(seed)).unwrap();
        fixture.run_ok(&via_recorder(&command.replace("IMAGE", &format!("@{seed}.png")))).await;
        assert!(!recorder.saw_image(request), "{command}");
    }

    let serve_args = fixture.expand_args(&via_recorder("serve --page-port 0 --pictures @"));
    let gallery = PageServerProcess::start(fixture.cluster.client_command(&serve_args)).await;
    gallery.post("lock?name=dropped.png&to=bob=1&preview=sharp", test_png(20)).await;
    assert!(!recorder.saw_image(UPLOAD_REQUEST), "gallery upload");
    let added: serde_json::Value = gallery.post("lock?name=linked.png&to=", test_png(21)).await.json().await.unwrap();
    let link = json!({"name": "Grandma", "views": 1, "days": 1});
    let report = gallery.post_json("share", json!({"images": [added["image"]], "link": link})).await;
    assert_eq!(report["links"][0]["photos"], 1, "{report}");
    assert!(!recorder.saw_image(UPLOAD_REQUEST), "gallery link");

    // The documented exception, which also shows that the recorder detects plaintext.
    fixture.run_ok(&via_recorder("encrypt @photo.png -o @job.png")).await;
    assert!(recorder.saw_image("POST /api/v1/"));
    for directory in ["data/kept", "data/node-1/raft/log"] {
        for file in fs::read_dir(fixture.cluster.directory().join(directory)).unwrap() {
            let path = file.unwrap().path();
            // Log segments are preallocated, and this test writes only to the beginning.
            let content = fs::read(&path).unwrap();
            assert!(!has_image(&content[..content.len().min(1 << 20)]), "{}", path.display());
        }
    }
    // The cluster key unseals any sealed PNG, including one written by `share`.
    let key = fixture.cluster.directory().join("data/cluster/cluster.key");
    fixture.run_ok(&format!("decrypt @locked_1.png --cluster-key {} -o @opened.png", quote(&key))).await;
    assert!(fixture.read("opened.png") == test_png(1));
}

#[tokio::test(flavor = "multi_thread")]
async fn sender_file_names_are_sanitized() {
    let fixture = SharingFixture::start(&["alice", "bob"]).await;
    let names = [".bash_aliases", "-rf", "photo\u{202e}gnp.exe", if cfg!(windows) { "a_b.png" } else { "a:b.png" }];
    for name in names {
        fs::write(fixture.path(name), format!("GIF89a {name}")).unwrap();
    }
    fixture.run_ok(&format!("share {} --to bob=1 --user alice", names.map(|name| format!("@{name}")).join(" "))).await;
    assert!(!fixture.run_ok("inbox --user bob").await.contains('\u{202e}'));
    fixture.run_ok("fetch all --user bob -o @fetched/").await;
    fixture.run_ok("view @fetched --user bob -o @opened/").await;
    let list_files = |directory| {
        let entries = fs::read_dir(fixture.path(directory)).unwrap();
        let mut names: Vec<String> = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    };
    assert_eq!(
        list_files("fetched"),
        ["locked_a_b.png", "locked_bash_aliases.png", "locked_photognp.png", "locked_rf.png"]
    );
    assert_eq!(list_files("opened"), ["a_b.gif", "bash_aliases.gif", "photognp.exe.gif", "rf.gif"]);
}
