//! The HTTP server and its connection lifetime limits.
//!
//! actix-web has timeouts for request headers and idle connections, but waits indefinitely for the rest of an unread
//! chunked body. Each connection therefore has a maximum age, after which its next response carries
//! `Connection: close`. At twice that age, it is closed unconditionally.
//!
//! A long *pause* of the process, such as Ctrl-Z, also expires all open connections, because the requests that waited
//! in them may be out of date. Each connection and request is tagged with an [`Arrival`], from which `pause.rs` later
//! determines whether it may have waited through a pause.

use std::any::Any;
use std::io;
use std::net::{Shutdown, TcpListener};
use std::sync::Arc;
use std::time::Duration;

use actix_http::Request;
use actix_service::{IntoServiceFactory, ServiceFactoryExt, boxed};
use actix_tls::accept::rustls_0_23::TlsStream;
use actix_web::body::MessageBody;
use actix_web::dev::{AppConfig, ServerHandle, ServiceFactory, ServiceRequest, ServiceResponse};
use actix_web::http::{ConnectionType, StatusCode};
use actix_web::{App, Error, HttpRequest, HttpServer, rt};
use image_cloud_base::platform::net;
use image_cloud_base::platform::process::threads::explain_limit;
use image_cloud_base::task::reserve_blocking_thread;
use image_cloud_base::time::now;
use image_cloud_core::pause_detector::Arrival;
use image_cloud_protocol::time::MonotonicTime;
use parking_lot::Mutex;
use rustls::ServerConfig;
use tokio::net::TcpStream;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use crate::pause;

/// Timeout for the first byte on a new connection, and for receiving request headers.
const HEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout between requests on a keep-alive connection, and for a client to read a response.
const IDLE_TIMEOUT: Duration = Duration::from_secs(75);

/// The threads for file access, which start on demand. actix divides this number by the cores, which would leave a large
/// server's few HTTP threads with too few for slow downloads.
const MAX_BLOCKING_THREADS: usize = 512;

/// Linger time for a client that is still sending. A client whose large upload is rejected reads the error only after
/// it finishes sending, so closing earlier would lose the error.
const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Grace period for in-flight responses during shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// Interval at which a shutdown checks for open connections.
const SHUTDOWN_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Interval at which [`peer_closed`] checks the connection.
const CLOSE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A type-erased app, so that actix-web's HTTP and TLS code is compiled once for all of a node's servers.
type BoxedApp = boxed::BoxServiceFactory<AppConfig, Request, ServiceResponse, Error, ()>;

/// A running server. Shut it down with [`stop`](Self::stop).
pub(crate) struct RunningHttpServer {
    handle: ServerHandle,
    /// Cloned by each connection, so the reference count tracks the open connections.
    tracker: Arc<()>,
    /// A second handle to the listener, for emptying its accept queue after a pause.
    accept_queue: Arc<pause::AcceptQueue>,
}

/// Resource limits of a server. See [`HttpServerSettings`](super::HttpServerSettings).
pub(crate) struct HttpServerLimits {
    pub threads: usize,
    pub connections: u32,
    pub connection_time: Duration,
}

impl RunningHttpServer {
    /// Starts a server that calls `app` once per worker thread. Must be called inside an actor system.
    pub fn start<F, T, B>(
        listener: TcpListener,
        tls: Option<ServerConfig>,
        limits: &HttpServerLimits,
        app: F,
    ) -> io::Result<RunningHttpServer>
    where
        F: Fn() -> App<T> + Clone + Send + 'static,
        T: ServiceFactory<ServiceRequest, Config = (), Response = ServiceResponse<B>, Error = Error, InitError = ()>
            + 'static,
        B: MessageBody + 'static,
    {
        // The threads share one closure, and the mutex makes it `Sync`.
        let app = Mutex::new(app);
        let build_boxed_app = Arc::new(move || {
            let build_app = app.lock();
            let factory = build_app().into_factory();
            boxed::factory(factory.map(ServiceResponse::map_into_boxed_body))
        });
        RunningHttpServer::start_boxed(listener, tls, limits, build_boxed_app)
    }

    fn start_boxed(
        listener: TcpListener,
        tls: Option<ServerConfig>,
        limits: &HttpServerLimits,
        app: Arc<dyn Fn() -> BoxedApp + Send + Sync>,
    ) -> io::Result<RunningHttpServer> {
        let accept_queue = pause::register_listener(&listener)?;
        // The server's threads must not keep the listener open after `stop`.
        let weak_accept_queue = Arc::downgrade(&accept_queue);

        let tracker = Arc::new(());
        let connection_tracker = tracker.clone();
        let max_age = limits.connection_time;
        let connections_per_thread = (limits.connections as usize).div_ceil(limits.threads);
        let start_thread = move || {
            reserve_blocking_thread();
            app()
        };
        let server = HttpServer::new(start_thread)
            .workers(limits.threads)
            .worker_max_blocking_threads(MAX_BLOCKING_THREADS.div_ceil(limits.threads))
            .max_connections(connections_per_thread)
            .keep_alive(IDLE_TIMEOUT)
            .client_request_timeout(HEADER_TIMEOUT)
            .client_disconnect_timeout(DISCONNECT_TIMEOUT)
            // Without this, a short response sent in two writes costs an extra round trip.
            .tcp_nodelay(true)
            .disable_signals()
            .shutdown_timeout(SHUTDOWN_TIMEOUT.as_secs())
            .on_connect(move |connection, data| {
                let arrival = pause::connection_arrival(&weak_accept_queue);
                data.insert(arrival);
                if let Some(state) = ConnectionState::start(connection, max_age, connection_tracker.clone()) {
                    data.insert(state);
                }
            });
        let server = match tls {
            None => server.listen(listener)?,
            Some(tls) => server.listen_rustls_0_23(listener, tls)?,
        };

        let server = server.run();
        let handle = server.handle();
        rt::spawn(async move {
            if let Err(error) = server.await.map_err(explain_limit) {
                crate::supervisor::Supervisor::current().fail(format!("the HTTP server failed: {error}"));
            }
        });
        Ok(RunningHttpServer { handle, tracker, accept_queue })
    }

    /// Closes the listener and waits up to `SHUTDOWN_TIMEOUT` for in-flight responses.
    pub async fn stop(self) {
        drop(self.accept_queue);
        let graceful = true;
        // The call itself starts the shutdown. Its future is not awaited, because actix-web checks for closed
        // connections only once per second. The loop below checks more often.
        let _stop_future = self.handle.stop(graceful);
        let deadline = now() + SHUTDOWN_TIMEOUT;
        while has_open_connections(&self.tracker) && now() < deadline {
            sleep(SHUTDOWN_POLL_INTERVAL).await;
        }
    }
}

/// Whether any connection still holds a clone of `tracker`.
fn has_open_connections(tracker: &Arc<()>) -> bool {
    /// One reference is in [`RunningHttpServer`], and one in the `on_connect` callback.
    const SERVER_REFERENCES: usize = 2;
    Arc::strong_count(tracker) > SERVER_REFERENCES
}

/// The data attached to each connection. It enforces the maximum age, and counts the connection as open.
struct ConnectionState {
    expires_at: MonotonicTime,
    /// A duplicate of the connection's socket.
    socket: Arc<std::net::TcpStream>,
    /// Closes the socket at twice the maximum age.
    close_task: JoinHandle<()>,
    /// A clone of the server's tracker, which makes a shutdown wait for this connection. `None` once the connection is
    /// exempt from that wait.
    tracker: Mutex<Option<Arc<()>>>,
}

impl ConnectionState {
    fn start(connection: &dyn Any, max_age: Duration, tracker: Arc<()>) -> Option<ConnectionState> {
        let stream = tcp_stream(connection)?;
        // Without this timeout, a client that stops reading would hold its connection slot until `close_task` ends.
        let _ = net::set_user_timeout(stream, IDLE_TIMEOUT);
        let socket = Arc::new(net::duplicate(stream).ok()?);
        let expiring_socket = socket.clone();
        let close_task = rt::spawn(async move {
            sleep(2 * max_age).await;
            // An error means that the connection is already closed.
            let _ = expiring_socket.shutdown(Shutdown::Both);
        });
        Some(ConnectionState { expires_at: now() + max_age, socket, close_task, tracker: Mutex::new(Some(tracker)) })
    }
}

impl Drop for ConnectionState {
    fn drop(&mut self) {
        self.close_task.abort();
    }
}

/// Returns the socket of a plain or TLS connection.
fn tcp_stream(connection: &dyn Any) -> Option<&TcpStream> {
    if let Some(stream) = connection.downcast_ref::<TcpStream>() {
        return Some(stream);
    }
    let tls = connection.downcast_ref::<TlsStream<TcpStream>>()?;
    let (stream, _session) = tls.get_ref();
    Some(stream)
}

/// Resolves once the client has closed its sending side. A handler must watch for that itself: actix-web does not
/// cancel the handler, because a client that half-closes may still expect its response.
pub async fn peer_closed(request: &HttpRequest) {
    loop {
        if let Some(state) = request.conn_data::<ConnectionState>()
            && net::has_peer_closed(&state.socket)
        {
            return;
        }
        sleep(CLOSE_POLL_INTERVAL).await;
    }
}

/// Exempts an upgraded connection from the age limit and from the wait at shutdown. Its handler sets other limits.
pub fn exempt_from_deadline(request: &HttpRequest) {
    if let Some(state) = request.conn_data::<ConnectionState>() {
        state.close_task.abort();
        *state.tracker.lock() = None;
    }
}

/// Returns the [`Arrival`] of a request whose headers were just read.
pub fn request_arrival(request: &HttpRequest) -> Arrival {
    let detector = pause::observe();
    match request.conn_data::<Arrival>() {
        Some(connection_arrival) => detector.request_arrival(*connection_arrival),
        None => detector.fresh_arrival(),
    }
}

/// Closes the connection after this response if it has exceeded its maximum age, or was open during a pause. The
/// `Connection: close` header makes the client reconnect, so no request is lost.
pub fn close_if_expired<B>(response: &mut ServiceResponse<B>) {
    let request = response.request();
    let is_too_old = request.conn_data::<ConnectionState>().is_some_and(|state| now() >= state.expires_at);
    let was_open_during_pause =
        request.conn_data::<Arrival>().is_some_and(|arrival| pause::observe().is_stale(*arrival));
    if is_too_old || was_open_during_pause {
        close_connection(response);
    }
}

/// Closes the connection after this response, unless the response upgrades the connection to another protocol.
pub fn close_connection<B>(response: &mut ServiceResponse<B>) {
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        response.response_mut().head_mut().set_connection_type(ConnectionType::Close);
    }
}
