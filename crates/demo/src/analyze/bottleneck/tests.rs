use super::*;
use crate::analyze::utilization::{ProcessorShares, QuotaUse};
use crate::test_fixtures::{assert_phrases, sample_report};

/// Returns three local nodes with spare capacity. Of the 20 requests in flight, 5 make a significant wait.
fn light_use() -> Utilization {
    let node = |id| NodeUtilization { node: NodeId(id), is_local: true, workers_busy: Some(0.3), ..Default::default() };
    let processors = Some(ProcessorShares { nodes: 0.3, load_generator: 0.2, other_programs: 0.1 });
    Utilization { in_flight: 20.0, nodes: (1..=3).map(node).collect(), processors, ..Default::default() }
}

#[track_caller]
fn assert_limit(report: &RunReport, usage: &Utilization, expected: Bottleneck, phrase: &str) {
    let (limit, text) = find_bottleneck(report, usage);
    assert_eq!(limit, expected, "{text}");
    assert_phrases(&text, &[phrase]);
}

#[test]
fn busy_workers_are_the_limit_only_if_jobs_could_not_avoid_them() {
    let mut report = sample_report();
    let mut usage = light_use();
    usage.nodes[1].workers_busy = Some(0.9);
    usage.nodes[2].workers_busy = Some(0.95);
    usage.nodes[1].queued = 4.0;
    assert_limit(&report, &usage, Bottleneck::Clients, "more clients");
    usage.nodes[2].queued = 2.0;
    assert_limit(&report, &usage, Bottleneck::Nodes, "workers of nodes 2 and 3.");
    usage.nodes[2].queued = 0.0;
    usage.nodes[0].was_down = true;
    assert_limit(&report, &usage, Bottleneck::Nodes, "workers of nodes 2 and 3.");
    usage.nodes[0].was_down = false;
    report.conditions.placement = "single".to_owned();
    assert_limit(&report, &usage, Bottleneck::Nodes, "workers of nodes 2 and 3.");
}

#[test]
fn link_is_named_if_nearly_all_waiting_happened_there() {
    let report = sample_report();
    for (waits, target) in [([0.5, 9.0, 0.25], "link to node 2."), ([2.0, 4.0, 3.0], "link to the nodes.")] {
        let mut usage = light_use();
        for (node, waiting) in usage.nodes.iter_mut().zip(waits) {
            node.is_local = false;
            node.sending = 0.4;
            node.waiting_for_link = waiting;
            node.transferring = waiting + 0.4;
        }
        assert_limit(&report, &usage, Bottleneck::Link, target);
    }
}

#[test]
fn advice_on_shared_processors_names_an_option_that_applies() {
    let mut report = sample_report();
    let mut usage = light_use();
    usage.processors.as_mut().unwrap().nodes = 0.6;
    assert_limit(&report, &usage, Bottleneck::Nodes, "Use --delay");
    usage.nodes[1].simulated = 1.0;
    assert_limit(&report, &usage, Bottleneck::Nodes, "Use a longer --delay");
    report.run.attached.push("127.0.0.1:8001".to_owned());
    assert_limit(&report, &usage, Bottleneck::Nodes, "Use `cloud-node --simulated-delay`");
    usage.nodes[2].is_local = false;
    assert_limit(&report, &usage, Bottleneck::Nodes, "this computer's 2 cores.");
}

/// Each reason outranks those before it.
#[test]
fn unsaturated_run_says_why_more_load_may_not_help() {
    let mut report = sample_report();
    let mut usage = light_use();
    usage.retrying = 6.0;
    assert_limit(&report, &usage, Bottleneck::Unknown, "were retried");
    report.run.operation = "share".to_owned();
    assert_limit(&report, &usage, Bottleneck::Unknown, "ledger");
    usage.cpu_quota = Some(QuotaUse { cores: 1.5, throttled: 0.2 });
    assert_limit(&report, &usage, Bottleneck::Unknown, "quota ran out");
    usage.nodes[1].workers_busy = None;
    report.generator_limits.push(GeneratorLimitHit::machine_lost("b", "timeout"));
    assert_limit(&report, &usage, Bottleneck::Unknown, "unreachable");
    report.generator_limits.push(GeneratorLimitHit::in_flight(8, 12));
    assert_limit(&report, &usage, Bottleneck::LoadGenerator, "load generator");
}
