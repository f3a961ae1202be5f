//! The planner: a pure function from a command, the record and the cluster's balances to the work that they call for.
//!
//! A command that gives is planned in this order:
//!
//! 1. Adopt what other programs did to the observed copies (`adopt`).
//! 2. Lift the blocks that the owner asks to lift.
//! 3. Finish what an interruption or a restore has left undone (`repair`).
//! 4. Give, unless a block bars the photo (`give`, for `share`, `album` and `grant`).
//! 5. Choose a copy that does not reveal where the photo was taken (`location`).
//!
//! Taking away (`take`) needs no balances, so that it starts at once.

mod adopt;
mod album;
mod album_links;
mod enforce;
mod give;
mod grant;
mod location;
mod repair;
mod share;
mod take;
mod work;

use std::collections::{BTreeMap, BTreeSet};

use image_cloud_protocol::id::UserId;
use image_cloud_protocol::user::UnixMillis;

pub use self::album::AlbumChanges;
pub use self::grant::ViewsChange;
pub use self::share::{EncryptTerms, Expiry};
pub use self::work::{
    Change, Cleaning, Delivery, Difference, GiftUpdate, LinkCopy, LinkUpdate, Plan, Target, Unmatched, WithheldImage,
    WithheldReason,
};
use super::blocks::{Bar, Blocks};
use super::entry::{Contents, Entry, Lift, Place, Scope};
use super::record::Record;
use super::world::{Input, World};
use crate::LinkRecipient;

/// What the owner asks for. The world's holders are the command's recipients.
pub enum Command<'a> {
    /// Only records what other programs did.
    Adopt,
    /// Closes the observed copies as far as a block bars them.
    Enforce,
    Share {
        users: &'a [(UserId, u64)],
        links: &'a [LinkRecipient],
        expiry: Option<Expiry>,
        restores: bool,
        keeps_location: bool,
    },
    Encrypt {
        users: &'a [(UserId, u64)],
        restores: bool,
    },
    Album(&'a AlbumChanges),
    /// `grant`, a positive `quota`, or `approve`. A lift is for `scope`.
    Give {
        scope: Scope,
        change: ViewsChange,
        restores: bool,
    },
    /// `recorded` are further contents that the arguments stand for, such as those once seen below a folder.
    Revoke {
        scope: Scope,
        recorded: &'a BTreeSet<Contents>,
    },
    Expire {
        at: Option<UnixMillis>,
        recorded: &'a BTreeSet<Contents>,
    },
    AllowReturns(bool),
}

/// Plans a command. The record must have seen its inputs.
pub fn plan(command: &Command<'_>, inputs: &[Input], record: &Record, world: &World) -> Plan {
    let (keeps_location, restores) = match command {
        Command::Share { keeps_location, restores, .. } => (*keeps_location, *restores),
        Command::Album(changes) => (changes.keeps_location(), !changes.restored.is_empty()),
        _ => (false, false),
    };
    let blocks = BTreeMap::new();
    let mut planner =
        Planner { record: record.clone(), world, inputs, keeps_location, restores, blocks, plan: Plan::default() };
    planner.plan.known_blocks = record.blocks.len();
    match *command {
        Command::Adopt => planner.adopt(),
        Command::Enforce => planner.enforce(),
        Command::Share { users, links, expiry, restores, .. } => planner.share(users, links, expiry, restores),
        Command::Encrypt { users, restores } => planner.encrypt(users, restores),
        Command::Album(changes) => planner.album(changes),
        Command::Give { ref scope, change, restores } => planner.change_views(scope, change, restores),
        Command::Revoke { ref scope, recorded } => planner.revoke(scope, recorded),
        Command::Expire { at, recorded } => planner.expire(at, recorded),
        Command::AllowReturns(allowed) => planner.allow_returns(allowed),
    }
    planner.plan
}

struct Planner<'a> {
    /// The record, with the plan's entries so far.
    record: Record,
    world: &'a World,
    inputs: &'a [Input],
    /// Whether the owner asks for users to get the photos' locations.
    keeps_location: bool,
    /// Whether a share or an album edit gives back what was taken away.
    restores: bool,
    /// The indexes that were built since the latest block or lift, by recipient.
    blocks: BTreeMap<Vec<Scope>, Blocks>,
    plan: Plan,
}

/// What the blocks say about giving some contents.
enum Verdict {
    Withhold(Bar),
    /// `until` is the start of a future block.
    Give {
        until: Option<UnixMillis>,
    },
}

impl Planner<'_> {
    fn log(&mut self, entry: Entry) {
        if matches!(entry, Entry::Block(_) | Entry::Lift(_)) {
            self.blocks.clear();
        }
        self.record.apply(entry.clone());
        self.plan.entries.push(entry);
    }

    fn scopes(&self, holder: UserId) -> Vec<Scope> {
        self.world.holders.get(&holder).map(|person| person.scopes(holder)).unwrap_or_default()
    }

    fn bars(&mut self, recipient: &[Scope], contents: &Contents) -> Vec<Bar> {
        if !self.blocks.contains_key(recipient) {
            self.blocks.insert(recipient.to_vec(), Blocks::new(&self.record, recipient.to_vec()));
        }
        self.blocks[recipient].bars(&self.record, contents)
    }

    /// `is_held` says that the recipient still has these contents, which an inferred block spares.
    fn verdict(&mut self, recipient: &[Scope], contents: &Contents, is_held: bool) -> Verdict {
        let mut bars = self.bars(recipient, contents);
        let until = bars.iter().filter_map(|bar| bar.from).filter(|from| *from > self.world.now).min();
        bars.retain(|bar| !(bar.is_inferred && is_held));
        match bars.into_iter().rfind(|bar| bar.has_started(self.world.now)) {
            Some(bar) => Verdict::Withhold(bar),
            None => Verdict::Give { until },
        }
    }

    /// Frees `contents` for `to` from the blocks with one of `scopes`, and returns those contents that were barred.
    fn lift<'c>(
        &mut self,
        scopes: &[Scope],
        to: &Scope,
        contents: impl IntoIterator<Item = &'c Contents>,
    ) -> BTreeSet<Contents> {
        let at = self.world.now;
        let is_liftable = |from: Option<UnixMillis>| *to == Scope::Everyone || from.is_none_or(|from| from <= at);
        let mut latest_blocks = BTreeMap::new();
        for (index, block) in self.record.blocks.iter().enumerate() {
            if scopes.contains(&block.scope) && is_liftable(block.from) {
                latest_blocks.insert(block.scope.clone(), index);
            }
        }
        let mut lifts = BTreeSet::new();
        let mut freed = BTreeSet::new();
        for contents in contents {
            for bar in self.bars(scopes, contents).into_iter().filter(|bar| is_liftable(bar.from)) {
                lifts.insert((contents.clone(), bar.scope));
                freed.insert(contents.clone());
            }
            // Any other block may come to bar these contents, once an edit relates its photo to them.
            for (scope, block) in &latest_blocks {
                if !self.blocks[scopes].is_lifted(&self.record, *block, contents) {
                    lifts.insert((contents.clone(), scope.clone()));
                }
            }
        }
        for (contents, scope) in lifts {
            self.log(Entry::Lift(Lift { contents, scope, to: to.clone(), at }));
        }
        freed
    }

    /// Lifts the blocks that keep the inputs from a recipient, and reports that.
    fn restore_inputs(&mut self, scopes: &[Scope], to: &Scope, recipient: &str) {
        let inputs = self.inputs;
        let freed = self.lift(scopes, to, inputs.iter().map(|input| &input.contents));
        for input in inputs.iter().filter(|input| freed.contains(&input.contents)) {
            self.plan.restored.entry(recipient.to_owned()).or_default().insert(input.label.clone());
        }
    }

    /// Describes an input that `bar` keeps from a recipient. The caller adds the recipient.
    fn withheld(&self, input: &str, bar: &Bar) -> WithheldImage {
        let reason = match bar.scope {
            Scope::Everyone => WithheldReason::Expired,
            Scope::Name(_) | Scope::Link { .. } => WithheldReason::Revoked,
            Scope::Album(_) => WithheldReason::Removed,
        };
        let cause = bar.related_to.as_ref().and_then(|contents| self.record.version(contents));
        // Only the path tells two files with one name apart.
        let describe = |place: &Place| {
            Some(place.file_name()).filter(|name| !input.ends_with(name)).unwrap_or_else(|| place.text().to_owned())
        };
        let related_to = cause.and_then(|version| version.places.first()).map(describe);
        WithheldImage { related_to, ..WithheldImage::new(input, reason) }
    }
}
