//! Scripted nodes and status reports for unit tests. The crates `admin` and `web` include this file too.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use image_cloud_client::observe::ClusterOverview;
use image_cloud_client::{ClientSettings, Cluster, NodeAddress, NodeStatusResult};
use image_cloud_protocol::id::{Incarnation, LogPosition, NodeId};
use image_cloud_protocol::job::route;
use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};
use image_cloud_protocol::status::{NodeState, NodeStatus, PeerStatus};
use serde::Serialize;
use serde_json::json;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};

type Respond = dyn Fn(&str) -> Vec<u8> + Send + Sync;

/// Serves requests without a body. `respond` gets the path and query of each one, except for probes.
pub(crate) async fn start_node(respond: impl Fn(&str) -> Vec<u8> + Send + Sync + 'static) -> NodeAddress {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let respond: Arc<Respond> = Arc::new(respond);
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(serve(stream, respond.clone()));
        }
    });
    NodeAddress { node: None, url }
}

async fn serve(stream: TcpStream, respond: Arc<Respond>) -> io::Result<()> {
    let mut stream = BufReader::new(stream);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if stream.read_line(&mut head).await? == 0 {
            return Ok(());
        }
    }
    let path = head.split(' ').nth(1).unwrap();
    let bytes = if path == route::LIVEZ { response(200, &[], b"") } else { respond(path) };
    stream.write_all(&bytes).await
}

pub(crate) fn response(status: u16, headers: &[(&str, usize)], body: &[u8]) -> Vec<u8> {
    let mut head = format!("HTTP/1.1 {status} Scripted\r\nconnection: close\r\ncontent-length: {}\r\n", body.len());
    for (name, value) in headers {
        head += &format!("{name}: {value}\r\n");
    }
    head += "\r\n";
    [head.as_bytes(), body].concat()
}

pub(crate) fn json_response(body: &impl Serialize) -> Vec<u8> {
    response(200, &[], &serde_json::to_vec(body).unwrap())
}

pub(crate) fn rejection(code: ProblemCode) -> Vec<u8> {
    let problem = ProblemDetails::new(code, "rejected");
    response(problem.status, &[], &serde_json::to_vec(&problem).unwrap())
}

/// The identity of the cluster whose ID consists of `byte`.
pub(crate) fn identity_json(byte: u8) -> serde_json::Value {
    json!({
        "cluster_id": format!("{byte:02x}").repeat(32), "key_id": "0", "public_key": "0".repeat(64), "now": 0,
        "needs_invitation": false,
    })
}

pub(crate) fn connect(nodes: &[NodeAddress]) -> Cluster {
    let query_timeout = Duration::from_secs(30);
    Cluster::new(ClientSettings { query_timeout, ..ClientSettings::new(nodes.to_vec(), 0) }).unwrap()
}

/// An idle node without peers. Its coordinator is node 1, in term 9.
pub(crate) fn status(node: u16) -> NodeStatus {
    let json = json!({
        "node": node, "incarnation": Incarnation(7), "address": format!("node-{node}:8001"), "version": "0",
        "state": "active", "role": "follower", "term": 9, "coordinator": {"term": 9, "node": 1}, "load": 0.0,
        "workers": 1, "queued": 0, "running": 0, "jobs_done": 0, "jobs_refused": 0, "repeats_answered": 0,
        "placements": 0, "commit": 40, "applied": 40, "last_log": LogPosition::default(), "uptime_ms": 0,
        "cpu_ms": 0, "memory_bytes": 0, "peers": [],
    });
    serde_json::from_str(&json.to_string()).unwrap()
}

pub(crate) fn peer(node: u16, last_seen_ms: u64) -> PeerStatus {
    PeerStatus {
        node: NodeId(node),
        address: None,
        state: NodeState::Active,
        load: 0.5.into(),
        last_seen_ms: Some(last_seen_ms),
        problem: None,
    }
}

pub(crate) fn overview_of<const N: usize>(statuses: [NodeStatus; N]) -> ClusterOverview {
    let reports = statuses.map(|status| NodeStatusResult {
        address: format!("http://{}", status.address),
        node: Some(status.node),
        result: Ok(status),
    });
    ClusterOverview::from_reports(&reports)
}
