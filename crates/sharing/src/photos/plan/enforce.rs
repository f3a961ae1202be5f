//! Plans to close the observed copies that are open in spite of a block.

use image_cloud_protocol::id::ImageId;

use super::Planner;
use crate::photos::entry::Scope;
use crate::photos::record::Holding;
use crate::photos::step::Step;

impl Planner<'_> {
    pub(super) fn enforce(&mut self) {
        let world = self.world;
        for &image in world.states.keys().filter(|image| world.can_open(**image)) {
            let steps = self.enforce_on(image);
            if !steps.is_empty() {
                self.plan.repairs.push(steps);
            }
        }
    }

    fn enforce_on(&mut self, image: ImageId) -> Vec<Step> {
        let world = self.world;
        let mut steps = Vec::new();
        let mut expiring = Vec::new();
        let mut has_unblocked_holder = false;
        for &holder in world.holders.keys().filter(|holder| world.permission((image, **holder)).is_active()) {
            let mut bars = self.bars(&self.scopes(holder), &world.catalog.contents(image));
            bars.retain(|bar| !bar.is_inferred);
            let is_revoked = bars.iter().any(|bar| bar.scope != Scope::Everyone);
            let expiry = bars.iter().map(|bar| bar.from.unwrap_or(world.now)).min();
            if is_revoked || self.has_reopened((image, holder)) {
                steps.push(Step::Close((image, holder)));
            } else if let Some(expiry) = expiry {
                expiring.push((holder, expiry));
            } else {
                has_unblocked_holder = true;
            }
        }

        // An expiry binds all holders of a copy, so one that has passed cannot spare those who got the photo back.
        if has_unblocked_holder {
            let expired = expiring.extract_if(.., |(_, expiry)| *expiry <= world.now);
            steps.extend(expired.map(|(holder, _)| Step::Close((image, holder))));
        }
        let current = world.state(image).and_then(|state| state.expires);
        let earliest = expiring.into_iter().map(|(_, expiry)| expiry).min();
        if let Some(expiry) = earliest.filter(|expiry| current.is_none_or(|current| *expiry < current)) {
            steps.push(Step::ExpireBy(image, expiry));
        }
        steps
    }

    /// Whether the holder has the very views that the log has closed, e.g. when the photo left an album.
    fn has_reopened(&self, holding: Holding) -> bool {
        let Some(balance) = self.world.permission(holding).actual else { return false };
        let is_closed = self.record.gifts.get(&holding).is_some_and(|gift| gift.is_closed);
        let has_no_later_grant = self.record.closed.get(&holding).is_some_and(|granted| balance.granted <= *granted);
        is_closed && has_no_later_grant && balance.left > 0
    }
}
