//! Creates and redeems join codes, and finds the current addresses of a joined cluster.
//!
//! A new computer redeems a join code to obtain the cluster's secrets, either as a node or as an administrator.

use std::time::Duration;

use futures::future::select_ok;
use futures::{FutureExt, TryFutureExt};
use image_cloud_protocol::address::HostAndPort;
use image_cloud_protocol::invitation::encode_secret;
use image_cloud_protocol::join::{
    JoinCode, JoinCodeRequest, JoinCodeResponse, JoinRequest, JoinResponse, JoiningNode, route,
};
use image_cloud_protocol::sharing_api;
use image_cloud_protocol::sharing_api::ClusterIdentityResponse;
use reqwest::Method;

use super::client_core::Hedging;
use super::cluster_client::Cluster;
use super::error::ClientError;
use super::http;
use super::leader::CallKind;
use super::settings::ClientSettings;

/// Deadline for redeeming a code, so that a cluster without a quorum is reported within seconds.
const JOIN_TIMEOUT: Duration = Duration::from_secs(6);

const REPEATABLE_WRITE: CallKind<'_> = CallKind::Write { advice: "repeat the command" };

impl Cluster {
    /// Connects to the cluster of a join code at `addresses`, after verifying its CA. Also returns the address that
    /// responded first.
    #[doc(hidden)]
    pub async fn for_join_code(
        code: &JoinCode,
        addresses: &[HostAndPort],
    ) -> Result<(Cluster, HostAndPort), ClientError> {
        let ca_fingerprint = code.authority;
        let (settings, first_responder) = ClientSettings::from_fingerprint(addresses, ca_fingerprint).await?;
        let settings = ClientSettings { request_deadline: JOIN_TIMEOUT, query_timeout: JOIN_TIMEOUT / 2, ..settings };
        Ok((Cluster::new(settings)?, first_responder))
    }

    /// Fetches the secrets for `node`, or for an administrator's client if `node` is `None`.
    #[doc(hidden)]
    pub async fn redeem(&self, code: &JoinCode, node: Option<JoiningNode>) -> Result<JoinResponse, ClientError> {
        // Only a node's request writes to the ledger, to reserve its ID.
        let kind = if node.is_some() { REPEATABLE_WRITE } else { CallKind::Read };
        let body = http::to_json(&JoinRequest { secret: encode_secret(&code.secret), until: code.until, node })?;
        let build_request = |node_url: &str| {
            self.unsigned_request(Method::POST, &format!("{node_url}{}", route::JOIN)).body(body.clone())
        };
        self.call_leader_with(kind, Hedging::OnSilence, build_request, http::read_json).await
    }

    /// Creates a join code, which replaces the previous one. Requires the admin token.
    #[doc(hidden)]
    pub async fn create_join_code(&self, ttl: Duration) -> Result<String, ClientError> {
        let for_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
        let body = http::to_json(&JoinCodeRequest { for_ms })?;
        let build_request = |node_url: &str| {
            self.unsigned_request(Method::POST, &format!("{node_url}{}", route::JOIN_CODE)).body(body.clone())
        };
        // Do not send concurrent copies of the request (hedging). Each copy would create a new code, and could thus
        // invalidate the code that is returned.
        let response: JoinCodeResponse =
            self.call_leader_with(REPEATABLE_WRITE, Hedging::Never, build_request, http::read_json).await?;
        Ok(response.code)
    }

    #[doc(hidden)]
    pub async fn revoke_join_code(&self) -> Result<(), ClientError> {
        let build_request =
            |node_url: &str| self.unsigned_request(Method::DELETE, &format!("{node_url}{}", route::JOIN_CODE));
        // Do not hedge, because a delayed copy of the request could revoke a newer code.
        self.call_leader_with(REPEATABLE_WRITE, Hedging::Never, build_request, async |_| Ok(())).await
    }

    /// Asks all nodes at once for the cluster's identity. Returns the first response and its node's URL.
    #[doc(hidden)]
    pub async fn first_identity(&self) -> Option<(String, ClusterIdentityResponse)> {
        let nodes = self.shared.nodes();
        let mut requests = Vec::new();
        for node in &nodes {
            let request = self.get(&node.url, sharing_api::route::IDENTITY);
            requests.push(request.map_ok(|identity| (node.url.clone(), identity)).boxed());
        }
        let (first_response, _) = select_ok(requests).await.ok()?;
        Some(first_response)
    }
}
