//! Which contents are edits, and which photos are related.

use std::collections::BTreeSet;

use crate::photos::capture_time::CaptureTime;
use crate::photos::entry::{Contents, Place};
use crate::photos::record::Record;
use crate::photos::see::see;
use crate::photos::world::{Input, World};

/// Parses `CONTENTS PLACE [SECOND[.FRACTION]]`. A place without a slash is the name of an upload.
fn input(text: &str) -> Input {
    let words: Vec<&str> = text.split(' ').collect();
    let place =
        if words[1].contains('/') { Place::Path(words[1].to_owned()) } else { Place::Name(words[1].to_owned()) };
    let taken = words.get(2).map(|time| {
        let (second, fraction) = time.split_once('.').unwrap_or((time, "0"));
        CaptureTime { second: second.to_owned(), nanosecond: fraction.parse().unwrap() }
    });
    let input = Input::new(String::new(), place.file_name(), Contents::from_bytes(words[0].as_bytes()));
    Input { place: Some(place), taken, ..input }
}

/// Says how the contents `x` and `y` stand to each other after some commands, whose inputs are separated by commas.
fn relation(commands: &str) -> &'static str {
    let mut record = Record::default();
    for command in commands.split("; ") {
        let inputs: Vec<Input> = command.split(", ").map(input).collect();
        see(&record, &World::default(), &inputs).into_iter().for_each(|entry| record.apply(entry));
    }
    let [x, y] = [b"x", b"y"].map(|contents| record.photo(&Contents::from_bytes(contents)).unwrap());
    let is_related = |one, other| record.related(&BTreeSet::from([one])).contains(&other);
    assert_eq!(is_related(x, y), is_related(y, x), "{commands}");
    match (x == y, is_related(x, y)) {
        (true, _) => "one photo",
        (false, true) => "related",
        (false, false) => "unrelated",
    }
}

#[test]
fn path_name_and_capture_time_decide() {
    for (commands, expected) in [
        ("x /t/a.jpg; y /t/a.jpg", "one photo"),
        ("x /t/a.jpg 1.5; y /t/a.jpg 1", "one photo"),
        ("x /t/a.jpg 1.5; y a.jpg 1.5", "one photo"),
        ("x /t/a.jpg 1; y a.jpg 1", "related"),
        ("x /t/a.jpg 1; y /t/a.jpg 2", "related"),
        ("x /t/a.jpg; y /t/a.jpg, x /t/b.jpg", "related"),
        ("x /t/a.jpg, x /t/b.jpg; z /t/b.jpg; y /t/a.jpg", "related"),
        ("x /t/a.jpg; y /u/A.CR2 1", "related"),
        ("x /t/a.jpg 1.5; y /u/a.jpg 1", "related"),
        ("x /t/a.jpg 1.5; y /u/b.jpg 1.5", "related"),
        ("x /t/a.jpg 1; y /u/a_edited.jpg 1", "related"),
        ("x /t/a.jpg 1; y /u/a_2.jpg 1", "unrelated"),
        ("x /t/a.jpg; y /u/a_edited.jpg", "unrelated"),
        ("x /t/a.jpg 1; y /u/b.jpg 1", "unrelated"),
        ("x /t/a.jpg 1; y /u/a.jpg 2", "unrelated"),
        ("x /t/a.jpg 1.5; y /u/a.jpg 1.6", "unrelated"),
        ("x /t/a.jpg; z /u/a.jpg 1.5; y /u/b.jpg 1.5", "unrelated"),
    ] {
        assert_eq!(relation(commands), expected, "{commands}");
    }
}
