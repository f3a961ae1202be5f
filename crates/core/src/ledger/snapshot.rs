//! The layout of a snapshot, with one struct for each format. A format contains the previous one, and then the tables
//! that its cluster version added. The encoding of a [`Ledger`] itself covers only the original tables.
//!
//! A node writes the format of the cluster version, not the newest one that it knows, so that nodes on different
//! releases produce identical snapshots and hashes.

use std::collections::VecDeque;

use image_cloud_protocol::cluster_version::ClusterVersion;
use image_cloud_protocol::codec::{CodecError, decode_snapshot};
use image_cloud_protocol::election::ElectionResult;
use image_cloud_protocol::id::{ClusterId, MemberId};
use serde::{Deserialize, Serialize, Serializer};

use super::{
    ImageTombstoneTable, InboxTable, Ledger, OfferBlobTable, OwnerTable, ShareLinkTable, UploadTable,
    UserKeyResetTable, WithdrawnBlobTable, WriteHistory,
};

/// First byte of a snapshot that records its cluster version in the next field. Version 7 snapshots have no such tag:
/// they start with 0 or 1, the `Option` tag of the cluster ID.
const VERSION_TAG: u8 = 2;

/// The contents of a snapshot. Its derived encoding is the first format, which predates the inbox.
#[derive(Serialize, Deserialize)]
pub struct Snapshot {
    pub cluster_id: Option<ClusterId>,
    pub elections: VecDeque<ElectionResult>,
    pub ledger: Ledger,
    #[serde(rename = "removed")]
    pub removed_members: VecDeque<MemberId>,
}

#[derive(Serialize, Deserialize)]
struct FormatV7 {
    original: Snapshot,
    inbox: InboxTable,
}

#[derive(Serialize, Deserialize)]
struct FormatV8 {
    tag: u8,
    version: ClusterVersion,
    v7: FormatV7,
    offer_blobs: OfferBlobTable,
    share_links: ShareLinkTable,
    key_resets: UserKeyResetTable,
}

/// Version 9 as it was first written, before it had the tables of uploads and tombstones.
#[derive(Serialize, Deserialize)]
struct ShortFormatV9 {
    v8: FormatV8,
    withdrawals: WithdrawnBlobTable,
}

/// Also the format of versions 10 to 12.
#[derive(Serialize, Deserialize)]
struct FormatV9 {
    short: ShortFormatV9,
    uploads: UploadTable,
    tombstones: ImageTombstoneTable,
}

#[derive(Serialize, Deserialize)]
struct FormatV13 {
    v9: FormatV9,
    write_history: WriteHistory,
}

#[derive(Serialize, Deserialize)]
struct FormatV14 {
    v13: FormatV13,
    owners: OwnerTable,
}

impl Snapshot {
    /// Serializes the snapshot in the format of its ledger's cluster version.
    pub fn encode<S: Serializer>(self, serializer: S) -> Result<S::Ok, S::Error> {
        // The tables are persistent maps, so the clones share their memory.
        let Ledger { version, inbox, share_links, users, withdrawals, uploads, images, write_history, owners, .. } =
            self.ledger.clone();
        let offer_blobs = inbox.offer_blobs.clone();
        let v7 = FormatV7 { original: self, inbox };
        if version == ClusterVersion::UNVERSIONED {
            return v7.serialize(serializer);
        }
        let v8 = FormatV8 { tag: VERSION_TAG, version, v7, offer_blobs, share_links, key_resets: users.resets };
        if version < ClusterVersion::WITHDRAWALS {
            return v8.serialize(serializer);
        }
        let v9 = FormatV9 { short: ShortFormatV9 { v8, withdrawals }, uploads, tombstones: images.tombstones };
        if version < ClusterVersion::WRITE_HISTORY {
            return v9.serialize(serializer);
        }
        let v13 = FormatV13 { v9, write_history };
        if version < ClusterVersion::OWNER_TABLE {
            return v13.serialize(serializer);
        }
        FormatV14 { v13, owners }.serialize(serializer)
    }

    /// Decodes a snapshot of any format. The tables that its version lacks are empty.
    ///
    /// # Errors
    /// Fails if the bytes are malformed, or were written at a cluster version above `max_version`.
    pub fn decode(bytes: &[u8], max_version: ClusterVersion) -> Result<Snapshot, CodecError> {
        let version = match *bytes {
            [VERSION_TAG, version_byte, ..] => ClusterVersion(version_byte.into()),
            _ => ClusterVersion::UNVERSIONED,
        };
        if version > max_version {
            Err(CodecError::Malformed(format!("the snapshot requires {version}")))
        } else if version >= ClusterVersion::OWNER_TABLE {
            decode_snapshot(bytes).map(from_v14)
        } else if version >= ClusterVersion::WRITE_HISTORY {
            decode_snapshot(bytes).map(from_v13)
        } else if version >= ClusterVersion::WITHDRAWALS {
            let full = decode_snapshot(bytes).map(from_v9);
            full.or_else(|error| decode_snapshot(bytes).map(from_short_v9).map_err(|_| error))
        } else if version == ClusterVersion::UNVERSIONED {
            let with_inbox = decode_snapshot(bytes).map(from_v7);
            with_inbox.or_else(|error| decode_snapshot::<Snapshot>(bytes).map_err(|_| error))
        } else {
            decode_snapshot(bytes).map(from_v8)
        }
    }
}

fn from_v7(format: FormatV7) -> Snapshot {
    let mut snapshot = format.original;
    snapshot.ledger.inbox = format.inbox;
    snapshot
}

fn from_v8(format: FormatV8) -> Snapshot {
    let mut snapshot = from_v7(format.v7);
    snapshot.ledger.version = format.version;
    snapshot.ledger.inbox.offer_blobs = format.offer_blobs;
    snapshot.ledger.share_links = format.share_links;
    snapshot.ledger.users.resets = format.key_resets;
    snapshot
}

fn from_short_v9(format: ShortFormatV9) -> Snapshot {
    let mut snapshot = from_v8(format.v8);
    snapshot.ledger.withdrawals = format.withdrawals;
    // This is the table with which `Ledger::upgrade` starts version 9.
    snapshot.ledger.images.tombstones = ImageTombstoneTable::with_floor(snapshot.ledger.latest_timestamp);
    snapshot
}

fn from_v9(format: FormatV9) -> Snapshot {
    let mut snapshot = from_short_v9(format.short);
    snapshot.ledger.uploads = format.uploads;
    snapshot.ledger.images.tombstones = format.tombstones;
    snapshot
}

fn from_v13(format: FormatV13) -> Snapshot {
    let mut snapshot = from_v9(format.v9);
    snapshot.ledger.write_history = format.write_history;
    snapshot
}

fn from_v14(format: FormatV14) -> Snapshot {
    let mut snapshot = from_v13(format.v13);
    snapshot.ledger.owners = format.owners;
    snapshot
}
