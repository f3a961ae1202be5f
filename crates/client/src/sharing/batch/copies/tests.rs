use image_cloud_image::ImageSizeLimits;

use super::*;
use crate::keystore::OriginalImageHash;
use crate::sharing::batch::{ScanOptions, Wanted};

const COPIES: [ImageId; 3] = [ImageId([1; 32]), ImageId([2; 32]), ImageId([3; 32])];

/// Returns the scan of `photo.jpg`, which was sealed under three names.
fn scan_of_photo(folder: Option<usize>) -> Scan {
    let options =
        ScanOptions { wanted: Wanted::Sealed, is_recursive: false, limits: ImageSizeLimits::default(), store: None };
    let mut scan = Scan::new(&[], options);
    let records = [("a.jpg", Some("x.png")), ("b.jpg", Some("y.png")), ("b.png", None)];
    for (image, (name, file)) in COPIES.into_iter().zip(records) {
        let record = CatalogEntry {
            image,
            name: name.to_owned(),
            file: file.map(Into::into),
            header: String::new(),
            original: None,
            link: None,
        };
        scan.catalog.insert(image, record);
    }
    let kind = EntryKind::Original { file_number: 0, hash: Some(photo_hash()), copies: COPIES.to_vec() };
    scan.entries.push(Entry { path: "photo.jpg".into(), folder, kind });
    scan
}

fn photo_hash() -> OriginalImageHash {
    OriginalImageHash::from_bytes(b"photo")
}

#[test]
fn original_without_a_selected_copy_lists_its_copies_unless_a_folder_is_revoked() {
    let mut scan = scan_of_photo(Some(0));
    scan.fail_ambiguous_originals(&BTreeSet::from([COPIES[1]]), PermissionChange::SetsViews);
    scan.fail_ambiguous_originals(&BTreeSet::new(), PermissionChange::Revokes);
    assert_eq!(copies_of(&scan.entries[0]), COPIES);

    let expected = format!("photo.jpg was encrypted more than once; hint: specify one of x.png, y.png, {}", COPIES[2]);
    for (folder, change) in [(Some(0), PermissionChange::SetsViews), (None, PermissionChange::Revokes)] {
        let mut scan = scan_of_photo(folder);
        scan.fail_ambiguous_originals(&BTreeSet::new(), change);
        let EntryKind::Failed(error) = &scan.entries[0].kind else { panic!("{change:?} should fail") };
        assert_eq!(error.to_string(), expected);
    }
}

#[test]
fn copies_are_narrowed_by_name_only_if_every_name_has_one() {
    for (stems, expected) in [("a", &COPIES[..1]), ("b", &COPIES[1..]), ("a c", &COPIES[..])] {
        let mut scan = scan_of_photo(None);
        scan.original_stems.insert(photo_hash(), stems.split(' ').map(str::to_owned).collect());
        scan.prefer_copies_with_same_name();
        assert_eq!(copies_of(&scan.entries[0]), expected, "{stems}");
    }
}

#[test]
fn grant_needs_an_active_permission_but_a_revocation_only_a_possible_one() {
    let [bob, carol] = [1, 2].map(|byte| UserId([byte; 32]));
    let open = |user, is_revoked| {
        let balance = ViewBalance { is_revoked, ..ViewBalance::default() };
        CopyState::Open(BTreeMap::from([(user, balance)]))
    };
    let applies = |change| {
        let states =
            [open(bob, false), open(bob, true), open(carol, false), CopyState::Closed, CopyState::InvalidRecord];
        states.map(|state| change_applies(bob, change, Some(state)).unwrap())
    };
    assert_eq!(applies(PermissionChange::SetsViews), [true, false, false, false, false]);
    assert_eq!(applies(PermissionChange::Revokes), [true, true, false, false, true]);

    let unavailable = || Some(CopyState::Unavailable(ClientError::NoCoordinator));
    assert!(change_applies(bob, PermissionChange::SetsViews, unavailable()).is_err());
    assert!(change_applies(bob, PermissionChange::Revokes, unavailable()).unwrap());
}
