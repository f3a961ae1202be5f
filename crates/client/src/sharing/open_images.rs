//! Answers the question "which of my images can this person open now?", from the cluster's permissions.
//!
//! A name stands for the user and every open share link that has it. An image is *open* if one of these recipients has
//! views left, it has not expired by the cluster's clock, and no local record shows that its key was retired.

use std::collections::{BTreeMap, BTreeSet};

use image_cloud_base::id::{ImageId, UserId};
use image_cloud_base::protocol::problem_details::ProblemCode;
use image_cloud_base::protocol::sharing_api::OwnedImage;
use image_cloud_image::ImageSizeLimits;

use super::names::fold_name;
use super::owned_images::ImageList;
use super::{SealedImageFile, SharingError, UserSession};
use crate::api::new_request_id;
use crate::keystore::CatalogEntry;

/// A user, or a share link with its number.
pub struct Recipient {
    pub name: String,
    pub link: Option<String>,
}

pub type Recipients = BTreeMap<UserId, Recipient>;

/// Finds the recipients that have `name`, or all of them. A link's number or an ID stands for its name.
pub async fn find_recipients(owner: &UserSession, name: Option<&str>) -> Result<Recipients, SharingError> {
    let users = owner.cluster.users(Some(owner.signer()), new_request_id()).await?;
    let mut recipients = Recipients::new();
    for user in &users {
        recipients.insert(user.id, Recipient { name: user.name.clone(), link: None });
    }
    for link in owner.share_links_if_supported().await?.into_iter().filter(|link| link.until > owner.about.now) {
        let number = link.number.to_string();
        recipients.insert(link.id, Recipient { name: link.name.unwrap_or(number.clone()), link: Some(number) });
    }
    if let Some(name) = name {
        let aliases =
            recipients.iter().filter(|(id, each)| name.parse() == Ok(**id) || each.link.as_deref() == Some(name));
        let mut names: BTreeSet<String> = aliases.map(|(_, recipient)| fold_name(&recipient.name)).collect();
        names.insert(fold_name(name));
        recipients.retain(|_, recipient| names.contains(&fold_name(&recipient.name)));
        if recipients.is_empty() {
            return Err(SharingError::NoSuchUser { name: name.to_owned() });
        }
    }
    for user in users.iter().filter(|user| user.is_expelled || user.id == owner.identity.user()) {
        recipients.remove(&user.id);
    }
    Ok(recipients)
}

/// Returns the open images. Of the `catalog`'s images that nobody has opened, checks the first `max_queries`.
pub async fn open_images(
    owner: &UserSession,
    recipients: &Recipients,
    catalog: &[CatalogEntry],
    max_queries: usize,
    limits: &ImageSizeLimits,
) -> Result<ImageList, SharingError> {
    let mut list = owner.list_images(catalog, max_queries, limits).await?;
    list.images.retain(|image| image.expires.is_none_or(|expires| expires > owner.about.now));
    list.images.retain(|image| !with_views(recipients, image).is_empty());

    // The ledger keeps an image's views when its key is retired, and only a request with its header reveals that.
    // Each header names its key, so one request settles all the images of a key.
    let listed: BTreeSet<ImageId> = list.images.iter().map(|owned| owned.image).collect();
    let records = catalog.iter().filter(|record| listed.contains(&record.image));
    let mut files_by_key: BTreeMap<_, BTreeMap<ImageId, SealedImageFile>> = BTreeMap::new();
    for file in records.filter_map(|record| SealedImageFile::from_catalog_entry(record, limits.clone())) {
        files_by_key.entry(file.header.public.key_id).or_default().insert(file.image, file);
    }
    for files in files_by_key.values() {
        let Some(file) = files.values().next() else { continue };
        let Err(error) = owner.current_rights(file).await else { continue };
        if error.problem_code() != Some(ProblemCode::WrongCluster) {
            return Err(error.into());
        }
        list.images.retain(|owned| !files.contains_key(&owned.image));
    }
    Ok(list)
}

pub(super) fn with_views<'a>(recipients: &'a Recipients, image: &OwnedImage) -> Vec<&'a Recipient> {
    let with_views = image.rights.iter().filter(|(_, balance)| balance.left > 0);
    with_views.filter_map(|(id, _)| recipients.get(id)).collect()
}
