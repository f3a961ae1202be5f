//! Helpers for calling the local web UIs (`client serve`, `client dashboard`) as a script or another local account
//! would.

use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::program::{Process, Program};

/// A process that serves a page. It is killed on drop.
pub struct PageServerProcess {
    /// The printed address, including the access code.
    pub address: String,
    _process: Process,
}

impl PageServerProcess {
    pub async fn start(command: Program) -> PageServerProcess {
        let process = command.spawn();
        let address = process.stdout_line("http://").await;
        PageServerProcess { address, _process: process }
    }

    /// Sends a POST request as the page's script would, and asserts that it succeeds.
    pub async fn post(&self, path: &str, body: Vec<u8>) -> reqwest::Response {
        let (address, code) = self.address.split_once('#').unwrap();
        let request = crate::http::client().post(format!("{address}api/{path}")).header("x-code", code);
        let response = request.header("content-type", "application/json").body(body).send().await.unwrap();
        assert!(response.status().is_success(), "{path}: {}", response.text().await.unwrap());
        response
    }

    pub async fn post_json(&self, path: &str, body: Value) -> Value {
        self.post(path, body.to_string().into()).await.json().await.unwrap()
    }

    pub async fn get(&self, path: &str) -> Value {
        let (address, code) = self.address.split_once('#').unwrap();
        let request = crate::http::client().get(format!("{address}api/{path}")).header("x-code", code);
        request.send().await.unwrap().error_for_status().unwrap().json().await.unwrap()
    }
}

/// Returns the status of a request whose path is sent exactly as given. HTTP libraries would normalize it.
pub async fn raw_status(host: &str, method: &str, path: &str, headers: &str) -> u16 {
    let mut stream = TcpStream::connect(host).await.unwrap();
    let request = format!("{method} {path} HTTP/1.1\r\nhost: {host}\r\ncontent-length: 0\r\n{headers}\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut status_line = [0; 12];
    stream.read_exact(&mut status_line).await.unwrap();
    str::from_utf8(&status_line[9..]).unwrap().parse().unwrap()
}

/// Returns variants of `path` with percent-encoding, doubled slashes and dot segments. `path` must start with a slash
/// followed by an alphabetic character.
pub fn path_variants(path: &str) -> Vec<String> {
    let encode = |text: &str| text.bytes().map(|byte| format!("%{byte:02x}")).collect::<String>();
    let (directory, last) = path.rsplit_once('/').unwrap();
    vec![
        path.to_owned(),
        format!("/{}{}", encode(&path[1..2]), &path[2..]),
        path.split('/').map(encode).collect::<Vec<_>>().join("/"),
        format!("/{}", path[1..].replace('/', "%2f")),
        format!("/{path}"),
        format!("{directory}//{last}"),
        format!("{path}/"),
        format!("/.{path}"),
        format!("/style.css/..{path}"),
        format!("/style.css/%2e%2e{path}"),
        format!("{directory}/x/../{last}"),
        format!("{path}/../../style.css"),
    ]
}

/// Asserts that every route registered in `source` requires the access code of the page at `address`, for every variant
/// of its path.
pub async fn assert_routes_require_code(address: &str, source: &str) {
    let (host, code) = address.trim_start_matches("http://").split_once("/#").unwrap();
    let routes: Vec<(&str, &str)> = source.split(".route(\"").skip(1).filter_map(|rest| rest.split_once('"')).collect();
    assert!(routes.len() >= 2, "no routes found in the source");
    for (route, rest) in routes {
        let method = if rest.split(".to(").next().unwrap().contains("post") { "POST" } else { "GET" };
        let path = format!("/api{route}");
        let status = raw_status(host, method, &path, &format!("x-code: {code}\r\n")).await;
        assert!(![403, 404, 405].contains(&status), "{method} {path} with the code: {status}");
        for path in path_variants(&path) {
            for headers in ["", "x-code: 00000000000000000000000000000000\r\n"] {
                assert_eq!(raw_status(host, method, &path, headers).await, 403, "{method} {path}");
            }
        }
    }
    for public in ["/", "/style.css", "/script.js"] {
        assert_eq!(raw_status(host, "GET", public, "").await, 200, "{public}");
    }
}
