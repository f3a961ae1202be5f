//! The job path in virtual time, without Raft. `NETWORKS=1500` runs more seeds, and `NETWORK=7` replays one.

mod coordinator_policy;
mod faults;
mod links;
mod noise;
mod overload;
mod placement;

use std::ops::Range;

use image_cloud_protocol::time::MonotonicTime;
use rand::SeedableRng;
use rand::rngs::SmallRng;

const START: MonotonicTime = MonotonicTime::from_millis(100_000);

fn setting(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|value| value.parse().unwrap())
}

fn seeds(default: u64) -> Range<u64> {
    setting("NETWORK").map_or(0..setting("NETWORKS").unwrap_or(default), |seed| seed..seed + 1)
}

/// Runs `check` for each seed, and fails if more than the `tolerated` fraction of them does.
#[track_caller]
fn for_each_seed(default: u64, tolerated: f64, check: impl Fn(&mut SmallRng) -> Result<(), String>) {
    let seeds = seeds(default);
    let run = |seed| check(&mut SmallRng::seed_from_u64(seed)).inspect_err(|error| println!("NETWORK={seed}: {error}"));
    let (failed, all) = (seeds.clone().filter(|seed| run(*seed).is_err()).count(), seeds.count());
    println!("{failed} of {all} seeds failed");
    assert!(failed as f64 <= tolerated * all as f64);
}
