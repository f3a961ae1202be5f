//! Removes foreign keys from listings before `object_store` parses them. It would fail the whole page for a key such as
//! `a//b`, and report `HASH/` as `HASH`.

use futures::future::BoxFuture;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpRequest, HttpResponse, HttpService, ReqwestConnector,
};
use object_store::path::Path;

#[derive(Debug)]
pub(super) struct ListingFilterConnector;

impl HttpConnector for ListingFilterConnector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(ListingFilter(ReqwestConnector::default().connect(options)?)))
    }
}

#[derive(Debug)]
struct ListingFilter(HttpClient);

impl HttpService for ListingFilter {
    fn call<'a: 'f, 'f>(&'a self, request: HttpRequest) -> BoxFuture<'f, Result<HttpResponse, HttpError>>
    where
        Self: 'f,
    {
        Box::pin(async move {
            let is_listing = request.uri().query().is_some_and(|query| query.contains("list-type=2"));
            let response = self.0.execute(request).await?;
            if !is_listing || !response.status().is_success() {
                return Ok(response);
            }
            let (head, body) = response.into_parts();
            let page = remove_foreign_keys(&String::from_utf8_lossy(&body.bytes().await?));
            Ok(HttpResponse::from_parts(head, page.into()))
        })
    }
}

/// Leaves malformed entries for the parser to reject. XML escapes `<` in a key, so a key cannot imitate a tag.
fn remove_foreign_keys(page: &str) -> String {
    let is_foreign = |key: &str| key.contains('&') || !Path::parse(key).is_ok_and(|path| path.as_ref() == key);
    let mut entries = page.split("<Contents>");
    let mut filtered = entries.next().unwrap_or_default().to_owned();
    for entry in entries {
        let key = entry.split_once("<Key>").and_then(|(_, rest)| rest.split_once("</Key>"));
        match (key, entry.split_once("</Contents>")) {
            (Some((key, _)), Some((_, rest))) if is_foreign(key) => filtered.push_str(rest),
            _ => filtered.extend(["<Contents>", entry]),
        }
    }
    filtered
}
