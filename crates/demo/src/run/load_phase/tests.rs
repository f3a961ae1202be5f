use futures::FutureExt;
use image_cloud_protocol::status::NodeState;

use super::*;
use crate::run::test_fixtures::prepared_run;

#[tokio::test]
async fn run_waits_for_a_node_that_failed_at_random() {
    let prepared = prepared_run(&[]);
    prepared.observer.respond(1, NodeState::Active, None);
    for (state, is_over) in [(NodeState::Recovering, false), (NodeState::Active, true)] {
        prepared.observer.respond(2, state, None);
        assert_eq!(wait_for_random_failures(&prepared).now_or_never().is_some(), is_over, "{state}");
    }
}

#[tokio::test]
async fn node_that_does_not_recover_in_time_gets_a_note() {
    let mut prepared = prepared_run(&["--failures", "none"]);
    prepared.observer.respond(1, NodeState::Recovering, None);
    let mut driver = scenario_driver(&prepared, Arc::default(), now(), 100);
    assert!(!wait_for_recovery(&mut driver, 100, Duration::ZERO).await);
    let notes = take_report_notes(&driver, &mut prepared, false);
    assert_eq!(notes, ["not all nodes became Active within 0 s of the end of the load test"]);
}

#[tokio::test]
async fn incomplete_scenario_gets_a_warning_unless_the_run_was_interrupted() {
    for (option, hint) in [("--requests=9", "send more requests"), ("--duration=9s", "use a longer --duration")] {
        let mut prepared = prepared_run(&[option]);
        let mut driver = scenario_driver(&prepared, Arc::default(), now(), 100);
        driver.commanded = 1;
        let warning = scenario_warnings(&driver, &prepared, false).concat();
        assert!(warning.starts_with("only 1 of the scenario's 2 failures") && warning.contains(hint), "{warning}");
        assert!(scenario_warnings(&driver, &prepared, true).is_empty());
        prepared.run.nodes = 1;
        assert!(scenario_warnings(&driver, &prepared, false).is_empty());
    }
}

#[tokio::test]
async fn progress_line_shows_the_counters_and_the_nodes() {
    let prepared = prepared_run(&["--failures", "none"]);
    prepared.observer.respond(2, NodeState::Recovering, None);
    let counters = LoadTestCounters { done: 7_u64.into(), failed: 3_u64.into(), ..LoadTestCounters::default() };
    let mut driver = scenario_driver(&prepared, Arc::new(counters), now(), 100);
    let first_redraw = async {
        while prepared.progress.position_and_message().1.is_empty() {
            tokio::task::yield_now().await;
        }
    };
    let stats = Default::default();
    tokio::select! {
        () = driver.drive(&stats) => {}
        () = first_redraw => {}
    }
    assert_eq!(prepared.progress.position_and_message(), (7, "0 req/s  3 failed  nodes 2 Recovering".to_owned()));
}
