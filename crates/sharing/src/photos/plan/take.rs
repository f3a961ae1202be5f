//! Plans `revoke`, `expire` and `returns`. The first two record a block, and apply it to every copy of the named photos
//! and of related ones. The named copies come first, in case the command is interrupted.

use std::collections::{BTreeMap, BTreeSet};

use image_cloud_protocol::id::ImageId;
use image_cloud_protocol::rights::ImageRightsAction;
use image_cloud_protocol::user::UnixMillis;

use super::{Change, Planner, Unmatched};
use crate::photos::entry::{Block, Contents, Entry, Scope};
use crate::photos::step::Step;

impl Planner<'_> {
    pub(super) fn revoke(&mut self, scope: &Scope, recorded: &BTreeSet<Contents>) {
        let world = self.world;
        for reached in self.block(scope, None, recorded) {
            let image = reached.image;
            // Only the cluster knows which link holds an image from another computer.
            let links =
                world.links.iter().filter(|(id, link)| world.holders.contains_key(id) && link.copies.contains(&image));
            let mut holders: Vec<_> = links.map(|(id, _)| *id).collect();
            if holders.is_empty() && world.catalog.link(image).is_none() {
                holders = world.holders_of(image);
            }
            for holder in holders {
                let steps = vec![Step::Close((image, holder))];
                self.plan.changes.push(Change { holder: Some(holder), steps, ..reached });
            }
        }
    }

    pub(super) fn expire(&mut self, at: Option<UnixMillis>, recorded: &BTreeSet<Contents>) {
        let inputs = self.inputs;
        self.lift(&[Scope::Everyone], &Scope::Everyone, inputs.iter().map(|input| &input.contents));
        let Some(at) = at else {
            self.note_unencrypted_inputs();
            self.act_on_selected(ImageRightsAction::Expire { at: None });
            return;
        };
        let all = self.block(&Scope::Everyone, Some(at).filter(|at| *at > self.world.now), recorded);
        let selected = self.act_on_selected(ImageRightsAction::Expire { at: Some(at) });
        for reached in all {
            if !selected.contains(&reached.image) && self.world.is_in_use(reached.image) {
                self.plan.changes.push(Change { steps: vec![Step::ExpireBy(reached.image, at)], ..reached });
            }
        }
    }

    pub(super) fn allow_returns(&mut self, allowed: bool) {
        self.note_unencrypted_inputs();
        self.act_on_selected(ImageRightsAction::AllowReturns { allowed });
    }

    fn note_unencrypted_inputs(&mut self) {
        for (index, input) in self.inputs.iter().enumerate() {
            if self.world.catalog.copies(&input.contents).next().is_none() {
                self.plan.unmatched.insert(index, Unmatched::NotEncrypted);
            }
        }
    }

    /// Plans an action that may widen access, on the inputs and the copies of the originals. Returns those copies.
    fn act_on_selected(&mut self, action: ImageRightsAction) -> BTreeSet<ImageId> {
        let (inputs, catalog) = (self.inputs, &self.world.catalog);
        let mut selected: BTreeMap<ImageId, usize> =
            inputs.iter().enumerate().filter_map(|(index, input)| Some((input.encrypted?, index))).collect();
        let with_own_file: BTreeSet<&Contents> = selected.values().map(|index| &inputs[*index].contents).collect();
        let mut visited = BTreeSet::new();
        for (index, input) in inputs.iter().enumerate().filter(|(_, input)| input.encrypted.is_none()) {
            // A folder with its own file of the photo does not widen access in another folder.
            let skips_files = input.is_in_folder && with_own_file.contains(&input.contents);
            if !visited.insert((&input.contents, skips_files)) {
                continue;
            }
            for image in catalog.copies(&input.contents).filter(|image| self.world.is_in_use(*image)) {
                if !skips_files || catalog.link(image).is_some() {
                    selected.entry(image).or_insert(index);
                }
            }
        }
        for (&image, &index) in &selected {
            let is_named = inputs[index].encrypted.is_some() && !inputs[index].is_in_folder;
            let steps = vec![Step::Act { image, action, is_optional: !is_named }];
            self.plan.changes.push(Change { image, holder: None, input: Some(index), is_related: false, steps });
        }
        selected.into_keys().collect()
    }

    /// Records a block on the inputs and on `recorded`, and returns a change without steps for each copy that it reaches.
    fn block(&mut self, scope: &Scope, from: Option<UnixMillis>, recorded: &BTreeSet<Contents>) -> Vec<Change> {
        let (inputs, world) = (self.inputs, self.world);
        let mut photos = self.record.photos_of(inputs.iter().map(|input| &input.contents).chain(recorded));
        let mut related = self.record.related(&photos);

        // An argument that leads to no copy at all is probably a mistake.
        let has_copies = |photo: &usize| !world.copies_of(&self.record, &BTreeSet::from([*photo])).is_empty();
        let with_copies: BTreeSet<usize> = photos.iter().chain(&related).copied().filter(has_copies).collect();
        if !photos.is_subset(&with_copies) {
            let index = self.record.index_of(&with_copies);
            for (position, input) in inputs.iter().enumerate() {
                let Some(photo) = self.record.photo(&input.contents) else { continue };
                if !with_copies.contains(&photo) && index.related_to(&self.record, photo).is_empty() {
                    self.plan.unmatched.insert(position, Unmatched::NotEncrypted);
                    if !input.is_in_folder {
                        photos.remove(&photo);
                    }
                }
            }
            related = self.record.related(&photos);
        }
        if photos.is_empty() {
            return Vec::new();
        }
        let block = Block::new(scope.clone(), from, self.record.versions_of(&photos));
        self.log(Entry::Block(Block { related: self.record.versions_of(&related), ..block }));

        let change = |image, input, is_related| Change { image, holder: None, input, is_related, steps: Vec::new() };
        let mut reached = Vec::new();
        for (index, input) in inputs.iter().enumerate() {
            reached.extend(input.encrypted.map(|image| change(image, Some(index), false)));
        }
        let mut visited = BTreeSet::new();
        for (index, input) in inputs.iter().enumerate() {
            if input.encrypted.is_none() && visited.insert(&input.contents) {
                reached.extend(world.catalog.copies(&input.contents).map(|image| change(image, Some(index), false)));
            }
        }
        for (photos, is_related) in [(&photos, false), (&related, true)] {
            let copies = world.copies_of(&self.record, photos);
            reached.extend(copies.into_iter().map(|image| change(image, None, is_related)));
        }
        let mut listed = BTreeSet::new();
        reached.retain(|copy| listed.insert(copy.image));
        reached
    }
}
