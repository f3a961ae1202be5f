//! The steps of a plan. A step becomes effects only when its turn comes, from the latest balances. A command can stop
//! between any two effects, and its repeat plans what is left.

use image_cloud_protocol::id::{ImageId, RequestId, UserId};
use image_cloud_protocol::rights::ImageRightsAction;
use image_cloud_protocol::user::UnixMillis;

use super::blocks::Blocks;
use super::entry::{Entry, Move};
use super::record::{Holding, Record};
use super::world::World;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    Log(Entry),
    /// Revokes a holder's views, if the holder ever had the copy.
    Close(Holding),
    SetViews(Holding, Views),
    /// Brings the copy's expiry forward to this time, unless it is sooner.
    ExpireBy(ImageId, UnixMillis),
    /// Sends an action. An optional one passes over a copy that can never open again.
    Act {
        image: ImageId,
        action: ImageRightsAction,
        is_optional: bool,
    },
    /// A move is `StartMove`, then `Close` of the old copy, then `FinishMove`.
    StartMove {
        from: ImageId,
        to: Holding,
    },
    FinishMove(Holding),
    /// Takes back what the earlier steps gave, as far as [`yield_to_new_blocks`] requires. The log is read again first.
    Yield {
        holding: Holding,
        known_blocks: usize,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Views {
    AtLeast(u64),
    Exactly(u64),
}

pub enum Effect {
    Log(Entry),
    Send { image: ImageId, action: ImageRightsAction, request: Option<RequestId> },
}

impl Step {
    /// Returns the copy that must have been observed before [`effects`](Self::effects).
    pub fn depends_on(&self) -> Option<ImageId> {
        match self {
            Step::Close((image, _))
            | Step::SetViews((image, _), _)
            | Step::ExpireBy(image, _)
            | Step::Act { image, is_optional: true, .. }
            | Step::StartMove { from: image, .. }
            | Step::FinishMove((image, _)) => Some(*image),
            Step::Log(_) | Step::Act { is_optional: false, .. } | Step::Yield { .. } => None,
        }
    }

    pub fn effects(&self, record: &Record, world: &World) -> Vec<Effect> {
        match *self {
            Step::Log(ref entry) => vec![Effect::Log(entry.clone())],
            Step::Close(holding) => close(record, world, holding),
            Step::SetViews(holding, views) => set_views(world, holding, views),
            Step::ExpireBy(image, at) => match world.state(image) {
                Some(state) if state.expires.is_none_or(|expires| at < expires) => {
                    act(image, ImageRightsAction::Expire { at: Some(at) })
                }
                _ => Vec::new(),
            },
            Step::Act { image, is_optional: true, .. } if world.state(image).is_none() => Vec::new(),
            Step::Act { image, action, .. } => act(image, action),
            Step::StartMove { from, to } => vec![Effect::Log(Entry::Move(start_move(world, from, to)))],
            Step::FinishMove(to) => {
                record.unfinished_moves.get(&to).map_or_else(Vec::new, |movement| finish_move(world, movement))
            }
            Step::Yield { holding: (image, holder), known_blocks } => {
                let steps = yield_to_new_blocks(record, world, known_blocks, holder, &[image]);
                steps.iter().flat_map(|step| step.effects(record, world)).collect()
            }
        }
    }
}

fn act(image: ImageId, action: ImageRightsAction) -> Vec<Effect> {
    let mut effects = vec![Effect::Send { image, action, request: None }];
    if let ImageRightsAction::Expire { at } = action {
        effects.insert(0, Effect::Log(Entry::Expires { image, at }));
    }
    effects
}

fn closed(world: &World, (image, holder): Holding) -> Effect {
    Effect::Log(Entry::Closed { image, holder, granted: world.permission((image, holder)).granted() })
}

fn close(record: &Record, world: &World, holding: Holding) -> Vec<Effect> {
    let (image, user) = holding;
    let needs_request = match world.permission(holding).actual {
        Some(balance) => !balance.is_revoked || !record.old_copies.contains(&holding),
        None => world.state(image).is_some_and(|state| state.is_unknown),
    };
    let mut effects = Vec::new();
    if needs_request || record.gifts.contains_key(&holding) {
        effects.push(closed(world, holding));
    }
    if needs_request {
        effects.extend(act(image, ImageRightsAction::Revoke { user }));
    }
    effects
}

fn set_views(world: &World, holding: Holding, views: Views) -> Vec<Effect> {
    let (image, user) = holding;
    let permission = world.permission(holding);
    match views {
        // Unlike setting the balance, adding to it returns no view that was spent since it was read.
        Views::AtLeast(views) if views > permission.left() => {
            act(image, ImageRightsAction::Grant { user, views: views - permission.left() })
        }
        Views::AtLeast(_) if permission.actual.is_some() => Vec::new(),
        Views::AtLeast(left) | Views::Exactly(left) => {
            let mut effects = act(image, ImageRightsAction::SetQuota { user, left });
            // Without this entry, the empty balance would look like another program's revocation.
            if left == 0 && permission.actual.is_some() {
                effects.insert(0, closed(world, holding));
            }
            effects
        }
    }
}

fn start_move(world: &World, from: ImageId, (to, holder): Holding) -> Move {
    let counter = world.permission((from, holder)).actual.unwrap_or_default().revoked;
    let request = derive_request(&[&from.0, &to.0, &holder.0, &counter.to_le_bytes()]);
    Move { from, to, contents: world.catalog.contents(to), holder, counter, request }
}

fn finish_move(world: &World, movement: &Move) -> Vec<Effect> {
    let Move { from, to, holder, counter, request, .. } = *movement;
    let views = world.permission((from, holder)).actual.unwrap_or_default().revoked.saturating_sub(counter);
    let mut effects = if views > 0 {
        let action = ImageRightsAction::Grant { user: holder, views };
        vec![Effect::Send { image: to, action, request: Some(request) }]
    } else {
        // An empty balance tells that the views were used up, and not lost in a restore.
        set_views(world, (to, holder), Views::AtLeast(0))
    };
    effects.push(Effect::Log(Entry::Moved { to, holder }));
    effects
}

/// Returns a request ID that is the same whenever these parts are.
pub fn derive_request(parts: &[&[u8]]) -> RequestId {
    let mut hasher = blake3::Hasher::new_derive_key("image-cloud 2027 derived request ID v1");
    for part in parts {
        hasher.update(part);
    }
    let mut id = [0; 16];
    hasher.finalize_xof().fill(&mut id);
    RequestId(id)
}

/// Returns the steps that take back what was just given, as far as another command has blocked it meanwhile. The plan
/// knew the first `known_blocks` of the record.
pub fn yield_to_new_blocks(
    record: &Record,
    world: &World,
    known_blocks: usize,
    holder: UserId,
    images: &[ImageId],
) -> Vec<Step> {
    let mut steps = Vec::new();
    let scopes = world.holders.get(&holder).map(|person| person.scopes(holder)).unwrap_or_default();
    if !record.blocks[known_blocks..].iter().any(|block| !block.is_inferred && scopes.contains(&block.scope)) {
        return steps;
    }
    let blocks = Blocks::new(record, scopes);
    for &image in images {
        for bar in blocks.bars(record, &world.catalog.contents(image)) {
            if bar.block < known_blocks || bar.is_inferred {
                continue;
            }
            steps.push(match bar.from {
                Some(from) => Step::ExpireBy(image, from),
                None => Step::Close((image, holder)),
            });
        }
    }
    steps
}
