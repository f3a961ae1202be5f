//! No user gets a photo's location, unless the owner asks for that.
//!
//! A new copy is encrypted without the location. An existing one may have it: it may come from `encrypt`, an earlier
//! release, or a command that kept the location. Those who already have such a copy keep it. Everyone else gets its
//! *stand-in*, a copy of the same contents without the location.

use image_cloud_protocol::id::ImageId;

use super::give::Wish;
use super::{Cleaning, Planner, Target};

impl Planner<'_> {
    /// Returns what the user gets in place of `target`, or `None` if that does not exist yet or cannot be made.
    pub(super) fn protect_location(&mut self, target: Target, wish: &Wish<'_>, cleaning: Cleaning) -> Option<Target> {
        let Target::Existing(image) = target else { return Some(target) };
        let input = cleaning.input.map(|index| &self.inputs[index]);
        let is_named = input.is_some_and(|input| input.encrypted == Some(image) && !input.is_in_folder);
        let has_open_gift = self.gift(Some(image), wish.holder).is_some_and(|gift| !gift.is_closed);
        let is_recipient = wish.current == Some(image) && has_open_gift;
        // The hint for a withheld photo may name its encrypted file, which is no request for the location.
        let is_sent_as_it_is = is_named && !self.restores;
        if self.keeps_location || is_sent_as_it_is || is_recipient || !self.world.catalog.may_have_location(image) {
            return Some(target);
        }

        if let Some(stand_in) = self.world.stand_ins.get(&image) {
            return stand_in.map(Target::Existing);
        }
        self.plan.to_clean.entry(image).or_insert(cleaning).is_requested |= cleaning.is_requested;
        None
    }

    /// Whether the owner asks for the location, and the copy has lost it.
    pub(super) fn lacks_location(&self, image: ImageId) -> bool {
        self.keeps_location && self.world.catalog.is_cleaned(image)
    }
}
