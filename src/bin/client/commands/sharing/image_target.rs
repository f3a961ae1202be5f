//! Resolves the image of a permission change. Its owner needs neither the file nor a local record, only the ID.

use std::collections::BTreeSet;
use std::path::Path;

use image_cloud_base::id::{ImageId, RequestId};
use image_cloud_base::protocol::inbox::InboxItemKind;
use image_cloud_base::protocol::rights::ImageRightsAction;
use image_cloud_base::protocol::sharing_api::ImageRightsActionResponse;
use image_cloud_client::api::new_request_id;
use image_cloud_client::sharing::UserSession;
use image_cloud_client::{ClientError, SealedImageFile};
use image_cloud_image::ImageSizeLimits;

use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::{CliExitCode, CommandError};
use crate::support::sealed_files;
use crate::support::user_identity::KeyUnlockArguments;

pub enum ImageTarget {
    Header(Box<SealedImageFile>),
    /// An image that the user sealed on another machine, or whose local record is damaged.
    Id(ImageId),
}

impl ImageTarget {
    pub async fn find(
        path_or_id: &Path,
        session: &UserSession,
        keys: &KeyUnlockArguments,
        target: &ClusterConnectionArguments,
    ) -> Result<ImageTarget, CommandError> {
        let (prefix, error) = match (sealed_files::find(path_or_id, keys, target), sealed_files::id_prefix(path_or_id))
        {
            (Err(error), Some(prefix)) if matches!(error.exit, CliExitCode::NotFound | CliExitCode::Corrupt) => {
                (prefix, error)
            }
            (result, _) => return result.map(|file| ImageTarget::Header(Box::new(file))),
        };
        let (cluster, signer) = (&session.cluster, session.signer());
        let recorded = cluster.images(signer, new_request_id()).await?.into_iter().map(|owned| owned.image);
        let inbox = cluster.list_inbox(signer).await?.into_iter();
        let offers =
            inbox.filter(|item| item.from.id == signer.user && matches!(item.matter, InboxItemKind::Offer { .. }));
        let images = recorded.chain(offers.map(|item| item.image));
        let mut matches: BTreeSet<ImageId> = images.filter(|image| image.to_string().starts_with(&prefix)).collect();
        if matches.len() > 1 {
            let text = format!("ID prefix {prefix} matches {} images; hint: use a longer prefix", matches.len());
            return Err(CommandError::new(CliExitCode::Usage, text));
        }
        matches.pop_first().map(ImageTarget::Id).ok_or(error)
    }

    pub fn image(&self) -> ImageId {
        match self {
            ImageTarget::Header(file) => file.image,
            ImageTarget::Id(image) => *image,
        }
    }

    pub async fn act(
        &self,
        session: &UserSession,
        action: ImageRightsAction,
        id: RequestId,
    ) -> Result<ImageRightsActionResponse, ClientError> {
        match self {
            ImageTarget::Header(file) => session.act(file, action, id).await,
            ImageTarget::Id(image) => session.act_by_id(*image, action, id, &ImageSizeLimits::default()).await,
        }
    }
}
