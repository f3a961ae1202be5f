//! After any history of shares, the product's account of what stays open equals what the recipients can really open.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use image_cloud_base::test_effort::quick_or_thorough;
use image_cloud_client::SealedImageFile;
use image_cloud_client::sharing::UserSession;
use image_cloud_image::ImageSizeLimits;
use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::Value;
use testkit::files::with_forward_slashes;
use testkit::p2p::open_session;
use testkit::share_link::ShareLinkClient;
use testkit::{SharingFixture, test_png};

const PHOTOS: [&str; 4] = ["trip/a.png", "trip/b.png", "best/a.png", "best/x.png"];
const TARGETS: [&str; 6] = ["trip/a.png", "trip/locked_a.png", "trip", "best/../trip", "best/a.png", "best"];
/// A user, a link, and a link with that user's name.
const RECIPIENTS: [&str; 5] = ["--to bob=99", "--to bob=99", "--to carol=99", "--link Gran=99", "--link Bob=99"];
const REMOVALS: [&str; 3] = ["revoke TARGET NAME", "quota TARGET NAME --views 0", "expire TARGET --in 0s"];

/// Pairs of an image's ID and the lowercase name of a user or link that has opened it.
type Access = BTreeSet<(String, String)>;

/// One owner's folders, and everything that recipients may have received from them.
struct History<'a> {
    fixture: &'a SharingFixture,
    owner: String,
    rng: Xoshiro256PlusPlus,
    files: BTreeMap<String, SealedImageFile>,
    /// The name of each link, by its URL.
    links: BTreeMap<String, String>,
    log: String,
}

impl History<'_> {
    fn choose(&mut self, options: &[&'static str]) -> &'static str {
        options.choose(&mut self.rng).unwrap()
    }

    fn path(&self, name: &str) -> std::path::PathBuf {
        self.fixture.path(&format!("{}/{name}", self.owner))
    }

    /// Returns stdout and stderr. A generated command may fail, e.g. if its input has been deleted.
    async fn run(&mut self, command: &str) -> (String, String) {
        let arguments = command.replace('@', &format!("@{}/", self.owner));
        let (_, stdout, stderr) = self.fixture.run_client(&format!("{arguments} --user {}", self.owner)).await;
        self.log += &format!("$ {command}\n{stderr}");
        (stdout, stderr)
    }

    /// Runs `share` or `album`, and keeps its files and links as a recipient would.
    async fn deliver(&mut self, command: &str) {
        let recipient = self.choose(&RECIPIENTS);
        for line in self.run(&format!("{command} {recipient} --json")).await.0.lines() {
            let result: Value = serde_json::from_str(line).unwrap();
            if let Some(url) = result["url"].as_str() {
                self.links.insert(url.to_owned(), result["recipient"].as_str().unwrap().to_lowercase());
            } else if let Some(path) = result["output"].as_str() {
                let file = SealedImageFile::parse(fs::read(path).unwrap().into(), ImageSizeLimits::default()).unwrap();
                self.files.insert(file.image.to_string(), file);
            }
        }
    }

    /// Edits, copies or deletes a photo, and then shares something.
    async fn step(&mut self) {
        let photo = self.choose(&PHOTOS);
        let path = self.path(photo);
        // Deleted files make these operations fail, which is harmless.
        match self.rng.random_range(0..5) {
            0 | 1 => fs::write(path, test_png(self.rng.random())).unwrap(),
            2 => _ = fs::read(self.path("trip/a.png")).and_then(|contents| fs::write(path, contents)),
            3 => _ = fs::remove_file(path),
            _ => _ = fs::remove_file(self.path("trip/locked_a.png")),
        }
        let input = self.choose(&[photo, "trip", "best/../trip", "best"]);
        let command = self.choose(&["share", "share", "share --expires 1d", "album Trip"]);
        self.deliver(&format!("{command} @{input}")).await;
    }

    /// Tries to open every file as every user, and every image of every link.
    async fn open_everything(&mut self, users: &[UserSession]) -> Access {
        let mut access = Access::new();
        for (id, file) in &self.files {
            for user in users {
                if let Ok(opened) = user.open_image(file).await {
                    opened.close().unwrap();
                    access.insert((id.clone(), user.identity.name().to_owned()));
                }
            }
        }
        for (url, name) in &self.links {
            let link = ShareLinkClient::new(self.fixture, url);
            let Ok(status) = link.status().await else { continue };
            for image in link.list().await["pictures"].as_array().unwrap() {
                let id = image["image"].as_str().unwrap();
                // The link does not serve the file of a closed image.
                let is_served = status.left.get(&id.parse().unwrap()).is_some_and(|left| *left > 0);
                if is_served && link.view(&link.header_of(image).await, self.rng.random()).await.is_ok() {
                    access.insert((id.to_owned(), name.clone()));
                }
            }
        }
        access
    }

    async fn list(&mut self, options: &str) -> Vec<Value> {
        serde_json::from_str(&self.run(&format!("images {options} -o json")).await.0).unwrap_or_default()
    }
}

/// Returns the images that `name` has opened, or that anyone has.
fn images_of(access: &Access, name: Option<&str>) -> BTreeSet<String> {
    let is_counted = |opener: &str| name.is_none_or(|name| name.to_lowercase() == opener);
    access.iter().filter(|(_, opener)| is_counted(opener)).map(|(image, _)| image.clone()).collect()
}

/// Adds up the totals of the warning and the note.
fn counted_images(stderr: &str) -> usize {
    let count = |text: &str| text.split(' ').next().unwrap().parse::<usize>().unwrap();
    stderr.split("can still open ").skip(1).map(count).sum()
}

#[tokio::test(flavor = "multi_thread")]
async fn list_warning_and_note_agree_with_what_recipients_can_open() {
    let fixture = SharingFixture::start(&["bob", "carol"]).await;
    let users = [open_session(&fixture, "bob").await, open_session(&fixture, "carol").await];
    let mut followed_hints = 0;
    for seed in 0..quick_or_thorough(6, 60) {
        let owner = format!("alice{seed}");
        fixture.run_ok(&format!("register {owner}")).await;
        let rng = Xoshiro256PlusPlus::seed_from_u64(seed as u64);
        let mut history = History {
            fixture: &fixture,
            owner,
            rng,
            files: BTreeMap::new(),
            links: BTreeMap::new(),
            log: String::new(),
        };
        for (pattern, photo) in (0..).zip(PHOTOS) {
            fs::create_dir_all(history.path(photo).parent().unwrap()).unwrap();
            fs::write(history.path(photo), test_png(pattern)).unwrap();
        }
        history.deliver("share @trip").await;
        for _ in 0..4 {
            history.step().await;
        }

        let name = history.choose(&["bob", "bob", "Gran"]);
        let removal = REMOVALS[seed % REMOVALS.len()];
        let target = format!("@{}", history.choose(&TARGETS));
        let stderr = history.run(&removal.replace("TARGET", &target).replace("NAME", name)).await.1;
        // Opening an image creates its record in the ledger, so the lists must be taken first.
        let listed = history.list(&format!("--to {name}")).await;
        let mut expected = history.list("").await;
        let access = history.open_everything(&users).await;
        let context = format!("seed {seed}: {access:?}\n{}", history.log);

        let open_to_name = images_of(&access, Some(name));
        expected.retain(|row| open_to_name.contains(row["image"].as_str().unwrap()));
        assert_eq!(expected.len(), open_to_name.len(), "{context}");
        assert_eq!(listed, expected, "{context}");
        let still_open = images_of(&access, removal.contains("NAME").then_some(name));
        assert_eq!(counted_images(&stderr), still_open.len(), "{context}");

        // The hint closes the first listed version. With several versions, the owner must fill in its ID.
        let Some((total, warning)) = stderr.split_once(" possible version") else { continue };
        let first_id = warning.lines().nth(1).unwrap().split_whitespace().next().unwrap();
        let command = warning.split('`').find_map(|text| text.strip_prefix("client ")).unwrap();
        assert_eq!(command.contains(first_id), total.ends_with(" 1"), "{context}");
        fixture.run_ok(&with_forward_slashes(&command.replace(" ID ", &format!(" {first_id} ")))).await;
        let mut expected = access.clone();
        let is_affected = |opener: &str| !removal.contains("NAME") || opener == name.to_lowercase();
        expected.retain(|(image, opener)| !(image.starts_with(first_id) && is_affected(opener)));
        assert!(expected.len() < access.len(), "{context}");
        assert_eq!(history.open_everything(&users).await, expected, "{context}");
        followed_hints += 1;
    }
    assert!(followed_hints >= 3, "only {followed_hints} histories left a version open");
}
