//! The HTTP server and its connection lifetime limits.
//!
//! actix-web has timeouts for request headers and idle connections, but waits indefinitely for the rest of an unread
//! chunked body. Each connection therefore has a maximum age, after which its next response carries
//! `Connection: close`. At twice that age, it is closed unconditionally.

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

/// Timeout for the first byte on a new connection, and for receiving request headers.
const HEAD_TIME: Duration = Duration::from_secs(5);

/// Timeout between requests on a keep-alive connection, and for a client to read a response.
const IDLE_TIME: Duration = Duration::from_secs(75);

/// Linger time for a client that is still sending. A client whose large upload is rejected reads the error only after
/// it finishes sending, so closing earlier would lose the error.
const DISCONNECT_TIME: Duration = Duration::from_secs(5);

/// Grace period for in-flight responses during shutdown.
const SHUTDOWN_TIME: Duration = Duration::from_secs(2);

/// A running server. Shut it down with [`stop`](Self::stop).
pub struct Server {
    handle: ServerHandle,
    /// Cloned by each connection, so the reference count tracks the open connections.
    open: Arc<()>,
}

/// Resource limits of a server. See [`ServerSettings`](super::ServerSettings).
pub struct Bounds {
    pub threads: usize,
    pub connections: u32,
    pub connection_time: Duration,
}

impl Server {
    /// Starts a server that calls `app` once per worker thread. Must be called inside an actor system.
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
            // Without this, a short response sent in two writes costs an extra round trip.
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

    /// Closes the listener and waits up to `SHUTDOWN_TIME` for in-flight responses.
    pub async fn stop(self) {
        // Not awaited, because actix-web checks for closed connections only once per second.
        let _stopping = self.handle.stop(true);
        let end = now() + SHUTDOWN_TIME;
        while Arc::strong_count(&self.open) > OWN_COPIES && now() < end {
            sleep(Duration::from_millis(5)).await;
        }
    }
}

/// References to the connection tracker that belong to no connection: one in [`Server`] and one in the `on_connect`
/// callback.
const OWN_COPIES: usize = 2;

/// Enforces the maximum age of a connection.
struct Life {
    old_from: Moment,
    ending: JoinHandle<()>,
    /// Held while a graceful shutdown must wait for this connection.
    open: Mutex<Option<Arc<()>>>,
}

impl Life {
    fn begin(connection: &dyn Any, time: Duration, open: Arc<()>) -> Option<Life> {
        let in_clear = connection.downcast_ref::<TcpStream>();
        let tls = || connection.downcast_ref::<TlsStream<TcpStream>>().map(|tls| tls.get_ref().0);
        let stream = in_clear.or_else(tls)?;
        // Otherwise, a client that stops reading would hold its connection slot indefinitely.
        let _ = sockopt::set_tcp_user_timeout(stream, IDLE_TIME.as_millis() as u32);
        let socket = std::net::TcpStream::from(stream.as_fd().try_clone_to_owned().ok()?);
        let ending = rt::spawn(async move {
            sleep(2 * time).await;
            // An error means that the connection is already closed.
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

/// Exempts an upgraded connection from the age limit and from the wait at shutdown. It enforces its own limits.
pub fn keep(request: &HttpRequest) {
    if let Some(life) = request.conn_data::<Life>() {
        life.ending.abort();
        life.open.lock().take();
    }
}

/// Closes the connection after this response if it has exceeded its maximum age. The `Connection: close` header makes
/// the client reconnect, so no request is lost.
pub fn close_if_old<B>(response: &mut ServiceResponse<B>) {
    if response.request().conn_data::<Life>().is_some_and(|life| now() >= life.old_from) {
        close(response);
    }
}

/// Closes the connection after this response.
pub fn close<B>(response: &mut ServiceResponse<B>) {
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        response.response_mut().head_mut().set_connection_type(ConnectionType::Close);
    }
}
