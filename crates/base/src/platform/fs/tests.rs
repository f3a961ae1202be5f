use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::time::{Duration, UNIX_EPOCH};

use super::*;

#[test]
fn new_files_and_directories_are_private() {
    let root = tempfile::tempdir().unwrap();
    let directory = root.path().join("a/b");
    for _ in 0..2 {
        create_private_directories(&directory).unwrap();
    }
    assert_eq!(path_mode(&root.path().join("a")).unwrap(), PRIVATE_DIRECTORY_MODE);
    assert_eq!(path_mode(&directory).unwrap(), PRIVATE_DIRECTORY_MODE);

    assert_eq!(create_new_private_directory(&directory).unwrap_err().kind(), ErrorKind::AlreadyExists);
    create_new_private_directory(&root.path().join("c")).unwrap();
    assert_eq!(path_mode(&root.path().join("c")).unwrap(), PRIVATE_DIRECTORY_MODE);

    let path = directory.join("key");
    create_private_file(&path).unwrap().write_all(b"secret").unwrap();
    assert_eq!(path_mode(&path).unwrap(), PRIVATE_FILE_MODE);
    assert_eq!(create_private_file(&path).unwrap_err().kind(), ErrorKind::AlreadyExists);
    assert_eq!(open_private_file(&path).unwrap().metadata().unwrap().len(), 6);
    assert_eq!(file_mode(&open_private_file(&directory.join("lock")).unwrap()).unwrap(), PRIVATE_FILE_MODE);

    let copy = root.path().join("copy");
    copy_permissions(&path, &File::create(&copy).unwrap(), &copy).unwrap();
    assert_eq!(path_mode(&copy).unwrap(), PRIVATE_FILE_MODE);
}

#[test]
fn id_follows_the_file_and_version_follows_its_contents() {
    let root = tempfile::tempdir().unwrap();
    let [first, second] = ["first", "second"].map(|name| root.path().join(name));
    let file = create_private_file(&first).unwrap();
    fs::write(&second, "").unwrap();
    let replaced = file_version(&second).unwrap();
    let id = open_file_id(&file, &first).unwrap();
    assert_ne!(id, file_id(&second).unwrap());
    rename(&first, &second).unwrap();
    assert_eq!(id, file_id(&second).unwrap());
    assert_eq!(file_id(root.path()).unwrap().device, file_id(&second).unwrap().device);

    let empty = file_version(&second).unwrap();
    assert_ne!(empty, replaced);
    assert_eq!(file_version(&second).unwrap(), empty);
    write_all_at(&file, b"a", 0).unwrap();
    assert_ne!(file_version(&second).unwrap(), empty);
}

#[test]
fn reads_and_writes_at_offsets() {
    let root = tempfile::tempdir().unwrap();
    let file = create_private_file(&root.path().join("log")).unwrap();
    preallocate(&file, 4096);
    write_all_at(&file, b"def", 3).unwrap();
    write_all_at(&file, b"abc", 0).unwrap();
    sync_data(&file).unwrap();
    sync_directory(root.path()).unwrap();
    let mut buffer = [0; 4];
    read_exact_at(&file, &mut buffer, 1).unwrap();
    assert_eq!(&buffer, b"bcde");
    assert_eq!(read_exact_at(&file, &mut buffer, 3).unwrap_err().kind(), ErrorKind::UnexpectedEof);
    assert_eq!(sync_directory(&root.path().join("missing")).unwrap_err().kind(), ErrorKind::NotFound);
}

#[test]
fn touch_updates_the_modification_time() {
    let root = tempfile::tempdir().unwrap();
    let (path, long_ago) = (root.path().join("blob"), UNIX_EPOCH + Duration::from_secs(1_000_000_000));
    File::create(&path).unwrap().set_modified(long_ago).unwrap();
    touch(&path).unwrap();
    assert!(fs::metadata(&path).unwrap().modified().unwrap() > long_ago);
}

#[test]
fn file_is_displaced_while_its_path_names_no_file_or_another() {
    let root = tempfile::tempdir().unwrap();
    let path = root.path().join("lock");
    let file = File::create(&path).unwrap();
    fs::write(&path, "changed").unwrap();
    assert!(!is_displaced(&file, &path));
    rename(&path, &root.path().join("moved")).unwrap();
    assert!(is_displaced(&file, &path));
    fs::write(&path, "changed").unwrap();
    assert!(is_displaced(&file, &path));
}

/// Like the shared folder of a virtual machine, procfs rejects the sync with `EINVAL`.
#[test]
#[cfg(target_os = "linux")]
fn file_system_without_directory_sync_is_not_an_error() {
    assert!(!try_sync_directory(Path::new("/proc")).unwrap());
    sync_directory(Path::new("/proc")).unwrap();
}

#[test]
fn files_without_an_index_are_identified_by_path() {
    let root = tempfile::tempdir().unwrap();
    fs::create_dir(root.path().join("folder")).unwrap();
    fs::write(root.path().join("a.png"), "").unwrap();
    fs::write(root.path().join("b.png"), "").unwrap();
    let key = |index, name: &str| FileKey::from_windows_index(index, &root.path().join(name)).unwrap();

    assert_eq!(key(7, "a.png"), key(7, "b.png"));
    for index in [0, u64::MAX] {
        assert_ne!(key(index, "a.png"), key(index, "b.png"));
        assert_eq!(key(index, "a.png"), key(index, "folder/../a.png"));
        assert_eq!(key(index, "unresolved.png"), key(index, "Unresolved.PNG"));
    }
}

#[test]
#[cfg(unix)]
fn ownership_hint_names_the_owner_of_an_existing_path() {
    let root = tempfile::tempdir().unwrap();
    let hint = ownership_hint(root.path()).unwrap();
    assert!(hint.contains(&format!("is owned by user {},", rustix::process::geteuid().as_raw())), "{hint}");
    assert_eq!(ownership_hint(&root.path().join("missing")), None);
}
