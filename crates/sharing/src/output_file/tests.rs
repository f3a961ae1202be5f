//! Tests that an existing file keeps its type, its mode and, without `--force`, its contents.

use image_cloud_base::platform::fs::{path_mode, set_mode};

use super::*;

fn temp_dir() -> tempfile::TempDir {
    tempfile::tempdir().unwrap()
}

fn overwriting_sink(path: &Path) -> OutputDestination {
    OutputDestination::check(path, OverwritePolicy::Replace).unwrap()
}

#[test]
fn overwrite_requires_force_and_leaves_no_temp_file() {
    let directory = temp_dir();
    let path = directory.path().join("a.png");
    let sink = OutputDestination::check(&path, OverwritePolicy::Refuse).unwrap();
    sink.write(b"one").unwrap();
    assert!(sink.write(b"two").unwrap_err().to_string().contains("--force"), "the file was created after the check");
    assert!(matches!(OutputDestination::check(&path, OverwritePolicy::Refuse), Err(OutputWriteError::Exists { .. })));
    assert_eq!(fs::read(&path).unwrap(), b"one");
    overwriting_sink(&path).write(b"three").unwrap();
    assert_eq!(fs::read(&path).unwrap(), b"three");
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
}

#[test]
fn default_name_gets_numeric_suffix() {
    let directory = temp_dir();
    let path = directory.path().join("a.png");
    let write = || OutputDestination::for_default_name(path.clone(), OverwritePolicy::Refuse).write(b"x").unwrap();
    let names = [write(), write(), write()].map(|sink| sink.file().unwrap().file_name().unwrap().to_owned());
    assert_eq!(names, ["a.png", "a-2.png", "a-3.png"]);
    assert_eq!(numbered_path(Path::new("there/a"), 2), Path::new("there/a-2"));
}

#[test]
fn overwrite_preserves_file_mode() {
    let directory = temp_dir();
    let path = directory.path().join("a.png");
    fs::write(&path, "old").unwrap();
    set_mode(&path, 0o600).unwrap();
    overwriting_sink(&path).write(b"new").unwrap();
    assert_eq!(path_mode(&path).unwrap(), 0o600);
}

/// Chunked output appears atomically and is readable only by its owner, even when it replaces a world-readable file.
#[test]
fn chunked_private_output_is_atomic() {
    let directory = temp_dir();
    let path = directory.path().join("a.backup");
    for old_contents in [None, Some("for all")] {
        if let Some(old_contents) = old_contents {
            fs::write(&path, old_contents).unwrap();
            set_mode(&path, 0o644).unwrap();
        }
        let sink = overwriting_sink(&path);
        let mut output = sink.open_private().unwrap();
        output.write_chunk(b"one, ", &sink).unwrap();
        assert_eq!(fs::read(&path).ok(), old_contents.map(|old_contents| old_contents.as_bytes().to_owned()));
        output.publish(b"two", &sink).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"one, two");
        assert_eq!(path_mode(&path).unwrap(), 0o600);
    }
    drop(overwriting_sink(&path).open_private().unwrap());
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
}

#[test]
#[cfg(unix)]
fn overwrite_follows_symlinks() {
    let directory = temp_dir();
    let path_of = |name: &str| directory.path().join(name);
    fs::create_dir(path_of("real")).unwrap();
    fs::write(path_of("real/a.png"), "old").unwrap();
    for (link, target) in [("here.png", "real/a.png"), ("twice.png", "here.png"), ("new.png", "real/b.png")] {
        std::os::unix::fs::symlink(target, path_of(link)).unwrap();
        assert!(OutputDestination::check(&path_of(link), OverwritePolicy::Refuse).is_err(), "{link} already exists");
        overwriting_sink(&path_of(link)).write(link.as_bytes()).unwrap();
        assert!(path_of(link).is_symlink());
        assert_eq!(fs::read_to_string(path_of(link)).unwrap(), link);
    }
    assert_eq!(fs::read_to_string(path_of("real/a.png")).unwrap(), "twice.png");
    assert_eq!(fs::read_dir(path_of("real")).unwrap().count(), 2);
}

/// Writing to a pipe is not destructive, so it does not require `--force`.
#[test]
#[cfg(unix)]
fn fifo_is_written_in_place() {
    let directory = temp_dir();
    let path = directory.path().join("pipe");
    assert!(std::process::Command::new("mkfifo").arg(&path).status().unwrap().success());
    for overwrite in [OverwritePolicy::Refuse, OverwritePolicy::Replace] {
        let reader = std::thread::spawn({
            let path = path.clone();
            move || fs::read(path).unwrap()
        });
        OutputDestination::check(&path, overwrite).unwrap().write(b"through").unwrap();
        assert_eq!(reader.join().unwrap(), b"through");
        assert!(is_stream(&path));
    }
}

#[test]
fn null_device_is_written_in_place() {
    let path = Path::new(if cfg!(windows) { "nul" } else { "/dev/null" });
    let destination = OutputDestination::check(path, OverwritePolicy::Refuse).unwrap();
    assert_eq!(destination, OutputDestination::Stream(path.to_owned()));
    destination.write(b"discarded").unwrap();
}

#[test]
fn invalid_destination_reports_cause() {
    let directory = temp_dir();
    let missing = directory.path().join("no/such.png");
    let error = OutputDestination::check(&missing, OverwritePolicy::Refuse).unwrap_err();
    assert!(matches!(&error, OutputWriteError::Io { source, .. } if source.kind() == ErrorKind::NotFound));
    assert!(error.to_string().contains("no/such.png"));
    assert!(matches!(
        OutputDestination::check(directory.path(), OverwritePolicy::Replace),
        Err(OutputWriteError::Directory { .. })
    ));
}

#[test]
fn near_maximum_length_name_is_writable() {
    let directory = temp_dir();
    let path = directory.path().join("字".repeat(83) + ".png");
    OutputDestination::check(&path, OverwritePolicy::Refuse).unwrap().write(b"x").unwrap();
    assert!(path.exists());
}

#[test]
fn long_name_is_truncated_at_char_boundary() {
    let name = truncate_file_name(&format!("{}.jpg", "字".repeat(100)));
    assert!(name.len() <= 240 && name.len() > 230 && name.ends_with("字.jpg"), "{name}");
    assert_eq!(truncate_file_name("cat.jpg"), "cat.jpg");
    assert!(truncate_file_name(&".x".repeat(200)).len() <= 240);
}

#[test]
fn only_abandoned_temp_files_are_removed() {
    let directory = temp_dir();
    let [abandoned, in_use, unrelated] =
        [".image-cloud-00000000000000aa.part", ".image-cloud-00000000000000bb.part", ".image-cloud-notes.part"]
            .map(|name| directory.path().join(name));
    for path in [&abandoned, &unrelated] {
        fs::write(path, "").unwrap();
    }
    let open_file = File::create(&in_use).unwrap();
    open_file.lock().unwrap();
    overwriting_sink(&directory.path().join("a.png")).write(b"one").unwrap();
    assert_eq!([abandoned, in_use, unrelated].map(|path| path.exists()), [false, true, true]);
}

#[test]
fn sealed_name_changes_only_unportable_characters() {
    for character in ('\u{1}'..='~').chain(['é', '字']).filter(|character| !is_separator(*character)) {
        let is_portable = character.is_alphanumeric() || " !#$%&'()+,-.;=@[]^_`{}~".contains(character);
        let expected = if is_portable { character } else { '_' };
        let name = default_sealed_name(Path::new(&format!("10{character}30.jpg")));
        assert_eq!(name, format!("locked_10{expected}30.png"));
        let earlier_name = format!("locked_10{character}30.png");
        assert_eq!(with_portable_name(Path::new(&earlier_name)), Path::new(&name));
    }
}

#[test]
fn rollback_deletes_only_a_new_file() {
    let directory = temp_dir();
    let path = directory.path().join("a.png");
    let written = OutputDestination::Numbered(path.clone()).write(b"one").unwrap();
    OutputDestination::Replace(path.clone()).roll_back();
    assert!(path.exists());
    written.roll_back();
    assert!(!path.exists());
}

#[test]
fn rename_claims_only_an_unused_name() {
    let directory = temp_dir();
    let [file, taken, unused] = ["file", "taken", "unused"].map(|name| directory.path().join(name));
    assert!(claim_name_by_rename(&file, &unused).is_err(), "the file does not exist yet");
    fs::write(&file, "new").unwrap();
    fs::write(&taken, "old").unwrap();
    assert_eq!(claim_name_by_rename(&file, &taken).unwrap_err().kind(), io::ErrorKind::AlreadyExists);
    claim_name_by_rename(&file, &unused).unwrap();
    assert_eq!([taken, unused].map(|path| fs::read_to_string(path).unwrap()), ["old", "new"]);
}
