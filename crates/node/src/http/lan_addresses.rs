//! Translates node addresses for clients.
//!
//! With `--home`, all nodes run on one machine and also listen on its LAN addresses (`access.home`). The members still
//! reach each other over loopback addresses, which are useless on another machine. LAN clients therefore get the IP
//! address that they connected to, combined with the target node's port.

use std::net::SocketAddr;

use actix_web::{HttpRequest, web};
use image_cloud_protocol::address::HostAndPort;

use super::authorization::HttpAccessPolicy;
use crate::services::Node;

/// Maps a member's loopback address to its LAN equivalent, if the request arrived on a LAN listener.
pub fn to_lan_address(request: &HttpRequest, address: &str) -> Option<SocketAddr> {
    let access = request.app_data::<web::Data<HttpAccessPolicy>>()?;
    let local_ip = request.app_config().local_addr().ip();
    let address: HostAndPort = address.parse().ok()?;
    let arrived_on_lan = access.home.contains(&local_ip);
    if address.is_loopback() && arrived_on_lan { Some(SocketAddr::new(local_ip, address.port())) } else { None }
}

/// Rewrites `url`, the URL that members use, so that this client can reach it.
pub fn url_for_client(request: &HttpRequest, url: String) -> String {
    if let Some((_scheme, address)) = url.split_once("://")
        && let Some(lan_address) = to_lan_address(request, address)
    {
        return format!("https://{lan_address}");
    }
    url
}

/// Returns the members' TLS addresses that are reachable from other machines. Empty if all members are loopback-only.
pub fn external_addresses(node: &Node, access: &HttpAccessPolicy) -> Vec<HostAndPort> {
    let (loopback, remote): (Vec<_>, Vec<_>) = node.ledger.addresses().into_iter().partition(HostAndPort::is_loopback);
    let mut addresses = Vec::new();
    for &lan_ip in &access.home {
        for member in &loopback {
            addresses.push(SocketAddr::new(lan_ip, member.port()).into());
        }
    }
    addresses.extend(remote.into_iter().filter(|address| node.ledger.settings().http.is_tls(address)));
    addresses
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;
    use std::path::PathBuf;
    use std::sync::Arc;

    use actix_web::test::TestRequest;
    use image_cloud_base::config::secrets::AdminToken;
    use image_cloud_protocol::invitation::CertificateFingerprint;

    use super::*;
    use crate::services::AdminTokenStore;

    /// A loopback URL would point a LAN client at its own machine.
    #[test]
    fn lan_clients_never_get_loopback_urls() {
        let url_for = |lan_addresses: Vec<IpAddr>, url: &str| {
            let token =
                Arc::new(AdminTokenStore::open(PathBuf::new(), PathBuf::new(), AdminToken::generate().unwrap()));
            let ca_fingerprint = CertificateFingerprint::from_certificate(&[7]);
            let (cluster, token_file) = (String::new(), String::new());
            let access = HttpAccessPolicy {
                cluster,
                token,
                token_file,
                every_call: true,
                hosts: Vec::new(),
                home: lan_addresses,
                authority: ca_fingerprint,
            };
            let request = TestRequest::default().app_data(web::Data::new(access)).to_http_request();
            url_for_client(&request, url.to_owned())
        };
        // Treat the local address of actix's test requests as the LAN address.
        let local_ip = TestRequest::default().to_http_request().app_config().local_addr().ip();
        assert_eq!(url_for(vec![local_ip], "http://127.0.0.1:8002"), format!("https://{local_ip}:8002"));
        assert_eq!(
            url_for(vec![local_ip], "https://10.0.0.2:8001"),
            "https://10.0.0.2:8001",
            "routable addresses must be unchanged"
        );
        assert_eq!(url_for(Vec::new(), "http://127.0.0.1:8002"), "http://127.0.0.1:8002", "without --home");
    }
}
