//! Narrows the copies that originals lead to. An original may have been sealed several times, for different people, and
//! every share link has its own copy.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::path::Path;

use image_cloud_base::id::{ImageId, UserId};
use image_cloud_base::protocol::rights::ViewBalance;

use super::error::{BatchError, is_temporary};
use super::files::stem;
use super::plan::{Entry, EntryKind, SkipReason};
use super::runner::run_in_order;
use super::scan::Scan;
use crate::api::{ClientError, new_request_id};
use crate::keystore::CatalogEntry;
use crate::sharing::names::fold_name;
use crate::sharing::{DecryptedShareLink, SealedImageFile, SharingError, UserSession};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PermissionChange {
    /// An original selects only the copies that were most likely meant.
    SetsViews,
    /// An original selects every copy for which the grantee has a permission.
    Revokes,
}

enum CopyState {
    Open(BTreeMap<UserId, ViewBalance>),
    /// It has expired permanently, or its key was retired.
    Closed,
    ModifiedRecord,
    Unavailable(ClientError),
}

impl Scan {
    /// Drops the copies that only a folder's originals lead to, and that no recipient can ever open again. Otherwise, each
    /// expired share link would make all later commands on the folder fail.
    pub async fn drop_closed_copies(&mut self, owner: &UserSession) {
        let inputs: BTreeSet<ImageId> = self.entries.iter().filter_map(own_image).collect();
        let found = self.entries.iter().filter(|entry| entry.folder.is_some()).flat_map(copies);
        let implied: Vec<ImageId> = found.filter(|image| !inputs.contains(image)).copied().collect();
        let states = self.query_copies(owner, &implied).await;
        self.retain_copies(|image| !matches!(states.get(image), Some(CopyState::Closed)), SkipReason::Closed);
    }

    /// Keeps the images that concern `grantee`, and returns the grantee's ID. If `grantee` is not a user, it is the name
    /// or number of one of the owner's share links.
    pub async fn narrow_to_grantee(
        &mut self,
        owner: &UserSession,
        grantee: &str,
        change: PermissionChange,
    ) -> Result<UserId, BatchError> {
        let user = match change {
            PermissionChange::SetsViews => owner.resolve_recipient(grantee).await,
            PermissionChange::Revokes => owner.resolve_user(grantee).await,
        };
        let user_error = match user {
            Ok(user) => {
                self.narrow_to_user(owner, user, change).await?;
                return Ok(user);
            }
            Err(error) => error,
        };
        let links = links_named(owner, grantee).await;
        if !links.is_empty() {
            return self.narrow_to_link(links, grantee, change);
        }
        if Path::new(grantee).is_file() && !matches!(user_error, SharingError::Call(_)) {
            return Err(BatchError::ImageAsUser { name: grantee.to_owned() });
        }
        Err(user_error.into())
    }

    async fn narrow_to_user(
        &mut self,
        owner: &UserSession,
        user: UserId,
        change: PermissionChange,
    ) -> Result<(), ClientError> {
        // For a user, a photo that is only in share links has not been sealed.
        for entry in &mut self.entries {
            if let EntryKind::Original { copies, .. } = &mut entry.kind {
                copies.retain(|image| self.catalog.get(image).is_some_and(|record| record.link.is_none()));
            }
        }
        if change == PermissionChange::SetsViews {
            self.drop_closed_copies(owner).await;
            self.prefer_namesakes();
        }

        // A copy that is an input itself is selected in any case.
        let mut selected: BTreeSet<ImageId> = self.entries.iter().filter_map(own_image).collect();
        // A folder may also hold photos that were sealed only for others, where there is nothing to revoke.
        let needs_copy = |entry: &Entry| entry.folder.is_none() || change == PermissionChange::SetsViews;
        let mut doubtful = BTreeSet::new();
        for entry in &self.entries {
            match copies(entry) {
                [only] if needs_copy(entry) => selected.extend([*only]),
                copies => doubtful.extend(copies.iter().copied()),
            }
        }
        let doubtful: Vec<ImageId> = doubtful.difference(&selected).copied().collect();
        let mut states = self.query_copies(owner, &doubtful).await;
        for image in doubtful {
            if concerns(user, change, states.remove(&image))? {
                selected.insert(image);
            }
        }

        for entry in &mut self.entries {
            let copies = copies(entry);
            if needs_copy(entry) && copies.len() > 1 && !copies.iter().any(|image| selected.contains(image)) {
                let copies = copies.iter().map(|image| describe_copy(*image, &self.catalog)).collect();
                entry.kind = EntryKind::Failed(BatchError::AmbiguousOriginal { path: entry.path.clone(), copies });
            }
        }
        self.retain_copies(|image| selected.contains(image), SkipReason::NotShared);
        Ok(())
    }

    /// Asks the cluster for the permissions of each copy. After the first request without a response, the others are
    /// missing from the result too.
    async fn query_copies(&self, owner: &UserSession, images: &[ImageId]) -> BTreeMap<ImageId, CopyState> {
        let mut states = BTreeMap::new();
        let query = |index: usize, _| self.query_copy(owner, images[index]);
        let collect = |index: usize, state: CopyState| {
            let is_unavailable = matches!(state, CopyState::Unavailable(_));
            states.insert(images[index], state);
            if is_unavailable { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        };
        let _ = run_in_order(images.len(), None, query, collect).await;
        states
    }

    async fn query_copy(&self, owner: &UserSession, image: ImageId) -> CopyState {
        let record = self.catalog.get(&image);
        let file = record.and_then(|record| SealedImageFile::from_catalog_entry(record, self.options.limits.clone()));
        let Some(file) = file else { return CopyState::ModifiedRecord };
        match owner.cluster.query_rights(owner.signer(), new_request_id(), &file.rights_query(u64::MAX)).await {
            Ok(info) => CopyState::Open(info.owned.map(|owned| owned.rights).unwrap_or_default()),
            Err(error) if error.problem_code().is_none_or(is_temporary) => CopyState::Unavailable(error),
            Err(_) => CopyState::Closed,
        }
    }

    fn narrow_to_link(
        &mut self,
        mut links: Vec<DecryptedShareLink>,
        name: &str,
        change: PermissionChange,
    ) -> Result<UserId, BatchError> {
        if change == PermissionChange::SetsViews {
            self.prefer_namesakes();
        }
        let mut reached: BTreeSet<ImageId> = self.entries.iter().filter_map(own_image).collect();
        reached.extend(self.entries.iter().flat_map(copies));
        links.retain(|link| link.rights.keys().any(|image| reached.contains(image)));
        if links.len() > 1 {
            let numbers = links.iter().map(|link| link.number.to_string()).collect();
            return Err(BatchError::AmbiguousLink { name: name.to_owned(), numbers });
        }
        let link = links.pop().ok_or_else(|| BatchError::NotInLink { name: name.to_owned() })?;

        let with_original: BTreeSet<ImageId> = self.entries.iter().flat_map(copies).copied().collect();
        for entry in &mut self.entries {
            let Some(image) = own_image(entry) else { continue };
            if link.rights.contains_key(&image) {
                continue;
            }
            entry.kind = if with_original.contains(&image) {
                EntryKind::Represented
            } else {
                EntryKind::Skipped(SkipReason::NotInLink)
            };
        }
        self.retain_copies(|image| link.rights.contains_key(image), SkipReason::NotInLink);
        Ok(link.id)
    }

    /// Drops copies from the originals. An original that loses all of them is skipped for `reason`.
    fn retain_copies(&mut self, keep: impl Fn(&ImageId) -> bool, reason: SkipReason) {
        for entry in &mut self.entries {
            if let EntryKind::Original { copies, .. } = &mut entry.kind
                && !copies.is_empty()
            {
                copies.retain(&keep);
                if copies.is_empty() {
                    entry.kind = EntryKind::Skipped(reason);
                }
            }
        }
    }

    /// Keeps only the copies with an original's name, if each of its names has one. A link's copy may have another
    /// extension.
    fn prefer_namesakes(&mut self) {
        let stem_of = |image: &ImageId| self.catalog.get(image).map(|record| stem(Path::new(&record.name)));
        for entry in &mut self.entries {
            let EntryKind::Original { hash: Some(hash), copies, .. } = &mut entry.kind else { continue };
            let Some(wanted_stems) = self.original_stems.get(hash) else { continue };
            let stems: BTreeSet<String> = copies.iter().filter_map(stem_of).collect();
            if wanted_stems.is_subset(&stems) {
                copies.retain(|image| stem_of(image).is_some_and(|stem| wanted_stems.contains(&stem)));
            }
        }
    }
}

/// Whether a change for `user` applies to a copy. In doubt, a copy is revoked, or fails by itself.
fn concerns(user: UserId, change: PermissionChange, state: Option<CopyState>) -> Result<bool, ClientError> {
    let revokes = change == PermissionChange::Revokes;
    match state {
        Some(CopyState::Open(rights)) => Ok(rights.get(&user).is_some_and(|balance| revokes || !balance.is_revoked)),
        Some(CopyState::Closed) => Ok(false),
        Some(CopyState::Unavailable(error)) if !revokes => Err(error),
        _ => Ok(revokes),
    }
}

async fn links_named(owner: &UserSession, name: &str) -> Vec<DecryptedShareLink> {
    if !owner.about.keeps_pictures {
        return Vec::new();
    }
    let mut links = owner.share_links().await.unwrap_or_default();
    let folded_name = Some(fold_name(name));
    links.retain(|link| link.name.as_deref().map(fold_name) == folded_name || link.number.to_string() == name);
    links
}

fn own_image(entry: &Entry) -> Option<ImageId> {
    match entry.kind {
        EntryKind::Sealed { image, .. } | EntryKind::Id(image) => Some(image),
        _ => None,
    }
}

fn copies(entry: &Entry) -> &[ImageId] {
    match &entry.kind {
        EntryKind::Original { copies, .. } => copies,
        _ => &[],
    }
}

fn describe_copy(image: ImageId, catalog: &BTreeMap<ImageId, CatalogEntry>) -> String {
    match catalog.get(&image).and_then(|record| record.file.as_ref()) {
        Some(path) => path.display().to_string(),
        None => image.to_string(),
    }
}
