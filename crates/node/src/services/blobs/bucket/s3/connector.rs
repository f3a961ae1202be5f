//! Corrects the responses that `object_store` would misread, before it sees them.

use futures::future::BoxFuture;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpRequest, HttpResponse, HttpService, ReqwestConnector,
};

use super::listing::remove_foreign_keys;
use super::parse_error_code;

#[derive(Debug)]
pub(super) struct CorrectingConnector;

impl HttpConnector for CorrectingConnector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let client = ReqwestConnector::default().connect(options)?;
        Ok(HttpClient::new(CorrectingService(client)))
    }
}

#[derive(Debug)]
struct CorrectingService(HttpClient);

impl HttpService for CorrectingService {
    fn call<'a: 'f, 'f>(&'a self, request: HttpRequest) -> BoxFuture<'f, Result<HttpResponse, HttpError>>
    where
        Self: 'f,
    {
        Box::pin(async move {
            // `list-type=2` selects the S3 operation `ListObjectsV2`.
            let is_listing = request.uri().query().is_some_and(|query| query.contains("list-type=2"));
            let response = self.0.execute(request).await?;
            if response.status().is_client_error() {
                correct_error(response).await
            } else if is_listing && response.status().is_success() {
                correct_listing(response).await
            } else {
                Ok(response)
            }
        })
    }
}

/// `object_store` decides by the status alone whether to retry. Amazon documents two errors as temporary although
/// their status is not, so they get one that is retried.
async fn correct_error(response: HttpResponse) -> Result<HttpResponse, HttpError> {
    let (mut head, body) = response.into_parts();
    let body = body.bytes().await?;
    let status: u16 = match parse_error_code(&String::from_utf8_lossy(&body)) {
        // Sent with 400, if an upload has stalled.
        Some("RequestTimeout") => 408,
        // Sent with 409, if conditional writes race.
        Some("ConditionalRequestConflict") => 503,
        _ => head.status.as_u16(),
    };
    head.status = status.try_into().unwrap_or(head.status);
    Ok(HttpResponse::from_parts(head, body.into()))
}

async fn correct_listing(response: HttpResponse) -> Result<HttpResponse, HttpError> {
    let (head, body) = response.into_parts();
    let page = remove_foreign_keys(&String::from_utf8_lossy(&body.bytes().await?));
    Ok(HttpResponse::from_parts(head, page.into()))
}
