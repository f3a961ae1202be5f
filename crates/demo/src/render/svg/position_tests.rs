//! Each shape of the timeline is drawn at its own time, lane and height.

use super::*;
use crate::analyze::silences::ConnectionLoss;
use crate::analyze::statistics::TimelineBucket;
use crate::test_fixtures::{assert_phrases, sample_report};

fn ten_seconds(report: &RunReport) -> RunTimeline<'_> {
    RunTimeline { end_s: 10.0, ..RunTimeline::new(report) }
}

#[test]
fn lanes_show_each_period_of_their_own_node() {
    let mut report = sample_report().with_derived_conditions();
    let loss = ConnectionLoss { node: NodeId(3), from_s: 5.0, until_s: Some(8.0), was_running: true };
    report.connection_losses.push(loss);
    report.failures[0].from_s = 1.5;
    let svg = ten_seconds(&report).draw().into_figure();
    let expected = [
        r#"x="0.00%" y="48.0" width="15.00%" height="4.0" class="reign"><title>node 1 "#,
        r#"x="15.00%" y="28.0" width="25.00%" height="24.0" class="hatched"><title>node 1 failed for 2.5 s"#,
        r#"x="40.00%" y="28.0" width="1.40%" height="24.0" class="recovering"><title>node 1 recovered in 140 ms"#,
        r#"x="21.80%" y="76.0" width="78.20%" height="4.0" class="reign"><title>node 2 "#,
        r#"x="50.00%" y="84.0" width="30.00%" height="24.0" class="faded"><title>no contact with node 3"#,
        r#"x="15.00%" y="154.0" width="25.00%" height="140.0" class="band"><title>node 1, the coordinator,"#,
        r#"x1="21.80%" y1="28.0" x2="21.80%" y2="112.0" class="election""#,
        "the load ended at 5.94 s",
        "with 1 failure and 2 elections",
    ];
    assert_phrases(&svg, &expected);
    assert_eq!(
        ["failed for", "no contact with", "is the coordinator"].map(|text| svg.matches(text).count()),
        [1, 1, 2]
    );
}

#[test]
fn bars_stack_the_nodes_and_then_the_failed_requests() {
    let report = sample_report().with_derived_conditions();
    let by_node = [(NodeId(1), 30), (NodeId(3), 90)].into();
    let column = Column { from_s: 2.0, until_s: 5.0, failed: 15, by_node, ..Column::default() };
    let panel = Panel { top: 0.0, bottom: 100.0, scale: Scale::linear(100.0) };
    let mut canvas = Canvas::new(100.0, "");
    ten_seconds(&report).draw_stacked_bar(&mut canvas, &panel, &column, "bar");
    let expected = [
        r##"x="20.00%" y="90.0" width="30.00%" height="10.0" fill="#648FFF""##,
        r##"x="20.00%" y="60.0" width="30.00%" height="30.0" fill="#AA4499""##,
        r#"x="20.00%" y="55.0" width="30.00%" height="5.0" class="failed-requests"><title>2 s: 5 req/s"#,
    ];
    assert_phrases(&canvas.into_figure(), &expected);
}

#[test]
fn load_curve_has_the_color_of_its_node_and_a_gap_where_it_is_unknown() {
    let mut report = sample_report().with_derived_conditions();
    report.node_load.interval_s = 4;
    report.node_load.by_node = [(NodeId(2), vec![Some(1.0), None, Some(3.0), Some(5.0)])].into();
    // The axis runs from 0 at y = 190 to 5 at y = 34. The last sample is after the run.
    let expected = [
        r##"L 200.0,158.8" stroke="#228833""##,
        r##"L 900.0,96.4" stroke="#228833""##,
        r##"stroke="#228833" class="series"/></svg> node 2<"##,
        r#"x="40.00%" y="207.0" dx="0" class="tick middle">4<"#,
    ];
    assert_phrases(&ten_seconds(&report).load_figure().unwrap(), &expected);
}

#[test]
fn long_run_joins_seconds_and_extends_to_the_last_recovery() {
    let mut report = sample_report().with_derived_conditions();
    report.timeline = (0..500).map(|t| TimelineBucket { t, completed: t, ..TimelineBucket::default() }).collect();
    report.totals.duration_s = 500.0;
    report.failures[0].active_again_s = Some(510.0);
    let timeline = RunTimeline::new(&report);
    assert_eq!((timeline.columns[1].completed, timeline.end_s), (3 + 4 + 5, 510.0));
}
