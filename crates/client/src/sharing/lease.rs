//! Leases: reserving views for offline use and returning unused ones.

use std::time::Duration;

use image_cloud_base::protocol::problem::ProblemCode;
use image_cloud_base::protocol::rights::ImageAction;
use image_cloud_base::protocol::sharing::RightsAnswer;
use image_cloud_base::protocol::user::Date;
use image_cloud_base::time::unix_millis;

use super::{PeopleError, Person, SealedFile};
use crate::api::{ClientError, fresh_id};
use crate::keystore::{JournalEntry, Lease, LeaseStore};

/// The result of a lease that has been stored locally.
pub struct Leased {
    /// When the lease expires.
    pub until: Date,
    /// The cluster's response.
    pub answer: RightsAnswer,
}

impl Person {
    /// Leases views of an image. A pending lease request for the image is resumed instead, so that it is not charged
    /// twice.
    ///
    /// # Errors
    /// Returns [`PeopleError::UnfinishedLease`] if the pending request has a different view count or duration.
    pub async fn lease(&self, file: &SealedFile, views: u64, time: Duration) -> Result<Leased, PeopleError> {
        // Open the store first, to avoid paying for a lease that cannot be saved.
        let store = LeaseStore::of(&self.identity)?;
        let for_ms = u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let action = ImageAction::Lease { views, for_ms };
        let entry = JournalEntry::take(&self.identity, file.image, action, fresh_id())?;
        if let ImageAction::Lease { views, for_ms } = entry.action
            && entry.action != action
        {
            return Err(PeopleError::UnfinishedLease { views, time: Duration::from_millis(for_ms) });
        }
        let answer = match self.cluster.act(self.signer(), entry.id, &file.request(action)).await {
            Ok(answer) => answer,
            Err(error) => {
                if is_final(&error) {
                    entry.close()?;
                }
                return Err(error.into());
            }
        };
        let released = file.released(self.signer(), self.identity.secrets(), entry.id, &answer);
        let released = released.ok_or(PeopleError::NoKeyInAnswer)?;
        let until = answer.until.unwrap_or_else(|| Date(unix_millis().saturating_add(for_ms)));
        store.add(file.image, released, Lease { id: entry.id, views, left: views, until, returning: None })?;
        entry.close()?;
        Ok(Leased { until, answer })
    }

    /// Returns leased views to the cluster and reports how many were returned. A pending return is resumed instead,
    /// with its original view count.
    pub async fn give_back(&self, file: &SealedFile, views: u64) -> Result<(u64, RightsAnswer), PeopleError> {
        let store = LeaseStore::of(&self.identity)?;
        // Remove the views locally before the cluster credits them, to prevent double spending.
        let (lease, id, returned) = store.begin_return(file.image, views, Date(unix_millis()), fresh_id())?;
        let action = ImageAction::Return { lease: lease.id, views: returned };
        match self.cluster.act(self.signer(), id, &file.request(action)).await {
            Ok(answer) => {
                store.end_return(file.image, id, true)?;
                Ok((returned, answer))
            }
            Err(error) => {
                // Only a conflict proves that no earlier attempt returned the views.
                if error.refusal() == Some(ProblemCode::Conflict) {
                    store.end_return(file.image, id, false)?;
                }
                Err(error.into())
            }
        }
    }
}

/// Whether the ledger rejected the request, as opposed to a node that may be lagging or missing a key.
fn is_final(error: &ClientError) -> bool {
    use ProblemCode::{BadRequest, Conflict, Denied, NotFound};
    matches!(error.refusal(), Some(BadRequest | Conflict | Denied | NotFound))
}
