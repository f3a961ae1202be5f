//! Pure reconciliation of each image's audit report, fetched by its owner after the run, with the outcomes that
//! recipients observed. Any discrepancy fails the run.
//!
//! The cluster grants a view by releasing the image's key to the recipient, and adds an entry to the image's *audit
//! chain*, a hash-linked log. The audit report holds that chain, the initial view quotas (`terms.rights`) and each
//! recipient's current balance of views (`rights`). Released keys, view entries and spent views must match one to one.

use std::collections::{BTreeMap, BTreeSet};

use image_cloud_client::ImageAuditReport;
use image_cloud_protocol::id::{RequestId, UserId};
use image_cloud_protocol::rights::ImageRightsAction;
use image_cloud_sharing::audit;
use serde::{Deserialize, Serialize};

/// Maximum number of faults that get a descriptive message.
const MAX_FAULT_MESSAGES: usize = 10;

/// Outcomes of one recipient's view requests for one image.
#[derive(Clone, Debug, Default)]
pub(crate) struct ViewOutcomes {
    /// Requests that received a key.
    pub released: BTreeSet<RequestId>,
    /// Number of denied requests.
    pub denied: u64,
    /// Requests with an unknown outcome.
    pub unknown: BTreeSet<RequestId>,
}

/// The three records to reconcile for one image: the owner's grants, the recipients' outcomes and the cluster's report.
#[derive(Clone, Debug)]
pub(crate) struct ImageViewAccounting {
    /// Index of the image within the run.
    pub number: u32,
    /// Views granted by the owner, per recipient.
    pub given: BTreeMap<UserId, u64>,
    /// Request outcomes, per recipient.
    pub asked: BTreeMap<UserId, ViewOutcomes>,
    /// The cluster's audit report, or the error from fetching it.
    pub told: Result<ImageAuditReport, String>,
}

/// Reconciliation totals across all images. Views were lost unless `granted = left + spent + revoked + burnt + leased`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ViewReconciliationTotals {
    pub(crate) images: u64,
    /// Total views granted.
    pub(crate) granted: u64,
    /// Views remaining.
    pub(crate) left: u64,
    /// Views spent.
    pub(crate) spent: u64,
    /// Views revoked by owners.
    pub(crate) revoked: u64,
    /// Views forfeited by recipients.
    pub(crate) burnt: u64,
    /// Views reserved for offline use.
    pub(crate) leased: u64,
    /// Keys released to recipients, one per distinct request.
    pub(crate) keys_released: u64,
    /// Denied view requests.
    pub(crate) refused: u64,
    /// Keys released beyond the quota or without an audit entry. Must be 0.
    pub(crate) overspent: u64,
    /// Views that are unaccounted for, or were spent without a key being received. Must be 0.
    pub(crate) lost: u64,
    /// Recipients that were denied despite having views left. Must be 0.
    pub(crate) refused_wrongly: u64,
    /// Requests with an unknown outcome, plus images without an audit report. Must be 0.
    pub(crate) unanswered: u64,
    /// Images whose audit chain is broken or does not start with the rights that the owner granted. Must be 0.
    pub(crate) broken_chains: u64,
    /// Messages for the first few faults.
    pub(crate) faults: Vec<String>,
}

impl ViewReconciliationTotals {
    /// Reconciles every image and sums the results.
    pub(crate) fn from_accounts(accounts: &[ImageViewAccounting]) -> ViewReconciliationTotals {
        let mut totals = ViewReconciliationTotals::default();
        for account in accounts {
            totals.add_image(account);
        }
        totals
    }

    /// Returns `true` if no fault was found.
    pub(crate) const fn is_valid(&self) -> bool {
        self.overspent == 0
            && self.lost == 0
            && self.refused_wrongly == 0
            && self.unanswered == 0
            && self.broken_chains == 0
    }

    fn record_fault(&mut self, image: u32, message: &str) {
        // Messages number the images from 1.
        if self.faults.len() < MAX_FAULT_MESSAGES {
            self.faults.push(format!("image {}: {message}", image + 1));
        }
    }

    fn add_image(&mut self, account: &ImageViewAccounting) {
        let granted_quotas = &account.given;
        let outcomes_by_recipient = &account.asked;
        let fetched_report = &account.told;
        let image = account.number;
        self.images += 1;
        for outcomes in outcomes_by_recipient.values() {
            self.keys_released += outcomes.released.len() as u64;
            self.refused += outcomes.denied;
            self.unanswered += outcomes.unknown.len() as u64;
            if !outcomes.unknown.is_empty() {
                self.record_fault(image, &format!("{} requests have an unknown outcome", outcomes.unknown.len()));
            }
        }

        let report = match fetched_report {
            Ok(report) => report,
            Err(error) => {
                self.unanswered += 1;
                self.record_fault(image, &format!("the owner cannot fetch the audit report: {error}"));
                return;
            }
        };
        let initial_quotas = &report.terms.rights;
        if let Err(error) = audit::verify(report) {
            self.broken_chains += 1;
            self.record_fault(image, &error.to_string());
        } else if initial_quotas != granted_quotas {
            self.broken_chains += 1;
            self.record_fault(image, "the initial permissions differ from those granted by the owner");
        }

        let balances = &report.rights;
        let recipients: BTreeSet<UserId> = balances.keys().chain(outcomes_by_recipient.keys()).copied().collect();
        for recipient in recipients {
            self.add_recipient(account, report, recipient);
        }
    }

    fn add_recipient(&mut self, account: &ImageViewAccounting, report: &ImageAuditReport, recipient: UserId) {
        let balance = report.rights.get(&recipient).copied().unwrap_or_default();
        let outcomes_by_recipient = &account.asked;
        let no_outcomes = ViewOutcomes::default();
        let outcomes = outcomes_by_recipient.get(&recipient).unwrap_or(&no_outcomes);
        self.granted += balance.granted;
        self.left += balance.left;
        self.spent += balance.spent;
        self.revoked += balance.revoked;
        self.burnt += balance.burnt;
        self.leased += balance.leased;

        let accounted_views = balance.left + balance.spent + balance.revoked + balance.burnt + balance.leased;
        let audited_requests = audited_views(report, recipient);
        let entry_count = audited_requests.len() as u64;
        let key_count = outcomes.released.len() as u64;

        // One faulty view can show up in several comparisons, so take the largest discrepancy instead of the sum.
        let keys_without_entry = outcomes.released.difference(&audited_requests).count() as u64;
        let keys_over_quota = key_count.saturating_sub(balance.granted);
        let surplus_views = accounted_views.saturating_sub(balance.granted);
        let overspent = keys_without_entry.max(keys_over_quota).max(surplus_views);
        self.overspent += overspent;

        let entries_without_key = audited_requests.difference(&outcomes.released).count() as u64;
        let miscounted_views = balance.spent.abs_diff(entry_count);
        let missing_views = balance.granted.saturating_sub(accounted_views);
        let lost = entries_without_key.max(miscounted_views).max(missing_views);
        self.lost += lost;

        if overspent > 0 || lost > 0 {
            self.record_fault(
                account.number,
                &format!(
                    "recipient {recipient} received {key_count} keys and has {entry_count} audit entries: {balance:?}"
                ),
            );
        }
        // The workload never adds views, so any that are left now were also left at the time of the denial.
        if outcomes.denied > 0 && balance.left > 0 {
            self.refused_wrongly += 1;
            self.record_fault(
                account.number,
                &format!("recipient {recipient} was denied access despite having {} views left", balance.left),
            );
        }
    }
}

/// Returns the requests for which the audit chain records a view by `recipient`.
fn audited_views(report: &ImageAuditReport, recipient: UserId) -> BTreeSet<RequestId> {
    let views = report.audit.iter().filter(|entry| entry.by == recipient && entry.action == ImageRightsAction::View);
    views.map(|entry| entry.id).collect()
}

#[cfg(test)]
mod tests {
    use image_cloud_protocol::id::{ImageId, NodeId};
    use image_cloud_protocol::rights::{ImageAuditEntry, Link, UnwrappedAccessTerms, ViewBalance, genesis_hash};
    use image_cloud_protocol::user::UnixMillis;

    use super::*;

    const RECIPIENT: UserId = UserId([2; 32]);

    fn id(number: u8) -> RequestId {
        RequestId([number; 16])
    }

    /// An image with one recipient, who spent two of three views and was never denied.
    fn valid_account() -> ImageViewAccounting {
        let rights = [(RECIPIENT, 3)].into();
        let terms = UnwrappedAccessTerms { owner: UserId([1; 32]), rights, expires: None, leases_returnable: false };
        let image = ImageId([9; 32]);
        let mut link = genesis_hash(image, &terms);
        let mut right = ViewBalance { granted: 3, left: 3, ..ViewBalance::default() };
        let audit: Vec<ImageAuditEntry> = (1..=2)
            .map(|number: u8| {
                (right.left, right.spent) = (right.left - 1, right.spent + 1);
                let mut entry = ImageAuditEntry {
                    number: number.into(),
                    commit: number.into(),
                    at: UnixMillis(number.into()),
                    by: RECIPIENT,
                    node: NodeId(1),
                    id: id(number),
                    action: ImageRightsAction::View,
                    right: Some(right),
                    link: Link([0; 32]),
                };
                entry.link = entry.compute_hash(link);
                link = entry.link;
                entry
            })
            .collect();
        let granted = terms.rights.clone();
        let rights = [(RECIPIENT, right)].into();
        let report =
            ImageAuditReport { image, terms, expires: None, rights, leases_returnable: false, audit, entries: 2, link };
        let outcomes = ViewOutcomes { released: [id(1), id(2)].into(), ..ViewOutcomes::default() };
        ImageViewAccounting { number: 0, given: granted, asked: [(RECIPIENT, outcomes)].into(), told: Ok(report) }
    }

    fn outcomes_mut(account: &mut ImageViewAccounting) -> &mut ViewOutcomes {
        account.asked.get_mut(&RECIPIENT).unwrap()
    }

    #[test]
    fn consistent_accounts_have_no_overspent_or_lost_views() {
        let proof = ViewReconciliationTotals::from_accounts(&[valid_account(), valid_account()]);
        assert!(proof.is_valid(), "{proof:?}");
        assert_eq!((proof.images, proof.granted, proof.left, proof.spent, proof.keys_released), (2, 6, 2, 4, 4));
    }

    #[test]
    fn each_fault_kind_is_detected() {
        let fault_counts = |mutate: &dyn Fn(&mut ImageViewAccounting)| {
            let mut mutated = valid_account();
            mutate(&mut mutated);
            let proof = ViewReconciliationTotals::from_accounts(&[mutated]);
            assert!(!proof.is_valid() && !proof.faults.is_empty(), "{proof:?}");
            [proof.overspent, proof.lost, proof.refused_wrongly, proof.unanswered, proof.broken_chains]
        };
        assert_eq!(
            fault_counts(&|account| _ = outcomes_mut(account).released.insert(id(3))),
            [1, 0, 0, 0, 0],
            "key without an audit entry"
        );
        assert_eq!(
            fault_counts(&|account| _ = outcomes_mut(account).released.remove(&id(1))),
            [0, 1, 0, 0, 0],
            "audit entry without a key"
        );
        assert_eq!(
            fault_counts(&|account| outcomes_mut(account).denied = 1),
            [0, 0, 1, 0, 0],
            "denied with a view left"
        );
        assert_eq!(
            fault_counts(&|account| _ = outcomes_mut(account).unknown.insert(id(4))),
            [0, 0, 0, 1, 0],
            "unknown outcome"
        );
        assert_eq!(
            fault_counts(&|account| account.told = Err("no quorum".into())),
            [0, 0, 0, 1, 0],
            "missing audit report"
        );
        assert_eq!(
            fault_counts(&|account| _ = account.given.insert(RECIPIENT, 4)),
            [0, 0, 0, 0, 1],
            "rights differ from the owner's grant"
        );
        let lost = fault_counts(&|account| account.told.as_mut().unwrap().rights.get_mut(&RECIPIENT).unwrap().left = 0);
        assert_eq!(lost, [0, 1, 0, 0, 1], "view missing from every counter");
        let unauthorized = fault_counts(&|account| {
            let outcomes = ViewOutcomes { released: [id(7)].into(), ..ViewOutcomes::default() };
            account.asked.insert(UserId([5; 32]), outcomes);
        });
        assert_eq!(unauthorized, [1, 0, 0, 0, 0], "key released to an unauthorized user");
    }

    #[test]
    fn every_counter_is_summed_over_the_images() {
        let mut account = ImageViewAccounting { number: 6, ..valid_account() };
        outcomes_mut(&mut account).denied = 9;
        outcomes_mut(&mut account).unknown = (10..18).map(id).collect();
        let balance =
            ViewBalance { granted: 40, left: 3, spent: 4, revoked: 5, burnt: 6, leased: 7, is_revoked: false };
        account.told.as_mut().unwrap().rights.insert(RECIPIENT, balance);

        let totals = ViewReconciliationTotals::from_accounts(&[account.clone(), account]);
        assert_eq!([totals.granted, totals.left, totals.spent], [80, 6, 8]);
        assert_eq!([totals.revoked, totals.burnt, totals.leased], [10, 12, 14]);
        assert_eq!([totals.keys_released, totals.refused, totals.unanswered], [4, 18, 16]);
        assert_eq!([totals.overspent, totals.lost, totals.refused_wrongly], [0, 30, 2]);
        assert_eq!(totals.faults[0], "image 7: 8 requests have an unknown outcome");
        assert!(totals.faults.last().unwrap().ends_with("having 3 views left"), "{totals:?}");
    }

    #[test]
    fn every_key_without_an_audit_entry_is_overspent() {
        let mut account = valid_account();
        outcomes_mut(&mut account).released = (1..=5).map(id).collect();
        let totals = ViewReconciliationTotals::from_accounts(&vec![account; 11]);
        assert_eq!(totals.overspent, 33);
        assert_eq!(totals.faults.len(), 10);
        assert!(totals.faults[0].contains("received 5 keys and has 2 audit entries"), "{totals:?}");
    }
}
