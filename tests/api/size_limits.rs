//! A rejection names the limit that is in force and its setting, however far the input exceeds it.

use std::fs::{self, File};

use testkit::SharingFixture;

const MIB: u64 = 1 << 20;

#[tokio::test(flavor = "multi_thread")]
async fn oversized_file_is_rejected_with_the_limit_of_its_kind() {
    let fixture = SharingFixture::start(&[]).await;
    let home = fixture.path("");
    let client =
        |line: &str| fixture.cluster.client_command(line).current_dir(&home).env("CLOUD_KEYS", home.join("keys"));
    fs::write(home.join("photo.png"), &fixture.original).unwrap();
    for line in ["register alice", "register bob", "encrypt photo.png -o sealed.png --user alice"] {
        client(line).run().expect_success();
    }
    for name in ["photo.png", "sealed.png"] {
        File::options().write(true).open(home.join(name)).unwrap().set_len(400 * MIB).unwrap();
    }

    for (line, limit, setting) in [
        ("encrypt photo.png", "64 MiB", "limits.original_mib"),
        ("share photo.png --to bob=1 --user alice", "64 MiB", "limits.original_mib"),
        ("share sealed.png --to bob=1 --user alice", "160 MiB", "limits.sealed_mib"),
        ("view sealed.png --user alice", "160 MiB", "limits.sealed_mib"),
        ("read-label photo.png", "381 MiB", "limits.megapixels"),
    ] {
        let stderr = client(line).run().stderr;
        assert!(stderr.contains(limit) && stderr.contains(setting), "{line}: {stderr}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn oversized_value_is_rejected_with_its_setting() {
    let cluster = testkit::TestCluster::single("[limits]\nvalue_kib = 1\n").await;
    let set = |bytes: usize| cluster.client_command("set key -").input(&"a".repeat(bytes)).run().stderr;
    // The second value also exceeds the limit of a request body.
    for bytes in [1025, 140_000] {
        let stderr = set(bytes);
        assert!(stderr.contains("1024") && stderr.contains("limits.value_kib"), "{bytes}: {stderr}");
    }
    // The client stops reading this value, because no cluster accepts it.
    let stderr = set((1536 << 10) + 1);
    assert!(stderr.contains("limits.value_kib"), "{stderr}");
}
