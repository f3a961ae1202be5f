//! Validates an album edit and runs it in two rounds: first the removals, which depend on nothing else, then the rest.
//!
//! Each round plans the work that makes the cluster match the album. An edit therefore also repairs what an interrupted
//! edit left undone, or what was lost when the cluster was restored from a backup.

use std::collections::BTreeSet;
use std::time::Duration;

use image_cloud_image::{ImageSizeLimits, PreviewKind};
use image_cloud_protocol::id::{ImageId, UserId};
use image_cloud_protocol::rights::MAX_RIGHTS;
use image_cloud_protocol::user::User;

use super::context::AlbumContext;
use super::selector::Removals;
use crate::album_record::AlbumRecord;
use crate::names::fold_name;
use crate::photos::Photos;
use crate::photos::entry::Contents;
use crate::photos::plan::{AlbumChanges, Command, Difference, Plan};
use crate::share::Sharer;
use crate::{
    AlbumRemoval, ImageSource, LinkRecipient, ShareError, ShareEventFn, ShareOutcome, ShareRequest, ShareWarning,
    UserSession,
};

/// Changes to an album. Start with [`AlbumEdit::default`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct AlbumEdit {
    /// Images to add. An image that the album already contains is skipped, and an edited one replaces its old version.
    pub add: Vec<ImageSource>,
    /// New or existing recipients, by name or ID, and their views per image. Without `add`, the views are refilled.
    pub to: Vec<(String, u64)>,
    /// Share links to create or change. One without views keeps its number. Without `add`, a number refills the views.
    pub links: Vec<LinkRecipient>,
    /// The time until those links expire. By default, a new link expires after 30 days and an existing one is unchanged.
    pub links_expire_in: Option<Duration>,
    /// What to remove: a user, a link by name or number, or an image by name, path or ID prefix.
    pub remove: Vec<String>,
    /// Whether to give back the added images, or without `add` those in the album, if you took them away. This
    /// applies to the recipients in `to` and `links`, or to all if there are none.
    pub restore: bool,
    /// Revokes all access and deletes the album. The other changes are then ignored.
    pub delete: bool,
    /// What recipients see of an image before they spend a view.
    pub preview: Option<PreviewKind>,
    /// Whether users get the photos' locations from now on. The album remembers this, and starts without them.
    pub keep_location: Option<bool>,
    pub limits: ImageSizeLimits,
}

impl AlbumEdit {
    fn has_removals(&self) -> bool {
        self.delete || !self.remove.is_empty()
    }

    fn only_removes(&self) -> bool {
        let adds = !self.add.is_empty() || !self.to.is_empty() || !self.links.is_empty();
        let changes_settings = self.preview.is_some() || self.keep_location.is_some();
        !adds && !changes_settings && !self.restore
    }
}

impl UserSession {
    /// Edits an album, or creates it if the edit adds images. Also completes earlier edits that were interrupted, and
    /// repeats those that a restore has undone. Waits while another share or album edit of this user runs.
    ///
    /// An image that cannot be shared does not affect the others. It is listed in [`ShareOutcome::failures`].
    ///
    /// # Errors
    /// Fails without changing anything if the album, a recipient, a link or an item to remove is invalid.
    pub async fn edit_album(
        &self,
        name: &str,
        edit: &AlbumEdit,
        on_event: &ShareEventFn<'_>,
    ) -> Result<ShareOutcome, ShareError> {
        let deletion = AlbumEdit { delete: true, limits: edit.limits.clone(), ..AlbumEdit::default() };
        let edit = if edit.delete { &deletion } else { edit };
        let mut request = ShareRequest {
            to: edit.to.clone(),
            expires_in: edit.links_expire_in,
            limits: edit.limits.clone(),
            ..ShareRequest::default()
        };
        let _lock = Sharer::new(self, &request, on_event).wait_for_other_commands().await?;
        let stored = self.album_store().find_album(name)?;
        let no_such_album = || ShareError::NoSuchAlbum { album: name.to_owned() };
        if !stored.exists && edit.add.is_empty() && !edit.delete {
            return Err(no_such_album());
        }
        request.preview = edit.preview.or(stored.record.album.preview);
        request.keep_location = edit.keep_location.unwrap_or(stored.record.album.keep_location);
        request.title = Some(stored.record.album.name.clone());
        let sharer = Sharer::new(self, &request, on_event);
        let recipients = sharer.validate_recipients().await?;
        let photos = Photos::open(self, &edit.limits).await?;
        photos.note_damage(stored.others_error);
        let users = recipients.iter().map(|(user, _)| user.clone()).collect();
        let mut context = AlbumContext::load(&sharer, &photos, (stored.record, stored.exists), users).await?;
        // A damaged local record must not prevent revoking access. It fails the edit after the removals.
        if !edit.has_removals() {
            photos.start_giving()?;
        }
        for link in &edit.links {
            let editor = sharer.new_link(link, photos.now()).await?;
            // An existing album may already have some of the images, so only its plan can tell.
            if !context.exists {
                editor.check_room(ImageSource::distinct(&edit.add).len())?;
            }
            photos.update(|world| world.add_links_named(&link.name));
        }
        let removals = context.resolve_removals(edit).await?;
        let mut readers: BTreeSet<&String> = removals.changes.album.recipients().map(|(name, _)| name).collect();
        readers.retain(|name| !removals.changes.remove_recipients.contains(*name));
        let has_new_recipients = recipients.iter().any(|(user, _)| !readers.contains(&user.name));
        readers.extend(recipients.iter().map(|(user, _)| &user.name));
        if has_new_recipients && readers.len() > MAX_RIGHTS {
            return Err(ShareError::TooManyRecipients);
        }

        if edit.has_removals() {
            photos.start_taking_away().await;
            context.observe().await?;
            let needs_repair = context.warn_about_differences();
            // Removing what is already gone is an error, unless the edit has something else to do.
            if removals.are_repeated() && edit.only_removes() && !needs_repair {
                if let Some(selector) = edit.remove.first().cloned() {
                    return Err(ShareError::NotInAlbum { selector, album: context.record().album.name });
                }
                if !context.exists {
                    return Err(no_such_album());
                }
            }
        }
        let result = context.run(edit, &recipients, removals).await;
        let stored = photos.finish().await.map_err(ShareError::RecordNotStored);
        Ok(sharer.finish(&photos, result.and(stored)))
    }
}

impl<'a> AlbumContext<'a> {
    fn plan(&self, changes: &AlbumChanges) -> Plan {
        self.execution.photos.plan(&Command::Album(changes), &self.execution.inputs)
    }

    /// Warns where the cluster differs from the album, and returns whether it does.
    fn warn_about_differences(&self) -> bool {
        let repairs = self.execution.photos.plan(&Command::Album(&self.no_changes()), &[]);
        let differences = self.describe_differences(&repairs, &[Difference::Excess, Difference::Lost]);
        let has_stale_list = self.execution.photos.read(|_, world| {
            repairs.links.iter().any(|update| update.id.is_some_and(|id| world.links[&id].copies != update.kept))
        });
        let needs_repair = !differences.is_empty() || has_stale_list;
        for difference in differences {
            self.execution.sharer.warn(ShareWarning::AlbumDiffered { difference });
        }
        needs_repair
    }

    async fn run(
        &mut self,
        edit: &'a AlbumEdit,
        recipients: &[(User, u64)],
        removals: Removals,
    ) -> Result<(), ShareError> {
        let photos = self.execution.photos;
        let removed: Vec<Contents> =
            photos.read(|_, world| removals.images().map(|image| world.catalog.contents(image)).collect());
        if edit.has_removals() {
            self.remove(removals, edit.delete).await?;
            photos.start_giving()?;
            if edit.delete {
                return Ok(());
            }
            photos.load_links().await?;
        }

        let sources: Vec<&ImageSource> = edit.add.iter().collect();
        let members = self.record().album.images;
        self.execution.read_inputs(&sources, &members).await?;
        self.observe().await?;
        photos.start_giving()?;
        photos.read_earlier_files(&self.execution.inputs)?;
        if !edit.has_removals() {
            self.warn_about_differences();
        }
        let changes = AlbumChanges {
            starts_over: !self.exists,
            set_recipients: recipients.iter().map(|(user, views)| (user.name.clone(), *views)).collect(),
            set_links: edit.links.clone(),
            link_expiry: edit.links_expire_in.map(|_| self.execution.sharer.request.link_expiry(photos.now())),
            preview: edit.preview,
            keep_location: edit.keep_location,
            refills: edit.add.is_empty(),
            restored: self.restored_contents(edit, &removed),
            ..self.no_changes()
        };
        self.add_and_share(&changes).await
    }

    async fn remove(&self, removals: Removals, deletes: bool) -> Result<(), ShareError> {
        let sharer = self.execution.sharer;
        let mut plan = self.plan(&removals.changes);
        // A command that has passed the first raise of the fence must find the blocks before anything is closed.
        self.execution.photos.log(std::mem::take(&mut plan.entries))?;
        self.execution.photos.start_taking_away().await;
        self.execution.restrict(&mut plan).await?;
        for removal in removals.reports {
            sharer.report_removal(removal);
        }
        self.warn_about_other_links(&removals.changes);
        self.execution.give_all(&plan).await?;
        if deletes {
            sharer.session.album_store().mark_album_deleted(&self.record().album.name)?;
            sharer.report_removal(AlbumRemoval::Album);
        }
        Ok(())
    }

    /// Warns about the links outside the album that still open its photos for a name which `changes` removes.
    fn warn_about_other_links(&self, changes: &AlbumChanges) {
        let photos = self.execution.photos;
        let AlbumRecord { album, state } = &changes.album;
        let other_links: Vec<UserId> = photos.read(|_, world| {
            let link_names = changes.remove_links.iter().filter_map(|id| world.link_name(*id));
            let names: BTreeSet<String> =
                link_names.chain(changes.remove_recipients.iter().cloned()).map(|name| fold_name(&name)).collect();
            let named = world.links.iter().filter(|(_, link)| names.contains(&fold_name(&link.name)));
            named
                .map(|(id, _)| *id)
                .filter(|id| !state.links.contains_key(id) && !state.former_links.contains(id))
                .collect()
        });
        for link in other_links.into_iter().filter_map(|id| photos.link(id)) {
            let images = photos.read(|record, world| {
                let photo_of = |image: &ImageId| record.photo(&world.catalog.contents(*image));
                let in_album: BTreeSet<_> = album.images.iter().map(photo_of).collect();
                link.rights.iter().filter(|(copy, views)| views.left > 0 && in_album.contains(&photo_of(copy))).count()
            });
            if images > 0 {
                let name = link.name.unwrap_or_default();
                self.execution.sharer.warn(ShareWarning::OtherLinkOpen { name, link: link.number, images });
            }
        }
    }

    /// Returns the contents whose blocks the edit lifts. That includes a photo that it removes and adds again.
    fn restored_contents(&self, edit: &AlbumEdit, removed: &[Contents]) -> BTreeSet<Contents> {
        let members = self.record().album.images;
        self.execution.photos.read(|record, world| {
            if edit.restore && edit.add.is_empty() {
                return members.iter().map(|image| world.catalog.contents(*image)).collect();
            }
            let removed = record.photos_of(removed);
            let is_restored = |contents: &&Contents| {
                edit.restore || record.photo(contents).is_some_and(|photo| removed.contains(&photo))
            };
            self.execution.inputs.iter().map(|input| &input.contents).filter(is_restored).cloned().collect()
        })
    }

    async fn add_and_share(&mut self, changes: &AlbumChanges) -> Result<(), ShareError> {
        let sharer = self.execution.sharer;
        let mut plan = self.plan(changes);
        while !plan.to_encrypt.is_empty() {
            let execution = &self.execution;
            let results =
                sharer.for_each(&plan.to_encrypt, async |input| execution.encrypt_for_album(*input).await).await?;
            let mut failed = Vec::new();
            for (&input, result) in plan.to_encrypt.iter().zip(results) {
                match result {
                    Ok(image) => self.execution.inputs[input].files.push(image),
                    Err(error) => {
                        sharer.fail(Some(self.execution.inputs[input].label.clone()), error);
                        failed.push(input);
                    }
                }
            }
            self.execution.drop_inputs(&failed);
            plan = self.plan(changes);
        }
        let execution = &self.execution;
        while !plan.to_clean.is_empty() {
            execution.make_stand_ins(&plan).await?;
            plan = self.plan(changes);
        }
        if !self.exists && execution.inputs.is_empty() {
            // Every image failed, so do not create an empty album.
            return Ok(());
        }

        execution.restrict(&mut plan).await?;
        for &(image, input) in &plan.replaced {
            let input = &execution.inputs[input];
            let is_edit = execution.photos.read(|_, world| world.catalog.contents(image) != input.contents);
            let selector = format!("the previous {} of {}", if is_edit { "version" } else { "copy" }, input.name);
            sharer.report_removal(AlbumRemoval::Image { selector, image });
        }
        for (image, user) in &plan.undeliverable {
            let error = ShareError::RecipientGone { user: user.clone(), album: changes.album.album.name.clone() };
            sharer.fail(Some(execution.photos.name(*image)), error);
        }
        let result = execution.give_all(&plan).await;
        if !changes.album.state.pending_offers.is_empty() {
            execution.save_album(self.record())?;
        }
        result
    }
}
