//! Answers the question "which of my images can this person open now?", from the cluster's permissions.
//!
//! A name stands for the user and every open share link that has it. An image is *open* if one of these recipients has
//! views left, it has not expired by the cluster's clock, and no local record shows that its key was retired.

use std::collections::{BTreeMap, BTreeSet};

use image_cloud_client::SealedImageFile;
use image_cloud_client::api::new_request_id;
use image_cloud_client::keystore::CatalogEntry;
use image_cloud_image::ImageSizeLimits;
use image_cloud_protocol::id::{ImageId, UserId};

use super::names::fold_name;
use super::owned_images::ImageList;
use super::{SharingError, UserSession};

/// A user, or a share link with its number.
pub struct Recipient {
    pub name: String,
    pub link: Option<String>,
}

pub type Recipients = BTreeMap<UserId, Recipient>;

/// Finds the recipients that have `name`. A link's number or an ID stands for its name.
pub async fn find_recipients(owner: &UserSession, name: &str) -> Result<Recipients, SharingError> {
    let users = owner.cluster.users(Some(owner.signer()), new_request_id()).await?;
    let mut recipients = Recipients::new();
    for user in &users {
        recipients.insert(user.id, Recipient { name: user.name.clone(), link: None });
    }
    for link in owner.share_links_if_supported().await?.into_iter().filter(|link| link.until > owner.about.now) {
        let number = link.number.to_string();
        recipients.insert(link.id, Recipient { name: link.name.unwrap_or(number.clone()), link: Some(number) });
    }
    let aliases = recipients.iter().filter(|(id, each)| name.parse() == Ok(**id) || each.link.as_deref() == Some(name));
    let mut names: BTreeSet<String> = aliases.map(|(_, recipient)| fold_name(&recipient.name)).collect();
    names.insert(fold_name(name));
    recipients.retain(|_, recipient| names.contains(&fold_name(&recipient.name)));
    if recipients.is_empty() {
        return Err(SharingError::NoSuchUser { name: name.to_owned() });
    }
    for user in users.iter().filter(|user| user.is_expelled || user.id == owner.identity.user()) {
        recipients.remove(&user.id);
    }
    Ok(recipients)
}

/// Returns the open images.
pub async fn open_images(
    owner: &UserSession,
    recipients: &Recipients,
    catalog: &[CatalogEntry],
    limits: &ImageSizeLimits,
) -> Result<ImageList, SharingError> {
    let mut list = owner.list_images(catalog, limits).await?;
    list.images.retain(|image| image.expires.is_none_or(|expires| expires > owner.about.now));
    list.images.retain(|image| image.rights.iter().any(|(id, views)| views.left > 0 && recipients.contains_key(id)));

    let listed: BTreeSet<ImageId> = list.images.iter().map(|owned| owned.image).collect();
    let records = catalog.iter().filter(|record| listed.contains(&record.image));
    let files = records.filter_map(|record| SealedImageFile::from_catalog_entry(record, limits.clone()));
    let retired = owner.with_retired_key(files).await?;
    list.images.retain(|owned| !retired.contains(&owned.image));
    Ok(list)
}
