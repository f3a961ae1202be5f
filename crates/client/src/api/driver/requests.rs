//! The requests that the core sends on its own behalf.

use std::sync::Arc;

use image_cloud_base::protocol::job::{EncryptionResponse, JobAnnouncementBatch, route};
use image_cloud_base::protocol::placement::NodeReport;
use image_cloud_base::protocol::upload_progress::{UPLOAD_ID, UPLOAD_REPORT};
use image_cloud_base::protocol::user::BodyHash;
use reqwest::header::HeaderMap;

use super::{ConnectionPool, Driver};
use crate::api::client_core::{Announcement, ClientInput, Probe};
use crate::api::error::NodeRequestError;
use crate::api::http;

impl Driver {
    pub(super) async fn announce(self: Arc<Self>, announcement: Announcement) -> ClientInput {
        let Announcement { id, url: node, requests, hints, signed_as, timeout } = announcement;
        let (url, batch) = (format!("{node}{}", route::ANNOUNCEMENTS), JobAnnouncementBatch { requests });
        let exchange = async {
            let encoding_error =
                |error| NodeRequestError::BadAnswer(format!("cannot encode the announcement: {error}"));
            let body = serde_json::to_vec(&batch).map_err(encoding_error)?;
            let request = self.pool.client().post(&url).header(route::CLIENT_ID, &self.client_id);
            let request =
                request.header(route::PLACEMENT_HINTS, serde_json::to_string(&hints).map_err(encoding_error)?);
            let request = match (signed_as.signer, signed_as.request.request_id) {
                (Some(signer), id) => {
                    let signature = signer.authorization("POST", route::ANNOUNCEMENTS, BodyHash::from_body(&body), id);
                    request.header("authorization", signature).header(route::REQUEST_ID, id.to_string())
                }
                (None, _) => self.settings.credentials.apply(&url, request),
            };
            let response = http::send(request.header("content-type", "application/json").body(body)).await?;
            self.pool.record_route(&node, &response);
            let report = parse_node_report(response.headers());
            let responses: Vec<EncryptionResponse> = http::read_json(response).await?;
            if !responses.iter().map(|response| response.request_id).eq(batch.requests.iter().map(|job| job.request_id))
            {
                return Err(NodeRequestError::BadAnswer("the responses do not match the announced requests".into()));
            }
            Ok((responses, report))
        };
        let result = tokio::time::timeout(timeout, exchange).await.unwrap_or(Err(NodeRequestError::Timeout(timeout)));
        ClientInput::Announced(id, result.inspect_err(|error| verbose!("{url}: {error}")))
    }
}

/// Requests `/livez`, which every release serves without credentials, and which a simulated failure silences.
pub(super) async fn probe(pool: Arc<ConnectionPool>, Probe { url, uploads, timeout }: Probe) -> ClientInput {
    let mut request = pool.client().get(format!("{url}{}", route::LIVEZ));
    if !uploads.is_empty() {
        request = request.header(UPLOAD_ID, uploads.iter().map(u64::to_string).collect::<Vec<_>>().join(","));
    }
    let exchange = async {
        let response = http::send(request).await?;
        pool.record_route(&url, &response);
        let report =
            response.headers().get(UPLOAD_REPORT).and_then(|json| serde_json::from_slice(json.as_bytes()).ok());
        // Reading the body returns the connection to the pool.
        http::read_body(response, 1024).await.map(|_| report)
    };
    let result = tokio::time::timeout(timeout, exchange).await.unwrap_or(Err(NodeRequestError::Timeout(timeout)));
    ClientInput::Probed(url, result)
}

/// Returns `None` for a node before 0.4.0.
pub(crate) fn parse_node_report(headers: &HeaderMap) -> Option<NodeReport> {
    serde_json::from_slice(headers.get(route::NODE_REPORT)?.as_bytes()).ok()
}
