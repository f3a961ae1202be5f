//! The flags for invitations, keys, passphrases and the removal of users.

use image_cloud_base::time::unix_millis;
use testkit::files::write_private;
use testkit::{RELAXED_TIMINGS, SharingFixture, TestCluster};

use super::{assert_lifetime, run_json, run_json_without_keys};

fn assert_variables_select_key_directory(fixture: &SharingFixture) {
    let keys = fixture.path("image-cloud");
    fixture.cluster.client_command("register carol").env("CLOUD_KEYS", &keys).run().expect_success();
    assert!(keys.is_dir());
    let whoami = fixture.cluster.client_command("whoami").env("XDG_DATA_HOME", fixture.path("")).run();
    assert!(whoami.expect_success().contains("carol"));
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(windows, ignore = "needs a pseudo-terminal")]
#[cfg_attr(target_os = "macos", ignore = "needs a second loopback address")]
async fn passphrase_flag_adds_a_prompt_and_yes_skips_one() {
    // An invitation code needs a LAN address, which a second loopback address simulates.
    let mut cluster = TestCluster::configure(1, RELAXED_TIMINGS);
    cluster.spawn_with_args(1, &["--home=127.0.0.2"]);
    cluster.wait_until_stable().await;
    write_private(&cluster.home().join("code"), cluster.client_command("invite bob").run().expect_success());
    write_private(&cluster.home().join("right"), "open sesame");
    write_private(&cluster.home().join("wrong"), "open barley");

    for (command, typed, expected) in [
        ("register alice --passphrase", "one\ntwo\n", "the passphrases do not match"),
        ("join code --passphrase", "one\ntwo\n", "the passphrases do not match"),
        ("join code --passphrase-file right", "", "bob joined the cluster"),
        ("whoami --passphrase-file wrong", "", "wrong passphrase for bob"),
        ("keys reset bob", "n\n", "aborted"),
        ("keys reset bob --yes", "", "bob has one week"),
        ("expel bob", "n\n", "aborted"),
        ("expel bob --yes", "", "banned bob"),
    ] {
        let screen = cluster.client_command(command).in_terminal().input(typed).run().stdout;
        assert!(screen.contains(expected), "{command}: {screen}");
    }
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "slow"]
    async fn registration_uses_the_invitation_and_passphrase_files() {
        let fixture = SharingFixture::start(&[]).await;
        let start_ms = unix_millis();
        assert_lifetime(&run_json_without_keys(&fixture, "invite").await["until"], start_ms, 7 * 24);
        let invitation = run_json_without_keys(&fixture, "invite --for 2h").await;
        assert_lifetime(&invitation["until"], start_ms, 2);
        let read_only = run_json_without_keys(&fixture, "invite --read-only").await;
        assert_eq!(read_only["token"], fixture.cluster.admin_token().to_read_only().secret());

        write_private(&fixture.path("invitation"), invitation["invitation"].as_str().unwrap());
        write_private(&fixture.path("passphrase"), "open sesame");
        let alice =
            run_json(&fixture, "register alice --invitation-file @invitation --passphrase-file @passphrase").await;
        let stderr = fixture.run_expecting(5, "register bob --invitation-file @invitation").await;
        assert!(stderr.contains("requires an unused invitation"), "{stderr}");
        let whoami = run_json(&fixture, "whoami --passphrase-file @passphrase").await;
        assert_eq!(whoami["has_passphrase"], true);
        assert_eq!(whoami["user"], alice["user"]);

        // These commands need keys only if they are given a user.
        for command in ["users", "label @photo.png --to bob --quota 1"] {
            let stderr = fixture.run_expecting(3, &format!("{command} --user nobody")).await;
            assert!(stderr.contains("no keys found for nobody"), "{stderr}");
        }
        assert_eq!(run_json_without_keys(&fixture, "expel alice").await["user"], alice["user"]);
        assert_eq!(run_json(&fixture, "users").await[0]["is_expelled"], true);
        assert_variables_select_key_directory(&fixture);
    }
}
