//! `GET /api/v1/events` stays compatible with every released client.

use image_cloud_base::config::secrets::{cluster_of_authority, read_certificates};
use image_cloud_base::protocol::job::route;
use testkit::TestCluster;

/// Client 0.1.0 discards the whole event list if it contains an unknown kind.
#[tokio::test(flavor = "multi_thread")]
async fn each_released_client_gets_only_event_kinds_that_it_can_parse() {
    let cluster = TestCluster::single("").await;
    cluster.done(&format!("backup {}", cluster.directory().join("backup.icb").display())).await;
    let events = async |request: fn(reqwest::RequestBuilder) -> reqwest::RequestBuilder, name: &str| {
        let get = reqwest::Client::new().get(cluster.url(1) + "/api/v1/events?since=1");
        let get = if name.is_empty() { get } else { get.header(route::CLUSTER, name) };
        let body = request(get).send().await.unwrap().text().await.unwrap();
        (body.contains("\"elected\""), body.contains("\"administered\""))
    };
    let ca = read_certificates(&cluster.directory().join("data/cluster/ca.pem")).unwrap();
    assert_eq!(events(|request| request, "").await, (true, false), "client 0.1.0");
    assert_eq!(events(|request| request, &cluster_of_authority(&ca[0]).unwrap()).await, (true, true), "client 0.2.0");
    assert_eq!(events(|request| request.header("user-agent", "curl/8"), "").await, (true, true), "curl");
    assert!(cluster.client("events -o json").await.1.contains("\"administered\""));
}
