use image_cloud_protocol::kv::KvItem;
use image_cloud_protocol::problem_details::ProblemDetails;

use super::*;
use crate::test_fixtures::{connect, json_response, rejection, response, start_node, status};

/// Serves a store in which `color` and `..` have the same value and revisions.
fn store(path: &str) -> Vec<u8> {
    match path {
        "/api/v1/kv/color" => {
            let headers = [
                (route::COMMIT, 9),
                (route::REVISION, 8),
                (route::CREATE_REVISION, 3),
                (route::MOD_REVISION, 5),
                (route::VERSION, 2),
                (route::EXPIRES, 700),
            ];
            response(200, &headers, b"red")
        }
        "/api/v1/kv?prefix=%2E&limit=1" | "/api/v1/kv?prefix=%2E%2E&limit=1" => {
            let item = KvItem {
                key: "..".into(),
                value: Some("red".into()),
                value_base64: None,
                create_revision: 3,
                mod_revision: 5,
                version: 2,
                expires_unix_ms: Some(700),
            };
            json_response(&KvListResponse { commit: 9, revision: 8, items: vec![item], more: false })
        }
        _ => {
            let mut problem = ProblemDetails::new(ProblemCode::NotFound, "");
            problem.commit = Some(9);
            problem.revision = Some(8);
            response(404, &[], &serde_json::to_vec(&problem).unwrap())
        }
    }
}

#[tokio::test]
async fn lookup_reports_the_revisions_of_present_and_absent_keys() {
    let cluster = connect(&[start_node(store).await]);
    let red = VersionedValue {
        bytes: Bytes::from_static(b"red"),
        commit: 9,
        revision: 8,
        create_revision: 3,
        mod_revision: 5,
        version: 2,
        expires: Some(LedgerTime(700)),
    };
    for (key, value) in [("color", Some(red.clone())), ("..", Some(red)), ("size", None), (".", None)] {
        let lookup = cluster.look_up(key, ReadConsistency::Linearizable).await.unwrap();
        assert_eq!(lookup, KvLookupResult { commit: 9, revision: 8, value }, "{key}");
    }
}

#[tokio::test]
async fn each_state_hash_belongs_to_its_node() {
    let mut nodes = vec![start_node(|_| rejection(ProblemCode::Unauthorized)).await];
    for (node, commit) in [(2, 20), (3, 30)] {
        let respond = move |path: &str| match path {
            route::HASH => json_response(&StateHashResponse { commit, hash: String::new() }),
            _ => json_response(&status(node)),
        };
        nodes.push(start_node(respond).await);
    }
    let hashes = connect(&nodes).state_hashes().await;
    let commits: Vec<_> =
        hashes.iter().map(|(url, result)| (url, result.as_ref().ok().map(|hash| hash.commit))).collect();
    assert_eq!(commits, [(&nodes[0].url, None), (&nodes[1].url, Some(20)), (&nodes[2].url, Some(30))]);
}
