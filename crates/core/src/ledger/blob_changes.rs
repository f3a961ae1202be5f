//! The difference between the blob references of two ledgers.
//!
//! A node must store every blob (encrypted file) that an offer or a share link references. By comparing the ledger with
//! an earlier state of it, the node updates its list of those blobs without scanning all references.

use image_cloud_protocol::blobs::BlobRef;

use super::Ledger;

impl Ledger {
    /// Returns the recent uploads that have not been withdrawn or discarded since.
    pub fn reserved_uploads(&self) -> impl Iterator<Item = BlobRef> {
        self.uploads.reserved()
    }

    /// Returns the blob references of this ledger that `other` lacks. A blob has one reference for each owner and
    /// table that uses it. If one ledger is an earlier state of the other, the cost is
    /// proportional to the difference.
    ///
    /// If the ledgers differ in which users are expelled, this returns all valid references instead. An expelled user's
    /// references are invalid but stay in the tables, so a comparison would miss the change. The caller still gets the
    /// right result: it removes `old.blob_references_not_in(new)` and adds `new.blob_references_not_in(old)`, which
    /// then replaces every reference.
    pub fn blob_references_not_in(&self, other: &Ledger) -> Vec<BlobRef> {
        // Compared with an empty ledger, every reference counts as added.
        let empty = Ledger::default();
        let needs_all_references = self.users.differs_in_expelled_users(&other.users);
        let baseline = if needs_all_references { &empty } else { other };
        let tables = self.all_ref_counts().into_iter().zip(baseline.all_ref_counts());
        let added = tables.flat_map(|(counts, earlier)| counts.added_since(earlier));
        let valid_references = added.filter(|(owner, _)| self.users.can_hold_rights(*owner));
        valid_references.map(|(_, blob)| blob).collect()
    }
}
