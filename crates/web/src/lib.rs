//! Local web UIs, served on loopback for the lifetime of the process.
//!
//! The printed URL carries an access code in its fragment, which browsers never send to a server. The page's script
//! adds the code to a header on each request (`common.js`), which prevents cross-site request forgery. Cookies are not
//! used because other servers on this machine would receive them. Each page consists of one HTML file, one style sheet
//! and one script with the modules that it imports, all embedded in the binary, and loads nothing from other hosts.

#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

pub mod dashboard;
pub mod gallery;
#[cfg(test)]
#[path = "../../client/src/test_fixtures.rs"]
#[allow(dead_code, reason = "the client's tests use the rest")]
mod test_fixtures;

use std::io;
use std::net::{Ipv4Addr, TcpListener};
use std::sync::Arc;

use actix_web::body::MessageBody;
use actix_web::dev::{ServerHandle, ServiceRequest, ServiceResponse};
use actix_web::http::header::{self, HeaderMap};
use actix_web::middleware::{DefaultHeaders, Next, from_fn};
use actix_web::{App, Error, HttpResponse, HttpServer, Route, web};
use image_cloud_base::config::secrets::{SecretsError, random_bytes};
use image_cloud_base::task::spawn_server;
use parking_lot::Mutex;

const ACCESS_CODE_HEADER: &str = "x-code";
const JAVASCRIPT_TYPE: &str = "text/javascript; charset=utf-8";

/// Host names that no other site can have.
const LOOPBACK_NAMES: [&str; 3] = ["127.0.0.1", "localhost", "[::1]"];

/// The number of subsequent ports to try if the requested one is in use. They are easier to remember than the
/// system's choice, which comes last.
const MAX_PORT_FALLBACKS: u16 = 20;

/// The Content Security Policy: resources must come from this server, except that images may also use `blob:` and
/// `data:` URLs.
const CSP: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' blob: data:; connect-src 'self'; \
     form-action 'none'; base-uri 'none'; frame-ancestors 'none'";

/// Adds a page's routes. Boxed, so that the HTTP server is compiled once rather than for each page.
type ApiRoutes = Box<dyn Fn(&mut web::ServiceConfig) + Send>;

/// A page's static assets.
#[derive(Clone, Copy, Debug)]
pub struct PageAssets {
    /// `/`, which references `style.css` and `script.js`.
    pub html: &'static str,
    /// `/style.css`.
    pub style: &'static str,
    /// `/script.js`, an ES module.
    pub script: &'static str,
}

/// Serves a page until dropped.
#[derive(Debug)]
pub struct WebPageServer {
    /// The URL to open, including the access code.
    pub address: String,
    handle: ServerHandle,
}

impl WebPageServer {
    /// Serves a page on loopback at `port`, or at another free port if that one is in use. Port 0 selects any
    /// free port. The routes that `api` adds are mounted under `/api/` and require the access code.
    ///
    /// # Errors
    /// Fails if no port is free or the system RNG is unavailable.
    pub fn open<F>(port: u16, assets: PageAssets, api: F) -> io::Result<WebPageServer>
    where
        F: Fn(&mut web::ServiceConfig) + Clone + Send + 'static,
    {
        WebPageServer::open_with_modules(port, assets, &[], Box::new(api))
    }

    /// Like [`open`](Self::open), and also serves the ES modules that the script imports, given as path and source.
    fn open_with_modules(
        port: u16,
        assets: PageAssets,
        modules: &'static [(&'static str, &'static str)],
        api: ApiRoutes,
    ) -> io::Result<WebPageServer> {
        let listener = listen(port)?;
        let local_address = listener.local_addr()?;
        let bytes: [u8; 16] = random_bytes().map_err(|error: SecretsError| io::Error::other(error.to_string()))?;
        let code = data_encoding::HEXLOWER.encode(&bytes);
        let access = web::Data::new(PageAccessGuard { code: code.clone() });

        // The server requires an app factory that is `Clone` and `Send`, but the boxed routes cannot be cloned. They
        // are therefore shared through an `Arc`, which is `Send` only with the mutex.
        let api = Arc::new(Mutex::new(api));
        let app_factory = move || {
            let api_scope = web::scope("/api").configure(&*api.lock());
            // Deny by default: this scope matches every request that is not for an asset, however its path is spelled.
            let protected_scope = web::scope("").wrap(from_fn(require_code)).service(api_scope);
            App::new()
                .app_data(access.clone())
                .wrap(from_fn(require_same_origin))
                .wrap(security_headers())
                .route("/", asset_route(assets.html, "text/html; charset=utf-8"))
                .route("/style.css", asset_route(assets.style, "text/css; charset=utf-8"))
                .configure(|config| {
                    config.route("/script.js", asset_route(assets.script, JAVASCRIPT_TYPE));
                    for &(path, source) in modules {
                        config.route(path, asset_route(source, JAVASCRIPT_TYPE));
                    }
                })
                .service(protected_scope)
        };
        let server =
            HttpServer::new(app_factory).workers(1).disable_signals().shutdown_timeout(1).listen(listener)?.run();
        let handle = server.handle();
        spawn_server(server)?;
        Ok(WebPageServer { address: format!("http://{local_address}/#{code}"), handle })
    }
}

impl Drop for WebPageServer {
    fn drop(&mut self) {
        // `stop` signals the server immediately. Its future only waits for the shutdown, so it can be dropped.
        let is_graceful = false;
        drop(self.handle.stop(is_graceful));
    }
}

fn asset_route(body: &'static str, content_type: &'static str) -> Route {
    web::get().to(move || async move { HttpResponse::Ok().content_type(content_type).body(body) })
}

fn security_headers() -> DefaultHeaders {
    DefaultHeaders::new()
        .add((header::CONTENT_SECURITY_POLICY, CSP))
        .add((header::X_CONTENT_TYPE_OPTIONS, "nosniff"))
        .add((header::REFERRER_POLICY, "no-referrer"))
        .add((header::CACHE_CONTROL, "no-store"))
}

/// Binds `port` on loopback, or else one of the next ports, or else any free port. Port 0 lets the system choose.
fn listen(port: u16) -> io::Result<TcpListener> {
    if port != 0 {
        for candidate in port..=port.saturating_add(MAX_PORT_FALLBACKS) {
            if let Ok(listener) = TcpListener::bind((Ipv4Addr::LOCALHOST, candidate)) {
                return Ok(listener);
            }
        }
    }
    TcpListener::bind((Ipv4Addr::LOCALHOST, 0))
}

/// Rejects requests that may originate from another site.
fn check_origin(headers: &HeaderMap) -> Result<(), &'static str> {
    let host = headers.get(header::HOST).and_then(|host| host.to_str().ok()).unwrap_or_default();
    // Prevents DNS rebinding: another site can point its own host name at this machine.
    if !is_loopback_host(host) {
        return Err(
            "unknown host name; hint: open the URL printed in the terminal, or use localhost with a forwarded port",
        );
    }
    // Here the port counts, because a page on another port of the browser's computer belongs to another program.
    let own_origin = format!("http://{host}");
    if let Some(origin) = headers.get(header::ORIGIN)
        && origin.as_bytes() != own_origin.as_bytes()
    {
        return Err("cross-origin requests are not allowed");
    }
    Ok(())
}

/// Accepts any port. Behind `ssh -L 8080:localhost:7010`, the browser names port 8080, which the server cannot know.
fn is_loopback_host(host: &str) -> bool {
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.parse::<u16>().is_ok() => name,
        _ => host,
    };
    LOOPBACK_NAMES.contains(&name)
}

struct PageAccessGuard {
    code: String,
}

impl PageAccessGuard {
    fn check_code(&self, headers: &HeaderMap) -> Result<(), &'static str> {
        // Compare hashes rather than the codes, because BLAKE3 hashes are compared in constant time.
        let received = headers.get(ACCESS_CODE_HEADER).map(|code| blake3::hash(code.as_bytes()));
        let expected = blake3::hash(self.code.as_bytes());
        if received != Some(expected) {
            return Err("the access code is missing or outdated; hint: open the URL printed in the terminal");
        }
        Ok(())
    }
}

async fn require_same_origin(
    request: ServiceRequest,
    next: Next<impl MessageBody + 'static>,
) -> Result<ServiceResponse<impl MessageBody>, Error> {
    call_if_allowed(check_origin(request.headers()), request, next).await
}

async fn require_code(
    access: web::Data<PageAccessGuard>,
    request: ServiceRequest,
    next: Next<impl MessageBody + 'static>,
) -> Result<ServiceResponse<impl MessageBody>, Error> {
    call_if_allowed(access.check_code(request.headers()), request, next).await
}

async fn call_if_allowed(
    check: Result<(), &'static str>,
    request: ServiceRequest,
    next: Next<impl MessageBody + 'static>,
) -> Result<ServiceResponse<impl MessageBody>, Error> {
    match check {
        Ok(()) => Ok(next.call(request).await?.map_into_left_body()),
        Err(reason) => Ok(request.into_response(HttpResponse::Forbidden().body(reason)).map_into_right_body()),
    }
}

#[cfg(test)]
mod tests {
    use actix_web::http::header::{HeaderName, HeaderValue};

    use super::*;

    fn headers(fields: &[(&'static str, &str)]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for (name, value) in fields {
            headers.insert(HeaderName::from_static(name), HeaderValue::from_str(value).unwrap());
        }
        headers
    }

    #[test]
    fn request_needs_a_loopback_name_on_any_port_and_its_own_origin() {
        let with_ports = |name: &str| ["", ":7010", ":8080"].map(|port| format!("{name}{port}"));
        let local = ["127.0.0.1", "localhost", "[::1]"].map(with_ports).concat();
        let foreign_names = ["", "evil.example", "localhost.example", "127.0.0.1.example", "localhost:1@a.example"];
        let hosts = [local.clone(), foreign_names.map(with_ports).concat()].concat();
        for host in &hosts {
            let is_local = local.contains(host);
            assert_eq!(check_origin(&headers(&[("host", host)])).is_ok(), is_local, "{host}");
            assert!(check_origin(&headers(&[("host", host), ("origin", "null")])).is_err(), "{host}");
            for sender in &hosts {
                let request = headers(&[("host", host), ("origin", &format!("http://{sender}"))]);
                assert_eq!(check_origin(&request).is_ok(), is_local && sender == host, "{sender} to {host}");
            }
        }
        assert!(check_origin(&headers(&[])).is_err());
    }

    #[test]
    fn every_page_gets_a_port_although_all_ask_for_the_same() {
        let first = listen(0).unwrap();
        let port = first.local_addr().unwrap().port();
        let others: io::Result<Vec<_>> = (0..=MAX_PORT_FALLBACKS).map(|_| listen(port)).collect();
        assert!(others.unwrap().iter().all(|listener| listener.local_addr().unwrap().ip().is_loopback()));
    }

    #[test]
    fn wrong_code_is_rejected() {
        let access = PageAccessGuard { code: "abc".to_owned() };
        assert_eq!(access.check_code(&headers(&[(ACCESS_CODE_HEADER, "abc")])), Ok(()));
        assert!(
            access.check_code(&headers(&[(ACCESS_CODE_HEADER, "abd")])).is_err()
                && access.check_code(&headers(&[])).is_err()
        );
    }
}
