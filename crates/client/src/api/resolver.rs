//! Makes the HTTP client resolve names as the nodes do, so that a slow lookup outlives the attempt that started it.

use image_cloud_base::dns::{self, DnsLookupError};
use image_cloud_base::protocol::address::HostAndPort;
use reqwest::Url;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};

pub(super) struct Resolver;

/// The HTTP client sets the port itself.
pub(super) fn without_port(name: &str) -> HostAndPort {
    HostAndPort::Name(name.to_owned(), 0)
}

impl Resolve for Resolver {
    fn resolve(&self, name: Name) -> Resolving {
        Box::pin(async move { Ok(Box::new(dns::resolve(&without_port(name.as_str())).await?.into_iter()) as Addrs) })
    }
}

/// Returns an error if the URL's host name has not been resolved yet.
pub(super) fn pending_lookup(url: &str) -> Option<DnsLookupError> {
    dns::pending_lookup_error(&without_port(Url::parse(url).ok()?.host_str()?))
}
