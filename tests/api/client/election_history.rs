//! Tests how the client merges the nodes' election histories.

use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::load::{CandidateLoadParts, LoadParts};
use serde_json::{Value, json};

use super::fake_node::FakeNode;
use super::{connect, start_nodes};

fn election(term: u64, load_parts: &[CandidateLoadParts]) -> Value {
    json!({
        "coordinator": {"term": term, "node": 1}, "cause": "silence", "standings": [], "votes": [], "voters": 3,
        "took_micros": 1, "load_parts": load_parts,
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn latest_history_gets_the_loads_that_only_a_winner_knows() {
    let nodes: [FakeNode; 3] = start_nodes();
    let loads = [CandidateLoadParts { node: NodeId(1), parts: LoadParts::default() }];
    let histories = [
        json!([election(2, &[]), election(3, &[]), election(4, &[]), election(5, &loads)]),
        json!([election(4, &[]), election(5, &[]), election(7, &[])]),
        json!([election(5, &[])]),
    ];
    for (node, history) in nodes.iter().zip(histories) {
        node.configure(|script| script.other_responses = [("GET /api/v1/cluster/elections", history)].into());
    }
    let cluster = connect(&nodes);
    let elections = cluster.elections().await.unwrap();
    assert_eq!(elections.iter().map(|result| result.coordinator.term.0).collect::<Vec<_>>(), [4, 5, 7]);
    let details = cluster.election_details().await.unwrap();
    assert_eq!(details.iter().map(|record| record.load_parts.len()).collect::<Vec<_>>(), [0, 1, 0]);
}
