//! Warns the owner about shared images that the cluster has lost.

use image_cloud_protocol::blobs::LostShare;
use image_cloud_protocol::id::ImageId;
use image_cloud_protocol::units::format::{format_list, pluralize};
use image_cloud_sharing::UserSession;

use crate::support::report::warn;

/// Maximum number of shares, and of images per share, that are named.
const MAX_NAMED: usize = 10;

/// Prints a warning for each of the user's offers and share links that has lost an image.
pub async fn warn_about_lost_images(session: &UserSession) {
    // Errors are ignored: the calling command has done its work, and this only adds warnings.
    let shares = session.cluster.lost_shares(session.signer()).await.unwrap_or_default().shares;
    for LostShare { number, is_link, images } in shares.iter().take(MAX_NAMED) {
        let description = describe_images(images, session);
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

/// Lists the names of the images. Returns only their count if there are too many, or if a name is not known locally.
fn describe_images(images: &[ImageId], session: &UserSession) -> String {
    let mut names = Vec::new();
    for image in images.iter().take(MAX_NAMED) {
        if let Ok(Some(entry)) = session.identity.catalog_entry(*image) {
            names.push(entry.name.clone());
        }
    }
    let are_all_named = names.len() == images.len();
    if are_all_named { format_list(names) } else { pluralize(images.len() as u64, "image", "images") }
}
