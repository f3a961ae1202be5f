//! Checks the table of node states in `docs/http-api.md` against real nodes.
//!
//! The documentation is the only copy of the table (`table.rs`). For each column, a node is kept in that state
//! (`fixture.rs`). It gets one request per route (`routes.rs`), and has older requests still open (`in_flight.rs`).

mod fixture;
mod in_flight;
mod missing_keys;
mod routes;
mod table;
mod transfers;

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use futures::{StreamExt, stream};
use image_cloud_base::time::now;
use image_cloud_protocol::job::{EncryptionResponse, route};
use image_cloud_protocol::placement::NodeReport;
use image_cloud_protocol::status::NodeState;
use serde_json::{Value, json};
use testkit::WAIT_TIMEOUT;

use self::fixture::{Role, State, TestNode};
use self::in_flight::{OpenJob, OpenWatch};
use self::routes::Route;
use self::table::Column;

const JOB_IN_FLIGHT: &str = "Job in flight";
const OPEN_WATCH: &str = "Open watch";

/// Long enough that repeating every request costs little CPU time.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Nodes that start together compete for the CPU, and can miss their first election. With the fixtures' long timeouts,
/// the next one comes too late. Under Wine on two cores, that happens if all eleven clusters start at once.
const CONCURRENT_CLUSTERS: usize = 3;

#[tokio::test(flavor = "multi_thread")]
async fn every_state_responds_as_documented() {
    let columns = table::columns();
    let mut checks = Vec::new();
    for column in &columns {
        for role in column.state.roles() {
            checks.push(check_column(column, *role));
        }
    }
    let mismatches = stream::iter(checks).buffer_unordered(CONCURRENT_CLUSTERS).concat().await;
    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
}

/// Returns a description of each route that responds differently than documented.
async fn check_column(column: &Column, role: Role) -> Vec<String> {
    let state = column.state;
    let mut node = TestNode::prepare(state, role).await;
    if state == State::Active {
        assert_table_covers_openapi(&node, column).await;
        assert_link_route_count_matches_source(&node);
    }

    if column.cell(JOB_IN_FLIGHT) == table::IMPOSSIBLE {
        assert_eq!(column.cell(OPEN_WATCH), table::IMPOSSIBLE);
        node.enter_state().await;
    } else {
        let job = OpenJob::start(&node).await;
        let watch = OpenWatch::start(&node).await;
        node.enter_state().await;
        assert_eq!(job.finish(&node).await, column.cell(JOB_IN_FLIGHT), "{state:?}: job in flight");
        watch.assert_outcome(&node, column.cell(OPEN_WATCH)).await;
    }

    let mismatches = check_routes(&mut node, column).await;
    if column.cell("Announcement") == table::SERVED {
        assert_state_is_reported(&node).await;
    }
    mismatches
}

/// Repeats each request until it gets the documented response, because a busy computer causes transient errors.
async fn check_routes(node: &mut TestNode, column: &Column) -> Vec<String> {
    let deadline = now() + WAIT_TIMEOUT;
    let mut pending = routes::all(node);
    loop {
        // Only a failure ends by itself.
        if node.state == State::Failed {
            node.enter_state().await;
        }
        let outcomes = join_all(pending.iter().map(|route| route.outcome(node))).await;
        let mut mismatches = Vec::new();
        for (route, outcome) in std::mem::take(&mut pending).into_iter().zip(outcomes) {
            let expected = column.cell(route.kind);
            let is_documented = expected.split(" or ").any(|alternative| alternative == outcome);
            if !is_documented {
                let request = format!("{:?} ({:?}): {}", node.state, node.role, route.line);
                mismatches.push(format!("{request}: expected {expected}, found {outcome}"));
                pending.push(route);
            }
        }
        if pending.is_empty() || now() > deadline {
            return mismatches;
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Checks everything from which clients and monitoring learn the state.
async fn assert_state_is_reported(node: &TestNode) {
    let state = node.state.reported();
    assert_eq!(node.status().await.state, state);

    let request = node.http.post(node.url(route::ANNOUNCEMENTS)).header(route::CLIENT_ID, "test");
    let response = request.json(&routes::announcement()).send().await.unwrap();
    let closes_connection = response.headers().get("connection").is_some_and(|value| value == "close");
    assert_eq!(closes_connection, state == NodeState::Stopping, "{state}");
    let report: NodeReport = serde_json::from_slice(response.headers()[route::NODE_REPORT].as_bytes()).unwrap();
    assert_eq!(report.is_active, state == NodeState::Active, "{state}");
    let responses: Vec<EncryptionResponse> = response.json().await.unwrap();
    assert_eq!(responses[0].state, state);

    let metrics = node.get(route::METRICS).await.text().await.unwrap();
    let state_gauges = metrics.lines().filter(|line| line.starts_with("image_cloud_state{"));
    let set_gauges: Vec<&str> = state_gauges.filter(|line| line.ends_with(" 1")).collect();
    assert_eq!(set_gauges, [format!("image_cloud_state{{state={}}} 1", json!(state))]);
}

/// Fails if the OpenAPI document has a state, a route or a readiness check that the table does not cover.
async fn assert_table_covers_openapi(node: &TestNode, column: &Column) {
    let document: Value = node.get(route::OPENAPI).await.json().await.unwrap();
    let routes = routes::all(node);

    let states = document["components"]["schemas"]["NodeState"]["enum"].clone();
    let states: BTreeSet<NodeState> = serde_json::from_value(states).unwrap();
    let covered_states = table::columns().iter().map(|column| column.state.reported()).collect();
    assert_eq!(states, covered_states, "every state needs a column");

    let mut kinds: BTreeSet<&str> = routes.iter().map(|route| route.kind).collect();
    kinds.extend([JOB_IN_FLIGHT, OPEN_WATCH]);
    assert_eq!(kinds, column.kinds(), "every row needs a request");

    let api_routes: Vec<Route> = routes.into_iter().filter(|route| !route.is_on_link_port()).collect();
    for (path, operations) in document["paths"].as_object().unwrap() {
        for method in operations.as_object().unwrap().keys() {
            let line = format!("{} {path}", method.to_uppercase());
            assert!(api_routes.iter().any(|route| route.line_without_query() == line), "add {line} to routes.rs");
        }
    }
    let readiness_kinds = &document["paths"][route::READYZ]["get"]["parameters"][0]["schema"]["enum"];
    for kind in readiness_kinds.as_array().unwrap() {
        let line = format!("GET /readyz?for={}", kind.as_str().unwrap());
        assert!(api_routes.iter().any(|route| route.line == line), "add {line} to routes.rs");
    }
}

/// The link port has no OpenAPI document, so this counts the `.to(` calls in its source text. It compares no paths.
fn assert_link_route_count_matches_source(node: &TestNode) {
    let listed_count = routes::all(node).into_iter().filter(Route::is_on_link_port).count();
    let link_server = include_str!("../../../crates/node/src/http/share_page/mod.rs");
    assert_eq!(link_server.matches(".to(").count(), listed_count, "add the link port's new route to routes.rs");
}
