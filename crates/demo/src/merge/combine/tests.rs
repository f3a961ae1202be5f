use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::status::NodeState;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::analyze::report::RunReport;
use crate::cluster::clock_offset::NodeClock;
use crate::cluster::history::Silence;
use crate::load::load_shape::LoadShape;
use crate::render::text::render_run_report;
use crate::test_fixtures::{self, START_UNIX_MS, assert_phrases, failed_record, in_completion_order, success_record};

/// Returns `count` requests of about `latency_ms` each, which span 10 s.
fn records(count: u64, latency_ms: u64) -> Vec<LoadRequestRecord> {
    let record = |index| {
        let (sent, node) = (index * (10_000 - latency_ms) / (count - 1), 2 + (index % 2) as u16);
        success_record(index, node, sent + index % 3, sent + latency_ms)
    };
    (0..count).map(record).collect()
}

/// Returns a run that starts `late_ms` after the sample events, on a computer whose clock is `skew_ms` ahead.
fn run(id: &str, late_ms: u64, skew_ms: u64, records: &[LoadRequestRecord]) -> RunRecord {
    let mut manifest = test_fixtures::manifest();
    (manifest.run.id, manifest.run.started_unix_ms) = (id.to_owned(), START_UNIX_MS + late_ms + skew_ms);
    manifest.notes = vec![format!("about {id}")];
    manifest.cluster.cluster_id = Some("cluster".to_owned());
    manifest.cluster.clocks = vec![NodeClock { node: NodeId(1), offset_ms: -(skew_ms as i64), error_ms: 1 }];
    let shift = |event: NodeEvent| NodeEvent { at_unix_ms: event.at_unix_ms + skew_ms, ..event };
    let (events, requests) =
        (test_fixtures::events().into_iter().map(shift).collect(), Box::new(in_completion_order(records)));
    RunRecord { directory: id.into(), manifest, events, requests, warnings: Vec::new() }
}

fn merge(runs: &[RunRecord]) -> Result<RunRecord, MergeError> {
    let merged = MergedRun::new(&runs[0], &runs[1..], "merged")?;
    let requests = Box::new(merged.requests(true).chain(merged.requests(false)).collect::<Vec<_>>());
    Ok(RunRecord {
        directory: "merged".into(),
        manifest: merged.manifest,
        events: merged.events,
        requests,
        warnings: Vec::new(),
    })
}

fn merged_report(runs: &[RunRecord]) -> RunReport {
    report_of(&merge(runs).unwrap())
}

#[test]
fn merged_run_has_all_requests_and_each_event_once_despite_wrong_clocks() {
    let (fast, mut slow) = (records(970, 10), records(30, 1000));
    slow.push(failed_record(30, "timeout", 0, 500));
    let merged = merge(&[run("b", 2000, 180_000, &slow), run("a", 0, 0, &fast)]).unwrap();
    let (expected, report) = (test_fixtures::statistics(&[fast, slow].concat()), report_of(&merged));
    assert_eq!(report.metrics.latency_ms, expected.all.summary());
    assert_eq!(report.by_node, expected.by_node.iter().map(|(node, all)| (*node, all.into())).collect());
    assert_eq!((report.totals.duration_s, report.metrics.requests_per_sec), (12.0, 1000.0 / 12.0));
    assert_eq!((report.run.clients, report.errors["timeout"], report.timeline[2].failed), (100, 1, 1));
    assert_eq!(
        Vec::from_iter(report.failures.iter().map(|failure| (failure.from_s, failure.was_coordinator))),
        [(2.0, true)]
    );
    assert_eq!(
        (merged.events.len(), report.elections.len(), report.nodes.len()),
        (test_fixtures::events().len(), 2, 3)
    );
    assert_eq!(merged.requests.records().map(|record| record.index).collect::<BTreeSet<_>>().len(), 1001);
}

#[test]
fn silence_that_two_runs_saw_is_one_failure() {
    let silent = |id, until_ms: Option<u64>| {
        let (mut run, from_ms) = (run(id, 0, 0, &records(5, 10)), START_UNIX_MS + 6000 + id.len() as u64);
        let until_ms = until_ms.map(|until_ms| START_UNIX_MS + until_ms);
        run.manifest.cluster.silences.push(Silence {
            node: NodeId(1),
            from_ms,
            until_ms,
            active_ms: until_ms,
            is_down: true,
            ..Silence::default()
        });
        run
    };
    let failures = merged_report(&[silent("a", None), silent("bb", Some(9000))]).failures;
    assert_eq!(
        Vec::from_iter(failures.iter().map(|failure| (failure.from_s, failure.until_s))),
        [(2.0, Some(4.0)), (6.001, Some(9.0))]
    );
}

#[test]
fn merged_run_can_be_merged_again_but_not_with_its_parts() {
    let [a, b, c] = [("a", 10), ("b", 200), ("c", 900)].map(|(id, ms)| move || run(id, ms, ms * 100, &records(20, ms)));
    let pair = || merge(&[a(), b()]).unwrap();
    let stepwise = merged_report(&[c(), pair()]);
    assert_eq!(stepwise.metrics, merged_report(&[a(), b(), c()]).metrics);
    assert_eq!(stepwise.merged_from.len(), 3);
    assert_eq!(stepwise.notes, ["c: about c", "merged: a: about a", "merged: b: about b"]);
    assert!(matches!(merge(&[pair(), b()]), Err(MergeError::SameRun { .. })));
    assert!(matches!(merge(&[a(), a()]), Err(MergeError::SameRun { .. })));
}

#[test]
fn runs_must_overlap() {
    let merge_with = |late_ms| merge(&[run("b", late_ms, 0, &records(5, 10)), run("a", 0, 0, &records(5, 10))]);
    let error = merge_with(13_000).err().unwrap().to_string();
    assert_phrases(&error, &[&format!("a ended at {}, 3.0 s before b started", format_utc(START_UNIX_MS + 10_000))]);
    assert!(merge_with(8000).unwrap().manifest.notes[0].contains("overlap for only 2.0 s of 18.0 s"));
}

#[test]
fn histories_of_different_clusters_are_not_mixed() {
    let mut other = run("b", 0, 0, &records(5, 10));
    other.manifest.cluster.cluster_id = Some("other".to_owned());
    let report = merged_report(&[run("a", 0, 0, &records(5, 10)), other]);
    assert!(
        report.failures.is_empty()
            && report.story.contains(&"Whether any node failed is unknown; check the nodes' logs.".to_owned())
    );
    assert!(report.notes[0].contains("different clusters"), "{:?}", report.notes);
}

#[test]
fn merge_states_the_conditions_and_images_of_every_run_in_either_order() {
    let mut runs = ["a", "b"].map(|id| run(id, 0, 0, &records(5, 10)));
    runs[1].manifest.conditions.timeout_s = Some(2.0);
    runs[1].manifest.conditions.down = 1;
    runs[1].manifest.images[0].bytes += 1;
    let forward = report_of(&merge(&runs).unwrap());
    runs.reverse();
    let backward = report_of(&merge(&runs).unwrap());
    let conditions = &forward.effective_conditions;
    assert_eq!(*conditions, backward.effective_conditions);
    assert_eq!(["clients", "machines", "down"].map(|name| conditions.text(name)), ["100", "2", "1"]);
    assert_eq!(forward.notes[0], "the runs differ in timeout: 2 s | 30 s");
    assert_eq!(Vec::from_iter(forward.images.iter().map(|image| image.responses)), [3, 4, 3]);
}

#[test]
fn generated_images_and_common_warnings_appear_once() {
    let mut runs = ["a", "b"].map(|id| run(id, 0, 0, &records(5, 10)));
    for run in &mut runs {
        run.manifest.details.get_or_insert_default().has_generated_images = true;
        run.manifest.warnings.push("not decrypted".to_owned());
    }
    runs[1].manifest.images[0].bytes += 1;
    let merged = merge(&runs).unwrap().manifest;
    assert_eq!(merged.images.len(), runs[0].manifest.images.len());
    assert_eq!(merged.warnings, ["not decrypted"]);
}

#[test]
fn merge_by_an_older_release_has_an_unknown_timeout() {
    let runs = ["a", "b"].map(|id| run(id, 0, 0, &records(5, 10)));
    let mut merged = merge(&runs).unwrap().manifest;
    merged.inherited_conditions = ConditionList::default();
    assert_eq!(ConditionList::of(&merged).text("timeout"), "unknown");
}

/// Returns two runs. The second starts 2 s later, and its clock is a minute ahead.
fn staggered_runs() -> [RunRecord; 2] {
    [run("a", 0, 0, &records(2, 10)), run("b", 2000, 60_000, &records(3, 20))]
}

#[test]
fn amounts_add_up_and_the_busiest_machine_is_shown() {
    let mut runs = staggered_runs();
    for (run, factor) in runs.iter_mut().zip([1_u8, 10]) {
        let manifest = &mut run.manifest;
        manifest.run.clients = 2 * u32::from(factor);
        manifest.run.rate = Some(3.0 * f64::from(factor));
        manifest.planned = Some(4 * u64::from(factor));
        manifest.target_in_flight = Some(5 * u32::from(factor));
        manifest.host.cores = factor.into();
        manifest.verification = VerificationStats {
            checked: 6 * u64::from(factor),
            wrong: 7 * u64::from(factor),
            work_s: 8.0 * f64::from(factor),
            clients_waited_s: 9.0 * f64::from(factor),
            workers: factor.into(),
        };
    }
    let merged = merge(&runs).unwrap();
    let requests = Vec::from_iter(merged.requests.records().map(|record| (record.client, record.sent.as_millis())));
    assert_eq!(requests, [(0, 0), (2, 2000), (3, 6991), (1, 9991), (4, 11_982)]);
    assert_phrases(&report_of(&merged).story.join(" "), &["2 runs with 22 clients", "start the merged runs together"]);
    let manifest = merged.manifest;
    assert_eq!((manifest.run.rate, manifest.planned, manifest.target_in_flight), (Some(33.0), Some(44), Some(55)));
    let VerificationStats { checked, wrong, work_s, clients_waited_s, workers } = manifest.verification;
    assert_eq!((checked, wrong, work_s, clients_waited_s, workers), (66, 77, 88.0, 99.0, 11));
    assert_eq!(manifest.host.cores, 1);
}

#[test]
fn observations_of_the_run_that_saw_most_jobs_move_to_the_merged_clock() {
    let mut runs = staggered_runs();
    runs[0].manifest.cluster.worker_limits.insert(NodeId(2), 3);
    runs[0].manifest.cluster.has_gaps = true;
    let late = &mut runs[1].manifest;
    late.pauses_ms.push((START_UNIX_MS + 63_000, START_UNIX_MS + 65_000));
    late.cluster.until_ms = START_UNIX_MS + 73_000;
    late.cluster.nodes[0].jobs_done = 25;
    late.cluster.node_load.interval_s = 1;
    late.cluster.node_load.by_node.insert(NodeId(1), vec![Some(0.5)]);
    let RunManifest { cluster, pauses_ms, .. } = merge(&runs).unwrap().manifest;
    assert_eq!(pauses_ms, [(START_UNIX_MS + 3000, START_UNIX_MS + 5000)]);
    assert_eq!((cluster.until_ms, cluster.clocks[0].offset_ms), (START_UNIX_MS + 13_000, 0));
    assert_eq!(cluster.node_load.by_node[&NodeId(1)], [None, None, Some(0.5)]);
    assert_eq!((cluster.nodes[0].jobs_done, cluster.worker_limits[&NodeId(2)], cluster.has_gaps), (25, 3, true));
}

#[test]
fn most_precise_pair_of_measurements_aligns_the_clocks() {
    let [mut reference, mut other] = staggered_runs().map(|run| run.manifest);
    let clock = |node, offset_ms, error_ms| NodeClock { node: NodeId(node), offset_ms, error_ms };
    reference.cluster.clocks = vec![clock(1, 10, 1), clock(2, 20, 3), clock(3, 30, 9)];
    other.cluster.clocks = vec![clock(3, 900, 1), clock(2, 500, 4), clock(1, 100, 8)];
    assert_eq!(clock_shift_ms(&other, &reference), 480);
}

#[test]
fn merged_report_lists_each_run_and_its_problems() {
    let mut runs = staggered_runs();
    runs[0].manifest.run.failures = "none".to_owned();
    runs[0].manifest.generator_limits.push(GeneratorLimitHit::machine_lost("b", "timeout"));
    runs[1].manifest.generator_limits.push(GeneratorLimitHit::verification(2, 0.5));
    runs[1].manifest.run.partial = true;
    let report = merged_report(&runs);
    assert_eq!((report.run.partial, report.run.failures.as_str()), (true, "scenario"));
    assert_eq!(report.generator_limits.len(), 1);
    let expected = ["a +0.0 s 10.0 s 50 2", "b +2.0 s 10.0 s 50 3", "b: Verification", "one run was interrupted"];
    assert_phrases(&render_run_report(&report.with_derived_conditions()), &expected);
}

#[test]
fn merged_run_has_the_simulated_loads_of_its_earliest_run() {
    let mut runs = [("late", 900, 0.25), ("early", 0, 0.5)].map(|(id, late_ms, load)| {
        let mut record = run(id, late_ms, 0, &records(5, 10));
        record.manifest.simulated_loads.insert(NodeId(2), load.into());
        record
    });
    for _ in 0..2 {
        let story = report_of(&merge(&runs).unwrap()).story.join(" ");
        assert_phrases(&story, &["added load at the start: node 2 +0.50."]);
        runs.reverse();
    }
}

/// Returns a run of one client without node failures. It is planned for 6 s after its warm-up, and may be interrupted.
fn generate_run(rng: &mut SmallRng, id: &str, is_open_loop: bool) -> RunRecord {
    let rate = is_open_loop.then(|| rng.random_range(1.0..8.0));
    let warm_up_ms = *[0, 2000].choose(rng).unwrap();
    let ramp = Duration::from_secs(*[0, 1, 4].choose(rng).unwrap());
    let poisson_seed = rng.random::<bool>().then(|| rng.random());
    let is_interrupted = rng.random_bool(0.3);
    let sending_ms = if is_interrupted { rng.random_range(0..6000) } else { 6000 };
    let failure_rate = *[0.0, 0.3, 1.0].choose(rng).unwrap();

    let mut schedule = LoadShape { ramp, poisson_seed, ..LoadShape::default() }.schedule(0, 1);
    let mut records = Vec::new();
    let mut finished_ms = 0;
    for index in 0.. {
        let sent_ms = rate.map_or(finished_ms, |rate| schedule.take_next_arrival(rate).as_millis() as u64);
        if sent_ms >= warm_up_ms + sending_ms {
            break;
        }
        finished_ms = sent_ms + rng.random_range(1..900);
        let is_warm_up = sent_ms < warm_up_ms;
        let origin_ms = if is_warm_up { 0 } else { warm_up_ms };
        let record = if rng.random_bool(failure_rate) {
            failed_record(index, "busy", sent_ms - origin_ms, finished_ms - origin_ms)
        } else {
            success_record(index, 1, sent_ms - origin_ms, finished_ms - origin_ms)
        };
        records.push(LoadRequestRecord { is_warm_up, ..record });
    }
    records.sort_by_key(|record| (!record.is_warm_up, record.finished));

    let mut manifest = run(id, rng.random_range(0..1000), 0, &[]).manifest;
    manifest.run.rate = rate;
    manifest.run.partial = is_interrupted;
    manifest.conditions.duration_s = Some(6.0);
    manifest.conditions.warm_up_s = Some(warm_up_ms as f64 / 1000.0);
    manifest.conditions.ramp_s = Some(ramp.as_secs_f64());
    manifest.conditions.arrivals = poisson_seed.map_or("uniform", |_| "poisson").to_owned();
    RunRecord { directory: id.into(), manifest, events: Vec::new(), requests: Box::new(records), warnings: Vec::new() }
}

#[test]
fn period_that_covers_a_run_or_merge_has_the_headlines_throughput() {
    let mut merge_count = 0;
    for seed in 0..60 {
        let mut rng = SmallRng::seed_from_u64(seed);
        let is_open_loop = seed % 4 != 0;
        let mut runs = Vec::from(["a", "b"].map(|id| generate_run(&mut rng, id, is_open_loop)));
        let down_nodes = (seed % 3) as u16;
        for run in &mut runs {
            let fail = |node| test_fixtures::state_change(node, 1, -500, NodeState::Active, NodeState::Failed);
            run.events.extend((1..=down_nodes).map(fail));
        }
        // Runs that were interrupted early may not overlap.
        if let Ok(merged) = merge(&runs) {
            runs.push(merged);
            merge_count += 1;
        }
        for run in &runs {
            let report = report_of(run);
            let mut periods = report.periods.clone();
            // A run without requests has no load for a failure to overlap.
            if down_nodes > 0 && report.longest_gap_ms.is_some() {
                let normal = periods.remove(0);
                assert_eq!((normal.seconds, normal.responses_per_sec), (0.0, 0.0), "seed {seed}");
                assert_eq!(periods.len(), usize::from(down_nodes), "seed {seed}");
            }
            for period in periods {
                assert_eq!(period.seconds, report.totals.duration_s, "seed {seed}");
                assert_eq!(period.responses_per_sec, report.metrics.requests_per_sec, "seed {seed}");
                // In a closed loop, a response to the warm-up can count as less than one.
                let uncounted = period.responses as f64 - period.responses_per_sec * period.seconds;
                let max_uncounted = if is_open_loop { 0 } else { period.responses - report.totals.successful };
                assert!((-1e-6..max_uncounted as f64 + 1e-6).contains(&uncounted), "seed {seed}");
                assert_eq!(period.longest_silence_ms, report.longest_gap_ms, "seed {seed}");
            }
        }
    }
    assert!(merge_count > 30, "only {merge_count} merges were checked");
}

#[test]
fn periods_of_a_run_with_a_node_failure_end_with_its_last_result() {
    let mut run = run("a", 0, 0, &records(20, 10));
    run.manifest.run.rate = Some(1.0);
    let report = report_of(&run);
    let total_s: f64 = report.periods.iter().map(|period| period.seconds).sum();
    assert_eq!((report.periods.len(), total_s.round(), report.totals.duration_s), (2, 10.0, 20.0));
}
