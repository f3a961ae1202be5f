//! The live dashboard: the coordinator and why it was elected, write and job availability, node states, a one-minute
//! history, and fault injection buttons.
//!
//! The server runs outside the cluster and polls every node, because a failed node cannot report its own state. While a
//! page is requesting `/api/state`, [`watch`] polls the nodes twice per second. A [`recorded`] run is converted to the
//! same frames and replayed.
//!
//! | Module | Contents |
//! |---|---|
//! | [`frame`] | Pure conversion of observations to display frames |
//! | [`watch`], [`answers`] | Polling of a running cluster; the demo's request statistics |
//! | [`recorded`] | Conversion of a run directory to frames |
//! | [`recent`] | The frame and event history sent to the page |
//! | [`buttons`] | Fault injection: kill, fail, partition, slow, heal |
//! | [`board`] | The lesson panel |
//! | `page.html`, `style.css`, `script.js` | Rendering only |

pub mod actions;
pub mod frame;
pub mod history;
pub mod lesson_panel;
pub mod poller;
pub mod replay;
pub mod request_stats;

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use actix_web::{HttpResponse, web};
use image_cloud_base::time::unix_millis;
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

use self::actions::{Buttons, Outcome, Press, What};
use self::history::News;
use self::lesson_panel::{Board, Shown};
use self::poller::Watch;
use self::replay::Recorded;
use self::request_stats::Answers;
use super::{Files, Page};
use crate::observe::LogTable;
use crate::{ClientError, ClientSettings, Cluster};

/// The preferred port of the page.
pub const PORT: u16 = 7010;

/// The per-node query timeout. It is short so that an unreachable node does not delay updates.
const PATIENCE: Duration = Duration::from_millis(700);

/// The number of Raft log entries displayed.
const LOG_ENTRIES: usize = 8;

const FILES: Files = Files {
    html: include_str!("page.html"),
    style: concat!(include_str!("../common.css"), include_str!("style.css")),
    script: concat!(include_str!("../common.js"), include_str!("script.js")),
};

/// Appends the path of the full report to a finished run's summary.
pub fn told_of(mut story: Vec<String>, run: &Path) -> Vec<String> {
    let report = run.join("report.html");
    story.push(format!("The whole report is {}", std::path::absolute(&report).unwrap_or(report).display()));
    story
}

/// An error from starting the live page.
#[derive(Debug, thiserror::Error)]
pub enum LiveError {
    #[error("cannot serve the page: {0}")]
    Page(#[from] io::Error),
    #[error(transparent)]
    Client(#[from] ClientError),
}

/// Serves the page until dropped.
pub struct LivePage {
    /// The URL to open, including the access code.
    pub address: String,
    /// The lesson panel.
    pub board: Board,
    _page: Page,
    watching: Option<JoinHandle<()>>,
    shared: web::Data<Shared>,
}

impl LivePage {
    /// Switches the page to another cluster.
    ///
    /// # Errors
    /// Fails if the client settings are invalid.
    pub fn turn_to(&mut self, settings: ClientSettings) -> Result<(), LiveError> {
        let running = Running::of(settings, None, Buttons::None)?;
        let looks = running.watch.clone().run(running.cluster.clone(), None);
        if let Some(before) = self.watching.replace(tokio::spawn(looks)) {
            before.abort();
        }
        *self.shared.source.write() = Arc::new(Source::Running(running));
        Ok(())
    }
}

impl Drop for LivePage {
    fn drop(&mut self) {
        if let Some(watching) = self.watching.take() {
            watching.abort();
        }
    }
}

/// The source of the page's frames.
enum Source {
    Running(Running),
    Recorded(Recorded),
}

struct Running {
    watch: Arc<Watch>,
    answers: Option<Answers>,
    cluster: Cluster,
    buttons: Buttons,
    runtime: Handle,
}

impl Running {
    fn of(settings: ClientSettings, answers: Option<Answers>, buttons: Buttons) -> Result<Running, ClientError> {
        let cluster = Cluster::new(ClientSettings { query_timeout: PATIENCE, ..settings })?;
        Ok(Running { watch: Arc::default(), answers, cluster, buttons, runtime: Handle::current() })
    }
}

/// State shared with the HTTP handlers.
struct Shared {
    source: RwLock<Arc<Source>>,
    board: Board,
}

impl Shared {
    fn source(&self) -> Arc<Source> {
        self.source.read().clone()
    }
}

#[derive(Deserialize)]
struct After {
    #[serde(default)]
    after: u64,
}

/// The response body of `/api/state`.
#[derive(Serialize)]
struct State {
    /// The current time on the clock that timestamps the frames.
    now: u64,
    /// The ID of a recorded run, or `None` for a live cluster.
    run: Option<String>,
    buttons: Vec<What>,
    /// The run summary.
    story: Vec<String>,
    #[serde(flatten)]
    board: Shown,
    #[serde(flatten)]
    news: News,
}

/// Serves the page for a running cluster. Must be called within a Tokio runtime. Pass `answers` if this process
/// generates the load and measures it.
///
/// # Errors
/// Fails if no port is free or the client settings are invalid.
pub fn open(
    port: u16,
    settings: ClientSettings,
    answers: Option<Answers>,
    buttons: Buttons,
) -> Result<LivePage, LiveError> {
    let running = Running::of(settings, answers.clone(), buttons)?;
    let looks = running.watch.clone().run(running.cluster.clone(), answers);
    let mut page = serve(port, Source::Running(running))?;
    page.watching = Some(tokio::spawn(looks));
    Ok(page)
}

/// Serves the page for a recorded run.
///
/// # Errors
/// Fails if no port is free.
pub fn open_recorded(port: u16, run: Recorded) -> Result<LivePage, LiveError> {
    Ok(serve(port, Source::Recorded(run))?)
}

fn serve(port: u16, source: Source) -> io::Result<LivePage> {
    let board = Board::default();
    let shared = web::Data::new(Shared { source: RwLock::new(Arc::new(source)), board: board.clone() });
    let asked = shared.clone();
    let page = Page::open(port, FILES, move |api| {
        api.app_data(asked.clone())
            .route("/state", web::get().to(state))
            .route("/log", web::get().to(log))
            .route("/press", web::post().to(press))
            .route("/go-on", web::post().to(go_on));
    })?;
    Ok(LivePage { address: page.address.clone(), board, _page: page, watching: None, shared })
}

async fn state(shared: web::Data<Shared>, query: web::Query<After>) -> HttpResponse {
    let (now, board) = (unix_millis(), shared.board.shown());
    HttpResponse::Ok().json(match &*shared.source() {
        Source::Running(Running { watch, answers, buttons, .. }) => State {
            now,
            run: None,
            buttons: buttons.names(),
            story: answers.as_ref().map_or_else(Vec::new, Answers::story),
            board,
            news: watch.news(query.after),
        },
        Source::Recorded(run) => State {
            now,
            run: Some(run.id.clone()),
            buttons: Vec::new(),
            story: run.story.clone(),
            board,
            news: run.recent.after(query.after),
        },
    })
}

/// Returns the nodes' log tails. The page requests them only while the log section is expanded.
async fn log(shared: web::Data<Shared>) -> HttpResponse {
    let source = shared.source();
    let Source::Running(Running { runtime, cluster, .. }) = &*source else {
        return HttpResponse::NotFound().body("a recorded run has no log");
    };
    let cluster = cluster.clone();
    let reading = runtime.spawn(async move {
        let answers = cluster.log_ends(LOG_ENTRIES, false).await;
        LogTable::of(&answers.into_iter().filter_map(|(_, end)| end.ok()).collect::<Vec<_>>(), LOG_ENTRIES)
    });
    match reading.await {
        Ok(table) => HttpResponse::Ok().json(table),
        Err(_) => HttpResponse::InternalServerError().body("the log was not read"),
    }
}

async fn press(shared: web::Data<Shared>, press: web::Json<Press>) -> HttpResponse {
    let source = shared.source();
    let Source::Running(Running { runtime, .. }) = &*source else {
        return HttpResponse::Ok().json(Outcome::Failed("a recorded run cannot be changed".to_owned()));
    };
    // Spawn on the main runtime, which owns the node connections. This also lets the action finish if the page is
    // closed.
    let source = source.clone();
    let pressing = runtime.spawn(async move {
        let Source::Running(Running { watch, cluster, buttons, .. }) = &*source else { return None };
        let outcome = buttons.press(*press, cluster, watch.last().as_ref()).await;
        if let Outcome::Done(what) = &outcome {
            watch.tell(format!("You: {what}."));
        }
        Some(outcome)
    });
    match pressing.await {
        Ok(Some(outcome)) => HttpResponse::Ok().json(outcome),
        _ => HttpResponse::InternalServerError().body("it was not done"),
    }
}

async fn go_on(shared: web::Data<Shared>) -> HttpResponse {
    shared.board.press();
    HttpResponse::Ok().json(())
}
