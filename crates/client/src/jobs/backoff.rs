//! Exponential backoff with full jitter, so that clients that fail together do not retry in lockstep (M. Brooker,
//! "Exponential Backoff and Jitter", AWS Architecture Blog, 2015).

use std::time::Duration;

use crate::api::ClientSettings;

/// Upper bound on the retry delay that a node can request.
const RETRY_AFTER_CAP: Duration = Duration::from_secs(5);

/// Returns the delay after `failed` failed attempts. `random` must be in [0, 1).
///
/// If the node requested a delay (`retry_after`), the jitter is added to it.
pub(super) fn back_off(
    settings: &ClientSettings,
    failed: usize,
    retry_after: Option<Duration>,
    random: f64,
) -> Duration {
    let doublings = failed.saturating_sub(1).min(20) as u32;
    let longest = settings.back_off_base.saturating_mul(1 << doublings).min(settings.back_off_cap);
    retry_after.unwrap_or_default().min(RETRY_AFTER_CAP) + longest.mul_f64(random)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_wait_doubles_up_to_the_cap_and_the_shortest_is_zero() {
        let settings = ClientSettings::new(Vec::new(), 0);
        let longest: Vec<_> = (1..=7).map(|failed| back_off(&settings, failed, None, 1.0).as_millis()).collect();
        assert_eq!(longest, [20, 40, 80, 160, 320, 500, 500]);
        assert_eq!(back_off(&settings, 5, None, 0.0), Duration::ZERO);
        assert_eq!(back_off(&settings, usize::MAX, None, 1.0), settings.back_off_cap);
    }

    #[test]
    fn a_node_may_ask_for_a_longer_wait_up_to_a_cap() {
        let settings = ClientSettings::new(Vec::new(), 0);
        assert_eq!(back_off(&settings, 1, Some(Duration::from_millis(70)), 0.0), Duration::from_millis(70));
        assert_eq!(back_off(&settings, 1, Some(Duration::from_secs(3600)), 0.0), RETRY_AFTER_CAP);
    }
}
