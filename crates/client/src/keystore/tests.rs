use std::fs;

use image_cloud_base::identity::ViewKey;
use image_cloud_base::platform::fs::{path_mode, set_mode};
use image_cloud_protocol::id::{ImageId, RequestId, UserId};
use image_cloud_protocol::rights::ImageRightsAction;
use image_cloud_protocol::user::UnixMillis;

use super::*;

const CLUSTER: ClusterId = ClusterId([0xab; 32]);
const IMAGE: ImageId = ImageId([5; 32]);

fn no_passphrase(name: &str) -> Result<Passphrase, SecretsError> {
    panic!("unexpected passphrase prompt for {name}")
}

fn temp_store() -> (tempfile::TempDir, KeyStore) {
    let directory = tempfile::tempdir().unwrap();
    let store = KeyStore::open(&directory.path().join("keys")).unwrap();
    (directory, store)
}

fn register_user(store: &KeyStore, name: &str) -> UserIdentity {
    let mut identity = store.prepare(CLUSTER, name, None, &no_passphrase).unwrap();
    identity.finish_registration(identity.user()).unwrap();
    identity
}

#[test]
fn keys_are_private_and_never_overwritten() {
    let (directory, store) = temp_store();
    let alice = register_user(&store, "alice");
    assert_eq!(store.names(CLUSTER).unwrap(), ["alice"]);
    let loaded = store.load(CLUSTER, "alice", &no_passphrase).unwrap();
    assert_eq!((loaded.user(), loaded.signer().keys()), (alice.user(), alice.signer().keys()));
    let error = store.prepare(CLUSTER, "alice", None, &no_passphrase).unwrap_err();
    assert!(matches!(error, SecretsError::KeysExist { .. }), "{error}");

    let user_dir = directory.path().join("keys/abababababababab/alice");
    let mode = |path: &Path| path_mode(path).unwrap();
    assert_eq!((mode(&user_dir), mode(&user_dir.join(IDENTITY_FILE))), (0o700, 0o600));
    set_mode(&user_dir.join(IDENTITY_FILE), 0o640).unwrap();
    assert!(matches!(store.load(CLUSTER, "alice", &no_passphrase), Err(SecretsError::TooOpen { .. })));
    set_mode(&user_dir.join(IDENTITY_FILE), 0o600).unwrap();
    set_mode(&user_dir, 0o750).unwrap();
    assert!(matches!(store.load(CLUSTER, "alice", &no_passphrase), Err(SecretsError::TooOpen { .. })));
}

#[test]
fn pending_registration_reuses_keys() {
    let (_directory, store) = temp_store();
    let first = store.prepare(CLUSTER, "alice", None, &no_passphrase).unwrap();
    assert!(store.names(CLUSTER).unwrap().is_empty(), "the user is not registered yet");
    let second = store.prepare(CLUSTER, "alice", None, &no_passphrase).unwrap();
    assert_eq!(first.user(), second.user());
    second.abandon_registration().unwrap();
    assert_ne!(store.prepare(CLUSTER, "alice", None, &no_passphrase).unwrap().user(), first.user());
}

#[test]
fn user_directories_have_portable_names() {
    let (directory, store) = temp_store();
    let names = ["Bob", "Bob.", "aux", "Com1.x", "C:a", r"..\a", "a.b@c.org"];
    for user in names.map(|name| register_user(&store, name)) {
        assert_eq!(store.load(CLUSTER, user.name(), &no_passphrase).unwrap().user(), user.user());
    }
    let parent = SecretDirectory::open(&directory.path().join("keys/abababababababab")).unwrap();
    assert_eq!(parent.names().unwrap(), ["%%2E%2E%5Ca", "%Bob%2E", "%C%3Aa", "%Com1%2Ex", "%aux", "Bob", "a.b@c.org"]);
}

#[test]
#[cfg_attr(windows, ignore = "needs a directory named aux")]
fn unescaped_user_directory_is_still_found() {
    let (directory, store) = temp_store();
    let user = register_user(&store, "aux").user();
    let parent = directory.path().join("keys/abababababababab");
    fs::rename(parent.join("%aux"), parent.join("aux")).unwrap();
    assert_eq!(store.load(CLUSTER, "aux", &no_passphrase).unwrap().user(), user);
}

#[test]
fn user_names_cannot_escape_store() {
    let (directory, store) = temp_store();
    for name in [".", "..", "..."] {
        register_user(&store, name);
    }
    assert_eq!(store.names(CLUSTER).unwrap(), [".", "..", "..."]);
    assert!(!directory.path().join("keys").join(IDENTITY_FILE).exists());
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
}

#[test]
fn interrupted_rotation_resumes_with_new_keys() {
    let (_directory, store) = temp_store();
    let mut alice = register_user(&store, "alice");
    let old_keys = alice.signer().keys();
    add_lease(&alice, 7, 2, UnixMillis(1000));
    let new_keys = alice.prepare_rotation().unwrap();
    assert_ne!(old_keys, new_keys);

    // Simulate a crash at a point where the cluster may or may not have the new keys.
    let mut alice = store.load(CLUSTER, "alice", &no_passphrase).unwrap();
    assert_eq!((alice.signer().keys(), alice.next()), (old_keys, Some(new_keys)));
    assert_eq!(alice.prepare_rotation().unwrap(), new_keys, "the pending keys should be reused");
    alice.finish_rotation().unwrap();

    let alice = store.load(CLUSTER, "alice", &no_passphrase).unwrap();
    assert_eq!((alice.signer().keys(), alice.next()), (new_keys, None));
    assert_eq!(alice.user(), old_keys.user(), "the user ID should not change");
    let stored = ViewLeaseStore::open(&alice).unwrap().get(IMAGE).unwrap().unwrap();
    assert_eq!(stored.leases[0].left, 2, "leases should be readable with the new keys");
}

#[test]
fn passphrase_is_required_and_survives_rotation() {
    let (_directory, store) = temp_store();
    let passphrase = Passphrase("correct horse".into());
    let prompt = |_: &str| Ok(Passphrase("correct horse".into()));
    let mut alice = store.prepare(CLUSTER, "alice", Some(&passphrase), &no_passphrase).unwrap();
    // After a key reset, new keys are registered under the existing user ID.
    let user = UserId([9; 32]);
    alice.finish_registration(user).unwrap();
    let error = store.load(CLUSTER, "alice", &|_| Ok(Passphrase("wrong".into()))).unwrap_err();
    assert!(matches!(error, SecretsError::WrongPassphrase { .. }), "{error}");
    let mut alice = store.load(CLUSTER, "alice", &prompt).unwrap();
    alice.prepare_rotation().unwrap();
    let old_secret = alice.signer().secret().clone();
    alice.finish_rotation().unwrap();
    let rotated = store.load(CLUSTER, "alice", &prompt).unwrap();
    assert!(rotated.file().is_encrypted() && rotated.user() == user);
    assert!(rotated.replaced() == [old_secret], "the old keys should be retained");
}

#[test]
fn exported_keys_can_be_imported_once() {
    let ((directory, source), (_target_dir, target)) = (temp_store(), temp_store());
    let alice = register_user(&source, "alice");
    let export_path = directory.path().join("copy.toml");
    fs::write(&export_path, alice.file().text()).unwrap();
    set_mode(&export_path, 0o600).unwrap();
    target.import(&export_path).unwrap();
    assert_eq!(target.load(CLUSTER, "alice", &no_passphrase).unwrap().user(), alice.user());
    assert!(matches!(target.import(&export_path), Err(SecretsError::KeysExist { .. })));
    fs::write(&export_path, "nonsense").unwrap();
    assert!(matches!(target.import(&export_path), Err(SecretsError::NoIdentity { .. })));
}

#[test]
fn pending_view_reuses_request_id_until_closed() {
    let (directory, store) = temp_store();
    let bob = register_user(&store, "bob");
    let acquire = |number: u8| {
        RequestJournalEntry::acquire(&bob, IMAGE, ImageRightsAction::View, RequestId([number; 16])).unwrap()
    };
    let first = acquire(1);
    assert!(!first.is_repeated);
    drop(first);
    let second = acquire(2);
    assert_eq!((second.id, second.is_repeated), (RequestId([1; 16]), true));
    second.close().unwrap();
    let third = acquire(3);
    assert_eq!((third.id, third.is_repeated), (RequestId([3; 16]), false));
    drop(third);

    // Simulate a torn write. No request was sent with the partial entry.
    let entry_path = directory.path().join(format!("keys/abababababababab/bob/journal/{IMAGE}"));
    let text = fs::read_to_string(&entry_path).unwrap();
    for len in 0..text.len() {
        fs::write(&entry_path, &text[..len]).unwrap();
        assert_eq!(acquire(4).id, RequestId([4; 16]), "{len} bytes");
    }
}

#[test]
fn finished_request_closes_only_its_own_journal_entry() {
    let (_directory, store) = temp_store();
    let bob = register_user(&store, "bob");
    drop(RequestJournalEntry::acquire(&bob, IMAGE, ImageRightsAction::View, RequestId([1; 16])).unwrap());
    RequestJournalEntry::close_if_pending(&bob, IMAGE, ImageRightsAction::View, RequestId([2; 16])).unwrap();
    assert!(RequestJournalEntry::has_pending_view(&bob, IMAGE).unwrap());
}

#[test]
fn journal_lock_serializes_concurrent_requests() {
    let (directory, store) = temp_store();
    let bob = register_user(&store, "bob");
    let acquire = |number: u8| {
        RequestJournalEntry::acquire(&bob, IMAGE, ImageRightsAction::View, RequestId([number; 16])).unwrap()
    };
    let first = acquire(1);
    let entry_path = directory.path().join(format!("keys/abababababababab/bob/journal/{IMAGE}"));
    let lock_result = fs::File::open(entry_path).unwrap().try_lock();
    assert!(matches!(lock_result, Err(fs::TryLockError::WouldBlock)), "{lock_result:?}");
    let second = std::thread::scope(|scope| {
        let waiter = scope.spawn(|| acquire(2).id);
        first.close().unwrap();
        waiter.join().unwrap()
    });
    assert_eq!(second, RequestId([2; 16]), "each process should spend its own view");
}

fn view_key() -> ViewKey {
    ViewKey { data_key: [7; 32], media_type: "image/jpeg".into(), name: "cat.jpg".into() }
}

fn add_lease(identity: &UserIdentity, number: u8, views: u64, until: UnixMillis) {
    let lease = OfflineViewLease { id: RequestId([number; 16]), views, left: views, until, returning: None };
    ViewLeaseStore::open(identity).unwrap().add(IMAGE, view_key(), lease).unwrap();
}

fn spend(store: &ViewLeaseStore<'_>, now: u64) -> Result<u64, ViewLeaseError> {
    store.spend(IMAGE, UnixMillis(now), |key| Ok::<_, ViewLeaseError>(key.data_key)).map(|(_, left)| left)
}

/// A process that still holds the old keys must not seal to them, or the data would be unreadable.
#[test]
fn stale_keys_cannot_write_leases() {
    let (_directory, store) = temp_store();
    let stale = register_user(&store, "bob");
    add_lease(&stale, 1, 2, UnixMillis(1_000));
    let mut current = store.load(CLUSTER, "bob", &no_passphrase).unwrap();
    current.prepare_rotation().unwrap();
    let mut mid_rotation = store.load(CLUSTER, "bob", &no_passphrase).unwrap();
    current.finish_rotation().unwrap();
    assert!(
        matches!(mid_rotation.finish_rotation(), Err(ViewLeaseError::KeysReplaced { .. })),
        "another process has finished this rotation"
    );
    current.prepare_rotation().unwrap();
    assert!(
        matches!(mid_rotation.finish_rotation(), Err(ViewLeaseError::KeysReplaced { .. })),
        "another rotation has started"
    );
    let current = store.load(CLUSTER, "bob", &no_passphrase).unwrap();
    let lease =
        OfflineViewLease { id: RequestId([2; 16]), views: 1, left: 1, until: UnixMillis(1_000), returning: None };
    for identity in [&stale, &mid_rotation] {
        let leases = ViewLeaseStore::open(identity).unwrap();
        assert!(leases.add(IMAGE, view_key(), lease.clone()).is_err());
        assert!(spend(&leases, 1).is_err());
    }
    assert_eq!(spend(&ViewLeaseStore::open(&current).unwrap(), 1).unwrap(), 1, "no views should be lost");
}

#[test]
fn leased_views_are_spendable_until_expiry() {
    let (_directory, store) = temp_store();
    let bob = register_user(&store, "bob");
    let leases = ViewLeaseStore::open(&bob).unwrap();
    assert!(matches!(spend(&leases, 0), Err(ViewLeaseError::None)));
    add_lease(&bob, 1, 2, UnixMillis(1000));
    add_lease(&bob, 1, 2, UnixMillis(1000));
    assert_eq!(spend(&leases, 0).unwrap(), 1, "a duplicate lease should be ignored");
    let result = leases.spend(IMAGE, UnixMillis(0), |_| Err::<(), _>(ViewLeaseError::Spent));
    assert!(result.is_err(), "the callback's error should be propagated");
    assert_eq!(leases.get(IMAGE).unwrap().unwrap().leases[0].left, 1, "a failed open should not spend a view");
    assert!(matches!(spend(&leases, 1000), Err(ViewLeaseError::Expired { until: UnixMillis(1000) })));
    add_lease(&bob, 2, 1, UnixMillis(3000));
    assert_eq!(spend(&leases, 2000).unwrap(), 0, "the view should come from the unexpired lease");
    assert!(matches!(spend(&leases, 2000), Err(ViewLeaseError::Expired { .. })));
    assert_eq!(spend(&leases, 999).unwrap(), 0);
    assert!(matches!(spend(&leases, 999), Err(ViewLeaseError::Spent)));
}

#[test]
fn foreign_or_tampered_lease_is_unreadable() {
    let (directory, store) = temp_store();
    let (bob, mallory) = (register_user(&store, "bob"), register_user(&store, "mallory"));
    add_lease(&bob, 1, 2, UnixMillis(1000));
    let lease_path = |name: &str| directory.path().join(format!("keys/abababababababab/{name}/leases/{IMAGE}"));
    ViewLeaseStore::open(&mallory).unwrap();
    fs::copy(lease_path("bob"), lease_path("mallory")).unwrap();
    set_mode(&lease_path("mallory"), 0o600).unwrap();
    let stolen = ViewLeaseStore::open(&mallory).unwrap().get(IMAGE);
    assert!(matches!(stolen, Err(ViewLeaseError::Unreadable { .. })));
    let mut text = fs::read_to_string(lease_path("bob")).unwrap().into_bytes();
    text[80] = if text[80] == b'A' { b'B' } else { b'A' };
    fs::write(lease_path("bob"), text).unwrap();
    assert!(matches!(ViewLeaseStore::open(&bob).unwrap().get(IMAGE), Err(ViewLeaseError::Unreadable { .. })));
}

#[test]
fn returned_views_are_withheld_and_restored_on_rejection() {
    let (_directory, store) = temp_store();
    let bob = register_user(&store, "bob");
    let leases = ViewLeaseStore::open(&bob).unwrap();
    add_lease(&bob, 1, 3, UnixMillis(1000));
    let begin_return = |views, id: u8| leases.begin_return(IMAGE, views, UnixMillis(0), RequestId([id; 16]));
    assert!(matches!(begin_return(4, 8), Err(ViewLeaseError::NotSoMany { left: 3, asked: 4 })));
    let (lease, request, views) = begin_return(2, 8).unwrap();
    assert_eq!((lease.id, request, views), (RequestId([1; 16]), RequestId([8; 16]), 2));
    assert_eq!(spend(&leases, 0).unwrap(), 0);
    let (_, request, views) = begin_return(1, 9).unwrap();
    assert_eq!((request, views), (RequestId([8; 16]), 2), "the pending return should be resumed first");
    leases.finish_return(IMAGE, request, false).unwrap();
    assert_eq!(leases.get(IMAGE).unwrap().unwrap().leases[0].left, 2);
    let (_, request, _) = begin_return(2, 9).unwrap();
    leases.finish_return(IMAGE, request, true).unwrap();
    assert!(matches!(spend(&leases, 0), Err(ViewLeaseError::Spent)));
}

#[test]
fn views_come_from_the_valid_lease_that_expires_first() {
    let (_directory, store) = temp_store();
    let bob = register_user(&store, "bob");
    for (number, views, until) in [(1, 3, 3000), (2, 5, 4000), (3, 9, 2000), (4, 20, 1000)] {
        add_lease(&bob, number, views, UnixMillis(until));
    }
    let leases = ViewLeaseStore::open(&bob).unwrap();
    assert_eq!(spend(&leases, 1000).unwrap(), 3 + 5 + 8);
    let request = RequestId([8; 16]);
    let begin_return = |views| leases.begin_return(IMAGE, views, UnixMillis(1000), request);
    assert_eq!(begin_return(10).unwrap_err().to_string(), "only 8 views are left in this lease (10 requested)");
    assert_eq!(begin_return(2).unwrap().0.id, RequestId([3; 16]));
    leases.finish_return(IMAGE, request, false).unwrap();
    let views_left = [0, 1000, 2000, 3000].map(|now| leases.views_left(IMAGE, UnixMillis(now)).unwrap());
    assert_eq!(views_left, [36, 16, 8, 5]);

    assert!(leases.key(IMAGE, UnixMillis(3999)).is_ok());
    assert!(matches!(leases.key(IMAGE, UnixMillis(4000)), Err(ViewLeaseError::Expired { .. })));
    assert!(matches!(spend(&leases, 5000), Err(ViewLeaseError::Expired { until: UnixMillis(4000) })));
}

#[test]
fn reverting_to_old_keys_keeps_the_user_id() {
    let (_directory, store) = temp_store();
    let mut alice = register_user(&store, "alice");
    let user = alice.user();
    let old_secret = UserPrivateKeys::from_bytes(&[3; SECRET_BYTES]);
    let old_keys = old_secret.public();
    alice.revert_to(old_secret);
    assert_eq!((alice.signer().user, alice.signer().keys()), (user, old_keys));
}
