//! Makes connections to a stopped local node fail within milliseconds. Windows would take two seconds to refuse them.
//!
//! [`fail_if_closed`] races each connection attempt against a check of the destination port. reqwest does not pass the
//! destination to that function, so [`send`] stores it in a task-local variable.

use std::error::Error;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use futures::FutureExt;
use futures::future::BoxFuture;
use image_cloud_base::platform::net;
use reqwest::{RequestBuilder, Response, Url};

type ConnectError = Box<dyn Error + Send + Sync>;

tokio::task_local! {
    /// The destination of the current request, or `None` if its host name needs a DNS lookup.
    static DESTINATION: Option<SocketAddr>;
}

/// Sends a request, and makes its destination available to [`fail_if_closed`].
pub(super) async fn send(request: RequestBuilder) -> reqwest::Result<Response> {
    let (client, request) = request.build_split();
    let request = request?;
    let destination = socket_address(request.url());
    DESTINATION.scope(destination, client.execute(request)).await
}

fn socket_address(url: &Url) -> Option<SocketAddr> {
    let ip: IpAddr = match url.host_str()? {
        "localhost" => Ipv4Addr::LOCALHOST.into(),
        host => host.trim_matches(['[', ']']).parse().ok()?,
    };
    Some((ip, url.port_or_known_default()?).into())
}

/// Wraps one of reqwest's connection attempts, so that it fails as soon as the destination is known to be a closed
/// port on this computer.
pub(super) fn fail_if_closed<T>(
    attempt: impl Future<Output = Result<T, ConnectError>> + Send + 'static,
) -> BoxFuture<'static, Result<T, ConnectError>> {
    let destination = DESTINATION.try_with(|destination| *destination).ok().flatten();
    let Some(address) = destination else { return attempt.boxed() };
    let rejection = async move {
        net::wait_until_unbound(address).await;
        // No socket is bound to the port, but the kernel may forward it elsewhere. In that case, `attempt` may have
        // connected already and be in its TLS handshake. So open a second connection, and fail only if that is refused.
        match net::connect(address).await {
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => error,
            // Never finish, so that `attempt` decides the result.
            _ => std::future::pending().await,
        }
    };
    async move {
        tokio::select! {
            biased;
            result = attempt => result,
            error = rejection => Err(error.into()),
        }
    }
    .boxed()
}
