//! Creates share links. Images are prepared and uploaded a few at a time, and each link is committed at the end.
//!
//! A *draft* is a link that is not committed yet. A *link copy* is the version of an image that links serve, usually a
//! screen-sized JPEG.

use std::collections::BTreeMap;

use bytes::Bytes;
use image_cloud_base::id::ImageId;
use image_cloud_base::protocol::problem_details::ProblemCode;
use image_cloud_base::protocol::user::UnixMillis;
use image_cloud_image::has_sealed_prefix;

use super::earlier_access::EarlierAccess;
use super::request::SourceContents;
use super::restored_access::{Holder, PhotoAccess, RestoredImage, Restriction};
use super::{ImageSource, LinkChange, LinkRecipient, ShareError, ShareWarning, SharedLink, Sharer, blocking};
use crate::sharing::names::fold_name;
use crate::sharing::{ShareLinkEditor, ShareLinkImageCopy, ShareLinkOptions};

/// A new or changed link that is not committed yet.
pub struct LinkDraft<'a> {
    pub editor: ShareLinkEditor<'a>,
    pub recipient: LinkRecipient,
    pub until: UnixMillis,
}

/// A photo that was added to every draft.
struct UploadedPhoto {
    label: String,
    /// The ID of each link's copy, in the order of the drafts.
    copies: Vec<ImageId>,
    earlier_access: PhotoAccess,
    warnings: Vec<ShareWarning>,
}

impl<'a> Sharer<'a> {
    /// Validates the requested links without creating them.
    pub(super) async fn draft_links(&self, image_count: usize) -> Result<Vec<LinkDraft<'a>>, ShareError> {
        let mut drafts = Vec::new();
        for recipient in &self.request.links {
            let draft = self.draft_link(recipient).await?;
            draft.editor.check_room(image_count)?;
            drafts.push(draft);
        }
        Ok(drafts)
    }

    /// Starts a new, empty link for `recipient`.
    pub async fn draft_link(&self, recipient: &LinkRecipient) -> Result<LinkDraft<'a>, ShareError> {
        let until = self.request.link_expiry(self.session.about.now);
        let options = ShareLinkOptions { name: recipient.name.clone(), views: recipient.views, until };
        let editor = self.session.new_share_link(&options).await?;
        Ok(self.draft(editor, recipient, until))
    }

    /// Wraps the editor of a new or existing link in a draft, and sets the requested title and previews.
    pub fn draft(
        &self,
        mut editor: ShareLinkEditor<'a>,
        recipient: &LinkRecipient,
        until: UnixMillis,
    ) -> LinkDraft<'a> {
        editor.set_title(self.request.title.as_deref());
        editor.set_preview(self.request.preview);
        LinkDraft { editor, recipient: recipient.clone(), until }
    }

    /// Adds an image to a link, and returns the ID of the link's copy.
    pub async fn upload(&self, draft: &LinkDraft<'_>, copy: &ShareLinkImageCopy) -> Result<ImageId, ShareError> {
        draft.editor.add(copy, &self.request.limits).await.map_err(|error| match error.problem_code() {
            // The cluster accepts no more uploads, so the remaining images would fail too.
            Some(ProblemCode::StorageFull | ProblemCode::Conflict) => ShareError::LinkStorage(error),
            _ => ShareError::Sharing(error),
        })
    }

    /// Adds every image to every link, and commits the links.
    pub(super) async fn create_links(
        &self,
        drafts: Vec<LinkDraft<'a>>,
        images: &[ImageSource],
        earlier: &EarlierAccess<'_>,
    ) -> Result<(), ShareError> {
        if drafts.is_empty() {
            return Ok(());
        }
        let upload = async |source: &ImageSource| self.upload_to_all(&drafts, source, earlier).await;
        let results = self.for_each(images, upload).await?;
        let mut photos = Vec::new();
        for (source, result) in images.iter().zip(results) {
            match result {
                Ok(photo) => photos.push(photo),
                Err(error) => self.fail(Some(source.label()), error),
            }
        }

        let warnings: Vec<ShareWarning> = photos.iter().flat_map(|photo| photo.warnings.clone()).collect();
        for (draft_index, draft) in drafts.into_iter().enumerate() {
            let all_images_failed = !images.is_empty() && draft.editor.images().is_empty();
            if all_images_failed {
                // The failures reported above explain why there is no link.
                continue;
            }
            let mut link = self.commit_link(draft, warnings.clone()).await?;
            for (restriction, restored) in restored_images(&photos, draft_index, &link.recipient) {
                let warning = restriction.link_warning(&link, &restored, self.session.identity.name());
                link.warnings.push(warning);
            }
            self.report_link(link);
        }
        Ok(())
    }

    /// Adds one image to every link.
    async fn upload_to_all(
        &self,
        drafts: &[LinkDraft<'a>],
        source: &ImageSource,
        earlier: &EarlierAccess<'_>,
    ) -> Result<UploadedPhoto, ShareError> {
        let copy = self.link_copy(source).await?;
        let earlier_access = earlier.of_original(&copy.original_hash).await?;
        let mut copies = Vec::new();
        for draft in drafts {
            copies.push(self.upload(draft, &copy).await?);
        }
        let warnings = self.report_image_warnings(&copy);
        Ok(UploadedPhoto { label: source.label(), copies, earlier_access, warnings })
    }

    /// Reads an original, and returns the version of it that links serve.
    pub async fn link_copy(&self, source: &ImageSource) -> Result<ShareLinkImageCopy, ShareError> {
        if let SourceContents::LinkCopy(copy) = &source.contents {
            return Ok(copy.as_ref().clone());
        }
        let original = source.read(&self.request.limits).await?;
        if has_sealed_prefix(&original) {
            return Err(ShareError::LinkToEncrypted { image: source.label() });
        }
        self.link_copy_of_original(&source.name, original).await
    }

    pub async fn link_copy_of_original(&self, name: &str, original: Bytes) -> Result<ShareLinkImageCopy, ShareError> {
        let name = name.to_owned();
        let send_original = self.request.send_originals;
        let limits = self.request.limits.clone();
        Ok(blocking(move || ShareLinkImageCopy::from_original(&name, original, send_original, &limits)).await?)
    }

    /// Reports and returns the warnings about an image in a link.
    pub fn report_image_warnings(&self, copy: &ShareLinkImageCopy) -> Vec<ShareWarning> {
        let warnings: Vec<ShareWarning> = copy.warnings().iter().cloned().map(ShareWarning::LinkImage).collect();
        for warning in &warnings {
            self.warn(warning.clone());
        }
        warnings
    }

    /// Commits a link. The result's `change` is always `Created`, so a caller that edits an existing link must set it.
    pub async fn commit_link(
        &self,
        LinkDraft { editor, recipient, until }: LinkDraft<'_>,
        mut warnings: Vec<ShareWarning>,
    ) -> Result<SharedLink, ShareError> {
        let image_count = editor.images().len();
        let is_new = editor.is_new();
        let link = editor.commit().await?.link;
        if is_new && !link.is_public {
            warnings.push(ShareWarning::LinkNotPublic);
        }
        Ok(SharedLink {
            change: LinkChange::Created,
            number: link.number,
            recipient: recipient.name,
            url: link.url,
            is_public: link.is_public,
            views: recipient.views,
            until,
            image_count,
            warnings,
        })
    }
}

/// Returns the images of one link that its recipient had lost access to.
fn restored_images(
    photos: &[UploadedPhoto],
    draft_index: usize,
    recipient: &str,
) -> BTreeMap<Restriction, Vec<RestoredImage>> {
    let holder = Holder::Link(fold_name(recipient));
    let mut restored: BTreeMap<Restriction, Vec<RestoredImage>> = BTreeMap::new();
    for photo in photos {
        let image = photo.copies[draft_index];
        if let Some(restriction) = photo.earlier_access.lifted_restriction(image, &holder, recipient) {
            restored.entry(restriction).or_default().push(RestoredImage { image, label: photo.label.clone() });
        }
    }
    restored
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sharing::share::restored_access::CopyAccess;

    #[test]
    fn undo_command_names_the_restored_copies_of_its_own_link() {
        let photo = |label: &str, copies: [u8; 2], is_closed| {
            let earlier = CopyAccess { is_closed, ..CopyAccess::default() };
            UploadedPhoto {
                label: label.to_owned(),
                copies: copies.map(|byte| ImageId([byte; 32])).to_vec(),
                earlier_access: PhotoAccess { copies: BTreeMap::from([(ImageId([0; 32]), earlier)]) },
                warnings: Vec::new(),
            }
        };
        let photos = [photo("a.png", [1, 2], true), photo("b.png", [3, 4], false), photo("c.png", [5, 6], true)];
        let (restriction, restored) = restored_images(&photos, 1, "Mum").pop_first().unwrap();
        for (image_count, undo) in [(3, "revoke 020202020202 060606060606 7"), (2, "withdraw 7")] {
            let link = SharedLink {
                change: LinkChange::Created,
                number: 7,
                recipient: "Mum".to_owned(),
                url: String::new(),
                is_public: true,
                views: None,
                until: UnixMillis(0),
                image_count,
                warnings: Vec::new(),
            };
            let warning = restriction.link_warning(&link, &restored, "alice").to_string();
            assert!(warning.contains("Mum (share link 7) access to a.png, c.png, which you had closed"), "{warning}");
            assert!(warning.ends_with(&format!("`client {undo} --user alice`")), "{warning}");
        }
    }
}
