//! Tests of a home server used from other computers: `cloud-node up --home`, `client invite NAME` and `client join`.

use std::fs;
use std::path::Path;
use std::time::Duration;

use testkit::files::create_dir;
use testkit::namespaces::{NetworkNamespaceCluster, address, command_on};
use testkit::{test_png, wait_for};

const CLIENT: &str = env!("CARGO_BIN_EXE_client");
const CLOUD_NODE: &str = env!("CARGO_BIN_EXE_cloud-node");

/// The end-to-end workflow, with one machine for the server and one for Bob.
#[test]
fn home_server_serves_invited_remote_user() {
    testkit::namespaces::run_test(module_path!(), "home_server_serves_invited_remote_user", async || {
        const SERVER: u16 = 1;
        const LAPTOP: u16 = 3;
        let machines = NetworkNamespaceCluster::configure(Duration::ZERO, Path::new(CLOUD_NODE), "", address);
        let root = tempfile::tempdir().unwrap();
        let (server_dir, bob_dir) = (create_dir(root.path(), "server"), create_dir(root.path(), "bob"));
        let on_server = |binary, arguments: &str| command_on(SERVER, binary, &server_dir).words(arguments).run();
        let as_bob =
            |arguments: &str, input: &str| command_on(LAPTOP, CLIENT, &bob_dir).words(arguments).input(input).run();

        let up_output = on_server(CLOUD_NODE, "up --home --detach");
        let expected = "serving the home network at 10.77.0.1 (ports 8001, 8002, 8003)";
        assert!(up_output.stderr.contains(expected), "{}", up_output.stderr);
        assert!(up_output.stderr.contains("`client invite NAME`"), "{}", up_output.stderr);
        up_output.expect_success();
        // Clients on the server need neither addresses nor an invitation.
        on_server(CLIENT, "register alice").expect_success();
        let invitation = on_server(CLIENT, "invite bob").expect_success();
        assert_eq!(invitation.split_whitespace().count(), 1, "{invitation}");

        let (first_line, second_line) = invitation.trim_end().split_at(76);
        as_bob("join", &format!("> Hi Bob, here it is:\r\n> {first_line}\r\n> {second_line}\r\n> Alice\r\n"))
            .expect_success();
        assert!(on_server(CLIENT, "users").expect_success().contains("bob"));
        fs::write(server_dir.join("photo.png"), test_png(1)).unwrap();
        on_server(CLIENT, "encrypt photo.png --owner alice --to bob=9 -o locked.png").expect_success();
        fs::copy(server_dir.join("locked.png"), bob_dir.join("locked.png")).unwrap();
        for node in 1..=3 {
            on_server(CLOUD_NODE, &format!("down {node}")).expect_success();
            as_bob(&format!("view locked.png -o {node}.png"), "").expect_success();
            assert_eq!(fs::read(bob_dir.join(format!("{node}.png"))).unwrap(), test_png(1));
            on_server(CLOUD_NODE, "up --home").expect_success();
        }

        // The router assigns the server a new address. The certificates are updated, and Bob's client saves the address
        // after one request.
        machines.change_address(SERVER);
        on_server(CLOUD_NODE, "restart all").expect_success();
        as_bob("whoami", "").expect_failure(4, "pass any changed address with --nodes");
        // On a loaded machine, the single node that Bob specifies may time out.
        let try_new_address = async || (as_bob("whoami --nodes 10.77.1.1", "").code == Some(0)).then_some(());
        wait_for("Bob's client connects to the new address", try_new_address).await;
        as_bob("whoami", "").expect_success();

        // Without `--home`, the same cluster serves only the local machine.
        on_server(CLOUD_NODE, "down").expect_success();
        let local_only_output = on_server(CLOUD_NODE, "up --detach");
        assert!(local_only_output.stderr.contains("start them with --home"), "{}", local_only_output.stderr);
        local_only_output.expect_success();
        on_server(CLIENT, "whoami").expect_success();
        as_bob("whoami", "").expect_failure(4, "no node responded");
        on_server(CLIENT, "invite carol").expect_failure(1, "cloud-node up --home");
        on_server(CLOUD_NODE, "down").expect_success();
    });
}
