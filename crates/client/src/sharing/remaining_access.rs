//! Describes what stays open after the owner has taken access away. The cluster says which images are
//! [open](super::open_images). Names and contents only rank them, because two different photos can have the same name.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use image_cloud_base::id::ImageId;
use image_cloud_base::protocol::sharing_api::OwnedImage;
use image_cloud_base::terminal::one_line;
use image_cloud_base::time::format_local;
use image_cloud_base::units::format::{format_list, pluralize};
use image_cloud_image::ImageSizeLimits;

use super::batch::{InputPhotos, id_prefix, stem};
use super::open_images::{Recipient, Recipients, find_recipients, open_images, with_views};
use super::share::quote;
use super::{SharingError, UserSession};
use crate::keystore::CatalogEntry;

/// Keeps the check within 4 s if every message is delayed by 20 ms: 16 queries run at once, and take about 0.1 s.
const MAX_QUERIES: usize = 500;
/// The warning fits on half a terminal, and the note on two lines.
const MAX_LISTED_VERSIONS: usize = 10;
const MAX_NAMED_OTHERS: usize = 3;

/// Returns warnings and notes about the images besides `selected` that `name`, or without a name anyone, can open.
pub async fn check_remaining_access(
    owner: &UserSession,
    name: Option<&str>,
    mut photos: InputPhotos,
    selected: &BTreeSet<ImageId>,
    limits: &ImageSizeLimits,
) -> Result<Vec<String>, SharingError> {
    let recipients = match find_recipients(owner, name).await {
        Err(SharingError::NoSuchUser { .. }) => return Ok(Vec::new()),
        Ok(recipients) if recipients.is_empty() => return Ok(Vec::new()),
        result => result?,
    };
    for record in photos.sealed.union(selected).filter_map(|image| owner.identity.current_or_retired_entry(*image)) {
        photos.stems.insert(stem(Path::new(&record.name)));
        photos.hashes.extend(record.original);
    }
    let has_same_contents = |record: &CatalogEntry| record.original.iter().any(|hash| photos.hashes.contains(hash));
    let has_same_name = |record: &CatalogEntry| photos.stems.contains(&stem(Path::new(&record.name)));

    let records = owner.identity.readable_catalog_entries();
    let mut catalog = records.readable;
    catalog.retain(|record| !selected.contains(&record.image));
    // The copies of other links, and of expired ones, would use up queries.
    catalog.retain(|record| record.link.as_ref().is_none_or(|(link, _)| recipients.contains_key(link)));
    catalog.sort_by_cached_key(|record| (!has_same_contents(record), !has_same_name(record)));
    let list = open_images(owner, &recipients, &catalog, MAX_QUERIES, limits).await?;

    let mut open: BTreeMap<ImageId, _> = list.images.iter().map(|owned| (owned.image, owned)).collect();
    open.retain(|image, _| !selected.contains(image));
    let mut versions = Vec::new();
    let mut others = Vec::new();
    for record in &catalog {
        let Some(image) = open.remove(&record.image) else { continue };
        if has_same_contents(record) || has_same_name(record) {
            versions.push((record, image));
        } else {
            others.push(format!("{} ({})", record.name, id_prefix(record.image)));
        }
    }
    // The rest have no readable record, e.g. because they were encrypted on another computer.
    others.extend(open.into_keys().map(id_prefix));

    // A typed number would select only one link in a command, so use the name, preferably as the user spells it.
    let named = name.and(recipients.values().min_by_key(|recipient| recipient.link.is_some()));
    let name = named.map(|recipient| recipient.name.as_str());
    let subject = name.unwrap_or("recipients");
    let list_command = name.map_or("client images".to_owned(), |name| format!("client images --to {}", quote(name)));
    let mut messages = Vec::new();
    if !versions.is_empty() {
        messages.push(format!("warning: {subject} can still open {}", describe_versions(&versions, &recipients, name)));
    }
    if !others.is_empty() {
        let count = pluralize(others.len() as u64, "other image", "other images");
        let names = abbreviate(&others, MAX_NAMED_OTHERS, ", ");
        messages.push(format!("note: {subject} can still open {count}: {names}; hint: see `{list_command}`"));
    }
    if list.unchecked > 0 {
        let count = pluralize(list.unchecked, "image was", "images were");
        messages.push(format!("note: {count} not checked; hint: `{list_command}` has no limit"));
    }
    messages
        .extend(records.error.map(|error| one_line(format!("warning: the check may have missed an image: {error}"))));
    Ok(messages)
}

/// Lists the possible versions, and ends with the command that closes one.
fn describe_versions(versions: &[(&CatalogEntry, &OwnedImage)], holders: &Recipients, name: Option<&str>) -> String {
    let mut lines = Vec::new();
    for (record, image) in versions {
        // A recorded path may be on a drive that does not respond, so it is only displayed.
        let file = record.file.as_ref().map(|path| format!(" in {}", path.display()));
        let link = with_views(holders, image).into_iter().find_map(|recipient| recipient.link.as_ref());
        let location = link.map(|link| format!(" in share link {link}")).or(file).unwrap_or_default();
        let expiry = image.expires.map(|expires| format!(", until {}", format_local(expires.0))).unwrap_or_default();
        lines.push(format!("{}  {}{location}{expiry}", id_prefix(record.image), record.name));
    }
    // Several versions may include a different photo, so the owner must choose. Only its number identifies a link.
    let argument = |recipient: &&Recipient| quote(recipient.link.as_ref().unwrap_or(&recipient.name));
    let (id, arguments) = match versions {
        [(record, image)] => (id_prefix(record.image), with_views(holders, image).iter().map(argument).collect()),
        _ => ("ID".to_owned(), Vec::from_iter(name.map(quote))),
    };
    let command = match name {
        Some(_) => format_list(arguments.iter().map(|argument| format!("`client revoke {id} {argument}`"))),
        None => format!("`client expire {id} --in 0s`"),
    };
    let count = pluralize(versions.len() as u64, "possible version", "possible versions");
    let lines = abbreviate(&lines, MAX_LISTED_VERSIONS, "\n  ");
    format!("{count} (same contents or name):\n  {lines}\nhint: if one is the same photo, close it by ID: {command}")
}

/// Joins the first `limit` items, and counts the others.
fn abbreviate(items: &[String], limit: usize, separator: &str) -> String {
    let listed: Vec<String> = items.iter().take(limit).map(one_line).collect();
    let listed = listed.join(separator);
    if items.len() > limit { format!("{listed}{separator}and {} more", items.len() - limit) } else { listed }
}
