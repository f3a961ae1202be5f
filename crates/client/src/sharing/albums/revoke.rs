//! Executes the part of a plan that revokes access. It needs no image, image list or catalog entry, and one failure
//! does not prevent the other revocations.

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
        if self.has_unknown_shares {
            self.warn_about_unknown_shares(plan);
        }
        // Access is revoked even if the disk is full.
        let mut results = vec![self.save_plan(plan)];
        for link in plan.close_links.iter().filter_map(|id| self.link(*id)) {
            results.push(self.sharer.session.withdraw_share_link(link).await.map(drop).map_err(ShareError::from));
        }
        let restrict = async |(key, allowance): &(PermissionKey, Allowance)| self.restrict_one(key, *allowance).await;
        results.extend(self.sharer.for_each(&plan.restrict, restrict).await?);
        results.push(self.withdraw_offers(plan).await);
        results.into_iter().collect::<Result<(), _>>()?;

        if self.record.finish_removals() {
            self.sharer.session.identity.save_album_record(&self.record)?;
        }
        for (user, images) in &plan.kept {
            self.sharer.warn(ShareWarning::DirectShareKept { user: user.clone(), images: *images });
        }
        Ok(())
    }

    /// Sets the expiries of replacements. Call this before saving the plan, which forgets what they replace.
    pub async fn inherit_expiries(&self, plan: &Plan, just_sealed: &BTreeSet<ImageId>) -> Result<(), ShareError> {
        let (sharer, mut dropped) = (self.sharer, plan.dropped_expiries.clone());
        for (image, at) in &plan.expiries {
            // An image that existed before may also be shared outside this album.
            if !just_sealed.contains(image) {
                dropped.insert(*image, *at);
                continue;
            }
            let action = ImageRightsAction::Expire { at: Some(*at) };
            sharer.session.act_by_id(*image, action, new_request_id(), &sharer.request.limits).await?;
            if *at <= self.current.now {
                sharer.warn(ShareWarning::Expired { image: self.image_name(*image) });
            }
        }
        for (image, at) in dropped {
            sharer.warn(ShareWarning::ExpiryNotInherited { image: self.image_names(&[image].into()), at });
        }
        Ok(())
    }

    fn warn_about_unknown_shares(&self, plan: &Plan) {
        for ((difference, holder), images) in &plan.differences {
            if let (Difference::Excess, Holder::User(user)) = (difference, holder) {
                let (user, images) = (user.clone(), self.image_names(images));
                self.sharer.warn(ShareWarning::OtherSharesRevoked { user, images });
            }
        }
    }

    fn save_plan(&mut self, plan: &Plan) -> Result<(), ShareError> {
        let identity = &self.sharer.session.identity;
        self.record = plan.album.clone();
        // What was derived without an unreadable record must not overwrite it.
        if self.damage.is_none() {
            for ((holder, image), balance) in &plan.notes {
                self.holder_id(holder).map_or(Ok(()), |id| identity.note_permission(*image, id, *balance))?;
            }
            if plan.direct_shares != self.current.direct_shares {
                identity.save_direct_shares(&plan.direct_shares)?;
                self.current.direct_shares.clone_from(&plan.direct_shares);
            }
        }
        Ok(identity.save_album_record(&self.record)?)
    }

    async fn restrict_one(&self, key: &PermissionKey, allowance: Allowance) -> Result<(), ShareError> {
        let (session, (holder, image)) = (self.sharer.session, key);
        let Some(user) = self.holder_id(holder) else { return Ok(()) };
        let action = match allowance {
            Allowance::Revoked => ImageRightsAction::Revoke { user },
            Allowance::Views(left) => ImageRightsAction::SetQuota { user, left },
        };
        if let Err(error) = session.act_by_id(*image, action, new_request_id(), &self.sharer.request.limits).await {
            let has_no_access = match error.problem_code() {
                Some(ProblemCode::NotFound) => !self.current.permission(key).is_active(),
                // Nobody can open the image any more.
                code => matches!(code, Some(ProblemCode::Denied | ProblemCode::BadImage | ProblemCode::WrongCluster)),
            };
            if !has_no_access {
                return Err(error.into());
            }
        }
        // No command may grant views of a copy that is no longer part of its link.
        if let Holder::Link(id) = holder
            && self.record.state.links.get(id).is_some_and(|link| link.copies.values().all(|copy| copy != image))
            && self.catalog.contains_key(image)
        {
            session.identity.retire_record(*image)?;
        }
        Ok(())
    }

    async fn withdraw_offers(&self, plan: &Plan) -> Result<(), ShareError> {
        let session = self.sharer.session;
        if plan.withdraw_offers.is_empty() {
            return Ok(());
        }
        let mut offers = session.cluster.list_inbox(session.signer()).await?;
        offers.retain(|item| {
            matches!(item.matter, InboxItemKind::Offer { .. })
                && matches!(item.state, InboxItemState::Open | InboxItemState::Fetched)
                && item.to.as_ref().is_some_and(|to| plan.withdraw_offers.contains(&(to.name.clone(), item.image)))
        });
        let results = self.sharer.for_each(&offers, async |offer| {
            session.send_inbox_request(&InboxRequest::Close { number: offer.number }).await?;
            Ok(())
        });
        results.await?.into_iter().collect()
    }
}
