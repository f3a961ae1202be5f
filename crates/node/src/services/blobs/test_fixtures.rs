//! Blobs and ledgers for unit tests. Users, images and blobs are identified by small numbers.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use image_cloud_core::ledger::Ledger;
use image_cloud_protocol::blobs::{BlobRef, FileHash, OfferBlob};
use image_cloud_protocol::id::{ImageId, NodeId, RequestId, UserId};
use image_cloud_protocol::inbox::{InboxAction, InboxItemKind, InboxLedgerCommand, NewInboxItem};
use image_cloud_protocol::ledger::{CommandCaller, LedgerRequest, LedgerTime, LedgerWriteCommand};
use image_cloud_protocol::rights::UnwrappedAccessTerms;
use image_cloud_protocol::share_links::{NewShareLink, ShareLinkAction, ShareLinkChange, ShareLinkCommand};
use image_cloud_protocol::user::{
    PublicKey, RegistrationAuthorization, SignatureKeyAndTime, UnixMillis, UserAccountCommand, UserPublicKeys,
};

pub const NOW: UnixMillis = UnixMillis(1_700_000_000_000);
pub const ALICE: u8 = 1;
pub const BOB: u8 = 2;

/// A ledger in which Alice and Bob are registered. Each image is stored in the blob with the same number.
#[derive(Default)]
pub struct TestLedger {
    pub ledger: Ledger,
    commit: u8,
}

impl TestLedger {
    pub fn with_users() -> TestLedger {
        let mut state = TestLedger::default();
        state.ledger.advance(LedgerTime(NOW.0), NOW);
        for (number, name) in [(ALICE, "alice"), (BOB, "bob")] {
            let admission = RegistrationAuthorization::Open;
            let command = UserAccountCommand::Register { name: name.to_owned(), keys: keys(number), admission };
            state.apply(number, LedgerRequest::User { signed: Some(signed(number)), command });
        }
        state
    }

    pub fn offer(&mut self, owner: u8, recipient: u8, number: u8) {
        let file = blob(number);
        let terms = UnwrappedAccessTerms { rights: BTreeMap::from([(user(recipient), 3)]), ..terms(owner) };
        let kind = InboxItemKind::Offer { bytes: file.bytes, hash: file.hash };
        let item = NewInboxItem { to: user(recipient), image: image(number), terms, name: vec![7; 60], kind };
        let blob = OfferBlob { file, key: String::new() };
        self.apply_to_inbox(owner, InboxAction::OfferBlob { item, blob, max_bytes: u64::MAX });
    }

    pub fn withdraw(&mut self, owner: u8, offer: u64) {
        self.apply_to_inbox(owner, InboxAction::Close { number: offer });
    }

    pub fn link(&mut self, owner: u8, list: u8, images: &[u8]) {
        let until = UnixMillis(NOW.0 + 60_000);
        let terms = UnwrappedAccessTerms { expires: Some(until), ..terms(owner) };
        let images = images.iter().map(|&number| (blob(number), image(number), terms.clone())).collect();
        let link = NewShareLink { id: UserId([list; 32]), until, list: blob(list), images, views: 2, note: Vec::new() };
        let action = ShareLinkAction::Put { link, change: ShareLinkChange::default(), max_bytes: u64::MAX };
        let command = ShareLinkCommand { node: NodeId(1), signed: Some(signed(owner)), action };
        self.apply(owner, LedgerRequest::Link(Box::new(command)));
    }

    fn apply_to_inbox(&mut self, caller: u8, action: InboxAction) {
        let command = InboxLedgerCommand { node: NodeId(1), signed: signed(caller), action };
        self.apply(caller, LedgerRequest::Inbox(Box::new(command)));
    }

    fn apply(&mut self, caller: u8, request: LedgerRequest) {
        self.commit += 1;
        let id = RequestId([self.commit; 16]);
        let write = LedgerWriteCommand { caller: CommandCaller::User(user(caller)), id, request };
        self.ledger.apply(u64::from(self.commit), &write).outcome.unwrap();
    }
}

pub fn user(number: u8) -> UserId {
    keys(number).user()
}

pub fn image(number: u8) -> ImageId {
    ImageId([number; 32])
}

/// Returns the blob that consists of `number` zero bytes.
pub fn blob(number: u8) -> BlobRef {
    BlobRef { hash: FileHash(*blake3::hash(&contents(number)).as_bytes()), bytes: u64::from(number) }
}

pub fn write_blob(directory: &Path, number: u8) {
    fs::create_dir_all(directory).unwrap();
    fs::write(directory.join(blob(number).hash.to_string()), contents(number)).unwrap();
}

fn contents(number: u8) -> Vec<u8> {
    vec![0; usize::from(number)]
}

fn keys(number: u8) -> UserPublicKeys {
    UserPublicKeys { signing: PublicKey([number; 32]), agreement: PublicKey([number + 100; 32]) }
}

fn signed(number: u8) -> SignatureKeyAndTime {
    SignatureKeyAndTime { key: keys(number).id(), at: NOW }
}

fn terms(owner: u8) -> UnwrappedAccessTerms {
    UnwrappedAccessTerms { owner: user(owner), rights: BTreeMap::new(), expires: None, leases_returnable: false }
}
