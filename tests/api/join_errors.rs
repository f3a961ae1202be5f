//! `client join` explains why an invitation is rejected.

use std::fs;

use image_cloud_base::config::secrets::{CertificateAuthority, CertificateValidity, read_certificates};
use image_cloud_base::time::unix_millis;
use image_cloud_protocol::invitation::{CertificateFingerprint, InvitationCode};
use testkit::files::{RESTRICT_FILE_COMMAND, create_dir, make_world_readable, write_private};
use testkit::program::{Program, quote};
use testkit::{TestCluster, wait_for};

/// Each invalid invitation produces a specific error and leaves no user or keys behind.
#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(target_os = "macos", ignore = "needs the loopback address 127.0.0.2")]
async fn invalid_invitation_fails_with_actionable_error() {
    let cluster = TestCluster::configure(1, "");
    let config = format!("--config {}", quote(cluster.directory().join("cluster.toml")));
    let admin_home = create_dir(&cluster.directory(), "admin");
    let run_as_admin =
        |binary: &str, arguments: &str| Program::new(binary, &admin_home).words(&format!("{arguments} {config}")).run();
    // A second loopback address simulates the LAN address.
    run_as_admin("cloud-node", "up --home=127.0.0.2 --detach").expect_success();
    let invite = |arguments: &str| -> String {
        run_as_admin("client", &format!("invite {arguments}")).expect_success().trim().to_owned()
    };
    let bob_home = create_dir(&cluster.directory(), "bob");
    let join = |input: &str| Program::new("client join", &bob_home).input(input).run();

    assert_eq!(run_as_admin("client", "invite b/b").code, Some(2), "an invalid user name must be rejected");
    let bobs_code = invite("bob");
    join("Hi Bob!").expect_failure(2, "starts with \"imagecloud\"");
    join(&bobs_code[..100]).expect_failure(2, "invitation code is incomplete");
    Program::new("client", &bob_home)
        .words(&format!("join {bobs_code}"))
        .run()
        .expect_failure(2, "saved in your shell history\nhint: run the command without it");
    Program::new("client join bob", &bob_home).run().expect_failure(3, "bob: file not found");

    let invitation: InvitationCode = bobs_code.parse().unwrap();
    let other_ca = bob_home.join("other.pem");
    fs::write(
        &other_ca,
        CertificateAuthority::generate(CertificateValidity::for_ca(unix_millis() / 1000)).unwrap().certificate_pem(),
    )
    .unwrap();
    let authority = CertificateFingerprint::from_certificate(&read_certificates(&other_ca).unwrap()[0]);
    join(&InvitationCode { authority, ..invitation.clone() }.to_string())
        .expect_failure(4, "a different cluster than the code");
    join(&InvitationCode { nodes: vec!["127.0.0.2:1".parse().unwrap()], ..invitation.clone() }.to_string())
        .expect_failure(4, "the code is still valid");
    join(&invite("bob --for 1ms")).expect_failure(5, "the invitation for bob expired on");
    join(&InvitationCode { name: "mallory".to_owned(), ..invitation.clone() }.to_string()).expect_failure(5, "mallory");
    assert!(!run_as_admin("client", "users").expect_success().contains("mallory"));

    // As with all secrets, a file readable by other users is rejected.
    let file = bob_home.join("invitation.txt");
    fs::write(&file, &bobs_code).unwrap();
    make_world_readable(&file);
    Program::new("client join invitation.txt", &bob_home).run().expect_failure(5, RESTRICT_FILE_COMMAND);
    write_private(&file, &bobs_code);
    let outcome = Program::new("client join invitation.txt", &bob_home).run();
    assert!(outcome.stderr.contains("client keys export --user bob"), "{}", outcome.stderr);
    outcome.expect_success();
    // Joining is idempotent, because an interrupted attempt may already have succeeded.
    join(&bobs_code).expect_success();
    // The configuration lists the same cluster under its loopback address.
    let on_host = Program::new("client", &admin_home).words(&format!("join {config}")).input(&invite("carol")).run();
    assert!(on_host.stderr.contains("will now connect to it automatically"), "{}", on_host.stderr);
    let second_home = create_dir(&cluster.directory(), "again");
    let join_from_second_home = |input: &str| Program::new("client join", &second_home).input(input).run();
    join_from_second_home(&bobs_code).expect_failure(5, "bob has already joined");
    run_as_admin("client", "invite Bob").expect_failure(1, "name is already taken");

    // A machine that has joined needs only the node address. Exported keys include everything that another machine
    // needs.
    let whoami = format!("whoami --nodes https://127.0.0.2:{}", cluster.http_address(1).port());
    Program::new("client", &second_home).words(&whoami).run().expect_failure(2, "--ca");
    let address = whoami.split_once(' ').unwrap().1;
    Program::new("client", &bob_home)
        .words(&format!("keys export -o ../again/bob.toml {address}"))
        .run()
        .expect_success();
    Program::new("client keys import bob.toml", &second_home).run().expect_success();
    Program::new("client", &second_home).words(&whoami).run().expect_success();
    run_as_admin("cloud-node", "down").expect_success();
    wait_for("the node has stopped", async || cluster.status(1).await.is_none().then_some(())).await;
}
