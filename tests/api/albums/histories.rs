//! Generates the histories of real folders, and checks each update of their album against a model:
//!
//! 1. A revoked recipient opens no edit that is proven or guessed (`albums/plan/names.rs`).
//! 2. A photo leaves the album only after a proven edit, and only if no other name has it or another edit of it.
//! 3. After a proven or guessed edit, the previous version is closed, or a warning names it. The exception is a
//!    renamed photo, which gets no such warning: the file's contents were in the album, and the previous contents have
//!    a new name.
//! 4. If an edit under any name is added while its original is revoked and in the album, the revoked recipient cannot
//!    open it, or a note says so. There is one such note if he gets new contents and has a revoked photo, and else none.
//!
//! Only this album gives Bob access. Shares and a second album go to Carol, but move the catalog's paths.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use image_cloud_base::id::{ImageId, UserId};
use image_cloud_base::protocol::rights::ImageRightsAction;
use image_cloud_base::test_effort::quick_or_thorough;
use image_cloud_client::api::new_request_id;
use image_cloud_client::keystore::OriginalImageHash;
use image_cloud_client::sharing::albums::{Album, AlbumEdit};
use image_cloud_client::sharing::{ImageSource, SealedImageFile, ShareOutcome, ShareRequest, UserSession};
use image_cloud_image::ImageSizeLimits;
use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use testkit::{SharingFixture, test_png};

/// Few names make collisions common, as a camera's numbering does.
const FOLDERS: [&str; 3] = ["day", "best", "later"];
const FILE_NAMES: [&str; 3] = ["IMG_1.png", "IMG_1.png", "IMG_2.png"];
/// The name that an editor suggests for a copy.
const EDITED_NAME: &str = "IMG_1_edited.png";

type Contents = OriginalImageHash;

/// An album image, as the owner and Bob see it.
struct Photo {
    image: ImageId,
    encrypted_file: PathBuf,
    is_open: bool,
}

impl Photo {
    /// Whether the encrypted file is in the folder of `file`, or the catalog says so.
    fn is_beside(&self, file: &Path) -> bool {
        let beside = file.with_file_name(self.encrypted_file.file_name().unwrap());
        beside == self.encrypted_file || image_in(&beside) == Some(self.image)
    }
}

struct History {
    owner: UserSession,
    bob: UserId,
    root: PathBuf,
    random: Xoshiro256PlusPlus,
    last_pattern: u8,
    /// Maps each file to the path at which it was last added, however it has moved since.
    added: BTreeMap<PathBuf, PathBuf>,
    /// The names that the album must know.
    names: BTreeMap<PathBuf, Contents>,
    /// The names that the album may still know, although their file has moved or their image was replaced.
    former_names: BTreeSet<PathBuf>,
    /// Maps each edit to the contents from which it was made.
    edited_from: BTreeMap<Contents, Contents>,
}

fn contents_of(path: &Path) -> Option<Contents> {
    fs::read(path).ok().map(|bytes| Contents::from_bytes(&bytes))
}

fn folder_of(path: &Path) -> &Path {
    path.parent().unwrap()
}

fn image_in(encrypted_file: &Path) -> Option<ImageId> {
    let bytes = fs::read(encrypted_file).ok()?;
    Some(SealedImageFile::parse(bytes.into(), ImageSizeLimits::default()).ok()?.image)
}

fn originals_in(folder: &Path) -> Vec<PathBuf> {
    let names = BTreeSet::from_iter(FILE_NAMES.into_iter().chain([EDITED_NAME]));
    names.iter().map(|name| folder.join(name)).filter(|path| path.is_file()).collect()
}

impl History {
    fn originals(&self) -> Vec<PathBuf> {
        FOLDERS.iter().flat_map(|folder| originals_in(&self.root.join(folder))).collect()
    }

    /// Returns a path for a new file, and deletes what is there.
    fn make_room(&mut self, keep: &Path) -> PathBuf {
        loop {
            let folder = self.root.join(FOLDERS.choose(&mut self.random).unwrap());
            let path = folder.join(FILE_NAMES.choose(&mut self.random).unwrap());
            let is_link_target = keep.canonicalize().is_ok_and(|target| target == path);
            if path != keep && !is_link_target {
                fs::create_dir_all(folder).unwrap();
                self.delete(&path);
                return path;
            }
        }
    }

    fn delete(&mut self, path: &Path) {
        _ = fs::remove_file(path);
        self.added.remove(path);
    }

    fn write_new_contents(&mut self, path: &Path) {
        self.last_pattern += 1;
        fs::write(path, test_png(self.last_pattern)).unwrap();
    }

    /// Saves an edit of `file` in place, as a new file at the same path, or under another name in any folder.
    fn edit(&mut self, file: &Path) -> PathBuf {
        let original = contents_of(file).unwrap();
        let mut path = file.to_owned();
        match self.random.random_range(0..6) {
            0 | 1 => {}
            2 | 3 => fs::remove_file(file).unwrap(),
            4 => path = self.make_room(file),
            _ => path.set_file_name(EDITED_NAME),
        }
        self.write_new_contents(&path);
        self.edited_from.insert(contents_of(&path).unwrap(), original);
        path
    }

    /// Gives each photo of a folder the name of the one before it. The first is deleted, or gets the last name.
    fn renumber(&mut self, folder: &Path) {
        let mut paths = originals_in(folder);
        if self.random.random_bool(0.5) {
            let parked = self.root.join("parked.png");
            paths.insert(0, parked.clone());
            paths.push(parked);
        }
        for pair in paths.windows(2) {
            self.move_file(&pair[1], &pair[0]);
        }
    }

    fn take_photo(&mut self) -> PathBuf {
        let path = self.make_room(Path::new(""));
        self.write_new_contents(&path);
        path
    }

    fn move_file(&mut self, from: &Path, to: &Path) {
        fs::create_dir_all(folder_of(to)).unwrap();
        self.delete(to);
        fs::rename(from, to).unwrap();
        if let Some(added) = self.added.remove(from) {
            self.added.insert(to.to_owned(), added);
        }
    }

    /// Moves `file` and the encrypted files of its folder to another folder.
    fn move_with_encrypted_files(&mut self, file: &Path, takes_whole_folder: bool) -> PathBuf {
        let from = folder_of(file);
        let others: Vec<PathBuf> = FOLDERS.iter().map(|name| self.root.join(name)).filter(|to| to != from).collect();
        let to = others.choose(&mut self.random).unwrap();
        for entry in fs::read_dir(from).unwrap().map(Result::unwrap).collect::<Vec<_>>() {
            let is_encrypted = entry.file_name().to_string_lossy().starts_with("locked_");
            if takes_whole_folder || is_encrypted || entry.path() == file {
                self.move_file(&entry.path(), &to.join(entry.file_name()));
            }
        }
        if takes_whole_folder {
            fs::remove_dir(from).unwrap();
        }
        to.join(file.file_name().unwrap())
    }

    /// Does something with `file`, and returns the file that the owner works on next.
    async fn rearrange(&mut self, file: &Path, photo: Option<&Photo>) -> PathBuf {
        match self.random.random_range(0..12) {
            kind @ 0..=3 => {
                let other = self.make_room(file);
                let target = file.canonicalize().unwrap();
                match kind {
                    0 => fs::hard_link(target, &other).unwrap(),
                    #[cfg(unix)]
                    1 => std::os::unix::fs::symlink(target, &other).unwrap(),
                    _ => _ = fs::copy(target, &other).unwrap(),
                }
                return other;
            }
            4 => {
                let other = self.make_room(file);
                self.move_file(file, &other);
                return other;
            }
            5 | 6 => return self.move_with_encrypted_files(file, false),
            7 => return self.move_with_encrypted_files(file, true),
            8 => {
                if let Some(photo) = photo {
                    self.delete(&photo.encrypted_file);
                }
            }
            9 | 10 => {
                // The album also sees the photo on a memory card. The owner then archives it, and takes the next one.
                let card = testkit::files::create_dir(&self.root, "card");
                let copy = card.join(file.file_name().unwrap());
                fs::copy(file, &copy).unwrap();
                self.update(&[copy]).await;
                fs::remove_dir_all(card).unwrap();
                self.delete(file);
                return self.take_photo();
            }
            _ => {}
        }
        file.to_owned()
    }

    async fn photos(&self) -> BTreeMap<Contents, Photo> {
        let mut open_images = BTreeSet::new();
        for owned in self.owner.cluster.images(self.owner.signer(), new_request_id()).await.unwrap() {
            if owned.rights.get(&self.bob).is_some_and(|balance| balance.left > 0) {
                open_images.insert(owned.image);
            }
        }
        let mut photos = BTreeMap::new();
        for image in self.album("Trip").unwrap_or_default().pictures {
            let entry = self.owner.identity.catalog_entry(image).unwrap().unwrap();
            let photo = Photo { image, encrypted_file: entry.file.unwrap(), is_open: open_images.remove(&image) };
            photos.insert(entry.original.unwrap(), photo);
        }
        assert!(open_images.is_empty(), "an image has left the album, but opens");
        photos
    }

    fn album(&self, name: &str) -> Option<Album> {
        self.owner.identity.albums().unwrap().into_iter().find(|album| album.name == name)
    }

    async fn add(&self, album: &str, recipient: &str, files: &[PathBuf]) -> ShareOutcome {
        let mut edit = AlbumEdit::default();
        edit.add = files.iter().map(ImageSource::file).collect();
        if self.album(album).is_none() {
            edit.to = vec![(recipient.to_owned(), 3)];
        }
        self.owner.edit_album(album, &edit, &|_| ()).await.unwrap()
    }

    /// Whether the album must treat `file` as an edit of `old`.
    fn is_covered_edit(&self, file: &Path, old: &Contents, before: &BTreeMap<Contents, Photo>) -> bool {
        let new = contents_of(file).unwrap();
        if new == *old {
            return false;
        }
        if self.names.get(file) == Some(old) {
            return true;
        }
        if before.contains_key(&new) {
            return false;
        }
        let names: Vec<&PathBuf> = self.names.keys().filter(|name| self.names[*name] == *old).collect();
        let is_gone = |name: &&PathBuf| name.file_name() == file.file_name() && !name.exists();
        let was_moved = self.added.get(file).is_some_and(|added| names.contains(&added) && is_gone(&added));
        let photo = &before[old];
        let is_in_place = image_in(&photo.encrypted_file) == Some(photo.image);
        let is_traceable = folder_of(&photo.encrypted_file) == folder_of(file) || !is_in_place;
        let is_proven = was_moved && is_traceable && photo.is_beside(file);
        let is_guessed = names.len() > 1 && names.iter().any(is_gone);
        is_proven || is_guessed
    }

    /// Whether an update with `files` may remove `old`.
    fn may_leave(&self, old: &Contents, photo: &Photo, files: &[PathBuf]) -> bool {
        let added: Vec<Contents> = files.iter().filter_map(|file| contents_of(file)).collect();
        let mut versions =
            self.names.keys().filter(|name| self.names[*name] == *old).filter_map(|name| contents_of(name));
        let is_kept = versions.any(|contents| contents == *old || !added.contains(&contents));
        let has_proof = files
            .iter()
            .any(|file| self.names.get(file) == Some(old) || self.former_names.contains(file) || photo.is_beside(file));
        has_proof && !is_kept
    }

    /// Whether `old` is at one of `files`, under a name that the album cannot know for it.
    fn has_new_name(&self, old: &Contents, files: &[PathBuf]) -> bool {
        let is_new = |file: &&PathBuf| self.names.get(*file) != Some(old);
        files.iter().filter(is_new).any(|file| contents_of(file).as_ref() == Some(old))
    }

    /// Checks the fourth property.
    fn check_note(&self, before: &BTreeMap<Contents, Photo>, after: &BTreeMap<Contents, Photo>, warnings: &[String]) {
        let notes: Vec<&String> = warnings.iter().filter(|warning| warning.starts_with("bob gets ")).collect();
        let mut new_images = Vec::new();
        for (contents, photo) in
            after.iter().filter(|(contents, photo)| photo.is_open && !before.contains_key(contents))
        {
            let original = self.edited_from.get(contents).and_then(|original| before.get(original));
            let is_edit_of_revoked = original.is_some_and(|original| !original.is_open);
            assert!(!is_edit_of_revoked || !notes.is_empty(), "an edit opens silently: {:?}", photo.encrypted_file);
            new_images.push(photo.image.to_string());
        }
        let has_revoked_photo = before.values().any(|photo| !photo.is_open);
        assert_eq!(notes.len(), usize::from(has_revoked_photo && !new_images.is_empty()), "{warnings:?}");
        for note in notes {
            let is_in_command = |image: &&String| note.contains(&format!("`client revoke {} bob`", &image[..12]));
            assert_eq!(new_images.iter().filter(is_in_command).count(), 1, "{note}");
        }
    }

    async fn update(&mut self, files: &[PathBuf]) {
        let before = &self.photos().await;
        // The update writes encrypted files, so the model looks at the folders first.
        let mut edits = Vec::new();
        let mut must_stay = Vec::new();
        for (old, photo) in before {
            edits.extend(files.iter().filter(|file| self.is_covered_edit(file, old, before)).map(|file| (file, old)));
            if !self.may_leave(old, photo, files) {
                must_stay.push(old);
            }
        }
        let outcome = self.add("Trip", "bob", files).await;
        let warnings: Vec<String> = outcome.warnings.iter().map(ToString::to_string).collect();
        let after = self.photos().await;
        println!("update {files:?}: {:?}, {warnings:?}", outcome.removals);

        for old in must_stay {
            assert!(after.contains_key(old), "a photo left without proof: {:?}", before[old].encrypted_file);
        }
        for (file, old) in edits {
            let new = contents_of(file).unwrap();
            let has_leaked = !before[old].is_open && !before.contains_key(&new) && after[&new].is_open;
            assert!(!has_leaked, "an edit of a revoked photo opens: {file:?}");
            if let Some(photo) = after.get(old).filter(|photo| photo.is_open) {
                let removal = format!("--remove {}", &photo.image.to_string()[..8]);
                let is_about_edit = |text: &&String| text.contains(file.to_str().unwrap()) && text.contains(&removal);
                let is_named = warnings.iter().any(|text| text.contains(&removal));
                let is_renamed = before.contains_key(&new) && self.has_new_name(old, files);
                assert!(is_named || is_renamed, "the old version stays silently: {file:?}");
                let mut with_old_contents = files.iter().filter(|file| contents_of(file).as_ref() == Some(old));
                let may_know_name = with_old_contents.any(|file| self.former_names.contains(file));
                let advice = warnings.iter().find(is_about_edit);
                assert!(
                    !is_renamed || may_know_name || advice.is_none(),
                    "a renamed photo is to be removed: {advice:?}"
                );
            }
        }
        self.check_note(before, &after, &warnings);
        for (contents, photo) in &after {
            let was_closed = before.get(contents).is_some_and(|earlier| !earlier.is_open);
            assert!(!(was_closed && photo.is_open), "a revoked photo opens: {:?}", photo.encrypted_file);
        }
        self.record(files, &after);
    }

    fn record(&mut self, files: &[PathBuf], photos: &BTreeMap<Contents, Photo>) {
        for (name, contents) in self.names.clone() {
            let may_have_moved = !name.exists() && files.iter().any(|file| file.file_name() == name.file_name());
            if may_have_moved || !photos.contains_key(&contents) {
                self.names.remove(&name);
                self.former_names.insert(name);
            }
        }
        for file in files {
            self.names.insert(file.clone(), contents_of(file).unwrap());
            self.former_names.remove(file);
            self.added.insert(file.clone(), file.clone());
        }
    }

    async fn step(&mut self) {
        let file = match self.originals().choose(&mut self.random) {
            Some(file) => file.clone(),
            None => self.take_photo(),
        };
        let photo = self.photos().await.remove(&contents_of(&file).unwrap());
        let file = self.rearrange(&file, photo.as_ref()).await;
        if let Some(photo) = photo
            && self.album("Trip").is_some_and(|album| album.pictures.contains(&photo.image))
            && self.random.random_bool(if photo.is_open { 0.7 } else { 0.3 })
        {
            let revocation = ImageRightsAction::Revoke { user: self.bob };
            let action =
                if photo.is_open { revocation } else { ImageRightsAction::SetQuota { user: self.bob, left: 3 } };
            self.owner.act_by_id(photo.image, action, new_request_id(), &ImageSizeLimits::default()).await.unwrap();
        }
        // A symbolic link may have lost its target.
        if !file.exists() {
            return;
        }

        let folder = originals_in(folder_of(&file));
        match self.random.random_range(0..4) {
            0 => {
                let sources: Vec<ImageSource> = folder.iter().map(ImageSource::file).collect();
                let mut request = ShareRequest::default();
                request.to = vec![("carol".to_owned(), 1)];
                _ = self.owner.share(&sources, &request).await.unwrap();
            }
            1 => _ = self.add("Second", "carol", &folder).await,
            _ => {}
        }
        let file = if self.random.random_bool(0.6) { self.edit(&file) } else { file };
        let folder = folder_of(&file).to_owned();
        let files = [vec![file], originals_in(&folder), self.originals()].choose(&mut self.random).unwrap().clone();
        self.update(&files).await;

        // Renaming a symbolic link or its target would break the link.
        let has_links = self.originals().iter().any(|path| path.is_symlink());
        if !has_links && self.random.random_bool(0.25) {
            self.renumber(&folder);
            self.update(&originals_in(&folder)).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn album_never_gives_away_or_removes_a_photo_on_a_guess() {
    let fixture = SharingFixture::start(&["bob", "carol"]).await;
    for seed in 0..quick_or_thorough(4, 40) {
        println!("seed {seed}");
        let name = format!("alice{seed}");
        fixture.run_ok(&format!("register {name}")).await;
        let owner = testkit::p2p::open_session(&fixture, &name).await;
        let mut history = History {
            bob: owner.resolve_user("bob").await.unwrap(),
            owner,
            root: testkit::files::create_dir(&fixture.path(""), &name).canonicalize().unwrap(),
            random: Xoshiro256PlusPlus::seed_from_u64(seed),
            last_pattern: 0,
            added: BTreeMap::new(),
            names: BTreeMap::new(),
            former_names: BTreeSet::new(),
            edited_from: BTreeMap::new(),
        };
        for _ in 0..12 {
            history.step().await;
        }
    }
}
