//! Tells owners which of their offers and share links have lost a blob.

use std::collections::BTreeSet;

use image_cloud_base::id::UserId;
use image_cloud_base::protocol::blobs::{BlobRef, LostShare, LostShareList};
use image_cloud_base::protocol::problem_details::ProblemDetails;
use image_cloud_core::ledger::Ledger;

use super::{BlobService, store_problem};

impl BlobService {
    pub(crate) async fn lost_shares(&self, owner: UserId) -> Result<LostShareList, ProblemDetails> {
        if self.monitor.report.borrow().status.lost == 0 {
            return Ok(LostShareList::default());
        }
        // The owner may have just withdrawn the share, or uploaded the blob again.
        self.catch_up().await;
        let (monitor, (_, ledger)) = (self.monitor.clone(), self.ledger.raft.ledger());
        let list = move || Ok(find_lost_shares(&ledger, owner, monitor.core.lock().lost()));
        self.store.run_blocking(list).await.map_err(store_problem)
    }
}

fn find_lost_shares(ledger: &Ledger, owner: UserId, lost: &BTreeSet<BlobRef>) -> LostShareList {
    let inbox = ledger.inbox();
    let offers = inbox.list_after(owner, 0).filter(|(number, record)| {
        record.from == owner && inbox.offer_blobs().offer(*number).is_some_and(|offer| lost.contains(&offer.file))
    });
    let offers = offers.map(|(number, record)| LostShare { number, is_link: false, images: vec![record.letter.image] });
    let links = ledger.links().owned_by(owner).map(|(_, link)| {
        // The list holds the keys of all images.
        let is_list_lost = lost.contains(&link.list);
        let images = link.pictures.iter().filter(|(_, blob)| is_list_lost || lost.contains(blob));
        LostShare { number: link.number, is_link: true, images: images.map(|(image, _)| *image).collect() }
    });
    let mut shares: Vec<LostShare> = offers.chain(links).filter(|share| !share.images.is_empty()).collect();
    shares.sort_by_key(|share| share.number);
    LostShareList { shares }
}
