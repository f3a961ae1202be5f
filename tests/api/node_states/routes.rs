//! One request for every route, and the row of the table to which it belongs.
//!
//! Requests can be repeated in any order, and none changes the node's state. Some therefore name a missing item or are
//! invalid, and count as served if they get the matching status.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use image_cloud_base::time::unix_millis;
use image_cloud_protocol::job::route::REQUEST_ID;
use image_cloud_protocol::membership::SHARE_LINK_PORT_OFFSET;
use reqwest::RequestBuilder;
use serde_json::{Value, json};
use testkit::test_png;
use testkit::users::{TestUser, unique_request_id};

use self::Caller::{Admin, Anyone, LinkVisitor, RelayUser, User};
use super::fixture::{State, TestNode};
use super::table::SERVED;

/// A well-formed ID or hash that belongs to nothing.
const UNKNOWN_ID: &str = "1111111111111111111111111111111111111111111111111111111111111111";

pub struct Route {
    /// The row of the table.
    pub kind: &'static str,
    /// The method and the path, with the placeholders of the OpenAPI document.
    pub line: &'static str,
    caller: Caller,
    body: Vec<u8>,
    served_status: u16,
}

#[derive(Clone, Copy, PartialEq)]
enum Caller {
    Anyone,
    Admin,
    User,
    /// A user who asks to upgrade the connection.
    RelayUser,
    LinkVisitor,
}

pub fn all(node: &TestNode) -> Vec<Route> {
    let groups =
        [job_routes(), store_routes(), sharing_routes(node), admin_routes(node), node_routes(node), link_routes(node)];
    groups.into_iter().flatten().collect()
}

pub fn announcement() -> Value {
    json!({"requests": [{"request_id": unique_request_id(), "operation": "seal", "size_bytes": 5}]})
}

fn job_routes() -> Vec<Route> {
    vec![
        route("New job", Anyone, "POST /api/v1/images/seal").body(test_png(1)),
        route("New job", Anyone, "POST /api/v1/images/label?to=bob&quota=1").body(test_png(1)),
        route("Announcement", Anyone, "POST /api/v1/announcements").json(announcement()),
    ]
}

fn store_routes() -> Vec<Route> {
    let operations = json!([{"op": "delete", "key": "a"}]);
    let bulk = |request: Value| json!({"requests": [request]});
    let write = json!({"write": {"id": unique_request_id(), "operations": operations}});
    vec![
        route("Read", Anyone, "GET /api/v1/kv/{key}").status(404),
        route("Read", Anyone, "GET /api/v1/kv"),
        route("Read", Anyone, "POST /api/v1/bulk").json(bulk(json!({"read": {"key": "a"}}))),
        route("Stale read", Anyone, "GET /api/v1/kv/{key}?stale=true").status(404),
        route("Stale read", Anyone, "GET /api/v1/kv?stale=true"),
        route("Stale read", Anyone, "POST /api/v1/bulk").json(bulk(json!({"read": {"key": "a", "stale": true}}))),
        route("Write", Anyone, "PUT /api/v1/kv/{key}"),
        route("Write", Anyone, "POST /api/v1/kv/{key}?add=1"),
        route("Write", Anyone, "DELETE /api/v1/kv/{key}"),
        route("Write", Anyone, "POST /api/v1/kv").json(json!({"operations": operations})),
        route("Write", Anyone, "POST /api/v1/bulk").json(bulk(write)),
        route("New watch", Anyone, "GET /api/v1/watch"),
    ]
}

fn sharing_routes(node: &TestNode) -> Vec<Route> {
    let keys = node.user.secret.public();
    let header = BASE64_STANDARD.encode(&node.image_header);
    let new_header = json!({"payload_bytes": 5, "media_type": "image/png", "name": "a", "rights": {}, "data_key": "?"});
    let revocation = json!({"revoke": {"user": UNKNOWN_ID}});
    let list = json!({"hash": UNKNOWN_ID, "bytes": 1});
    let in_an_hour = unix_millis() + 3_600_000;
    let link = json!({"id": UNKNOWN_ID, "until": in_an_hour, "list": list, "pictures": [], "views": 1, "note": ""});
    let edit = json!({"link": link, "change": {"previous_list": null, "removed": [], "resets_views": false}});
    vec![
        route("Local sharing", Anyone, "GET /api/v1/cluster/identity"),
        route("Read", Anyone, "GET /api/v1/users"),
        route("Sharing", User, "POST /api/v1/users").json(json!({"name": node.user.name, "keys": keys})),
        route("Sharing", User, "POST /api/v1/users/keys").json(json!({"to": keys})),
        route("Sharing", User, "GET /api/v1/images"),
        route("Sharing", User, "POST /api/v1/images/rights").json(json!({"header": header, "action": "view"})),
        route("Sharing", User, "POST /api/v1/images/{image}/rights").json(revocation).status(404),
        route("Sharing", User, "POST /api/v1/images/look").json(json!({"header": header})),
        route("Local sharing", User, "POST /api/v1/images/header").json(new_header).status(400),
        route("Sharing", User, "GET /api/v1/owner"),
        route("Sharing", User, "POST /api/v1/owner/fence"),
        route(
            "Sharing",
            User,
            "GET /api/v1/owner/record?part=1111111111111111111111111111111111111111111111111111111111111111",
        )
        .status(404),
        route("Sharing", User, "POST /api/v1/owner/record").json(json!({"last": null, "keep": 0, "parts": []})),
        route("Sharing", User, "GET /api/v1/letters"),
        route("Sharing", User, "POST /api/v1/letters").json(json!({"approve": {"number": 99}})).status(404),
        route("Sharing", User, "GET /api/v1/links"),
        route("Sharing", User, "POST /api/v1/links").json(link).status(400),
        route("Sharing", User, "PUT /api/v1/links").json(edit).status(400),
        route("Sharing", User, "DELETE /api/v1/links?number=99").status(404),
        route("Sharing", User, "PUT /api/v1/kept").body(vec![7; 100]),
        route("Sharing", User, "GET /api/v1/kept?letter=99").status(404),
        route("Local sharing", User, "GET /api/v1/kept/lost"),
        route("Sharing", RelayUser, "GET /api/v1/joint?letter=99").status(404),
    ]
}

fn admin_routes(node: &TestNode) -> Vec<Route> {
    // A follower redirects an upgrade to the coordinator.
    let is_follower = node.cluster.running().len() > 1;
    let upgrade_status = if is_follower { 307 } else { 200 };
    let admin = |line| route("Cluster administration", Admin, line);
    vec![
        admin("POST /api/v1/users/invitations").json(json!({"for_ms": 60_000})),
        admin("POST /api/v1/users/{user}").status(404),
        admin("DELETE /api/v1/users/{user}").status(404),
        admin("POST /api/v1/cluster/members").json(json!({"change": "remove", "node": 9})).status(404),
        // No other computer can join a cluster on loopback.
        admin("POST /api/v1/cluster/join-code").json(json!({"for_ms": 60_000})).status(409),
        admin("DELETE /api/v1/cluster/join-code").status(204),
        admin("POST /api/v1/cluster/join").json(json!({"secret": "unknown", "until": 0})).status(403),
        admin("GET /api/v1/cluster/backup"),
        route("Other inspection", Admin, "GET /api/v1/cluster/backup/blob?hash={hash}&bytes=1").status(404),
        admin("POST /api/v1/cluster/upgrade").status(upgrade_status),
    ]
}

fn node_routes(node: &TestNode) -> Vec<Route> {
    // Where a command would end the state, it is sent without the admin token.
    let command = |kind, line, would_end_state: bool| {
        if would_end_state { route(kind, Anyone, line).status(401) } else { route(kind, Admin, line).status(202) }
    };
    vec![
        route("`status`, `events`", Anyone, "GET /api/v1/status"),
        route("`status`, `events`", Anyone, "GET /api/v1/events"),
        route("Other inspection", Anyone, "GET /api/v1/kept/status"),
        route("Other inspection", Anyone, "GET /api/v1/cluster/elections"),
        route("Other inspection", Anyone, "GET /api/v1/cluster/log"),
        route("Other inspection", Anyone, "GET /api/v1/cluster/hash"),
        route("Other inspection", Anyone, "GET /api/v1/cluster/members"),
        route("Other inspection", Anyone, "GET /api/v1/faults"),
        route("Other inspection", Anyone, "GET /api/v1/openapi.json"),
        route("Other inspection", Anyone, "GET /metrics"),
        route("Faults, mailbox", Admin, "POST /api/v1/faults").json(json!([{"peer": 9}])).status(400),
        route("Faults, mailbox", Admin, "POST /api/v1/node/fail").json(json!({"duration_ms": 0})).status(400),
        route("Faults, mailbox", Admin, "POST /api/v1/node/load").json(json!({"load": 0})),
        route("Faults, mailbox", Admin, "POST /api/v1/node/mailbox").json(json!({"put": {"a": "hi"}, "take": "a"})),
        command(
            "`node/shutdown`",
            "POST /api/v1/node/shutdown",
            !matches!(node.state, State::Stopping | State::Standby),
        ),
        command("`node/restart`", "POST /api/v1/node/restart", node.state == State::Standby),
        route("`/livez`", Anyone, "GET /livez"),
        route("`/readyz`", Anyone, "GET /readyz"),
        route("`/readyz`", Anyone, "GET /readyz?for=jobs"),
        route("`/readyz?for=store`", Anyone, "GET /readyz?for=store"),
    ]
}

fn link_routes(node: &TestNode) -> Vec<Route> {
    let view = json!({"header": BASE64_STANDARD.encode(&node.image_header), "id": unique_request_id()});
    vec![
        route("Link port: `/readyz`", LinkVisitor, "GET /readyz"),
        route("Link port: page", LinkVisitor, "GET /"),
        route("Link port: images", LinkVisitor, "GET /look").status(404),
        route("Link port: images", LinkVisitor, "GET /kept/{hash}").status(404),
        route("Link port: images", LinkVisitor, "POST /view").json(view).status(404),
    ]
}

fn route(kind: &'static str, caller: Caller, line: &'static str) -> Route {
    Route { kind, line, caller, body: Vec::new(), served_status: 200 }
}

impl Route {
    fn body(self, body: Vec<u8>) -> Route {
        Route { body, ..self }
    }

    fn json(self, body: Value) -> Route {
        self.body(body.to_string().into_bytes())
    }

    fn status(self, served_status: u16) -> Route {
        Route { served_status, ..self }
    }

    pub fn is_on_link_port(&self) -> bool {
        self.caller == LinkVisitor
    }

    pub fn line_without_query(&self) -> &str {
        self.line.split('?').next().unwrap()
    }

    /// Sends the request, and returns the response as a cell of the table.
    pub async fn outcome(&self, node: &TestNode) -> String {
        match self.send(node).await {
            Ok(outcome) => node.cell_for(&outcome),
            Err(error) if error.is_connect() => "closed".to_owned(),
            Err(error) => format!("{error:?}"),
        }
    }

    async fn send(&self, node: &TestNode) -> reqwest::Result<String> {
        let response = self.request(node).send().await?;
        if response.status() != self.served_status {
            return Ok(describe_error(&response.text().await?));
        }
        // A bulk message succeeds even if its requests fail.
        if self.line == "POST /api/v1/bulk" {
            let body: Value = response.json().await?;
            if let Some(problem) = body["answers"].as_array().unwrap()[0].get("refused") {
                return Ok(describe_error(&problem.to_string()));
            }
        }
        Ok(SERVED.to_owned())
    }

    fn request(&self, node: &TestNode) -> RequestBuilder {
        let (method, template) = self.line.split_once(' ').unwrap();
        // Each method has its own key, so that the order of the requests does not matter.
        let mut path = template.replace("{key}", method);
        for placeholder in ["{user}", "{image}", "{hash}"] {
            path = path.replace(placeholder, UNKNOWN_ID);
        }
        let mut address = node.cluster.http_address(node.id);
        if self.is_on_link_port() {
            address.set_port(address.port() + SHARE_LINK_PORT_OFFSET);
        }
        let request = node.http.request(method.parse().unwrap(), format!("http://{address}{path}"));
        let request = request.header("content-type", "application/json").body(self.body.clone());
        match self.caller {
            Anyone => request,
            Admin => request.bearer_auth(node.cluster.admin_token().secret()),
            User => signed(node, &node.user, method, &path, self.body.clone()),
            RelayUser => with_upgrade(signed(node, &node.user, method, &path, Vec::new())),
            LinkVisitor => {
                let token = BASE64_STANDARD.encode([0; 32]);
                request.header("authorization", format!("Image-Cloud-Link {token}"))
            }
        }
    }
}

pub fn signed(node: &TestNode, user: &TestUser, method: &'static str, path: &str, body: Vec<u8>) -> RequestBuilder {
    let signed = user.sign_request(method, path, body, unique_request_id());
    let request = node.http.request(method.parse().unwrap(), node.url(path)).body(signed.body);
    request.header("authorization", signed.authorization.to_string()).header(REQUEST_ID, signed.id.to_string())
}

pub fn with_upgrade(request: RequestBuilder) -> RequestBuilder {
    request.header("connection", "upgrade").header("upgrade", "websocket")
}

/// Returns the error code of a 503 response as the table writes it, or else the whole body.
pub fn describe_error(body: &str) -> String {
    let problem: Value = serde_json::from_str(body).unwrap_or_default();
    match problem["code"].as_str() {
        Some(code) if problem["status"] == 503 => format!("`{code}`"),
        _ => body.to_owned(),
    }
}
