//! `GET /api/v1/events` stays compatible with every released client.

use image_cloud_base::config::secrets::{cluster_name_from_ca, read_certificates};
use image_cloud_base::protocol::job::route;
use testkit::TestCluster;
use testkit::program::quote;

/// Client 0.1.0 discards the whole event list if it contains an unknown kind.
#[tokio::test(flavor = "multi_thread")]
async fn released_clients_receive_only_event_kinds_they_can_parse() {
    let cluster = TestCluster::single("").await;
    cluster.run_client_ok(&format!("backup {}", quote(cluster.directory().join("backup.icb")))).await;
    let fetch_event_kinds = async |customize: fn(reqwest::RequestBuilder) -> reqwest::RequestBuilder,
                                   cluster_name: &str| {
        let get = testkit::http::client().get(cluster.url(1) + "/api/v1/events?since=1");
        let get = if cluster_name.is_empty() { get } else { get.header(route::CLUSTER, cluster_name) };
        let body = customize(get).send().await.unwrap().text().await.unwrap();
        (body.contains("\"elected\""), body.contains("\"administered\""))
    };
    let ca = read_certificates(&cluster.directory().join("data/cluster/ca.pem")).unwrap();
    assert_eq!(fetch_event_kinds(|request| request, "").await, (true, false), "client 0.1.0");
    assert_eq!(
        fetch_event_kinds(|request| request, &cluster_name_from_ca(&ca[0]).unwrap()).await,
        (true, true),
        "client 0.2.0"
    );
    assert_eq!(fetch_event_kinds(|request| request.header("user-agent", "curl/8"), "").await, (true, true), "curl");
    assert!(cluster.run_client("events -o json").await.1.contains("\"administered\""));
}
