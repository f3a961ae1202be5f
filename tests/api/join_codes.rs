//! Who can use a join code, and how `cloud-node create` and `join` fail.

use std::net::TcpListener;

use image_cloud_admin::node_runner::find_free_addresses_with_offset;
use image_cloud_base::config::secrets::{AdminToken, read_certificates};
use image_cloud_base::time::unix_millis;
use image_cloud_protocol::invitation::encode_secret;
use image_cloud_protocol::join::{CODE_PREFIX, JoinCode, PastedCode, route};
use image_cloud_protocol::membership::PEER_PORT_OFFSET;
use serde_json::{Value, json};
use testkit::RELAXED_TIMINGS;
use testkit::computer::Computer;
use testkit::files::write_private;
use testkit::program::Program;
use testkit::wait::eventually;
use tokio_rustls::rustls;

/// Returns the flags for a node on free loopback ports.
fn location() -> String {
    format!("--address 127.0.0.1 --port {}", find_free_addresses_with_offset(PEER_PORT_OFFSET).unwrap().http.port())
}

fn create() -> (Computer, String) {
    let mut first = Computer::on_loopback(RELAXED_TIMINGS);
    first.start(&format!("cloud-node create {}", location()), "");
    let code = first.wait_for_code();
    (first, code)
}

fn parse(code: &str) -> JoinCode {
    let Ok(PastedCode::Join(code)) = code.parse() else { panic!("{code}") };
    code
}

#[test]
fn failed_join_names_the_cause_and_changes_nothing() {
    let ((first, replaced), (foreign, foreign_code)) = (create(), create());
    let computer = Computer::on_loopback("");
    let join = |flags: &str, code: &str| computer.run(&format!("cloud-node join {} {flags}", location()), code);
    let expired = first.retry("cloud-node code --for 1ms");
    eventually("the code expires", || join("--replace 9", &expired).stderr.contains("has expired").then_some(()));
    let code = first.retry("cloud-node code");
    join("", &replaced).expect_failure(1, "revoked or replaced");
    join("", &code[..code.len() - 9]).expect_failure(2, "incomplete or corrupt");
    join(code.trim(), "").expect_failure(2, "visible to other users");
    let misdirected = JoinCode { nodes: parse(&foreign_code).nodes, ..parse(&code) };
    join("", &misdirected.to_string()).expect_failure(1, "different cluster");
    join("--replace 1", &code).expect_failure(1, &format!("node 1 is still running at {}\n", parse(&code).nodes[0]));
    write_private(&computer.path("code.txt"), &code);
    join("code.txt --replace 9", "").expect_failure(1, "no node 9 to replace (nodes: 1)");
    foreign.run(&format!("cloud-node join {}", location()), &code).expect_failure(2, "belongs to another cluster");
    first.retry("cloud-node code --revoke");
    join("", &code).expect_failure(1, "revoked or replaced");
    computer.run("client join", &code).expect_failure(5, "revoked or replaced");
    assert!(!computer.path("data").exists());
}

#[test]
fn code_ends_with_the_admin_token() {
    let (first, mut code) = create();
    let computer = Computer::on_loopback("");
    for _ in 0..2 {
        // A server that is also a client computer must use the new token.
        first.run("client join", &code).expect_success();
        first.retry("cloud-node key new-token");
        computer.run("client join", &code).expect_failure(5, "different admin token");
        code = first.retry("cloud-node code");
        first.run("client set color blue", "").expect_success();
        assert_eq!(computer.run("client join", &code).code, Some(0));
    }

    let mut second = Computer::on_loopback(RELAXED_TIMINGS);
    second.start(&format!("cloud-node join {}", location()), &code);
    second.wait_for_log("is a voter");
    // The first node is left without a quorum.
    second.kill();
    first.retry("cloud-node key new-token");
    Computer::on_loopback("").run("client join", &code).expect_failure(5, "different admin token");

    // The first node depends on the second's data, so only `--start-over` may move that data.
    let create_again = format!("cloud-node create {}", location());
    second.run(&create_again, "").expect_failure(2, "add --start-over");
    second.start(&format!("{create_again} --start-over"), "");
    second.wait_for_log("moved the previous cluster");
}

#[test]
fn create_ignores_empty_variables_and_codes_last_as_long_as_requested() {
    let computer = Computer::on_loopback(RELAXED_TIMINGS);
    let create = Program::new(&format!("cloud-node create {}", location()), computer.path(""));
    let node = create.env("CLOUD_WORKERS", "").spawn();
    eventually("the first code is printed", || node.stdout().contains(CODE_PREFIX).then_some(()));

    for (flags, minutes) in [("", 60), ("--for 5m", 5)] {
        let earliest = unix_millis();
        let code = parse(&computer.retry(&format!("cloud-node code {flags}")));
        let created_at = code.until.0 - minutes * 60_000;
        // The cluster has its own clock, which may differ slightly.
        assert!((earliest - 10_000..unix_millis() + 10_000).contains(&created_at), "{flags}");
    }
}

#[test]
fn concurrent_joins_get_different_ids() {
    let (first, code) = create();
    let mut others = [(); 2].map(|()| Computer::on_loopback(RELAXED_TIMINGS));
    others.iter_mut().for_each(|computer| computer.start(&format!("cloud-node join {}", location()), &code));
    others.iter().for_each(|computer| computer.wait_for_log("is a voter"));
    let members: Value = serde_json::from_str(&first.retry("client members -o json")).unwrap();
    let ids: Vec<&Value> = members["members"].as_array().unwrap().iter().map(|member| &member["node"]).collect();
    assert_eq!(ids, [1, 2, 3]);
    others[0].run(&format!("cloud-node create {}", location()), "").expect_failure(2, "already holds node");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_code_yields_secrets() {
    let (first, code) = create();
    let JoinCode { secret, until, nodes, .. } = parse(&code);
    let mut roots = rustls::RootCertStore::empty();
    roots.add_parsable_certificates(read_certificates(&first.path("data/cluster/ca.pem")).unwrap());
    let tls = rustls::ClientConfig::builder().with_root_certificates(roots).with_no_client_auth();
    let http = reqwest::Client::builder().no_proxy().tls_backend_preconfigured(tls).build().unwrap();
    let post = async |path: &str, body: Value| {
        let response = http.post(format!("https://{}{path}", nodes[0])).body(body.to_string()).send().await.unwrap();
        (response.status().as_u16(), serde_json::from_slice::<Value>(&response.bytes().await.unwrap()).unwrap())
    };
    assert_eq!(post(route::JOIN_CODE, json!({"for_ms": 1000})).await.0, 401);

    let guess = || post(route::JOIN, json!({"secret": "guess", "until": until}));
    let guesses = futures::future::join_all((0..20).map(|_| guess())).await;
    assert!(guesses.iter().all(|(status, _)| [403, 503].contains(status)), "{guesses:?}");
    assert!(guesses.iter().any(|(status, _)| *status == 503), "guesses should be rate-limited");

    let secret = encode_secret(&secret);
    let (_, for_client) = post(route::JOIN, json!({"secret": secret, "until": until})).await;
    assert_eq!(for_client["secrets"].as_object().unwrap().keys().collect::<Vec<_>>(), ["admin.token", "ca.pem"]);
    let closed = find_free_addresses_with_offset(PEER_PORT_OFFSET).unwrap();
    for (release, cause) in [("0.0.1", "same release"), (env!("CARGO_PKG_VERSION"), "firewall")] {
        let node = json!({"release": release, "address": closed.http, "peer_address": closed.peer});
        let (status, problem) = post(route::JOIN, json!({"secret": secret, "until": until, "node": node})).await;
        assert!(status == 409 && problem["detail"].as_str().unwrap().contains(cause), "{problem}");
    }

    // Each port is checked, and the error names the closed one.
    let listeners = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let [open_port, other_open_port] = listeners.each_ref().map(|listener| listener.local_addr().unwrap().port());
    let closed_port = closed.http.port();
    let join_at = async |http_port: u16, peer_port: u16| {
        let [address, peer_address] = [http_port, peer_port].map(|port| format!("127.0.0.1:{port}"));
        let node = json!({"release": env!("CARGO_PKG_VERSION"), "address": address, "peer_address": peer_address});
        post(route::JOIN, json!({"secret": secret, "until": until, "node": node})).await.1
    };
    for (http_port, peer_port) in [(open_port, closed_port), (closed_port, open_port)] {
        let detail = join_at(http_port, peer_port).await["detail"].to_string();
        assert!(detail.contains(&format!("at 127.0.0.1:{closed_port};")), "{detail}");
        assert!(detail.contains(&format!("ports {http_port} and {peer_port} ")), "{detail}");
    }

    // An ID stays reserved for the HTTP address that first received it.
    assert_eq!(join_at(open_port, other_open_port).await["node"], 2);
    assert_eq!(join_at(other_open_port, open_port).await["node"], 3);
    assert_eq!(join_at(open_port, open_port).await["node"], 2);

    // The node has just read the old token, and accepts it for up to a second.
    let old_token = AdminToken::read(&first.path("data/cluster/admin.token")).unwrap();
    AdminToken::renew(&first.path("data/cluster")).unwrap();
    let request = http.post(format!("https://{}{}", nodes[0], route::JOIN_CODE)).bearer_auth(old_token.secret());
    let response = request.body(json!({"for_ms": 1000}).to_string()).send().await.unwrap();
    assert_eq!(response.status().as_u16(), 403, "the old token should not create a code for the new one");
}
