//! What a plan consists of.

use std::collections::{BTreeMap, BTreeSet};

use image_cloud_protocol::id::{ImageId, UserId};
use image_cloud_protocol::user::UnixMillis;
use serde::Serialize;

use super::EncryptTerms;
use crate::LinkRecipient;
use crate::album_record::AlbumRecord;
use crate::photos::entry::{Entry, Gave};
use crate::photos::record::Holding;
use crate::photos::step::{Step, Views};

/// The executor performs the fields up to `changes` in order. The others are facts for the owner.
#[derive(Default)]
pub struct Plan {
    pub entries: Vec<Entry>,
    /// The inputs that an album needs an encrypted file of. It is planned again once they exist.
    pub to_encrypt: Vec<usize>,
    /// The copies that need a stand-in without the location. The command is planned again once the world has those.
    pub to_clean: BTreeMap<ImageId, Cleaning>,
    pub album: Option<AlbumRecord>,
    pub close_links: Vec<UserId>,
    /// Removals and repairs. The steps of one list are in order, and the lists are independent.
    pub repairs: Vec<Vec<Step>>,
    pub links: Vec<LinkUpdate>,
    pub deliveries: Vec<Delivery>,
    /// The offers to withdraw, once their views are revoked.
    pub stale_offers: BTreeSet<Holding>,
    /// For `encrypt`, the terms of each input, or `None` if it is withheld from all its recipients.
    pub terms: Vec<Option<EncryptTerms>>,
    pub changes: Vec<Change>,

    /// The number of blocks that the record had. Later ones come from a concurrent command.
    pub known_blocks: usize,
    pub withheld: Vec<WithheldImage>,
    /// Whether the blocks leave nothing of what was asked for.
    pub is_all_withheld: bool,
    /// The inputs whose blocks are lifted, by recipient.
    pub restored: BTreeMap<String, BTreeSet<String>>,
    /// Pairs of a skipped input, and the input that is shared for its photo.
    pub duplicates: Vec<(usize, usize)>,
    pub unmatched: BTreeMap<usize, Unmatched>,
    /// The album images that an input replaces.
    pub replaced: Vec<(ImageId, usize)>,
    /// The album's new images and its recipients that cannot get them, because they are banned or unknown.
    pub undeliverable: Vec<(ImageId, String)>,
    /// How many of the photos that leave an album each user keeps through a direct share.
    pub kept_directly: BTreeMap<UserId, usize>,
    pub differences: BTreeMap<(Difference, UserId), BTreeSet<ImageId>>,
    /// The numbers of the album's links that the cluster no longer has.
    pub vanished_links: Vec<u64>,
}

impl Plan {
    pub(super) fn differ(&mut self, difference: Difference, (image, holder): Holding) {
        self.differences.entry((difference, holder)).or_default().insert(image);
    }
}

/// How the cluster differs from what the owner intends, for a holder and an image.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Difference {
    /// The holder has views that the owner took away.
    Excess,
    /// The holder lacks views or an offer.
    Missing,
    /// The cluster has lost the stored image.
    Lost,
}

/// Why a copy needs a stand-in. The fields are those of the [`Delivery`] that waits for it.
#[derive(Clone, Copy)]
pub struct Cleaning {
    pub input: Option<usize>,
    pub is_requested: bool,
}

/// One copy, and the users who get it.
pub struct Delivery {
    pub input: Option<usize>,
    pub target: Target,
    /// The start of a future block, which becomes the copy's expiry.
    pub until: Option<UnixMillis>,
    pub gifts: Vec<GiftUpdate>,
    /// Whether the command asks for this, and does not just finish an earlier one.
    pub is_requested: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Target {
    Existing(ImageId),
    /// A new copy of the input.
    New {
        expires: Option<UnixMillis>,
    },
}

/// What a delivery does for one user.
pub struct GiftUpdate {
    /// The entry that completes the update. For a new copy, its image is a placeholder.
    pub gave: Gave,
    /// The copy from which the gift moves.
    pub from: Option<ImageId>,
    /// Whether the views of that copy have ended, so that they do not move.
    pub has_lapsed: bool,
    pub is_new_route: bool,
    pub views: Option<Views>,
    /// The views that a new copy is encrypted with, which saves a request.
    pub views_in_header: Option<u64>,
}

impl GiftUpdate {
    pub fn entry(&self, image: ImageId) -> Entry {
        Entry::Gave(Gave { image, ..self.gave.clone() })
    }

    /// Returns the steps before and after the offer. A move comes after it, so that a failed offer takes nothing away.
    pub fn steps(&self, image: ImageId) -> (Vec<Step>, Vec<Step>) {
        let holder = self.gave.holder;
        if self.views_in_header.is_some() {
            return (Vec::new(), Vec::new());
        }
        let mut steps = Vec::new();
        if let Some(from) = self.from {
            if self.has_lapsed {
                steps.push(Step::Close((from, holder)));
            }
            steps.push(Step::StartMove { from, to: (image, holder) });
            steps.push(Step::Close((from, holder)));
            steps.push(Step::FinishMove((image, holder)));
        }
        if self.is_new_route {
            // The route is recorded before its views exist, and its number once they are delivered.
            steps.push(Step::Log(Entry::Gave(Gave { image, number: Some(0), ..self.gave.clone() })));
        }
        if matches!(self.views, Some(Views::Exactly(_))) {
            steps.push(Step::Log(Entry::Resetting { image, holder }));
        }
        steps.extend(self.views.map(|views| Step::SetViews((image, holder), views)));
        let finish = Step::Log(self.entry(image));
        if self.from.is_none() {
            return (steps, vec![finish]);
        }
        steps.push(finish);
        (Vec::new(), steps)
    }
}

/// The work that creates or changes one share link.
pub struct LinkUpdate {
    /// `None` for a new link.
    pub id: Option<UserId>,
    pub recipient: LinkRecipient,
    /// Whether the command names the link.
    pub is_named: bool,
    /// Whether the link's views are reset or get a new number.
    pub changes_views: bool,
    pub changes_preview: bool,
    pub new_expiry: Option<UnixMillis>,
    /// Whether to discard the link's list without reading it. If every copy is lost, the list may be lost too.
    pub replaces_list: bool,
    pub kept: BTreeSet<ImageId>,
    pub added: Vec<LinkCopy>,
    /// The steps that change the views of the kept copies.
    pub steps: Vec<Step>,
    /// The kept copies that a future block bars. Extending the link must not extend them.
    pub limits: Vec<(ImageId, UnixMillis)>,
}

pub struct LinkCopy {
    pub input: Option<usize>,
    /// The album image that is copied.
    pub image: Option<ImageId>,
    /// The views that remain of an earlier copy.
    pub views: Option<u64>,
    /// The start of a future block.
    pub until: Option<UnixMillis>,
}

/// What a permission command does to one copy.
pub struct Change {
    pub image: ImageId,
    pub holder: Option<UserId>,
    /// The input that selects the copy. Other versions and related photos have none.
    pub input: Option<usize>,
    /// Whether the copy belongs to a related photo.
    pub is_related: bool,
    pub steps: Vec<Step>,
}

/// Why an input of a permission command selects no copy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Unmatched {
    NotEncrypted,
    Lapsed,
    NotInLink,
    AmbiguousCopy(Vec<ImageId>),
    AmbiguousLink(Vec<u64>),
}

/// An image that was not given, because the owner had taken it away.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct WithheldImage {
    /// The path, name or ID prefix of the image.
    pub input: String,
    /// The name of the user or share link, or `None` if the image was not added to an album.
    pub recipient: Option<String>,
    pub is_link: bool,
    /// The views that the recipient would have got, or `None` for unlimited views.
    pub views: Option<u64>,
    pub reason: WithheldReason,
    /// The name or path of the photo that was taken away, if it is only related to this one.
    pub related_to: Option<String>,
}

/// Why an image was withheld.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum WithheldReason {
    Revoked,
    Expired,
    /// The photo was removed from an album.
    Removed,
    /// The recipient's views have moved to another encrypted copy.
    OldCopy,
}

impl WithheldImage {
    pub(super) fn new(input: &str, reason: WithheldReason) -> WithheldImage {
        let input = input.to_owned();
        WithheldImage { input, recipient: None, is_link: false, views: None, reason, related_to: None }
    }

    pub(super) fn for_user(self, name: String, views: u64) -> WithheldImage {
        WithheldImage { recipient: Some(name), views: Some(views), ..self }
    }

    pub(super) fn for_link(self, link: &LinkRecipient) -> WithheldImage {
        WithheldImage { recipient: Some(link.name.clone()), is_link: true, views: link.views, ..self }
    }
}
