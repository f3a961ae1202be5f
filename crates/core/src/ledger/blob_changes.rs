//! The difference between the blob references of two ledgers.
//!
//! A node must store every blob (encrypted file) that an offer or a share link references. By comparing the ledger with
//! an earlier state of it, the node updates its list of those blobs without scanning all references.

use image_cloud_base::protocol::blobs::BlobRef;

use super::Ledger;

impl Ledger {
    /// Returns the recent uploads that have not been withdrawn or discarded since.
    pub fn reserved_uploads(&self) -> impl Iterator<Item = BlobRef> {
        self.uploads.reserved()
    }

    /// Returns the blob references of this ledger that `other` lacks. A blob has one reference for each owner who
    /// offers it, and one for each owner who links it. If one ledger is an earlier state of the other, the cost is
    /// proportional to the difference.
    ///
    /// Expelling a user invalidates their references without changing the tables that are compared here. So if the
    /// ledgers differ in who is expelled, this returns all valid references. A caller that compares in both directions
    /// then replaces all of the old references with all of the new ones.
    pub fn blob_references_not_in(&self, other: &Ledger) -> Vec<BlobRef> {
        let empty = Ledger::default();
        let baseline = if self.users.differs_in_expelled_users(&other.users) { &empty } else { other };
        let offers = self.inbox.offer_blobs().blobs().added_since(baseline.inbox.offer_blobs().blobs());
        let links = self.share_links.blobs().added_since(baseline.share_links.blobs());
        let valid_references = offers.chain(links).filter(|(owner, _)| self.users.can_hold_rights(*owner));
        valid_references.map(|(_, blob)| blob).collect()
    }
}
