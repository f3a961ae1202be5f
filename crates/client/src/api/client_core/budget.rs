//! A token bucket that limits hedges and trials to a fraction of the successful calls, as in gRPC and Finagle.
//!
//! Both are speculative attempts. A *hedge* repeats a call that is still open. A *trial* sends a copy of a job to a
//! node that seems slow, to measure that node again.

/// The number of successful calls that earn one speculative attempt, which keeps the extra load within 5%.
pub(super) const CALLS_PER_ATTEMPT: u32 = 20;

/// The number of speculative attempts that a full bucket allows: the jobs that one laptop's workers can hold.
const MAX_BURST: u32 = 10;

/// Trials leave this many attempts in the bucket, so that calls can still escape from two faulty nodes. Each faulty
/// node costs only one attempt: once a hedge has beaten that node, the hedges of other calls that wait there are free.
const RESERVED_FOR_HEDGES: u32 = 2;

/// One client's budget for speculative attempts. It starts full.
#[derive(Debug, Default)]
pub struct RetryBudget {
    /// The number of successful calls that would refill the bucket.
    debt: u32,
}

impl RetryBudget {
    pub(crate) fn record_success(&mut self) {
        self.debt = self.debt.saturating_sub(1);
    }

    pub fn allows_hedge(&self) -> bool {
        self.has_attempts(1)
    }

    pub fn allows_trial(&self) -> bool {
        self.has_attempts(RESERVED_FOR_HEDGES + 1)
    }

    /// Whether the bucket holds at least `count` attempts.
    fn has_attempts(&self, count: u32) -> bool {
        let max_spent_attempts = MAX_BURST - count;
        self.debt <= max_spent_attempts * CALLS_PER_ATTEMPT
    }

    pub(crate) fn spend(&mut self) {
        debug_assert!(self.allows_hedge(), "the budget is never overdrawn");
        self.debt += CALLS_PER_ATTEMPT;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl RetryBudget {
        pub(crate) fn try_spend(&mut self) -> bool {
            let is_allowed = self.allows_hedge();
            if is_allowed {
                self.spend();
            }
            is_allowed
        }
    }

    #[test]
    fn allows_a_burst_and_then_one_attempt_per_twenty_successes() {
        let mut budget = RetryBudget::default();
        let drain = |budget: &mut RetryBudget| (0..1000).filter(|_| budget.try_spend()).count();
        assert_eq!(drain(&mut budget), 10);
        for _ in 0..59 {
            budget.record_success();
        }
        assert_eq!(drain(&mut budget), 2);
        for _ in 0..1000 {
            budget.record_success();
        }
        assert_eq!(drain(&mut budget), 10);
    }
}
