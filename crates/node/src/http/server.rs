//! The HTTP server, and how long its connections live.
//!
//! The library limits the time for the head of each request, and the silence between two requests. But it waits without limit for the rest
//! of a chunked body that nobody reads. So each connection has an age limit. Past that, its next answer is the last one, and says so. At
//! twice that age it is cut in any case.

use std::any::Any;
use std::io;
use std::net::{Shutdown, TcpListener};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

use actix_tls::accept::rustls_0_23::TlsStream;
use actix_web::body::MessageBody;
use actix_web::dev::{ServerHandle, ServiceFactory, ServiceRequest, ServiceResponse};
use actix_web::http::{ConnectionType, StatusCode};
use actix_web::{App, Error, HttpRequest, HttpServer, rt};
use image_cloud_base::time::{Moment, now};
use parking_lot::Mutex;
use rustix::net::sockopt;
use rustls::ServerConfig;
use tokio::net::TcpStream;
use tokio::task::JoinHandle;
use tokio::time::sleep;

/// How long a new connection may stay silent, and how long the head of a request may take to arrive.
const HEAD_TIME: Duration = Duration::from_secs(5);

/// How long a connection may stay idle between two requests, and how long a client may leave an answer unread.
const IDLE_TIME: Duration = Duration::from_secs(75);

/// How long a finished connection stays open for a client that still sends. A client that is refused while it sends a large body reads the
/// refusal only after that. If the connection closed earlier, the refusal would be lost.
const DISCONNECT_TIME: Duration = Duration::from_secs(5);

/// How long answers may take to leave after the server was told to stop.
const SHUTDOWN_TIME: Duration = Duration::from_secs(2);

/// A running server. End it with [`stop`](Self::stop).
pub struct Server {
    handle: ServerHandle,
    /// Each connection holds a clone, so the number of clones tells how many are open.
    open: Arc<()>,
}

/// The limits of a server, as [`ServerSettings`](super::ServerSettings) explains them.
pub struct Bounds {
    pub threads: usize,
    pub connections: u32,
    pub connection_time: Duration,
}

impl Server {
    /// Starts a server. Each of its threads makes its own app with `app`. Call it inside an actor system.
    ///
    /// # Errors
    /// The system refused the listener.
    pub fn start<F, T, B>(
        listener: TcpListener,
        tls: Option<ServerConfig>,
        bounds: &Bounds,
        app: F,
    ) -> io::Result<Server>
    where
        F: Fn() -> App<T> + Clone + Send + 'static,
        T: ServiceFactory<ServiceRequest, Config = (), Response = ServiceResponse<B>, Error = Error, InitError = ()>
            + 'static,
        B: MessageBody + 'static,
    {
        let open = Arc::new(());
        let (of_connections, time) = (open.clone(), bounds.connection_time);
        let server = HttpServer::new(app)
            .workers(bounds.threads)
            .max_connections((bounds.connections as usize).div_ceil(bounds.threads))
            .keep_alive(IDLE_TIME)
            .client_request_timeout(HEAD_TIME)
            .client_disconnect_timeout(DISCONNECT_TIME)
            // Without this a short answer in two pieces takes one more round trip.
            .tcp_nodelay(true)
            .disable_signals()
            .shutdown_timeout(SHUTDOWN_TIME.as_secs())
            .on_connect(move |connection, data| {
                if let Some(life) = Life::begin(connection, time, of_connections.clone()) {
                    data.insert(life);
                }
            });
        let server = match tls {
            None => server.listen(listener)?,
            Some(tls) => server.listen_rustls_0_23(listener, tls)?,
        };
        let server = server.run();
        let handle = server.handle();
        rt::spawn(server);
        Ok(Server { handle, open })
    }

    /// Closes the port, and waits until the answers that are under way have left, for at most `SHUTDOWN_TIME`.
    pub async fn stop(self) {
        // Do not wait for this: the library checks only once a second whether all connections have ended.
        let _stopping = self.handle.stop(true);
        let end = now() + SHUTDOWN_TIME;
        while Arc::strong_count(&self.open) > OWN_COPIES && now() < end {
            sleep(Duration::from_millis(5)).await;
        }
    }
}

/// Clones of `open` that belong to no connection: one in [`Server`], and one from which the others are made.
const OWN_COPIES: usize = 2;

/// The age limit of one connection.
struct Life {
    old_from: Moment,
    ending: JoinHandle<()>,
    /// Held for as long as a server that stops must wait for this connection.
    open: Mutex<Option<Arc<()>>>,
}

impl Life {
    fn begin(connection: &dyn Any, time: Duration, open: Arc<()>) -> Option<Life> {
        let in_clear = connection.downcast_ref::<TcpStream>();
        let tls = || connection.downcast_ref::<TlsStream<TcpStream>>().map(|tls| tls.get_ref().0);
        let stream = in_clear.or_else(tls)?;
        // Without this, a client that stops reading but keeps the connection would also keep its place.
        let _ = sockopt::set_tcp_user_timeout(stream, IDLE_TIME.as_millis() as u32);
        let socket = std::net::TcpStream::from(stream.as_fd().try_clone_to_owned().ok()?);
        let ending = rt::spawn(async move {
            sleep(2 * time).await;
            // An error means that the connection has just ended.
            let _ = socket.shutdown(Shutdown::Both);
        });
        Some(Life { old_from: now() + time, ending, open: Mutex::new(Some(open)) })
    }
}

impl Drop for Life {
    fn drop(&mut self) {
        self.ending.abort();
    }
}

/// Exempts an upgraded connection from the age limit, and from the wait when the server stops. It has limits of its own.
pub fn keep(request: &HttpRequest) {
    if let Some(life) = request.conn_data::<Life>() {
        life.ending.abort();
        life.open.lock().take();
    }
}

/// Closes an old connection with this answer, and says so in the headers. The client sends its next request on a new connection, so none is
/// lost.
pub fn close_if_old<B>(response: &mut ServiceResponse<B>) {
    if response.request().conn_data::<Life>().is_some_and(|life| now() >= life.old_from) {
        close(response);
    }
}

/// Makes this answer the last one of its connection.
pub fn close<B>(response: &mut ServiceResponse<B>) {
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        response.response_mut().head_mut().set_connection_type(ConnectionType::Close);
    }
}
