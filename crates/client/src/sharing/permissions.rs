//! Changes permissions, and then notes the changes that must outlast a restore (`keystore/permission_notes.rs`). The
//! change comes first, so no local record can prevent a revocation.

use image_cloud_base::config::secrets::SecretsError;
use image_cloud_base::id::{ImageId, RequestId};
use image_cloud_base::protocol::inbox::InboxResponse;
use image_cloud_base::protocol::problem_details::ProblemCode;
use image_cloud_base::protocol::rights::{ImageRightsAction, ViewBalance};
use image_cloud_base::protocol::sharing_api::ImageRightsActionResponse;
use image_cloud_image::ImageSizeLimits;

use super::{DecryptedShareLink, SealedImageFile, UserSession};
use crate::api::ClientError;

type ActionResult = Result<ImageRightsActionResponse, ClientError>;

impl UserSession {
    /// Applies an action to an image's rights.
    ///
    /// # Errors
    /// See [`Cluster::apply_rights_action`](crate::api::Cluster::apply_rights_action).
    pub async fn act(
        &self,
        file: &SealedImageFile,
        action: ImageRightsAction,
        id: RequestId,
    ) -> Result<ImageRightsActionResponse, ClientError> {
        let result = self.cluster.apply_rights_action(self.signer(), id, &file.request(action)).await;
        self.note_action(file.image, action, &result);
        result
    }

    /// Like [`act`](Self::act), for one of the user's own images. Needs neither its file nor a local record.
    #[doc(hidden)]
    pub async fn act_by_id(
        &self,
        image: ImageId,
        action: ImageRightsAction,
        id: RequestId,
        limits: &ImageSizeLimits,
    ) -> ActionResult {
        let entry = self.identity.current_or_retired_entry(image);
        if let Some(file) = entry.and_then(|entry| SealedImageFile::from_catalog_entry(&entry, limits.clone())) {
            return self.act(&file, action, id).await;
        }
        let result = self.cluster.apply_owner_action(self.signer(), id, image, action).await;
        self.note_action(image, action, &result);
        result
    }

    /// Revokes a whole share link.
    #[doc(hidden)]
    pub async fn withdraw_share_link(&self, link: &DecryptedShareLink) -> Result<InboxResponse, ClientError> {
        let response = self.cluster.revoke_share_link(self.signer(), link.number).await?;
        self.identity.note_withdrawn_link(link.id).unwrap_or_else(warn_not_noted);
        Ok(response)
    }

    fn note_action(&self, image: ImageId, action: ImageRightsAction, result: &ActionResult) {
        let (ImageRightsAction::Grant { user, .. }
        | ImageRightsAction::SetQuota { user, .. }
        | ImageRightsAction::Revoke { user }) = action
        else {
            return;
        };
        let noted = self.identity.permission_note(image, user);
        let is_revocation = matches!(action, ImageRightsAction::Revoke { .. });
        let balance = match (result, &noted) {
            (Ok(response), _) => response.right,
            // The permission may have been lost in a restore, and an album must not grant it again.
            (Err(error), Ok(noted)) if is_revocation && error.problem_code() == Some(ProblemCode::NotFound) => {
                Some(ViewBalance { left: 0, is_revoked: true, ..noted.unwrap_or_default() })
            }
            (Err(_), _) => None,
        };
        let is_news = |balance: &ViewBalance| match noted {
            // Sharing new images writes no notes.
            Ok(None) => balance.is_revoked || balance.revoked > 0,
            Ok(Some(noted)) => noted != *balance,
            Err(_) => true,
        };
        if let Some(balance) = balance.filter(is_news) {
            self.identity.note_permission(image, user, balance).unwrap_or_else(warn_not_noted);
        }
    }
}

fn warn_not_noted(error: SecretsError) {
    log::warn!("the change was applied, but you must repeat it if the cluster is restored from a backup: {error}");
}
