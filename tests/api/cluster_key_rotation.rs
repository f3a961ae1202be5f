//! Online cluster key rotation. Older images can still be unsealed unless their key was retired, in which case the
//! error names the key.

use image_cloud_image::{ImageSizeLimits, inspect};
use image_cloud_protocol::job::route;
use testkit::program::Program;
use testkit::{TestCluster, test_png};

fn run(binary: &str, cluster: &TestCluster, arguments: &[&str]) -> (i32, String, String) {
    Program::new(binary, cluster.directory()).args(arguments).run().into_parts()
}

fn run_key_command(cluster: &TestCluster, arguments: &[&str]) -> (i32, String, String) {
    run("cloud-node", cluster, &[&["key"], arguments, &["--config", "cluster.toml"]].concat())
}

fn decrypt(cluster: &TestCluster, file: &str) -> (i32, String, String) {
    let arguments = ["decrypt", file, "--cluster-key", "data/cluster/cluster.key", "-o", "opened.png", "--force"];
    run("client", cluster, &arguments)
}

/// Seals an image on a running node, saves it as `name`, and returns the ID of the key used.
async fn seal_to_file(cluster: &TestCluster, name: &str) -> String {
    let response = cluster.post(1, route::SEAL, test_png(1)).await.unwrap();
    assert_eq!(response.status(), 200);
    let file = response.bytes().await.unwrap();
    std::fs::write(cluster.directory().join(name), &file).unwrap();
    inspect(&file, &ImageSizeLimits::default()).unwrap().public.key_id.to_string()
}

#[tokio::test(flavor = "multi_thread")]
async fn rotated_key_still_decrypts_and_retired_key_is_rejected() {
    let mut cluster = TestCluster::single("").await;
    cluster.wait_until_stable().await;
    let old_key_id = seal_to_file(&cluster, "old.png").await;
    let (code, stdout, stderr) = run_key_command(&cluster, &["rotate"]);
    assert_eq!(code, 0, "{stderr}");
    let new_key_id = seal_to_file(&cluster, "new.png").await;
    assert_ne!(old_key_id, new_key_id);
    assert!(stdout.contains(&format!("Created cluster key {new_key_id}")), "{stdout}");
    for name in ["old.png", "new.png"] {
        let (code, _, stderr) = decrypt(&cluster, name);
        assert_eq!(code, 0, "{stderr}");
        assert_eq!(std::fs::read(cluster.directory().join("opened.png")).unwrap(), test_png(1));
    }

    let (code, _, stderr) = run_key_command(&cluster, &["retire", &new_key_id]);
    assert_eq!(code, 2, "{stderr}");
    assert!(stderr.contains(&format!("cannot retire {new_key_id} because it is the current cluster key")), "{stderr}");
    let (code, stdout, stderr) = run_key_command(&cluster, &["retire", &old_key_id]);
    assert_eq!(code, 0, "{stderr}");
    assert!(stdout.contains(&format!("Retired cluster key {old_key_id}")), "{stdout}");
    let (code, _, stderr) = decrypt(&cluster, "old.png");
    assert_eq!(code, 5, "{stderr}");
    assert!(
        stderr.contains(&format!("image was encrypted with cluster key {old_key_id}, which was retired")),
        "{stderr}"
    );
    assert_eq!(decrypt(&cluster, "new.png").0, 0);
    assert_eq!(seal_to_file(&cluster, "newer.png").await, new_key_id);

    let (_, listing, _) = run_key_command(&cluster, &["list"]);
    let lines: Vec<&str> = listing.lines().collect();
    assert!(lines[1].starts_with(&format!("{new_key_id}  current")), "{listing}");
    assert!(lines[2].starts_with(&format!("{old_key_id}  retired")), "{listing}");
    // The node uses the same keys after a restart.
    cluster.stop(1).await;
    cluster.spawn(1);
    cluster.wait_until_stable().await;
    assert_eq!(seal_to_file(&cluster, "newest.png").await, new_key_id);
}
