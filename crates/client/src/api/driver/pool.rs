//! The client's connection pool. When this computer's address changes, its connections become half-open, and a request
//! that reused one would wait without an error.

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
    /// A computer without any address may get the same one back, and its connections then continue.
    fn is_replaced(&self) -> bool {
        route_source(self.remote).is_some_and(|source| source != self.local) && !is_local(self.local)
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
        if let Some(info) = response.extensions().get::<HttpInfo>().filter(|info| !info.local_addr().ip().is_loopback())
        {
            let (local, remote) = (info.local_addr().ip(), info.remote_addr().ip());
            self.routes.lock().insert(Route { url: url.clone(), local, remote });
        }
    }

    /// If this computer has lost an address from which it reached this node, discards the idle connections, and returns
    /// all nodes that it reached from there.
    pub(super) fn renew_if_moved(&self, url: &NodeUrl) -> Vec<NodeUrl> {
        let mut routes = self.routes.lock();
        let lost = routes.iter().find(|route| route.url == *url && route.is_replaced()).map(|route| route.local);
        let Some((lost, Ok(client))) = lost.map(|lost| (lost, build_http_client(&self.settings))) else {
            return Vec::new();
        };
        verbose!("this computer no longer has the address {lost}; reconnecting");
        *self.client.lock() = client;
        let urls = routes.iter().filter(|route| route.local == lost).map(|route| route.url.clone()).collect();
        routes.retain(|route| route.local != lost);
        urls
    }
}
