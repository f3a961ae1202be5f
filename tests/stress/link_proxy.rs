//! Public share links: `cloud-node up --link-address`, and Caddy with the configuration that it writes.

use std::fs;
use std::path::Path;
use std::time::Duration;

use futures::future::join_all;
use testkit::namespaces::{NetworkNamespaceCluster, address, command_on};
use testkit::share_link::{ShareLinkClient, remaining_views};
use testkit::signals::{Signal, send_signal};
use testkit::{WAIT_TIMEOUT, test_png, wait_for};

const CLIENT: &str = env!("CARGO_BIN_EXE_client");
const CLOUD_NODE: &str = env!("CARGO_BIN_EXE_cloud-node");
const SERVER: u16 = 1;
const BASE_URL: &str = "https://photos.test/family";

/// Global options that keep Caddy away from public CAs and the system's trust store.
const TEST_OPTIONS: &str = "\n{\n\tlocal_certs\n\tskip_install_trust\n\tadmin off\n";

#[test]
fn caddy_serves_links_while_a_node_is_hung_or_down() {
    testkit::namespaces::run_test(module_path!(), "caddy_serves_links_while_a_node_is_hung_or_down", async || {
        let _machines = NetworkNamespaceCluster::configure(Duration::ZERO, Path::new(CLOUD_NODE), "", address);
        let root = tempfile::tempdir().unwrap();
        let home = root.path();
        let run = |binary, arguments: &str| command_on(SERVER, binary, home).words(arguments).run();
        run(CLOUD_NODE, "up --home --detach --link-address https://old.test").expect_success();
        // Running nodes adopt a new address, and later starts remember it.
        let output = run(CLOUD_NODE, &format!("up --home --link-address {BASE_URL}/"));
        assert!(output.stderr.contains("forward TCP ports 80 and 443"), "{}", output.stderr);
        output.expect_success();
        run(CLOUD_NODE, "down 2").expect_success();
        run(CLOUD_NODE, "up --home").expect_success();
        run(CLIENT, "register alice").expect_success();
        fs::write(home.join("photo.png"), test_png(1)).unwrap();
        let url = run(CLIENT, "share photo.png --link Grandma=10").expect_success();
        assert!(url.starts_with(&format!("{BASE_URL}/#")), "{url}");

        let caddyfile = home.join("data/Caddyfile");
        let edited = fs::read_to_string(&caddyfile).unwrap().replacen("\n{\n", TEST_OPTIONS, 1);
        assert!(edited.contains(TEST_OPTIONS), "{edited}");
        fs::write(&caddyfile, &edited).unwrap();
        let command = command_on(SERVER, "caddy", home).words("run --config").arg(&caddyfile);
        let mut caddy = command.log_to(&home.join("caddy.log")).spawn();
        let server = format!("{}:443", address(SERVER)).parse().unwrap();
        let http = reqwest::Client::builder().no_proxy().resolve("photos.test", server).timeout(WAIT_TIMEOUT);
        let http = http.tls_danger_accept_invalid_certs(true).build().unwrap();
        let page = wait_for("Caddy responds", async || http.get(BASE_URL).send().await.ok()).await;
        assert_eq!((page.status().as_u16(), page.url().path()), (200, "/family/"));
        let get = async |url: &str| http.get(url).send().await.unwrap();
        assert_eq!(get("https://photos.test/api/v1/status").await.status(), 404);
        assert!(!get(&format!("{BASE_URL}/api/v1/status")).await.text().await.unwrap().contains("coordinator"));

        // The client retries the nodes' errors during an election, but panics on an error from the proxy.
        let link = ShareLinkClient::with_client(http.clone(), &url);
        let header = link.header().await;
        let view_on_each_node = async |first_id: u128| {
            let views = join_all((first_id..first_id + 3).map(|id| link.view(&header, id))).await;
            assert!(views.iter().all(Result::is_ok));
        };
        let state = run(CLOUD_NODE, "ready 1").expect_success();
        let pid = state.split_once("(pid ").unwrap().1.split_once(')').unwrap().0;
        let pid = pid.parse().unwrap();
        send_signal(pid, Signal::STOP);
        view_on_each_node(1).await;
        send_signal(pid, Signal::CONT);
        run(CLOUD_NODE, "down 1").expect_success();
        view_on_each_node(4).await;
        let status = wait_for("the link's status is readable", async || link.status().await.ok()).await;
        assert_eq!(remaining_views(&status), [4]);

        let output = run(CLOUD_NODE, "up --home --link-address https://new.test");
        assert!(output.stderr.contains("Caddyfile.new"), "{}", output.stderr);
        assert_eq!(fs::read_to_string(&caddyfile).unwrap(), edited);

        // Caddy logs an error for a request that no node serves, but not its path.
        run(CLOUD_NODE, "down").expect_success();
        assert_eq!(get(&format!("{BASE_URL}/%23secret-in-path")).await.status(), 503);
        caddy.kill();
        let log = fs::read_to_string(home.join("caddy.log")).unwrap();
        assert!(!log.contains("secret-in-path"), "{log}");
    });
}
