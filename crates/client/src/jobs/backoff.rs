//! Exponential backoff with full jitter, so that clients that fail together do not retry in lockstep (M. Brooker,
//! "Exponential Backoff and Jitter", AWS Architecture Blog, 2015).

use std::time::Duration;

use crate::api::ClientSettings;

/// Upper bound on the retry delay that a node can request.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(5);

/// Returns the delay after `failures` failed attempts. `random` must be in [0, 1).
///
/// If the node requested a delay (`retry_after`), the jitter is added to it.
pub(super) fn backoff_delay(
    settings: &ClientSettings,
    failures: usize,
    retry_after: Option<Duration>,
    random: f64,
) -> Duration {
    let exponent = failures.saturating_sub(1).min(20) as u32;
    let max_delay = settings.back_off_base.saturating_mul(1 << exponent).min(settings.back_off_cap);
    retry_after.unwrap_or_default().min(MAX_RETRY_AFTER) + max_delay.mul_f64(random)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_ranges_from_zero_to_capped_exponential() {
        let settings = ClientSettings::new(Vec::new(), 0);
        let max_delays: Vec<_> =
            (1..=7).map(|failures| backoff_delay(&settings, failures, None, 1.0).as_millis()).collect();
        assert_eq!(max_delays, [20, 40, 80, 160, 320, 500, 500]);
        assert_eq!(backoff_delay(&settings, 5, None, 0.0), Duration::ZERO);
        assert_eq!(backoff_delay(&settings, usize::MAX, None, 1.0), settings.back_off_cap);
    }

    #[test]
    fn retry_after_is_honored_up_to_cap() {
        let settings = ClientSettings::new(Vec::new(), 0);
        assert_eq!(backoff_delay(&settings, 1, Some(Duration::from_millis(70)), 0.0), Duration::from_millis(70));
        assert_eq!(backoff_delay(&settings, 1, Some(Duration::from_secs(3600)), 0.0), MAX_RETRY_AFTER);
    }
}
