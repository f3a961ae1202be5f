//! The client's connection pool. When this computer's address changes, its connections become half-open, and a request
//! that reused one would wait without an error. The pool therefore records the local address of its connections, and
//! discards them once that address is gone.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use hyper_util::client::legacy::connect::HttpInfo;
use image_cloud_base::platform::net::{is_local, route_source};
use parking_lot::Mutex;
use reqwest::{Client, Response};

use crate::api::client_core::NodeUrl;
use crate::api::error::ClientError;
use crate::api::http::build_http_client;
use crate::api::settings::ClientSettings;

/// The two ends of a connection that has carried a response.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Route {
    url: NodeUrl,
    local: IpAddr,
    remote: IpAddr,
}

impl Route {
    /// Whether this computer has lost the local address, and now reaches the node from another one. Merely being
    /// offline does not count: the computer may get the same address back, and its connections then continue.
    fn is_obsolete(&self) -> bool {
        let uses_other_address = route_source(self.remote).is_some_and(|source| source != self.local);
        uses_other_address && !is_local(self.local)
    }
}

pub(crate) struct ConnectionPool {
    settings: Arc<ClientSettings>,
    client: Mutex<Client>,
    routes: Mutex<BTreeSet<Route>>,
}

impl ConnectionPool {
    pub fn new(settings: Arc<ClientSettings>) -> Result<ConnectionPool, ClientError> {
        Ok(ConnectionPool { client: Mutex::new(build_http_client(&settings)?), routes: Mutex::default(), settings })
    }

    pub fn client(&self) -> Client {
        self.client.lock().clone()
    }

    pub(super) fn record_route(&self, url: &NodeUrl, response: &Response) {
        let Some(info) = response.extensions().get::<HttpInfo>() else { return };
        let local = info.local_addr().ip();
        let remote = info.remote_addr().ip();
        if !local.is_loopback() {
            self.routes.lock().insert(Route { url: url.clone(), local, remote });
        }
    }

    /// If this computer has lost an address from which it reached this node, discards the idle connections, and returns
    /// all nodes that it reached from there.
    pub(super) fn reconnect_if_address_changed(&self, url: &NodeUrl) -> Vec<NodeUrl> {
        let mut routes = self.routes.lock();
        let Some(obsolete) = routes.iter().find(|route| route.url == *url && route.is_obsolete()) else {
            return Vec::new();
        };
        let lost_address = obsolete.local;
        let Ok(client) = build_http_client(&self.settings) else { return Vec::new() };

        verbose!("this computer no longer has the address {lost_address}; reconnecting");
        // The HTTP client owns the idle connections, so replacing it discards them.
        *self.client.lock() = client;
        let urls = routes.iter().filter(|route| route.local == lost_address).map(|route| route.url.clone()).collect();
        routes.retain(|route| route.local != lost_address);
        urls
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::net::{Ipv4Addr, TcpListener, TcpStream};
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::thread;

    use tokio::runtime::Handle;

    use super::*;
    use crate::api::client_core::{Recovery, RetryRules};
    use crate::api::driver::Driver;
    use crate::api::error::NodeRequestError;
    use crate::api::http;

    const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
    /// Reserved for documentation, so that no computer has it.
    const LOST_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(203, 0, 113, 77));

    /// Starts a server that responds to each request with the number of its connection.
    fn start_server() -> NodeUrl {
        let listener = TcpListener::bind((LOOPBACK, 0)).unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        thread::spawn(move || {
            for (number, stream) in listener.incoming().flatten().enumerate() {
                thread::spawn(move || serve(&stream, number));
            }
        });
        url.into()
    }

    fn serve(mut stream: &TcpStream, number: usize) -> std::io::Result<()> {
        let response = format!("HTTP/1.1 200 OK\r\ncontent-length: 8\r\n\r\n{number:8}");
        for line in BufReader::new(stream).lines() {
            if line?.is_empty() {
                stream.write_all(response.as_bytes())?;
            }
        }
        Ok(())
    }

    async fn connection_number(pool: &ConnectionPool, url: &str) -> Result<usize, NodeRequestError> {
        http::send_for_json(pool.client().get(url)).await
    }

    #[tokio::test]
    async fn waiting_call_continues_on_a_new_connection_after_an_address_change() {
        let url = start_server();
        let settings = Arc::new(ClientSettings::new(vec![url.parse().unwrap()], 1));
        let rules = RetryRules::new(&settings, |_| Recovery::Fail);
        let driver = Driver::start(settings, Handle::current()).unwrap();
        let pool = &driver.pool;
        // A probe takes one of the idle connections, so there must be several.
        let requests = (0..4).map(|_| connection_number(pool, &url));
        let old_connections = futures::future::try_join_all(requests).await.unwrap();

        pool.routes.lock().insert(Route { url: url.clone(), local: LOOPBACK, remote: LOOPBACK });
        assert!(pool.reconnect_if_address_changed(&url).is_empty(), "the address has not changed yet");
        pool.routes.lock().insert(Route { url: url.clone(), local: LOST_ADDRESS, remote: LOOPBACK });
        let is_half_open = &AtomicBool::new(true);
        let send = |url: NodeUrl| async move {
            if is_half_open.swap(false, Ordering::Relaxed) {
                std::future::pending::<()>().await;
            }
            connection_number(pool, &url).await
        };
        let (_, connection) = driver.request(rules, None, send).await.unwrap();
        assert!(!old_connections.contains(&connection), "connection {connection} was reused");
        assert!(pool.reconnect_if_address_changed(&url).is_empty(), "one change should cause one reconnection");
    }
}
