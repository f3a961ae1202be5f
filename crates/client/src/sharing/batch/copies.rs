//! Chooses which encrypted images a command applies to when the user names an original (an unencrypted photo).
//!
//! Each image that was sealed (encrypted) from an original is a *copy* of it. An original may have been sealed several
//! times, for different people, and every share link has its own copy. The scan finds all copies, and this module
//! narrows them down to those of the *grantee*: the user or share link whose permission the command changes.
//!
//! A [`Scan`] has one entry per input. An entry's `folder` is set if the file was found in a folder, instead of being
//! named by the user. The cluster treats a share link like a user, so every grantee has a [`UserId`].

mod namesakes;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::path::Path;

use image_cloud_base::id::{ImageId, UserId};
use image_cloud_base::protocol::rights::ViewBalance;

use super::error::{BatchError, is_temporary};
use super::files::stem;
use super::plan::{Entry, EntryKind, SkipReason, id_prefix};
use super::runner::run_in_order;
use super::scan::Scan;
use crate::api::ClientError;
use crate::keystore::CatalogEntry;
use crate::sharing::names::fold_name;
use crate::sharing::{DecryptedShareLink, SealedImageFile, SharingError, UserSession};

/// What a command does to the grantee's permissions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PermissionChange {
    /// The command sets a number of views. To avoid granting too much, it applies only to the copies that the user most
    /// likely meant.
    SetsViews,
    /// The command sets the views to zero. That cannot grant too much, so it also reaches the files in other folders.
    ClearsViews,
    /// The command revokes access. It applies to every copy for which the grantee has a permission.
    Revokes,
}

/// The user or share link whose permissions a command changes, and what the command leaves out.
#[non_exhaustive]
pub struct Grantee {
    pub id: UserId,
    /// The images that only a share link with the user's name holds, with that link's ID and number.
    pub link_by_image: BTreeMap<ImageId, (UserId, u64)>,
    /// See [`Scan::skip_files_elsewhere`].
    pub skipped_files: Vec<String>,
    /// Warnings about the share links that stay open.
    pub warnings: Vec<String>,
}

impl Grantee {
    fn new(id: UserId) -> Grantee {
        Grantee { id, link_by_image: BTreeMap::new(), skipped_files: Vec::new(), warnings: Vec::new() }
    }
}

/// The result of asking the cluster about a copy.
enum CopyState {
    /// The copy is usable, and has these permissions.
    Open(BTreeMap<UserId, ViewBalance>),
    /// The copy has expired permanently, or its key was retired.
    Closed,
    /// The local catalog has no valid header with which to ask.
    InvalidRecord,
    /// The request failed for a reason that may be temporary.
    Unavailable(ClientError),
}

impl Scan {
    /// Drops the copies that no recipient can ever open again. Otherwise, each expired share link would make all later
    /// commands on a folder fail. Checks only the copies of originals in folders, and no copy that is an input itself.
    pub async fn drop_closed_copies(&mut self, owner: &UserSession) {
        let inputs: BTreeSet<ImageId> = self.entries.iter().filter_map(sealed_input).collect();
        let copies_in_folders = self.entries.iter().filter(|entry| entry.folder.is_some()).flat_map(copies_of);
        let copies_to_check: Vec<ImageId> =
            copies_in_folders.filter(|image| !inputs.contains(image)).copied().collect();
        let states = self.query_copies(owner, &copies_to_check).await;
        self.retain_copies(|image| !matches!(states.get(image), Some(CopyState::Closed)), SkipReason::Closed);
    }

    /// Keeps a command on one folder from widening access in another. If an original in a folder has a sealed file
    /// among the inputs, drops its other sealed files, and returns their names. The copies in share links stay.
    pub fn skip_files_elsewhere(&mut self) -> Vec<String> {
        let inputs: BTreeSet<ImageId> = self.entries.iter().filter_map(sealed_input).collect();
        let input_files = &self.headers;
        let mut skipped = Vec::new();
        for entry in &mut self.entries {
            let EntryKind::Original { hash: Some(hash), copies, .. } = &mut entry.kind else { continue };
            let has_input_file = copies.iter().any(|image| input_files.contains_key(image));
            if !has_input_file || self.named_originals.contains(hash) {
                continue;
            }
            for image in std::mem::take(copies) {
                let Some(record) = self.catalog.get(&image) else { continue };
                if inputs.contains(&image) || record.link.is_some() {
                    copies.push(image);
                } else {
                    // The file may have been moved or replaced, so give the ID too.
                    let path = record.file.as_deref().unwrap_or_else(|| Path::new(&record.name));
                    skipped.push(format!("{} ({})", path.display(), id_prefix(image)));
                }
            }
        }
        skipped
    }

    /// Keeps the images that concern the grantee. If `name` is not a user, it is the name or number of one of the
    /// owner's share links.
    pub async fn narrow_to_grantee(
        &mut self,
        owner: &UserSession,
        name: &str,
        change: PermissionChange,
    ) -> Result<Grantee, BatchError> {
        let user_lookup = match change {
            PermissionChange::SetsViews | PermissionChange::ClearsViews => owner.resolve_recipient(name).await,
            PermissionChange::Revokes => owner.resolve_user(name).await,
        };
        let user_error = match user_lookup {
            Ok(user) => return Ok(self.narrow_to_user(owner, user, name, change).await?),
            Err(error) => error,
        };
        let links = links_named(owner, name).await.unwrap_or_default();
        if !links.is_empty() {
            return self.narrow_to_link(links, name, change).map(Grantee::new);
        }
        // A grantee that is a file suggests misplaced arguments, unless the lookup itself failed.
        let has_request_failed = matches!(user_error, SharingError::Call(_));
        if Path::new(name).is_file() && !has_request_failed {
            return Err(BatchError::ImageAsUser { name: name.to_owned() });
        }
        Err(user_error.into())
    }

    async fn narrow_to_user(
        &mut self,
        owner: &UserSession,
        user: UserId,
        name: &str,
        change: PermissionChange,
    ) -> Result<Grantee, ClientError> {
        let mut grantee = Grantee::new(user);
        if change != PermissionChange::SetsViews {
            match links_named(owner, name).await {
                Ok(links) => self.include_namesakes(owner, &links, name, change, &mut grantee).await,
                // The user's access must end in any case.
                Err(error) => grantee.warnings.push(format!("cannot check for a share link named {name}: {error}")),
            }
        }
        // Any other copies in share links do not concern a user.
        let is_for_users = |image: &ImageId| self.catalog.get(image).is_some_and(|record| record.link.is_none());
        for entry in &mut self.entries {
            if let EntryKind::Original { copies, .. } = &mut entry.kind {
                copies.retain(|image| is_for_users(image) || grantee.link_by_image.contains_key(image));
            }
        }
        if change != PermissionChange::Revokes {
            self.drop_closed_copies(owner).await;
            if change == PermissionChange::SetsViews {
                grantee.skipped_files = self.skip_files_elsewhere();
            }
            self.prefer_copies_with_same_name();
        }

        // A copy that is an input itself is selected in any case.
        let mut selected: BTreeSet<ImageId> = self.entries.iter().filter_map(sealed_input).collect();
        selected.extend(grantee.link_by_image.keys());
        // If the user expects an original to match and it has only one copy, that copy is selected too. Any other copy
        // is selected only if its permissions in the cluster concern the grantee.
        let mut undecided = BTreeSet::new();
        for entry in &self.entries {
            match copies_of(entry) {
                [only] if is_match_expected(entry, change) => {
                    selected.insert(*only);
                }
                candidates => undecided.extend(candidates),
            }
        }
        let copies_to_query: Vec<ImageId> = undecided.difference(&selected).copied().collect();
        let mut states = self.query_copies(owner, &copies_to_query).await;
        for image in copies_to_query {
            let state = states.remove(&image);
            if change_applies(user, change, state)? {
                selected.insert(image);
            }
        }

        self.fail_ambiguous_originals(&selected, change);
        self.retain_copies(|image| selected.contains(image), SkipReason::NotShared);
        Ok(grantee)
    }

    /// Fails each original that the user expects to match, if it has several copies and none is selected.
    fn fail_ambiguous_originals(&mut self, selected: &BTreeSet<ImageId>, change: PermissionChange) {
        for entry in &mut self.entries {
            let candidates = copies_of(entry);
            let has_selection = candidates.iter().any(|image| selected.contains(image));
            if is_match_expected(entry, change) && candidates.len() > 1 && !has_selection {
                let copies = candidates.iter().map(|image| describe_copy(*image, &self.catalog)).collect();
                entry.kind = EntryKind::Failed(BatchError::AmbiguousOriginal { path: entry.path.clone(), copies });
            }
        }
    }

    /// Asks the cluster for the permissions of each copy. Stops at the first [`CopyState::Unavailable`], so the result
    /// lacks the copies after that one.
    async fn query_copies(&self, owner: &UserSession, images: &[ImageId]) -> BTreeMap<ImageId, CopyState> {
        let mut states = BTreeMap::new();
        let query = |index: usize, _| self.query_copy(owner, images[index]);
        let no_throttling = None;
        let _ = run_in_order(images.len(), no_throttling, query, |index: usize, state: CopyState| {
            let is_unavailable = matches!(state, CopyState::Unavailable(_));
            states.insert(images[index], state);
            if is_unavailable { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })
        .await;
        states
    }

    async fn query_copy(&self, owner: &UserSession, image: ImageId) -> CopyState {
        let Some(record) = self.catalog.get(&image) else { return CopyState::InvalidRecord };
        let Some(file) = SealedImageFile::from_catalog_entry(record, self.options.limits.clone()) else {
            return CopyState::InvalidRecord;
        };
        match owner.current_rights(&file).await {
            Ok(info) => CopyState::Open(info.owned.map(|owned| owned.rights).unwrap_or_default()),
            Err(error) if error.problem_code().is_none_or(is_temporary) => CopyState::Unavailable(error),
            Err(_) => CopyState::Closed,
        }
    }

    /// Finds the one link in `links` that has any of the scanned images. Keeps that link's images, and returns its ID.
    fn narrow_to_link(
        &mut self,
        mut links: Vec<DecryptedShareLink>,
        name: &str,
        change: PermissionChange,
    ) -> Result<UserId, BatchError> {
        if change != PermissionChange::Revokes {
            self.prefer_copies_with_same_name();
        }
        let mut scanned: BTreeSet<ImageId> = self.entries.iter().filter_map(sealed_input).collect();
        scanned.extend(self.entries.iter().flat_map(copies_of));
        links.retain(|link| link.rights.keys().any(|image| scanned.contains(image)));
        if links.len() > 1 {
            let numbers = links.iter().map(|link| link.number.to_string()).collect();
            return Err(BatchError::AmbiguousLink { name: name.to_owned(), numbers });
        }
        let link = links.pop().ok_or_else(|| BatchError::NotInLink { name: name.to_owned() })?;

        // A sealed input that is not in the link is reported as skipped. If its original is an input too, the original
        // selects the link's copy, so nothing was left out. `Represented` ignores the sealed input without a report.
        let copies_of_input_originals: BTreeSet<ImageId> = self.entries.iter().flat_map(copies_of).copied().collect();
        for entry in &mut self.entries {
            let Some(image) = sealed_input(entry) else { continue };
            if link.rights.contains_key(&image) {
                continue;
            }
            entry.kind = if copies_of_input_originals.contains(&image) {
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

    /// Narrows an original's copies to those that have its file name. The same contents may have been scanned under
    /// several names. If any of those names has no copy, all copies stay.
    ///
    /// Names are compared without their extensions, because a link's copy may have been converted to another format.
    fn prefer_copies_with_same_name(&mut self) {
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

/// Whether the user expects the command to apply to some copy of this original. That is always so, except for a
/// revocation on a folder, which may also hold photos that were sealed only for other users.
fn is_match_expected(entry: &Entry, change: PermissionChange) -> bool {
    entry.folder.is_none() || change != PermissionChange::Revokes
}

/// Whether a change for `user` applies to a copy.
fn change_applies(user: UserId, change: PermissionChange, state: Option<CopyState>) -> Result<bool, ClientError> {
    match change {
        PermissionChange::Revokes => Ok(may_hold(user, state.as_ref())),
        PermissionChange::SetsViews | PermissionChange::ClearsViews => match state {
            Some(CopyState::Open(rights)) => Ok(rights.get(&user).is_some_and(|balance| !balance.is_revoked)),
            Some(CopyState::Unavailable(error)) => Err(error),
            Some(CopyState::Closed | CopyState::InvalidRecord) | None => Ok(false),
        },
    }
}

/// Whether `user` may have a permission for a copy. If that is unknown, a revocation is still attempted, so that the
/// copy is either revoked or reported as failed.
fn may_hold(user: UserId, state: Option<&CopyState>) -> bool {
    match state {
        Some(CopyState::Open(rights)) => rights.contains_key(&user),
        Some(CopyState::Closed) => false,
        Some(CopyState::InvalidRecord | CopyState::Unavailable(_)) | None => true,
    }
}

/// Returns the owner's share links whose name or number is `name`.
async fn links_named(owner: &UserSession, name: &str) -> Result<Vec<DecryptedShareLink>, SharingError> {
    let mut links = owner.share_links_if_supported().await?;
    let folded_name = Some(fold_name(name));
    links.retain(|link| link.name.as_deref().map(fold_name) == folded_name || link.number.to_string() == name);
    Ok(links)
}

/// Returns the image that an entry identifies directly, as a sealed file or an ID.
fn sealed_input(entry: &Entry) -> Option<ImageId> {
    match entry.kind {
        EntryKind::Sealed { image, .. } | EntryKind::Id(image) => Some(image),
        _ => None,
    }
}

fn copies_of(entry: &Entry) -> &[ImageId] {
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

#[cfg(test)]
mod tests;
