//! Translates node addresses for clients.
//!
//! With `--home`, members reach each other over loopback addresses, which are useless on another machine. LAN clients
//! get the IP address that they connected to, combined with the target node's port.

use std::net::SocketAddr;

use actix_web::{HttpRequest, web};
use image_cloud_base::protocol::address::Address;

use super::authorization::Access;
use crate::services::Node;

/// Maps a member's loopback address to its LAN equivalent, if the request arrived on a LAN listener.
pub fn at_home(request: &HttpRequest, address: &str) -> Option<SocketAddr> {
    let access = request.app_data::<web::Data<Access>>()?;
    let own = request.app_config().local_addr().ip();
    let address = address.parse::<Address>().ok().filter(Address::is_loopback)?;
    access.home.contains(&own).then(|| SocketAddr::new(own, address.port()))
}

/// Rewrites `url`, the URL that members use, so that this client can reach it.
pub fn for_caller(request: &HttpRequest, url: String) -> String {
    let there = url.split_once("://").and_then(|(_, address)| at_home(request, address));
    there.map_or(url, |there| format!("https://{there}"))
}

/// Returns the members' TLS addresses that are reachable from other machines. Empty if all members are loopback-only.
pub fn for_other_machines(node: &Node, access: &Access) -> Vec<Address> {
    let (here, elsewhere): (Vec<_>, Vec<_>) = node.ledger.addresses().into_iter().partition(Address::is_loopback);
    let ports = || here.iter().map(Address::port);
    let at_home = access.home.iter().flat_map(|home| ports().map(|port| SocketAddr::new(*home, port).into()));
    at_home.chain(elsewhere.into_iter().filter(|address| node.ledger.rules.is_tls(address))).collect()
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;
    use std::path::PathBuf;
    use std::sync::Arc;

    use actix_web::test::TestRequest;
    use image_cloud_base::config::secrets::AdminToken;
    use image_cloud_base::protocol::invitation::Fingerprint;
    use rustls::pki_types::CertificateDer;

    use super::*;
    use crate::http::TokenFile;

    /// A loopback URL would point a LAN client at its own machine.
    #[test]
    fn callers_from_the_home_network_get_no_loopback_address() {
        let url_for = |home: Vec<IpAddr>, url: &str| {
            let token = Arc::new(TokenFile::new(PathBuf::new(), AdminToken::fresh().unwrap()));
            let authority = Fingerprint::of(&CertificateDer::from(vec![7]));
            let (cluster, token_file) = (String::new(), String::new());
            let access = Access { cluster, token, token_file, every_call: true, hosts: Vec::new(), home, authority };
            let request = TestRequest::default().app_data(web::Data::new(access)).to_http_request();
            for_caller(&request, url.to_owned())
        };
        // Treat the local address of actix's test requests as the LAN address.
        let own = TestRequest::default().to_http_request().app_config().local_addr().ip();
        assert_eq!(url_for(vec![own], "http://127.0.0.1:8002"), format!("https://{own}:8002"));
        assert_eq!(url_for(vec![own], "https://10.0.0.2:8001"), "https://10.0.0.2:8001", "found from everywhere");
        assert_eq!(url_for(Vec::new(), "http://127.0.0.1:8002"), "http://127.0.0.1:8002", "without --home");
    }
}
