//! An HTTP server on loopback, against which tests run the real S3 client.

use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};

use super::super::Bucket;
use super::*;

/// The status of a response that never comes.
pub const SILENCE: u16 = 0;

pub struct MockRequest {
    /// The method and target, e.g. `GET /photos/family/cluster.id`.
    pub line: String,
    head: String,
    pub body: Vec<u8>,
}

impl MockRequest {
    pub fn header(&self, name: &str) -> Option<&str> {
        self.head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
    }
}

pub struct MockResponse {
    pub status: u16,
    /// Further header lines, each with its line break.
    pub headers: String,
    pub body: Vec<u8>,
}

impl MockResponse {
    pub fn new(status: u16, body: impl Into<Vec<u8>>) -> MockResponse {
        MockResponse { status, headers: String::new(), body: body.into() }
    }
}

type Handler = dyn FnMut(&MockRequest) -> MockResponse + Send;

/// Connects to `s3://photos/family` on a new server, which stops with the test's runtime.
pub async fn serve_bucket(
    timeouts: Timeouts,
    handler: impl FnMut(&MockRequest) -> MockResponse + Send + 'static,
) -> Bucket {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    let handler: Arc<Mutex<Handler>> = Arc::new(Mutex::new(handler));
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(serve(stream, handler.clone()));
        }
    });
    let variable = |name: &str| match name {
        "AWS_ENDPOINT_URL" => Some(endpoint.clone()),
        "AWS_ALLOW_HTTP" => Some("true".to_owned()),
        "AWS_ACCESS_KEY_ID" | "AWS_SECRET_ACCESS_KEY" => Some("dummy".to_owned()),
        _ => None,
    };
    // An explicit proxy that excludes the server overrides any proxy in the environment.
    let builder = configure(variable, timeouts).unwrap().with_proxy_url(&endpoint).with_proxy_excludes("127.0.0.1");
    let url = "s3://photos/family".parse().unwrap();
    let runtime = Handle::current();
    let client = Arc::new(S3Client::new(builder, &url, &runtime, timeouts).unwrap());
    Bucket { url: Arc::new(url), client, runtime, state: Arc::default() }
}

async fn serve(stream: TcpStream, handler: Arc<Mutex<Handler>>) -> io::Result<()> {
    let mut stream = BufReader::new(stream);
    let mut head = String::new();
    while stream.read_line(&mut head).await? > 2 {}
    let Some((line, _)) = head.split_once(" HTTP/") else { return Ok(()) };
    let mut request = MockRequest { line: line.to_owned(), head, body: Vec::new() };
    request.body = vec![0; request.header("content-length").map_or(0, |length| length.parse().unwrap())];
    stream.read_exact(&mut request.body).await?;

    let MockResponse { status, headers, body } = handler.lock()(&request);
    if status == SILENCE {
        return stream.read_u8().await.map(drop);
    }
    let common = "connection: close\r\netag: \"1\"\r\nlast-modified: Thu, 01 Jan 2026 00:00:00 GMT";
    let head = format!("HTTP/1.1 {status} -\r\n{common}\r\n{headers}content-length: {}\r\n\r\n", body.len());
    let mut response = head.into_bytes();
    if !request.line.starts_with("HEAD") {
        response.extend(body);
    }
    stream.write_all(&response).await
}
