//! Runs the commands that change permissions, and `approve`. The caller applies the planned changes one by one, so that
//! it can report each.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf, absolute};
use std::time::Duration;

use image_cloud_client::SealedImageFile;
use image_cloud_client::api::new_request_id;
use image_cloud_client::keystore::CatalogEntry;
use image_cloud_image::ImageSizeLimits;
use image_cloud_protocol::id::{ImageId, RequestId, UserId};
use image_cloud_protocol::inbox::{InboxItem, InboxItemKind, InboxItemState, InboxRequest, InboxResponse};
use image_cloud_protocol::sharing_api::ImageRightsActionResponse;
use image_cloud_protocol::user::UnixMillis;

use super::entry::{Contents, Place, Scope};
use super::observe::Detail;
use super::plan::{Change, Command, Plan, Unmatched, ViewsChange};
use super::step::{Step, derive_request};
use super::world::{Holder, Input};
use super::{Photos, WithheldImage};
use crate::batch::{
    BatchError, BatchInputs, BatchRecord, PlannedImage, Scan, ScannedInput, SkipReason, directory_of, file_name,
    id_prefix, read_any_image,
};
use crate::names::fold_name;
use crate::{SharingError, UserSession, time_after};

/// What a command does. A grantee is the name, number or ID of a user or a share link.
#[derive(Clone, Debug)]
pub enum PermissionChange {
    Grant {
        grantee: String,
        views: u64,
    },
    Quota {
        grantee: String,
        views: u64,
    },
    Revoke {
        grantee: String,
    },
    /// Takes every photo that the grantee was given.
    RevokeAll {
        grantee: String,
    },
    /// `None` removes the expiry.
    Expire(Option<Duration>),
    AllowReturns(bool),
}

impl PermissionChange {
    pub fn takes_away(&self) -> bool {
        matches!(
            self,
            Self::Revoke { .. } | Self::RevokeAll { .. } | Self::Quota { views: 0, .. } | Self::Expire(Some(_))
        )
    }

    pub fn grantee(&self) -> Option<&str> {
        match self {
            Self::Grant { grantee, .. }
            | Self::Quota { grantee, .. }
            | Self::Revoke { grantee }
            | Self::RevokeAll { grantee } => Some(grantee),
            Self::Expire(_) | Self::AllowReturns(_) => None,
        }
    }
}

/// A planned permission command.
pub struct PermissionChanges<'a> {
    pub photos: Photos<'a>,
    change: PermissionChange,
    scope: Scope,
    inputs: Vec<Input>,
    plan: Plan,
    /// Remembers the seed of a grant's request IDs, so that a repeat after an interruption adds no view twice.
    record: BatchRecord<RequestId>,
    seed: RequestId,
}

/// What a command has done to one copy.
pub struct AppliedChange {
    pub response: ImageRightsActionResponse,
    pub name: String,
    /// The number of the share link that holds the copy.
    pub link: Option<u64>,
    /// Whether the copy belongs to a related photo.
    pub is_related: bool,
    /// The holder's views and the copy's expiry before the change, if it takes something away.
    pub views_before: u64,
    pub expiry_before: Option<UnixMillis>,
}

impl<'a> PermissionChanges<'a> {
    /// Plans a change of the scanned images, and makes the scan list one image per planned change. With `restores`, or
    /// for a single named image, giving lifts the blocks.
    pub async fn plan(
        session: &'a UserSession,
        scan: &mut Scan,
        change: PermissionChange,
        restores: bool,
    ) -> Result<PermissionChanges<'a>, BatchError> {
        let mut changes = PermissionChanges::open(session, scan.limits(), change).await?;
        let mut places = BTreeMap::new();
        let mut entries = Vec::new();
        for (entry, path, is_in_folder, scanned) in scan.inputs() {
            let input = match scanned {
                ScannedInput::Encrypted(image) => changes.identify(image, scan.header(image), &path).await,
                ScannedInput::Original => {
                    read_any_image(&path, scan.limits()).map(|original| Input::of_file(&path, &original))
                }
                ScannedInput::Place | ScannedInput::SkippedFolder => {
                    let entry = matches!(scanned, ScannedInput::Place).then_some(entry);
                    places.extend(spellings(&path).map(|path| (path, entry)));
                    continue;
                }
            };
            match input {
                Ok(input) => {
                    changes.inputs.push(Input { is_in_folder, ..input });
                    entries.push(entry);
                }
                // A file that is too large was never encrypted.
                Err(BatchError::TooLarge { .. }) => {}
                Err(error) => scan.fail(entry, error),
            }
        }
        changes.photos.see(&mut changes.inputs)?;
        let mut recorded = BTreeSet::new();
        if changes.change.takes_away() {
            for (entry, contents) in changes.recorded_below(&places) {
                scan.mark_handled(entry);
                recorded.extend(contents);
            }
        }
        changes.make_plan(recorded, restores || scan.is_single_argument()).await?;
        changes.describe_in(scan, &entries)?;
        Ok(changes)
    }

    /// Plans a change of the owner's images, whose files need not be at hand. Giving lifts their blocks.
    pub async fn of_images(
        session: &'a UserSession,
        limits: &ImageSizeLimits,
        images: &[ImageId],
        change: PermissionChange,
    ) -> Result<PermissionChanges<'a>, BatchError> {
        let mut changes = PermissionChanges::open(session, limits, change).await?;
        for &image in images {
            let entry = changes.photos.entry_or(CatalogEntry::unknown(image));
            changes.inputs.push(Input::of_copy(entry.name.clone(), &entry));
        }
        changes.photos.see(&mut changes.inputs)?;
        let restores = true;
        changes.make_plan(BTreeSet::new(), restores).await?;
        Ok(changes)
    }

    async fn open(
        session: &'a UserSession,
        limits: &ImageSizeLimits,
        change: PermissionChange,
    ) -> Result<PermissionChanges<'a>, BatchError> {
        let photos = Photos::open(session, limits).await?;
        let scope = match change.grantee() {
            Some(grantee) => photos.add_grantee(grantee, change.takes_away()).await?,
            None => Scope::Everyone,
        };
        if !change.takes_away() {
            photos.start_giving()?;
        }
        Ok(PermissionChanges {
            photos,
            change,
            scope,
            inputs: Vec::new(),
            plan: Plan::default(),
            record: BatchRecord::none(),
            seed: new_request_id(),
        })
    }

    /// Identifies an encrypted input. One that this computer did not make may be another user's.
    async fn identify(&self, image: ImageId, file: Option<&SealedImageFile>, path: &Path) -> Result<Input, BatchError> {
        let fallback =
            file.map_or_else(|| CatalogEntry::unknown(image), |file| file.to_catalog_entry(file_name(path), None));
        if let Some(file) = file
            && self.photos.read(|_, world| world.catalog.get(image).is_none_or(|entry| entry.original.is_none()))
            && self.photos.session.current_rights(file).await?.owned.is_none()
        {
            return Err(BatchError::NotTheOwner);
        }
        Ok(Input::of_copy(path.display().to_string(), &self.photos.entry_or(fallback)))
    }

    /// Returns the contents that were recorded at or below each of `places`, by its entry. A place without an entry is
    /// a folder that the command skips. No recorded path is touched, because its drive may not respond.
    fn recorded_below(&self, places: &BTreeMap<PathBuf, Option<usize>>) -> BTreeMap<usize, Vec<Contents>> {
        let mut found: BTreeMap<usize, Vec<Contents>> = BTreeMap::new();
        if places.is_empty() {
            return found;
        }
        self.photos.read(|record, world| {
            let originals = record.all_versions().flat_map(|(contents, version)| {
                version.places.iter().filter_map(Place::path).map(|path| (Path::new(path), contents.clone()))
            });
            let files = world.catalog.entries().filter_map(|entry| Some((entry.file.as_deref()?, entry.contents())));
            for (path, contents) in originals.chain(files) {
                if let Some(Some(entry)) = path.ancestors().find_map(|place| places.get(place)) {
                    found.entry(*entry).or_default().push(contents);
                }
            }
        });
        found
    }

    async fn make_plan(&mut self, mut recorded: BTreeSet<Contents>, restores: bool) -> Result<(), SharingError> {
        let photos = &self.photos;
        let scope = self.scope.clone();
        if self.revokes_all() {
            recorded = photos.given_contents().await?;
        }
        let recorded = &recorded;
        let command = match self.change {
            PermissionChange::Grant { views, .. } => Command::Give { scope, change: ViewsChange::Add(views), restores },
            PermissionChange::Quota { views: views @ 1.., .. } => {
                Command::Give { scope, change: ViewsChange::Set(views), restores }
            }
            // A quota of zero revokes, or a returned lease would reopen the photo.
            PermissionChange::Quota { .. } | PermissionChange::Revoke { .. } | PermissionChange::RevokeAll { .. } => {
                Command::Revoke { scope, recorded }
            }
            PermissionChange::Expire(_) => Command::Expire { at: self.expiry(), recorded },
            PermissionChange::AllowReturns(allowed) => Command::AllowReturns(allowed),
        };
        if matches!(command, Command::Give { .. }) {
            photos.observe(self.inputs.iter().map(|input| &input.contents), Detail::Balances).await?;
            photos.start_giving()?;
        }
        let mut plan = photos.plan(&command, &self.inputs);
        photos.log(std::mem::take(&mut plan.entries))?;
        // A concurrent command either sees the block after giving, or has recorded its copy by now.
        if self.change.takes_away() {
            let links_before = photos.link_copies();
            let copies_before = photos.read(|_, world| world.catalog.entries().count());
            photos.start_taking_away().await;
            photos.load_new_copies();
            let has_new_copies = photos.read(|_, world| world.catalog.entries().count()) > copies_before;
            photos.load_links().await?;
            if has_new_copies || photos.link_copies() != links_before {
                if let Scope::Name(name) = &self.scope {
                    photos.update(|world| world.add_links_named(name));
                }
                photos.see(&mut [])?;
                plan = photos.plan(&command, &self.inputs);
                photos.log(std::mem::take(&mut plan.entries))?;
            }
        }
        for steps in &plan.repairs {
            photos.run(steps, None).await?;
        }
        self.plan = plan;
        Ok(())
    }

    /// Tells the scan what became of its entries. `entries` has the entry of each input.
    fn describe_in(&self, scan: &mut Scan, entries: &[usize]) -> Result<(), BatchError> {
        let name = self.change.grantee().unwrap_or_default().to_owned();
        let selects_nothing = self.plan.changes.is_empty() && self.plan.withheld.is_empty();
        for (index, &entry) in entries.iter().enumerate() {
            let path = PathBuf::from(&self.inputs[index].label);
            match self.plan.unmatched.get(&index) {
                None => scan.mark_handled(entry),
                Some(Unmatched::NotEncrypted) if self.is_unshared_edit(&self.inputs[index]) => {
                    scan.fail(entry, BatchError::UnsharedEdit { path });
                }
                Some(Unmatched::NotEncrypted) => {}
                Some(Unmatched::Lapsed) => scan.skip(entry, SkipReason::Closed),
                Some(Unmatched::NotInLink) if selects_nothing => return Err(BatchError::NotInLink { name }),
                Some(Unmatched::NotInLink) => scan.skip(entry, SkipReason::NotInLink),
                Some(Unmatched::AmbiguousLink(numbers)) => {
                    let numbers = numbers.iter().map(u64::to_string).collect();
                    scan.fail(entry, BatchError::AmbiguousLink { name: name.clone(), numbers });
                }
                Some(Unmatched::AmbiguousCopy(images)) => {
                    let copies = images.iter().map(|image| self.photos.read(|_, world| world.catalog.label(*image)));
                    scan.fail(entry, BatchError::AmbiguousOriginal { path, copies: copies.collect() });
                }
            }
        }
        scan.replace_images(self.plan.changes.iter().map(|change| self.planned_image(change)).collect());
        Ok(())
    }

    /// Whether the owner has named an original of which only other versions have copies.
    fn is_unshared_edit(&self, input: &Input) -> bool {
        let has_copies =
            self.photos.read(|record, world| !world.copies_of(record, &record.photos_of([&input.contents])).is_empty());
        has_copies && !input.is_in_folder
    }

    fn planned_image(&self, change: &Change) -> PlannedImage {
        let id = Some(change.image);
        let original = match change.input.map(|index| &self.inputs[index]) {
            Some(input) if input.encrypted == id => {
                return PlannedImage { path: input.label.clone().into(), id, files: Vec::new(), original: None };
            }
            Some(input) => input.label.clone(),
            None => self.photos.name(change.image),
        };
        PlannedImage { path: id_prefix(change.image).into(), id, files: Vec::new(), original: Some(original.into()) }
    }

    /// Makes a grant resumable, and returns whether it resumes an earlier run.
    pub fn open_record(&mut self, inputs: &BatchInputs) -> Result<bool, SharingError> {
        let PermissionChange::Grant { views, .. } = self.change else { return Ok(false) };
        if self.plan.changes.is_empty() {
            return Ok(false);
        }
        let command = format!("grant {views} {:?}", self.scope);
        self.record = BatchRecord::open_even_for_one(&self.photos.session.identity.directory, &command, inputs)?;
        match self.record.earlier_result("seed") {
            Some(seed) => self.seed = *seed,
            None => self.record.append_durably("seed", &self.seed)?,
        }
        Ok(self.record.is_resumed())
    }

    pub fn revokes_all(&self) -> bool {
        matches!(self.change, PermissionChange::RevokeAll { .. })
    }

    pub fn count(&self) -> usize {
        self.plan.changes.len()
    }

    /// The time that `expire` sets, by the cluster's clock.
    pub fn expiry(&self) -> Option<UnixMillis> {
        let PermissionChange::Expire(Some(delay)) = self.change else { return None };
        Some(time_after(self.photos.now(), delay))
    }

    pub fn withheld(&self) -> &[WithheldImage] {
        &self.plan.withheld
    }

    pub fn is_all_withheld(&self) -> bool {
        self.plan.is_all_withheld
    }

    /// Returns the request ID of a change. The first can have one that the user chose.
    pub fn request_id(&self, index: usize, chosen: Option<RequestId>) -> RequestId {
        if let Some(chosen) = chosen.filter(|_| index == 0) {
            return chosen;
        }
        let Change { image, holder, .. } = self.plan.changes[index];
        let holder = holder.unwrap_or(UserId([0; 32]));
        // After a revocation, the same grant is a new one.
        let closed = self.photos.read(|record, _| record.closed.get(&(image, holder)).copied());
        let closed = closed.map(u64::to_le_bytes).unwrap_or_default();
        derive_request(&[&chosen.unwrap_or(self.seed).0, &image.0, &holder.0, &closed])
    }

    /// Applies one change. Returns `None` if it passes over a copy that the recipient never had, or that cannot open.
    pub async fn apply(&self, index: usize, request: RequestId) -> Result<Option<AppliedChange>, BatchError> {
        let result = self.apply_change(&self.plan.changes[index], request).await;
        self.record.count_if_finished(result.map_err(BatchError::from))
    }

    async fn apply_change(&self, change: &Change, request: RequestId) -> Result<Option<AppliedChange>, SharingError> {
        let (photos, image) = (&self.photos, change.image);
        if change.steps.iter().any(|step| step.depends_on().is_some()) {
            photos.observe_copy(image).await?;
        }
        let (views_before, expiry_before) = photos.read(|_, world| {
            let views = change.holder.map_or(0, |holder| world.permission((image, holder)).left());
            (views, world.state(image).and_then(|state| state.expires))
        });
        let response = photos.run(&change.steps, Some(request)).await?;
        if let Some(holder) = change.holder.filter(|_| !self.change.takes_away()) {
            photos.yield_to_new_blocks(self.plan.known_blocks, holder, &[image]).await?;
        }
        Ok(response.map(|response| {
            let name = photos.name(image);
            let link = photos.read(|_, world| Some(world.links.get(&world.catalog.link(image)?)?.number));
            AppliedChange { response, name, link, is_related: change.is_related, views_before, expiry_before }
        }))
    }

    /// Call this after the changes. A link's list has the keys of its sharp thumbnails while their views are unlimited,
    /// so it is published again if a number has limited them.
    pub async fn update_link_lists(&self) -> Result<(), SharingError> {
        if self.change.takes_away() {
            return Ok(());
        }
        let holders: BTreeSet<UserId> = self.plan.changes.iter().filter_map(|change| change.holder).collect();
        for link in holders.into_iter().filter_map(|holder| self.photos.link(holder)) {
            let views_of_added_images = None;
            self.photos.session.edit_share_link(&link, views_of_added_images).await?.commit().await?;
        }
        Ok(())
    }

    /// Returns the active share links that hold a changed copy and end before it, with their names.
    pub fn links_ending_sooner(&self) -> Vec<(String, UnixMillis)> {
        let changed: BTreeSet<ImageId> =
            self.plan.changes.iter().filter(|change| change.input.is_some()).map(|change| change.image).collect();
        let expiry = self.expiry();
        self.photos.read(|_, world| {
            let links = world.links.values().filter(|link| !link.copies.is_disjoint(&changed));
            let sooner = links.filter(|link| expiry.is_none_or(|expiry| link.until < expiry));
            sooner.map(|link| (link.name.clone(), link.until)).collect()
        })
    }
}

/// Returns the forms in which a path may be recorded, even if it no longer exists.
fn spellings(path: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let canonical =
        path.canonicalize().unwrap_or_else(|_| directory_of(path).join(path.file_name().unwrap_or_default()));
    absolute(path).ok().into_iter().chain([canonical])
}

impl Photos<'_> {
    /// Makes those whom `grantee` stands for the command's holders, and returns their scope. A name is the user and all
    /// links of that name, and a link's number is that link alone.
    async fn add_grantee(&self, grantee: &str, takes_away: bool) -> Result<Scope, BatchError> {
        if let Some(user) = self.session.find_user(grantee).await? {
            if !takes_away {
                self.session.resolve_recipient(&user.name).await?;
            }
            self.add_user(&user);
            return Ok(Scope::Name(fold_name(&user.name)));
        }
        let id: Option<UserId> = grantee.parse().ok();
        let scope = self.update(|world| {
            // Taking away from a link's ID covers its name.
            let name =
                id.filter(|_| takes_away).and_then(|id| world.link_name(id)).unwrap_or_else(|| grantee.to_owned());
            world.add_links_named(&name);
            if !world.holders.is_empty() {
                return Some(Scope::Name(fold_name(&name)));
            }
            let (&id, link) =
                world.links.iter().find(|(link_id, link)| Some(**link_id) == id || link.number.to_string() == name)?;
            let name = link.name.clone();
            world.holders.insert(id, Holder { name: name.clone(), is_link: true });
            Some(Scope::Link { id, name: fold_name(&name) })
        });
        let name = grantee.to_owned();
        match scope {
            Some(scope) => Ok(scope),
            // A grantee that is a file suggests misplaced arguments.
            None if Path::new(grantee).is_file() => Err(BatchError::ImageAsUser { name }),
            None => Err(SharingError::NoSuchUser { name }.into()),
        }
    }

    fn link_copies(&self) -> Vec<BTreeSet<ImageId>> {
        self.read(|_, world| world.links.values().map(|link| link.copies.clone()).collect())
    }

    /// Returns all contents that the holders were given, also from another computer.
    async fn given_contents(&self) -> Result<BTreeSet<Contents>, SharingError> {
        let is_holder = |id: &UserId| self.read(|_, world| world.holders.contains_key(id));
        let opened = self.list_ledger().await?.into_iter().filter(|owned| owned.rights.keys().any(is_holder));
        let mut offers = self.open_offers().await?;
        offers.retain(|offer| offer.to.as_ref().is_some_and(|user| is_holder(&user.id)));
        let images = opened.map(|owned| owned.image).chain(offers.iter().map(|offer| offer.image));
        let mut given: BTreeSet<Contents> =
            images.map(|image| self.entry_or(CatalogEntry::unknown(image)).contents()).collect();
        self.see(&mut [])?;
        let all: Vec<Contents> = self.read(|_, world| world.catalog.entries().map(CatalogEntry::contents).collect());
        self.observe(&all, Detail::Balances).await?;
        self.update(|world| {
            for entry in world.catalog.entries() {
                let has_right =
                    |holder| entry.link.is_some() || world.permission((entry.image, holder)).actual.is_some();
                if world.holders_of(entry.image).into_iter().any(has_right) {
                    given.insert(entry.contents());
                }
            }
            // Each copy is observed again once the block is recorded, in case another command gives it meanwhile.
            world.states.clear();
        });
        Ok(given)
    }

    /// Approves a request for views, unless its photo is withheld from the sender.
    pub async fn approve(
        &mut self,
        request: &InboxItem,
        views: Option<u64>,
        restores: bool,
    ) -> Result<Result<InboxResponse, WithheldImage>, SharingError> {
        let approval = InboxRequest::Approve { number: request.number, views };
        let (InboxItemKind::Request { views: requested }, true) =
            (&request.kind, request.state == InboxItemState::Open)
        else {
            // The cluster says why it cannot be approved.
            return self.session.send_inbox_request(&approval).await.map(Ok);
        };
        self.start_giving()?;
        self.update(|world| {
            world.holders.clear();
            world.states.clear();
        });
        self.add_user(&request.from);
        let entry = self.entry_or(CatalogEntry::unknown(request.image));
        // The owner did not name this copy, so an old one is skipped.
        let mut inputs = [Input { is_in_folder: !restores, ..Input::of_copy(entry.name.clone(), &entry) }];
        self.see(&mut inputs)?;
        self.observe([&inputs[0].contents], Detail::Balances).await?;
        self.start_giving()?;
        let change = ViewsChange::Add(views.unwrap_or(*requested));
        let mut plan =
            self.plan(&Command::Give { scope: Scope::Name(fold_name(&request.from.name)), change, restores }, &inputs);
        self.log(plan.entries)?;
        if let Some(withheld) = plan.withheld.pop() {
            return Ok(Err(withheld));
        }
        // The approval takes the place of the planned grant.
        let steps: Vec<Step> = plan.changes.into_iter().flat_map(|change| change.steps).collect();
        let mut around_grant = steps.split(|step| matches!(step, Step::Act { .. }));
        self.run(&plan.repairs.concat(), None).await?;
        self.run(around_grant.next().unwrap_or_default(), None).await?;
        let send = |fence| self.session.cluster.send_approval(self.session.signer(), &approval, fence);
        let response = self.send_fenced(request.image, Some(request.from.id), send).await?;
        self.update(|world| world.states.remove(&request.image));
        self.run(around_grant.next().unwrap_or_default(), None).await?;
        self.yield_to_new_blocks(plan.known_blocks, request.from.id, &[request.image]).await?;
        Ok(Ok(response))
    }
}
