//! `client album`: manages named sets of images and their recipients.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use image_cloud_base::id::{ImageId, UserId};
use image_cloud_base::protocol::inbox::{InboxItem, InboxItemKind, InboxItemState, InboxRequest};
use image_cloud_base::protocol::rights::{ImageRightsAction, MAX_VIEWS};
use image_cloud_base::units::format::pluralize;
use image_cloud_base::units::parse::parse_duration;
use image_cloud_client::SealedImageFile;
use image_cloud_client::api::new_request_id;
use image_cloud_client::keystore::{CatalogEntry, OriginalImageHash};
use image_cloud_client::sharing::albums::{Album, AlbumLink};
use image_cloud_client::sharing::{
    DecryptedShareLink, ShareLinkImageCopy, ShareLinkOptions, ShareOptions, UserSession,
};
use image_cloud_image::seal::sanitize_name;
use image_cloud_image::{ImageSizeLimits, PreviewKind};
use serde_json::json;

use crate::commands::sharing::rights::timestamp_after;
use crate::commands::sharing::seal_and_offer::{ExtraShareOptions, ImageSharer, reject_owner_as_recipient};
use crate::commands::sharing::share::PreviewSharpnessArgument;
use crate::commands::sharing::share_links::{
    DEFAULT_LINK_TTL, LinkRecipientArgument, link_report, parse_display_name, unchanged_warning,
};
use crate::support::batch::run_batch;
use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::{CliExitCode, CommandError, without_hints};
use crate::support::image_job::{ForceOverwriteArgument, ImageOutputArguments};
use crate::support::input_files::{collect_images, is_pipe, read};
use crate::support::output::{OutputFormat, json_line, new_table, print_line, print_table};
use crate::support::report::{Report, Reporter, warn};
use crate::support::seal::{
    EncryptionLocation, OwnerImageSealer, RecipientQuotas, merge_recipients, parse_recipients, resolve_outputs,
};
use crate::support::sealed_files::read_sealed_file;
use crate::support::user_identity::UserIdentityArguments;

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client album Holiday *.jpg --to bob=3    Give bob three views of each image
  client album Holiday more.jpg            Add an image for all recipients
  client album Holiday --link Grandma      Link to all current and future images
  client album Holiday --remove bob        Revoke bob's remaining views
  client album Holiday --remove rain.jpg   Remove an image
  client album                             List your albums

Recipients can see the album name, but nodes cannot. Albums are stored only on the computer where you create them.")]
pub struct AlbumArguments {
    /// Album name (omit to list all albums)
    #[arg(value_name = "ALBUM", value_parser = parse_display_name)]
    pub name: Option<String>,
    /// Images or directories of images to add
    #[arg(value_name = "FILE", requires = "name")]
    pub images: Vec<PathBuf>,
    /// Recipients of all current and future images, with views per image, e.g. bob=3,carol=1
    #[arg(long, value_name = "USER=VIEWS,…", value_parser = parse_recipients, requires = "name")]
    pub to: Vec<RecipientQuotas>,
    /// Create a share link to the album, e.g. Grandma=3
    #[arg(long, value_name = "NAME[=VIEWS]", requires = "name")]
    pub link: Vec<LinkRecipientArgument>,
    /// Lifetime of the share link, e.g. 7d [default: 30d]
    #[arg(long, value_name = "TIME", value_parser = parse_duration, requires = "link")]
    pub expires: Option<Duration>,
    /// User, share link recipient or image to remove from the album
    #[arg(long, value_name = "NAME", requires = "name")]
    pub remove: Vec<String>,
    /// Revoke all access and delete the album, but not its image files
    #[arg(long, requires = "name", conflicts_with_all = ["images", "to", "link", "remove"])]
    pub delete: bool,
    /// Show recipients a small preview of images added from now on: blurred, or unblurred with =sharp
    #[arg(long, value_name = "KIND", value_enum, num_args = 0..=1, require_equals = true, default_missing_value = "blurred", requires = "images")]
    pub preview: Option<PreviewSharpnessArgument>,
    #[command(flatten)]
    pub user: UserIdentityArguments,
    /// Output format for listing albums (use --json for edits)
    #[arg(short, long, value_enum, default_value_t)]
    pub output: OutputFormat,
}

pub async fn run(
    arguments: AlbumArguments,
    target: &ClusterConnectionArguments,
    reporter: Reporter,
) -> Result<(), CommandError> {
    let AlbumArguments { name, images: pictures, to, link, expires, remove, delete, preview, user, output } = arguments;
    if let Some(missing) = pictures.iter().find(|path| !path.exists()) {
        let message = format!(
            "file not found: {}; hint: if this is part of the album name, put the name in quotes",
            missing.display()
        );
        return Err(CommandError::new(CliExitCode::NotFound, message));
    }
    let (added, to) = (collect_images(&pictures)?, merge_recipients(&to)?);
    if added.iter().any(|path| is_pipe(path)) {
        return Err(CommandError::new(
            CliExitCode::Usage,
            "cannot add a pipe to an album; hint: specify regular files",
        ));
    }
    let session = user.open(target).await?;
    let Some(name) = name else { return print_albums(session.identity.albums()?, &session, output) };
    let _lock = session.identity.lock_albums()?;
    let albums = session.identity.albums()?;
    let existing = albums.iter().find(|album| album.name.to_lowercase() == name.to_lowercase()).cloned();
    let not_found = || {
        let message =
            format!("album {name} not found; hint: run `client album {name} IMAGE --to USER=VIEWS` to create it");
        CommandError::new(CliExitCode::NotFound, message)
    };
    let has_changes = !(added.is_empty() && to.is_empty() && link.is_empty() && remove.is_empty() && !delete);
    let mut album = match existing {
        Some(existing) if !has_changes => return print_albums(vec![existing], &session, output),
        Some(existing) => existing,
        None if added.is_empty() => return Err(not_found()),
        None => Album { name, ..Album::default() },
    };
    album.preview = preview.map(PreviewKind::from).or(album.preview);
    // Validate the recipients before changing anything.
    reject_owner_as_recipient(&session, &session.resolve_recipients(&to).await?)?;
    let mut recipients = Vec::new();
    for (name, views) in to {
        recipients.push((session.get_user(&name).await?.name, views));
    }
    let mut editor = AlbumEditor { album, albums, session: Arc::new(session), limits: target.limits(), reporter };
    if delete {
        return editor.delete().await;
    }
    // Finish removals that were interrupted, undone by a restore, or made by an older release.
    editor.prune_links().await?;
    for name in remove {
        editor.remove(&name).await?;
    }
    // Defer the error, so that one failed image does not keep the others out of the share links.
    let result = editor.share(added, recipients).await;
    for link in &link {
        editor.link(link, expires).await?;
    }
    editor.sync_links().await?;
    result
}

/// Applies edits to an album, saving it after each step.
struct AlbumEditor {
    album: Album,
    /// All albums as they were before the edit.
    albums: Vec<Album>,
    session: Arc<UserSession>,
    limits: ImageSizeLimits,
    reporter: Reporter,
}

impl AlbumEditor {
    fn report(&self, report: Report) -> Result<(), CommandError> {
        self.reporter.print(&report.field("album", &self.album.name))
    }

    fn save(&self) -> Result<(), CommandError> {
        Ok(self.session.identity.save_album(&self.album)?)
    }

    /// Returns the catalog entries of the album's images, sorted by name.
    fn catalog_entries(&self) -> Result<Vec<CatalogEntry>, CommandError> {
        let mut entries = self.session.identity.catalog_entries()?;
        entries.retain(|entry| self.album.pictures.contains(&entry.image));
        entries.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(entries)
    }

    /// Shares the existing images with the new recipients, and the added images with all recipients.
    async fn share(&mut self, added: Vec<PathBuf>, quotas: Vec<(String, u64)>) -> Result<(), CommandError> {
        let mut present = self.catalog_entries()?;
        present.retain(|entry| entry.file.as_ref().is_some_and(|file| file.is_file()));
        let mut new_paths: Vec<PathBuf> = Vec::new();
        for path in added {
            // Skip images that are already in the album, since sharing them again would reset every quota.
            let original = read(&path, &self.limits).ok().map(|file| OriginalImageHash::from_bytes(&file));
            let is_same_image = |entry: &CatalogEntry| {
                (entry.original.is_some() && entry.original == original)
                    || entry.file.as_ref().is_some_and(|file| is_same_file(file, &path))
            };
            let is_present = present.iter().any(is_same_image);
            if !is_present && !new_paths.iter().any(|other| is_same_file(other, &path)) {
                new_paths.push(path);
            }
        }
        self.album.readers.extend(quotas.iter().cloned());
        self.save()?;
        let present_paths: Vec<PathBuf> = present.into_iter().filter_map(|entry| entry.file).collect();
        let existing_result = if quotas.is_empty() || present_paths.is_empty() {
            Ok(())
        } else {
            self.share_with(&present_paths, quotas).await
        };
        if !new_paths.is_empty() {
            self.share_with(&new_paths, self.album.readers.clone().into_iter().collect()).await?;
        }
        existing_result
    }

    async fn share_with(&mut self, paths: &[PathBuf], quotas: Vec<(String, u64)>) -> Result<(), CommandError> {
        let output = ImageOutputArguments { output: None, force: ForceOverwriteArgument { force: false } };
        let destinations = resolve_outputs(paths, &output, |input| input.parent().unwrap_or(Path::new("")))?;
        let extras = ExtraShareOptions {
            stores_in_cluster: true,
            preview: self.album.preview,
            album: Some(self.album.name.clone()),
        };
        let options = ShareOptions { to: quotas, ..ShareOptions::default() };
        let owner =
            OwnerImageSealer::new(self.session.clone(), options, EncryptionLocation::Local, self.limits.clone())
                .await?;
        let sharer = ImageSharer::new(owner, extras, self.limits.clone()).await?;
        let result = sharer.share(&destinations, self.reporter).await;
        self.album.pictures.extend(sharer.shared_images());
        self.save()?;
        result
    }

    /// Creates the share link renditions of the given images. Also prints and returns the warnings about them.
    async fn renditions(
        &self,
        entries: &[CatalogEntry],
    ) -> Result<(Vec<ShareLinkImageCopy>, Vec<String>), CommandError> {
        let to_rendition = async |entry: &CatalogEntry| {
            let file = read_sealed_file(entry.clone(), &self.limits)?;
            let original = self.session.open_as_owner(&file).await?;
            if entry.original.is_none() {
                self.session.identity.save_catalog_entry(&CatalogEntry {
                    original: Some(OriginalImageHash::from_bytes(&original)),
                    ..entry.clone()
                })?;
            }
            Ok(ShareLinkImageCopy::from_original(&entry.name, original.into(), false, &self.limits)?)
        };
        let renditions = run_batch(entries, to_rendition, |_| ()).await.into_results()?;
        let warnings: Vec<String> =
            entries.iter().zip(&renditions).filter_map(|(entry, copy)| unchanged_warning(&entry.name, copy)).collect();
        warnings.iter().for_each(warn);
        Ok((renditions, warnings))
    }

    /// Creates a share link. If the recipient already has one, resets its view quotas instead.
    async fn link(&mut self, link: &LinkRecipientArgument, expires: Option<Duration>) -> Result<(), CommandError> {
        let entries = self.catalog_entries()?;
        if let Some(share_link) = self.find_link(&link.name).await? {
            let left = link.views.unwrap_or(MAX_VIEWS);
            self.apply_to_link(share_link.id, ImageRightsAction::SetQuota { user: share_link.id, left }).await?;
            self.album.links.entry(share_link.number).or_default().views = link.views;
            self.save()?;
            let DecryptedShareLink { number, url, until, .. } = share_link;
            let fields = json!({
                "link": number, "recipient": link.name, "url": url, "views": link.views, "expires_unix_ms": until
            });
            let message =
                format!("{} already has a share link to {}; its views were reset:", link.name, self.album.name);
            return self.report(Report::new("link_reset", fields).message(message).output(url.unwrap_or_default()));
        }
        let ((renditions, warnings), until) =
            (self.renditions(&entries).await?, timestamp_after(expires.unwrap_or(DEFAULT_LINK_TTL)));
        let options = ShareLinkOptions { name: link.name.clone(), views: link.views, until };
        let created = self.session.create_share_link(&options, &renditions, &self.limits).await?;
        let images = entries.iter().map(|entry| entry.image).collect();
        if let Some(share_link) =
            self.session.share_links().await?.iter().find(|share_link| share_link.url.as_ref() == Some(&created.url))
        {
            self.session.identity.save_album_link_id(&self.album, created.number, share_link.id)?;
        }
        self.album.links.insert(created.number, AlbumLink { views: link.views, pictures: images });
        self.save()?;
        self.report(link_report(&options, &created, renditions.len()).printed_warnings(warnings))
    }

    /// Returns the album's active share links.
    async fn links(&self) -> Result<Vec<DecryptedShareLink>, CommandError> {
        let mut links = Vec::new();
        if !self.album.links.is_empty() {
            for link in self.session.share_links().await? {
                if self.session.identity.is_album_link(&self.album, link.number, link.id)? {
                    links.push(link);
                }
            }
        }
        Ok(links)
    }

    /// Returns the album's active share link for `name`.
    async fn find_link(&self, name: &str) -> Result<Option<DecryptedShareLink>, CommandError> {
        let has_name = |link: &DecryptedShareLink| {
            link.name.as_ref().is_some_and(|link_name| link_name.to_lowercase() == name.to_lowercase())
        };
        Ok(self.links().await?.into_iter().find(has_name))
    }

    /// Adds missing images to the album's share links, and drops links that are no longer active.
    async fn sync_links(&mut self) -> Result<(), CommandError> {
        let (links, entries) = (self.links().await?, self.catalog_entries()?);
        self.album.links.retain(|number, _| links.iter().any(|link| link.number == *number));
        for link in &links {
            let Some(AlbumLink { views, pictures: images }) = self.album.links.get(&link.number).cloned() else {
                continue;
            };
            let missing: Vec<CatalogEntry> =
                entries.iter().filter(|entry| !images.contains(&entry.image)).cloned().collect();
            if missing.is_empty() {
                continue;
            }
            let (renditions, warnings) = self.renditions(&missing).await?;
            self.session.add_to_share_link(link, views, &renditions, &self.limits).await?;
            let album_link = self.album.links.entry(link.number).or_default();
            album_link.pictures.extend(missing.iter().map(|entry| entry.image));
            self.save()?;
            let added = pluralize(missing.len() as u64, "image", "images");
            let message = format!("updated the share link for {}: added {added}", link.name.as_deref().unwrap_or("?"));
            let images: Vec<ImageId> = missing.iter().map(|entry| entry.image).collect();
            let fields = json!({ "link": link.number, "recipient": link.name, "url": link.url, "images": images });
            self.report(Report::new("link_updated", fields).message(message).printed_warnings(warnings))?;
        }
        self.save()
    }

    /// Removes a user, a share link or an image from the album.
    async fn remove(&mut self, name: &str) -> Result<(), CommandError> {
        let matches_name = |other: &str| other.to_lowercase() == name.to_lowercase();
        let mut removed = false;
        while let Some(link) = self.find_link(name).await? {
            self.session.cluster.revoke_share_link(self.session.signer(), link.number).await?;
            self.album.links.remove(&link.number);
            removed = true;
        }
        if let Some(recipient) = self.album.readers.keys().find(|recipient| matches_name(recipient)).cloned() {
            let entries = self.catalog_entries()?;
            self.revoke_images(&recipient, &entries).await?;
            self.album.readers.remove(&recipient);
            removed = true;
        }
        if removed {
            self.save()?;
            let message = format!("revoked {name}'s access to album {}", self.album.name);
            return self.report(Report::new("recipient_removed", json!({ "recipient": name })).message(message));
        }
        let mut entries = self.catalog_entries()?;
        entries.retain(|entry| {
            matches_name(&entry.name) || entry.file.as_ref().is_some_and(|file| is_same_file(file, Path::new(name)))
        });
        if entries.is_empty() {
            let message = format!("{name} does not match any recipient or image in album {}", self.album.name);
            return Err(CommandError::new(CliExitCode::NotFound, message));
        }
        for recipient in self.album.readers.keys().cloned().collect::<Vec<_>>() {
            self.revoke_images(&recipient, &entries).await?;
        }
        let Album { pictures: images, links, .. } = &mut self.album;
        images.retain(|image| !entries.iter().any(|entry| entry.image == *image));
        links.values_mut().for_each(|link| link.pictures.retain(|image| images.contains(image)));
        // Save first, so that the next edit finishes the removal if this one is interrupted.
        self.save()?;
        self.prune_links().await?;
        let images: Vec<ImageId> = entries.iter().map(|entry| entry.image).collect();
        let message = format!("removed {name} from album {}", self.album.name);
        self.report(Report::new("images_removed", json!({ "input": name, "images": images })).message(message))
    }

    /// Removes every image that is not in the album from the album's share links.
    async fn prune_links(&self) -> Result<(), CommandError> {
        let links = self.links().await?;
        if links.is_empty() {
            return Ok(());
        }
        // A share link has its own rendition of each image, with the same original hash and file stem.
        let stem = |name: &str| Path::new(&sanitize_name(name)).file_stem().unwrap_or_default().to_owned();
        let mut sources = BTreeSet::new();
        for entry in self.catalog_entries()? {
            sources.insert((stem(&entry.name), self.original_hash(&entry).await?));
        }
        let is_in_album = |link_entry: &CatalogEntry| {
            [link_entry.original.clone(), None]
                .into_iter()
                .any(|original| sources.contains(&(stem(&link_entry.name), original)))
        };
        let retained = self
            .session
            .identity
            .catalog_entries()?
            .into_iter()
            .filter(is_in_album)
            .map(|link_entry| link_entry.image)
            .collect();
        for link in &links {
            self.session.revoke_link_images_except(link, &retained, &self.limits).await?;
            // A rejection must not block other edits: the images no longer open, and the next edit tries again.
            match self.session.erase_link_images_except(link, &retained, &self.limits).await {
                Err(error) if error.problem_code().is_some_and(|code| !code.is_retryable()) => warn(format!(
                    "link {} no longer gives access to the removed images, but still lists their names ({}); hint: \
                     run `client upgrade` to check for outdated nodes; the next edit of this album removes the names",
                    link.number,
                    without_hints(&error.to_string())
                )),
                result => result?,
            }
        }
        Ok(())
    }

    /// Returns the hash of an image's original, unsealing the image once if it was sealed on another machine. Returns
    /// `None` if its file is missing.
    async fn original_hash(&self, entry: &CatalogEntry) -> Result<Option<OriginalImageHash>, CommandError> {
        if entry.original.is_some() {
            return Ok(entry.original.clone());
        }
        let Ok(file) = read_sealed_file(entry.clone(), &self.limits) else { return Ok(None) };
        let original = Some(OriginalImageHash::from_bytes(&self.session.open_as_owner(&file).await?));
        self.session.identity.save_catalog_entry(&CatalogEntry { original: original.clone(), ..entry.clone() })?;
        Ok(original)
    }

    /// Revokes all access and deletes the album.
    async fn delete(&mut self) -> Result<(), CommandError> {
        for link in self.links().await? {
            self.session.cluster.revoke_share_link(self.session.signer(), link.number).await?;
        }
        let entries = self.catalog_entries()?;
        for recipient in self.album.readers.keys().cloned().collect::<Vec<_>>() {
            self.revoke_images(&recipient, &entries).await?;
        }
        self.session.identity.delete_album(&self.album.name)?;
        let message = format!("deleted album {}; its image files were not removed", self.album.name);
        self.report(Report::new("album_deleted", json!({})).message(message))
    }

    /// Applies `action` to each image of a share link.
    async fn apply_to_link(&self, link: UserId, action: ImageRightsAction) -> Result<(), CommandError> {
        for entry in self.session.identity.catalog_entries()? {
            if entry.link.as_ref().is_some_and(|(id, _)| *id == link) {
                self.act(&entry, action).await?;
            }
        }
        Ok(())
    }

    /// Revokes a recipient's access to the given images, except those shared with them through another album.
    async fn revoke_images(&self, recipient: &str, entries: &[CatalogEntry]) -> Result<(), CommandError> {
        let user = self.session.resolve_user(recipient).await?;
        let other_albums =
            self.albums.iter().filter(|album| album.name != self.album.name && album.readers.contains_key(recipient));
        let still_shared: BTreeSet<ImageId> = other_albums.flat_map(|album| album.pictures.iter().copied()).collect();
        let revoked: Vec<&CatalogEntry> = entries.iter().filter(|entry| !still_shared.contains(&entry.image)).collect();
        for entry in &revoked {
            self.act(entry, ImageRightsAction::Revoke { user }).await?;
        }
        for item in self.session.inbox().await? {
            let InboxItem { number, to, image, matter: kind, state, .. } = &item.letter;
            let is_open = matches!(state, InboxItemState::Open | InboxItemState::Fetched);
            let is_offer = matches!(kind, InboxItemKind::Offer { .. }) && to.as_ref().is_some_and(|to| to.id == user);
            if is_open && is_offer && revoked.iter().any(|entry| entry.image == *image) {
                self.session.send_inbox_request(&InboxRequest::Close { number: *number }).await?;
            }
        }
        Ok(())
    }

    /// Applies `action` to an image's rights. Permanent rejections are ignored, e.g. revoking a right that was never
    /// granted.
    async fn act(&self, entry: &CatalogEntry, action: ImageRightsAction) -> Result<(), CommandError> {
        let Some(file) = SealedImageFile::from_catalog_entry(entry, self.limits.clone()) else { return Ok(()) };
        match self.session.act(&file, action, new_request_id()).await {
            Err(error) if error.problem_code().is_none_or(|code| code.is_retryable()) => Err(error.into()),
            _ => Ok(()),
        }
    }
}

fn is_same_file(a: &Path, b: &Path) -> bool {
    a.canonicalize().is_ok_and(|a| b.canonicalize().is_ok_and(|b| a == b))
}

fn print_albums(albums: Vec<Album>, session: &UserSession, output: OutputFormat) -> Result<(), CommandError> {
    if output == OutputFormat::Json {
        return print_line(&json_line(&albums)?);
    }
    if albums.is_empty() {
        eprintln!("No albums. Run `client album NAME IMAGE --to USER=VIEWS` to create one.");
        return Ok(());
    }
    let names: BTreeMap<ImageId, String> =
        session.identity.catalog_entries()?.into_iter().map(|entry| (entry.image, entry.name)).collect();
    let is_single = albums.len() == 1;
    let table = |_| {
        let mut table = new_table();
        table.set_header(["ALBUM", "IMAGES", "RECIPIENTS", "LINKS"]);
        for album in &albums {
            let recipients = album
                .readers
                .iter()
                .map(|(recipient, views)| format!("{recipient}: {}", pluralize(*views, "view", "views")));
            let mut image_names: Vec<String> =
                album.pictures.iter().filter_map(|image| names.get(image).cloned()).collect();
            image_names.sort();
            table.add_row([
                album.name.clone(),
                if is_single { image_names.join("\n") } else { album.pictures.len().to_string() },
                recipients.collect::<Vec<_>>().join("\n"),
                album.links.keys().map(ToString::to_string).collect::<Vec<_>>().join(", "),
            ]);
        }
        table
    };
    print_table(table, &[])
}
