//! Backups with and without images, and what `cloud-node restore` reports about them.

use std::fs;
use std::path::{Path, PathBuf};

use image_cloud_protocol::backup;
use testkit::node_runner::cloud_node;
use testkit::program::quote;
use testkit::{SharingFixture, test_png};

fn list_blobs(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).filter(|path| path.is_file() && path.extension().is_none()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn backups_account_for_every_image() {
    let fixture = SharingFixture::start(&["alice", "bob"]).await;
    let (cluster, blobs) = (&fixture.cluster, fixture.cluster.directory().join("data/kept"));
    let back_up =
        async |name, flags| cluster.run_client(&format!("backup {} {flags}", quote(fixture.path(name)))).await;
    let restore = |name, flags: &str| cloud_node(cluster, &format!("restore {} {flags}", quote(fixture.path(name))));
    fs::write(fixture.path("hill.png"), test_png(8)).unwrap();
    fixture.run_ok("share @photo.png @hill.png --to bob=1 --user alice").await;

    let (code, _, stderr) = back_up("plain.icb", "--ledger-only").await;
    assert!(code == 0 && stderr.contains("omits 2 image files"), "{stderr}");
    backup::read(&fixture.read("plain.icb")).expect("a plain backup keeps the released format");
    let (code, _, stderr) = back_up("plain.icb", "").await;
    assert!(code != 0 && stderr.contains("already exists"), "{stderr}");
    let (code, stdout, stderr) = back_up("full.icb", "-o json").await;
    assert!(code == 0 && stdout.contains(r#""image_files":2,"omitted_image_files":0"#), "{stdout}{stderr}");
    assert!(stdout.contains(&format!(r#""bytes":{},"#, fixture.read("full.icb").len())), "{stdout}");
    let (code, output) = restore("full.icb", "--check");
    assert!(code == 0 && output.contains("2 in the backup, 0 only in") && !output.contains("warning"), "{output}");

    // With `--with-images`, a lost image fails the backup, and the earlier one, which has the last copy, is not overwritten.
    let (intact, lost_blob) = (fixture.read("full.icb"), list_blobs(&blobs).remove(0));
    fs::remove_file(&lost_blob).unwrap();
    let (code, _, stderr) = back_up("full.icb", "--with-images --force").await;
    assert!(code == 1 && stderr.contains("no reachable node has 1 image file"), "{stderr}");
    assert!(fixture.read("full.icb") == intact);
    let (code, _, stderr) = back_up("partial.icb", "--allow-missing").await;
    assert!(code == 0 && stderr.contains("incomplete"), "{stderr}");
    let stdout = back_up("counted.icb", "--with-images --allow-missing -o json").await.1;
    assert!(stdout.contains(r#""image_files":1,"omitted_image_files":1"#), "{stdout}");

    // By default, the backup is written, and an earlier one is kept only if it has a missing image.
    fs::write(fixture.path("nightly.icb"), &intact).unwrap();
    for flags in ["--force", "--force -o json"] {
        let (code, _, stderr) = back_up("nightly.icb", flags).await;
        assert!(code == 1 && stderr.contains("no reachable node has 1 image file"), "{stderr}");
        assert!(restore("nightly.icb", "--check").1.contains("1 in the backup"));
        assert!(fixture.read("nightly.icb.1") == intact);
        assert!(!fixture.path("nightly.icb.2").exists());
    }
    for (name, expected) in [("plain.icb", "0 in the backup, 1 only in"), ("partial.icb", "1 in the backup, 0 only in")]
    {
        let (code, output) = restore(name, "--check");
        assert!(code == 0 && output.contains(expected) && output.contains(", 1 missing"), "{output}");
    }

    let flip = |offset: usize| [&intact[..offset], &[!intact[offset]], &intact[offset + 1..]].concat();
    let end = intact.len();
    for (bytes, expected) in [
        (flip(9), "corrupt or truncated"),
        (flip(40), "corrupt or truncated"),
        (intact[..100].to_vec(), "corrupt or truncated"),
        (intact[..end - 9].to_vec(), "truncated, leaving 2 of 2"),
        (intact[..end - 10].to_vec(), "truncated, leaving 1 of 2"),
        (flip(end - 1), "the rest of the file is corrupt"),
        ([&intact[..], b"\n"].concat(), "the rest of the file is corrupt"),
        (flip(end - 10), "1 image file is corrupt"),
    ] {
        fs::write(fixture.path("damaged.icb"), bytes).unwrap();
        let (code, output) = restore("damaged.icb", "--check");
        assert!(code == 6 && output.contains(expected), "{expected}: {output}");
    }
    let elsewhere = fixture.path("elsewhere");
    let (code, output) = restore("damaged.icb", &format!("--images-only --skip-damaged --data {}", quote(&elsewhere)));
    assert!(code == 0 && output.contains(", 1 missing"), "{output}");
    assert_eq!(fs::read_dir(elsewhere.join("kept")).unwrap().count(), 2, "expected the intact blob and cluster.id");

    assert_eq!(restore("plain.icb", "--images-only").0, 2);
    assert_eq!(restore("full.icb", "--images-only").0, 0);
    fixture.run_ok("fetch all --user bob -o @bob/").await;
    assert_eq!(fs::read_dir(fixture.path("bob")).unwrap().count(), 2);
}
