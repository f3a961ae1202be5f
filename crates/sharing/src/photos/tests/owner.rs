//! An owner's computer and a model of the ledger. It carries out plans in the executor's order, and can crash before any
//! effect.

use std::collections::{BTreeMap, BTreeSet};

use image_cloud_client::keystore::{CatalogEntry, CopyLocation};
use image_cloud_protocol::id::{ImageId, RequestId, UserId};
use image_cloud_protocol::rights::{ImageRightsAction, UnwrappedAccessTerms, ViewBalance};
use image_cloud_protocol::user::UnixMillis;

use crate::Album;
use crate::album_record::AlbumRecord;
use crate::allowance::Allowance;
use crate::photos::entry::{Contents, Entry, Place, Scope};
use crate::photos::overview::{OwnedPhoto, describe_photos};
use crate::photos::plan::{AlbumChanges, Command, Delivery, Expiry, Plan, Target, ViewsChange, plan};
use crate::photos::record::{Holding, Record};
use crate::photos::see::see;
use crate::photos::step::{Effect, Step, yield_to_new_blocks};
use crate::photos::world::{CopyState, Holder, Input, World};

pub const USERS: [UserId; 2] = [UserId([1; 32]), UserId([2; 32])];
pub const PATHS: [&str; 3] = ["/trip/a.jpg", "/export/a.png", "/trip/b.jpg"];

#[derive(Clone, Copy, Debug)]
pub enum Action {
    Share {
        photo: usize,
        user: UserId,
        number: u64,
        lifetime: Option<u64>,
        restores: bool,
    },
    Album {
        photo: usize,
        user: UserId,
        number: u64,
    },
    Remove {
        photo: usize,
    },
    Revoke {
        photo: usize,
        user: UserId,
    },
    Expire {
        photo: usize,
        delay: u64,
    },
    Grant {
        photo: usize,
        user: UserId,
    },
    /// Sets the user's views of the first photo to one.
    Quota(UserId),
    /// Approves a request for one view of some copy of the photo.
    Approve {
        photo: usize,
        user: UserId,
        copy: usize,
    },
}

#[derive(Debug)]
pub struct Crash;

pub struct Owner {
    record: Record,
    /// What is on the owner's disk. Each command has a copy, with the balances that it has observed.
    pub world: World,
    /// The contents at each of [`PATHS`].
    pub disk: BTreeMap<usize, Contents>,
    ledger: BTreeMap<ImageId, CopyState>,
    applied: BTreeMap<(ImageId, RequestId), Option<ViewBalance>>,
    pub offers: BTreeSet<Holding>,
    /// The number of effects until the running command crashes.
    fuel: usize,
    /// A command that runs after this many effects of another.
    pub rival: Option<(usize, Action)>,
    /// Whether commands ask for the location. Every photo has one.
    pub keeps_location: bool,
}

fn name(user: UserId) -> String {
    format!("user{}", user.0[0])
}

impl Owner {
    pub fn new() -> Owner {
        let album = AlbumRecord { album: Album { name: "T".to_owned(), ..Album::default() }, ..AlbumRecord::default() };
        Owner {
            record: Record::default(),
            world: World { now: UnixMillis(1_000), albums: vec![album], ..World::default() },
            disk: BTreeMap::new(),
            ledger: BTreeMap::new(),
            applied: BTreeMap::new(),
            offers: BTreeSet::new(),
            fuel: 0,
            rival: None,
            keeps_location: false,
        }
    }

    pub fn can_open(&self, image: ImageId) -> bool {
        self.ledger[&image].expires.is_none_or(|expires| expires > self.world.now)
    }

    pub fn views(&self, (image, user): Holding) -> u64 {
        self.ledger[&image].rights.get(&user).filter(|_| self.can_open(image)).map_or(0, |balance| balance.left)
    }

    pub fn balances(&self) -> BTreeMap<Holding, ViewBalance> {
        let all = self
            .ledger
            .iter()
            .flat_map(|(image, state)| state.rights.iter().map(|(user, balance)| ((*image, *user), *balance)));
        all.collect()
    }

    /// Returns what the gallery would show.
    pub fn overview(&self) -> Vec<OwnedPhoto> {
        let mut world = self.world.clone();
        world.holders = USERS.into_iter().map(|user| (user, Holder { name: name(user), is_link: false })).collect();
        world.states = self.ledger.iter().map(|(image, state)| (*image, Some(state.clone()))).collect();
        describe_photos(&self.record, &world, &BTreeMap::new())
    }

    /// Returns who was given which copy, as far as that has not been taken away.
    pub fn recipients(&self) -> BTreeSet<Holding> {
        let recorded = self.record.gifts.iter().filter(|(_, gift)| !gift.is_closed).map(|(holding, _)| *holding);
        let unrecorded = self.balances().into_keys().filter(|holding| self.views(*holding) > 0);
        recorded.chain(unrecorded).collect()
    }

    fn balance(&mut self, (image, user): Holding) -> &mut ViewBalance {
        self.ledger.get_mut(&image).unwrap().rights.entry(user).or_default()
    }

    pub fn spend(&mut self, holding: Holding, is_lease: bool) {
        let balance = self.balance(holding);
        balance.left -= 1;
        *if is_lease { &mut balance.leased } else { &mut balance.spent } += 1;
    }

    pub fn return_lease(&mut self, holding: Holding) {
        let balance = self.balance(holding);
        balance.leased -= 1;
        *if balance.is_revoked { &mut balance.revoked } else { &mut balance.left } += 1;
    }

    fn apply(&mut self, image: ImageId, action: ImageRightsAction, request: Option<RequestId>) -> Option<ViewBalance> {
        if let Some(earlier) = request.and_then(|request| self.applied.get(&(image, request))) {
            return *earlier;
        }
        let (user, allowance) = match action {
            ImageRightsAction::Grant { user, views } => {
                (user, Allowance::Views(self.balance((image, user)).left + views))
            }
            ImageRightsAction::SetQuota { user, left } => (user, Allowance::Views(left)),
            ImageRightsAction::Revoke { user } => (user, Allowance::Revoked),
            ImageRightsAction::Expire { at } => {
                self.ledger.get_mut(&image).unwrap().expires = at;
                return None;
            }
            _ => unreachable!("a plan has no {action:?}"),
        };
        let balance = self.balance((image, user));
        *balance = allowance.applied_to(*balance);
        let balance = *balance;
        self.world.notes.insert((image, user), balance);
        self.applied.extend(request.map(|request| ((image, request), Some(balance))));
        Some(balance)
    }

    /// Comes before each effect.
    fn tick(&mut self) -> Result<(), Crash> {
        if let Some((0, action)) = self.rival {
            let fuel = self.fuel;
            self.rival = None;
            self.run(action, [0; 16], usize::MAX)?;
            self.fuel = fuel;
        } else if let Some((effects, _)) = &mut self.rival {
            *effects -= 1;
        }
        self.fuel = self.fuel.checked_sub(1).ok_or(Crash)?;
        Ok(())
    }

    fn log(&mut self, entries: Vec<Entry>) -> Result<(), Crash> {
        self.tick()?;
        entries.into_iter().for_each(|entry| self.record.apply(entry));
        Ok(())
    }

    fn run_steps(&mut self, view: &mut World, steps: &[Step], request: Option<RequestId>) -> Result<(), Crash> {
        for step in steps {
            for effect in step.effects(&self.record, view) {
                match effect {
                    Effect::Log(entry) => self.log(vec![entry])?,
                    Effect::Send { image, action, request: of_move } => {
                        self.tick()?;
                        let request = of_move.or(request.filter(|_| matches!(step, Step::Act { .. })));
                        view.apply(image, action, self.apply(image, action, request));
                    }
                }
            }
        }
        Ok(())
    }

    fn observe(&self, users: &[UserId]) -> World {
        let mut view = self.world.clone();
        view.holders = users.iter().map(|user| (*user, Holder { name: name(*user), is_link: false })).collect();
        view.states = self.ledger.iter().map(|(image, state)| (*image, Some(state.clone()))).collect();
        view.originals =
            self.disk.iter().map(|(photo, contents)| (PATHS[*photo].to_owned(), contents.clone())).collect();
        view
    }

    fn input(&mut self, photo: usize) -> Result<[Input; 1], Crash> {
        let place = Place::Path(PATHS[photo].to_owned());
        let mut input = Input::new(PATHS[photo].to_owned(), place.file_name(), self.disk[&photo].clone());
        input.place = Some(place);
        input.files =
            self.world.catalog.copies(&input.contents).filter(|image| self.world.files.contains_key(image)).collect();
        let inputs = [input];
        self.log(see(&self.record, &self.world, &inputs))?;
        Ok(inputs)
    }

    /// Runs a command, which crashes after `fuel` effects. `request` is the same when the command is repeated.
    pub fn run(&mut self, action: Action, request: [u8; 16], fuel: usize) -> Result<(), Crash> {
        self.fuel = fuel;
        let (now, recorded) = (self.world.now, &BTreeSet::new());
        let request = Some(RequestId(request));
        let give =
            |user, restores| Command::Give { scope: Scope::Name(name(user)), change: ViewsChange::Add(1), restores };
        match action {
            Action::Share { photo, user, number, lifetime, restores } => {
                let expiry = lifetime.map(|lifetime_ms| Expiry { at: UnixMillis(now.0 + lifetime_ms), lifetime_ms });
                let inputs = self.input(photo)?;
                let keeps_location = self.keeps_location;
                let command = Command::Share { users: &[(user, number)], links: &[], expiry, restores, keeps_location };
                self.execute(&command, &inputs, &[user], None)
            }
            Action::Album { photo, user, number } => {
                let changes = AlbumChanges {
                    set_recipients: BTreeMap::from([(name(user), number)]),
                    keep_location: Some(self.keeps_location),
                    ..self.no_changes()
                };
                let mut inputs = self.input(photo)?;
                if !plan(&Command::Album(&changes), &inputs, &self.record, &self.observe(&USERS)).to_encrypt.is_empty()
                {
                    let image = self.encrypt(&mut self.observe(&[]), &inputs[0], None, None)?;
                    inputs[0].files.push(image);
                }
                self.execute(&Command::Album(&changes), &inputs, &USERS, None)
            }
            Action::Remove { photo } => {
                let [input] = self.input(photo)?;
                let mut changes = AlbumChanges { only_removes: true, ..self.no_changes() };
                let is_photo = |image: &ImageId| {
                    self.record.photo(&self.world.catalog.contents(*image)) == self.record.photo(&input.contents)
                };
                changes.remove_images = changes.album.album.images.iter().copied().filter(is_photo).collect();
                self.execute(&Command::Album(&changes), &[], &USERS, None)
            }
            Action::Revoke { photo, user } => {
                let inputs = self.input(photo)?;
                self.execute(&Command::Revoke { scope: Scope::Name(name(user)), recorded }, &inputs, &[user], None)
            }
            Action::Expire { photo, delay } => {
                let inputs = self.input(photo)?;
                self.execute(&Command::Expire { at: Some(UnixMillis(now.0 + delay)), recorded }, &inputs, &[], None)
            }
            Action::Grant { photo, user } => {
                let inputs = self.input(photo)?;
                self.execute(&give(user, true), &inputs, &[user], request)
            }
            Action::Quota(user) => {
                let inputs = self.input(0)?;
                let command =
                    Command::Give { scope: Scope::Name(name(user)), change: ViewsChange::Set(1), restores: true };
                self.execute(&command, &inputs, &[user], request)
            }
            Action::Approve { photo, user, copy } => {
                let [original] = self.input(photo)?;
                let copies = self.world.copies_of(&self.record, &self.record.photos_of([&original.contents]));
                let entry = self.world.catalog.get(copies[copy % copies.len()]).unwrap();
                let input = Input { is_in_folder: true, ..Input::of_copy(String::new(), entry) };
                self.execute(&give(user, false), &[input], &[user], request)
            }
        }
    }

    fn no_changes(&self) -> AlbumChanges {
        let users = USERS.into_iter().map(|user| (name(user), user)).collect();
        AlbumChanges { album: self.world.albums[0].clone(), users, ..AlbumChanges::default() }
    }

    fn execute(
        &mut self,
        command: &Command<'_>,
        inputs: &[Input],
        users: &[UserId],
        request: Option<RequestId>,
    ) -> Result<(), Crash> {
        let view = &mut self.observe(users);
        for image in plan(command, inputs, &self.record, view).to_clean.into_keys() {
            let stand_in = self.stand_in(view, image)?;
            view.stand_ins.insert(image, Some(stand_in));
        }
        let Plan { to_clean, entries, album, repairs, deliveries, changes, known_blocks, .. } =
            plan(command, inputs, &self.record, view);
        assert!(to_clean.is_empty());
        self.log(entries)?;
        if let Some(album) = album {
            self.tick()?;
            self.world.albums = vec![album];
        }
        self.run_steps(view, &repairs.concat(), None)?;
        if matches!(command, Command::Album(_)) {
            self.world.albums[0].finish_removals();
        }
        let mut given = Vec::new();
        for delivery in &deliveries {
            let image = self.deliver(view, delivery, inputs)?;
            given.extend(delivery.gifts.iter().map(|gift| (image, gift.gave.holder)));
        }
        for change in changes {
            self.run_steps(view, &change.steps, request)?;
            given.extend(change.holder.filter(|_| request.is_some()).map(|holder| (change.image, holder)));
        }
        for (image, holder) in given {
            let steps = yield_to_new_blocks(&self.record, view, known_blocks, holder, &[image]);
            self.run_steps(view, &steps, None)?;
        }
        Ok(())
    }

    fn stand_in(&mut self, view: &mut World, image: ImageId) -> Result<ImageId, Crash> {
        let entry = view.catalog.get(image).unwrap().clone();
        let expiry = |image: ImageId| self.ledger[&image].own_expiry();
        let is_usable = |copy: &ImageId| {
            let is_at_hand = self.world.files.contains_key(copy) && view.can_open(*copy);
            is_at_hand && view.catalog.is_cleaned(*copy) && expiry(*copy) == expiry(image)
        };
        if let Some(existing) = view.catalog.copies(&entry.contents()).find(is_usable) {
            return Ok(existing);
        }
        let input = Input::of_copy(view.catalog.label(image), &entry);
        self.encrypt(view, &input, expiry(image), None)
    }

    fn encrypt(
        &mut self,
        view: &mut World,
        input: &Input,
        expires: Option<UnixMillis>,
        delivery: Option<&Delivery>,
    ) -> Result<ImageId, Crash> {
        let gifts = delivery.map_or(&[][..], |delivery| &delivery.gifts);
        let in_header = || gifts.iter().filter_map(|gift| Some((gift, gift.views_in_header?)));
        let quotas: BTreeMap<UserId, u64> = in_header().map(|(gift, views)| (gift.gave.holder, views)).collect();
        let rights = quotas.iter().map(|(user, views)| (*user, ViewBalance::with_views(*views))).collect();
        let terms =
            Some(UnwrappedAccessTerms { owner: UserId([0; 32]), rights: quotas, expires, leases_returnable: true });
        // A future block becomes the expiry before the file exists, so nobody can open the copy without it.
        let until = delivery.and_then(|delivery| delivery.until);
        let state = CopyState { expires: expires.into_iter().chain(until).min(), rights, terms, is_unknown: false };
        let image = ImageId([u8::try_from(self.ledger.len()).unwrap(); 32]);
        let file = std::path::Path::new(&input.label).with_file_name(format!("locked_{}.png", image.0[0]));
        let entry = CatalogEntry {
            name: input.name.clone(),
            file: Some(file.clone()),
            original: Some(input.contents.clone()),
            location: (!self.keeps_location).then_some(CopyLocation::Removed),
            ..CatalogEntry::unknown(image)
        };
        self.tick()?;
        self.record.apply(Entry::Expires { image, at: state.expires });
        self.ledger.insert(image, state.clone());
        self.world.catalog.insert(entry.clone());
        view.catalog.insert(entry);
        view.states.insert(image, Some(state));
        self.log(in_header().map(|(gift, _)| gift.entry(image)).collect())?;
        self.tick()?;
        self.world.files.insert(image, file);
        Ok(image)
    }

    fn deliver(&mut self, view: &mut World, delivery: &Delivery, inputs: &[Input]) -> Result<ImageId, Crash> {
        let image = match delivery.target {
            Target::Existing(image) => image,
            Target::New { expires } => self.encrypt(view, &inputs[delivery.input.unwrap()], expires, Some(delivery))?,
        };
        self.run_steps(view, &Vec::from_iter(delivery.until.map(|until| Step::ExpireBy(image, until))), None)?;
        for gift in &delivery.gifts {
            let (before, after) = gift.steps(image);
            self.run_steps(view, &before, None)?;
            self.tick()?;
            self.offers.insert((image, gift.gave.holder));
            self.run_steps(view, &after, None)?;
        }
        Ok(image)
    }
}
