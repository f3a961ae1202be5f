//! Generates the history of a folder with duplicates. After a revocation, the holder opens that photo, or an edit of
//! it, only after a command that granted it by name or warned, or after the photo was removed and added again.

use super::*;
use crate::sharing::albums::plan::names::{Input, Location, Namesake};
use crate::sharing::albums::possible_edits::{Recipient, find_revocations};
use crate::sharing::albums::record::OriginalName;

type Contents = u64;
type Files = BTreeMap<OriginalName, Contents>;

#[derive(Default)]
struct Folder {
    world: World,
    files: Files,
    catalog: BTreeMap<ImageId, (OriginalName, Contents)>,
    /// What the owner knows, independently of the album's record: each file as it was last added, and what is revoked.
    added: Files,
    revoked: BTreeSet<(Holder, Contents)>,
    are_names_dropped: bool,
}

impl Folder {
    fn create_file(&mut self, random: &mut StdRng, contents: Contents) {
        let name = OriginalName { directory: String::new(), file_name: random.random::<u64>().to_string() };
        self.files.insert(name, contents);
    }

    fn album_images(&self) -> BTreeMap<Contents, ImageId> {
        self.world.albums[0].images().map(|image| (self.catalog[&image].1, image)).collect()
    }

    /// Resolves the files like `add.rs`.
    fn changes_for(&mut self, files: &Files) -> Changes {
        let mut images = self.album_images();
        let mut known = NamesByImage::new();
        for image in images.values() {
            let recorded = self.world.albums[0].state.names.get(image).cloned();
            known.insert(*image, recorded.unwrap_or_else(|| [self.catalog[image].0.clone()].into()));
        }
        let mut inputs = Vec::new();
        for (name, contents) in files {
            let image = *images.entry(*contents).or_insert_with(|| ImageId(self.world.next_id()));
            self.catalog.entry(image).or_insert((name.clone(), *contents));
            let mut namesakes = Vec::new();
            for (old, _) in known.iter().filter(|(_, names)| names.contains(name)) {
                namesakes.push(Namesake {
                    image: *old,
                    name: name.clone(),
                    is_edited: *old != image,
                    location: Location::RecordedPath,
                    is_main_file_name: true,
                    has_duplicates: false,
                    has_missing_file: false,
                });
            }
            let is_new = !known.contains_key(&image);
            inputs.push(Input {
                label: String::new(),
                image,
                name: Some(name.clone()),
                namesakes,
                lost_copy: None,
                is_new,
            });
        }
        let mut changes = Changes::default();
        let is_other_version = |contents: &Contents| !files.values().any(|added| added == contents);
        let is_needed = |image| known[&image].iter().filter_map(|name| self.files.get(name)).any(is_other_version);
        changes.add_inputs(&inputs, &known, is_needed);
        changes
    }

    /// Adds the files with an edit that is interrupted after this many writes, and then repeated.
    fn update(&mut self, files: &Files, writes: usize) {
        let before = self.album_images();
        let changes = self.changes_for(files);
        let revocations = find_revocations(&self.world.albums[0], &self.world.current(0, &changes));
        for (name, new) in files {
            let old = self.added.insert(name.clone(), *new);
            for (holder, revoked) in self.revoked.clone() {
                let recipient = match &holder {
                    Holder::User(name) => Recipient::User(name.clone()),
                    Holder::Link(_) => Recipient::Link("grandma".to_owned()),
                };
                let is_warned = self.are_names_dropped && revocations.contains_key(&recipient);
                if old == Some(revoked) && !before.contains_key(new) && !is_warned {
                    self.revoked.insert((holder, *new));
                }
            }
        }
        run_edit(&mut self.world, 0, &changes, writes);
        let repeated = self.changes_for(files);
        run_edit(&mut self.world, 0, &repeated, usize::MAX);
        if *files == self.files {
            self.are_names_dropped = false;
        }
    }

    fn remove(&mut self, contents: Contents) {
        let Some(image) = self.album_images().remove(&contents) else { return };
        run_edit(&mut self.world, 0, &Changes { remove_images: [image].into(), ..Changes::default() }, usize::MAX);
        self.added.retain(|_, added| *added != contents);
    }

    /// Revokes a photo from a user or a link, or grants it to a user by name.
    fn change_permission(&mut self, random: &mut StdRng) {
        let is_in_album =
            |key: &&PermissionKey| self.world.albums[0].album.pictures.contains(&self.world.original(key).1);
        let Some(key) = pick(random, self.world.ledger.views.keys().filter(is_in_album).cloned()) else { return };
        let (holder, image) = self.world.original(&key);
        let photo = (holder.clone(), self.catalog[&image].1);
        if matches!(holder, Holder::User(_)) && self.revoked.remove(&photo) {
            self.world.act(&key, Allowance::Views(2));
            self.world.intent.closed.remove(&key);
        } else {
            self.world.act(&key, Allowance::Revoked);
            self.world.intent.close((holder, image));
            self.revoked.insert(photo);
        }
    }

    fn step(&mut self, random: &mut StdRng) {
        let new_contents = random.random();
        let Some((name, contents)) = pick(random, self.files.clone()) else {
            return self.create_file(random, new_contents);
        };
        let writes = random.random_range(0..16);
        match random.random_range(0..16) {
            0 => self.create_file(random, new_contents),
            1..=3 => self.create_file(random, contents),
            4..=6 => _ = self.files.insert(name, new_contents),
            7 => _ = self.files.remove(&name),
            8 => self.remove(contents),
            9 => {
                // An older client edits the album.
                self.world.albums[0].state.names.clear();
                self.are_names_dropped = true;
            }
            10 | 11 => self.change_permission(random),
            12 | 13 => self.update(&[(name, contents)].into(), writes),
            _ => self.update(&self.files.clone(), writes),
        }
    }

    fn check(&self) {
        for key in self.world.ledger.views.keys().filter(|key| self.world.left(key) > 0) {
            let (holder, image) = self.world.original(key);
            assert!(!self.revoked.contains(&(holder, self.catalog[&image].1)), "a revoked photo or its edit opens");
        }
        if self.are_names_dropped {
            return;
        }
        let images = self.album_images();
        for (name, contents) in &self.files {
            let is_unedited = self.added.get(name) == Some(contents);
            assert!(!is_unedited || images.contains_key(contents), "an image left although a name still has it");
        }
    }
}

#[test]
fn revocation_holds_under_every_name() {
    for seed in 0..quick_or_thorough(40, 400) {
        println!("seed {seed}");
        let mut random = StdRng::seed_from_u64(seed);
        let mut folder = Folder::default();
        let share = Changes {
            set_recipients: [("bob".to_owned(), 3)].into(),
            set_links: vec![LinkRecipient { name: "Grandma".to_owned(), views: Some(3) }],
            ..Changes::default()
        };
        run_edit(&mut folder.world, 0, &share, usize::MAX);
        for _ in 0..50 {
            folder.step(&mut random);
            folder.check();
            // A photo that has left the album may be added again.
            let images = folder.album_images();
            folder.revoked.retain(|(_, contents)| images.contains_key(contents));
        }
    }
}
