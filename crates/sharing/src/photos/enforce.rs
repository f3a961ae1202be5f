//! Applies the blocks again that `history.rs` has put in doubt. `plan/enforce.rs` decides what to close.

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt, TryStreamExt, stream};
use image_cloud_client::api::ClientError;
use image_cloud_protocol::id::UserId;

use super::Photos;
use super::entry::Contents;
use super::plan::{Command, plan};
use super::step::Step;
use super::warning::RecordWarning;
use super::world::{Holder, World};
use crate::SharingError;
use crate::permissions::MAX_CONCURRENT_QUERIES;

impl Photos<'_> {
    pub(super) async fn enforce(&self) -> Result<(), SharingError> {
        let contents = self.with_log(|log| log.history.to_enforce.clone());
        if contents.is_empty() {
            return Ok(());
        }
        self.load_links().await?;
        let world = self.observe_every_holder(&contents).await?;
        let repairs = self.read(|record, _| plan(&Command::Enforce, &[], record, &world)).repairs;

        // The steps act on the latest balances, which the command must not mistake for its own observations.
        let observed = self.update(|own| std::mem::replace(&mut own.states, world.states));
        let runs: Vec<_> = repairs.iter().map(|steps| self.run(steps, None)).collect();
        let results: Vec<_> = stream::iter(runs).buffer_unordered(MAX_CONCURRENT_QUERIES).collect().await;
        self.update(|own| own.states = observed);
        results.into_iter().try_for_each(|result| result.map(drop))?;

        let closed: BTreeSet<_> = repairs.iter().flatten().filter_map(Step::depends_on).collect();
        if !closed.is_empty() {
            self.warn(RecordWarning::ClosedAgain { names: closed.into_iter().map(|image| self.name(image)).collect() });
        }
        let result = self.with_log(|log| log.append_enforced(contents));
        self.note_damage(result.err());
        Ok(())
    }

    /// Returns a world with every copy of these photos, and with everyone who has views of one.
    async fn observe_every_holder(&self, contents: &BTreeSet<Contents>) -> Result<World, SharingError> {
        let (mut world, images) =
            self.read(|record, world| (world.clone(), world.copies_of(record, &record.photos_of(contents))));
        let query = |image| async move { Ok::<_, ClientError>((image, self.query(image).await?)) };
        let queries: Vec<_> = images.into_iter().map(query).collect();
        world.states = stream::iter(queries).buffer_unordered(MAX_CONCURRENT_QUERIES).try_collect().await?;

        let ids: BTreeSet<UserId> =
            world.states.values().flatten().flat_map(|state| state.rights.keys()).copied().collect();
        world.holders = BTreeMap::new();
        for id in ids {
            if let Some(link) = world.links.get(&id) {
                world.holders.insert(id, Holder { name: link.name.clone(), is_link: true });
            } else if world.link_name(id).is_none() {
                // A user whom a restore has removed can register again, and then has the views in the header.
                let user = self.session.find_user(&id.to_string()).await?;
                let name = user.map_or_else(|| id.to_string(), |user| user.name);
                world.holders.insert(id, Holder { name, is_link: false });
            }
        }
        Ok(world)
    }
}
