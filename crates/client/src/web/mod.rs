//! Local web UIs, served on loopback for the lifetime of the process.
//!
//! The printed URL carries an access code in its fragment, which browsers never send to a server. The page's script
//! adds the code to a header on each request (`common.js`), which prevents cross-site request forgery. Cookies are not
//! used because other servers on this machine would receive them. Each page consists of one HTML file, one style sheet
//! and one script with the modules that it imports, all embedded in the binary, and loads nothing from other hosts.

pub mod dashboard;
pub mod gallery;

use std::io;
use std::net::{Ipv4Addr, TcpListener};
use std::sync::Arc;

use actix_web::body::MessageBody;
use actix_web::dev::{ServerHandle, ServiceRequest, ServiceResponse};
use actix_web::http::header::{self, HeaderMap, HeaderName, HeaderValue};
use actix_web::middleware::{DefaultHeaders, Next, from_fn};
use actix_web::{App, Error, HttpResponse, HttpServer, Route, web};
use image_cloud_base::config::secrets::{SecretsError, random_bytes};
use image_cloud_base::task::spawn;
use parking_lot::Mutex;

const ACCESS_CODE_HEADER: &str = "x-code";
const JAVASCRIPT_TYPE: &str = "text/javascript; charset=utf-8";

/// The number of subsequent ports to try if the requested one is in use.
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
    /// Serves a page on loopback at `port`, falling back to the following ports if it is in use. Port 0 selects any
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
        let access = web::Data::new(PageAccessGuard { port: local_address.port(), code: code.clone() });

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
        spawn(async { _ = server.await });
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

/// Binds the first free loopback port, starting at `port`. Port 0 lets the system choose.
fn listen(port: u16) -> io::Result<TcpListener> {
    let ports = if port == 0 { 0..=0 } else { port..=port.saturating_add(MAX_PORT_FALLBACKS) };
    let mut last_error = io::Error::other("no port was tried");
    for port in ports {
        match TcpListener::bind((Ipv4Addr::LOCALHOST, port)) {
            Ok(listener) => return Ok(listener),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

struct PageAccessGuard {
    port: u16,
    code: String,
}

impl PageAccessGuard {
    /// Rejects requests that may originate from another site.
    fn check_origin(&self, headers: &HeaderMap) -> Result<(), &'static str> {
        let header_value = |name: HeaderName| headers.get(name).map(HeaderValue::as_bytes);
        let allowed_hosts = ["127.0.0.1", "localhost"].map(|host| format!("{host}:{}", self.port));
        // Prevents DNS rebinding: another site can point its own host name at this machine.
        if !allowed_hosts.iter().any(|host| header_value(header::HOST) == Some(host.as_bytes())) {
            return Err("unknown host name; hint: open the URL printed in the terminal");
        }
        let is_allowed = |origin: &[u8]| allowed_hosts.iter().any(|host| origin == format!("http://{host}").as_bytes());
        if let Some(origin) = header_value(header::ORIGIN)
            && !is_allowed(origin)
        {
            return Err("cross-origin requests are not allowed");
        }
        Ok(())
    }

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
    access: web::Data<PageAccessGuard>,
    request: ServiceRequest,
    next: Next<impl MessageBody + 'static>,
) -> Result<ServiceResponse<impl MessageBody>, Error> {
    call_if_allowed(access.check_origin(request.headers()), request, next).await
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
    use super::*;

    fn headers(fields: &[(&'static str, &str)]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for (name, value) in fields {
            headers.insert(HeaderName::from_static(name), HeaderValue::from_str(value).unwrap());
        }
        headers
    }

    #[test]
    fn foreign_origin_and_wrong_code_are_rejected() {
        let access = PageAccessGuard { port: 7001, code: "abc".to_owned() };
        let host = ("host", "127.0.0.1:7001");
        for fields in [vec![host], vec![("host", "localhost:7001"), ("origin", "http://localhost:7001")]] {
            assert_eq!(access.check_origin(&headers(&fields)), Ok(()));
        }
        for fields in [
            vec![],
            vec![("host", "127.0.0.1:7002")],
            vec![("host", "evil.example:7001")],
            vec![host, ("origin", "http://evil.example")],
            vec![host, ("origin", "null")],
        ] {
            assert!(access.check_origin(&headers(&fields)).is_err(), "{fields:?}");
        }
        assert_eq!(access.check_code(&headers(&[(ACCESS_CODE_HEADER, "abc")])), Ok(()));
        assert!(
            access.check_code(&headers(&[(ACCESS_CODE_HEADER, "abd")])).is_err()
                && access.check_code(&headers(&[])).is_err()
        );
    }
}
