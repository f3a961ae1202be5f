//! The live dashboard: the coordinator and why it was elected, write and job availability, node states, a one-minute
//! history, and fault injection buttons.
//!
//! The server runs outside the cluster and polls every node, because a failed node cannot report its own state. While a
//! page is requesting `/api/state`, [`poller`] polls the nodes twice per second. Each poll becomes a *frame*, a
//! snapshot of the cluster that is ready for display. [`replay`] builds the same frames from a recorded run.
//!
//! | Module | Contents |
//! |---|---|
//! | [`view_model`], [`added_load`], `event_text` | Pure conversion of observations to display frames |
//! | [`poller`] | Polling of a running cluster |
//! | [`request_stats`], [`run_totals`] | The demo's request statistics, for the last second and the whole run |
//! | [`replay`] | Conversion of a run directory to frames |
//! | [`history`] | The frame and event history sent to the page |
//! | [`fault_buttons`] | Fault injection: kill, fail, partition, slow, add load, heal |
//! | [`lesson_panel`] | The panel that shows a lesson, i.e. a guided demonstration |
//! | `page.html`, `style.css`, `script.js`, `rates.js` | Rendering only |

pub(crate) mod added_load;
mod event_text;
pub mod fault_buttons;
pub mod history;
pub mod lesson_panel;
pub(crate) mod poller;
pub mod replay;
pub mod request_stats;
pub mod run_totals;
pub mod view_model;

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use actix_web::{HttpResponse, web};
use futures::stream::BoxStream;
use image_cloud_base::task::spawn;
use image_cloud_base::time::unix_millis;
use image_cloud_client::observe::{ClusterPollResult, RaftLogComparison};
use image_cloud_client::{ClientError, ClientSettings, Cluster};
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

use self::fault_buttons::{ButtonAction, DashboardButtonSet, FaultButtonOutcome, FaultButtonPress};
use self::history::DashboardUpdate;
use self::lesson_panel::{LessonPanel, LessonPanelState};
use self::poller::{ClusterMonitor, PollSchedule};
use self::replay::Replay;
use self::request_stats::SharedRequestStats;
use self::run_totals::RunTotals;
use super::{PageAssets, WebPageServer};

/// The preferred port of the page.
pub const DEFAULT_PORT: u16 = 7010;

/// The per-node query timeout. It is short so that an unreachable node does not delay updates.
const QUERY_TIMEOUT: Duration = Duration::from_millis(700);

/// The number of Raft log entries displayed.
const MAX_LOG_ENTRIES: usize = 8;

const ASSETS: PageAssets = PageAssets {
    html: include_str!("page.html"),
    style: concat!(include_str!("../common.css"), include_str!("style.css")),
    script: concat!(include_str!("../common.js"), include_str!("script.js")),
};

const MODULES: &[(&str, &str)] = &[("/rates.js", include_str!("rates.js"))];

/// An error from starting the live page.
#[derive(Debug, thiserror::Error)]
pub enum DashboardError {
    #[error("cannot serve the page: {0}")]
    Page(#[from] io::Error),
    #[error(transparent)]
    Client(#[from] ClientError),
}

/// Serves the page until dropped.
pub struct DashboardServer {
    /// The URL to open, including the access code.
    pub address: String,
    /// The lesson panel.
    pub board: LessonPanel,
    _page: WebPageServer,
    poll_task: Option<JoinHandle<()>>,
    app_state: web::Data<DashboardAppState>,
}

impl DashboardServer {
    /// Switches the page to another cluster, without request statistics or fault buttons.
    ///
    /// # Errors
    /// Fails if the client settings are invalid.
    pub fn switch_cluster(&mut self, settings: ClientSettings) -> Result<(), DashboardError> {
        let stats = None;
        let live = LiveClusterSource::new(settings, stats.clone(), DashboardButtonSet::None)?;
        let poll_loop = live.monitor.clone().run(live.cluster.clone(), stats);
        let previous_task = self.poll_task.replace(spawn(poll_loop));
        if let Some(previous_task) = previous_task {
            previous_task.abort();
        }
        *self.app_state.source.write() = Arc::new(DashboardSource::Live(live));
        Ok(())
    }
}

impl Drop for DashboardServer {
    fn drop(&mut self) {
        if let Some(poll_task) = self.poll_task.take() {
            poll_task.abort();
        }
    }
}

/// The source of the page's frames.
enum DashboardSource {
    Live(LiveClusterSource),
    Recorded(Replay),
}

struct LiveClusterSource {
    monitor: Arc<ClusterMonitor>,
    stats: Option<SharedRequestStats>,
    cluster: Cluster,
    buttons: DashboardButtonSet,
    /// The main runtime, which owns the connections to the nodes. The HTTP handlers run on a different one.
    runtime: Handle,
}

impl LiveClusterSource {
    fn new(
        settings: ClientSettings,
        stats: Option<SharedRequestStats>,
        buttons: DashboardButtonSet,
    ) -> Result<LiveClusterSource, ClientError> {
        let cluster = Cluster::new(ClientSettings { query_timeout: QUERY_TIMEOUT, ..settings })?;
        Ok(LiveClusterSource { monitor: Arc::default(), stats, cluster, buttons, runtime: Handle::current() })
    }
}

/// State shared with the HTTP handlers.
struct DashboardAppState {
    source: RwLock<Arc<DashboardSource>>,
    lesson_panel: LessonPanel,
}

impl DashboardAppState {
    fn source(&self) -> Arc<DashboardSource> {
        self.source.read().clone()
    }
}

#[derive(Deserialize)]
struct DashboardStateUrlQuery {
    /// The number of the last frame that the page already has.
    #[serde(default)]
    after: u64,
}

/// The response body of `/api/state`.
#[derive(Serialize)]
struct DashboardStateResponse {
    /// The current time on the clock that timestamps the frames.
    now: u64,
    /// The ID of a recorded run, or `None` for a live cluster.
    run: Option<String>,
    buttons: Vec<ButtonAction>,
    /// The run summary.
    #[serde(rename = "story")]
    summary: Vec<String>,
    /// The numbers of the load test, or `None` if there is no load generator.
    totals: Option<RunTotals>,
    /// Whether the totals are final.
    finished: bool,
    #[serde(flatten)]
    lesson: LessonPanelState,
    #[serde(flatten)]
    update: DashboardUpdate,
}

/// Serves the page for a running cluster. Must be called within a Tokio runtime. Pass `stats` if this process
/// generates the load and measures it.
///
/// # Errors
/// Fails if no port is free or the client settings are invalid.
pub fn open(
    port: u16,
    settings: ClientSettings,
    stats: Option<SharedRequestStats>,
    buttons: DashboardButtonSet,
) -> Result<DashboardServer, DashboardError> {
    let live = LiveClusterSource::new(settings, stats.clone(), buttons)?;
    let poll_loop = live.monitor.clone().run(live.cluster.clone(), stats);
    let mut server = serve(port, DashboardSource::Live(live))?;
    server.poll_task = Some(spawn(poll_loop));
    Ok(server)
}

/// Like [`open`], for a load test that already polls the cluster. The page shows those `polls`.
///
/// # Errors
/// Fails if no port is free or the client settings are invalid.
pub fn open_for_run(
    port: u16,
    settings: ClientSettings,
    stats: SharedRequestStats,
    buttons: DashboardButtonSet,
    polls: BoxStream<'static, ClusterPollResult>,
) -> Result<DashboardServer, DashboardError> {
    let live = LiveClusterSource::new(settings, Some(stats.clone()), buttons)?;
    let poll_loop = live.monitor.clone().follow(polls, PollSchedule::Always, live.cluster.clone(), Some(stats));
    let mut server = serve(port, DashboardSource::Live(live))?;
    server.poll_task = Some(spawn(poll_loop));
    Ok(server)
}

/// Serves the page for a recorded run.
///
/// # Errors
/// Fails if no port is free.
pub fn open_replay(port: u16, run: Replay) -> Result<DashboardServer, DashboardError> {
    Ok(serve(port, DashboardSource::Recorded(run))?)
}

/// Appends the path of the full report to a finished run's summary.
pub fn with_report_path(mut summary: Vec<String>, run_directory: &Path) -> Vec<String> {
    let report = run_directory.join("report.html");
    let report = std::path::absolute(&report).unwrap_or(report);
    summary.push(format!("Full report: {}", report.display()));
    summary
}

fn serve(port: u16, source: DashboardSource) -> io::Result<DashboardServer> {
    let lesson_panel = LessonPanel::default();
    let app_state =
        web::Data::new(DashboardAppState { source: RwLock::new(Arc::new(source)), lesson_panel: lesson_panel.clone() });
    let handler_state = app_state.clone();
    let routes = move |api: &mut web::ServiceConfig| {
        api.app_data(handler_state.clone())
            .route("/state", web::get().to(get_state))
            .route("/log", web::get().to(get_log))
            .route("/press", web::post().to(press_button))
            .route("/go-on", web::post().to(continue_lesson));
    };
    let page = WebPageServer::open_with_modules(port, ASSETS, MODULES, Box::new(routes))?;
    Ok(DashboardServer { address: page.address.clone(), board: lesson_panel, _page: page, poll_task: None, app_state })
}

async fn get_state(app_state: web::Data<DashboardAppState>, query: web::Query<DashboardStateUrlQuery>) -> HttpResponse {
    let now = unix_millis();
    let lesson = app_state.lesson_panel.snapshot();
    let response = match &*app_state.source() {
        DashboardSource::Live(LiveClusterSource { monitor, stats, buttons, .. }) => DashboardStateResponse {
            now,
            run: None,
            buttons: buttons.actions(),
            summary: stats.as_ref().map_or_else(Vec::new, SharedRequestStats::summary),
            finished: stats.as_ref().is_some_and(SharedRequestStats::has_final_totals),
            totals: stats.as_ref().and_then(SharedRequestStats::totals),
            lesson,
            update: monitor.frames_after(query.after),
        },
        DashboardSource::Recorded(Replay { id, story: summary, recent: history, totals }) => DashboardStateResponse {
            now,
            run: Some(id.clone()),
            buttons: Vec::new(),
            summary: summary.clone(),
            finished: true,
            totals: totals.clone(),
            lesson,
            update: history.after(query.after),
        },
    };
    HttpResponse::Ok().json(response)
}

/// Returns the nodes' log tails. The page requests them only while the log section is expanded.
async fn get_log(app_state: web::Data<DashboardAppState>) -> HttpResponse {
    let source = app_state.source();
    let DashboardSource::Live(LiveClusterSource { runtime, cluster, .. }) = &*source else {
        return HttpResponse::NotFound().body("logs are not available for recorded runs");
    };
    let cluster = cluster.clone();
    let task = runtime.spawn(async move {
        let include_all = false;
        let responses = cluster.log_tails(MAX_LOG_ENTRIES, include_all).await;
        let tails: Vec<_> = responses.into_iter().filter_map(|(_address, tail)| tail.ok()).collect();
        RaftLogComparison::from_tails(&tails, MAX_LOG_ENTRIES)
    });
    match task.await {
        Ok(table) => HttpResponse::Ok().json(table),
        Err(_) => HttpResponse::InternalServerError().body("failed to read the log"),
    }
}

async fn press_button(app_state: web::Data<DashboardAppState>, press: web::Json<FaultButtonPress>) -> HttpResponse {
    let source = app_state.source();
    let DashboardSource::Live(live) = &*source else {
        return HttpResponse::Ok().json(FaultButtonOutcome::Failed("a recorded run is read-only".to_owned()));
    };
    let monitor = live.monitor.clone();
    let cluster = live.cluster.clone();
    let buttons = live.buttons.clone();
    // Spawn on the main runtime, which owns the node connections. This also lets the action finish if the page is
    // closed.
    let task = live.runtime.spawn(async move {
        let outcome = buttons.press(*press, &cluster, monitor.last_frame().as_ref()).await;
        if let FaultButtonOutcome::Done(message) = &outcome {
            monitor.add_event(format!("Your action: {message}."));
        }
        outcome
    });
    match task.await {
        Ok(outcome) => HttpResponse::Ok().json(outcome),
        Err(_) => HttpResponse::InternalServerError().body("the action failed"),
    }
}

async fn continue_lesson(app_state: web::Data<DashboardAppState>) -> HttpResponse {
    app_state.lesson_panel.press();
    HttpResponse::Ok().json(())
}
