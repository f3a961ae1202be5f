//! `client join` explains why an invitation is rejected.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use image_cloud_base::config::secrets::{Authority, Validity, read_certificates};
use image_cloud_base::protocol::invitation::{Fingerprint, InvitationLine};
use image_cloud_base::time::unix_millis;
use testkit::empty_home::{directory, told};
use testkit::{TestCluster, wait_for};

const CLOUD_NODE: &str = env!("CARGO_BIN_EXE_cloud-node");
const CLIENT: &str = env!("CARGO_BIN_EXE_client");

/// Each invalid invitation produces a specific error and leaves no user or keys behind.
#[tokio::test(flavor = "multi_thread")]
async fn an_invitation_that_does_not_work_says_what_to_do() {
    let cluster = TestCluster::configure(1, "");
    let config = format!("--config {}", cluster.directory().join("cluster.toml").display());
    let admin = directory(&cluster.directory(), "admin");
    let on_server =
        |program: &str, arguments: &str| told(Command::new(program), &admin, &format!("{arguments} {config}"), "");
    // A second loopback address simulates the LAN address.
    on_server(CLOUD_NODE, "up --home=127.0.0.2 --detach").done();
    let invite =
        |arguments: &str| -> String { on_server(CLIENT, &format!("invite {arguments}")).done().trim().to_owned() };
    let bob = directory(&cluster.directory(), "bob");
    let join = |input: &str| told(Command::new(CLIENT), &bob, "join", input);

    assert_eq!(on_server(CLIENT, "invite b/b").code, Some(2), "no name");
    let for_bob = invite("bob");
    join("Hi Bob!").refused(2, "begins with \"imagecloud\"");
    join(&for_bob[..100]).refused(2, "a part of the invitation is missing");
    told(Command::new(CLIENT), &bob, &format!("join {for_bob}"), "").refused(2, "type `client join` alone");
    told(Command::new(CLIENT), &bob, "join bob", "").refused(3, "there is no file bob");

    let line: InvitationLine = for_bob.parse().unwrap();
    let other = bob.join("other.pem");
    fs::write(&other, Authority::fresh(Validity::of_authority(unix_millis() / 1000)).unwrap().certificate_pem())
        .unwrap();
    let authority = Fingerprint::of(&read_certificates(&other).unwrap()[0]);
    join(&InvitationLine { authority, ..line.clone() }.to_string())
        .refused(4, "another cluster than that of the invitation");
    join(&InvitationLine { nodes: vec!["127.0.0.2:1".parse().unwrap()], ..line.clone() }.to_string())
        .refused(4, "The invitation stays good");
    join(&invite("bob --for 1ms")).refused(5, "the invitation for bob ended on");
    join(&InvitationLine { name: "mallory".to_owned(), ..line.clone() }.to_string()).refused(5, "mallory");
    assert!(!on_server(CLIENT, "users").done().contains("mallory"));

    // As with all secrets, a file readable by other users is rejected.
    let file = bob.join("invitation.txt");
    fs::write(&file, &for_bob).unwrap();
    told(Command::new(CLIENT), &bob, "join invitation.txt", "").refused(5, "chmod 600");
    fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
    let joined = told(Command::new(CLIENT), &bob, "join invitation.txt", "");
    assert!(joined.stderr.contains("client keys export --user bob"), "{}", joined.stderr);
    joined.done();
    // Joining is idempotent, because an interrupted attempt may already have succeeded.
    join(&for_bob).done();
    let again = directory(&cluster.directory(), "again");
    let elsewhere = |input: &str| told(Command::new(CLIENT), &again, "join", input);
    elsewhere(&for_bob).refused(5, "bob has joined already");
    on_server(CLIENT, "invite Bob").refused(1, "this name is taken");

    // A machine that has joined needs only the node address. Exported keys include everything that another machine
    // needs.
    let whoami = format!("whoami --nodes https://127.0.0.2:{}", cluster.http_address(1).port());
    told(Command::new(CLIENT), &again, &whoami, "").refused(2, "--ca");
    let address = whoami.split_once(' ').unwrap().1;
    told(Command::new(CLIENT), &bob, &format!("keys export -o ../again/bob.toml {address}"), "").done();
    told(Command::new(CLIENT), &again, "keys import bob.toml", "").done();
    told(Command::new(CLIENT), &again, &whoami, "").done();
    on_server(CLOUD_NODE, "down").done();
    wait_for("the node has ended", async || cluster.status(1).await.is_none().then_some(())).await;
}
