//! Tests the dashboard's buttons and routes without a browser.

use std::pin::pin;
use std::sync::Arc;

use futures::{FutureExt, StreamExt, stream};
use image_cloud_client::{Cluster, NodeAddress};
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::load::{AddLoadRequest, AddedLoad};
use image_cloud_protocol::network_faults::NetworkLinkFault;
use image_cloud_web::dashboard::fault_buttons::{
    ButtonAction, DashboardButtonSet, FaultButtonOutcome, FaultButtonPress, KillNodeFn,
};
use image_cloud_web::dashboard::history::DashboardHistory;
use image_cloud_web::dashboard::replay::Replay;
use image_cloud_web::dashboard::request_stats::SharedRequestStats;
use image_cloud_web::dashboard::run_totals::RunTotals;
use image_cloud_web::dashboard::view_model::DashboardFrame;
use image_cloud_web::dashboard::{DashboardServer, open_for_run, open_replay};
use serde_json::{Value, json};
use testkit::{TestCluster, ld_preload};

use super::fake_node::FakeNode;
use super::{connect, http_response, relaxed_settings, start_canned_node, start_nodes};

const TOTALS: RunTotals = RunTotals { requests_per_sec: 7.0, success_rate: 0.5, latency_ms: None };

/// Presses a button of node 2, and returns the message.
async fn press(cluster: &Cluster, action: ButtonAction) -> Result<String, String> {
    let press = FaultButtonPress { what: action, node: Some(NodeId(2)), anyway: false };
    match DashboardButtonSet::All(None).press(press, cluster, None).await {
        FaultButtonOutcome::Done(message) => Ok(message),
        FaultButtonOutcome::Failed(message) | FaultButtonOutcome::Ask(message) => Err(message),
    }
}

pub(super) async fn get(page_address: &str, path: &str) -> Value {
    let (address, code) = page_address.split_once('#').unwrap();
    let request = testkit::http::client().get(format!("{address}api/{path}")).header("x-code", code);
    request.send().await.unwrap().error_for_status().unwrap().json().await.unwrap()
}

async fn post(page: &DashboardServer, path: &str, body: Value) -> Value {
    let (address, code) = page.address.split_once('#').unwrap();
    let request = testkit::http::client().post(format!("{address}api/{path}")).header("x-code", code);
    request.json(&body).send().await.unwrap().json().await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn buttons_add_to_the_faults_of_their_node_until_healed() {
    let nodes: [FakeNode; 3] = start_nodes();
    let cut = |peer| NetworkLinkFault { cut_in: true, cut_out: true, ..NetworkLinkFault::none(NodeId(peer)) };
    let slow = |peer| NetworkLinkFault { delay_ms: 100, jitter_ms: 20, ..NetworkLinkFault::none(NodeId(peer)) };
    let faults = || nodes.each_ref().map(|node| node.received().faults);
    nodes[0].configure(|script| script.faults = vec![slow(3)]);
    nodes[0].configure(|script| script.added_load = Some(AddedLoad { load: 1.0.into(), remaining_ms: 9 }));
    nodes[1].configure(|script| script.added_load = Some(AddedLoad { load: 2.5.into(), remaining_ms: 9 }));
    let cluster = connect(&nodes);

    assert_eq!(press(&cluster, ButtonAction::Fail).await.unwrap(), "node 2 is simulating a failure for 10 s");
    assert_eq!(nodes.each_ref().map(|node| node.received().fail_durations_ms), [vec![], vec![10_000], vec![]]);
    press(&cluster, ButtonAction::CutOff).await.unwrap();
    assert_eq!(faults(), [vec![cut(2), slow(3)], vec![cut(1), cut(3)], vec![cut(2)]]);
    assert!(press(&cluster, ButtonAction::Slow).await.unwrap().contains("node 2 are delayed by 100 ms"));
    assert_eq!(faults(), [vec![slow(2), slow(3)], vec![slow(1), slow(3)], vec![slow(2)]]);
    assert_eq!(press(&cluster, ButtonAction::AddLoad).await.unwrap(), "node 2 has 7.50 added load for 120 s");

    press(&cluster, ButtonAction::Heal).await.unwrap();
    assert!(faults().iter().all(Vec::is_empty));
    let added = AddLoadRequest { load: 7.5.into(), duration_ms: 120_000 };
    let loads = nodes.each_ref().map(|node| node.received().added_loads);
    assert_eq!(loads, [vec![AddLoadRequest::CLEAR], vec![added, AddLoadRequest::CLEAR], vec![]]);
}

#[tokio::test(flavor = "multi_thread")]
async fn buttons_name_the_node_that_they_could_not_update() {
    let nodes = [FakeNode::start(2)];
    let (broken, _) = start_canned_node(Some(http_response("200 OK", "{}"))).await;
    let mut settings = relaxed_settings(&nodes);
    settings.nodes.push(NodeAddress { node: Some(NodeId(5)), ..broken });
    let cluster = Cluster::new(settings).unwrap();
    assert!(press(&cluster, ButtonAction::CutOff).await.unwrap().contains("its links to node 5,"));
    assert!(press(&cluster, ButtonAction::Heal).await.unwrap_err().starts_with("node 5 did not respond"));
}

#[tokio::test(flavor = "multi_thread")]
async fn live_page_shows_actions_and_totals_until_it_switches_clusters() {
    let nodes: [FakeNode; 1] = start_nodes();
    let stats = SharedRequestStats::default();
    let kill: KillNodeFn = Arc::new(|node| Box::pin(async move { Ok(format!("killed node {node}")) }));
    let buttons = DashboardButtonSet::All(Some(kill));
    let mut page =
        open_for_run(0, relaxed_settings(&nodes), stats.clone(), buttons, stream::pending().boxed()).unwrap();
    assert_eq!(get(&page.address, "state").await["finished"], false);

    assert_eq!(post(&page, "press", json!({"what": "kill", "node": 3})).await, json!({"done": "killed node 3"}));
    stats.set_final_totals(TOTALS);
    let state = get(&page.address, "state").await;
    assert_eq!(state["events"][0]["text"], "Your action: killed node 3.");
    assert_eq!(state["finished"], true);
    assert_eq!(state["totals"], json!(TOTALS));

    page.switch_cluster(relaxed_settings(&nodes)).unwrap();
    let state = get(&page.address, "state").await;
    assert_eq!(state["buttons"], json!([]));
    assert!(state["totals"].is_null());
}

fn open_recorded_run() -> DashboardServer {
    let mut history = DashboardHistory::default();
    for at in [100, 200, 300] {
        history.push(DashboardFrame { at, ..DashboardFrame::default() }, 3);
    }
    open_replay(0, Replay { id: "run-7".into(), story: vec!["Done.".into()], recent: history, totals: Some(TOTALS) })
        .unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn recorded_run_continues_after_the_last_received_frame() {
    let page = open_recorded_run();
    let state = get(&page.address, "state?after=1").await;
    assert_eq!(state["frames"][0]["at"], 200);
    assert_eq!(state["run"], "run-7");
    assert_eq!(state["story"], json!(["Done."]));
    assert_eq!(state["totals"], json!(TOTALS));
    assert!(post(&page, "press", json!({"what": "heal"})).await["failed"].is_string());
}

#[tokio::test(flavor = "multi_thread")]
async fn lesson_continues_only_when_its_button_is_shown_and_pressed() {
    let page = open_recorded_run();
    page.board.show(&"Elections");
    post(&page, "go-on", Value::Null).await;
    let mut pressed = pin!(page.board.wait("Next"));
    assert!(pressed.as_mut().now_or_never().is_none());
    let state = get(&page.address, "state").await;
    assert_eq!(state["lesson"], "Elections");
    assert_eq!(state["go_on"], "Next");

    post(&page, "go-on", Value::Null).await;
    assert!(pressed.now_or_never().is_some());
    assert_eq!(page.board.snapshot().go_on, None);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs LD_PRELOAD")]
fn dashboard_that_cannot_listen_fails() {
    let cluster = TestCluster::configure(1, "");
    let dashboard = cluster.client_command("dashboard").preload(&[ld_preload::build("deny_bind")]);
    dashboard.run().expect_failure(1, "Permission denied");
}
