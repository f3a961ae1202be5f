//! A bucket that responds as Amazon documents for S3, where SeaweedFS is more lenient or never fails.
//!
//! The bucket has a default retention period (Object Lock), so every upload needs a checksum. A test can also queue
//! the documented errors.

use std::collections::BTreeMap;
use std::sync::Arc;

use aws_lc_rs::digest::{SHA256, digest};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use parking_lot::Mutex;

use super::super::Bucket;
use super::TIMEOUTS;
use super::mock_server::{MockRequest, MockResponse, serve_bucket};

const CHECKSUM_HEADER: &str = "x-amz-checksum-sha256";

/// An error as Amazon sends it: a status, and the code in the body.
#[derive(Clone, Copy)]
pub struct AmazonError(pub u16, pub &'static str);

impl AmazonError {
    fn response(self) -> MockResponse {
        let AmazonError(status, code) = self;
        let declaration = r#"<?xml version="1.0" encoding="UTF-8"?>"#;
        MockResponse::new(status, format!("{declaration}\n<Error><Code>{code}</Code><Message>-</Message></Error>"))
    }
}

#[derive(Default)]
pub struct AmazonMock {
    /// The objects below the prefix.
    pub objects: BTreeMap<String, Vec<u8>>,
    /// Each error replaces the next request whose method and target contain the text.
    pub errors: Vec<(String, AmazonError)>,
    /// The method and target of each request.
    pub requests: Vec<String>,
    /// The parts of the only multipart upload, by their query.
    parts: BTreeMap<String, Vec<u8>>,
}

impl AmazonMock {
    pub async fn start() -> (Bucket, Arc<Mutex<AmazonMock>>) {
        let mock = Arc::new(Mutex::new(AmazonMock::default()));
        let served = mock.clone();
        let bucket = serve_bucket(TIMEOUTS, move |request| served.lock().respond(request)).await;
        (bucket, mock)
    }

    pub fn fail_next(&mut self, text: &str, error: AmazonError) {
        self.errors.push((text.to_owned(), error));
    }

    fn respond(&mut self, request: &MockRequest) -> MockResponse {
        self.requests.push(request.line.clone());
        if let Some(index) = self.errors.iter().position(|(text, _)| request.line.contains(text)) {
            let (_, error) = self.errors.remove(index);
            return error.response();
        }
        self.execute(request).unwrap_or_else(AmazonError::response)
    }

    fn execute(&mut self, request: &MockRequest) -> Result<MockResponse, AmazonError> {
        let (method, target) = request.line.split_once(' ').unwrap();
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let key = path.trim_start_matches("/photos/family/");
        match method {
            "GET" if query.contains("list-type=2") => Ok(self.list()),
            "GET" | "HEAD" => Ok(MockResponse::new(200, self.object(key)?)),
            "PUT" if query.contains("partNumber") => {
                let response = verify_checksum(request)?;
                self.parts.insert(query.to_owned(), request.body.clone());
                Ok(response)
            }
            "PUT" => match request.header("x-amz-copy-source") {
                Some(source) => self.copy(source.trim_start_matches("photos/family/"), key),
                None => self.put(key, request),
            },
            "POST" if query.starts_with("uploads") => {
                Ok(MockResponse::new(200, "<Result><UploadId>1</UploadId></Result>"))
            }
            "POST" => self.complete_upload(key, request),
            "DELETE" if query.contains("uploadId") => {
                self.parts.clear();
                Ok(MockResponse::new(204, ""))
            }
            "DELETE" => {
                self.objects.remove(key);
                Ok(MockResponse::new(204, ""))
            }
            _ => Err(AmazonError(405, "MethodNotAllowed")),
        }
    }

    fn object(&self, key: &str) -> Result<Vec<u8>, AmazonError> {
        self.objects.get(key).cloned().ok_or(AmazonError(404, "NoSuchKey"))
    }

    fn list(&self) -> MockResponse {
        let mut entries = String::new();
        for (key, content) in &self.objects {
            let details = format!("<Size>{}</Size><LastModified>2026-01-01T00:00:00Z</LastModified>", content.len());
            entries += &format!("<Contents><Key>family/{key}</Key>{details}</Contents>");
        }
        MockResponse::new(200, format!("<ListBucketResult>{entries}</ListBucketResult>"))
    }

    fn put(&mut self, key: &str, request: &MockRequest) -> Result<MockResponse, AmazonError> {
        let response = verify_checksum(request)?;
        if request.header("if-none-match").is_some() && self.objects.contains_key(key) {
            return Err(AmazonError(412, "PreconditionFailed"));
        }
        self.objects.insert(key.to_owned(), request.body.clone());
        Ok(response)
    }

    fn copy(&mut self, from: &str, to: &str) -> Result<MockResponse, AmazonError> {
        let content = self.object(from)?;
        self.objects.insert(to.to_owned(), content);
        Ok(MockResponse::new(200, "<CopyObjectResult><ETag>1</ETag></CopyObjectResult>"))
    }

    /// The request must repeat the checksum of each part.
    fn complete_upload(&mut self, key: &str, request: &MockRequest) -> Result<MockResponse, AmazonError> {
        let listed_parts = String::from_utf8_lossy(&request.body);
        if !self.parts.values().all(|part| listed_parts.contains(&checksum(part))) {
            return Err(AmazonError(400, "InvalidRequest"));
        }
        let parts: Vec<Vec<u8>> = std::mem::take(&mut self.parts).into_values().collect();
        self.objects.insert(key.to_owned(), parts.concat());
        Ok(MockResponse::new(200, "<CompleteMultipartUploadResult><ETag>1</ETag></CompleteMultipartUploadResult>"))
    }
}

/// Returns the response to an upload with a correct checksum, which repeats that checksum.
fn verify_checksum(request: &MockRequest) -> Result<MockResponse, AmazonError> {
    let claimed = request.header(CHECKSUM_HEADER).ok_or(AmazonError(400, "InvalidRequest"))?;
    if claimed != checksum(&request.body) {
        return Err(AmazonError(400, "BadDigest"));
    }
    Ok(MockResponse { headers: format!("{CHECKSUM_HEADER}: {claimed}\r\n"), ..MockResponse::new(200, "") })
}

fn checksum(content: &[u8]) -> String {
    BASE64_STANDARD.encode(digest(&SHA256, content))
}
