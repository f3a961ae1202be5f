//! A standalone fake node that serves the real HTTP API with scripted responses.

use std::collections::{BTreeMap, VecDeque};
use std::net::TcpListener;
use std::sync::{Arc, Mutex, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

use actix_web::dev::ServerHandle;
use actix_web::{App, HttpRequest, HttpResponse, HttpServer, web};
use image_cloud_client::NodeAddress;
use image_cloud_protocol::blobs::{BlobRef, FileHash, route as blob_route};
use image_cloud_protocol::cluster_version::ClusterVersion;
use image_cloud_protocol::event::{NodeEvent, NodeEventKind};
use image_cloud_protocol::id::{ClusterId, Incarnation, LogPosition, NodeId, NodeLoad, RequestId, Term};
use image_cloud_protocol::job::{EncryptionResponse, JobAnnouncementBatch, route};
use image_cloud_protocol::kv::{KvItem, KvListResponse, StateHashResponse, route as kv_route};
use image_cloud_protocol::ledger::{LedgerTime, VersionedKeyValue};
use image_cloud_protocol::load::{AddLoadRequest, AddedLoad};
use image_cloud_protocol::network_faults::NetworkLinkFault;
use image_cloud_protocol::placement::NodeReport;
use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};
use image_cloud_protocol::sharing_api::route as sharing_route;
use image_cloud_protocol::state_sync::SimulateFailureRequest;
use image_cloud_protocol::status::{ElectedCoordinator, NodeResources, NodeState, NodeStatus, PeerStatus, RaftRole};
use image_cloud_protocol::upload_progress::{UPLOAD_ID, UPLOAD_REPORT, UploadReport};

/// How the node responds to job announcements.
#[derive(Clone, Debug)]
pub enum FakeAnnounceBehavior {
    Respond,
    RespondAfter(Duration),
    /// The node also ignores status queries and liveness probes.
    Hang,
    InvalidJson,
    /// The node also rejects liveness probes.
    Reject(Box<ProblemDetails>),
}

/// How the node responds to one upload.
#[derive(Clone, Debug)]
pub enum FakeUploadBehavior {
    Ok,
    OkAfter(Duration),
    Reject(Box<ProblemDetails>),
    /// Only this upload hangs, as if its worker did.
    Hang,
    /// The whole node hangs from now on.
    HangNode,
    EndlessBody,
    Status(u16),
}

/// The node's scripted behavior and the requests that it has received.
#[derive(Clone, Debug)]
pub struct FakeNodeScript {
    pub state: NodeState,
    pub load: f64,
    /// Without it, the node rejects added load.
    pub added_load: Option<AddedLoad>,
    /// The link faults in the status. Commands do not change them.
    pub faults: Vec<NetworkLinkFault>,
    pub coordinator: Option<(u64, u16)>,
    pub placement: Option<u16>,
    /// Without it, the node reports neither its speed nor its uploads, as behind a proxy that strips headers.
    pub report: Option<NodeReport>,
    pub announce_behavior: FakeAnnounceBehavior,
    /// Responses to upcoming uploads. Defaults to `Ok` once the queue is empty.
    pub uploads: VecDeque<FakeUploadBehavior>,
    /// If set, the key-value store returns this error instead of its key.
    pub store_error: Option<ProblemDetails>,
    /// The applied entry count reported with the state hash.
    pub applied: u64,
    pub without_quorum_ms: Option<u64>,
    pub status_delay: Duration,
    pub cluster_id: ClusterId,
    /// The members' URLs in the cluster identity.
    pub advertised: Vec<String>,
    /// The newest cluster version that the node supports.
    pub newest_version: ClusterVersion,
    /// Responses for the routes that have no handler, by method and path, e.g. `GET /api/v1/kept/status`.
    pub other_responses: BTreeMap<&'static str, serde_json::Value>,
    pub received: FakeNodeRequestLog,
}

#[derive(Clone, Debug, Default)]
pub struct FakeNodeRequestLog {
    pub announce_calls: usize,
    pub announced: Vec<RequestId>,
    /// The request ID, query string and body size of each upload.
    pub uploads: Vec<(RequestId, String, usize)>,
    pub upload_ids: Vec<u64>,
    /// The upload IDs that probes have asked about.
    pub probed_uploads: Vec<u64>,
    pub fail_durations_ms: Vec<u64>,
    pub added_loads: Vec<AddLoadRequest>,
    /// The link faults of the latest command.
    pub faults: Vec<NetworkLinkFault>,
    pub hash_calls: usize,
    pub probes: usize,
    pub identity_calls: usize,
    pub status_calls: usize,
    pub invitations: usize,
    /// The query string of each request to the key-value store.
    pub kv_queries: Vec<String>,
    /// The path and query string of each request to a route that has no handler.
    pub other_urls: Vec<String>,
    /// The JSON bodies of those requests.
    pub other_bodies: Vec<serde_json::Value>,
}

pub struct FakeNode {
    pub id: NodeId,
    pub url: String,
    script: Arc<Mutex<FakeNodeScript>>,
    handle: ServerHandle,
    thread: Option<JoinHandle<()>>,
}

struct FakeNodeHandlerState {
    id: NodeId,
    script: Arc<Mutex<FakeNodeScript>>,
}

impl FakeNode {
    pub fn start(id: u16) -> FakeNode {
        FakeNode::start_on(id, TcpListener::bind("127.0.0.1:0").unwrap())
    }

    pub fn start_on(id: u16, listener: TcpListener) -> FakeNode {
        testkit::allow_many_sockets();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let script = Arc::new(Mutex::new(FakeNodeScript {
            state: NodeState::Active,
            load: 0.0,
            added_load: None,
            faults: Vec::new(),
            coordinator: None,
            placement: None,
            report: None,
            announce_behavior: FakeAnnounceBehavior::Respond,
            uploads: VecDeque::new(),
            store_error: None,
            applied: 10,
            without_quorum_ms: None,
            status_delay: Duration::ZERO,
            cluster_id: ClusterId([1; 32]),
            advertised: Vec::new(),
            newest_version: ClusterVersion::NEWEST,
            other_responses: BTreeMap::new(),
            received: FakeNodeRequestLog::default(),
        }));
        let id = NodeId(id);
        let state = web::Data::new(FakeNodeHandlerState { id, script: script.clone() });
        let (sender, receiver) = mpsc::channel();
        let thread = std::thread::spawn(move || {
            let app = move || {
                App::new()
                    .app_data(state.clone())
                    .app_data(web::PayloadConfig::new(64 << 20))
                    .route(route::ANNOUNCEMENTS, web::post().to(handle_announcements))
                    .route(route::SEAL, web::post().to(handle_upload))
                    .route(route::LABEL, web::post().to(handle_upload))
                    .route(route::LIVEZ, web::get().to(handle_probe))
                    .route(blob_route::BLOBS, web::route().to(handle_blob))
                    .route(sharing_route::INVITATIONS, web::post().to(handle_invitation))
                    .route(sharing_route::IDENTITY, web::get().to(handle_identity))
                    .route(route::STATUS, web::get().to(handle_status))
                    .route(route::EVENTS, web::get().to(handle_events))
                    .route(route::FAIL, web::post().to(handle_fail))
                    .route(route::FAULTS, web::post().to(handle_faults))
                    .route(kv_route::KV, web::route().to(handle_kv))
                    .route(kv_route::KEY, web::get().to(handle_kv))
                    .route(kv_route::HASH, web::get().to(handle_hash))
                    .route(route::LOAD, web::post().to(handle_load))
                    .default_service(web::to(handle_other_route))
            };
            actix_web::rt::System::new().block_on(async move {
                let server = HttpServer::new(app).workers(1).disable_signals().listen(listener).unwrap().run();
                sender.send(server.handle()).unwrap();
                server.await.unwrap();
            });
        });
        FakeNode { id, url, script, handle: receiver.recv().unwrap(), thread: Some(thread) }
    }

    pub fn address(&self) -> NodeAddress {
        NodeAddress { node: None, url: self.url.clone() }
    }

    pub fn configure(&self, update: impl FnOnce(&mut FakeNodeScript)) -> &Self {
        update(&mut self.script.lock().unwrap());
        self
    }

    pub fn received(&self) -> FakeNodeRequestLog {
        self.script.lock().unwrap().received.clone()
    }
}

impl Drop for FakeNode {
    fn drop(&mut self) {
        drop(self.handle.stop(false));
        if let Some(thread) = self.thread.take() {
            thread.join().unwrap();
        }
    }
}

async fn handle_announcements(
    node: web::Data<FakeNodeHandlerState>,
    body: web::Json<JobAnnouncementBatch>,
) -> HttpResponse {
    let script = {
        let mut script = node.script.lock().unwrap();
        script.received.announce_calls += 1;
        script.received.announced.extend(body.requests.iter().map(|request| request.request_id));
        script.clone()
    };
    match script.announce_behavior {
        FakeAnnounceBehavior::Respond => {}
        FakeAnnounceBehavior::RespondAfter(delay) => tokio::time::sleep(delay).await,
        FakeAnnounceBehavior::Hang => std::future::pending().await,
        FakeAnnounceBehavior::Reject(problem) => return problem_response(&problem),
        FakeAnnounceBehavior::InvalidJson => return HttpResponse::Ok().body("{\"hello\": 1}"),
    }
    let to_response = |request_id| EncryptionResponse {
        request_id,
        node: node.id,
        state: script.state,
        load: NodeLoad::from(script.load),
        coordinator: script.coordinator.map(|(term, node)| ElectedCoordinator { term: Term(term), node: NodeId(node) }),
        placement: script.placement.map(NodeId),
    };
    let responses: Vec<_> = body.requests.iter().map(|request| to_response(request.request_id)).collect();
    let mut response = HttpResponse::Ok();
    if let Some(report) = script.report {
        response.insert_header((route::NODE_REPORT, serde_json::to_string(&report).unwrap()));
    }
    response.json(responses)
}

async fn handle_upload(node: web::Data<FakeNodeHandlerState>, request: HttpRequest, body: web::Bytes) -> HttpResponse {
    let header = |name: &str| request.headers().get(name).unwrap().to_str().unwrap().to_owned();
    let behavior = {
        let mut script = node.script.lock().unwrap();
        let id = header(route::REQUEST_ID).parse().unwrap();
        let query = request.query_string().to_owned();
        script.received.uploads.push((id, query, body.len()));
        script.received.upload_ids.extend(upload_ids(&request));
        script.uploads.pop_front().unwrap_or(FakeUploadBehavior::Ok)
    };
    let mut response = HttpResponse::Ok();
    response.insert_header((route::NODE, node.id.to_string())).insert_header((route::JOB_MICROS, "1500"));
    match behavior {
        FakeUploadBehavior::Ok => {}
        FakeUploadBehavior::OkAfter(delay) => tokio::time::sleep(delay).await,
        FakeUploadBehavior::Reject(problem) => return problem_response(&problem),
        FakeUploadBehavior::Hang => std::future::pending().await,
        FakeUploadBehavior::HangNode => {
            node.script.lock().unwrap().announce_behavior = FakeAnnounceBehavior::Hang;
            std::future::pending::<()>().await;
        }
        FakeUploadBehavior::EndlessBody => {
            let chunks = futures::stream::repeat_with(|| Ok::<_, std::io::Error>(web::Bytes::from_static(&[0; 4096])));
            return response.streaming(chunks);
        }
        FakeUploadBehavior::Status(status) => {
            return HttpResponse::build(actix_web::http::StatusCode::from_u16(status).unwrap()).body("?");
        }
    }
    response.content_type("image/png").body(fake_output(&body))
}

fn problem_response(problem: &ProblemDetails) -> HttpResponse {
    HttpResponse::build(actix_web::http::StatusCode::from_u16(problem.status).unwrap()).json(problem)
}

/// Returns the output that a fake node produces for `image`.
pub fn fake_output(image: &[u8]) -> Vec<u8> {
    [b"done:", image].concat()
}

async fn hang_if_scripted(node: &FakeNodeHandlerState) {
    if matches!(node.script.lock().unwrap().announce_behavior, FakeAnnounceBehavior::Hang) {
        std::future::pending::<()>().await;
    }
}

fn upload_ids(request: &HttpRequest) -> Vec<u64> {
    let Some(list) = request.headers().get(UPLOAD_ID) else { return Vec::new() };
    list.to_str().unwrap().split(',').map(|id| id.parse().unwrap()).collect()
}

/// Reports that no upload has arrived, so a hung upload looks like a dead connection.
async fn handle_probe(node: web::Data<FakeNodeHandlerState>, request: HttpRequest) -> HttpResponse {
    node.script.lock().unwrap().received.probes += 1;
    hang_if_scripted(&node).await;
    let ids = upload_ids(&request);
    let mut script = node.script.lock().unwrap();
    if let FakeAnnounceBehavior::Reject(problem) = &script.announce_behavior {
        return problem_response(problem);
    }
    script.received.probed_uploads.extend(&ids);
    let mut response = HttpResponse::Ok();
    if script.report.is_some() && !ids.is_empty() {
        let report = UploadReport { received: vec![None; ids.len()], limits: None };
        response.insert_header((UPLOAD_REPORT, serde_json::to_string(&report).unwrap()));
    }
    response.body("live\n")
}

async fn handle_blob(node: web::Data<FakeNodeHandlerState>, body: web::Bytes) -> HttpResponse {
    hang_if_scripted(&node).await;
    let behavior = node.script.lock().unwrap().uploads.pop_front();
    if matches!(behavior, Some(FakeUploadBehavior::Hang)) {
        std::future::pending::<()>().await;
    }
    HttpResponse::Ok().json(BlobRef { hash: FileHash([0; 32]), bytes: body.len() as u64 })
}

/// Rejects the invitation after a second, as if the disks were slow.
async fn handle_invitation(node: web::Data<FakeNodeHandlerState>, _body: web::Bytes) -> HttpResponse {
    node.script.lock().unwrap().received.invitations += 1;
    tokio::time::sleep(Duration::from_secs(1)).await;
    problem_response(&ProblemDetails::new(ProblemCode::Conflict, "the name is taken"))
}

async fn handle_identity(node: web::Data<FakeNodeHandlerState>) -> HttpResponse {
    let mut script = node.script.lock().unwrap();
    script.received.identity_calls += 1;
    if script.advertised.is_empty() {
        return HttpResponse::NotFound().finish();
    }
    HttpResponse::Ok().json(serde_json::json!({
        "cluster_id": script.cluster_id,
        "key_id": "0",
        "public_key": "0".repeat(64),
        "now": 0,
        "needs_invitation": false,
        "nodes": script.advertised,
    }))
}

async fn handle_status(node: web::Data<FakeNodeHandlerState>) -> HttpResponse {
    node.script.lock().unwrap().received.status_calls += 1;
    hang_if_scripted(&node).await;
    let script = node.script.lock().unwrap().clone();
    tokio::time::sleep(script.status_delay).await;
    HttpResponse::Ok().json(NodeStatus {
        node: node.id,
        incarnation: Incarnation(7),
        address: "127.0.0.1:1".into(),
        version: "0".into(),
        level: ClusterVersion::NEWEST,
        newest_level: script.newest_version,
        state: script.state,
        stands_by: false,
        is_outsider: false,
        old_copy: None,
        lost_majority: Vec::new(),
        role: RaftRole::Follower,
        term: Term(script.coordinator.map_or(0, |(term, _)| term)),
        coordinator: script.coordinator.map(|(term, node)| ElectedCoordinator { term: Term(term), node: NodeId(node) }),
        without_quorum_ms: script.without_quorum_ms,
        cause: None,
        load: NodeLoad::from(script.load),
        load_parts: None,
        added_load: script.added_load,
        planned_transfer: None,
        workers: 1,
        queued: 0,
        running: 0,
        jobs_done: script.received.uploads.len() as u64,
        jobs_refused: 0,
        repeats_answered: 0,
        placements: 0,
        commit: 10,
        applied: 10 - u64::from(node.id.0),
        last_log: LogPosition::default(),
        uptime_ms: 1000,
        cpu_ms: 1,
        memory_bytes: 1 << 20,
        cluster_id: None,
        faults: script.faults,
        wrong_clocks: Vec::new(),
        resources: NodeResources::default(),
        warnings: Vec::new(),
        peers: vec![PeerStatus {
            address: None,
            node: NodeId(3),
            state: NodeState::Active,
            load: NodeLoad::from(0.75),
            last_seen_ms: Some(1234),
            problem: None,
        }],
    })
}

async fn handle_events(node: web::Data<FakeNodeHandlerState>, request: HttpRequest) -> HttpResponse {
    let since: u64 = request.query_string().strip_prefix("since=").unwrap().parse().unwrap();
    let event = |seq| NodeEvent {
        seq,
        at_unix_ms: 0,
        node: node.id,
        term: Term(1),
        state: NodeState::Active,
        what: NodeEventKind::Alarm { text: "x".into() },
    };
    HttpResponse::Ok().json((since..4).map(event).collect::<Vec<_>>())
}

async fn handle_fail(
    node: web::Data<FakeNodeHandlerState>,
    command: web::Json<SimulateFailureRequest>,
) -> HttpResponse {
    node.script.lock().unwrap().received.fail_durations_ms.push(command.duration_ms);
    HttpResponse::Accepted().json(command.into_inner())
}

async fn handle_other_route(
    node: web::Data<FakeNodeHandlerState>,
    request: HttpRequest,
    body: web::Bytes,
) -> HttpResponse {
    let mut script = node.script.lock().unwrap();
    script.received.other_urls.push(request.uri().to_string());
    if let Ok(json) = serde_json::from_slice(&body) {
        script.received.other_bodies.push(json);
    }
    let method_and_path = format!("{} {}", request.method(), request.path());
    match script.other_responses.get(method_and_path.as_str()) {
        Some(response) => HttpResponse::Ok().json(response),
        None => HttpResponse::NotFound().finish(),
    }
}

async fn handle_faults(
    node: web::Data<FakeNodeHandlerState>,
    faults: web::Json<Vec<NetworkLinkFault>>,
) -> HttpResponse {
    node.script.lock().unwrap().received.faults = faults.into_inner();
    HttpResponse::Ok().finish()
}

async fn handle_load(node: web::Data<FakeNodeHandlerState>, request: web::Json<AddLoadRequest>) -> HttpResponse {
    let mut script = node.script.lock().unwrap();
    if script.added_load.is_none() {
        return problem_response(&ProblemDetails::new(ProblemCode::NotFound, "no such route"));
    }
    script.received.added_loads.push(request.into_inner());
    HttpResponse::Ok().finish()
}

/// Serves a store with a single key, `session`, which expires at the end of 2030.
async fn handle_kv(node: web::Data<FakeNodeHandlerState>, request: HttpRequest) -> HttpResponse {
    node.script.lock().unwrap().received.kv_queries.push(request.query_string().to_owned());
    if let Some(problem) = &node.script.lock().unwrap().store_error {
        return problem_response(problem);
    }
    let expires = LedgerTime(1_924_991_999_000);
    if request.path() != kv_route::KV {
        let mut response = HttpResponse::Ok();
        for name in [kv_route::COMMIT, kv_route::REVISION, kv_route::CREATE_REVISION, kv_route::MOD_REVISION] {
            response.insert_header((name, "7"));
        }
        response.insert_header((kv_route::VERSION, "1")).insert_header((kv_route::EXPIRES, expires.0.to_string()));
        return response.body("alice");
    }
    let (key, value) = ("session".into(), "alice".into());
    let entry =
        VersionedKeyValue { key, value, create_revision: 7, mod_revision: 7, version: 1, expires: Some(expires) };
    HttpResponse::Ok().json(KvListResponse { commit: 7, revision: 7, items: vec![KvItem::from(entry)], more: false })
}

async fn handle_hash(node: web::Data<FakeNodeHandlerState>) -> HttpResponse {
    let mut script = node.script.lock().unwrap();
    script.received.hash_calls += 1;
    HttpResponse::Ok().json(StateHashResponse { commit: script.applied, hash: format!("{:064x}", script.applied) })
}
