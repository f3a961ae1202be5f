//! Shares and withdrawals while the nemesis kills nodes, cuts links and empties blob disks. `SEED` and `ROUNDS` select
//! and lengthen the run.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};

use rand::rngs::SmallRng;
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};
use testkit::nemesis::{Nemesis, NemesisFault, start_cluster_with_blob_disks};
use testkit::node_runner::wait_until_ready;
use testkit::program::{Program, quote};
use testkit::{SharingFixture, env_or, test_png};

/// One round can empty every disk, so the images survive only if repair works.
const FAULTS: [NemesisFault; 10] = [
    NemesisFault::Kill,
    NemesisFault::Kill,
    NemesisFault::KillTwo,
    NemesisFault::Partition,
    NemesisFault::CutOneWayLong,
    NemesisFault::Pause,
    NemesisFault::LoseBlobDisk,
    NemesisFault::LoseBlobDisk,
    NemesisFault::LoseBlobDisk,
    NemesisFault::LoseBlobDisk,
];

/// Runs `client` without borrowing the cluster, which the nemesis needs.
struct SharingWorkload {
    config: PathBuf,
    directory: PathBuf,
}

impl SharingWorkload {
    /// Returns stdout if the command succeeds.
    async fn run(&self, arguments: &str) -> Option<String> {
        let command = Program::new("client", &self.directory).words(arguments);
        let output = command.words("--keys keys --config").arg(&self.config).output_async().await;
        output.status.success().then(|| String::from_utf8(output.stdout).unwrap())
    }

    /// Returns the images whose share was acknowledged and never withdrawn, and those whose withdrawal was.
    async fn share_and_withdraw(&self, seed: u64, stop: &AtomicBool) -> (BTreeSet<String>, BTreeSet<String>) {
        let mut rng = SmallRng::seed_from_u64(seed);
        let (mut shared, mut withdrawn) = (BTreeSet::new(), BTreeSet::new());
        // The limit keeps Bob's inbox from filling up in a long run.
        const MAX_OPEN_OFFERS: usize = 40;
        for number in (0_u64..).take_while(|_| !stop.load(Ordering::Relaxed)) {
            let name = format!("image-{number}.png");
            fs::write(self.directory.join(&name), test_png(number as u8)).unwrap();
            if self.run(&format!("share {name} --to bob=1 --user alice")).await.is_some() {
                shared.insert(name);
            }
            if (shared.len() > MAX_OPEN_OFFERS || rng.random_bool(0.3))
                && let Some(name) = shared.iter().choose(&mut rng).cloned()
                && let Some(inbox) = self.run("inbox --user bob").await
                && let Some(line) = inbox.lines().find(|line| line.contains(&name))
            {
                // A withdrawal that fails may still have been applied.
                shared.remove(&name);
                let offer = line.split_whitespace().next().unwrap();
                withdrawn.extend(self.run(&format!("withdraw {offer} --user alice")).await.map(|_| name));
            }
        }
        (shared, withdrawn)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn referenced_blobs_survive_the_nemesis() {
    let _shared = testkit::HOST_LOCK.read().await;
    let seed = env_or("SEED", 1);
    println!("seed {seed}");
    let mut fixture = SharingFixture::with_cluster(start_cluster_with_blob_disks(3), &["alice", "bob"]).await;
    // Shared before the first fault and never withdrawn, so it is exposed to all of them.
    fixture.run_ok("share @photo.png --to bob=1 --user alice").await;
    let config = fixture.cluster.directory().join("cluster.toml");
    let workload = SharingWorkload { config, directory: fixture.path("") };
    let mut nemesis = Nemesis::new(seed, &fixture.cluster).await.with_faults(&FAULTS);
    let stop = AtomicBool::new(false);
    let inject_faults = async {
        for _ in 0..env_or("ROUNDS", 2) * FAULTS.len() as u64 {
            nemesis.wait_between_faults().await;
            nemesis.inject_next_fault(&mut fixture.cluster).await;
        }
        stop.store(true, Ordering::Relaxed);
    };
    let ((shared, withdrawn), ()) = tokio::join!(workload.share_and_withdraw(seed, &stop), inject_faults);
    println!("{} shared, {} withdrawn, faults: {:?}", shared.len(), withdrawn.len(), nemesis.fault_counts);
    assert!(!shared.is_empty(), "no share succeeded");

    let output = wait_until_ready(&fixture.cluster).await;
    assert!(!output.contains("lost"), "{output}");
    // This also covers the shares whose outcome is unknown: a backup verifies every referenced blob.
    fixture.cluster.run_client_ok(&format!("backup {} --with-images", quote(fixture.path("all.icb")))).await;
    fixture.run_ok("fetch all --user bob -o @bob/").await;
    for name in shared.iter().map(String::as_str).chain(["photo.png"]) {
        fixture.run_ok(&format!("view @bob/locked_{name} --user bob -o @bob/{name}")).await;
        assert!(fixture.read(&format!("bob/{name}")) == fixture.read(name), "{name}");
    }
    for name in withdrawn {
        assert!(!fixture.path(&format!("bob/locked_{name}")).exists(), "{name} was withdrawn");
    }
}
