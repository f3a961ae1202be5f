//! The gallery handler that seals and shares uploaded images.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use actix_web::Error;
use actix_web::web::{self, Data, Json, Query};
use bytes::Bytes;
use futures::{StreamExt, stream};
use image_cloud_base::id::UserId;
use image_cloud_base::protocol::sharing::parse_rights;
use image_cloud_image::seal::file_name;
use image_cloud_image::{Preview, begins_locked, damage};
use serde::{Deserialize, Serialize};

use super::{Answered, Gallery, refused, shown};
use crate::SealedFile;
use crate::keystore::{KeptPicture, OriginalHash};
use crate::sharing::output_file::{Sink, locked_name};
use crate::sharing::{Glimpse, Sharing};

#[derive(Deserialize)]
pub struct NewPicture {
    name: String,
    /// Recipients and view quotas, e.g. `bob=3,carol=1`. Empty for an owner-only image.
    to: String,
    /// The kind of preview that recipients see before opening the image, if any.
    preview: Option<Preview>,
}

#[derive(Serialize)]
pub struct Locked {
    file: String,
    /// Whether the image was offered to every recipient.
    is_offered: bool,
    warning: Option<String>,
}

/// Seals an image if necessary, saves it in the gallery directory and offers it to its recipients, like `client share`.
pub async fn lock(gallery: Data<Gallery>, Query(new): Query<NewPicture>, picture: Bytes) -> Answered<Locked> {
    let (person, name) = (&gallery.person, file_name(&new.name));
    let to = if new.to.is_empty() { Vec::new() } else { parse_rights(&new.to).map_err(refused)? };
    // Validate the recipients before sealing.
    let readers = person.readers(&to).await.map_err(refused)?;
    let original = (!begins_locked(&picture)).then(|| OriginalHash::of(&picture));
    let warning = damage(&picture).map(|damage| format!("{damage}; it was locked as it is"));
    let glimpse = Glimpse { name: Some(name.clone()), ..Glimpse::default() };
    let glimpse = match new.preview.filter(|_| original.is_some()) {
        None => glimpse,
        Some(kind) => {
            let (picture, limits) = (picture.clone(), gallery.limits.clone());
            web::block(move || glimpse.with_preview(&picture, kind, &limits)).await?
        }
    };
    let file = locked(&gallery, &name, picture, to, &readers).await?;
    // A previously sealed image keeps its name and path.
    let kept = person.identity.picture(file.image).ok().flatten();
    let is_same = |path: &PathBuf| fs::read(path).is_ok_and(|there| there == file.bytes);
    let (name, there) = kept.map_or((name, None), |kept| (kept.name, kept.file.filter(is_same)));
    let path = match there {
        Some(path) => Some(path),
        None => {
            let place = Sink::Numbered(gallery.files.directory().join(locked_name(Path::new(&name))));
            let place = place.write(&file.bytes).map_err(refused)?;
            place.file().and_then(|path| std::path::absolute(path).ok())
        }
    };
    let shown = path.as_deref().map(shown).unwrap_or_default();
    person.identity.keep(&KeptPicture { original, ..file.to_keep(name, path) }).map_err(refused)?;
    // A failed offer is only a warning: the image is already sealed, and an error would prompt the user to seal it
    // again. If the blob upload fails, the image is served from this machine.
    let copy = if readers.is_empty() { Ok(None) } else { person.keep(&file, &glimpse).await };
    let not_kept = copy.as_ref().err().map(|error| {
        format!("the cluster keeps no copy ({error}): your readers can fetch it only while this page is open")
    });
    let copy = copy.ok().flatten();
    let offers = stream::iter(readers.into_keys()).then(async |reader| {
        let offered =
            async { person.offer_copy(&file, &person.known(&reader.to_string()).await?, copy.as_ref()).await };
        offered.await.err()
    });
    let failed: Vec<String> = offers
        .filter_map(async |error| error)
        .map(|error| format!("it was not offered ({error}): drop {shown} here later"))
        .collect()
        .await;
    let (is_offered, warnings) =
        (failed.is_empty(), warning.into_iter().chain(not_kept).chain(failed).collect::<Vec<_>>());
    let warning = (!warnings.is_empty()).then(|| warnings.join("; "));
    Ok(Json(Locked { file: shown, is_offered, warning }))
}

/// Seals an image for its recipients or, if it is already sealed, sets their quotas.
async fn locked(
    gallery: &Gallery,
    name: &str,
    picture: Bytes,
    to: Vec<(String, u64)>,
    readers: &BTreeMap<UserId, u64>,
) -> Result<SealedFile, Error> {
    let person = &gallery.person;
    if let Ok(file) = SealedFile::of(picture.clone(), gallery.limits.clone()) {
        if readers.is_empty() {
            let there = gallery.files.directory().display();
            let why = format!("it is locked already. To open it, put it into {there}; to share it, name its readers");
            return Err(refused(why));
        }
        person.allow(&file, readers).await.map_err(refused)?;
        return Ok(file);
    }
    let (sharing, limits) = (Sharing { to, ..Sharing::default() }, &gallery.limits);
    let sealed = person.lock_here((name, &picture), readers, &sharing, limits).await.map_err(refused)?;
    SealedFile::of(sealed, limits.clone()).map_err(refused)
}
