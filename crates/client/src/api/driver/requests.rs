//! The requests that the core sends on its own behalf. An *announcement* describes jobs to a node, without their
//! images. A *probe* checks whether a node responds, and asks for the progress of uploads.

use std::sync::Arc;

use image_cloud_protocol::job::{EncryptionResponse, JobAnnouncementBatch, route};
use image_cloud_protocol::message_summary::{Endpoint, MessageSummary};
use image_cloud_protocol::placement::{NodeReport, PlacementHints};
use image_cloud_protocol::upload_progress::{UPLOAD_ID, UPLOAD_REPORT};
use image_cloud_protocol::user::BodyHash;
use reqwest::RequestBuilder;
use reqwest::header::HeaderMap;

use super::{ConnectionPool, Driver};
use crate::api::client_core::{AnnouncedJob, Announcement, ClientInput, Probe};
use crate::api::error::NodeRequestError;
use crate::api::http;

const MAX_PROBE_RESPONSE_BYTES: u64 = 1024;

impl Driver {
    pub(super) async fn announce(self: Arc<Self>, announcement: Announcement) -> ClientInput {
        let Announcement { id, url: node_url, requests, hints, signed_as, timeout } = announcement;
        let url = format!("{node_url}{}", route::ANNOUNCEMENTS);
        let batch = JobAnnouncementBatch { requests };
        self.log_announcement(&node_url, &batch);
        let exchange = async {
            let request = self.announcement_request(&url, &batch, &hints, &signed_as)?;
            let response = http::send(request).await?;
            self.pool.record_route(&node_url, &response);
            let load_report = parse_node_report(response.headers());
            let responses: Vec<EncryptionResponse> = http::read_json(response).await?;

            let announced_ids = batch.requests.iter().map(|job| job.request_id);
            let response_ids = responses.iter().map(|response| response.request_id);
            if !response_ids.eq(announced_ids) {
                return Err(NodeRequestError::BadAnswer("the responses do not match the announced requests".into()));
            }
            Ok((responses, load_report))
        };
        let result = tokio::time::timeout(timeout, exchange).await.unwrap_or(Err(NodeRequestError::Timeout(timeout)));
        if let Err(error) = &result {
            verbose!("{url}: {error}");
        }
        ClientInput::Announced(id, result)
    }

    /// Logs one line per announced job, at the debug level.
    fn log_announcement(&self, node_url: &str, batch: &JobAnnouncementBatch) {
        if log::max_level() < log::Level::Debug {
            return;
        }
        let addresses = self.core().addresses();
        let node = addresses.iter().find(|address| address.url == node_url).and_then(|address| address.node);
        let receiver = node.map_or(Endpoint::Url(node_url), Endpoint::Node);
        for request in &batch.requests {
            let line = MessageSummary::from(request).line(Endpoint::Client, receiver);
            // The default target, this module's path, would fill half of a terminal's row.
            verbose!(target: "client", "{line}");
        }
    }

    /// Builds the request for `batch`. The signer and request ID of one job, `signed_as`, authenticate all of its jobs.
    fn announcement_request(
        &self,
        url: &str,
        batch: &JobAnnouncementBatch,
        hints: &PlacementHints,
        signed_as: &AnnouncedJob,
    ) -> Result<RequestBuilder, NodeRequestError> {
        let encoding_error = |error| NodeRequestError::BadAnswer(format!("cannot encode the announcement: {error}"));
        let body = serde_json::to_vec(batch).map_err(encoding_error)?;
        let hints_json = serde_json::to_string(hints).map_err(encoding_error)?;

        let request = self
            .pool
            .client()
            .post(url)
            .header(route::CLIENT_ID, &self.client_id)
            .header(route::PLACEMENT_HINTS, hints_json);
        let request = match &signed_as.signer {
            Some(signer) => {
                let id = signed_as.request.request_id;
                let signature = signer.authorization("POST", route::ANNOUNCEMENTS, BodyHash::from_body(&body), id);
                request.header("authorization", signature).header(route::REQUEST_ID, id.to_string())
            }
            None => self.settings.credentials.apply(url, request),
        };
        Ok(request.header("content-type", "application/json").body(body))
    }
}

/// Requests `/livez`, which every release serves without credentials. A node that simulates a failure does not respond.
pub(super) async fn probe(pool: Arc<ConnectionPool>, Probe { url, uploads, timeout }: Probe) -> ClientInput {
    let mut request = pool.client().get(format!("{url}{}", route::LIVEZ));
    if !uploads.is_empty() {
        let ids: Vec<String> = uploads.iter().map(u64::to_string).collect();
        request = request.header(UPLOAD_ID, ids.join(","));
    }
    let exchange = async {
        let response = http::send(request).await?;
        pool.record_route(&url, &response);
        let upload_report =
            response.headers().get(UPLOAD_REPORT).and_then(|json| serde_json::from_slice(json.as_bytes()).ok());
        // Reading the body returns the connection to the pool.
        http::read_body(response, MAX_PROBE_RESPONSE_BYTES).await?;
        Ok(upload_report)
    };
    let result = tokio::time::timeout(timeout, exchange).await.unwrap_or(Err(NodeRequestError::Timeout(timeout)));
    ClientInput::Probed(url, result)
}

/// Reads the node's load report from the headers of a response. A proxy may have stripped it.
pub(crate) fn parse_node_report(headers: &HeaderMap) -> Option<NodeReport> {
    serde_json::from_slice(headers.get(route::NODE_REPORT)?.as_bytes()).ok()
}
