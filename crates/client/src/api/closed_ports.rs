//! Makes connections to a stopped local node fail within milliseconds. Windows would take two seconds to refuse them.

use std::error::Error;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use futures::FutureExt;
use futures::future::BoxFuture;
use image_cloud_base::platform::net;
use reqwest::{RequestBuilder, Response, Url};

type ConnectError = Box<dyn Error + Send + Sync>;

tokio::task_local! {
    /// The destination of the current request. reqwest hides it from connector layers.
    static DESTINATION: Option<SocketAddr>;
}

/// Sends a request, and makes its destination available to [`fail_if_closed`].
pub(super) async fn send(request: RequestBuilder) -> reqwest::Result<Response> {
    let (client, request) = request.build_split();
    let request = request?;
    DESTINATION.scope(socket_address(request.url()), client.execute(request)).await
}

fn socket_address(url: &Url) -> Option<SocketAddr> {
    let ip: IpAddr = match url.host_str()? {
        "localhost" => Ipv4Addr::LOCALHOST.into(),
        host => host.trim_matches(['[', ']']).parse().ok()?,
    };
    Some((ip, url.port_or_known_default()?).into())
}

/// Wraps one of reqwest's connection attempts, so that it fails as soon as its local port is known to be closed.
pub(super) fn fail_if_closed<T>(
    attempt: impl Future<Output = Result<T, ConnectError>> + Send + 'static,
) -> BoxFuture<'static, Result<T, ConnectError>> {
    let Ok(Some(address)) = DESTINATION.try_with(|address| *address) else { return attempt.boxed() };
    let refusal = async move {
        net::wait_until_unbound(address).await;
        // The kernel can forward a port to which no socket is bound, so the attempt may have connected and be in its
        // TLS handshake. Only a refused connection proves that the port is closed.
        match net::connect(address).await {
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => error,
            _ => std::future::pending().await,
        }
    };
    async move {
        tokio::select! {
            biased;
            result = attempt => result,
            error = refusal => Err(error.into()),
        }
    }
    .boxed()
}
