//! Changes permissions in the cluster, and keeps local notes of the changes (`keystore/permission_notes.rs`).
//!
//! A *note* is a local copy of one user's view balance for one image. A cluster that is restored from a backup forgets
//! the changes since that backup, and album commands use the notes to repeat them. A note is written after its change,
//! so that a failure to write it cannot prevent a revocation.

use image_cloud_base::config::secrets::SecretsError;
use image_cloud_client::SealedImageFile;
use image_cloud_client::api::{ClientError, new_request_id};
use image_cloud_image::ImageSizeLimits;
use image_cloud_protocol::id::{ImageId, RequestId, UserId};
use image_cloud_protocol::inbox::InboxResponse;
use image_cloud_protocol::problem_details::ProblemCode;
use image_cloud_protocol::rights::{ImageRightsAction, ViewBalance};
use image_cloud_protocol::sharing_api::{ImageRightsActionResponse, RightsInfo};

use super::{DecryptedShareLink, UserSession};

/// The maximum number of concurrent rights queries.
pub(super) const MAX_CONCURRENT_QUERIES: usize = 16;

/// A fenced request is rejected again only if yet another revocation has started meanwhile. The value is an estimate.
pub(super) const MAX_FENCED_ATTEMPTS: usize = 16;

type ActionResult = Result<ImageRightsActionResponse, ClientError>;

impl UserSession {
    /// Applies an action to an image's rights.
    ///
    /// # Errors
    /// See [`Cluster::apply_rights_action`](image_cloud_client::api::Cluster::apply_rights_action).
    pub async fn act(
        &self,
        file: &SealedImageFile,
        action: ImageRightsAction,
        id: RequestId,
    ) -> Result<ImageRightsActionResponse, ClientError> {
        self.act_with_fence(file, action, id, None).await
    }

    pub(super) async fn act_with_fence(
        &self,
        file: &SealedImageFile,
        action: ImageRightsAction,
        id: RequestId,
        fence: Option<u64>,
    ) -> ActionResult {
        let result = self.cluster.apply_fenced_action(self.signer(), id, &file.request(action), fence).await;
        self.note_action(file.image, action, &result);
        result
    }

    /// Like [`act`](Self::act), for one of the user's own images. Needs neither its file nor a local record.
    pub(super) async fn act_by_id(
        &self,
        image: ImageId,
        action: ImageRightsAction,
        id: RequestId,
        limits: &ImageSizeLimits,
        fence: Option<u64>,
    ) -> ActionResult {
        // The cluster learns of an image from its header, when the image is first used. An ID alone does not work
        // before that, so send the header if a local record has it.
        if let Some(entry) = self.identity.current_or_retired_entry(image)
            && let Some(file) = SealedImageFile::from_catalog_entry(&entry, limits.clone())
        {
            return self.act_with_fence(&file, action, id, fence).await;
        }
        let result = self.cluster.apply_fenced_owner_action(self.signer(), id, image, action, fence).await;
        self.note_action(image, action, &result);
        result
    }

    /// Returns an image's permissions, without its audit log.
    pub(super) async fn current_rights(&self, file: &SealedImageFile) -> Result<RightsInfo, ClientError> {
        // The response includes the audit log from a given entry on. Starting past its end leaves the log out.
        let query = file.rights_query(u64::MAX);
        self.cluster.query_rights(self.signer(), new_request_id(), &query).await
    }

    /// Revokes a whole share link.
    #[doc(hidden)]
    pub async fn withdraw_share_link(&self, link: &DecryptedShareLink) -> Result<InboxResponse, ClientError> {
        let response = self.cluster.revoke_share_link(self.signer(), link.number).await?;
        if let Err(error) = self.identity.note_withdrawn_link(link.id) {
            warn_not_noted(error);
        }
        Ok(response)
    }

    /// Notes a user's new balance after an action of the owner has changed it.
    fn note_action(&self, image: ImageId, action: ImageRightsAction, result: &ActionResult) {
        let user = match action {
            ImageRightsAction::Grant { user, .. }
            | ImageRightsAction::SetQuota { user, .. }
            | ImageRightsAction::Revoke { user } => user,
            _ => return,
        };
        let previous_note = self.identity.permission_note(image, user);
        let is_revocation = matches!(action, ImageRightsAction::Revoke { .. });
        let balance = match result {
            Ok(ImageRightsActionResponse { right: Some(balance), .. }) => *balance,
            // The cluster does not know this permission, perhaps because a restore lost it. Note the revocation anyway,
            // so that no album command grants the permission again.
            Err(error) if is_revocation && error.problem_code() == Some(ProblemCode::NotFound) => {
                // The error has no balance, so the new note builds on the previous one, which must be readable.
                let Ok(noted) = &previous_note else { return };
                let previous_balance = noted.unwrap_or_default();
                ViewBalance { left: 0, is_revoked: true, ..previous_balance }
            }
            _ => return,
        };

        if needs_new_note(&previous_note, balance) {
            self.note_balance(image, user, balance);
        }
    }

    pub(super) fn note_balance(&self, image: ImageId, user: UserId, balance: ViewBalance) {
        let is_noted = self.identity.permission_note(image, user).is_ok_and(|note| note == Some(balance));
        if !is_noted && let Err(error) = self.identity.note_permission(image, user, balance) {
            warn_not_noted(error);
        }
    }
}

fn needs_new_note(previous_note: &Result<Option<ViewBalance>, SecretsError>, balance: ViewBalance) -> bool {
    let Ok(readable_note) = previous_note else {
        // Replace an unreadable note.
        return true;
    };
    if let Some(noted_balance) = readable_note {
        return *noted_balance != balance;
    }
    // A permission gets its first note when access is taken away, so sharing new images writes no notes.
    let has_lost_all_access = balance.is_revoked;
    let has_lost_some_views = balance.revoked > 0;
    has_lost_all_access || has_lost_some_views
}

fn warn_not_noted(error: SecretsError) {
    log::warn!("the change was applied, but you must repeat it if the cluster is restored from a backup: {error}");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notes_start_when_access_is_taken_away_and_then_follow_every_change() {
        let granted = ViewBalance::with_views(5);
        let lowered = ViewBalance { left: 3, revoked: 2, ..granted };
        let revoked = ViewBalance { is_revoked: true, ..ViewBalance::default() };
        let needs = |note| [granted, lowered, revoked].map(|balance| needs_new_note(&Ok(note), balance));
        assert_eq!(needs(None), [false, true, true]);
        assert_eq!(needs(Some(lowered)), [true, false, true]);
    }
}
