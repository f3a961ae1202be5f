//! Holds one command's record and world, and carries out the steps of its plans.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use image_cloud_base::config::secrets::SecretsError;
use image_cloud_client::api::{ClientError, new_request_id};
use image_cloud_client::keystore::CatalogEntry;
use image_cloud_image::ImageSizeLimits;
use image_cloud_protocol::cluster_version::ClusterVersion;
use image_cloud_protocol::id::{ImageId, RequestId, UserId};
use image_cloud_protocol::inbox::{InboxItem, InboxItemKind, InboxItemState};
use image_cloud_protocol::problem_details::ProblemCode;
use image_cloud_protocol::rights::ImageRightsAction;
use image_cloud_protocol::sharing_api::{ClusterIdentityResponse, ImageRightsActionResponse, OwnedImage};
use image_cloud_protocol::user::{UnixMillis, User};
use parking_lot::Mutex;
use tokio::sync::OnceCell;

use super::entry::Entry;
use super::fence::Fence;
use super::history::Exchange;
use super::log::PhotoLog;
use super::plan::{Command, Plan, plan};
use super::record::Record;
use super::step::{Effect, Step, yield_to_new_blocks};
use super::warning::RecordWarning;
use super::world::{Holder, Input, Link, World};
use crate::owned_images::is_unusable;
use crate::{AlbumStore, DecryptedShareLink, SharingError, UserSession};

/// An owner's photos, as one command sees them.
pub struct Photos<'a> {
    pub(crate) session: &'a UserSession,
    pub(crate) limits: ImageSizeLimits,
    state: Mutex<State>,
    /// The image in each file that was read.
    pub(super) images_at: Mutex<BTreeMap<PathBuf, Option<ImageId>>>,
    /// The ledger's list, for the copies without a local header.
    pub(super) headerless: OnceCell<Vec<OwnedImage>>,
}

struct State {
    log: PhotoLog,
    world: World,
    links: Vec<DecryptedShareLink>,
    /// The first local record that could not be read or written.
    damage: Option<SecretsError>,
    /// Whether such a record stops the command. Taking away goes on, and fails at the end.
    is_giving: bool,
    is_taking_away: bool,
    /// `None` before cluster version 14.
    fence: Option<Fence>,
    /// Why the command may lack what another computer has taken away.
    exchange_error: Option<SharingError>,
    warnings: Vec<RecordWarning>,
}

impl<'a> Photos<'a> {
    /// Reads the owner's record, the share links and the cluster's time. End with [`finish`](Self::finish).
    pub async fn open(session: &'a UserSession, limits: &ImageSizeLimits) -> Result<Photos<'a>, SharingError> {
        let cluster = session.cluster.identity().await?;
        let photos = Photos::read_record(session, limits, cluster.version, cluster.now).await?;
        // A block that cannot be applied must not prevent another revocation.
        let enforced = photos.enforce().await;
        photos.note_exchange_error(enforced.err());
        photos.load_links().await?;
        Ok(photos)
    }

    /// Only exchanges the record, e.g. for a command that lists the owner's images. `about` must be recent.
    pub async fn catch_up(
        session: &'a UserSession,
        about: &ClusterIdentityResponse,
        limits: &ImageSizeLimits,
    ) -> Result<Vec<RecordWarning>, SharingError> {
        let photos = Photos::read_record(session, limits, about.version, about.now).await?;
        photos.finish_giving().await;
        Ok(photos.take_warnings())
    }

    async fn read_record(
        session: &'a UserSession,
        limits: &ImageSizeLimits,
        version: ClusterVersion,
        now: UnixMillis,
    ) -> Result<Photos<'a>, SharingError> {
        let identity = &session.identity;
        let (log, damage) = PhotoLog::open(&identity.directory);
        let world = World {
            now,
            albums: AlbumStore(identity).album_records().readable,
            deleted_albums: AlbumStore(identity).deleted_album_records(),
            direct_shares: AlbumStore(identity).direct_shares().unwrap_or_default(),
            ..World::default()
        };
        let state = Mutex::new(State {
            log,
            world,
            links: Vec::new(),
            damage,
            is_giving: false,
            is_taking_away: false,
            fence: None,
            exchange_error: None,
            warnings: Vec::new(),
        });
        let photos =
            Photos { session, limits: limits.clone(), state, images_at: Mutex::default(), headerless: OnceCell::new() };
        photos.load_new_copies();
        if version < ClusterVersion::OWNER_TABLE {
            // If this computer has exchanged lines before, the cluster was restored from an older backup.
            photos.merge(Exchange::default())?;
            return Ok(photos);
        }

        let known_lines = photos.with_log(|log| log.history.lines().len());
        let fence = photos.pull().await?;
        {
            let mut state = photos.state.lock();
            // A local command logs its block before it raises the fence, so the log is read after the fence.
            let _ = state.log.refresh();
            if state.log.history.lines().len() > known_lines {
                state.log.reorder();
            }
            state.fence = Some(Fence::new(fence, &state.log.record));
        }
        Ok(photos)
    }

    pub(super) fn warn(&self, warning: RecordWarning) {
        self.state.lock().warnings.push(warning);
    }

    pub fn take_warnings(&self) -> Vec<RecordWarning> {
        std::mem::take(&mut self.state.lock().warnings)
    }

    pub(super) fn with_log<R>(&self, work: impl FnOnce(&mut PhotoLog) -> R) -> R {
        work(&mut self.state.lock().log)
    }

    /// Returns `None` before cluster version 14.
    pub(super) fn with_fence<R>(&self, work: impl FnOnce(&mut Fence, &Record, &World) -> R) -> Option<R> {
        let State { fence, log, world, .. } = &mut *self.state.lock();
        Some(work(fence.as_mut()?, &log.record, world))
    }

    pub(super) fn is_fenced(&self) -> bool {
        self.state.lock().fence.is_some()
    }

    pub(super) fn is_taking_away(&self) -> bool {
        self.state.lock().is_taking_away
    }

    pub(super) fn note_taking_away(&self) {
        self.state.lock().is_taking_away = true;
    }

    pub(super) fn note_exchange_error(&self, error: Option<SharingError>) {
        let mut state = self.state.lock();
        state.exchange_error = state.exchange_error.take().or(error);
    }

    pub(super) fn take_exchange_error(&self) -> Result<(), SharingError> {
        self.state.lock().exchange_error.take().map_or(Ok(()), Err)
    }

    pub(super) fn copies_that_the_log_lacks(&self) -> Vec<CatalogEntry> {
        let state = self.state.lock();
        state.world.catalog.entries().filter(|entry| state.log.history.lacks_copy(entry)).cloned().collect()
    }

    /// Reads the catalog entries that the world lacks.
    pub(super) fn load_new_copies(&self) {
        let is_new = |image| self.read(|_, world| world.catalog.get(image).is_none());
        let entries = self.session.identity.readable_catalog_entries_where(is_new);
        self.note_damage(entries.error);
        self.update(|world| entries.readable.into_iter().for_each(|entry| world.catalog.insert(entry)));
    }

    pub(crate) async fn load_links(&self) -> Result<(), SharingError> {
        let identity = &self.session.identity;
        let links = self.session.share_links_if_supported().await?;
        let mut state = self.state.lock();
        let world = &mut state.world;
        world.links.clear();
        for link in &links {
            let name = link.name.clone().unwrap_or_else(|| link.number.to_string());
            let copies: BTreeSet<ImageId> = link.rights.keys().copied().collect();
            for &image in &copies {
                if world.catalog.get(image).is_none() {
                    let unknown =
                        || CatalogEntry { link: Some((link.id, name.clone())), ..CatalogEntry::unknown(image) };
                    world.catalog.insert(identity.current_or_retired_entry(image).unwrap_or_else(unknown));
                }
            }
            let is_withdrawn = identity.has_withdrawn_link(link.id);
            world.links.insert(link.id, Link { number: link.number, name, until: link.until, copies, is_withdrawn });
        }
        state.links = links;
        Ok(())
    }

    /// Adds a link that was just committed. Its copies are observed again when a step needs them.
    pub(crate) fn note_link(&self, id: UserId, name: &str, copies: &[ImageId]) {
        for &copy in copies {
            if self.read(|_, world| world.catalog.get(copy).is_none()) {
                self.entry_or(CatalogEntry::unknown(copy));
            }
            self.update(|world| world.states.remove(&copy));
        }
        self.update(|world| world.holders.insert(id, Holder { name: name.to_owned(), is_link: true }));
    }

    pub(crate) fn link(&self, id: UserId) -> Option<DecryptedShareLink> {
        self.state.lock().links.iter().find(|link| link.id == id).cloned()
    }

    pub(super) fn links(&self) -> Vec<DecryptedShareLink> {
        self.state.lock().links.clone()
    }

    pub(crate) fn read<R>(&self, read: impl FnOnce(&Record, &World) -> R) -> R {
        let state = self.state.lock();
        read(&state.log.record, &state.world)
    }

    pub(crate) fn update<R>(&self, update: impl FnOnce(&mut World) -> R) -> R {
        update(&mut self.state.lock().world)
    }

    pub(crate) fn name(&self, image: ImageId) -> String {
        self.read(|_, world| world.catalog.name(image))
    }

    /// The cluster's time when the command began.
    pub fn now(&self) -> UnixMillis {
        self.read(|_, world| world.now)
    }

    /// Makes a user, and the links with that name, holders of the command.
    pub(crate) fn add_user(&self, user: &User) {
        self.update(|world| {
            world.holders.insert(user.id, Holder { name: user.name.clone(), is_link: false });
            world.add_links_named(&user.name);
        });
    }

    /// Returns a copy's catalog entry. If it has none, the command uses `fallback`, without saving it.
    pub(crate) fn entry_or(&self, fallback: CatalogEntry) -> CatalogEntry {
        self.update(|world| {
            let image = fallback.image;
            let entry =
                world.catalog.get(image).cloned().or_else(|| self.session.identity.current_or_retired_entry(image));
            // A file has the right header, even if the entry was modified.
            let header = Some(fallback.header.clone()).filter(|header| !header.is_empty());
            let mut entry = entry.unwrap_or(fallback);
            entry.header = header.unwrap_or(entry.header);
            world.catalog.insert(entry.clone());
            entry
        })
    }

    pub(crate) fn note_damage(&self, error: Option<SecretsError>) {
        let mut state = self.state.lock();
        state.damage = state.damage.take().or(error);
    }

    /// Returns the first local record that could not be read or written.
    pub fn take_damage(&self) -> Option<SecretsError> {
        self.state.lock().damage.take()
    }

    /// Fails if a record is damaged or unread, because it may hold a block. From now on, so does a failure to log.
    pub(crate) fn start_giving(&self) -> Result<(), SharingError> {
        self.state.lock().is_giving = true;
        self.report_gap()?;
        self.take_exchange_error()?;
        self.take_damage().map_or(Ok(()), |error| Err(error.into()))
    }

    pub(crate) fn log(&self, entries: Vec<Entry>) -> Result<(), SharingError> {
        for entry in &entries {
            if let Entry::Block(block) = entry {
                self.with_fence(|fence, _, _| fence.own_blocks.push(block.clone()));
            }
        }
        let lifts: Vec<Entry> = entries.iter().filter(|entry| matches!(entry, Entry::Lift(_))).cloned().collect();
        let mut result = self.with_log(|log| log.append(entries));
        if !lifts.is_empty() {
            // Appending has read what other commands wrote meanwhile.
            let repeated = self.with_fence(|fence, record, _| fence.blocks_to_repeat(record, &lifts));
            result = result.and(self.with_log(|log| log.append(repeated.unwrap_or_default())));
        }
        if self.state.lock().is_giving {
            return Ok(result?);
        }
        self.note_damage(result.err());
        Ok(())
    }

    pub(crate) fn plan(&self, command: &Command<'_>, inputs: &[Input]) -> Plan {
        self.read(|record, world| plan(command, inputs, record, world))
    }

    /// Runs steps in order, and returns the response to the last request, which gets the ID `request`.
    pub(crate) async fn run(
        &self,
        steps: &[Step],
        request: Option<RequestId>,
    ) -> Result<Option<ImageRightsActionResponse>, SharingError> {
        let mut last_response = None;
        for step in steps {
            if let Some(image) = step.depends_on() {
                self.observe_copy(image).await?;
            }
            if matches!(step, Step::Yield { .. }) {
                self.state.lock().log.refresh()?;
            }
            let is_required = matches!(step, Step::Act { is_optional: false, .. });
            for effect in self.read(|record, world| step.effects(record, world)) {
                match effect {
                    Effect::Log(entry) => self.log(vec![entry])?,
                    Effect::Send { image, action, request: of_move } => {
                        let is_main = is_required || steps.len() == 1;
                        let id = of_move.or(request.filter(|_| is_main)).unwrap_or_else(new_request_id);
                        match self.send(image, action, id, of_move.is_some()).await {
                            Ok(response) => last_response = Some(response),
                            Err(SharingError::Call(error))
                                if !is_required && is_settled(&error, action, of_move.is_some()) => {}
                            Err(error) => return Err(error),
                        }
                    }
                }
            }
        }
        Ok(last_response)
    }

    pub(super) async fn observe_copy(&self, image: ImageId) -> Result<(), ClientError> {
        if !self.read(|_, world| world.states.contains_key(&image)) {
            let state = self.query(image).await?;
            self.update(|world| _ = world.states.entry(image).or_insert(state));
        }
        Ok(())
    }

    async fn send(
        &self,
        image: ImageId,
        action: ImageRightsAction,
        id: RequestId,
        is_move: bool,
    ) -> Result<ImageRightsActionResponse, SharingError> {
        let header = &self.header(image);
        let send = |fence| async move {
            match header {
                Some(file) => self.session.act_with_fence(file, action, id, fence).await,
                None => self.session.act_by_id(image, action, id, &self.limits, fence).await,
            }
        };
        let holder = match action {
            ImageRightsAction::Grant { user, .. }
            | ImageRightsAction::SetQuota { user, .. }
            | ImageRightsAction::Revoke { user } => Some(user),
            _ => None,
        };
        let response = self.send_fenced(image, holder, send).await?;
        // After a restore, a number alone would not tell what moved or what was added, so those get a note too.
        if let (ImageRightsAction::Grant { user, .. } | ImageRightsAction::SetQuota { user, .. }, Some(balance)) =
            (action, response.right)
        {
            let is_first_number = !is_move
                && balance.granted > 0
                && self.read(|_, world| world.permission((image, user)).actual.is_none());
            if !is_first_number {
                self.session.note_balance(image, user, balance);
            }
        }
        self.update(|world| world.apply(image, action, response.right));
        Ok(response)
    }

    /// Takes back what was just given, if another command has blocked it since `plan` was made. A revocation therefore
    /// wins without waiting.
    pub(crate) async fn yield_to_new_blocks(
        &self,
        known_blocks: usize,
        holder: UserId,
        images: &[ImageId],
    ) -> Result<(), SharingError> {
        self.state.lock().log.refresh()?;
        for step in self.read(|record, world| yield_to_new_blocks(record, world, known_blocks, holder, images)) {
            self.run(&[step], None).await?;
        }
        Ok(())
    }

    /// Returns the user's offers that can still be fetched.
    pub(crate) async fn open_offers(&self) -> Result<Vec<InboxItem>, SharingError> {
        let mut items = self.session.cluster.list_inbox(self.session.signer()).await?;
        items.retain(|item| {
            let is_offer = matches!(item.kind, InboxItemKind::Offer { .. });
            let is_active = matches!(item.state, InboxItemState::Open | InboxItemState::Fetched);
            is_offer && is_active && item.from.id == self.session.identity.user()
        });
        Ok(items)
    }
}

/// Whether a rejection shows that there is nothing left to do.
fn is_settled(error: &ClientError, action: ImageRightsAction, is_move: bool) -> bool {
    let code = error.member_problem_code();
    match action {
        ImageRightsAction::Revoke { .. } => is_unusable(error) || code == Some(ProblemCode::NotFound),
        // The grant of a move was applied with another number, before a lease was returned to the old copy.
        ImageRightsAction::Grant { .. } => is_move && code == Some(ProblemCode::BadRequest),
        _ => false,
    }
}
