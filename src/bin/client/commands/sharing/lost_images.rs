//! Warns the owner about shared images that the cluster has lost.

use image_cloud_base::protocol::blobs::LostShare;
use image_cloud_base::units::format::{format_list, pluralize};
use image_cloud_client::sharing::UserSession;

use crate::support::report::warn;

/// Maximum number of shares, and of images per share, that are named.
const MAX_NAMED: usize = 10;

/// Prints a warning for each of the user's offers and share links that has lost an image.
pub async fn warn_about_lost_images(session: &UserSession) {
    // Older nodes do not report lost images, which must not fail the listing.
    let shares = session.cluster.lost_shares(session.signer()).await.unwrap_or_default().shares;
    for LostShare { number, is_link, images } in shares.iter().take(MAX_NAMED) {
        let name = |image: &_| session.identity.catalog_entry(*image).ok().flatten().map(|entry| entry.name);
        let names: Vec<String> = images.iter().take(MAX_NAMED).filter_map(name).collect();
        let description = match names.len() == images.len() {
            true => format_list(names.iter().map(|name| name.replace(char::is_control, " "))),
            false => pluralize(images.len() as u64, "image", "images"),
        };
        let kind = if *is_link { "share link" } else { "offer" };
        warn(format!(
            "the cluster has lost {description} of {kind} {number}; hint: run `client withdraw {number}`, and share \
             again"
        ));
    }
    if shares.len() > MAX_NAMED {
        let more =
            pluralize((shares.len() - MAX_NAMED) as u64, "more offer or share link", "more offers or share links");
        warn(format!("the cluster has lost images of {more}"));
    }
}
