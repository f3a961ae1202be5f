//! Identifies a command's inputs, and finds the encrypted files that belong to them.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::path::{Path, PathBuf, absolute};

use image_cloud_client::SealedImageFile;
use image_cloud_client::keystore::CatalogEntry;
use image_cloud_protocol::id::{ImageId, UserId};

use super::capture_time::{CaptureTime, capture_time};
use super::entry::{Contents, Entry, Place};
use super::plan::Command;
use super::world::{CopyState, Input};
use super::{Photos, see};
use crate::SharingError;
use crate::batch::{canonical, file_name, is_pipe, read_any_image, read_sealed};
use crate::names::normalize_name;
use crate::output_file::with_portable_name;

impl Input {
    pub fn new(label: String, name: String, contents: Contents) -> Input {
        let (beside, files) = (Vec::new(), Vec::new());
        Input { label, name, contents, taken: None, place: None, encrypted: None, is_in_folder: false, beside, files }
    }

    /// An original that was read from a file or a pipe.
    pub fn of_file(path: &Path, original: &[u8]) -> Input {
        let place = (!is_pipe(path)).then(|| Place::Path(canonical(path).to_string_lossy().into_owned()));
        let input = Input::new(path.display().to_string(), file_name(path), Contents::from_bytes(original));
        Input { taken: capture_time(original), place, ..input }
    }

    pub fn of_upload(name: &str, contents: Contents, taken: Option<CaptureTime>) -> Input {
        let place = Some(Place::Name(name.to_owned()));
        Input { taken, place, ..Input::new(name.to_owned(), name.to_owned(), contents) }
    }

    pub fn of_copy(label: String, entry: &CatalogEntry) -> Input {
        Input { encrypted: Some(entry.image), ..Input::new(label, entry.name.clone(), entry.contents()) }
    }
}

impl Photos<'_> {
    /// Records the inputs, after the copies that the log lacks.
    pub(crate) fn see(&self, inputs: &mut [Input]) -> Result<(), SharingError> {
        // An input that an earlier release has encrypted may still be an edit of an album's image, so its guess waits.
        let originals: BTreeSet<&Contents> =
            inputs.iter().filter(|input| input.place.is_some()).map(|input| &input.contents).collect();
        let is_guess_of_input = |entry: &Entry| match entry {
            Entry::Seen { contents, place: Some(Place::Guessed(_) | Place::Name(_)), .. } => {
                originals.contains(contents)
            }
            _ => false,
        };
        let (guesses, others) = self.read(see::unrecorded_places).into_iter().partition(is_guess_of_input);
        self.log(others)?;
        self.find_copies_beside(inputs);
        self.log([self.read(|record, world| see::see(record, world, inputs)), guesses].concat())
    }

    fn find_copies_beside(&self, inputs: &mut [Input]) {
        let is_new = |input: &&mut Input| self.read(|record, _| record.version(&input.contents).is_none());
        let new_inputs: Vec<&mut Input> = inputs.iter_mut().filter(is_new).collect();
        if new_inputs.is_empty() {
            return;
        }
        let mut file_names: BTreeMap<String, BTreeSet<OsString>> = BTreeMap::new();
        self.read(|_, world| {
            for entry in world.catalog.entries() {
                let file_name = entry.file.as_deref().and_then(Path::file_name).map(OsString::from);
                file_names.entry(normalize_name(&entry.name)).or_default().extend(file_name);
            }
        });
        let mut listings: BTreeMap<PathBuf, BTreeSet<OsString>> = BTreeMap::new();
        for input in new_inputs {
            let name = normalize_name(&input.name);
            let Some(recorded) = file_names.get(&name) else { continue };
            let Some(directory) = input.place.as_ref().and_then(|place| Path::new(place.path()?).parent()) else {
                continue;
            };
            let listing = listings.entry(directory.to_owned()).or_insert_with(|| list_names(directory));
            let images = recorded.intersection(listing).filter_map(|file| self.image_at(&directory.join(file)));
            let has_name = |image: &ImageId| self.read(|_, world| normalize_name(&world.catalog.name(*image)) == name);
            input.beside = images.filter(has_name).collect();
        }
    }

    /// Finds the input's encrypted files in the directory of `default_path`, where a new one would be saved. The folder
    /// may have been moved, so only their recorded file names count. Also looks for the album images among `members`.
    pub(crate) fn find_files(
        &self,
        input: &mut Input,
        default_path: &Path,
        members: &BTreeSet<ImageId>,
    ) -> Result<(), SharingError> {
        let candidates: Vec<CatalogEntry> = self.read(|record, world| {
            let mut images =
                BTreeSet::from_iter(world.catalog.copies_named(&input.contents, &input.name).iter().copied());
            images.extend(world.holders.keys().filter_map(|user| record.balance(&input.contents, *user)));
            if !members.is_empty() {
                images.extend(world.catalog.copies(&input.contents).filter(|image| members.contains(image)));
            }
            let entries = images.into_iter().filter_map(|image| world.catalog.get(image));
            entries.filter(|entry| entry.link.is_none() && entry.contents() == input.contents).cloned().collect()
        });
        for entry in candidates {
            // A file that the user named, as with `encrypt -o`, is not taken over.
            let file_name = entry.file.as_deref().and_then(Path::file_name);
            let file_name = file_name.filter(|name| name.as_encoded_bytes().starts_with(b"locked_"));
            let nearby = file_name.map(|name| default_path.with_file_name(name));
            let portable = nearby.as_deref().map(with_portable_name);
            let holds_image = |path: &PathBuf| self.image_at(path) == Some(entry.image);
            if let Some(path) = nearby.into_iter().chain(portable).chain([default_path.to_owned()]).find(holds_image) {
                input.files.push(entry.image);
                self.found_file(entry, path)?;
            } else if let Some(path) =
                entry.file.clone().filter(|path| members.contains(&entry.image) && holds_image(path))
            {
                self.found_file(entry, path)?;
            }
        }
        Ok(())
    }

    /// Finds a cleaned copy with the same contents, name and expiry as `image`. Its file must be beside that of `image`,
    /// or where it was recorded.
    pub(crate) fn find_cleaned_copy(&self, image: ImageId) -> Result<Option<ImageId>, SharingError> {
        let (candidates, neighbor) = self.read(|_, world| {
            let catalog = &world.catalog;
            let expiry = |image| world.state(image).map(CopyState::own_expiry);
            let copies = catalog.copies_named(&catalog.contents(image), &catalog.name(image)).iter();
            let usable = copies.filter(|copy| world.can_open(**copy) && expiry(**copy) == expiry(image));
            let cleaned = usable.filter_map(|copy| catalog.get(*copy)).filter(|entry| entry.is_cleaned());
            (Vec::from_iter(cleaned.cloned()), world.files.get(&image).cloned())
        });
        for entry in candidates {
            let Some(recorded) = entry.file.clone() else { continue };
            let nearby = neighbor.as_ref().zip(recorded.file_name()).map(|(path, name)| path.with_file_name(name));
            let cleaned = entry.image;
            if let Some(path) = nearby.into_iter().chain([recorded]).find(|path| self.image_at(path) == Some(cleaned)) {
                self.found_file(entry, path)?;
                return Ok(Some(cleaned));
            }
        }
        Ok(None)
    }

    /// Reads the files from which the holders' balances of the inputs were given, which tells a duplicate from a renamed
    /// file. The copies must have been observed, because the log lacks the balances that earlier releases gave.
    pub(crate) fn read_earlier_files(&self, inputs: &[Input]) -> Result<(), SharingError> {
        self.log(self.plan(&Command::Adopt, &[]).entries)?;
        let mut paths = BTreeSet::new();
        self.read(|record, world| {
            for input in inputs {
                let path_for =
                    |user: &UserId| record.gifts[&(record.balance(&input.contents, *user)?, *user)].path.clone();
                paths.extend(world.holders.keys().filter_map(path_for));
            }
            paths.retain(|path| !world.originals.contains_key(path));
        });
        for path in paths {
            if Path::new(&path).is_file()
                && let Ok(original) = read_any_image(Path::new(&path), &self.limits)
            {
                self.update(|world| world.originals.insert(path, Contents::from_bytes(&original)));
            }
        }
        Ok(())
    }

    /// Records where a copy's file is now, because `client serve` serves it from there.
    pub(crate) fn found_file(&self, entry: CatalogEntry, path: PathBuf) -> Result<(), SharingError> {
        let entry = CatalogEntry { file: absolute(&path).ok(), ..entry };
        self.update(|world| world.files.insert(entry.image, path));
        self.record_copy(entry)
    }

    /// Saves a catalog entry, unless it is unchanged.
    pub(crate) fn record_copy(&self, entry: CatalogEntry) -> Result<(), SharingError> {
        if self.read(|_, world| world.catalog.get(entry.image) != Some(&entry)) {
            self.session.identity.save_catalog_entry(&entry)?;
            self.update(|world| world.catalog.insert(entry));
        }
        Ok(())
    }

    /// Returns the image in a file. Each file is read once.
    fn image_at(&self, path: &Path) -> Option<ImageId> {
        let read = || path.is_file().then(|| read_sealed(path, &self.limits).ok()).flatten().map(|file| file.image);
        *self.images_at.lock().entry(path.to_owned()).or_insert_with(read)
    }

    /// Identifies an encrypted file of the user's, at `path`. If its original is unknown, decrypts it to find out.
    pub(crate) async fn identify_file(
        &self,
        file: &SealedImageFile,
        name: &str,
        path: PathBuf,
    ) -> Result<Input, SharingError> {
        let known =
            self.read(|_, world| world.catalog.get(file.image).filter(|entry| !entry.header.is_empty()).cloned());
        let mut entry = known.unwrap_or_else(|| file.to_catalog_entry(name.to_owned(), None));
        let mut taken = None;
        if entry.original.is_none() {
            let original = self.session.open_as_owner(file).await?;
            let unknown = entry.contents();
            entry.original = Some(Contents::from_bytes(&original));
            taken = capture_time(&original);
            // What was taken away under the image's ID must reach these contents. A common name relates the two.
            if self.read(|record, _| record.version(&unknown).is_some()) {
                let place = Some(Place::Name(file.image.to_string()));
                let seen = |contents| Entry::Seen { contents, place: place.clone(), taken: None, previous: None };
                self.log(vec![seen(unknown), seen(entry.contents())])?;
            }
        }
        let input = Input { taken, ..Input::of_copy(path.display().to_string(), &entry) };
        self.found_file(entry, path)?;
        Ok(input)
    }
}

fn list_names(directory: &Path) -> BTreeSet<OsString> {
    directory.read_dir().into_iter().flatten().flatten().map(|entry| entry.file_name()).collect()
}
