//! HTTP conformance tests for standard clients such as `curl`, Python's `requests` and browsers.

use std::collections::{BTreeMap, BTreeSet};

use image_cloud_protocol::job::route as job;
use image_cloud_protocol::kv::route as kv;
use reqwest::header::{ALLOW, CONTENT_TYPE, ETAG, IF_MATCH, IF_NONE_MATCH};
use serde_json::{Value, json};
use testkit::{TestCluster, WAIT_TIMEOUT};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// An HTTP response as received on the wire.
#[derive(Debug)]
struct RawHttpResponse {
    status: String,
    headers: BTreeMap<String, String>,
    body: String,
}

/// Sends an HTTP/1.0 request without headers. Reads until the response contains `until` or the node closes the
/// connection.
async fn send_http_1_0(cluster: &TestCluster, request_line: &str, until: Option<&str>) -> RawHttpResponse {
    let mut stream = TcpStream::connect(cluster.http_address(1)).await.unwrap();
    stream.write_all(format!("{request_line} HTTP/1.0\r\n\r\n").as_bytes()).await.unwrap();
    let mut bytes = Vec::new();
    let read = async {
        while stream.read_buf(&mut bytes).await.unwrap() > 0 {
            if until.is_some_and(|marker| String::from_utf8_lossy(&bytes).contains(marker)) {
                break;
            }
        }
    };
    timeout(WAIT_TIMEOUT, read).await.unwrap_or_else(|_| panic!("{request_line}: timed out reading the response"));
    let response = String::from_utf8(bytes).unwrap();
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    let mut lines = head.lines();
    let status = lines.next().unwrap().to_owned();
    let headers = lines.map(|line| line.split_once(": ").unwrap()).map(|(name, value)| (name.into(), value.into()));
    RawHttpResponse { status, headers: headers.collect(), body: body.to_owned() }
}

async fn json_body(response: reqwest::Response) -> Value {
    serde_json::from_slice(&response.bytes().await.unwrap()).unwrap()
}

/// Sets a key and returns the revision of the write.
async fn put(cluster: &TestCluster, key: &str) -> u64 {
    let request = testkit::http::client().put(format!("{}{}/{key}", cluster.url(1), kv::KV)).body("blue");
    json_body(request.send().await.unwrap()).await["revision"].as_u64().unwrap()
}

/// On every path, HEAD returns the same headers as GET without a body, and terminates even if GET streams. An
/// unsupported method returns 405 with an `Allow` header.
#[tokio::test(flavor = "multi_thread")]
async fn head_mirrors_get_and_405_lists_allowed_methods() {
    let cluster = TestCluster::single("").await;
    put(&cluster, "color").await;
    let document = json_body(testkit::http::get(cluster.url(1) + job::OPENAPI).await.unwrap()).await;
    for (path, operations) in document["paths"].as_object().unwrap() {
        let mut methods: BTreeSet<String> =
            operations.as_object().unwrap().keys().map(|method| method.to_uppercase()).collect();
        let path = path.replace("{key}", "color");
        if methods.contains("GET") {
            methods.insert("HEAD".to_owned());
            let until = (path == kv::WATCH).then_some("watching");
            let get = send_http_1_0(&cluster, &format!("GET {path}"), until).await;
            let head = send_http_1_0(&cluster, &format!("HEAD {path}"), None).await;
            assert_eq!((&head.status, head.body.as_str()), (&get.status, ""), "{path}");
            assert!(head.headers.keys().eq(get.headers.keys()), "{path}: {head:?}, {get:?}");
            assert_eq!(head.headers["content-type"], get.headers["content-type"], "{path}");
            if path.ends_with("color") || path == job::OPENAPI {
                assert_eq!(head.headers["content-length"], get.body.len().to_string(), "{path}");
            }
        }
        let patch_response = testkit::http::client().patch(cluster.url(1) + path.as_str()).send().await.unwrap();
        assert_eq!(patch_response.status().as_u16(), 405, "{path}");
        assert_eq!(patch_response.headers()[CONTENT_TYPE], "application/problem+json", "{path}");
        let allowed = patch_response.headers()[ALLOW].to_str().unwrap();
        assert_eq!(allowed.split(", ").map(str::to_owned).collect::<BTreeSet<_>>(), methods, "{path}");
    }
}

/// A browser's `EventSource` reconnects with the last event ID it received. It either misses no events or gets an
/// error.
#[tokio::test(flavor = "multi_thread")]
async fn watch_resumes_after_last_event_id() {
    let cluster = TestCluster::single("").await;
    let first = put(&cluster, "a").await;
    put(&cluster, "b").await;
    let last = put(&cluster, "c").await;
    let watch = |after: u64, last_event_id: &str| {
        let request = testkit::http::client().get(format!("{}{}?after={after}", cluster.url(1), kv::WATCH));
        request.header("last-event-id", last_event_id).send()
    };
    for (after, last_event_id, key) in [(last, first.to_string(), "b"), (first - 1, String::new(), "a")] {
        let mut stream = watch(after, &last_event_id).await.unwrap();
        let mut text = String::new();
        while !text.contains("data: ") || !text.ends_with("\n\n") {
            let chunk = timeout(WAIT_TIMEOUT, stream.chunk()).await.expect("an event should arrive").unwrap();
            text += std::str::from_utf8(&chunk.expect("the stream should stay open")).unwrap();
        }
        let data = text.lines().find_map(|line| line.strip_prefix("data: ")).unwrap();
        assert_eq!(serde_json::from_str::<Value>(data).unwrap()["key"], key, "{text}");
    }
    let rejected = watch(last, "yesterday").await.unwrap();
    assert_eq!(rejected.status().as_u16(), 400);
    let detail = json_body(rejected).await["detail"].to_string();
    assert!(detail.contains("last-event-id") && detail.contains("yesterday"), "{detail}");

    // Write more changes than a node retains.
    let operations: Vec<Value> =
        (0..256).map(|key| json!({"op": "put", "key": key.to_string(), "value": ""})).collect();
    let batch = json!({"operations": operations}).to_string();
    for _ in 0..30 {
        assert_eq!(cluster.post_json(1, kv::KV, &batch).await.status().as_u16(), 200);
    }
    let by_header = watch(last + 30, &first.to_string()).await.unwrap();
    let by_query = watch(first, "").await.unwrap();
    assert_eq!((by_header.status().as_u16(), by_query.status().as_u16()), (410, 410));
    assert_eq!(json_body(by_header).await, json_body(by_query).await);
}

/// A write retried with a different encoding of the same request ID is deduplicated.
#[tokio::test(flavor = "multi_thread")]
async fn request_id_encodings_are_equivalent() {
    let cluster = TestCluster::single("").await;
    let encodings = [
        "0123456789abcdef0123456789abcdef",
        "0123456789ABCDEF0123456789ABCDEF",
        "01234567-89ab-cdef-0123-456789abcdef",
        "\"01234567-89AB-CDEF-0123-456789ABCDEF\"",
        "\"0123456789abcdef0123456789abcdef\"",
    ];
    for encoding in encodings {
        let request = testkit::http::client().post(format!("{}{}/visits?add=1", cluster.url(1), kv::KV));
        let response = json_body(request.header(job::REQUEST_ID, encoding).send().await.unwrap()).await;
        assert_eq!(response["results"], json!([{"sum": 1}]), "{encoding}: {response}");
    }
}

/// A client that has cached the document gets 304 for any valid form of `If-None-Match`, including those sent by
/// intermediate caches.
#[tokio::test(flavor = "multi_thread")]
async fn matching_etag_returns_not_modified() {
    let cluster = TestCluster::single("").await;
    let get_document = async |etags: &[&str]| {
        let request = testkit::http::client().get(cluster.url(1) + job::OPENAPI);
        etags.iter().fold(request, |request, etag| request.header(IF_NONE_MATCH, *etag)).send().await.unwrap()
    };
    let initial = get_document(&[]).await;
    let current_etag = initial.headers()[ETAG].to_str().unwrap();
    let (weak, list) = (format!("W/{current_etag}"), format!("\"other\", W/\"an,other\",{current_etag}"));
    for etags in [&["*"][..], &[current_etag], &[&weak], &[&list], &["\"other\"", &weak]] {
        let cached = get_document(etags).await;
        assert_eq!((cached.status().as_u16(), &cached.headers()[ETAG]), (304, &initial.headers()[ETAG]), "{etags:?}");
    }
    for other in ["\"other\"", "W/\"*\"", current_etag.trim_matches('"'), "\"a,*,b\""] {
        assert_eq!(get_document(&[other]).await.status().as_u16(), 200, "{other}");
    }
}

/// HTTP/1.0 clients such as load balancers and scripts work without a `Host` header or chunked encoding. JSON is
/// accepted with the form content type that `curl -d` sends.
#[tokio::test(flavor = "multi_thread")]
async fn http_1_0_and_form_content_type_are_accepted() {
    let cluster = TestCluster::single("").await;
    let ready = send_http_1_0(&cluster, &format!("GET {}", job::READYZ), None).await;
    assert_eq!((ready.status.as_str(), ready.body.as_str()), ("HTTP/1.0 200 OK", "ready\n"));
    let stream = send_http_1_0(&cluster, &format!("GET {}?after=0", kv::WATCH), Some("watching")).await;
    assert!(!stream.headers.contains_key("transfer-encoding") && stream.body.starts_with("id: 0\n"), "{stream:?}");

    let batch = r#"{"operations": [{"op": "put", "key": "color", "value": "blue"}]}"#;
    let form_content_type = "application/x-www-form-urlencoded";
    let request =
        testkit::http::client().post(cluster.url(1) + kv::KV).header(CONTENT_TYPE, form_content_type).body(batch);
    assert_eq!(request.send().await.unwrap().status().as_u16(), 200);
    let request = testkit::http::client().post(cluster.url(1) + job::FAIL).header(CONTENT_TYPE, form_content_type);
    let request = request.bearer_auth(cluster.admin_token().secret()).body(r#"{"duration_ms": 1}"#);
    assert_eq!(request.send().await.unwrap().status().as_u16(), 202);
}

/// A cross-origin form can post JSON as plain text without a preflight request. Sandboxed pages send the origin `null`.
#[tokio::test(flavor = "multi_thread")]
async fn cross_origin_form_post_is_rejected() {
    let cluster = TestCluster::single("").await;
    put(&cluster, "mine").await;
    let url = cluster.url(1) + kv::KV;
    let http = testkit::http::client();
    let write = async |origin: &str| {
        let request = http.post(&url).header("origin", origin).header(CONTENT_TYPE, "text/plain");
        let response = request.body(r#"{"operations":[{"op":"delete","key":"mine"}]}"#).send().await.unwrap();
        response.status().as_u16()
    };
    for foreign_origin in ["http://evil.example", "null", "http://127.0.0.1:1"] {
        assert_eq!(write(foreign_origin).await, 403, "{foreign_origin}");
    }
    assert_eq!(
        http.get(format!("{url}/mine")).send().await.unwrap().status().as_u16(),
        200,
        "the key should still exist"
    );
    assert_eq!(write(&cluster.url(1)).await, 200, "same-origin writes should be allowed");
}

/// `If-None-Match: *` prevents overwriting a key and `If-Match: *` prevents creating one, per the HTTP standard.
#[tokio::test(flavor = "multi_thread")]
async fn write_honors_precondition_headers() {
    let cluster = TestCluster::single("").await;
    let url = format!("{}{}/color", cluster.url(1), kv::KV);
    let http = testkit::http::client();
    let put = async |condition, etag: &str, value: &'static str| {
        http.put(&url).header(condition, etag).body(value).send().await.unwrap().status().as_u16()
    };
    assert_eq!(put(IF_MATCH, "*", "red").await, 412, "the key does not exist yet");
    assert_eq!(put(IF_NONE_MATCH, "*", "blue").await, 200);
    assert_eq!(put(IF_NONE_MATCH, "*", "green").await, 412);
    assert_eq!(put(IF_MATCH, "\"a\"", "green").await, 400, "values have no ETag");
    assert_eq!(http.get(&url).send().await.unwrap().text().await.unwrap(), "blue");
    let response = http.delete(&url).header(IF_MATCH, "*").send().await.unwrap();
    assert_eq!(response.status().as_u16(), 200);
}
