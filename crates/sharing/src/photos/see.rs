//! Records the inputs of a command, and decides which of them are edits.
//!
//! New contents are an *edit* of the previous contents at their path, unless those are among the inputs, have an edit
//! at another path, or were taken at another time. A file beside a photo's encrypted file, with that photo's name,
//! counts as being at its path, so that a folder can be moved.

use std::collections::BTreeSet;

use image_cloud_client::keystore::CatalogEntry;

use super::entry::{Contents, Entry, Place};
use super::record::{Record, Version};
use super::world::{Input, World};
use crate::names::normalize_name;

/// Returns entries for the albums' paths and the copies that the record lacks, because an earlier release made them.
pub fn unrecorded_places(record: &Record, world: &World) -> Vec<Entry> {
    let mut places = Vec::new();
    for (image, names) in world.albums.iter().flat_map(|album| &album.state.names) {
        let paths = names.iter().map(|name| Place::Path(name.path().to_string_lossy().into_owned()));
        places.extend(paths.map(|path| (world.catalog.contents(*image), path)));
    }
    places.retain(|(contents, place)| record.version(contents).is_none_or(|version| !version.places.contains(place)));
    for entry in world.catalog.entries() {
        let contents = entry.contents();
        if record.version(&contents).is_none() {
            places.push((contents, guess_place(entry)));
        }
    }
    let to_entry = |(contents, place)| Entry::Seen { contents, place: Some(place), taken: None, previous: None };
    places.into_iter().map(to_entry).collect()
}

pub fn guess_place(entry: &CatalogEntry) -> Place {
    match &entry.file {
        Some(file) => Place::Guessed(file.with_file_name(&entry.name).to_string_lossy().into_owned()),
        None => Place::Name(entry.name.clone()),
    }
}

/// Returns the entries that add `inputs` to the record.
pub fn see(record: &Record, world: &World, inputs: &[Input]) -> Vec<Entry> {
    if !inputs.iter().any(|input| is_news(record, input)) {
        return Vec::new();
    }
    let originals = inputs.iter().filter(|input| input.encrypted.is_none());
    let among_inputs: BTreeSet<&Contents> = originals.map(|input| &input.contents).collect();
    let mut record = record.clone();
    let mut entries = Vec::new();
    for input in inputs {
        if !is_news(&record, input) {
            continue;
        }
        let candidates = previous_contents(&record, world, input);
        let is_edit_of = |old: &Contents| !among_inputs.contains(old) && may_be_edit(&record, input, old);
        let entry = Entry::Seen {
            contents: input.contents.clone(),
            place: input.place.clone(),
            taken: input.taken.clone(),
            previous: candidates.into_iter().find(is_edit_of),
        };
        record.apply(entry.clone());
        entries.push(entry);
    }
    entries
}

fn is_news(record: &Record, input: &Input) -> bool {
    let Some(version) = record.version(&input.contents) else { return true };
    let has_new_place = match &input.place {
        Some(Place::Path(path)) => record.latest_at_path.get(path) != Some(&input.contents),
        Some(place) => !version.places.contains(place),
        None => false,
    };
    has_new_place || (input.taken.is_some() && version.taken.is_none())
}

fn may_be_edit(record: &Record, input: &Input, old: &Contents) -> bool {
    let Some(old) = record.version(old) else { return false };
    let has_edit_elsewhere = old.edited_at.iter().any(|place| Some(place) != input.place.as_ref());
    let do_times_differ = old.taken.as_ref().zip(input.taken.as_ref()).is_some_and(|(old, new)| old.differs_from(new));
    !has_edit_elsewhere && !do_times_differ
}

/// Returns the contents that the input may have replaced, most likely first.
fn previous_contents(record: &Record, world: &World, input: &Input) -> Vec<Contents> {
    if record.version(&input.contents).is_some() {
        return Vec::new();
    }
    let name = normalize_name(&input.name);
    let has_name = |version: &Version| version.places.iter().any(|place| place.file_name() == name);
    match &input.place {
        Some(place @ Place::Path(path)) => {
            let mut moved_here = Vec::new();
            for photo in input.beside.iter().filter_map(|image| record.photo(&world.catalog.contents(*image))) {
                let versions = record.versions(photo).iter().filter_map(|old| Some((old, record.version(old)?)));
                // The path of a copy that an earlier release made is only a guess, which makes no edit.
                let is_recorded_here = versions.clone().any(|(_, version)| {
                    version.places.contains(place) || version.places.contains(&Place::Guessed(path.clone()))
                });
                if !is_recorded_here {
                    moved_here
                        .extend(versions.rev().find(|(_, version)| has_name(version)).map(|(old, _)| old.clone()));
                }
            }
            moved_here.sort_by_key(|old| std::cmp::Reverse(record.rank(old)));
            moved_here.extend(record.latest_at_path.get(path).cloned());
            moved_here
        }
        Some(Place::Name(_)) if input.taken.as_ref().is_some_and(|time| time.is_exact()) => {
            let matches =
                record.all_versions().filter(|(_, version)| version.taken == input.taken && has_name(version));
            Vec::from_iter(matches.max_by_key(|(_, version)| version.rank).map(|(old, _)| old.clone()))
        }
        _ => Vec::new(),
    }
}
