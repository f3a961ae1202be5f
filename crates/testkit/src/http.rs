//! HTTP clients that trust no system certificates. Loading those costs a debug build about 100 ms per client.

use reqwest::{Client, ClientBuilder, IntoUrl, Response};

pub fn builder() -> ClientBuilder {
    Client::builder().tls_certs_only([]).no_proxy()
}

pub fn client() -> Client {
    builder().build().unwrap()
}

/// Like [`reqwest::get`].
pub async fn get(url: impl IntoUrl) -> reqwest::Result<Response> {
    client().get(url).send().await
}
