//! Tests that an existing file keeps its type, its mode and, without `--force`, its contents.

use rustix::fs::{CWD, FileType, Mode, mknodat};

use super::*;

fn scratch() -> tempfile::TempDir {
    tempfile::tempdir().unwrap()
}

fn forced(path: &Path) -> Sink {
    Sink::check(path, Existing::Replace).unwrap()
}

#[test]
fn an_existing_file_is_replaced_only_when_asked_and_no_temporary_file_stays() {
    let directory = scratch();
    let path = directory.path().join("a.png");
    let sink = Sink::check(&path, Existing::Refuse).unwrap();
    sink.write(b"one").unwrap();
    assert!(sink.write(b"two").unwrap_err().to_string().contains("--force"), "the file was created after the check");
    assert!(matches!(Sink::check(&path, Existing::Refuse), Err(SinkError::Exists { .. })));
    assert_eq!(fs::read(&path).unwrap(), b"one");
    forced(&path).write(b"three").unwrap();
    assert_eq!(fs::read(&path).unwrap(), b"three");
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
}

#[test]
fn a_default_name_gets_the_next_number() {
    let directory = scratch();
    let path = directory.path().join("a.png");
    let write = || Sink::by_default(path.clone(), Existing::Refuse).write(b"x").unwrap();
    let names = [write(), write(), write()].map(|place| place.file().unwrap().file_name().unwrap().to_owned());
    assert_eq!(names, ["a.png", "a-2.png", "a-3.png"]);
    assert_eq!(numbered(Path::new("there/a"), 2), Path::new("there/a-2"));
}

#[test]
fn a_private_file_stays_private() {
    let directory = scratch();
    let path = directory.path().join("a.png");
    fs::write(&path, "old").unwrap();
    fs::set_permissions(&path, Permissions::from_mode(0o600)).unwrap();
    forced(&path).write(b"new").unwrap();
    assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
}

/// Chunked output appears atomically and is readable only by its owner, even when it replaces a world-readable file.
#[test]
fn a_private_result_may_come_in_pieces() {
    let directory = scratch();
    let path = directory.path().join("a.backup");
    for old in [None, Some("for all")] {
        if let Some(old) = old {
            fs::write(&path, old).unwrap();
            fs::set_permissions(&path, Permissions::from_mode(0o644)).unwrap();
        }
        let sink = forced(&path);
        let mut draft = sink.open_private().unwrap();
        draft.add(b"one, ", &sink).unwrap();
        assert_eq!(fs::read(&path).ok(), old.map(|old| old.as_bytes().to_owned()));
        draft.publish(b"two", &sink).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"one, two");
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
    }
    drop(forced(&path).open_private().unwrap());
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
}

#[test]
fn a_link_stays_and_the_file_behind_it_is_replaced() {
    let directory = scratch();
    let at = |name: &str| directory.path().join(name);
    fs::create_dir(at("real")).unwrap();
    fs::write(at("real/a.png"), "old").unwrap();
    for (link, to) in [("here.png", "real/a.png"), ("twice.png", "here.png"), ("new.png", "real/b.png")] {
        std::os::unix::fs::symlink(to, at(link)).unwrap();
        assert!(Sink::check(&at(link), Existing::Refuse).is_err(), "{link} is there");
        forced(&at(link)).write(link.as_bytes()).unwrap();
        assert!(at(link).is_symlink());
        assert_eq!(fs::read_to_string(at(link)).unwrap(), link);
    }
    assert_eq!(fs::read_to_string(at("real/a.png")).unwrap(), "twice.png");
    assert_eq!(fs::read_dir(at("real")).unwrap().count(), 2);
}

/// Writing to a pipe is not destructive, so it does not require `--force`.
#[test]
fn a_pipe_is_written_into() {
    let directory = scratch();
    let path = directory.path().join("pipe");
    mknodat(CWD, &path, FileType::Fifo, Mode::from_raw_mode(0o600), 0).unwrap();
    for existing in [Existing::Refuse, Existing::Replace] {
        let reading = std::thread::spawn({
            let path = path.clone();
            move || fs::read(path).unwrap()
        });
        Sink::check(&path, existing).unwrap().write(b"through").unwrap();
        assert_eq!(reading.join().unwrap(), b"through");
        assert!(fs::metadata(&path).unwrap().file_type().is_fifo());
    }
}

#[test]
fn the_error_says_why_a_result_cannot_be_written() {
    let directory = scratch();
    let missing = directory.path().join("no/such.png");
    let error = Sink::check(&missing, Existing::Refuse).unwrap_err();
    assert!(matches!(&error, SinkError::Io { source, .. } if source.kind() == ErrorKind::NotFound));
    assert!(error.to_string().contains("no/such.png"));
    assert!(matches!(Sink::check(directory.path(), Existing::Replace), Err(SinkError::Directory { .. })));
}

#[test]
fn the_longest_name_can_be_written() {
    let directory = scratch();
    let path = directory.path().join("字".repeat(83) + ".png");
    Sink::check(&path, Existing::Refuse).unwrap().write(b"x").unwrap();
    assert!(path.exists());
}

#[test]
fn a_name_is_cut_by_bytes_between_two_characters() {
    let name = fitting(&format!("{}.jpg", "字".repeat(100)));
    assert!(name.len() <= 240 && name.len() > 230 && name.ends_with("字.jpg"), "{name}");
    assert_eq!(fitting("cat.jpg"), "cat.jpg");
    assert!(fitting(&".x".repeat(200)).len() <= 240);
}
