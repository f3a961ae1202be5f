//! Cluster membership API.

use std::time::Duration;

use image_cloud_base::protocol::address::HostAndPort;
use image_cloud_base::protocol::membership::{MemberList, MembershipChangeRequest, MembershipChangeResponse, route};
use image_cloud_base::protocol::problem_details::ProblemCode;
use reqwest::Method;

use super::client_core::Hedging;
use super::cluster_client::Cluster;
use super::error::{ClientError, NodeRequestError};
use super::http;

/// Timeout for a membership change, on top of the time allowed for a new member to catch up.
pub const MEMBERSHIP_CHANGE_TIMEOUT: Duration = Duration::from_secs(20);

impl Cluster {
    /// Returns the leader's view of the membership or, if there is no leader, the most recent view of any node.
    ///
    /// # Errors
    /// Fails if no node responds.
    pub async fn members(&self) -> Result<MemberList, ClientError> {
        let responsive = self.status().await.into_iter().filter(|report| report.result.is_ok());
        let query = async |address: String| self.get::<MemberList>(&address, route::MEMBERS).await.ok();
        let responses = futures::future::join_all(responsive.map(|report| query(report.address))).await;
        let latest = responses.into_iter().flatten().max_by_key(|members| (members.leads, members.commit));
        latest.ok_or_else(|| self.unavailable_error())
    }

    /// Returns the URL of the member at `address`. All nodes of a cluster use the same scheme.
    pub fn url_of(&self, address: &HostAndPort) -> String {
        let scheme = self.shared.settings.nodes.first().and_then(|node| node.url.split("://").next()).unwrap_or("http");
        format!("{scheme}://{address}")
    }

    /// Changes the membership and waits for completion. If the response to a successful attempt is lost, the retry is
    /// rejected, so after a rejection this checks whether the change has already taken effect.
    ///
    /// # Errors
    /// Fails with [`ProblemCode::Conflict`] if the change is not currently allowed.
    pub async fn change_members(
        &self,
        change: &MembershipChangeRequest,
    ) -> Result<MembershipChangeResponse, ClientError> {
        let before = self.members().await?;
        let body = http::to_json(change)?;
        let build = |base: &str| {
            let request = self.unsigned_request(Method::POST, &format!("{base}{}", route::MEMBERS));
            request.header("content-type", "application/json").body(body.clone())
        };
        let error = match self.call_leader_with(Hedging::Never, build, http::read_json).await {
            Ok(changed) => return Ok(changed),
            Err(failure) => failure.error,
        };
        let is_rejected = matches!(&error, ClientError::Exchange { source: NodeRequestError::Refused(problem), .. }
            if matches!(problem.code, ProblemCode::Conflict | ProblemCode::NotFound));
        if is_rejected {
            let members = self.members().await?;
            if !change.is_applied_in(&before) && change.is_applied_in(&members) {
                return Ok(MembershipChangeResponse {
                    done: format!("{} node {}: done", change.change, change.node),
                    members,
                });
            }
        }
        Err(error)
    }
}
