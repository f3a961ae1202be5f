//! Opens share links over HTTP, as the share page does.

use std::collections::BTreeMap;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use image_cloud_base::identity::{BlobKey, ShareLinkSecret};
use image_cloud_protocol::id::{ImageId, RequestId};
use image_cloud_protocol::problem_details::ProblemDetails;
use image_cloud_protocol::share_links::{ShareLinkViewRequest, ShareLinkViewResponse, ShareLinkVisitorInfo};
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::{SharingFixture, WAIT_TIMEOUT, wait_for};

/// An HTTP client for one share link, standing in for the share page.
pub struct ShareLinkClient {
    http: reqwest::Client,
    secret: ShareLinkSecret,
    /// Each node's share link base URL.
    node_urls: Vec<String>,
}

impl ShareLinkClient {
    pub fn new(fixture: &SharingFixture, url: &str) -> ShareLinkClient {
        let secret = ShareLinkSecret::parse(url.trim().split_once('#').unwrap().1).unwrap();
        let port = |node| fixture.cluster.http_address(node).port() + 2000;
        let node_urls =
            fixture.cluster.running().into_iter().map(|node| format!("http://127.0.0.1:{}", port(node))).collect();
        ShareLinkClient { http: crate::http::builder().timeout(WAIT_TIMEOUT).build().unwrap(), secret, node_urls }
    }

    /// Opens `url` at its own address, such as that of a proxy.
    pub fn with_client(http: reqwest::Client, url: &str) -> ShareLinkClient {
        let (base_url, secret) = url.trim().split_once("/#").unwrap();
        ShareLinkClient { http, secret: ShareLinkSecret::parse(secret).unwrap(), node_urls: vec![base_url.to_owned()] }
    }

    async fn send<T: DeserializeOwned>(&self, request: reqwest::RequestBuilder) -> Option<Result<T, ProblemDetails>> {
        let token = BASE64_STANDARD.encode(self.secret.token());
        let response = request.header("authorization", format!("Image-Cloud-Link {token}")).send().await.ok()?;
        let (status_code, body) = (response.status(), response.bytes().await.ok()?);
        Some(match status_code.is_success() {
            true => Ok(serde_json::from_slice(&body).unwrap()),
            false => Err(ProblemDetails::read(&body, status_code.as_u16()).unwrap()),
        })
    }

    pub async fn status(&self) -> Result<ShareLinkVisitorInfo, ProblemDetails> {
        self.send(self.http.get(format!("{}/look", self.node_urls[0]))).await.unwrap()
    }

    pub async fn fetch_blob(&self, hash: &str) -> Vec<u8> {
        let token = BASE64_STANDARD.encode(self.secret.token());
        let request = self.http.get(format!("{}/kept/{hash}", self.node_urls[1 % self.node_urls.len()]));
        let response = request.header("authorization", format!("Image-Cloud-Link {token}")).send().await.unwrap();
        response.bytes().await.unwrap().to_vec()
    }

    pub async fn list(&self) -> Value {
        let list = self.fetch_blob(&self.status().await.unwrap().list.to_string()).await;
        serde_json::from_slice(&self.secret.list_key().open_with_nonce(&list).unwrap()).unwrap()
    }

    /// Returns the base64-encoded header of the link's only image.
    pub async fn header(&self) -> String {
        self.header_of(&self.list().await["pictures"][0]).await
    }

    /// Returns the base64-encoded header of an entry in the link's list.
    pub async fn header_of(&self, image: &Value) -> String {
        let key = BASE64_STANDARD.decode(image["key"].as_str().unwrap()).unwrap();
        let sealed = self.fetch_blob(image["file"].as_str().unwrap()).await;
        let sealed = BlobKey(key.try_into().unwrap()).open(sealed).unwrap();
        let length = u32::from_be_bytes(sealed[89..93].try_into().unwrap());
        BASE64_STANDARD.encode(&sealed[..length as usize])
    }

    /// Requests a view, retrying across nodes until one gives a final response.
    pub async fn view(&self, header: &str, id: u128) -> Result<ShareLinkViewResponse, ProblemDetails> {
        let body = ShareLinkViewRequest { header: header.to_owned(), id: RequestId(id.to_be_bytes()) };
        let next_node = std::cell::Cell::new(id as usize);
        wait_for("the view request gets a final response", async || {
            next_node.set(next_node.get() + 1);
            let node = &self.node_urls[next_node.get() % self.node_urls.len()];
            let request = self.http.post(format!("{node}/view")).body(serde_json::to_vec(&body).unwrap());
            self.send(request).await.filter(|result| !result.as_ref().is_err_and(|problem| problem.code.is_retryable()))
        })
        .await
    }
}

pub fn remaining_views(status: &ShareLinkVisitorInfo) -> Vec<u64> {
    let remaining_views: &BTreeMap<ImageId, u64> = &status.left;
    remaining_views.values().copied().collect()
}
