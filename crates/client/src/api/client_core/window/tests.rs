use super::*;

const NOW: MonotonicTime = MonotonicTime::from_millis(100_000);

/// 1 Mbit/s in bytes per second.
const MBIT: u64 = 125_000;

/// Runs each number of transfers for two seconds, at a total rate. The last ones keep running.
fn measured(steps: &[(i64, u64)]) -> Direction {
    let mut direction = Direction::default();
    for &(transfers, rate) in steps {
        direction.transfers = transfers;
        for _ in 0..10 {
            let mark = direction.mark;
            direction.advance(0.2);
            for _ in 0..transfers {
                direction.record_delivery(rate / 5 / transfers as u64, mark);
            }
        }
    }
    direction
}

/// A link that has just been full, and now carries nothing.
fn full_link(up: u64, down: u64) -> Window {
    let mut window = Window::new(Duration::from_secs(30));
    window.up = measured(&[(1, up), (0, 0)]);
    window.down = measured(&[(1, down), (0, 0)]);
    window.record_saturation(NOW);
    window
}

fn photo(bytes: u64) -> Demand {
    Demand { bytes, has_download: true, ..Demand::default() }
}

fn admits(window: &Window, demand: Demand) -> bool {
    window.choose(NOW, [((), demand)].into_iter(), [].into_iter(), false).is_some()
}

#[test]
fn second_upload_is_tried_and_given_up_if_it_gains_nothing() {
    assert_eq!(measured(&[(1, MBIT)]).width(), 2.0);
    assert_eq!(measured(&[(1, MBIT), (2, MBIT), (1, MBIT)]).width(), 1.0);
}

#[test]
fn uploads_that_start_together_prove_no_gain() {
    assert_eq!(measured(&[(4, MBIT)]).parallelism(), 1.0);
}

#[test]
fn width_grows_faster_with_loss_and_not_at_all_behind_a_queue() {
    for (has_loss, has_queue, width) in
        [(false, false, 8.0), (false, true, 4.0), (true, false, 16.0), (true, true, 8.0)]
    {
        let up = measured(&[(1, MBIT), (2, 2 * MBIT), (4, 4 * MBIT)]);
        let window = Window { up, has_loss, has_queue, round_trip: Duration::from_millis(50), ..Window::default() };
        assert_eq!(window.width(&window.up).round(), width);
    }
}

#[test]
fn thumbnail_that_passes_in_a_burst_does_not_open_the_window() {
    let mut window = Window::new(Duration::from_secs(30));
    window.up.advance(0.001);
    window.up.record_delivery(20_000, Mark::default());
    window.up.add(1, 1_000_000);
    assert!(!admits(&window, photo(1_000_000)));
}

#[test]
fn paid_hedge_does_not_wait_for_the_slow_upload_that_it_leaves() {
    let mut window = full_link(MBIT, MBIT);
    window.up.add(2, 2_000_000);
    assert!(!admits(&window, photo(1_000_000)));
    assert!(admits(&window, Demand { skips_window: true, ..photo(1_000_000) }));
}

#[test]
fn upload_waits_while_results_pile_up_on_a_slow_downlink() {
    let mut window = full_link(100 * MBIT, MBIT);
    assert!(admits(&window, photo(1_000_000)));
    window.down.add(3, 3_000_000);
    assert!(!admits(&window, photo(1_000_000)));
}

#[test]
fn photo_that_needs_most_of_the_upload_limit_gets_the_link_to_itself() {
    let mut window = full_link(MBIT, MBIT);
    assert!(admits(&window, photo(45 * MBIT)));
    window.up.add(1, 10_000);
    assert!(!admits(&window, photo(45 * MBIT)));
}

#[test]
fn upload_limit_holds_if_two_photos_go_to_the_same_slow_laptop() {
    let mut window = full_link(MBIT, 100 * MBIT);
    window.up = measured(&[(1, MBIT), (2, 2 * MBIT), (2, 2 * MBIT)]);
    window.up.add(-1, 30 * MBIT as i64);
    assert!(admits(&window, photo(10 * MBIT)));
    assert!(!admits(&window, photo(30 * MBIT)));
}

#[test]
fn separate_slow_links_are_expected_to_carry_the_results_in_parallel_too() {
    let mut window = full_link(MBIT, MBIT);
    window.up = measured(&[(1, MBIT), (2, 2 * MBIT), (4, 4 * MBIT)]);
    window.down.add(3, 6_000_000);
    assert!(admits(&window, photo(1_000_000)));
}

#[test]
fn end_of_one_upload_does_not_shrink_the_width() {
    assert_eq!(measured(&[(1, MBIT), (2, 2 * MBIT), (1, MBIT)]).width(), 4.0);
}

#[test]
fn loss_from_a_full_link_does_not_widen_the_window() {
    let crawling = measured(&[(1, 10_000), (2, 20_000)]);
    let without_gain = measured(&[(1, MBIT), (2, MBIT)]);
    for up in [crawling, without_gain] {
        let window = Window { up, has_loss: true, round_trip: Duration::from_millis(50), ..Window::default() };
        assert_eq!(window.width(&window.up), window.up.width());
    }
}

/// The link carries one photo per second. The oldest photo is close to its deadline, and all others have 30 s.
#[test]
fn oldest_job_is_overtaken_only_under_overload_or_if_it_cannot_finish() {
    let window = full_link(MBIT, MBIT);
    let with_time_left = |seconds| Demand { deadline: Some(NOW + Duration::from_secs(seconds)), ..photo(MBIT) };
    for (seconds_left, newer_jobs, expected) in [(3, 1, 0), (3, 25, 0), (6, 25, 0), (6, 35, 1), (1, 1, 1)] {
        let mut waiting = vec![with_time_left(seconds_left)];
        waiting.resize(1 + newer_jobs, with_time_left(30));
        let chosen = window.choose(NOW, waiting.into_iter().enumerate(), [].into_iter(), false);
        assert_eq!(chosen, Some(expected), "{seconds_left} s left, {newer_jobs} newer jobs");
    }
}

/// At 1 Mbit/s, a photo needs 16 s per MB for its upload and its download.
#[test]
fn another_node_is_tried_only_if_the_running_job_needs_twice_its_remaining_time() {
    let mut window = full_link(MBIT, MBIT);
    window.up.add(1, 1_000_000);
    let forecast = window.forecast().unwrap();
    let job = |megabytes: u64, seconds_left: u64| {
        let deadline = Some(NOW + Duration::from_secs(seconds_left));
        window.unstarted_job(NOW, Demand { deadline, ..photo(megabytes * 1_000_000) })
    };
    for (megabytes, seconds_left, expected) in [(3, 30, false), (3, 10, true), (5, 30, true), (1, 10, false)] {
        let running = [job(megabytes, seconds_left)];
        let is_tried = window.should_try_another_node(&forecast, &job(5, 30), &running);
        assert_eq!(is_tried, expected, "{megabytes} MB with {seconds_left} s left");
    }
}
