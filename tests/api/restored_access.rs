//! After the owner takes a photo away, a recipient can open it only after a command that granted it by name or warned.
//! The command in the warning takes it away again, and changes nothing else.
//!
//! A user whom the cluster has lost regains access by registering again.

use std::fs;

use image_cloud_base::test_effort::quick_or_thorough;
use image_cloud_client::keystore::KeyStore;
use image_cloud_client::sharing::{RegistrationOptions, SharingError, check_registration, join, register};
use rand::SeedableRng;
use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::{IndexedRandom, SliceRandom};
use serde_json::{Value, json};
use testkit::files::with_forward_slashes;
use testkit::local_pages::PageServerProcess;
use testkit::share_link::{ShareLinkClient, remaining_views};
use testkit::{SharingFixture, test_png};

const RESTRICTIONS: [&str; 3] = ["revoke PHOTO NAME", "quota PHOTO NAME --views 0", "expire PHOTO --in 0s"];

#[derive(Clone, Copy, Debug)]
enum Share {
    Folder,
    /// Encrypts the photos again, instead of reusing their files.
    NewFiles,
    Link,
    Gallery,
    GalleryLink,
}

/// A folder with `private.png`, which the owner takes away from one recipient, and `public.png`.
struct Sequence<'a> {
    fixture: &'a SharingFixture,
    gallery: &'a PageServerProcess,
    folder: String,
    recipient: &'a str,
}

impl Sequence<'_> {
    async fn run(&self, command: &str) -> (String, String) {
        let command = command.replace("PHOTO", "FOLDER/private.png").replace("NAME", self.recipient);
        let command = command.replace("FOLDER", &format!("@{}", self.folder));
        let (code, stdout, stderr) = self.fixture.run_client(&format!("{command} --user alice")).await;
        assert_eq!(code, 0, "{command}: {stderr}");
        (stdout, stderr)
    }

    /// Returns the warnings about restored access.
    async fn share(&self, share: Share) -> Vec<String> {
        let photo = self.fixture.read(&format!("{}/private.png", self.folder));
        let response = match share {
            Share::Folder => return self.share_folder("--to NAME=3").await,
            Share::NewFiles => return self.share_folder("--to NAME=3 --expires 1d").await,
            Share::Link => return self.share_folder("--link NAME=3").await,
            Share::Gallery => self.gallery.post(&format!("lock?name=private.png&to={}=3", self.recipient), photo).await,
            Share::GalleryLink => {
                let copy: u64 = self.gallery.post("copy?name=private.png", photo).await.json().await.unwrap();
                let link = json!({"copies": [copy], "name": self.recipient, "views": 3, "days": 1});
                self.gallery.post("link", link.to_string().into()).await
            }
        };
        undo_warnings(&response.text().await.unwrap())
    }

    async fn share_folder(&self, options: &str) -> Vec<String> {
        let (stdout, stderr) = self.run(&format!("share FOLDER {options} --json")).await;
        let warnings: Vec<String> = stdout.lines().flat_map(undo_warnings).collect();
        assert_eq!(stderr.matches("to undo").count(), warnings.len(), "{stderr}");
        warnings
    }

    /// Whether any copy of the photo has views left, and has not expired.
    async fn is_open(&self, photo: &str) -> bool {
        let links: Vec<Value> = serde_json::from_str(&self.run("links -o json").await.0).unwrap();
        let rights = self.run(&format!("rights FOLDER/{photo} -o json")).await.0;
        rights.lines().any(|line| {
            let copy: Value = serde_json::from_str(line).unwrap();
            let is_expired = copy["expires"].as_u64().is_some_and(|at| at <= image_cloud_base::time::unix_millis());
            let is_for_user = copy["owned"]["terms"]["rights"] != json!({});
            let is_in_link = links.iter().any(|link| link["rights"].get(copy["image"].as_str().unwrap()).is_some());
            let has_views = copy["owned"]["rights"].as_object().unwrap().values().any(|balance| balance["left"] != 0);
            has_views && !is_expired && (is_for_user || is_in_link)
        })
    }
}

fn undo_warnings(result: &str) -> Vec<String> {
    let result: Value = serde_json::from_str(result).unwrap();
    let mut warnings: Vec<String> = serde_json::from_value(result["warnings"].clone()).unwrap();
    warnings.retain(|warning| warning.contains("to undo"));
    warnings
}

async fn run_hint(fixture: &SharingFixture, message: &str) {
    let command = message.split('`').find_map(|text| text.strip_prefix("client ")).expect(message);
    fixture.run_ok(&with_forward_slashes(command)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn warnings_concern_only_access_that_the_owner_ended() {
    let fixture = SharingFixture::start(&["alice", "bob", "carol"]).await;
    fixture.run_ok("share @photo.png --to bob=3,carol=1 --user alice").await;
    let view = "view @locked_photo.png --user bob -o @seen.png --force";
    let revoke = "revoke @photo.png bob --user alice";
    let cases: [(&[&str], bool); 5] = [
        (&["quota @photo.png bob --views 1 --user alice", view], false),
        (&["revoke @photo.png carol --user alice"], false),
        (&[revoke, "grant @photo.png bob --views 1 --user alice", view], false),
        (&[revoke], true),
        (&["quota @photo.png bob --views 0 --user alice"], true),
    ];
    for (commands, should_warn) in cases {
        for command in commands {
            fixture.run_ok(command).await;
        }
        let output = fixture.run_ok("share @locked_photo.png --to bob=3 --user alice").await;
        assert_eq!(output.contains("to undo"), should_warn, "{commands:?}: {output}");
        if should_warn {
            run_hint(&fixture, &output).await;
            assert_ne!(fixture.run_client(view).await.0, 0, "{commands:?}: {output}");
        }
    }

    // A quota of zero names the link that stays open, whether or not the user holds the photo too.
    fs::write(fixture.path("other.png"), test_png(1)).unwrap();
    for photo in ["photo.png", "other.png"] {
        let url = fixture.run_client(&format!("share @{photo} --link Bob=3 --user alice")).await.1;
        let link = ShareLinkClient::new(&fixture, &url);
        let stderr = fixture.run_client(&format!("quota @{photo} Bob --views 0 --user alice")).await.2;
        assert_eq!(remaining_views(&link.status().await.unwrap()), [3]);
        run_hint(&fixture, &stderr).await;
        assert_eq!(remaining_views(&link.status().await.unwrap()).iter().sum::<u64>(), 0);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn albums_and_shares_announce_each_others_revocations() {
    let fixture = SharingFixture::start(&["alice", "bob"]).await;
    let run = async |command: String| fixture.run_ok(&format!("{command} --user alice")).await;
    for (seed, flag, name) in [(10, "--to", "bob"), (20, "--link", "Grandma")] {
        let photo = format!("{name}.png");
        fs::write(fixture.path(&photo), test_png(seed)).unwrap();
        run(format!("share @{photo} {flag} {name}=3")).await;
        run(format!("revoke @{photo} {name}")).await;
        let output = run(format!("album {name} @{photo} {flag} {name}=3 --json")).await;
        let results = output.lines().filter(|line| line.starts_with('{'));
        assert_eq!(results.flat_map(undo_warnings).count(), 1, "{output}");

        // Two links have the name by now, so the album's is selected by its number.
        let link_number = output.split_once("(share link ").and_then(|(_, rest)| rest.split(')').next());
        run(format!("revoke @{photo} {}", link_number.unwrap_or(name))).await;
        fs::write(fixture.path(&photo), test_png(seed + 1)).unwrap();
        let output = run(format!("album {name} @{photo}")).await;
        assert!(!output.contains("to undo this"), "{output}");
        let output = run(format!("share @{photo} {flag} {name}=3")).await;
        assert!(output.contains("to undo this"), "{output}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_user_registers_again_with_the_same_keys_and_spelling() {
    let fixture = SharingFixture::start(&["alice"]).await;
    let alice = testkit::p2p::open_session(&fixture, "alice").await;
    let cluster = &alice.cluster;
    let mut about = alice.about.clone();
    let store = KeyStore::open(&fixture.path("keys")).unwrap();
    let no_passphrase = |_: &str| unreachable!("no passphrase");
    let options = |name: &'static str| RegistrationOptions { name, invitation: None, passphrase: None };

    // Keys that the cluster has never seen stand for users whom a restore has lost.
    let mut lost_users = Vec::new();
    for name in ["Bob", "Carol"] {
        let mut identity = store.prepare(about.cluster_id, name, None, &no_passphrase).unwrap();
        identity.finish_registration(identity.user()).unwrap();
        lost_users.push((name, identity.user()));
    }
    register(cluster, &about, &store, options("bob"), &no_passphrase).await.unwrap();
    join(cluster, &about, &store, options("carol"), about.now, &no_passphrase).await.unwrap();
    for (name, id) in lost_users {
        let user = alice.get_user(name).await.unwrap();
        assert_eq!((user.name.as_str(), user.id), (name, id));
    }

    fixture.cluster.run_client_ok("expel Bob").await;
    let result = check_registration(cluster, &about, &store, &options("bob")).await;
    assert!(matches!(&result, Err(SharingError::Expelled { name }) if name == "Bob"), "{result:?}");
    about.needs_invitation = true;
    let result = check_registration(cluster, &about, &store, &options("dave")).await;
    assert!(matches!(result, Err(SharingError::NeedsInvitation)), "{result:?}");
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "slow"]
    async fn every_share_that_restores_access_warns_and_can_be_undone() {
        let fixture = SharingFixture::start(&["alice", "bob"]).await;
        let serve = fixture.expand_args("serve --user alice --page-port 0 --pictures @");
        let gallery = PageServerProcess::start(fixture.cluster.client_command(&serve)).await;
        let user_shares = [Share::Folder, Share::NewFiles, Share::Link, Share::Gallery, Share::GalleryLink];
        let link_shares = [Share::Link, Share::GalleryLink];
        let recipients = [("bob", &user_shares[..]), ("Grandma", &link_shares[..])];

        // Three seeds cover each recipient and each restriction, and six cover their combinations.
        for seed in 0..quick_or_thorough(3_u8, 36) {
            let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed.into());
            let (recipient, shares) = recipients[usize::from(seed) % recipients.len()];
            let restriction = RESTRICTIONS[usize::from(seed) % RESTRICTIONS.len()];
            let folder = format!("trip{seed}");
            fs::create_dir(fixture.path(&folder)).unwrap();
            for (name, pattern) in [("private.png", 2 * seed), ("public.png", 2 * seed + 1)] {
                fs::write(fixture.path(&folder).join(name), test_png(pattern)).unwrap();
            }
            let sequence = Sequence { fixture: &fixture, gallery: &gallery, folder, recipient };
            assert!(sequence.share(shares[0]).await.is_empty(), "seed {seed}");
            sequence.run(restriction).await;

            let mut steps = shares.to_vec();
            steps.shuffle(&mut rng);
            for share in steps {
                let warnings = sequence.share(share).await;
                let context = format!("seed {seed}, {restriction}, {share:?}: {warnings:?}");
                assert_eq!(warnings.len(), 1, "{context}");
                assert!(warnings[0].contains("private.") && warnings[0].contains(recipient), "{context}");
                run_hint(&fixture, &warnings[0]).await;
                assert!(!sequence.is_open("private.png").await, "{context}");
            }
            assert!(sequence.is_open("public.png").await, "seed {seed}");

            // Access that the owner leaves restored is announced only once.
            let share = *shares.choose(&mut rng).unwrap();
            assert_eq!(sequence.share(share).await.len(), 1, "seed {seed}");
            assert!(sequence.is_open("private.png").await, "seed {seed}");
            assert!(sequence.share(share).await.is_empty(), "seed {seed}");
        }
    }
}
