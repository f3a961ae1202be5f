//! Helpers for key-value store tests.

use std::process::Output;

use image_cloud_client::{ClientError, ClientSettings, Cluster};
use image_cloud_protocol::id::RequestId;
use image_cloud_protocol::kv::{KvAtomicBatch, KvBatchOperation};
use image_cloud_protocol::problem_details::ProblemCode;

use crate::TestCluster;
use crate::program::Program;

/// Runs the `client` binary against the cluster.
pub fn run_client(cluster: &TestCluster, arguments: &[&str]) -> Output {
    let config = cluster.directory().join("cluster.toml");
    Program::new("client", cluster.home()).args(arguments).arg("--config").arg(config).output()
}

/// Asserts the process's exit code and stdout.
#[track_caller]
pub fn assert_output(output: &Output, code: i32, stdout: &str) {
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(code), "{stderr}");
    assert_eq!(String::from_utf8_lossy(&output.stdout).trim_end(), stdout, "{stderr}");
}

/// Creates a library client for the given nodes.
pub fn connect(cluster: &TestCluster, nodes: &[u16]) -> Cluster {
    let addresses = nodes.iter().map(|node| cluster.url(*node).parse().unwrap()).collect();
    Cluster::new(ClientSettings::new(addresses, 7)).unwrap()
}

pub fn put(key: &str, value: &str) -> KvAtomicBatch {
    let (key, value) = (key.to_owned(), Some(value.to_owned()));
    KvAtomicBatch { operations: vec![KvBatchOperation::Put { key, value, value_base64: None, expires_in_ms: None }] }
}

pub fn add(key: &str, by: i64, floor: i64) -> KvAtomicBatch {
    KvAtomicBatch { operations: vec![KvBatchOperation::Add { key: key.to_owned(), by, floor: Some(floor) }] }
}

pub fn request_id(number: u64) -> RequestId {
    RequestId(u128::from(number).to_be_bytes())
}

pub fn problem_code(error: &ClientError) -> Option<ProblemCode> {
    match error {
        ClientError::Exchange { source: image_cloud_client::NodeRequestError::Refused(problem), .. } => {
            Some(problem.code)
        }
        _ => None,
    }
}
