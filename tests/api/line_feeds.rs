//! A line feed in a file name, a key or an argument appears as `␊` on a terminal, so it cannot forge a message.

use std::fs;

use testkit::SharingFixture;
use testkit::files::create_dir;
use testkit::program::{Program, quote};

const NAME: &str = "one\nforged";

/// Replaces the word `NAME` in a command line.
fn with_name(line: &str) -> String {
    line.replace("NAME", &quote(NAME))
}

/// Runs each command in a terminal. It must show the name, and on one line.
fn assert_name_stays_on_one_line(lines: &[&str], program: impl Fn(&str) -> Program) {
    let mut wrong_screens = Vec::new();
    for line in lines {
        let screen = program(&with_name(line)).in_terminal().run().stdout;
        let is_broken = screen.lines().any(|row| row.trim_start_matches(['│', '┆', ' ']).starts_with("forged"));
        if is_broken || !screen.contains("one␊forged") {
            wrong_screens.push(format!("{line}:\n{screen}"));
        }
    }
    assert!(wrong_screens.is_empty(), "{}", wrong_screens.join("\n"));
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(windows, ignore = "needs a pseudo-terminal")]
async fn client_keeps_names_on_one_line() {
    let fixture = SharingFixture::start(&[]).await;
    let home = fixture.path("");
    let folder = create_dir(&home, NAME);
    fs::write(folder.join(format!("{NAME}.png")), &fixture.original).unwrap();
    fs::write(folder.join("other.png"), testkit::test_png(2)).unwrap();
    let client =
        |line: &str| fixture.cluster.client_command(line).current_dir(&home).env("CLOUD_KEYS", home.join("keys"));
    for line in ["register alice", "register bob", "set NAME value"] {
        client(&with_name(line)).run().expect_success();
    }

    let lines = [
        "list",
        "leader NAME",
        "inspect NAME.png",
        "backup NAME/backup",
        "send 1 1 --out NAME/sent",
        "keys export -o NAME/missing/keys --user alice",
        "label NAME/other.png --to bob --quota 1 -o NAME/labeled.png",
        "share NAME/NAME.png NAME/other.png --to bob=2 -o NAME/out/ --user alice",
        "inspect NAME/out",
        "rights NAME/out --user alice",
        "view NAME/out -o NAME/seen/ --user bob",
        "views NAME/out --user alice",
        "album Trip NAME/NAME.png --to bob=1 --user alice",
        "revoke NAME/out bob --user alice",
    ];
    assert_name_stays_on_one_line(&lines, client);
}

#[test]
#[cfg_attr(windows, ignore = "needs a pseudo-terminal")]
fn cloud_node_keeps_names_on_one_line() {
    let home = tempfile::tempdir().unwrap();
    let folder = create_dir(home.path(), NAME);
    fs::write(folder.join("cluster.toml"), "log_level = 'info'").unwrap();
    let lines = [
        "config NAME",
        "config --config NAME/missing.toml",
        "config --config NAME/cluster.toml",
        "init --out NAME/secrets",
        "key rotate --out NAME/secrets",
        "restore NAME/missing 1",
    ];
    let cloud_node = |line: &str| Program::new(&format!("cloud-node {line}"), &home);
    assert_name_stays_on_one_line(&lines, cloud_node);
    assert_name_stays_on_one_line(&["down"], |line| cloud_node(line).current_dir(&folder));
}
