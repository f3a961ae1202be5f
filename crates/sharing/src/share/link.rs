//! Creates and changes share links, as a plan requires. Images are prepared once for all links and uploaded a few at a
//! time. A link's changes are collected in a *draft*, and take effect when that is committed.

use std::collections::BTreeMap;

use image_cloud_protocol::id::{ImageId, UserId};
use image_cloud_protocol::problem_details::ProblemCode;
use image_cloud_protocol::rights::{MAX_VIEWS, ViewBalance};
use image_cloud_protocol::user::UnixMillis;
use parking_lot::Mutex;

use super::{Execution, LinkChange, LinkRecipient, ShareError, ShareWarning, SharedLink, Sharer, blocking};
use crate::allowance::Allowance;
use crate::names::fold_name;
use crate::photos::plan::{LinkCopy, LinkUpdate};
use crate::photos::step::{Step, Views};
use crate::{ShareLinkEditor, ShareLinkImageCopy, ShareLinkOptions};

struct Draft<'a> {
    update: &'a LinkUpdate,
    editor: ShareLinkEditor<'a>,
    until: UnixMillis,
    /// The planned copies that fit into the link.
    to_add: &'a [LinkCopy],
    uploaded: Mutex<Vec<Uploaded<'a>>>,
}

struct Uploaded<'a> {
    planned: &'a LinkCopy,
    copy: ImageId,
    warnings: Vec<ShareWarning>,
}

impl<'a> Sharer<'a> {
    /// Starts a new, empty link, which also checks that it can be created.
    pub async fn new_link(
        &self,
        recipient: &LinkRecipient,
        now: UnixMillis,
    ) -> Result<ShareLinkEditor<'a>, ShareError> {
        let options = ShareLinkOptions::new(&recipient.name, recipient.views, self.request.link_expiry(now));
        Ok(self.session.new_share_link(&options).await?)
    }
}

impl Execution<'_> {
    pub(super) async fn update_links(&self, updates: &[LinkUpdate], known_blocks: usize) -> Result<(), ShareError> {
        let mut drafts = Vec::new();
        for update in updates {
            match self.draft(update).await {
                Ok(draft) => drafts.push(draft),
                Err(error) => self.report_link_error(update, error),
            }
        }
        let mut by_source: BTreeMap<_, Vec<(&Draft<'_>, &LinkCopy)>> = BTreeMap::new();
        for draft in &drafts {
            for planned in draft.to_add {
                by_source.entry((planned.input, planned.image)).or_default().push((draft, planned));
            }
        }
        let uploads: Vec<_> = by_source.into_values().collect();
        let results = self.sharer.for_each(&uploads, async |targets| self.upload_to_links(targets).await).await?;
        for (targets, result) in uploads.iter().zip(results) {
            if let Err(error) = result {
                let (_, planned) = targets[0];
                let is_requested = planned.input.is_some() || targets.iter().any(|(draft, _)| draft.update.is_named);
                self.report_failure(self.label(planned.input, planned.image), error, is_requested);
            }
        }
        for draft in drafts {
            let update = draft.update;
            match self.commit(draft, known_blocks).await {
                Err(error) if is_only_pruning(update) => self.report_link_error(update, error),
                result => result?,
            }
        }
        Ok(())
    }

    async fn draft<'u>(&'u self, update: &'u LinkUpdate) -> Result<Draft<'u>, ShareError> {
        let request = self.sharer.request;
        let views = update.recipient.views;
        let now = self.photos.now();
        // The views change first, because they do not depend on the link's list, which may be lost.
        self.run_each(&Vec::from_iter(update.steps.iter().map(|step| vec![step.clone()]))).await?;
        let (mut editor, until) = match update.id.and_then(|id| self.photos.link(id)) {
            Some(link) => (self.photos.session.open_share_link(&link, views, update.replaces_list).await?, link.until),
            None => (self.sharer.new_link(&update.recipient, now).await?, request.link_expiry(now)),
        };
        let until = update.new_expiry.unwrap_or(until);
        editor.set_expiry(until)?;
        editor.retain(|copy| update.kept.contains(&copy));
        if update.changes_views {
            editor.set_view_limit(views);
        }
        editor.set_title(request.title.as_deref());
        editor.set_preview(request.preview);
        // If the new images do not fit into the link, add none of them, but still make the other changes.
        let mut to_add = &update.added[..];
        if let Err(error) = editor.check_room(to_add.len()) {
            self.report_link_error(update, error.into());
            to_add = &[];
        }
        Ok(Draft { update, editor, until, to_add, uploaded: Mutex::default() })
    }

    /// Adds one image to some links.
    async fn upload_to_links<'d>(&self, targets: &[(&Draft<'d>, &'d LinkCopy)]) -> Result<(), ShareError> {
        let (_, source) = targets[0];
        let image = self.prepare_link_copy(source).await?;
        let warnings: Vec<ShareWarning> = image.warnings().iter().cloned().map(ShareWarning::LinkImage).collect();
        for &(draft, planned) in targets {
            let copy = draft.editor.add(&image, &self.sharer.request.limits).await.map_err(|error| {
                match error.problem_code() {
                    // The cluster accepts no more uploads, so the remaining images would fail too.
                    Some(ProblemCode::StorageFull | ProblemCode::Conflict) => ShareError::LinkStorage(error),
                    _ => ShareError::Sharing(error),
                }
            })?;
            draft.uploaded.lock().push(Uploaded { planned, copy, warnings: warnings.clone() });
        }
        warnings.into_iter().for_each(|warning| self.sharer.warn(warning));
        Ok(())
    }

    /// Returns the version of an image that links serve, usually a screen-sized JPEG.
    async fn prepare_link_copy(&self, planned: &LinkCopy) -> Result<ShareLinkImageCopy, ShareError> {
        let original_input = planned.input.filter(|input| self.inputs[*input].encrypted.is_none());
        let own_copy = planned.input.filter(|input| self.sources[*input].is_own_copy());
        let encrypted = planned.image.or(own_copy.and_then(|input| self.inputs[input].encrypted));
        let mut decrypted = None;
        let (name, original) = match (original_input, encrypted) {
            (Some(input), _) => (self.sources[input].name.clone(), self.read_original(input).await?),
            (None, Some(image)) => {
                let (file, _) = self.read_copy(image).await?;
                let name = self.photos.name(image);
                decrypted = self.photos.read(|_, world| world.catalog.get(image).cloned());
                (name, self.photos.session.open_as_owner(&file).await?.into())
            }
            (None, None) => {
                return Err(ShareError::LinkToEncrypted { image: self.label(planned.input, None).unwrap_or_default() });
            }
        };
        let send_original = self.sharer.request.send_originals;
        let limits = self.sharer.request.limits.clone();
        let copy = blocking(move || ShareLinkImageCopy::from_original(&name, original, send_original, &limits)).await?;
        Ok(copy.decrypted_from(decrypted.as_ref()))
    }

    async fn commit(&self, draft: Draft<'_>, known_blocks: usize) -> Result<(), ShareError> {
        let Draft { update, mut editor, until, uploaded, .. } = draft;
        let (photos, id) = (self.photos, editor.id());
        let uploaded = uploaded.into_inner();
        if editor.images().is_empty() && !update.added.is_empty() {
            // The failures that were reported explain why there is no link.
            return Ok(());
        }
        self.record_link(update, id, until, &uploaded)?;
        let copies: Vec<ImageId> = editor.images().into_iter().map(|(copy, _)| copy).collect();
        let limited = uploaded.iter().filter(|uploaded| uploaded.planned.views.is_some());
        editor.count_views_of(&limited.map(|uploaded| uploaded.copy).collect());
        editor.fence = photos.latest_fence();
        let link = editor.commit().await?.link;

        // A commit gives every new copy the link's full views and lifetime.
        let mut steps: Vec<Step> = update.limits.iter().map(|&(copy, until)| Step::ExpireBy(copy, until)).collect();
        for &Uploaded { planned, copy, .. } in &uploaded {
            steps.extend(planned.views.map(|views| Step::SetViews((copy, id), Views::Exactly(views))));
            steps.extend(planned.until.map(|until| Step::ExpireBy(copy, until)));
        }
        photos.note_link(id, &update.recipient.name, &copies);
        let result = self.run_each(&Vec::from_iter(steps.into_iter().map(|step| vec![step]))).await;
        photos.yield_to_new_blocks(known_blocks, id, &copies).await?;
        result?;
        let album = self.album.lock().clone();
        if let Some(mut record) = album {
            photos.session.album_store().save_album_link_id(&record.album, link.number, id)?;
            record.list_link(link.number, id);
            self.save_album(record)?;
        }

        let mut added: Vec<ImageId> = uploaded.iter().filter_map(|uploaded| uploaded.planned.image).collect();
        added.sort();
        let mut warnings: Vec<ShareWarning> = uploaded.into_iter().flat_map(|uploaded| uploaded.warnings).collect();
        let change = match update.id {
            None => {
                warnings.extend((!link.is_public).then_some(ShareWarning::LinkNotPublic));
                LinkChange::Created
            }
            Some(_) if update.changes_views => LinkChange::Reset,
            Some(_) => LinkChange::Renewed,
        };
        let LinkRecipient { name: recipient, views } = update.recipient.clone();
        let link = SharedLink {
            change,
            number: link.number,
            recipient,
            url: link.url,
            is_public: link.is_public,
            views,
            until,
            image_count: copies.len(),
            warnings,
        };
        if update.is_named {
            self.sharer.report_link(link.clone());
        }
        if update.id.is_some() && !added.is_empty() {
            self.sharer.report_link(SharedLink { change: LinkChange::Extended(added), ..link });
        }
        Ok(())
    }

    /// Records an album's link before its commit, so that the next edit finds it even if this one is interrupted.
    fn record_link(
        &self,
        update: &LinkUpdate,
        id: UserId,
        until: UnixMillis,
        uploaded: &[Uploaded<'_>],
    ) -> Result<(), ShareError> {
        let Some(mut record) = self.album.lock().clone() else { return Ok(()) };
        let state = record.state.links.entry(id).or_default();
        state.name = fold_name(&update.recipient.name);
        state.views = update.recipient.views;
        state.until = Some(until);
        let initial_balance = ViewBalance::with_views(state.views.unwrap_or(MAX_VIEWS));
        for &Uploaded { planned, copy, .. } in uploaded {
            state.copies.extend(planned.image.map(|image| (image, copy)));
            if let Some(views) = planned.views {
                let balance = Allowance::Views(views).applied_to(initial_balance);
                self.photos.session.identity.note_permission(copy, id, balance)?;
            }
        }
        self.save_album(record)
    }

    /// Reports an error that concerns a whole link instead of one image.
    fn report_link_error(&self, update: &LinkUpdate, error: ShareError) {
        match update.id.and_then(|id| self.photos.link(id)) {
            Some(link) if is_only_pruning(update) => {
                self.sharer.warn(ShareWarning::LinkListNotUpdated { link: link.number, reason: error.to_string() });
            }
            _ => {
                let is_requested =
                    update.is_named || update.changes_preview || update.added.iter().any(|copy| copy.input.is_some());
                self.report_failure(None, error, is_requested);
            }
        }
    }
}

/// Whether the update only removes copies, whose views are revoked already.
fn is_only_pruning(update: &LinkUpdate) -> bool {
    !update.is_named
        && !update.changes_preview
        && update.added.is_empty()
        && update.steps.is_empty()
        && update.new_expiry.is_none()
}
