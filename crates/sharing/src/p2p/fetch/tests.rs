use std::fs;

use image_cloud_base::time::format_local;
use image_cloud_protocol::blobs::{BlobRef, FileHash, OfferBlob};
use image_cloud_protocol::id::{ImageId, UserId};
use image_cloud_protocol::inbox::{InboxItem, InboxItemKind, InboxItemState};
use image_cloud_protocol::user::{UnixMillis, User, UserPublicKeys};

use super::*;
use crate::DecryptedInboxItem;

const CONTENTS: &[u8] = b"sealed";
const BOB: UserId = UserId([2; 32]);
const EXPIRY: UnixMillis = UnixMillis(1_800_000_000_000);

fn inbox_item(state: InboxItemState, name: Option<&str>) -> DecryptedInboxItem {
    let user = |id, name: &str| {
        let keys = UserPublicKeys { signing: PublicKey([3; 32]), agreement: PublicKey([4; 32]) };
        User { id, name: name.to_owned(), keys, is_expelled: false, reset: None }
    };
    let hash = FileHash(*blake3::hash(CONTENTS).as_bytes());
    let item = InboxItem {
        number: 7,
        from: user(UserId([1; 32]), "alice"),
        to: Some(user(BOB, "bob")),
        image: ImageId([0xab; 32]),
        at: UnixMillis(1_700_000_000_000),
        until: EXPIRY,
        kind: InboxItemKind::Offer { bytes: CONTENTS.len() as u64, hash },
        state,
        name: String::new(),
        left: None,
        presence: None,
        blob: None,
    };
    DecryptedInboxItem { item, image_name: name.map(str::to_owned) }
}

fn open_offer(name: Option<&str>) -> IncomingOffer {
    IncomingOffer::from_inbox_item(&inbox_item(InboxItemState::Open, name), BOB).unwrap()
}

#[test]
fn download_is_named_after_the_image_or_its_id() {
    assert_eq!(open_offer(Some("cat.v2.jpg")).name, "locked_cat.v2.png");
    assert_eq!(open_offer(None).name, "locked_abababababab.png");
}

#[test]
fn declined_and_sent_offers_are_rejected() {
    let item = inbox_item(InboxItemState::Refused, None);
    let error = |user| IncomingOffer::from_inbox_item(&item, user).unwrap_err();
    assert_eq!(error(BOB).to_string(), "offer 7 is closed: you declined it");
    assert!(matches!(error(item.item.from.id), P2pTransferError::NoOffer { number: 7 }));
}

#[test]
fn earlier_download_is_recognized_by_its_contents() {
    let directory = tempfile::tempdir().unwrap();
    let [first, second] = ["a.png", "a-2.png"].map(|name| directory.path().join(name));
    let offer = open_offer(None);
    fs::write(&first, CONTENTS.to_ascii_uppercase()).unwrap();
    assert_eq!(find_earlier_download(&offer, &first), None);
    for path in [&second, &first] {
        fs::write(path, CONTENTS).unwrap();
        assert_eq!(find_earlier_download(&offer, &first).as_ref(), Some(path));
    }
}

#[test]
fn most_specific_route_failure_is_reported() {
    let message = |route_count| {
        let errors = [
            RouteError::Connection("refused".to_owned()),
            RouteError::Connection("reset".to_owned()),
            RouteError::KeyMismatch,
            RouteError::FileMissing,
            RouteError::StalledOrMalformed("stalled"),
        ];
        let mut failures = RouteFailures::default();
        for (node, error) in (1..=route_count).zip(errors) {
            failures.record(&P2pRoute::Relay(NodeId(node)), error);
        }
        failures.into_error(&open_offer(None), 4).to_string()
    };
    let resume_hint = format!("until {}, and the download will resume from 4 B)", format_local(EXPIRY.0));
    let cases = [
        (1, resume_hint.as_str()),
        (2, "alice (via node 2: reset)"),
        (3, "did not present alice's key"),
        (4, "deleted on the computer that alice"),
        (5, "alice stalled"),
    ];
    for (route_count, expected) in cases {
        assert!(message(route_count).contains(expected), "{}", message(route_count));
    }
}

#[test]
fn failure_of_the_stored_copy_is_added_to_the_offline_error() {
    let mut offer = open_offer(None);
    offer.blob = Some(OfferBlob { file: BlobRef { hash: offer.hash, bytes: 22 }, key: String::new() });
    let offline = P2pTransferError::Away { owner: "alice".to_owned(), until: "Monday".to_owned() };
    let message = mention_cluster_failure(offline, &offer, "lost".to_owned()).to_string();
    assert!(message.contains("(lost), and alice is offline") && message.ends_with("until Monday)"), "{message}");
}
