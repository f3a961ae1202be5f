//! Measures the CPU and memory use of this process for the load formula.

use std::time::Duration;

use image_cloud_base::task::spawn_blocking;
use image_cloud_base::time::now;
use image_cloud_base::timer::Ticker;

use crate::actor::process_stats;
use crate::jobs::JobQueue;

/// Five samples per time constant of the averages.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

pub async fn sample_usage(jobs: JobQueue) {
    let mut ticker = Ticker::new(SAMPLE_INTERVAL);
    loop {
        ticker.tick().await;
        // A measurement can block, and this task shares its thread with Raft.
        if let Ok(Some(usage)) = spawn_blocking(process_stats::try_usage).await {
            jobs.record_usage(now(), usage.cpu, usage.memory_bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::daemon::settings_tests::with_node;

    #[test]
    fn usage_reaches_the_formula_from_the_sampler_and_not_from_status_requests() {
        with_node(
            |_| {},
            async |_, _, node| {
                assert!(node.status().await.is_ok());
                assert_eq!(node.jobs.load_inputs().memory_mib, 0.0);

                let sampler = image_cloud_base::task::spawn(sample_usage(node.jobs.clone()));
                let mut polls = Ticker::new(Duration::from_millis(10));
                let deadline = now() + Duration::from_mins(1);
                while node.jobs.load_inputs().cpu_cores == 0.0 {
                    assert!(now() < deadline, "the formula received no CPU use");
                    polls.tick().await;
                }
                sampler.abort();
                let inputs = node.jobs.load_inputs();
                assert!((2.0..2_000.0).contains(&inputs.memory_mib), "{inputs:?}");
            },
        );
    }
}
