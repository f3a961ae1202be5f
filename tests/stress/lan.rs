//! Tests of a home server used from other computers: `cloud-node up --home`, `client invite NAME` and `client join`.

use std::fs;
use std::path::Path;
use std::time::Duration;

use testkit::empty_home::{directory, told};
use testkit::namespaces::{Machines, address, on};
use testkit::{picture, wait_for};

const CLIENT: &str = env!("CARGO_BIN_EXE_client");
const CLOUD_NODE: &str = env!("CARGO_BIN_EXE_cloud-node");

/// The end-to-end workflow, with one machine for the server and one for Bob.
#[test]
fn a_home_server_in_three_commands() {
    testkit::namespaces::test(module_path!(), "a_home_server_in_three_commands", async || {
        const SERVER: u16 = 1;
        const LAPTOP: u16 = 3;
        let machines = Machines::configure(Duration::ZERO, Path::new(CLOUD_NODE), "", address);
        let root = tempfile::tempdir().unwrap();
        let (server, bob) = (directory(root.path(), "server"), directory(root.path(), "bob"));
        let on_server = |program, arguments: &str| told(on(SERVER, program), &server, arguments, "");
        let as_bob = |arguments: &str, input: &str| told(on(LAPTOP, CLIENT), &bob, arguments, input);

        let begun = on_server(CLOUD_NODE, "up --home --detach");
        assert!(begun.stderr.contains("served at 10.77.0.1 (ports 8001, 8002, 8003)"), "{}", begun.stderr);
        assert!(begun.stderr.contains("`client invite NAME`"), "{}", begun.stderr);
        begun.done();
        // Clients on the server need neither addresses nor an invitation.
        on_server(CLIENT, "register alice").done();
        let invited = on_server(CLIENT, "invite bob").done();
        assert_eq!(invited.split_whitespace().count(), 1, "{invited}");

        let (first, rest) = invited.trim_end().split_at(76);
        as_bob("join", &format!("> Hi Bob, here it is:\r\n> {first}\r\n> {rest}\r\n> Alice\r\n")).done();
        assert!(on_server(CLIENT, "users").done().contains("bob"));
        fs::write(server.join("photo.png"), picture(1)).unwrap();
        on_server(CLIENT, "encrypt photo.png --owner alice --to bob=9 -o locked.png").done();
        fs::copy(server.join("locked.png"), bob.join("locked.png")).unwrap();
        for node in 1..=3 {
            on_server(CLOUD_NODE, &format!("down {node}")).done();
            as_bob(&format!("view locked.png -o {node}.png"), "").done();
            assert_eq!(fs::read(bob.join(format!("{node}.png"))).unwrap(), picture(1));
            on_server(CLOUD_NODE, "up --home").done();
        }

        // The router assigns the server a new address. The certificates are updated, and Bob's client saves the address
        // after one request.
        machines.renumber(SERVER);
        on_server(CLOUD_NODE, "restart all").done();
        as_bob("whoami", "").refused(4, "If one has a new address, name it with --nodes");
        // On a loaded machine, the single node that Bob specifies may time out.
        let learns = async || (as_bob("whoami --nodes 10.77.1.1", "").code == Some(0)).then_some(());
        wait_for("bob's computer learns the new address", learns).await;
        as_bob("whoami", "").done();

        // Without `--home`, the same cluster serves only the local machine.
        on_server(CLOUD_NODE, "down").done();
        let alone = on_server(CLOUD_NODE, "up --detach");
        assert!(alone.stderr.contains("add --home"), "{}", alone.stderr);
        alone.done();
        on_server(CLIENT, "whoami").done();
        as_bob("whoami", "").refused(4, "no node answered");
        on_server(CLIENT, "invite carol").refused(1, "cloud-node up --home");
        on_server(CLOUD_NODE, "down").done();
    });
}
