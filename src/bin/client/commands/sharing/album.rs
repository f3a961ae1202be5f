//! `client album`: manages named sets of images and their recipients.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use image_cloud_base::id::{ImageId, UserId};
use image_cloud_base::protocol::inbox::{Letter, LetterRequest, LetterState, Matter};
use image_cloud_base::protocol::rights::{ImageAction, MOST_VIEWS};
use image_cloud_base::units::format::count;
use image_cloud_base::units::parse::duration;
use image_cloud_client::SealedFile;
use image_cloud_client::api::fresh_id;
use image_cloud_client::keystore::{KeptPicture, OriginalHash};
use image_cloud_client::sharing::albums::{Album, AlbumLink};
use image_cloud_client::sharing::{LinkTo, OwnLink, Person, SentCopy, Sharing};
use image_cloud_image::seal::file_name;
use image_cloud_image::{Limits, Preview};

use crate::commands::sharing::rights::from_now;
use crate::commands::sharing::seal_and_offer::{Extras, Sharer, refuse_owner};
use crate::commands::sharing::share::PreviewArgument;
use crate::commands::sharing::share_links::{LinkArgument, USUAL, name_of_link, say_link, warn_if_unchanged};
use crate::support::batch::collect;
use crate::support::exit::{CommandError, Exit};
use crate::support::files::{is_pipe, pictures_in, read};
use crate::support::identity::UserArguments;
use crate::support::image_job::{Force, OutputArguments};
use crate::support::output::{Format, json_line, new_table, print_line, print_table};
use crate::support::seal::{Encryption, Owner, Readers, all_of, places, readers};
use crate::support::sealed_files::read_locked_file;
use crate::support::target::TargetArguments;

#[derive(Clone, Debug, clap::Args)]
#[command(before_help = "\
Examples:
  client album Holiday *.jpg --to bob=3    bob gets three views of each picture
  client album Holiday more.jpg            he gets three of this one, too
  client album Holiday --link Grandma      one link to all, also to later ones
  client album Holiday --remove bob        bob loses all views that he has left
  client album Holiday --remove rain.jpg   this picture is not in it any more
  client album                             your albums

Readers see the album's name, and no node does. Albums are known on the computer where you made them.")]
pub struct Arguments {
    /// Album name (omit to list all albums)
    #[arg(value_name = "ALBUM", value_parser = name_of_link)]
    pub name: Option<String>,
    /// Images or directories of images to add
    #[arg(value_name = "FILE", requires = "name")]
    pub pictures: Vec<PathBuf>,
    /// Recipients of all current and future images, with views per image, e.g. bob=3,carol=1
    #[arg(long, value_name = "USER=VIEWS,…", value_parser = readers, requires = "name")]
    pub to: Vec<Readers>,
    /// Create a share link to the album, e.g. Grandma=3
    #[arg(long, value_name = "NAME[=VIEWS]", requires = "name")]
    pub link: Vec<LinkArgument>,
    /// Lifetime of the share link, e.g. 7d [default: 30d]
    #[arg(long, value_name = "TIME", value_parser = duration, requires = "link")]
    pub expires: Option<Duration>,
    /// User, share link recipient or image to remove from the album
    #[arg(long, value_name = "NAME", requires = "name")]
    pub remove: Vec<String>,
    /// Revoke all access and delete the album, but not its image files
    #[arg(long, requires = "name", conflicts_with_all = ["pictures", "to", "link", "remove"])]
    pub delete: bool,
    /// Show recipients a small preview of images added from now on: blurred, or unblurred with =sharp
    #[arg(long, value_name = "KIND", value_enum, num_args = 0..=1, require_equals = true, default_missing_value = "blurred", requires = "pictures")]
    pub preview: Option<PreviewArgument>,
    #[command(flatten)]
    pub user: UserArguments,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    pub output: Format,
}

pub async fn run(arguments: Arguments, target: &TargetArguments) -> Result<(), CommandError> {
    let Arguments { name, pictures, to, link, expires, remove, delete, preview, user, output } = arguments;
    if let Some(missing) = pictures.iter().find(|path| !path.exists()) {
        let text = format!("there is no file {}; if it is part of the album's name, use quotes", missing.display());
        return Err(CommandError::new(Exit::NotFound, text));
    }
    let (added, to) = (pictures_in(&pictures)?, all_of(&to)?);
    if added.iter().any(|path| is_pipe(path)) {
        return Err(CommandError::new(Exit::Usage, "a pipe cannot be in an album: name files"));
    }
    let person = user.open(target, None).await?;
    let Some(name) = name else { return show(person.identity.albums()?, &person, output) };
    let _alone = person.identity.lock_albums()?;
    let albums = person.identity.albums()?;
    let known = albums.iter().find(|album| album.name.to_lowercase() == name.to_lowercase()).cloned();
    let missing = || {
        let text = format!("there is no album {name}: `client album {name} PICTURE --to USER=VIEWS` makes it");
        CommandError::new(Exit::NotFound, text)
    };
    let changes = !(added.is_empty() && to.is_empty() && link.is_empty() && remove.is_empty() && !delete);
    let mut album = match known {
        Some(known) if !changes => return show(vec![known], &person, output),
        Some(known) => known,
        None if added.is_empty() => return Err(missing()),
        None => Album { name, ..Album::default() },
    };
    album.preview = preview.map(Preview::from).or(album.preview);
    // Validate the recipients before changing anything.
    refuse_owner(&person, &person.readers(&to).await?)?;
    let mut readers = Vec::new();
    for (name, views) in to {
        readers.push((person.known(&name).await?.name, views));
    }
    let mut changing = Changing { album, albums, person: Arc::new(person), limits: target.limits() };
    if delete {
        return changing.delete().await;
    }
    // Finish removals that were interrupted, undone by a restore, or made by an older release.
    changing.prune_links().await?;
    for name in remove {
        changing.remove(&name).await?;
    }
    // Defer the error, so that one failed image does not keep the others out of the share links.
    let shared = changing.share(added, readers).await;
    for link in &link {
        changing.link(link, expires).await?;
    }
    changing.complete_links().await?;
    shared
}

/// Applies edits to an album, saving it after each step.
struct Changing {
    album: Album,
    /// All albums as they were before the edit.
    albums: Vec<Album>,
    person: Arc<Person>,
    limits: Limits,
}

impl Changing {
    fn keep(&self) -> Result<(), CommandError> {
        Ok(self.person.identity.keep_album(&self.album)?)
    }

    /// Returns the catalog entries of the album's images, sorted by name.
    fn kept(&self) -> Result<Vec<KeptPicture>, CommandError> {
        let mut kept = self.person.identity.pictures()?;
        kept.retain(|kept| self.album.pictures.contains(&kept.image));
        kept.sort_by(|one, other| one.name.cmp(&other.name));
        Ok(kept)
    }

    /// Shares the existing images with the new recipients, and the added images with all recipients.
    async fn share(&mut self, added: Vec<PathBuf>, to: Vec<(String, u64)>) -> Result<(), CommandError> {
        let mut there = self.kept()?;
        there.retain(|kept| kept.file.as_ref().is_some_and(|file| file.is_file()));
        let mut new: Vec<PathBuf> = Vec::new();
        for path in added {
            // Skip images that are already in the album, since sharing them again would reset every quota.
            let original = read(&path, &self.limits).ok().map(|file| OriginalHash::of(&file));
            let is_picture = |kept: &KeptPicture| {
                (kept.original.is_some() && kept.original == original)
                    || kept.file.as_ref().is_some_and(|file| is_same_file(file, &path))
            };
            let is_there = there.iter().any(is_picture);
            if !is_there && !new.iter().any(|other| is_same_file(other, &path)) {
                new.push(path);
            }
        }
        self.album.readers.extend(to.iter().cloned());
        self.keep()?;
        let there: Vec<PathBuf> = there.into_iter().filter_map(|kept| kept.file).collect();
        let old = if to.is_empty() || there.is_empty() { Ok(()) } else { self.share_with(&there, to).await };
        if !new.is_empty() {
            self.share_with(&new, self.album.readers.clone().into_iter().collect()).await?;
        }
        old
    }

    async fn share_with(&mut self, pictures: &[PathBuf], to: Vec<(String, u64)>) -> Result<(), CommandError> {
        let output = OutputArguments { output: None, force: Force { force: false } };
        let places = places(pictures, &output, |input| input.parent().unwrap_or(Path::new("")))?;
        let extras = Extras { is_kept: true, preview: self.album.preview, album: Some(self.album.name.clone()) };
        let sharing = Sharing { to, ..Sharing::default() };
        let owner = Owner::new(self.person.clone(), sharing, Encryption::Local, self.limits.clone()).await?;
        let sharer = Sharer::new(owner, extras, self.limits.clone()).await?;
        let shared = sharer.share(&places).await;
        self.album.pictures.extend(sharer.shared());
        self.keep()?;
        shared
    }

    /// Creates the share link renditions of the given images.
    async fn copies(&self, kept: &[KeptPicture]) -> Result<Vec<SentCopy>, CommandError> {
        let copy = async |kept: &KeptPicture| {
            let file = read_locked_file(kept.clone(), &self.limits)?;
            let original = self.person.open_own(&file).await?;
            if kept.original.is_none() {
                self.person
                    .identity
                    .keep(&KeptPicture { original: Some(OriginalHash::of(&original)), ..kept.clone() })?;
            }
            let copy = SentCopy::of(&kept.name, original.into(), false, &self.limits)?;
            warn_if_unchanged(&kept.name, &copy);
            Ok(copy)
        };
        collect(kept, copy, |_| ()).await.all()
    }

    /// Creates a share link. If the recipient already has one, resets its view quotas instead.
    async fn link(&mut self, link: &LinkArgument, expires: Option<Duration>) -> Result<(), CommandError> {
        let kept = self.kept()?;
        if let Some(own) = self.link_for(&link.name).await? {
            let left = link.views.unwrap_or(MOST_VIEWS);
            self.change_link(own.id, ImageAction::SetQuota { user: own.id, left }).await?;
            self.album.links.entry(own.number).or_default().views = link.views;
            self.keep()?;
            eprintln!("{} has a link to {} already, with new views:", link.name, self.album.name);
            return print_line(&own.url.unwrap_or_default());
        }
        let (copies, until) = (self.copies(&kept).await?, from_now(expires.unwrap_or(USUAL)));
        let to = LinkTo { name: link.name.clone(), views: link.views, until };
        let made = self.person.make_link(&to, &copies, &self.limits).await?;
        let pictures = kept.iter().map(|kept| kept.image).collect();
        if let Some(own) = self.person.links().await?.iter().find(|own| own.url.as_ref() == Some(&made.url)) {
            self.person.identity.save_album_link_id(&self.album, made.number, own.id)?;
        }
        self.album.links.insert(made.number, AlbumLink { views: link.views, pictures });
        self.keep()?;
        say_link(&to, &made)
    }

    /// Returns the album's active share links.
    async fn links(&self) -> Result<Vec<OwnLink>, CommandError> {
        let mut links = Vec::new();
        if !self.album.links.is_empty() {
            for link in self.person.links().await? {
                if self.person.identity.is_album_link(&self.album, link.number, link.id)? {
                    links.push(link);
                }
            }
        }
        Ok(links)
    }

    /// Returns the album's active share link for `name`.
    async fn link_for(&self, name: &str) -> Result<Option<OwnLink>, CommandError> {
        let is_for = |link: &OwnLink| link.name.as_ref().is_some_and(|own| own.to_lowercase() == name.to_lowercase());
        Ok(self.links().await?.into_iter().find(is_for))
    }

    /// Adds missing images to the album's share links, and drops links that are no longer active.
    async fn complete_links(&mut self) -> Result<(), CommandError> {
        let (links, kept) = (self.links().await?, self.kept()?);
        self.album.links.retain(|number, _| links.iter().any(|link| link.number == *number));
        for link in &links {
            let Some(AlbumLink { views, pictures }) = self.album.links.get(&link.number).cloned() else { continue };
            let missing: Vec<KeptPicture> =
                kept.iter().filter(|kept| !pictures.contains(&kept.image)).cloned().collect();
            if missing.is_empty() {
                continue;
            }
            let copies = self.copies(&missing).await?;
            self.person.add_to_link(link, views, &copies, &self.limits).await?;
            let known = self.album.links.entry(link.number).or_default();
            known.pictures.extend(missing.iter().map(|kept| kept.image));
            self.keep()?;
            let more = count(missing.len() as u64, "more picture", "more pictures");
            eprintln!("the link for {} has {more}", link.name.as_deref().unwrap_or("?"));
        }
        self.keep()
    }

    /// Removes a user, a share link or an image from the album.
    async fn remove(&mut self, name: &str) -> Result<(), CommandError> {
        let is_name = |other: &str| other.to_lowercase() == name.to_lowercase();
        let mut is_done = false;
        while let Some(link) = self.link_for(name).await? {
            self.person.cluster.close_link(self.person.signer(), link.number).await?;
            self.album.links.remove(&link.number);
            is_done = true;
        }
        if let Some(reader) = self.album.readers.keys().find(|reader| is_name(reader)).cloned() {
            let kept = self.kept()?;
            self.take_back(&reader, &kept).await?;
            self.album.readers.remove(&reader);
            is_done = true;
        }
        if is_done {
            eprintln!("{name} cannot open the pictures of {} any more", self.album.name);
            return self.keep();
        }
        let mut kept = self.kept()?;
        kept.retain(|kept| {
            is_name(&kept.name) || kept.file.as_ref().is_some_and(|file| is_same_file(file, Path::new(name)))
        });
        if kept.is_empty() {
            let text = format!("{name} is neither among those who may see {}, nor a picture in it", self.album.name);
            return Err(CommandError::new(Exit::NotFound, text));
        }
        for reader in self.album.readers.keys().cloned().collect::<Vec<_>>() {
            self.take_back(&reader, &kept).await?;
        }
        let Album { pictures, links, .. } = &mut self.album;
        pictures.retain(|image| !kept.iter().any(|kept| kept.image == *image));
        links.values_mut().for_each(|link| link.pictures.retain(|image| pictures.contains(image)));
        // Save first, so that the next edit finishes the removal if this one is interrupted.
        self.keep()?;
        self.prune_links().await?;
        eprintln!("{name} is not in {} any more", self.album.name);
        Ok(())
    }

    /// Removes every image that is not in the album from the album's share links.
    async fn prune_links(&self) -> Result<(), CommandError> {
        let links = self.links().await?;
        if links.is_empty() {
            return Ok(());
        }
        // A share link has its own rendition of each image, with the same original hash and file stem.
        let stem = |name: &str| Path::new(&file_name(name)).file_stem().unwrap_or_default().to_owned();
        let mut sources = BTreeSet::new();
        for kept in self.kept()? {
            sources.insert((stem(&kept.name), self.original_hash(&kept).await?));
        }
        let is_in_album = |copy: &KeptPicture| {
            [copy.original.clone(), None].into_iter().any(|original| sources.contains(&(stem(&copy.name), original)))
        };
        let retained =
            self.person.identity.pictures()?.into_iter().filter(is_in_album).map(|copy| copy.image).collect();
        for link in &links {
            self.person.revoke_link_images_except(link, &retained, &self.limits).await?;
            // A rejection must not block other edits: the images no longer open, and the next edit tries again.
            match self.person.erase_link_images_except(link, &retained, &self.limits).await {
                Err(error) if error.refusal().is_some_and(|code| !code.is_worth_a_retry()) => eprintln!(
                    "warning: link {} no longer opens removed images, but still lists their names ({error})\n\
                     hint: run `client upgrade` to check for outdated nodes; the next edit of this album removes the names",
                    link.number
                ),
                result => result?,
            }
        }
        Ok(())
    }

    /// Returns the hash of an image's original, unsealing the image once if it was sealed on another machine. Returns
    /// `None` if its file is missing.
    async fn original_hash(&self, kept: &KeptPicture) -> Result<Option<OriginalHash>, CommandError> {
        if kept.original.is_some() {
            return Ok(kept.original.clone());
        }
        let Ok(file) = read_locked_file(kept.clone(), &self.limits) else { return Ok(None) };
        let original = Some(OriginalHash::of(&self.person.open_own(&file).await?));
        self.person.identity.keep(&KeptPicture { original: original.clone(), ..kept.clone() })?;
        Ok(original)
    }

    /// Revokes all access and deletes the album.
    async fn delete(&mut self) -> Result<(), CommandError> {
        for link in self.links().await? {
            self.person.cluster.close_link(self.person.signer(), link.number).await?;
        }
        let kept = self.kept()?;
        for reader in self.album.readers.keys().cloned().collect::<Vec<_>>() {
            self.take_back(&reader, &kept).await?;
        }
        self.person.identity.forget_album(&self.album.name)?;
        eprintln!("{} is deleted; its pictures are where they were", self.album.name);
        Ok(())
    }

    /// Applies `action` to each image of a share link.
    async fn change_link(&self, link: UserId, action: ImageAction) -> Result<(), CommandError> {
        for kept in self.person.identity.pictures()? {
            if kept.link.as_ref().is_some_and(|(id, _)| *id == link) {
                self.act(&kept, action).await?;
            }
        }
        Ok(())
    }

    /// Revokes a recipient's access to the given images, except those shared with them through another album.
    async fn take_back(&self, reader: &str, kept: &[KeptPicture]) -> Result<(), CommandError> {
        let user = self.person.user(reader).await?;
        let others =
            self.albums.iter().filter(|album| album.name != self.album.name && album.readers.contains_key(reader));
        let elsewhere: BTreeSet<ImageId> = others.flat_map(|album| album.pictures.iter().copied()).collect();
        let lost: Vec<&KeptPicture> = kept.iter().filter(|kept| !elsewhere.contains(&kept.image)).collect();
        for kept in &lost {
            self.act(kept, ImageAction::Revoke { user }).await?;
        }
        for read in self.person.letters().await? {
            let Letter { number, to, image, matter, state, .. } = &read.letter;
            let is_open = matches!(state, LetterState::Open | LetterState::Fetched);
            let is_offer = matches!(matter, Matter::Offer { .. }) && to.as_ref().is_some_and(|to| to.id == user);
            if is_open && is_offer && lost.iter().any(|kept| kept.image == *image) {
                self.person.write(&LetterRequest::Close { number: *number }).await?;
            }
        }
        Ok(())
    }

    /// Applies `action` to an image's rights. Permanent rejections are ignored, e.g. revoking a right that was never
    /// granted.
    async fn act(&self, kept: &KeptPicture, action: ImageAction) -> Result<(), CommandError> {
        let Some(file) = SealedFile::of_kept(kept, self.limits.clone()) else { return Ok(()) };
        match self.person.act(&file, action, fresh_id()).await {
            Err(error) if error.refusal().is_none_or(|code| code.is_worth_a_retry()) => Err(error.into()),
            _ => Ok(()),
        }
    }
}

fn is_same_file(one: &Path, other: &Path) -> bool {
    one.canonicalize().is_ok_and(|one| other.canonicalize().is_ok_and(|other| one == other))
}

fn show(albums: Vec<Album>, person: &Person, output: Format) -> Result<(), CommandError> {
    if output == Format::Json {
        return print_line(&json_line(&albums)?);
    }
    if albums.is_empty() {
        eprintln!("there is none: `client album NAME PICTURE --to USER=VIEWS` makes one");
        return Ok(());
    }
    let names: BTreeMap<ImageId, String> =
        person.identity.pictures()?.into_iter().map(|kept| (kept.image, kept.name)).collect();
    let is_one = albums.len() == 1;
    let table = |_| {
        let mut table = new_table();
        table.set_header(["ALBUM", "PICTURES", "WHO MAY SEE THEM", "LINKS"]);
        for album in &albums {
            let readers =
                album.readers.iter().map(|(reader, views)| format!("{reader}: {}", count(*views, "view", "views")));
            let mut pictures: Vec<String> =
                album.pictures.iter().filter_map(|image| names.get(image).cloned()).collect();
            pictures.sort();
            table.add_row([
                album.name.clone(),
                if is_one { pictures.join("\n") } else { album.pictures.len().to_string() },
                readers.collect::<Vec<_>>().join("\n"),
                album.links.keys().map(ToString::to_string).collect::<Vec<_>>().join(", "),
            ]);
        }
        table
    };
    print_table(table, &[])
}
