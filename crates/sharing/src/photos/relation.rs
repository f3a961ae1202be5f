//! Decides which photos are *related*: they may show the same thing, so taking one away closes the other.
//!
//! Two photos are related if they have had the same path, the same exact time, or the same name. A name ignores case
//! and extension, and does not count if the capture times differ. Within one second, `a_edited` has the name `a` too.
//!
//! Each sighting of a photo is filed under some keys, and searches under others, so no two photos are compared.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use super::capture_time::CaptureTime;
use super::entry::Place;
use super::record::{PhotoId, Record};
use crate::names::fold_name;

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Key {
    Path(String),
    ExactTime(CaptureTime),
    /// Any photo with this name.
    Name(String),
    NameWithoutTime(String),
    /// A name, and the second in which the photo was taken.
    NameInSecond(String, String),
    /// The same, for a time without a fraction.
    NameInWholeSecond(String, String),
    /// The same, for a name that continues with a word.
    LongerNameInSecond(String, String),
}

/// Finds what was filed for the photos that are related to another. Each `K` keeps only its first value per key.
pub struct RelationIndex<K, V>(BTreeMap<Key, BTreeMap<K, V>>);

impl<K: Ord + Clone, V: Clone> RelationIndex<K, V> {
    pub fn new() -> Self {
        RelationIndex(BTreeMap::new())
    }

    pub fn insert(&mut self, record: &Record, photo: PhotoId, tag: &K, value: &V) {
        for key in keys(record, photo, filing_keys) {
            self.0.entry(key).or_default().entry(tag.clone()).or_insert_with(|| value.clone());
        }
    }

    pub fn related_to(&self, record: &Record, photo: PhotoId) -> BTreeMap<&K, &V> {
        if self.0.is_empty() {
            return BTreeMap::new();
        }
        keys(record, photo, search_keys).iter().filter_map(|key| self.0.get(key)).flatten().collect()
    }
}

impl Record {
    pub fn index_of(&self, photos: &BTreeSet<PhotoId>) -> RelationIndex<(), ()> {
        let mut index = RelationIndex::new();
        for photo in photos {
            index.insert(self, *photo, &(), &());
        }
        index
    }

    /// Returns the other photos that are related to any of `photos`. The relation reaches one step, never a chain.
    pub fn related(&self, photos: &BTreeSet<PhotoId>) -> BTreeSet<PhotoId> {
        let others: Vec<PhotoId> = (0..self.photos.len()).filter(|other| !photos.contains(other)).collect();
        if others.is_empty() {
            return BTreeSet::new();
        }
        let index = self.index_of(photos);
        others.into_iter().filter(|other| !index.related_to(self, *other).is_empty()).collect()
    }
}

fn keys(record: &Record, photo: PhotoId, name_keys: fn(&str, Option<&CaptureTime>) -> Vec<Key>) -> Vec<Key> {
    let mut keys = Vec::new();
    for version in record.versions(photo).iter().filter_map(|contents| record.version(contents)) {
        let taken = version.taken.as_ref();
        keys.extend(taken.filter(|time| time.is_exact()).cloned().map(Key::ExactTime));
        for place in &version.places {
            keys.extend(place.path().map(|path| Key::Path(path.to_owned())));
            keys.extend(name_keys(&name_of(place), taken));
        }
    }
    keys
}

fn filing_keys(name: &str, taken: Option<&CaptureTime>) -> Vec<Key> {
    let mut keys = vec![Key::Name(name.to_owned())];
    let Some(time) = taken else {
        keys.push(Key::NameWithoutTime(name.to_owned()));
        return keys;
    };
    keys.push(Key::NameInSecond(name.to_owned(), time.second.clone()));
    if !time.is_exact() {
        keys.push(Key::NameInWholeSecond(name.to_owned(), time.second.clone()));
    }
    keys.extend(shorter_names(name).map(|shorter| Key::LongerNameInSecond(shorter, time.second.clone())));
    keys
}

fn search_keys(name: &str, taken: Option<&CaptureTime>) -> Vec<Key> {
    let Some(time) = taken else { return vec![Key::Name(name.to_owned())] };
    // If both times are exact, `Key::ExactTime` decides.
    let same_name = if time.is_exact() { Key::NameInWholeSecond } else { Key::NameInSecond };
    let mut keys = vec![
        Key::NameWithoutTime(name.to_owned()),
        same_name(name.to_owned(), time.second.clone()),
        Key::LongerNameInSecond(name.to_owned(), time.second.clone()),
    ];
    keys.extend(shorter_names(name).map(|shorter| Key::NameInSecond(shorter, time.second.clone())));
    keys
}

fn name_of(place: &Place) -> String {
    fold_name(&Path::new(&place.file_name()).file_stem().unwrap_or_default().to_string_lossy())
}

/// Returns the names that an editor may have extended to `name`, such as `a` for `a_edited` or `a copy`. An appended
/// number does not count, because that is how a camera names the photos of a burst.
fn shorter_names(name: &str) -> impl Iterator<Item = String> {
    let separators = name.match_indices(['_', '-', ' ']).map(|(index, _)| index);
    let before_words = separators.filter(|index| name[index + 1..].starts_with(char::is_alphabetic));
    before_words.map(|index| name[..index].trim_end_matches(['_', '-', ' ']).to_owned())
}
