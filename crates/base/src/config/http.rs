//! The `[http]` section: TLS mode, connection limits, and when clients need the admin token.

use image_cloud_protocol::address::HostAndPort;
use serde::{Deserialize, Serialize};

/// The `[http]` section.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct HttpConfig {
    /// TLS mode of the HTTP listener.
    pub tls: HttpTlsMode,
    /// Additional allowed `Host` header values, such as a proxy's hostname. The node's own hostname, IP addresses and
    /// `localhost` are always allowed.
    pub hosts: Vec<String>,
    /// Maximum number of concurrent client connections. Additional connections wait for a free slot.
    pub connections: u32,
    /// Timeout for receiving a request body, in seconds.
    pub upload_s: f64,
    /// Maximum connection age, in seconds. An older connection is closed after its next response, or unconditionally at
    /// twice this age.
    pub connection_s: f64,
    /// Drain period, in seconds. A stopping node reports "not ready" for this long, so that load balancers polling
    /// `/readyz` can remove it.
    pub drain_s: f64,
}

impl Default for HttpConfig {
    fn default() -> Self {
        HttpConfig {
            tls: HttpTlsMode::Auto,
            hosts: Vec::new(),
            connections: 12_288,
            upload_s: 60.0,
            connection_s: 300.0,
            drain_s: 2.5,
        }
    }
}

/// TLS mode of the HTTP listener. TLS uses the node's certificate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HttpTlsMode {
    /// Use TLS on all non-loopback addresses.
    #[default]
    Auto,
    /// Use TLS on all addresses. Loopback requests then also require the admin token.
    Always,
    /// Disable TLS, because a local proxy terminates it. Every request requires the admin token.
    Never,
}

impl HttpConfig {
    /// Returns whether `address` is served over TLS.
    pub fn is_tls(&self, address: &HostAndPort) -> bool {
        match self.tls {
            HttpTlsMode::Auto => !address.is_loopback(),
            HttpTlsMode::Always => true,
            HttpTlsMode::Never => false,
        }
    }

    /// Returns `http://HOST:PORT`, or `https://HOST:PORT` if `address` is served over TLS.
    pub fn url(&self, address: &HostAndPort) -> String {
        let scheme = if self.is_tls(address) { "https" } else { "http" };
        format!("{scheme}://{address}")
    }

    /// Returns whether all requests to `address` require the admin token. Admin requests require it regardless.
    pub fn needs_token(&self, address: &HostAndPort) -> bool {
        self.tls != HttpTlsMode::Auto || !address.is_loopback()
    }
}
