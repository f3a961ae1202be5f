//! Leases: views that are paid in advance, for use where no node can be reached. Unused views can be returned.

use std::time::Duration;

use image_cloud_base::protocol::problem::ProblemCode;
use image_cloud_base::protocol::rights::ImageAction;
use image_cloud_base::protocol::sharing::RightsAnswer;
use image_cloud_base::protocol::user::Date;
use image_cloud_base::time::unix_millis;

use super::{PeopleError, Person, SealedFile};
use crate::api::{ClientError, fresh_id};
use crate::keystore::{JournalEntry, Lease, LeaseStore};

/// Leased views that are now stored on this machine.
pub struct Leased {
    /// Until when the views may be used.
    pub until: Date,
    /// What the cluster has answered.
    pub answer: RightsAnswer,
}

impl Person {
    /// Leases views of a picture. If an earlier lease of it has no answer yet, that one is finished instead, so that it is not paid twice.
    ///
    /// # Errors
    /// [`PeopleError::UnfinishedLease`] if the earlier lease was for other views or another time; or another [`PeopleError`].
    pub async fn lease(&self, file: &SealedFile, views: u64, time: Duration) -> Result<Leased, PeopleError> {
        // Open the store first: a lease that cannot be stored must not be paid for.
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

    /// Returns leased views to the cluster, and says how many. If an earlier return is unfinished, that one is continued instead, with its
    /// own number of views.
    ///
    /// # Errors
    /// [`PeopleError`].
    pub async fn give_back(&self, file: &SealedFile, views: u64) -> Result<(u64, RightsAnswer), PeopleError> {
        let store = LeaseStore::of(&self.identity)?;
        // The views are gone from this machine before the cluster has them again, so that nobody spends them twice.
        let (lease, id, returned) = store.begin_return(file.image, views, Date(unix_millis()), fresh_id())?;
        let action = ImageAction::Return { lease: lease.id, views: returned };
        match self.cluster.act(self.signer(), id, &file.request(action)).await {
            Ok(answer) => {
                store.end_return(file.image, id, true)?;
                Ok((returned, answer))
            }
            Err(error) => {
                // Only this refusal proves that no earlier attempt has returned the views already.
                if error.refusal() == Some(ProblemCode::Conflict) {
                    store.end_return(file.image, id, false)?;
                }
                Err(error.into())
            }
        }
    }
}

/// Whether the ledger itself has refused, rather than a node that may lack a key or lag behind.
fn is_final(error: &ClientError) -> bool {
    use ProblemCode::{BadRequest, Conflict, Denied, NotFound};
    matches!(error.refusal(), Some(BadRequest | Conflict | Denied | NotFound))
}
