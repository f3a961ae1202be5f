//! Executes the part of a plan that revokes access. It needs no image, image list or catalog entry, and one failure
//! does not prevent the other revocations.
//!
//! A *holder* is a user or a share link, and a link has its own *copy* of each image. An *offer* is the inbox item
//! through which a user fetches an image. *Notes* are the owner's local records of what each permission should be, and
//! *direct shares* are access that was given outside any album.

use std::collections::BTreeSet;

use image_cloud_base::id::ImageId;
use image_cloud_base::protocol::inbox::{InboxItemKind, InboxItemState, InboxRequest};
use image_cloud_base::protocol::problem_details::ProblemCode;
use image_cloud_base::protocol::rights::ImageRightsAction;

use super::observe::AlbumContext;
use super::permission::Allowance;
use super::plan::{Difference, Holder, PermissionKey, Plan};
use crate::api::new_request_id;
use crate::sharing::{ShareError, ShareWarning};

impl AlbumContext<'_> {
    /// Saves the plan, and revokes and lowers what it lists.
    pub async fn restrict(&mut self, plan: &Plan) -> Result<(), ShareError> {
        if self.has_unreadable_shares {
            self.warn_about_unreadable_shares(plan);
        }

        // Every step runs before the first error is returned. For example, access is revoked even if the disk is too
        // full to save the plan.
        let mut results = vec![self.save_plan(plan)];
        for link in plan.close_links.iter().filter_map(|id| self.link(*id)) {
            if let Err(error) = self.sharer.session.withdraw_share_link(link).await {
                results.push(Err(error.into()));
            }
        }
        let apply = async |(key, allowance): &(PermissionKey, Allowance)| self.restrict_one(key, *allowance).await;
        let restriction_results = self.sharer.for_each(&plan.restrict, apply).await?;
        results.extend(restriction_results);
        results.push(self.withdraw_offers(plan).await);
        for result in results {
            result?;
        }

        let had_removals = self.record.finish_removals();
        if had_removals {
            self.sharer.session.identity.save_album_record(&self.record)?;
        }
        for (user, image_count) in &plan.retained_direct_shares {
            self.sharer.warn(ShareWarning::DirectShareKept { user: user.clone(), images: *image_count });
        }
        Ok(())
    }

    /// Gives replacement images the expiries of the images that they replace. Call this before saving the plan, because
    /// the saved album does not record which image replaces which.
    pub async fn inherit_expiries(&self, plan: &Plan, just_sealed: &BTreeSet<ImageId>) -> Result<(), ShareError> {
        let sharer = self.sharer;
        // New link copies never inherit an expiry. The plan lists those cases, and the loop adds the others.
        let mut not_inherited = plan.dropped_expiries.clone();
        for (image, expiry) in &plan.expiries {
            // An image that existed before may also be shared outside this album, so its expiry must not change.
            if !just_sealed.contains(image) {
                not_inherited.insert(*image, *expiry);
                continue;
            }
            let action = ImageRightsAction::Expire { at: Some(*expiry) };
            sharer.session.act_by_id(*image, action, new_request_id(), &sharer.request.limits).await?;
            if *expiry <= self.current.now {
                sharer.warn(ShareWarning::Expired { image: self.image_path(*image) });
            }
        }
        for (image, expiry) in not_inherited {
            sharer.warn(ShareWarning::ExpiryNotInherited { image: self.image_names(&[image].into()), at: expiry });
        }
        Ok(())
    }

    /// Warns that the plan may also revoke views from other albums or direct shares, whose records are unreadable.
    fn warn_about_unreadable_shares(&self, plan: &Plan) {
        for ((difference, holder), images) in &plan.differences {
            if *difference == Difference::Excess
                && let Holder::User(user) = holder
            {
                let warning = ShareWarning::OtherSharesRevoked { user: user.clone(), images: self.image_names(images) };
                self.sharer.warn(warning);
            }
        }
    }

    fn save_plan(&mut self, plan: &Plan) -> Result<(), ShareError> {
        let identity = &self.sharer.session.identity;
        self.record = plan.record.clone();
        // If a local record is unreadable, the plan's notes and direct shares are based on incomplete data. They must
        // not overwrite the stored ones.
        if self.local_read_error.is_none() {
            for ((holder, image), balance) in &plan.notes {
                if let Some(id) = self.holder_id(holder) {
                    identity.note_permission(*image, id, *balance)?;
                }
            }
            if plan.direct_shares != self.current.direct_shares {
                identity.save_direct_shares(&plan.direct_shares)?;
                self.current.direct_shares.clone_from(&plan.direct_shares);
            }
        }
        Ok(identity.save_album_record(&self.record)?)
    }

    async fn restrict_one(&self, key: &PermissionKey, allowance: Allowance) -> Result<(), ShareError> {
        let session = self.sharer.session;
        let (holder, image) = key;
        let Some(user) = self.holder_id(holder) else { return Ok(()) };
        let action = match allowance {
            Allowance::Revoked => ImageRightsAction::Revoke { user },
            Allowance::Views(left) => ImageRightsAction::SetQuota { user, left },
        };
        if let Err(error) = session.act_by_id(*image, action, new_request_id(), &self.sharer.request.limits).await {
            let is_already_inaccessible = match error.member_problem_code() {
                // A missing permission is harmless, unless this edit has just seen it active.
                Some(ProblemCode::NotFound) => !self.current.permission(key).is_active(),
                // Nobody can open the image any more.
                Some(ProblemCode::Denied | ProblemCode::BadImage | ProblemCode::WrongCluster) => true,
                _ => false,
            };
            if !is_already_inaccessible {
                return Err(error.into());
            }
        }

        // Hide the catalog entry of a copy that has left its link, so that no command can grant views of that copy.
        if self.has_left_link(holder, *image) && self.catalog.contains_key(image) {
            session.identity.retire_catalog_entry(*image)?;
        }
        Ok(())
    }

    /// Whether `holder` is one of the album's links, and no longer lists `copy`.
    fn has_left_link(&self, holder: &Holder, copy: ImageId) -> bool {
        let Holder::Link(id) = holder else { return false };
        let Some(link) = self.record.state.links.get(id) else { return false };
        !link.copies.values().any(|listed| *listed == copy)
    }

    async fn withdraw_offers(&self, plan: &Plan) -> Result<(), ShareError> {
        let session = self.sharer.session;
        if plan.withdraw_offers.is_empty() {
            return Ok(());
        }
        let mut offers = session.cluster.list_inbox(session.signer()).await?;
        offers.retain(|item| {
            let Some(recipient) = &item.to else { return false };
            let is_offer = matches!(item.matter, InboxItemKind::Offer { .. });
            let is_active = matches!(item.state, InboxItemState::Open | InboxItemState::Fetched);
            is_offer && is_active && plan.withdraw_offers.contains(&(recipient.name.clone(), item.image))
        });
        let close_offers = self.sharer.for_each(&offers, async |offer| {
            session.send_inbox_request(&InboxRequest::Close { number: offer.number }).await?;
            Ok(())
        });
        let results = close_offers.await?;
        results.into_iter().collect()
    }
}
