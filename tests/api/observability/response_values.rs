//! The positions, limits and selections in the responses of one node.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use image_cloud_protocol::blobs::FileHash;
use image_cloud_protocol::inbox::route::INBOX;
use image_cloud_protocol::inbox::{InboxPage, InboxRequest, InboxResponse};
use image_cloud_protocol::job::route::{EVENTS, FAIL, LOAD, LOG};
use image_cloud_protocol::kv::route::KV;
use image_cloud_protocol::sharing_api::UserList;
use image_cloud_protocol::sharing_api::route::{INVITATIONS, USERS};
use serde_json::{Value, json};
use testkit::users::{TestUser, read_header, unique_request_id};
use testkit::{TestCluster, test_png};

#[tokio::test(flavor = "multi_thread")]
async fn responses_have_the_requested_items_and_their_own_figures() {
    let cluster = TestCluster::single("").await;
    let alice = TestUser::register(&cluster, "alice", 1).await;
    let bob = TestUser::register(&cluster, "bob", 2).await;
    let carol = TestUser::register(&cluster, "carol", 3).await;
    check_user_filters(&cluster, [&alice, &bob, &carol]).await;
    check_recipients_and_inbox_pages(&cluster, [&alice, &bob, &carol]).await;
    check_store_positions(&cluster).await;
    check_default_page_size(&cluster).await;
    check_range_errors(&cluster).await;
    check_load_events(&cluster).await;
}

async fn json_body(response: reqwest::Response) -> Value {
    serde_json::from_slice(&response.bytes().await.unwrap()).unwrap()
}

async fn get_json(cluster: &TestCluster, path: &str) -> Value {
    let request = testkit::http::client().get(cluster.url(1) + path).header("user-agent", "curl/8");
    json_body(request.send().await.unwrap()).await
}

async fn check_user_filters(cluster: &TestCluster, [alice, bob, carol]: [&TestUser; 3]) {
    let mut ids = [alice.user, bob.user, carol.user];
    ids.sort();
    for (query, expected) in [
        (String::new(), ids.to_vec()),
        (format!("?after={}", ids[0]), ids[1..].to_vec()),
        (format!("?id={}", ids[1]), vec![ids[1]]),
        ("?name=BOB".to_owned(), vec![bob.user]),
    ] {
        let list: UserList = serde_json::from_value(get_json(cluster, &format!("{USERS}{query}")).await).unwrap();
        let listed: Vec<_> = list.users.iter().map(|user| user.id).collect();
        assert_eq!((listed, list.more), (expected, false), "{query}");
    }
}

async fn check_recipients_and_inbox_pages(cluster: &TestCluster, [alice, bob, carol]: [&TestUser; 3]) {
    let url = cluster.url(1);
    let problem = alice.seal(&url, &[], &format!("&to=carol=1,bob=2,{}=3", bob.user)).await.unwrap_err();
    assert_eq!(problem.detail, "bob is listed twice");

    let sealed = alice.seal(&url, &test_png(1), &format!("&to=bob=4,{}=7", carol.user)).await.unwrap();
    let header = BASE64_STANDARD.encode(read_header(&sealed));
    for to in [bob.user, carol.user] {
        let offer = InboxRequest::Offer { header: header.clone(), to, bytes: 100, hash: FileHash([1; 32]), blob: None };
        let _: InboxResponse = alice.post_with_retries(cluster, INBOX, &offer, unique_request_id()).await.unwrap();
    }
    bob.view(cluster, &sealed).await.unwrap();
    for (query, number, views_left, more) in [("limit=1", 1, 3, true), ("after=1&limit=5", 2, 7, false)] {
        let request = alice.sign_request("GET", &format!("{INBOX}?{query}"), Vec::new(), unique_request_id());
        let page: InboxPage = alice.send(&url, &request).await.unwrap();
        let items: Vec<_> = page.items.iter().map(|item| (item.number, item.left)).collect();
        assert_eq!((items, page.more), (vec![(number, Some(views_left))], more), "{query}");
    }
}

/// The commit position is ahead of the revision, and may also advance without a write.
async fn check_store_positions(cluster: &TestCluster) {
    let http = testkit::http::client();
    let url = |key: &str| format!("{}{KV}/{key}", cluster.url(1));
    let first = json_body(http.put(url("a")).body("x").send().await.unwrap()).await;
    let last = json_body(http.put(url("b")).body("x").send().await.unwrap()).await;
    let commit = last["commit"].as_u64().unwrap();
    assert!(commit > last["revision"].as_u64().unwrap(), "{last}");

    let read = http.get(url("a")).send().await.unwrap();
    let header = |name: &str| read.headers()[name].to_str().unwrap().parse::<u64>().unwrap();
    assert_eq!(first["revision"], header("x-mod-revision"));
    assert_eq!(last["revision"], header("x-revision"));
    assert!(header("x-commit") >= commit);

    let overwrite = http.put(url("a?if_present=false")).header("if-match", "*").body("y");
    let conflict = json_body(overwrite.send().await.unwrap()).await;
    assert_eq!(conflict["status"], 409, "412 is only for a failed header");
    let missing = get_json(cluster, &format!("{KV}/missing")).await;
    let list = get_json(cluster, KV).await;
    for response in [conflict, missing, list] {
        assert_eq!(response["revision"], last["revision"], "{response}");
        assert!(response["commit"].as_u64().unwrap() >= commit, "{response}");
    }
}

async fn check_default_page_size(cluster: &TestCluster) {
    let put = |number: u32| json!({"op": "put", "key": format!("page{number:03}"), "value": ""});
    let batch = json!({"operations": (0..101).map(put).collect::<Vec<_>>()});
    assert_eq!(cluster.post_json(1, KV, &batch.to_string()).await.status(), 200);
    for (query, count, more) in [("", 100, true), ("&limit=1000", 101, false), ("&after=page097", 3, false)] {
        let page = get_json(cluster, &format!("{KV}?prefix=page{query}")).await;
        assert_eq!(page["items"].as_array().unwrap().len(), count, "{query}");
        assert_eq!(page["more"], more, "{query}");
    }
}

async fn check_range_errors(cluster: &TestCluster) {
    for (path, body, expected) in [
        (FAIL, r#"{"duration_ms":600001}"#, "1 and 600000, found 600001"),
        (LOAD, r#"{"load":1000.01,"duration_ms":5}"#, "at most 1000.00, found 1000.01"),
        (LOAD, r#"{"load":2,"duration_ms":0}"#, "1 and 3600000, found 0"),
        (LOAD, r#"{"load":2,"duration_ms":3600001}"#, "1 and 3600000, found 3600001"),
        (INVITATIONS, r#"{"for_ms":0}"#, "1ms and 365d, found 0ms"),
        (INVITATIONS, r#"{"for_ms":31622400000}"#, "1ms and 365d, found 366d"),
        (KV, r#"{"operations":[]}"#, "1 to 256 operations, found 0"),
    ] {
        let problem = cluster.post_json(1, path, body).await.text().await.unwrap();
        assert!(problem.contains(expected), "{problem}");
    }
    for (path, query) in [(KV, "limit=0"), (KV, "limit=1001"), (LOG, "last=0"), (LOG, "last=1001")] {
        let problem = get_json(cluster, &format!("{path}?{query}")).await.to_string();
        assert!(problem.contains(&format!("{query} is out of range (1 to 1000)")), "{problem}");
    }
}

async fn check_load_events(cluster: &TestCluster) {
    for body in [r#"{"load":1000,"duration_ms":3600000}"#, r#"{"load":0,"duration_ms":0}"#] {
        assert_eq!(cluster.post_json(1, LOAD, body).await.status(), 200);
    }
    let events = get_json(cluster, &format!("{EVENTS}?since=3")).await;
    assert_eq!(events[0]["seq"], 3);
    let actions: Vec<&str> = events.as_array().unwrap().iter().filter_map(|event| event["what"].as_str()).collect();
    assert!(actions.ends_with(&["load 1000.00 added for 1h", "added load cleared"]), "{events}");
}
