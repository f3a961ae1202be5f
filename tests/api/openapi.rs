//! Contract tests: for every documented operation, responses from running nodes match the OpenAPI document.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use image_cloud_base::identity::UserPrivateKeys;
use image_cloud_protocol::backup::route::BACKUP;
use image_cloud_protocol::backup_archive::route::BLOB as BACKUP_BLOB;
use image_cloud_protocol::blobs::route as blobs;
use image_cloud_protocol::blobs::route::BLOBS;
use image_cloud_protocol::inbox::route::{INBOX, RELAY};
use image_cloud_protocol::job::route as job;
use image_cloud_protocol::join::route as join;
use image_cloud_protocol::kv::route as kv;
use image_cloud_protocol::mailbox;
use image_cloud_protocol::membership::route as membership;
use image_cloud_protocol::owner::route as owner;
use image_cloud_protocol::share_links::route::SHARE_LINKS;
use image_cloud_protocol::sharing_api::route as sharing;
use reqwest::header::{CONTENT_TYPE, ETAG, HeaderMap, HeaderName, HeaderValue, IF_NONE_MATCH, RETRY_AFTER};
use reqwest::redirect::Policy;
use serde_json::{Value, json};
use testkit::json_schema::CompiledSchema;
use testkit::program::Program;
use testkit::users::TestUser;
use testkit::{RELAXED_TIMINGS, TestCluster, test_png, wait_for};

const JSON: &str = "application/json";

/// The OpenAPI document served by a node, and the operations exercised so far.
struct OpenApiContractChecker {
    http: reqwest::Client,
    document: Value,
    /// The schemas used so far, by their text.
    schemas: RefCell<BTreeMap<String, CompiledSchema>>,
    covered: BTreeSet<(String, String)>,
    /// The operations that have succeeded at least once.
    succeeded: BTreeSet<(String, String)>,
}

/// A response that has been validated against the document.
struct SchemaCheckedResponse {
    headers: HeaderMap,
    body: Vec<u8>,
}

impl SchemaCheckedResponse {
    fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap()
    }
}

impl OpenApiContractChecker {
    async fn fetch(base_url: &str) -> OpenApiContractChecker {
        let http = testkit::http::builder().redirect(Policy::none()).timeout(testkit::WAIT_TIMEOUT).build().unwrap();
        let response = http.get(format!("{base_url}{}", job::OPENAPI)).send().await.unwrap();
        let document = serde_json::from_slice(&response.bytes().await.unwrap()).unwrap();
        OpenApiContractChecker {
            http,
            document,
            schemas: RefCell::default(),
            covered: BTreeSet::new(),
            succeeded: BTreeSet::new(),
        }
    }

    /// Validates `value` against a schema from the document and returns the violation, if any.
    fn find_violation(&self, schema: &Value, value: &Value) -> Option<String> {
        let mut schemas = self.schemas.borrow_mut();
        let compiled = schemas.entry(schema.to_string()).or_insert_with(|| {
            let mut schema = schema.clone();
            schema["components"] = self.document["components"].clone();
            CompiledSchema::new(schema)
        });
        compiled.find_violation(value)
    }

    /// Sends a request and asserts the expected status. The first successful request of each operation is then
    /// repeated with malformed parameters. All responses are validated.
    async fn check(&mut self, path: &str, request: reqwest::RequestBuilder, status: u16) -> SchemaCheckedResponse {
        let request = request.build().unwrap();
        let method = request.method().as_str().to_lowercase();
        let context = format!("{method} {} as {path}, {status}", request.url());
        let parameters = self.document["paths"][path][&method]["parameters"].as_array();
        for (name, _) in request.url().query_pairs().filter(|_| status < 300) {
            let is_documented = parameters.into_iter().flatten().any(|parameter| parameter["name"] == *name);
            assert!(is_documented, "{context}: parameter {name} is not documented");
        }
        self.covered.insert((path.to_owned(), method.clone()));
        // On a loaded machine, writes and membership changes (which need every voter) can fail transiently, so retry on
        // 409 and 503.
        let response = wait_for(&context, async || {
            let response = self.http.execute(request.try_clone().unwrap()).await.unwrap();
            let actual_status = response.status().as_u16();
            (actual_status == status || ![409, 503].contains(&actual_status)).then_some(response)
        });
        let response = response.await;
        let actual_status = response.status().as_u16();
        let checked = self.validate(path, &method, response, &context).await;
        assert_eq!(actual_status, status, "{context}: {}", String::from_utf8_lossy(&checked.body));

        if status < 300 && self.succeeded.insert((path.to_owned(), method.clone())) {
            for parameter in parameters.into_iter().flatten() {
                let Some(malformed) = with_malformed_parameter(&request, parameter) else { continue };
                let context = format!("{method} {path} with a malformed {}", parameter["name"]);
                let response = self.http.execute(malformed).await.expect(&context);
                self.validate(path, &method, response, &context).await;
            }
        }
        checked
    }

    /// Asserts that the document lists the response's status for this operation, along with its content type and, for a
    /// problem response, its error code.
    async fn validate(
        &self,
        path: &str,
        method: &str,
        response: reqwest::Response,
        context: &str,
    ) -> SchemaCheckedResponse {
        let status = response.status().as_u16();
        let headers = response.headers().clone();
        let content_type = headers.get(CONTENT_TYPE).map(|content_type| content_type.to_str().unwrap().to_owned());
        let is_stream = content_type.as_deref() == Some("text/event-stream");
        let body = if is_stream { read_first_event(response).await } else { response.bytes().await.unwrap().to_vec() };

        let spec = &self.document["paths"][path][method]["responses"][status.to_string()];
        assert!(spec.is_object(), "{context}: {status} is not documented: {}", String::from_utf8_lossy(&body));
        for (name, header) in spec["headers"].as_object().into_iter().flatten() {
            let is_optional = !header["schema"]["type"].is_string() || status >= 400;
            assert!(is_optional || headers.contains_key(name), "{context}: missing header {name}");
        }
        let Some(content_types) = spec["content"].as_object() else {
            assert!(body.is_empty(), "{context}: undocumented response body");
            return SchemaCheckedResponse { headers, body };
        };
        let content_type = content_type.unwrap_or_else(|| panic!("{context}: missing content type"));
        let schema =
            content_types.get(&content_type).unwrap_or_else(|| panic!("{context}: {content_type} is not documented"));
        if content_type.ends_with("json") {
            let value: Value = serde_json::from_slice(&body).unwrap();
            assert_eq!(self.find_violation(&schema["schema"], &value), None, "{context}: {value}");
            if content_type == "application/problem+json" {
                let code = format!("`{}`", value["code"].as_str().unwrap());
                assert!(spec["description"].as_str().unwrap().contains(&code), "{context}: {code} is not documented");
                assert_eq!(value["status"], status);
            }
        }
        SchemaCheckedResponse { headers, body }
    }
}

/// Returns a copy of `request` with a malformed header or query parameter, unless the parameter takes any text.
fn with_malformed_parameter(request: &reqwest::Request, parameter: &Value) -> Option<reqwest::Request> {
    const MALFORMED: &str = "?";
    if parameter["schema"]["type"].to_string().contains("string") {
        return None;
    }
    let name = parameter["name"].as_str().unwrap();
    let mut copy = request.try_clone().unwrap();
    match parameter["in"].as_str().unwrap() {
        "header" => {
            let name: HeaderName = name.parse().unwrap();
            copy.headers_mut().insert(name, HeaderValue::from_static(MALFORMED));
        }
        "query" => {
            let others = request.url().query_pairs().filter(|(other, _)| other != name);
            copy.url_mut().query_pairs_mut().clear().extend_pairs(others).append_pair(name, MALFORMED);
        }
        _ => return None,
    }
    Some(copy)
}

/// Returns the data of the first server-sent event.
async fn read_first_event(mut response: reqwest::Response) -> Vec<u8> {
    let mut text = String::new();
    while let Some(chunk) = response.chunk().await.unwrap() {
        text += std::str::from_utf8(&chunk).unwrap();
        if let Some(data) = text.lines().find_map(|line| line.strip_prefix("data: ")).filter(|_| text.ends_with("\n\n"))
        {
            return data.as_bytes().to_vec();
        }
    }
    panic!("the stream ended after {text:?}");
}

/// Calls every operation on a running cluster with valid and invalid requests, and validates each response against the
/// document.
#[tokio::test(flavor = "multi_thread")]
async fn responses_match_openapi_document() {
    let settings = "[limits]\noriginal_mib = 1\n[jobs]\nsimulated_delay_ms = 1\nwaiting_per_worker = 40\n";
    let cluster = TestCluster::start(3, &format!("{RELAXED_TIMINGS}{settings}")).await;
    let leader = cluster.wait_until_stable().await.node.0;
    let follower = (1..=3).find(|node| *node != leader).unwrap();
    let base_url = cluster.url(leader);
    let mut contract = OpenApiContractChecker::fetch(&base_url).await;
    let http = contract.http.clone();
    let token = cluster.admin_token();
    let get = |path: &str| http.get(format!("{base_url}{path}"));
    let post = |path: &str, body: Vec<u8>| http.post(format!("{base_url}{path}")).header(CONTENT_TYPE, JSON).body(body);
    let key_request =
        |method: reqwest::Method, suffix: &str| http.request(method, format!("{base_url}{}/{suffix}", kv::KV));
    let (put, delete, add) = (reqwest::Method::PUT, reqwest::Method::DELETE, reqwest::Method::POST);

    // The document itself.
    let document = contract.check(job::OPENAPI, get(job::OPENAPI), 200).await;
    assert_eq!(document.headers["cache-control"], "public, max-age=3600");
    let etag = document.headers[ETAG].to_str().unwrap();
    contract.check(job::OPENAPI, get(job::OPENAPI).header(IF_NONE_MATCH, etag), 304).await;

    // The key-value store.
    contract.check(kv::KEY, key_request(put.clone(), "a/b?expires_in_ms=600000").body(vec![0xff, 7]), 200).await;
    let value = contract.check(kv::KEY, get(&format!("{}/a/b", kv::KV)), 200).await;
    let listing = contract.check(kv::KV, get(&format!("{}?prefix=a/b", kv::KV)), 200).await.json();
    assert_eq!(value.headers[kv::EXPIRES], listing["items"][0]["expires_unix_ms"].to_string());
    contract.check(kv::KEY, get(&format!("{}/nothing", kv::KV)), 404).await;
    let operations = json!([{ "op": "add", "key": "n", "by": 1 }]);
    let write = json!({ "write": { "id": "07".repeat(16), "operations": operations } });
    let bulk = json!({ "requests": [{ "read": { "key": "a/b" } }, write, { "read": { "key": "" } }] });
    contract.check(kv::BULK, post(kv::BULK, bulk.to_string().into()), 200).await;
    contract.check(kv::BULK, post(kv::BULK, br#"{"requests":[]}"#.to_vec()), 400).await;
    contract.check(kv::KEY, get(&format!("{}/a?stall=true", kv::KV)), 400).await;
    contract.check(kv::KEY, key_request(put.clone(), "%ff").body("x"), 400).await;
    contract.check(kv::KEY, key_request(put.clone(), &"k".repeat(5000)).body("x"), 413).await;
    contract.check(kv::KEY, key_request(put.clone(), "large").body(vec![7; 2 << 20]), 413).await;
    contract.check(kv::KEY, key_request(put.clone(), "a/b?if_present=false").body("x"), 409).await;
    contract.check(kv::KEY, key_request(put, "id").header(job::REQUEST_ID, "short").body("x"), 400).await;
    contract.check(kv::KEY, key_request(add.clone(), "views?add=5"), 200).await;
    contract.check(kv::KEY, key_request(add.clone(), "views?add=-6&floor=0"), 409).await;
    contract.check(kv::KEY, key_request(add, "views?add=many"), 400).await;
    contract.check(kv::KEY, key_request(delete.clone(), "views"), 200).await;
    contract.check(kv::KEY, key_request(delete, "views"), 200).await;
    let batch = json!({"operations": [
        {"op": "require", "key": "c", "present": false}, {"op": "put", "key": "c", "value": "1"},
        {"op": "add", "key": "c", "by": 2, "floor": 0}, {"op": "delete", "key": "d"},
    ]});
    let write_result = contract.check(kv::KV, post(kv::KV, batch.to_string().into()), 200).await.json();
    assert_eq!(write_result["results"], json!(["as_expected", "put", {"sum": 3}, {"deleted": false}]));
    contract.check(kv::KV, post(kv::KV, b"{\"operations\":[{\"op\":\"burn\"}]}".to_vec()), 400).await;
    contract.check(kv::KV, get(kv::KV), 200).await;
    contract.check(kv::KV, get(&format!("{}?limit=0", kv::KV)), 400).await;
    let follower_request = http.get(format!("{}{}?prefix=a", cluster.url(follower), kv::KV));
    let forwarded = contract.check(kv::KV, follower_request, 200).await;
    assert_eq!(forwarded.headers[job::LEADER], base_url);
    let change_event = contract.check(kv::WATCH, get(&format!("{}?after=0", kv::WATCH)), 200).await.json();
    let schema = json!({"$ref": "#/components/schemas/Changed"});
    assert_eq!(contract.find_violation(&schema, &change_event), None, "{change_event}");
    assert_eq!(change_event["key"], "a/b");
    contract.check(kv::WATCH, get(&format!("{}?after=x", kv::WATCH)), 400).await;

    // Images.
    let request = json!({"request_id": "ab".repeat(16), "operation": "seal", "size_bytes": 5});
    let announcement = |count: usize| json!({"requests": vec![request.clone(); count]}).to_string().into_bytes();
    contract.check(job::ANNOUNCEMENTS, post(job::ANNOUNCEMENTS, announcement(2)), 200).await;
    contract.check(job::ANNOUNCEMENTS, post(job::ANNOUNCEMENTS, announcement(300)), 413).await;
    contract.check(job::ANNOUNCEMENTS, post(job::ANNOUNCEMENTS, b"[]".to_vec()), 400).await;
    contract.check(job::SEAL, post(job::SEAL, test_png(1)), 200).await;
    let as_bytes = post(job::SEAL, test_png(1)).header("accept", "application/octet-stream");
    assert_eq!(contract.check(job::SEAL, as_bytes, 200).await.headers[CONTENT_TYPE], "application/octet-stream");
    contract.check(job::SEAL, post(job::SEAL, b"not an image".to_vec()), 422).await;
    contract.check(job::SEAL, post(job::SEAL, vec![0; (1 << 20) + 1]), 413).await;
    let label = format!("{}?to=alice,bob&quota=5", job::LABEL);
    contract.check(job::LABEL, post(&label, test_png(1)), 200).await;
    contract.check(job::LABEL, post(job::LABEL, test_png(1)), 400).await;

    check_sharing_routes(&cluster, &base_url, &mut contract).await;

    // Cluster and node.
    for path in [
        kv::HASH,
        membership::MEMBERS,
        job::ELECTIONS,
        job::LOG,
        job::STATUS,
        job::EVENTS,
        job::FAULTS,
        job::LIVEZ,
        job::READYZ,
        job::METRICS,
    ] {
        contract.check(path, get(path), 200).await;
        contract.check(path, get(path).header("host", "evil.example"), 403).await;
    }
    contract.check(job::EVENTS, get(&format!("{}?since=x", job::EVENTS)), 400).await;
    let link_fault = json!([{"peer": follower, "delay_ms": 1}]).to_string().into_bytes();
    let unknown_peer = json!([{"peer": 9}]).to_string().into_bytes();
    contract.check(job::FAULTS, post(job::FAULTS, link_fault.clone()), 401).await;
    contract.check(job::FAULTS, post(job::FAULTS, link_fault.clone()).bearer_auth("wrong"), 403).await;
    contract.check(job::FAULTS, post(job::FAULTS, link_fault).bearer_auth(token.secret()), 200).await;
    contract.check(job::FAULTS, post(job::FAULTS, unknown_peer).bearer_auth(token.secret()), 400).await;
    contract.check(BACKUP, get(BACKUP), 401).await;
    contract.check(BACKUP, get(BACKUP).bearer_auth(token.secret()), 200).await;
    contract.check(job::UPGRADE, post(job::UPGRADE, Vec::new()), 401).await;
    contract.check(job::UPGRADE, post(job::UPGRADE, Vec::new()).bearer_auth(token.secret()), 200).await;
    let change_members = |body: Value| post(membership::MEMBERS, body.to_string().into_bytes());
    let unknown_node = json!({"change": "remove", "node": 9});
    contract.check(membership::MEMBERS, change_members(unknown_node.clone()), 401).await;
    contract.check(membership::MEMBERS, change_members(unknown_node).bearer_auth(token.secret()), 404).await;
    contract
        .check(membership::MEMBERS, change_members(json!({"change": "burn"})).bearer_auth(token.secret()), 400)
        .await;
    let removal = json!({"change": "remove", "node": follower});
    contract.check(membership::MEMBERS, change_members(removal).bearer_auth(token.secret()), 200).await;
    let status = contract.check(job::STATUS, get(job::STATUS), 200).await;
    let reported: Value = serde_json::from_slice(status.headers["x-node-settings"].as_bytes()).unwrap();
    let build = if cfg!(debug_assertions) { "debug" } else { "release" };
    let expected = json!({
        "simulated_delay_ms": 1, "waiting_per_worker": 40, "strategy": "bully", "build": build, "random_failures": false,
    });
    assert_eq!(reported, expected);
    let add_load = |body: Value| post(job::LOAD, body.to_string().into_bytes());
    contract.check(job::LOAD, add_load(json!({"load": 5, "duration_ms": 1000})), 401).await;
    for (body, status) in [
        (json!({"load": 5}), 400),
        (json!({"load": -5, "duration_ms": 1000}), 400),
        (json!({"load": 1e300, "duration_ms": 1000}), 400),
        (json!({"load": 5, "duration_ms": u64::MAX}), 400),
        (json!({"load": 0}), 200),
        (json!({"load": 5, "duration_ms": 1000}), 200),
    ] {
        contract.check(job::LOAD, add_load(body).bearer_auth(token.secret()), status).await;
    }
    contract.check(job::STATUS, get(job::STATUS), 200).await;
    let exchange = || post(mailbox::ROUTE, br#"{"put":{"a":"hi"},"take":"a"}"#.to_vec());
    contract.check(mailbox::ROUTE, exchange(), 401).await;
    contract.check(mailbox::ROUTE, exchange().bearer_auth(token.secret()), 200).await;
    contract.check(job::FAIL, post(job::FAIL, b"{\"duration_ms\":0}".to_vec()).bearer_auth(token.secret()), 400).await;
    contract
        .check(job::FAIL, post(job::FAIL, b"{\"duration_ms\":200}".to_vec()).bearer_auth(token.secret()), 202)
        .await;
    let admin_request = |path: &str| post(path, Vec::new()).bearer_auth(token.secret());
    contract.check(job::RESTART, admin_request(job::RESTART), 202).await;
    contract.check(job::SHUTDOWN, admin_request(job::SHUTDOWN), 202).await;
    wait_for("the node is in standby", async || cluster.status(leader).await.filter(|status| status.stands_by)).await;
    // Responses from a node in standby must match the document too.
    contract.check(job::STATUS, get(job::STATUS), 200).await;
    contract.check(job::LIVEZ, get(job::LIVEZ), 200).await;
    contract.check(job::READYZ, get(job::READYZ), 503).await;
    contract.check(job::RESTART, post(job::RESTART, Vec::new()), 401).await;
    contract.check(job::RESTART, admin_request(job::RESTART), 202).await;

    let documented = contract.document["paths"].as_object().unwrap().iter().flat_map(|(path, item)| {
        item.as_object().unwrap().keys().map(|method| (path.clone(), method.clone())).collect::<Vec<_>>()
    });
    assert_eq!(documented.collect::<BTreeSet<_>>(), contract.covered, "every documented operation should be exercised");
}

/// Checks the user registration routes and the routes that require a user's signature.
async fn check_sharing_routes(cluster: &TestCluster, base_url: &str, contract: &mut OpenApiContractChecker) {
    let (http, token) = (contract.http.clone(), cluster.admin_token());
    let alice = TestUser::register(cluster, "alice", 1).await;
    let bob = TestUser::register(cluster, "bob", 2).await;
    let mallory = TestUser::register(cluster, "mallory", 3).await;
    let unsigned = |method: &str, path: &str| http.request(method.parse().unwrap(), format!("{base_url}{path}"));
    let signed = |user: &TestUser, method: &'static str, path: &str, body: Vec<u8>| {
        let asked = user.sign_request(method, path, body, testkit::users::unique_request_id());
        let request = unsigned(method, path).header("authorization", asked.authorization.to_string());
        request.header(job::REQUEST_ID, asked.id.to_string()).body(asked.body)
    };
    let json = |value: Value| value.to_string().into_bytes();

    contract.check(sharing::IDENTITY, unsigned("GET", sharing::IDENTITY), 200).await;
    contract.check(sharing::USERS, unsigned("GET", sharing::USERS), 200).await;
    contract.check(sharing::USERS, unsigned("GET", &format!("{}?name=bob", sharing::USERS)), 200).await;
    contract.check(sharing::USERS, unsigned("GET", &format!("{}?name=bob&after=x", sharing::USERS)), 400).await;
    let registration = |name: &str| json!({"name": name, "keys": alice.secret.public()});
    contract.check(sharing::USERS, signed(&alice, "POST", sharing::USERS, json(registration("alice"))), 200).await;
    contract.check(sharing::USERS, signed(&alice, "POST", sharing::USERS, json(registration("bob"))), 409).await;
    contract.check(sharing::USERS, signed(&alice, "POST", sharing::USERS, json(registration("a b"))), 400).await;
    contract.check(sharing::USERS, signed(&bob, "POST", sharing::USERS, json(registration("alice"))), 401).await;
    contract.check(sharing::USERS, unsigned("POST", sharing::USERS), 401).await;
    let invite = || unsigned("POST", sharing::INVITATIONS).header(CONTENT_TYPE, JSON).body(r#"{"for_ms":1000}"#);
    contract.check(sharing::INVITATIONS, invite().bearer_auth(token.secret()), 200).await;
    contract.check(sharing::INVITATIONS, invite(), 401).await;
    contract.check(sharing::INVITATIONS, invite().body(r#"{"for_ms":0}"#).bearer_auth(token.secret()), 400).await;
    let named_invitation = invite().body(r#"{"for_ms":1000,"name":"dave"}"#).bearer_auth(token.secret());
    contract.check(sharing::INVITATIONS, named_invitation, 409).await;
    let join_code = || unsigned("POST", join::JOIN_CODE).body(r#"{"for_ms":1000}"#);
    contract.check(join::JOIN_CODE, join_code(), 401).await;
    contract.check(join::JOIN_CODE, join_code().bearer_auth(token.secret()), 409).await;
    contract.check(join::JOIN_CODE, unsigned("DELETE", join::JOIN_CODE), 401).await;
    contract.check(join::JOIN_CODE, unsigned("DELETE", join::JOIN_CODE).bearer_auth(token.secret()), 204).await;
    contract.check(join::JOIN, unsigned("POST", join::JOIN).body(r#"{"secret":"guess","until":0}"#), 403).await;

    let sealed = alice.seal(base_url, &test_png(1), "&to=bob%3D1").await.unwrap();
    let header = testkit::users::read_header(&sealed);
    let base64 = |bytes: &[u8]| base64::Engine::encode(&base64::prelude::BASE64_STANDARD, bytes);
    let view = |header: &[u8]| json(json!({"header": base64(header), "action": "view"}));
    contract.check(sharing::RIGHTS, signed(&bob, "POST", sharing::RIGHTS, view(&header)), 200).await;
    contract.check(sharing::RIGHTS, signed(&bob, "POST", sharing::RIGHTS, view(&header)), 403).await;
    contract.check(sharing::RIGHTS, unsigned("POST", sharing::RIGHTS).body(view(&header)), 401).await;
    contract.check(sharing::RIGHTS, signed(&bob, "POST", sharing::RIGHTS, view(&header[..200])), 422).await;
    contract.check(sharing::RIGHTS, signed(&bob, "POST", sharing::RIGHTS, b"{}".to_vec()), 400).await;
    let revoke = json!({"header": base64(&header), "action": {"revoke": {"user": mallory.user}}});
    contract.check(sharing::RIGHTS, signed(&alice, "POST", sharing::RIGHTS, json(revoke)), 404).await;
    let image = blake3::hash(&header).to_string();
    let by_id = |user: &TestUser, action: Value| {
        signed(user, "POST", &sharing::IMAGE_RIGHTS.replace("{image}", &image), json(action))
    };
    let revoke_bob = json!({"revoke": {"user": bob.user}});
    contract.check(sharing::IMAGE_RIGHTS, by_id(&alice, revoke_bob.clone()), 200).await;
    contract.check(sharing::IMAGE_RIGHTS, by_id(&bob, revoke_bob), 404).await;
    contract.check(sharing::IMAGE_RIGHTS, by_id(&alice, json!("view")), 400).await;
    let query = || json(json!({"header": base64(&header)}));
    contract.check(sharing::RIGHTS_INFO, signed(&alice, "POST", sharing::RIGHTS_INFO, query()), 200).await;
    contract.check(sharing::RIGHTS_INFO, signed(&bob, "POST", sharing::RIGHTS_INFO, query()), 200).await;
    contract.check(sharing::RIGHTS_INFO, signed(&mallory, "POST", sharing::RIGHTS_INFO, query()), 403).await;
    let images = contract.check(sharing::IMAGES, signed(&alice, "GET", sharing::IMAGES, Vec::new()), 200).await.json();
    assert_eq!(images["images"].as_array().unwrap().len(), 1, "{images}");
    contract.check(sharing::IMAGES, unsigned("GET", sharing::IMAGES), 401).await;
    let header_request =
        json!({"payload_bytes": 5, "media_type": "image/png", "name": "a", "rights": {}, "data_key": "AAAA"});
    contract.check(sharing::HEADER, signed(&alice, "POST", sharing::HEADER, json(header_request)), 400).await;

    let request = json(json!({"request": {"header": base64(&header), "views": 2}}));
    contract.check(INBOX, signed(&mallory, "POST", INBOX, request.clone()), 200).await;
    contract.check(INBOX, signed(&alice, "POST", INBOX, request), 409).await;
    let zero_views = json(json!({"request": {"header": base64(&header), "views": 0}}));
    contract.check(INBOX, signed(&mallory, "POST", INBOX, zero_views), 400).await;
    contract.check(INBOX, signed(&bob, "POST", INBOX, json(json!({"approve": {"number": 1}}))), 404).await;
    let offer = json!({"header": base64(&header), "to": bob.user, "bytes": 1, "hash": "0".repeat(64)});
    contract.check(INBOX, signed(&alice, "POST", INBOX, json(json!({"offer": offer}))), 200).await;
    contract.check(INBOX, signed(&bob, "POST", INBOX, json(json!({"offer": offer}))), 403).await;
    let blob = contract.check(BLOBS, signed(&alice, "PUT", BLOBS, vec![7; 100]), 200).await.json();
    contract.check(BLOBS, unsigned("PUT", BLOBS), 401).await;
    let mut blob_offer = offer.clone();
    blob_offer["kept"] = json!({"file": blob, "key": base64(&[0; 80])});
    contract.check(INBOX, signed(&alice, "POST", INBOX, json(json!({"offer": blob_offer}))), 200).await;
    blob_offer["kept"]["key"] = json!("");
    contract.check(INBOX, signed(&alice, "POST", INBOX, json(json!({"offer": blob_offer}))), 400).await;
    let get_blob = |number: u64| signed(&bob, "GET", &format!("{BLOBS}?letter={number}"), Vec::new());
    assert_eq!(contract.check(BLOBS, get_blob(2), 200).await.body, vec![7; 100]);
    contract.check(BLOBS, get_blob(99), 404).await;
    let backup_blob = |hash: &str| unsigned("GET", &format!("{BACKUP_BLOB}?hash={hash}&bytes=100&from=40"));
    let (hash, admin) = (blob["hash"].as_str().unwrap(), token.secret());
    assert_eq!(contract.check(BACKUP_BLOB, backup_blob(hash).bearer_auth(admin), 200).await.body, vec![7; 60]);
    contract.check(BACKUP_BLOB, backup_blob(hash), 401).await;
    contract.check(BACKUP_BLOB, backup_blob(&"0".repeat(64)).bearer_auth(admin), 404).await;
    assert_eq!(contract.check(blobs::STATUS, unsigned("GET", blobs::STATUS), 200).await.json()["missing"], 0);
    contract.check(blobs::LOST, signed(&alice, "GET", blobs::LOST, Vec::new()), 200).await;
    let write_record = || {
        let write = json!({"last": null, "keep": 0, "parts": [{"file": blob, "inline": null}]});
        signed(&alice, "POST", owner::RECORD, json(write))
    };
    contract.check(owner::RECORD, write_record(), 200).await;
    contract.check(owner::RECORD, write_record(), 412).await;
    let read_record = |user| signed(user, "GET", &format!("{}?part={hash}", owner::RECORD), Vec::new());
    assert_eq!(contract.check(owner::RECORD, read_record(&alice), 200).await.body, vec![7; 100]);
    contract.check(owner::RECORD, read_record(&bob), 404).await;
    contract.check(owner::FENCE, signed(&alice, "POST", owner::FENCE, Vec::new()), 200).await;
    contract.check(owner::OWNER, signed(&alice, "GET", owner::OWNER, Vec::new()), 200).await;
    let late_offer = signed(&alice, "POST", INBOX, json(json!({"offer": offer}))).header(owner::FENCE_HEADER, 0);
    contract.check(INBOX, late_offer, 412).await;
    let link = json!({"id": "1".repeat(64), "until": 1, "list": blob, "pictures": [], "views": 1, "note": ""});
    let edit = json!({"link": link, "change": {"previous_list": null, "removed": [], "resets_views": false}});
    contract.check(SHARE_LINKS, signed(&alice, "PUT", SHARE_LINKS, json(edit)), 400).await;
    contract.check(SHARE_LINKS, signed(&alice, "POST", SHARE_LINKS, json(link)), 400).await;
    contract.check(SHARE_LINKS, signed(&alice, "GET", SHARE_LINKS, Vec::new()), 200).await;
    contract.check(SHARE_LINKS, signed(&alice, "DELETE", &format!("{SHARE_LINKS}?number=99"), Vec::new()), 404).await;
    let inbox = contract.check(INBOX, signed(&alice, "GET", INBOX, Vec::new()), 200).await.json();
    assert_eq!(inbox["letters"].as_array().unwrap().len(), 2, "{inbox}");
    contract.check(INBOX, unsigned("GET", INBOX), 401).await;
    let with_upgrade =
        |request: reqwest::RequestBuilder| request.header("connection", "upgrade").header("upgrade", "websocket");
    contract.check(RELAY, with_upgrade(signed(&alice, "GET", RELAY, Vec::new())), 101).await;
    contract.check(RELAY, signed(&alice, "GET", RELAY, Vec::new()), 400).await;
    contract.check(RELAY, with_upgrade(unsigned("GET", RELAY)), 401).await;
    contract.check(RELAY, with_upgrade(signed(&alice, "GET", &format!("{RELAY}?letter=2"), Vec::new())), 404).await;

    let rotation = json(json!({"to": UserPrivateKeys::from_bytes(&[50; 64]).public()}));
    contract.check(sharing::KEYS, signed(&bob, "POST", sharing::KEYS, rotation.clone()), 200).await;
    contract.check(sharing::KEYS, signed(&bob, "POST", sharing::KEYS, rotation), 401).await;
    let expel = |user: &str| unsigned("DELETE", &sharing::USER.replace("{user}", user)).bearer_auth(token.secret());
    let reset = |user: &str| unsigned("POST", &sharing::USER.replace("{user}", user)).bearer_auth(token.secret());
    contract.check(sharing::USER, reset(&mallory.user.to_string()), 200).await;
    contract.check(sharing::USER, reset("mallory"), 400).await;
    contract.check(sharing::USER, expel(&mallory.user.to_string()), 200).await;
    contract.check(sharing::USER, expel(&"0".repeat(64)), 404).await;
    contract.check(sharing::USER, expel("mallory"), 400).await;
}

/// Requests that never reach a handler (unknown path, wrong method, oversized or malformed body) also get a problem
/// response.
#[tokio::test(flavor = "multi_thread")]
async fn unroutable_requests_return_problem_details() {
    let cluster = TestCluster::single("[limits]\nwaiting_writes = 4\n").await;
    let base_url = cluster.url(1);
    let contract = OpenApiContractChecker::fetch(&base_url).await;
    let http = contract.http.clone();
    let build_request = |method: &str, path: &str| http.request(method.parse().unwrap(), format!("{base_url}{path}"));
    let oversized_body = vec![b' '; 3 << 20];
    let cases = [
        (build_request("GET", "/"), 404, "not_found"),
        (build_request("GET", "/api/v1/nothing"), 404, "not_found"),
        (build_request("GET", "/api/v1/kv/%zz%ff"), 400, "bad_request"),
        (build_request("PATCH", "/api/v1/kv/a"), 405, "method_not_allowed"),
        (build_request("DELETE", "/api/v1/openapi.json"), 405, "method_not_allowed"),
        (build_request("GET", "/api/v1/node/fail"), 405, "method_not_allowed"),
        (build_request("PUT", "/api/v1/kv/a").body(oversized_body.clone()), 413, "too_large"),
        (build_request("POST", "/api/v1/kv").header(CONTENT_TYPE, JSON).body(oversized_body), 413, "too_large"),
        (build_request("POST", "/api/v1/kv").header(CONTENT_TYPE, JSON).body("{\"operations\":"), 400, "bad_request"),
        (build_request("POST", "/api/v1/kv").body("{}"), 400, "bad_request"),
        (build_request("GET", "/api/v1/events?since=-1"), 400, "bad_request"),
    ];
    let problem_schema = json!({"$ref": "#/components/schemas/Problem"});
    for (request, status, code) in cases {
        let request = request.build().unwrap();
        let context = format!("{} {}", request.method(), request.url());
        let response = http.execute(request).await.unwrap();
        assert_eq!(response.status().as_u16(), status, "{context}");
        assert_eq!(response.headers()[CONTENT_TYPE], "application/problem+json", "{context}");
        assert!(!response.headers().contains_key(RETRY_AFTER), "{context}");
        let body: Value = serde_json::from_slice(&response.bytes().await.unwrap()).unwrap();
        assert_eq!(contract.find_violation(&problem_schema, &body), None, "{context}: {body}");
        assert_eq!(body["code"], code, "{context}: {body}");
    }
}

/// A lint of the source text. utoipa silently omits a handler's query parameters unless `params(...)` names their type.
#[test]
fn utoipa_attributes_mention_the_query_type_of_their_handler() {
    let mut checked = 0;
    let mut paths = vec![Path::new(env!("CARGO_MANIFEST_DIR")).join("crates/node/src/http")];
    while let Some(path) = paths.pop() {
        if path.is_dir() {
            paths.extend(fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path()));
            continue;
        }
        let source = String::from_utf8_lossy(&fs::read(&path).unwrap()).into_owned();
        for handler in source.split("#[utoipa::path(").skip(1) {
            let (attribute, function) = handler.split_once("async fn ").unwrap();
            let signature = function.split_once('{').unwrap().0;
            let Some((_, query)) = signature.split_once("Query<") else { continue };
            let query = query.split_once('>').unwrap().0;
            assert!(attribute.contains(query), "{}: add {query} to params(...) of {signature}", path.display());
            checked += 1;
        }
    }
    assert!(checked >= 16, "found only {checked} handlers with query parameters");
}

/// `cloud-node openapi` prints the document that a node serves, and does not need a running node.
#[tokio::test(flavor = "multi_thread")]
async fn openapi_command_prints_served_document() {
    let cluster = TestCluster::single("").await;
    let served_document = testkit::http::get(cluster.url(1) + job::OPENAPI).await.unwrap().text().await.unwrap();
    let output = Program::new("cloud-node openapi", cluster.home()).output();
    assert!(output.status.success());
    assert_eq!(String::from_utf8(output.stdout).unwrap(), served_document + "\n");
}
