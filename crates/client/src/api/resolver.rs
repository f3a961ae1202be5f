//! Makes the HTTP client resolve names as the nodes do. A slow lookup continues after its request has timed out, so
//! that a later request can use the result.

use image_cloud_base::dns::{self, DnsLookupError};
use image_cloud_protocol::address::HostAndPort;
use reqwest::Url;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};

pub(super) struct Resolver;

/// Returns the address to resolve for a host name. Its port is 0, because the HTTP client sets the port itself.
pub(super) fn without_port(name: &str) -> HostAndPort {
    HostAndPort::Name(name.to_owned(), 0)
}

impl Resolve for Resolver {
    fn resolve(&self, name: Name) -> Resolving {
        Box::pin(async move {
            let addresses = dns::resolve(&without_port(name.as_str())).await?;
            Ok(Box::new(addresses.into_iter()) as Addrs)
        })
    }
}

/// Returns an error if the URL's host name has not been resolved yet.
pub(super) fn pending_lookup_error(url: &str) -> Option<DnsLookupError> {
    let url = Url::parse(url).ok()?;
    let host = url.host_str()?;
    dns::pending_lookup_error(&without_port(host))
}
