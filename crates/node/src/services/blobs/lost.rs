//! Tells owners which of their offers and share links have lost a blob. A blob is lost if every member has confirmed
//! that it has no intact copy.

use std::collections::BTreeSet;

use image_cloud_core::ledger::Ledger;
use image_cloud_protocol::blobs::{BlobRef, LostShare, LostShareList};
use image_cloud_protocol::id::UserId;
use image_cloud_protocol::problem_details::ProblemDetails;

use super::{BlobService, store_problem};

impl BlobService {
    pub(crate) async fn lost_shares(&self, owner: UserId) -> Result<LostShareList, ProblemDetails> {
        if self.monitor.report.borrow().status.lost == 0 {
            return Ok(LostShareList::default());
        }
        // The owner may have just withdrawn the share or uploaded the blob again, so try to refresh the ledger and the
        // set of lost blobs. If that fails, use the last known state.
        self.catch_up().await;
        let monitor = self.monitor.clone();
        let (_, ledger) = self.ledger.raft().ledger();
        let find_shares = move || Ok(find_lost_shares(&ledger, owner, monitor.core.lock().lost()));
        self.store.run_blocking(find_shares).await.map_err(store_problem)
    }

    /// Returns those of `blobs` that are lost.
    pub(crate) async fn lost_among(&self, mut blobs: Vec<BlobRef>) -> Result<Vec<BlobRef>, ProblemDetails> {
        if blobs.is_empty() || self.monitor.report.borrow().status.lost == 0 {
            return Ok(Vec::new());
        }
        let monitor = self.monitor.clone();
        let retain_lost = move || {
            let core = monitor.core.lock();
            blobs.retain(|blob| core.lost().contains(blob));
            Ok(blobs)
        };
        self.store.run_blocking(retain_lost).await.map_err(store_problem)
    }
}

fn find_lost_shares(ledger: &Ledger, owner: UserId, lost: &BTreeSet<BlobRef>) -> LostShareList {
    let mut shares = Vec::new();

    let inbox = ledger.inbox();
    let before_first_item = 0;
    let sent = inbox.list_after(owner, before_first_item).filter(|(_, record)| record.from == owner);
    for (number, record) in sent {
        if let Some(offer) = inbox.offer_blobs().offer(number)
            && lost.contains(&offer.file)
        {
            let inbox_item = &record.item;
            shares.push(LostShare { number, is_link: false, images: vec![inbox_item.image] });
        }
    }

    for (_, link) in ledger.links().owned_by(owner) {
        // A link's list is a blob with the keys of all its images, so losing the list loses every image.
        let is_list_lost = lost.contains(&link.list);
        let lost_images = link.images.iter().filter(|(_, blob)| is_list_lost || lost.contains(blob));
        let images: Vec<_> = lost_images.map(|(image, _)| *image).collect();
        if !images.is_empty() {
            shares.push(LostShare { number: link.number, is_link: true, images });
        }
    }

    shares.sort_by_key(|share| share.number);
    LostShareList { shares }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::services::blobs::test_fixtures::{ALICE, BOB, TestLedger, blob, image, user};

    #[test]
    fn owner_gets_only_their_lost_images_in_share_order() {
        let mut state = TestLedger::with_users();
        state.link(ALICE, 10, &[11, 12, 13]);
        state.offer(ALICE, BOB, 20);
        state.offer(ALICE, BOB, 30);
        state.offer(BOB, ALICE, 40);
        state.link(ALICE, 50, &[51, 52]);
        state.link(ALICE, 60, &[61]);
        state.link(BOB, 70, &[71]);
        let lost = BTreeSet::from([11, 13, 30, 40, 50, 71].map(blob));
        let expected = [
            LostShare { number: 1, is_link: true, images: vec![image(11), image(13)] },
            LostShare { number: 3, is_link: false, images: vec![image(30)] },
            LostShare { number: 5, is_link: true, images: vec![image(51), image(52)] },
        ];
        assert_eq!(find_lost_shares(&state.ledger, user(ALICE), &lost).shares, expected);
    }
}
