//! Seals images and offers them to recipients, for `client share` and `client album`.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf, absolute};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use image_cloud_base::id::{ImageId, UserId};
use image_cloud_base::protocol::user::User;
use image_cloud_client::SealedImageFile;
use image_cloud_client::keystore::{CatalogEntry, OriginalImageHash};
use image_cloud_client::sharing::output_file::OutputDestination;
use image_cloud_client::sharing::{PreviewMetadata, UserSession};
use image_cloud_image::{ImageFileFormat, ImageSizeLimits, PreviewKind};
use serde_json::json;

use crate::support::exit_codes::{CliExitCode, CommandError};
use crate::support::image_job::file_name;
use crate::support::input_files;
use crate::support::report::{Report, Reporter};
use crate::support::seal::{OwnerImageSealer, for_each_image};

/// Sharing options beyond view quotas.
#[derive(Clone, Debug, Default)]
pub struct ExtraShareOptions {
    /// Whether to store a copy in the cluster, if the cluster supports it.
    pub stores_in_cluster: bool,
    /// Preview shown for unopened images.
    pub preview: Option<PreviewKind>,
    /// Album that the images belong to.
    pub album: Option<String>,
}

/// Fails if the owner is among the recipients.
pub fn reject_owner_as_recipient(
    session: &UserSession,
    recipients: &BTreeMap<UserId, u64>,
) -> Result<(), CommandError> {
    if recipients.contains_key(&session.identity.user()) {
        let text =
            "cannot share with yourself: you can always open your own images; hint: specify other users with --to";
        return Err(CommandError::new(CliExitCode::Usage, text));
    }
    Ok(())
}

/// Shares images from one owner with a fixed set of recipients.
pub struct ImageSharer {
    pub sealer: OwnerImageSealer,
    extras: ExtraShareOptions,
    limits: ImageSizeLimits,
    /// Recipients, in command-line order.
    recipients: Vec<User>,
    /// Images previously sealed on this machine.
    catalog: Vec<CatalogEntry>,
    /// Images shared so far.
    shared_images: RefCell<Vec<ImageId>>,
}

impl ImageSharer {
    pub async fn new(
        sealer: OwnerImageSealer,
        extras: ExtraShareOptions,
        limits: ImageSizeLimits,
    ) -> Result<ImageSharer, CommandError> {
        reject_owner_as_recipient(&sealer.session, &sealer.recipients)?;
        let catalog = sealer.session.identity.catalog_entries()?;
        let recipients = stream::iter(&sealer.options.to).then(async |(name, _)| sealer.session.get_user(name).await);
        let recipients: Vec<User> = recipients.try_collect().await?;
        let stores_in_cluster = sealer.session.about.keeps_pictures && extras.stores_in_cluster;
        Ok(ImageSharer {
            sealer,
            extras: ExtraShareOptions { stores_in_cluster, ..extras },
            limits,
            recipients,
            catalog,
            shared_images: RefCell::default(),
        })
    }

    /// Returns whether recipients can fetch the images from the cluster while this machine is offline.
    pub fn stores_in_cluster(&self) -> bool {
        self.extras.stores_in_cluster
    }

    /// Shares each image and prints its report. An image that this user has already sealed is offered as is.
    pub async fn share(
        &self,
        targets: &[(PathBuf, OutputDestination)],
        reporter: Reporter,
    ) -> Result<(), CommandError> {
        let share = async |input: &Path, contents: Bytes, sink: &OutputDestination| {
            let report = self.share_one(input, contents, sink).await?;
            let report = report.field("type", "shared").field("input", input.to_string_lossy());
            Ok(self.sealer.add_permissions(report).field("album", &self.extras.album))
        };
        // Inputs may already be sealed, so they may exceed the size limit for originals.
        for_each_image(
            targets,
            |input| input_files::read(input, &self.limits),
            &self.sealer.session.cluster,
            reporter,
            share,
        )
        .await
    }

    /// Returns the IDs of the images shared so far.
    pub fn shared_images(&self) -> Vec<ImageId> {
        self.shared_images.borrow().clone()
    }

    async fn share_one(&self, input: &Path, contents: Bytes, sink: &OutputDestination) -> Result<Report, CommandError> {
        let ImageSharer { sealer, limits, .. } = self;
        // Only these formats can hold a sealed image. Probing a photo for one takes longer than sealing it.
        if matches!(ImageFileFormat::detect(&contents), Some(ImageFileFormat::Png | ImageFileFormat::WebP))
            && let Ok(sealed) = SealedImageFile::parse(contents.clone(), limits.clone())
        {
            return self.offer_existing(&sealed, None, input).await;
        }
        // A new expiration time requires sealing the image again.
        let existing = sealer.options.expires.is_none().then(|| self.find_existing_sealed(&contents, sink)).flatten();
        if let Some((sealed, path)) = existing {
            match self.offer_existing(&sealed, Some(&contents), path).await {
                // The existing image no longer accepts grants, e.g. because it has expired.
                Err(error) if error.exit == CliExitCode::Denied => {}
                result => return result,
            }
        }
        let sealed = sealer.seal(input, contents.clone(), sink).await?;
        let location = sealed.output.name();
        // `client serve` serves the image from the path recorded here.
        let file = sealer
            .add_to_catalog(input, &contents, &sealed)
            .map_err(|error| self.offer_error(&location, &sealer.options.to, error))?;
        self.offer(&file, Some(&contents), &location, sealed.report.field("already_encrypted", false)).await
    }

    /// Returns the sealed file for `original` if one already exists at the output path.
    fn find_existing_sealed<'a>(
        &self,
        original: &[u8],
        sink: &'a OutputDestination,
    ) -> Option<(SealedImageFile, &'a Path)> {
        let path = sink.file()?;
        let file = SealedImageFile::parse(input_files::read(path, &self.limits).ok()?, self.limits.clone()).ok()?;
        let hash = Some(OriginalImageHash::from_bytes(original));
        self.catalog.iter().any(|entry| entry.image == file.image && entry.original == hash).then_some((file, path))
    }

    /// Grants views of an already sealed image and offers it.
    async fn offer_existing(
        &self,
        file: &SealedImageFile,
        original: Option<&Bytes>,
        input: &Path,
    ) -> Result<Report, CommandError> {
        let OwnerImageSealer { session: person, options: sharing, recipients, .. } = &self.sealer;
        let location = input.display().to_string();
        if sharing.expires.is_some() {
            let text = format!(
                "cannot set --expires: {location} is already encrypted; hint: run `client expire` to set the \
                     expiration time for all its recipients"
            );
            return Err(CommandError::new(CliExitCode::Usage, text));
        }
        person.set_quotas(file, recipients).await?;
        let entry = person.identity.catalog_entry(file.image)?;
        let name = entry.map_or_else(|| file_name(input), |entry| entry.name);
        person.identity.save_catalog_entry(&file.to_catalog_entry(name, absolute(input).ok()))?;
        let fields = json!({ "output": location, "output_bytes": file.bytes.len(), "already_encrypted": true });
        let report = Report::new("shared", fields).message(format!("{location} is already encrypted"));
        self.offer(file, original, &location, report).await
    }

    /// Offers the sealed image at `location` to the recipients, and adds the offers to `report`.
    async fn offer(
        &self,
        file: &SealedImageFile,
        original: Option<&Bytes>,
        location: &str,
        report: Report,
    ) -> Result<Report, CommandError> {
        let OwnerImageSealer { session: person, options: sharing, .. } = &self.sealer;
        let metadata = self.build_preview(file.image, original)?;
        let report = report.field("image", file.image);
        if sharing.to.is_empty() {
            self.shared_images.borrow_mut().push(file.image);
            return Ok(report.field("offers", json!([])).field("stored_in_cluster", false));
        }
        let blob = if self.extras.stores_in_cluster { person.upload_blob(file, &metadata).await } else { Ok(None) };
        let blob = blob.map_err(|error| self.offer_error(location, &sharing.to, error.into()))?;
        let (mut offers, mut failed) = (Vec::new(), Vec::new());
        for (quota, recipient) in sharing.to.iter().zip(&self.recipients) {
            // Offer sequentially so that the offers follow the order of the names.
            match person.offer_with_blob(file, recipient, blob.as_ref()).await {
                Ok(response) => offers.push(json!({ "user": recipient.name, "offer": response.number })),
                Err(error) => failed.push((quota.clone(), error)),
            }
        }
        let (remaining, errors): (Vec<_>, Vec<_>) = failed.into_iter().unzip();
        if let Some(error) = errors.into_iter().next() {
            return Err(self.offer_error(location, &remaining, error.into()));
        }
        self.shared_images.borrow_mut().push(file.image);
        let names: Vec<&str> = sharing.to.iter().map(|(name, _)| name.as_str()).collect();
        let report = report.field("offers", offers).field("stored_in_cluster", blob.is_some());
        Ok(report.append(&format!("; offered to {}", names.join(", "))))
    }

    /// Builds the preview metadata. Recipients added to an album later get the same preview as existing ones.
    fn build_preview(&self, image: ImageId, original: Option<&Bytes>) -> Result<PreviewMetadata, CommandError> {
        let identity = &self.sealer.session.identity;
        let ExtraShareOptions { preview, album, .. } = &self.extras;
        let name = identity.catalog_entry(image)?.map(|entry| entry.name);
        let cached = identity.preview_metadata(image).filter(|cached| album.is_some() && cached.album == *album);
        let metadata =
            PreviewMetadata { name, album: album.clone(), preview: cached.and_then(|cached| cached.preview) };
        let metadata = match (original, preview) {
            (Some(original), Some(kind)) => metadata.with_preview(original, *kind, &self.limits),
            _ => metadata,
        };
        if album.is_some() {
            identity.save_preview_metadata(image, &metadata)?;
        }
        Ok(metadata)
    }

    /// Builds the error for an image that was sealed but not offered to the recipients in `remaining`. The message
    /// includes the command that completes the offer using the sealed file.
    fn offer_error(&self, location: &str, remaining: &[(String, u64)], error: CommandError) -> CommandError {
        let remaining: Vec<String> = remaining.iter().map(|(name, views)| format!("{name}={views}")).collect();
        let user = self.sealer.session.identity.name();
        let retry_command = format!("client share {location} --to {} --user {user}", remaining.join(","));
        let text = error.message.map(|text| {
            format!("the image was encrypted but not offered: {text}; hint: run `{retry_command}` to finish")
        });
        CommandError { message: text, ..error }
    }
}
