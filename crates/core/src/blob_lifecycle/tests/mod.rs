//! Tests of single rules. `simulation.rs` checks the durability invariant on a cluster.

mod simulation;

use image_cloud_protocol::blobs::{CHUNK_BYTES, MAX_BATCH_BLOBS};

use super::repair::MAX_RUNNING_BATCHES;
use super::*;

const DAY_MS: u64 = 24 * 3_600_000;

fn blob(number: u16, bytes: u64) -> BlobRef {
    let mut hash = [0; 32];
    hash[..2].copy_from_slice(&number.to_be_bytes());
    BlobRef { hash: FileHash(hash), bytes }
}

fn members(nodes: &[u64]) -> BTreeSet<MemberId> {
    nodes.iter().map(|node| MemberId::from(*node)).collect()
}

fn seconds(seconds: u64) -> MonotonicTime {
    MonotonicTime::from_millis(seconds * 1000)
}

/// A member of a cluster of three that started on day 1 and has none of the blobs.
fn node_without(blobs: &[BlobRef]) -> BlobLifecycle {
    let mut core = BlobLifecycle::new(UnixMillis(DAY_MS));
    core.step(seconds(0), BlobInput::Members(members(&[1, 2, 3])));
    core.step(seconds(0), BlobInput::References { added: blobs.to_vec(), removed: Vec::new() });
    core
}

fn node_with(blobs: &[BlobRef]) -> BlobLifecycle {
    let mut core = node_without(blobs);
    core.step(seconds(0), BlobInput::Found(blobs.to_vec()));
    core
}

/// Ticks, and finishes every repair that starts. Returns the number of batches.
fn run_repairs(core: &mut BlobLifecycle, second: u64, outcome: impl Fn(BlobRef) -> RepairOutcome) -> usize {
    let (mut running, mut count) = (core.step(seconds(second), BlobInput::Tick), 0);
    while let Some(batch) = running.pop() {
        count += 1;
        let outcomes = batch.into_iter().map(|blob| (blob, outcome(blob))).collect();
        running.extend(core.step(seconds(second), BlobInput::Repaired(outcomes)));
        assert!(running.len() <= MAX_RUNNING_BATCHES);
    }
    count
}

fn absent_on(nodes: &[u64]) -> impl Fn(BlobRef) -> RepairOutcome {
    move |_| RepairOutcome::AbsentOn(members(nodes))
}

fn missing_and_lost(core: &BlobLifecycle) -> (u64, u64) {
    (core.status().missing, core.status().lost)
}

#[test]
fn repairs_run_concurrently_and_small_blobs_are_batched() {
    for (bytes, batch_length) in [(10, MAX_BATCH_BLOBS), (CHUNK_BYTES / 4, 4), (CHUNK_BYTES + 1, 1)] {
        let blobs: Vec<BlobRef> = (0..2000).map(|number| blob(number, bytes)).collect();
        let started = node_without(&blobs).step(seconds(0), BlobInput::Tick);
        assert_eq!(started.iter().map(Vec::len).collect::<Vec<_>>(), [batch_length; MAX_RUNNING_BATCHES]);
    }
}

/// Otherwise `cloud-node ready` would pass right after a restore, before the other nodes have copied the blob.
#[test]
fn restored_copy_of_a_corrupt_lost_blob_is_verified_immediately() {
    let lost = blob(1, 10);
    let copy = |location| BlobCopy { blob: lost, modified: UnixMillis(DAY_MS), location };
    let (live, set_aside) = (copy(CopyLocation::Live), copy(CopyLocation::SetAside));
    // A node that shares the directory may already have deleted the corrupt copy.
    for input in
        [BlobInput::Scanned(vec![set_aside, live]), BlobInput::Scanned(vec![live]), BlobInput::Found(vec![lost])]
    {
        let mut core = node_with(&[lost]);
        core.step(seconds(0), BlobInput::Damaged(lost));
        run_repairs(&mut core, 0, absent_on(&[1, 2, 3]));
        core.step(seconds(0), BlobInput::Scanned(vec![set_aside]));
        assert_eq!(missing_and_lost(&core), (0, 1));

        core.step(seconds(0), input);
        assert_eq!(missing_and_lost(&core), (1, 0));
        assert_eq!(run_repairs(&mut core, 0, |_| RepairOutcome::Stored), 1);
        assert!(core.is_stored(lost));
    }
}

#[test]
fn corrupt_file_that_stays_in_place_remains_lost() {
    let lost = blob(1, 10);
    let mut core = node_with(&[lost]);
    for second in [0, 10, 20] {
        core.step(seconds(second), BlobInput::Damaged(lost));
        run_repairs(&mut core, second, absent_on(&[1, 2, 3]));
        core.step(seconds(second), BlobInput::Found(vec![lost]));
        assert_eq!(missing_and_lost(&core), (0, 1));
    }
    core.step(seconds(20), BlobInput::Replaced(vec![lost]));
    assert!(core.is_stored(lost));
}

#[test]
fn retries_are_slow_during_an_outage_and_a_bad_blob_delays_no_other() {
    let blobs: Vec<BlobRef> = (0..100).map(|number| blob(number, CHUNK_BYTES)).collect();
    let mut core = node_without(&blobs);
    assert_eq!(run_repairs(&mut core, 0, absent_on(&[1])), 100);
    assert_eq!([1, 1, 2].map(|second| run_repairs(&mut core, second, absent_on(&[1]))), [1, 0, 1]);
    run_repairs(&mut core, 3, |blob| if blob == blobs[50] { RepairOutcome::Exists } else { RepairOutcome::Stored });
    assert_eq!((core.status().stored, core.status().missing_bytes), (99, CHUNK_BYTES));
}

#[test]
fn blob_is_lost_only_while_every_member_has_confirmed_its_absence() {
    let mut core = node_without(&[blob(1, 10)]);
    for (second, confirmed, expected) in
        [(0, &[1, 2][..], (1, 0)), (10, &[2, 3], (1, 0)), (20, &[1, 2, 3], (0, 1)), (30, &[1], (0, 1))]
    {
        run_repairs(&mut core, second, absent_on(confirmed));
        assert_eq!(missing_and_lost(&core), expected, "second {second}");
    }
    core.step(seconds(40), BlobInput::Members(members(&[1, 2, 3, 4])));
    run_repairs(&mut core, 40, absent_on(&[1, 2, 3]));
    assert_eq!(missing_and_lost(&core), (1, 0), "the new member may have a copy");
    run_repairs(&mut core, 50, absent_on(&[1, 2, 3, 4]));
    assert_eq!(missing_and_lost(&core), (0, 1));
    run_repairs(&mut core, 60, |_| RepairOutcome::Exists);
    assert_eq!(missing_and_lost(&core), (1, 0), "a copy has reappeared");
}

#[test]
fn damaged_copy_counts_as_missing_until_it_is_verified() {
    let damaged = blob(1, 10);
    let mut core = node_with(&[damaged]);
    core.step(seconds(0), BlobInput::Damaged(damaged));
    let copy = BlobCopy { blob: damaged, modified: UnixMillis(0), location: CopyLocation::Live };
    core.step(seconds(0), BlobInput::Scanned(vec![copy]));
    assert!(!core.is_stored(damaged));
    run_repairs(&mut core, 0, |_| RepairOutcome::Stored);
    assert!(core.is_stored(damaged));
}

#[test]
fn blob_is_referenced_until_its_last_owner_releases_it() {
    let shared = blob(1, 10);
    let mut core = node_with(&[shared, shared]);
    for expected in [(1, 10), (0, 0)] {
        core.step(seconds(0), BlobInput::References { added: Vec::new(), removed: vec![shared] });
        assert_eq!((core.status().stored, core.status().referenced_bytes), expected);
    }
}

#[test]
fn checksum_tells_different_sets_of_lost_blobs_apart() {
    let blobs = [blob(1, 10), blob(2, 10)];
    let checksum_after_finding = |found: &[BlobRef]| {
        let mut core = node_without(&blobs);
        run_repairs(&mut core, 0, absent_on(&[1, 2, 3]));
        core.step(seconds(0), BlobInput::Found(found.to_vec()));
        core.status().lost_checksum
    };
    assert_ne!(checksum_after_finding(&blobs[..1]), checksum_after_finding(&blobs[1..]));
    assert_eq!(checksum_after_finding(&blobs), node_with(&[]).status().lost_checksum);
}

#[test]
fn quarantine_counts_running_time_and_its_timers_advance_hourly() {
    let copy = BlobCopy { blob: blob(1, 10), modified: UnixMillis(0), location: CopyLocation::Quarantined };
    let (mut collector, mut saved) = (BlobCollector::default(), BlobQuarantineTracker::default());
    let (mut saves, mut collections) = (0, 0);
    loop {
        // Each gap of a day counts as two minutes.
        let is_due = collector.start(seconds(collections * 24 * 3600));
        let mut inventory = BlobInventory { copies: vec![copy], timers: is_due.then(|| saved.clone()) };
        if !collector.plan(UnixMillis(u64::MAX), &mut inventory, &BlobClaims::default()).is_empty() {
            break;
        }
        saved = inventory.timers.unwrap_or(saved);
        (saves, collections) = (saves + u64::from(is_due), collections + 1);
    }
    assert_eq!((collections, saves), ((7 * 24 + 1) * 30, 7 * 24));
}

#[test]
fn outage_of_the_store_does_not_count_toward_the_quarantine() {
    let copy = BlobCopy { blob: blob(1, 10), modified: UnixMillis(0), location: CopyLocation::Quarantined };
    let mut inventory = BlobInventory { copies: vec![copy], timers: Some(BlobQuarantineTracker::default()) };
    let (mut collector, claims) = (BlobCollector::default(), BlobClaims::default());
    assert!(collector.plan(UnixMillis(u64::MAX), &mut inventory, &claims).is_empty());
    for minute in 0..8 * 24 * 60 {
        collector.start(seconds(minute * 60));
    }
    assert!(collector.plan(UnixMillis(u64::MAX), &mut inventory, &claims).is_empty());
}

#[test]
fn reservation_reference_or_newer_copy_protects_a_withdrawn_blob() {
    let old = BlobCopy { blob: blob(1, 10), modified: UnixMillis(1), location: CopyLocation::Quarantined };
    let live = BlobCopy { location: CopyLocation::Live, ..old };
    let plan = |copies: &[BlobCopy], claims: &BlobClaims| {
        let mut inventory = BlobInventory { copies: copies.to_vec(), timers: None };
        BlobCollector::default().plan(UnixMillis(3), &mut inventory, claims)
    };
    let withdrawn = BlobClaims { withdrawn: [(old.blob.hash, UnixMillis(2))].into(), ..BlobClaims::default() };
    let [(planned, action)] = plan(&[live, old], &withdrawn)[..] else { panic!("expected one action") };
    assert!(action == BlobGcAction::DeleteWithdrawn && !planned.is_quarantined && withdrawn.permits(&planned, action));
    assert_eq!(plan(&[BlobCopy { modified: UnixMillis(3), ..live }, live, old], &withdrawn), []);

    let hashes = BTreeSet::from([old.blob.hash]);
    for claims in
        [BlobClaims { reserved: hashes.clone(), ..withdrawn.clone() }, BlobClaims { referenced: hashes, ..withdrawn }]
    {
        assert!(plan(&[live], &claims).is_empty() && !claims.permits(&planned, action), "{claims:?}");
    }
}

/// Gives each node a turn every second for a minute. Returns the verified blobs.
fn scrub_for_a_minute(nodes: &mut [BlobLifecycle], progress: &mut ScrubProgress, start_ms: u64) -> Vec<BlobRef> {
    let mut verified = Vec::new();
    for wall_time in (0..60).map(|second| UnixMillis(start_ms + second * 1000)) {
        for node in &mut *nodes {
            if let Some(batch) = node.next_scrub(wall_time, *progress) {
                *progress = batch.finish(wall_time, Duration::from_millis(100));
                verified.extend(batch.blobs);
            }
        }
    }
    verified
}

#[test]
fn scrub_is_paced_resumes_after_a_restart_and_is_shared() {
    let blobs: Vec<BlobRef> = (0..20).map(|number| blob(number, 4 << 20)).collect();
    let start_nodes = || [(); 3].map(|()| node_with(&blobs));
    let mut progress = ScrubProgress::default();
    assert_eq!(scrub_for_a_minute(&mut start_nodes(), &mut progress, DAY_MS), blobs[..12], "a batch every 10 s");
    let mut nodes = start_nodes();
    let mut scrub = |nodes: &mut [BlobLifecycle], start_ms| scrub_for_a_minute(nodes, &mut progress, start_ms);
    assert_eq!(scrub(&mut nodes, DAY_MS + 60_000), blobs[12..]);
    assert_eq!(scrub(&mut nodes, 2 * DAY_MS - 60_000), []);

    nodes[1].step(seconds(0), BlobInput::Damaged(blobs[0]));
    assert_eq!(scrub(&mut nodes[1..2], 2 * DAY_MS), blobs[1..13], "damage starts a pass");
    assert_eq!(scrub(&mut nodes, 0), blobs[13..], "a clock that went back does not stop it");
    assert_eq!(scrub(&mut nodes, 2 * DAY_MS), blobs[..12]);
}

#[test]
fn lost_blob_is_requested_again_after_the_configured_delay() {
    let mut core = node_without(&[blob(1, 10)]);
    core.set_lost_retry_delay(Duration::from_secs(60));
    assert_eq!([0, 59, 60].map(|second| run_repairs(&mut core, second, absent_on(&[1, 2, 3]))), [1, 0, 1]);
}

#[test]
fn removing_a_member_retries_missing_blobs_but_not_lost_ones() {
    let blobs = [blob(1, 10), blob(2, 20), blob(3, 40)];
    let mut core = node_without(&blobs[..1]);
    run_repairs(&mut core, 0, absent_on(&[1, 2, 3]));
    core.step(seconds(0), BlobInput::References { added: blobs[1..].to_vec(), removed: Vec::new() });
    run_repairs(&mut core, 0, absent_on(&[1, 2]));
    let status = core.status();
    assert_eq!((status.referenced, status.stored, status.missing, status.lost), (3, 0, 2, 1));
    assert_eq!((status.referenced_bytes, status.missing_bytes), (70, 60));

    core.step(seconds(0), BlobInput::Members(members(&[1, 2])));
    assert_eq!(core.step(seconds(0), BlobInput::Tick).concat(), blobs[1..]);
}

#[test]
fn sample_wraps_around_and_omits_damaged_blobs() {
    let blobs = [0, 1, 2, 3, 4].map(|number| blob(number, 10));
    let mut core = node_with(&blobs);
    core.step(seconds(0), BlobInput::Damaged(blobs[0]));
    assert_eq!(core.sample_stored(blobs[3].hash, 4).collect::<Vec<_>>(), [blobs[3], blobs[4], blobs[1]]);
}
