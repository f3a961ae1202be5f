//! The parts of the ledger that later releases added. A snapshot stores each one separately, after the original ledger.
//!
//! Each part has a getter, and a `with_…` method that attaches the part when a snapshot is read.

use image_cloud_protocol::cluster_version::ClusterVersion;

use super::{
    ImageTombstoneTable, InboxTable, Ledger, OwnerTable, ShareLinkTable, UploadTable, UserKeyResetTable,
    WithdrawnBlobTable, WriteHistory,
};

impl Ledger {
    pub fn cluster_version(&self) -> ClusterVersion {
        self.version
    }

    pub fn with_cluster_version(self, version: ClusterVersion) -> Ledger {
        Ledger { version, ..self }
    }

    pub fn inbox(&self) -> &InboxTable {
        &self.inbox
    }

    pub fn with_inbox(self, inbox: InboxTable) -> Ledger {
        Ledger { inbox, ..self }
    }

    pub fn links(&self) -> &ShareLinkTable {
        &self.share_links
    }

    pub fn with_links(self, links: ShareLinkTable) -> Ledger {
        Ledger { share_links: links, ..self }
    }

    /// The key resets, which let users register new keys.
    pub fn resets(&self) -> &UserKeyResetTable {
        &self.users.resets
    }

    pub fn with_resets(mut self, resets: UserKeyResetTable) -> Ledger {
        self.users.resets = resets;
        self
    }

    /// The blobs that are no longer shared, and that the nodes should delete promptly.
    pub fn withdrawals(&self) -> &WithdrawnBlobTable {
        &self.withdrawals
    }

    pub fn with_withdrawals(self, withdrawals: WithdrawnBlobTable) -> Ledger {
        Ledger { withdrawals, ..self }
    }

    pub fn uploads(&self) -> &UploadTable {
        &self.uploads
    }

    pub fn with_uploads(self, uploads: UploadTable) -> Ledger {
        Ledger { uploads, ..self }
    }

    pub fn tombstones(&self) -> &ImageTombstoneTable {
        &self.images.tombstones
    }

    pub fn with_tombstones(mut self, tombstones: ImageTombstoneTable) -> Ledger {
        self.images.tombstones = tombstones;
        self
    }

    pub fn write_history(&self) -> &WriteHistory {
        &self.write_history
    }

    pub fn with_write_history(self, write_history: WriteHistory) -> Ledger {
        Ledger { write_history, ..self }
    }

    pub fn owners(&self) -> &OwnerTable {
        &self.owners
    }

    pub fn with_owners(self, owners: OwnerTable) -> Ledger {
        Ledger { owners, ..self }
    }
}
