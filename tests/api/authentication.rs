//! Authentication tests with real processes: non-members, other clusters, expired certificates and missing tokens.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Output;
use std::time::Duration;

use image_cloud_base::config::secrets::{
    AdminToken, CertificateAuthority, CertificateValidity, NodeTlsCredentials, read_certificates,
};
use image_cloud_base::identity::UserPrivateKeys;
use image_cloud_base::platform::fs::path_mode;
use image_cloud_base::time::unix_millis;
use image_cloud_node::transport::NodeTlsConfig;
use image_cloud_node::transport::dial::{DialTarget, dial};
use image_cloud_protocol::cluster_version::ClusterVersion;
use image_cloud_protocol::id::{Incarnation, LogPosition, MemberId, NodeId, Term};
use image_cloud_protocol::job::route;
use image_cloud_protocol::peer_frame::PeerTrafficClass;
use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};
use image_cloud_protocol::sharing_api;
use image_cloud_protocol::sharing_api::{InvitationResponse, RegisterUserRequest, UserChangeResponse};
use testkit::files::{RESTRICT_FILE_COMMAND, make_world_readable, write_private};
use testkit::program::Program;
use testkit::users::TestUser;
use testkit::{RELAXED_TIMINGS, TestCluster, test_png, wait_for};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

/// Request body for a simulated failure that outlasts every test timeout.
const LONG_FAILURE_BODY: &str = "{\"duration_ms\":60000}";

fn client(arguments: &[&str]) -> Output {
    let home = tempfile::tempdir().unwrap();
    Program::new("client", &home).args(arguments).output()
}

fn cloud_node(arguments: &[&str]) -> Output {
    let home = tempfile::tempdir().unwrap();
    Program::new("cloud-node", &home).args(arguments).output()
}

fn path_str(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// Runs `cloud-node init` for the configured nodes and returns the bundle directory.
fn init(cluster: &TestCluster, name: &str) -> PathBuf {
    let (bundles_dir, config) = (cluster.directory().join(name), cluster.directory().join("cluster.toml"));
    let output = cloud_node(&["init", "--out", path_str(&bundles_dir), "--config", path_str(&config)]);
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    bundles_dir
}

/// Returns TLS credentials for node 2, signed by the given CA. The real node 2 is not running.
fn node_2_tls(ca: &CertificateAuthority, validity: CertificateValidity) -> NodeTlsConfig {
    let issued = ca.issue(NodeId(2), &[], validity).unwrap();
    let (certificate, key) = (&issued.certificate_pem, &issued.key_pem);
    let credentials = NodeTlsCredentials::new(NodeId(2), ca.certificate_pem(), certificate, key, validity.from_s + 1);
    NodeTlsConfig::new(&credentials.unwrap()).unwrap()
}

/// Returns the term and position of an empty log, for the handshake.
fn empty_log_position() -> std::future::Ready<(Term, LogPosition)> {
    std::future::ready(Default::default())
}

async fn expect_dial_error(tls: &NodeTlsConfig, cluster: &TestCluster) -> String {
    let member = MemberId { node: NodeId(2), incarnation: Incarnation(1) };
    let address = cluster.peer_address(1);
    let result = dial(
        tls,
        member,
        DialTarget { node: NodeId(1), incarnation: None, address: address.into(), version: ClusterVersion::OLDEST },
        PeerTrafficClass::Control,
        Duration::from_secs(10),
        empty_log_position(),
    )
    .await;
    result.expect_err("the connection should be rejected").to_string()
}

async fn wait_for_log(cluster: &TestCluster, id: u16, expected: &str) {
    wait_for(&format!("node {id} logs {expected:?}"), async || cluster.log(id).contains(expected).then_some(())).await;
}

/// Lists `directory` and all its subdirectories, recursively.
fn list_directories(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    let descendants = entries.filter(|path| path.is_dir()).flat_map(|path| list_directories(&path));
    descendants.chain([directory.to_owned()]).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn data_directories_are_owner_only() {
    let cluster = TestCluster::single("").await;
    let data_directories = list_directories(&cluster.directory().join("data"));
    assert!(data_directories.iter().any(|path| path.ends_with("raft/log")), "{data_directories:?}");
    for path in data_directories {
        assert_eq!(path_mode(&path).unwrap(), 0o700, "{}", path.display());
    }
}

/// A node cannot restrict a directory that is owned by another user or is on a file system without permissions. It logs
/// a warning and starts anyway.
#[cfg(unix)]
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, to run a node as another user"]
async fn world_readable_directory_warns_at_startup() {
    use std::os::unix::fs::PermissionsExt;

    use testkit::program::quote;

    const NOBODY_UID: u32 = 65534;
    let mut cluster = TestCluster::configure(1, "");
    // The other user may have no access to the build directory.
    let binary = cluster.directory().join("cloud-node");
    fs::hard_link(&cluster.binary, &binary).or_else(|_| fs::copy(&cluster.binary, &binary).map(drop)).unwrap();
    let (config, node_dir) = (cluster.directory().join("cluster.toml"), cluster.directory().join("data/node-1"));
    fs::create_dir_all(&node_dir).unwrap();
    for directory in node_dir.ancestors().take(3) {
        fs::set_permissions(directory, fs::Permissions::from_mode(0o777)).unwrap();
    }
    cluster.spawn_with_command(
        1,
        Program::at(binary, cluster.directory()).args(["1", "--config", path_str(&config)]).uid(NOBODY_UID),
    );
    cluster.wait_until_stable().await;
    wait_for_log(&cluster, 1, &format!("chmod 700 {}", quote(&node_dir))).await;
}

/// Each kind of non-member is rejected with a distinct log message, and the node keeps running.
#[tokio::test(flavor = "multi_thread")]
async fn non_members_are_rejected_with_distinct_log_messages() {
    let mut cluster = TestCluster::configure(3, "");
    cluster.spawn(1);
    wait_for_log(&cluster, 1, "http://127.0.0.1").await;
    let now = unix_millis() / 1000;

    // Plain HTTP on the peer port.
    let mut plaintext_stream = TcpStream::connect(cluster.peer_address(1)).await.unwrap();
    plaintext_stream.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
    let _ = plaintext_stream.read_to_end(&mut Vec::new()).await;
    wait_for_log(&cluster, 1, "peer is not using TLS (first bytes: \"GET \")").await;

    // A node of another cluster detects the mismatch on its own side.
    let foreign_ca = CertificateAuthority::generate(CertificateValidity::for_ca(now)).unwrap();
    let error = expect_dial_error(&node_2_tls(&foreign_ca, CertificateValidity::for_node(now)), &cluster).await;
    assert!(error.contains("peer belongs to another cluster") && error.contains(foreign_ca.cluster()), "{error}");

    // An expired certificate from this cluster's CA.
    let cluster_ca = CertificateAuthority::open(&cluster.directory().join("data/cluster")).unwrap();
    let error = expect_dial_error(
        &node_2_tls(&cluster_ca, CertificateValidity { from_s: now - 2000, until_s: now - 1000 }),
        &cluster,
    )
    .await;
    assert!(error.contains("rejected this node's certificate (CertificateExpired)"), "{error}");
    wait_for_log(&cluster, 1, "peer certificate has expired").await;

    // A member that impersonates another member.
    let member = MemberId { node: NodeId(3), incarnation: Incarnation(1) };
    let tls = node_2_tls(&cluster_ca, CertificateValidity::for_node(now));
    let address = cluster.peer_address(1);
    let result = dial(
        &tls,
        member,
        DialTarget { node: NodeId(1), incarnation: None, address: address.into(), version: ClusterVersion::OLDEST },
        PeerTrafficClass::Control,
        Duration::from_secs(10),
        empty_log_position(),
    )
    .await;
    let error = result.expect_err("the connection should be rejected").to_string();
    assert!(error.contains("node 3 presented the certificate of node 2"), "{error}");

    // The same member is accepted under its own ID.
    let member = MemberId { node: NodeId(2), incarnation: Incarnation(1) };
    dial(
        &tls,
        member,
        DialTarget { node: NodeId(1), incarnation: None, address: address.into(), version: ClusterVersion::OLDEST },
        PeerTrafficClass::Control,
        Duration::from_secs(10),
        empty_log_position(),
    )
    .await
    .unwrap();
}

/// Two clusters configured with each other's addresses log the mismatch and reject each other's messages.
#[tokio::test(flavor = "multi_thread")]
async fn nodes_of_different_clusters_reject_each_other() {
    let mut cluster = TestCluster::configure(2, "");
    let other_data_dir = cluster.directory().join("other");
    cluster.spawn(1);
    wait_for_log(&cluster, 1, "http://127.0.0.1").await;
    // Same configuration, but a different data directory gives the node different secrets.
    cluster.spawn_with_args(2, &["--data", path_str(&other_data_dir)]);
    wait_for_log(&cluster, 2, "start all nodes in the same directory").await;
    wait_for_log(&cluster, 1, "node 2 on this computer belongs to another cluster").await;
    assert!(cluster.wait_for_status(1).await.peers.iter().all(|peer| peer.last_seen_ms.is_none()));
    wait_for_log(&cluster, 2, "http://127.0.0.1").await;
    let (_, stdout, stderr) = cluster.run_client("status").await;
    let status = stdout + stderr.as_str();
    assert!(status.contains("different cluster") && !status.contains("start node 2"), "{status}");
}

/// Starting with another node's bundle fails, and the error names the file.
#[tokio::test(flavor = "multi_thread")]
async fn node_fails_to_start_with_wrong_bundle() {
    let cluster = TestCluster::configure(3, "");
    let (bundles_dir, config) = (init(&cluster, "secrets"), cluster.directory().join("cluster.toml"));
    let start = |id: &str, bundle: &str| {
        cloud_node(&[id, "--config", path_str(&config), "--secrets", path_str(&bundles_dir.join(bundle))])
    };
    let output = start("1", "node-2");
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(1), "{stderr}");
    assert!(stderr.contains("node-1.pem") && stderr.contains("node-N"), "{stderr}");

    make_world_readable(&bundles_dir.join("node-1/node-1.key"));
    let output = start("1", "node-1");
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(stderr.contains(RESTRICT_FILE_COMMAND) && stderr.contains("node-1.key"), "{stderr}");

    // A second `init` fails, because it would overwrite the cluster's secrets.
    let second_init = cloud_node(&["init", "--out", path_str(&bundles_dir), "--config", path_str(&config)]);
    assert_eq!(second_init.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&second_init.stderr).contains("--renew"));
}

/// On loopback, only admin routes require the token. Covers missing, wrong and valid tokens, and several encodings of
/// the path.
#[tokio::test(flavor = "multi_thread")]
async fn admin_routes_require_token_on_loopback() {
    let cluster = TestCluster::single("").await;
    let http = testkit::http::client();
    let fail = |path: &str| {
        http.post(cluster.url(1) + path).header("content-type", "application/json").body(LONG_FAILURE_BODY)
    };
    let send_expecting_problem = async |request: reqwest::RequestBuilder| {
        let response = request.send().await.unwrap();
        assert_eq!(response.headers()["content-type"], "application/problem+json");
        let has_challenge = response.headers().contains_key("www-authenticate");
        let problem: ProblemDetails = serde_json::from_slice(&response.bytes().await.unwrap()).unwrap();
        (problem, has_challenge)
    };
    let (missing, has_challenge) = send_expecting_problem(fail(route::FAIL)).await;
    assert_eq!((missing.code, missing.status, has_challenge), (ProblemCode::Unauthorized, 401, true));
    let token_file = cluster.directory().join("data").join("cluster").join("admin.token");
    assert!(
        missing.detail.contains("--admin-token-file") && missing.detail.contains(path_str(&token_file)),
        "{missing:?}"
    );

    let other_token = AdminToken::generate().unwrap();
    for invalid_token in [other_token.secret(), "0"] {
        let (problem, _) = send_expecting_problem(fail(route::FAIL).bearer_auth(invalid_token)).await;
        assert_eq!((problem.code, problem.status), (ProblemCode::Forbidden, 403));
    }
    for path in ["/api/v1/node/f%61il", "/%61pi/v1/node/fail", "/api/v1/node//fail", "/api/v1/node/fail/"] {
        let status = fail(path).send().await.unwrap().status().as_u16();
        assert!([401, 404].contains(&status), "{path}: {status}");
    }
    // None of these requests triggered the simulated failure.
    cluster.wait_for_status(1).await;
    // Other routes do not require a token.
    assert!(cluster.post(1, route::SEAL, test_png(1)).await.unwrap().status().is_success());

    // The client discovers the token file, or reads the one given on the command line.
    let config = cluster.directory().join("cluster.toml");
    let run_client = |extra_args: &[&str]| client(&[&["fail", "1", "--for", "200ms"], extra_args].concat());
    let with_discovered_token = run_client(&["--config", path_str(&config)]);
    assert!(with_discovered_token.status.success(), "{}", String::from_utf8_lossy(&with_discovered_token.stderr));
    cluster.wait_until_stable().await;
    let wrong_token_file = cluster.directory().join("wrong.token");
    let wrong_token = format!("{}\n", other_token.secret());
    fs::write(&wrong_token_file, &wrong_token).unwrap();
    make_world_readable(&wrong_token_file);
    let with_open_permissions =
        run_client(&["--nodes", &cluster.url(1), "--admin-token-file", path_str(&wrong_token_file)]);
    assert_eq!(with_open_permissions.status.code(), Some(5));
    assert!(String::from_utf8_lossy(&with_open_permissions.stderr).contains(RESTRICT_FILE_COMMAND));
    write_private(&wrong_token_file, wrong_token);
    let with_wrong_token = run_client(&["--nodes", &cluster.url(1), "--admin-token-file", path_str(&wrong_token_file)]);
    assert_eq!(with_wrong_token.status.code(), Some(5), "{}", String::from_utf8_lossy(&with_wrong_token.stderr));
    let with_valid_token = run_client(&["--nodes", &cluster.url(1), "--admin-token-file", path_str(&token_file)]);
    assert!(with_valid_token.status.success(), "{}", String::from_utf8_lossy(&with_valid_token.stderr));
}

/// Simulates a multi-host deployment with bundles: nodes listen on all interfaces, serve clients over TLS and require
/// the token for every request.
#[tokio::test(flavor = "multi_thread")]
async fn bundles_enable_tls_and_require_token_on_all_interfaces() {
    let mut cluster = TestCluster::configure(3, RELAXED_TIMINGS);
    let bundles_dir = init(&cluster, "secrets");
    for id in 1..=3u16 {
        let wildcard_address = |address: std::net::SocketAddr| format!("0.0.0.0:{}", address.port());
        let (http, peer) = (wildcard_address(cluster.http_address(id)), wildcard_address(cluster.peer_address(id)));
        let bundle = bundles_dir.join(format!("node-{id}"));
        cluster.spawn_with_args(id, &["--secrets", path_str(&bundle), "--listen", &http, "--peer-listen", &peer]);
        wait_for_log(&cluster, id, "https://0.0.0.0").await;
    }
    let (ca, token) = (bundles_dir.join("operator/ca.pem"), bundles_dir.join("operator/admin.token"));
    let nodes: Vec<String> = (1..=3).map(|id| format!("https://{}", cluster.http_address(id))).collect();
    let nodes = nodes.join(",");
    let run_client = |arguments: &[&str]| client(&[arguments, &["--nodes", &nodes]].concat());
    let credential_args = ["--ca", path_str(&ca), "--admin-token-file", path_str(&token)];
    wait_for("a coordinator is confirmed", async || {
        let output = run_client(&[&["status", "-o", "json"], &credential_args[..]].concat());
        let view: serde_json::Value = serde_json::from_slice(&output.stdout).ok()?;
        let active = view["nodes"].as_array()?.iter().filter(|node| node["state"] == "active").count();
        (active == 3 && !view["coordinator"].is_null()).then_some(())
    })
    .await;
    let job_output = run_client(
        &[&["1", "3", "--out", path_str(&cluster.directory().join("results"))], &credential_args[..]].concat(),
    );
    assert!(job_output.status.success(), "{}", String::from_utf8_lossy(&job_output.stderr));
    let fail_output = run_client(&[&["fail", "2", "--for", "200ms"], &credential_args[..]].concat());
    assert!(fail_output.status.success(), "{}", String::from_utf8_lossy(&fail_output.stderr));

    // Connect without a CA certificate, with the wrong one, and without the token.
    let root = cluster.directory();
    let isolated_config = root.join("elsewhere.toml");
    fs::write(&isolated_config, format!("data = {:?}\n", root.join("nothing"))).unwrap();
    let isolated_args = ["--config", path_str(&isolated_config)];
    let output = run_client(&[&["status"], &isolated_args[..]].concat());
    assert_eq!(output.status.code(), Some(2));
    assert!(String::from_utf8_lossy(&output.stderr).contains("--ca"));
    let foreign_ca = init(&cluster, "other").join("operator/ca.pem");
    let output = run_client(&[&["status"], &isolated_args[..], &["--ca", path_str(&foreign_ca)]].concat());
    assert_eq!(output.status.code(), Some(4));
    assert!(String::from_utf8_lossy(&output.stderr).contains("pass its ca.pem with --ca"));
    let ca_copy = root.join("ca.pem");
    fs::copy(&ca, &ca_copy).unwrap();
    let output =
        run_client(&[&["fail", "2", "--for", "1s"], &isolated_args[..], &["--ca", path_str(&ca_copy)]].concat());
    assert_eq!(output.status.code(), Some(5), "{}", String::from_utf8_lossy(&output.stderr));

    // The environment can name both files instead.
    let status = Program::new("client status", cluster.home()).args(isolated_args).env("CLOUD_NODES", &nodes);
    let token_link = root.join("token-only/admin.token");
    fs::create_dir(root.join("token-only")).unwrap();
    // A link keeps the permissions of the token on every system.
    fs::hard_link(&token, &token_link).unwrap();
    status.env("CLOUD_CA", &ca_copy).env("CLOUD_ADMIN_TOKEN_FILE", &token_link).run().expect_success();

    // Only health checks are allowed without the token, and TLS is always required.
    let ca_certificate = reqwest::Certificate::from_der(&read_certificates(&ca).unwrap()[0]).unwrap();
    let http = testkit::http::builder().tls_certs_only([ca_certificate]).build().unwrap();
    let get = async |path: &str| http.get(format!("https://{}{path}", cluster.http_address(1))).send().await.unwrap();
    assert_eq!(get(route::LIVEZ).await.status().as_u16(), 200);
    assert_ne!(get(route::READYZ).await.status().as_u16(), 401);
    for path in [route::STATUS, route::EVENTS, "/api/v1/nothing", "/livez/", "//livez", "/"] {
        assert_eq!(get(path).await.status().as_u16(), 401, "{path}");
    }
    assert!(testkit::http::get(cluster.url(1) + route::LIVEZ).await.is_err(), "plaintext HTTP should be rejected");

    // A health check on the node's host needs only that node's bundle. It waits, because the failure of node 2 may have
    // left the cluster without a coordinator.
    let (bundle, tls_config) = (bundles_dir.join("node-1"), root.join("served.toml"));
    let configuration = fs::read_to_string(root.join("cluster.toml")).unwrap();
    fs::write(&tls_config, configuration + "[http]\ntls = \"always\"\n").unwrap();
    let output =
        cloud_node(&["ready", "1", "--wait", "30s", "--config", path_str(&tls_config), "--secrets", path_str(&bundle)]);
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
}

/// With plain HTTP (for a local reverse proxy), the node logs a warning and requires the token for every request, even
/// on loopback.
#[tokio::test(flavor = "multi_thread")]
async fn insecure_http_warns_and_always_requires_token() {
    let mut cluster = TestCluster::configure(1, "[http]\nhosts = [\"cloud.example\"]\n");
    cluster.spawn_with_args(1, &["--insecure-http"]);
    wait_for_log(&cluster, 1, "is not encrypted").await;
    let token = wait_for("the token file exists", async || {
        AdminToken::read(&cluster.directory().join("data/cluster/admin.token")).ok()
    })
    .await;
    let http = testkit::http::client();
    let get = async |host: &str, token: Option<&AdminToken>| {
        let mut request = http.get(cluster.url(1) + route::STATUS).header("host", host);
        if let Some(token) = token {
            request = request.bearer_auth(token.secret());
        }
        wait_for("the node responds", async || Some(request.try_clone()?.send().await.ok()?.status().as_u16())).await
    };
    assert_eq!(get("cloud.example", None).await, 401);
    assert_eq!(get("cloud.example", Some(&token)).await, 200);
    assert_eq!(get("evil.example", Some(&token)).await, 403);
}

/// When every request requires the token, new users need an invitation. After that, their signatures replace the token,
/// except on admin routes.
#[tokio::test(flavor = "multi_thread")]
async fn invited_users_authenticate_by_signature() {
    let mut cluster = TestCluster::configure(1, "");
    cluster.spawn_with_args(1, &["--insecure-http"]);
    wait_for_log(&cluster, 1, "→ Active").await;
    wait_for_log(&cluster, 1, "cluster version set").await;
    let identity = testkit::users::cluster_identity(&cluster).await;
    assert!(identity.needs_invitation);
    let (url, http, token) = (cluster.url(1), testkit::http::client(), cluster.admin_token());
    let new_user = |seed: u8| {
        let secret = UserPrivateKeys::from_bytes(&[seed; 64]);
        let user = secret.public().user();
        TestUser { name: format!("user{seed}"), secret, user, cluster: identity.cluster_id, http: http.clone() }
    };
    let register = async |user: &TestUser, invitation: Option<String>| {
        let body = RegisterUserRequest { name: user.name.clone(), keys: user.secret.public(), invitation };
        user.post_with_retries::<UserChangeResponse>(
            &cluster,
            sharing_api::route::USERS,
            &body,
            testkit::users::unique_request_id(),
        )
        .await
    };
    let (alice, mallory) = (new_user(1), new_user(2));
    assert_eq!(register(&alice, None).await.unwrap_err().code, ProblemCode::Denied);
    assert_eq!(register(&alice, Some("guessed".into())).await.unwrap_err().code, ProblemCode::Denied);

    let invite = |request: reqwest::RequestBuilder| {
        request.header("content-type", "application/json").body(r#"{"for_ms":60000}"#)
    };
    let invitations = format!("{url}{}", sharing_api::route::INVITATIONS);
    assert_eq!(invite(http.post(&invitations)).send().await.unwrap().status(), 401);
    let response = invite(http.post(&invitations).bearer_auth(token.secret())).send().await.unwrap();
    let invitation: InvitationResponse = serde_json::from_slice(&response.bytes().await.unwrap()).unwrap();
    assert!(register(&alice, Some(invitation.invitation.clone())).await.is_ok());
    assert_eq!(
        register(&mallory, Some(invitation.invitation)).await.unwrap_err().code,
        ProblemCode::Denied,
        "an invitation should be single-use"
    );

    let get =
        |user: &TestUser, path: &str| user.sign_request("GET", path, Vec::new(), testkit::users::unique_request_id());
    assert!(alice.send_for_bytes(&url, &get(&alice, sharing_api::route::USERS)).await.is_ok());
    let store_error = alice.send_for_bytes(&url, &get(&alice, "/api/v1/kv")).await.unwrap_err();
    assert_eq!(store_error.code, ProblemCode::Unauthorized, "a user signature must not grant access to the store");
    let unregistered_error = mallory.send_for_bytes(&url, &get(&mallory, sharing_api::route::USERS)).await.unwrap_err();
    assert_eq!(unregistered_error.code, ProblemCode::SignatureRefused);
    let stale_request = alice.sign_request_at(
        "GET",
        sharing_api::route::USERS,
        Vec::new(),
        testkit::users::unique_request_id(),
        unix_millis() - 600_000,
    );
    assert_eq!(
        alice.send_for_bytes(&url, &stale_request).await.unwrap_err().code,
        ProblemCode::SignatureRefused,
        "a replayed request should be rejected"
    );
    let fail =
        alice.sign_request("POST", route::FAIL, br#"{"duration_ms":5}"#.to_vec(), testkit::users::unique_request_id());
    let problem = alice.send_for_bytes(&url, &fail).await.unwrap_err();
    assert!(matches!(problem.code, ProblemCode::Unauthorized | ProblemCode::Forbidden), "{problem:?}");
}

/// A peer that stalls during the TLS handshake, or sends nothing, is disconnected when the handshake timeout expires.
#[tokio::test(flavor = "multi_thread")]
async fn handshake_timeout_covers_tls() {
    let mut cluster = TestCluster::configure(1, "");
    cluster.spawn(1);
    wait_for_log(&cluster, 1, "http://127.0.0.1").await;
    // The first bytes of a 512-byte ClientHello.
    let mut stream = TcpStream::connect(cluster.peer_address(1)).await.unwrap();
    stream.write_all(&[0x16, 3, 1, 2, 0, 1, 0, 1, 0xfc]).await.unwrap();
    let read_result = tokio::time::timeout(Duration::from_secs(10), stream.read(&mut [0; 16]))
        .await
        .expect("the node should close the connection");
    assert!(matches!(read_result, Ok(0) | Err(_)));
    wait_for_log(&cluster, 1, "peer did not complete the handshake within").await;
    cluster.wait_for_status(1).await;
}

/// If an unrelated service listens on a peer's address, the connecting node logs that.
#[tokio::test(flavor = "multi_thread")]
async fn foreign_service_at_peer_address_is_logged() {
    let mut cluster = TestCluster::configure(2, "");
    let foreign_listener = TcpListener::bind(cluster.peer_address(2)).await.unwrap();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = foreign_listener.accept().await {
            let _ = stream.write_all(b"220 mail.example ESMTP\r\n").await;
            let _ = stream.read(&mut [0; 512]).await;
        }
    });
    cluster.spawn(1);
    wait_for_log(&cluster, 1, "cannot open heartbeat connection to node 2").await;
    wait_for_log(&cluster, 1, "is not TLS").await;
}
