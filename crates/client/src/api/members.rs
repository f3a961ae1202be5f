//! Cluster membership API.

use std::time::Duration;

use image_cloud_base::protocol::membership::{ChangeRequest, Changed, Members, route};
use image_cloud_base::protocol::problem::ProblemCode;
use reqwest::Method;

use super::cluster::Cluster;
use super::error::{AttemptError, ClientError};
use super::http;
use super::leader_search::Patience;

/// Timeout for a membership change, on top of the time allowed for a new member to catch up.
pub const CHANGE_SLACK: Duration = Duration::from_secs(20);

impl Cluster {
    /// Returns the leader's view of the membership or, if there is no leader, the most recent view of any node.
    ///
    /// # Errors
    /// Fails if no node responds.
    pub async fn members(&self) -> Result<Members, ClientError> {
        let answering = self.status().await.into_iter().filter(|report| report.result.is_ok());
        let ask = async |address: String| self.get::<Members>(&address, route::MEMBERS).await.ok();
        let answers = futures::future::join_all(answering.map(|report| ask(report.address))).await;
        let latest = answers.into_iter().flatten().max_by_key(|members| (members.leads, members.commit));
        latest.ok_or_else(|| self.nobody_answers())
    }

    /// Changes the membership and waits for completion. If the response to a successful attempt is lost, the retry is
    /// rejected, so after a rejection this checks whether the change has already taken effect.
    ///
    /// # Errors
    /// Fails with [`ProblemCode::Conflict`] if the change is not currently allowed.
    pub async fn change_members(&self, change: &ChangeRequest) -> Result<Changed, ClientError> {
        let before = self.members().await?;
        let body = http::to_json(change)?;
        let build = |base: &str| {
            let request = self.unsigned(Method::POST, &format!("{base}{}", route::MEMBERS));
            request.header("content-type", "application/json").body(body.clone())
        };
        let limit = change.wait() + CHANGE_SLACK;
        let error = match self.at_leader_within(Patience { first: limit, later: limit }, build, http::json).await {
            Ok(changed) => return Ok(changed),
            Err(unanswered) => unanswered.error,
        };
        let is_refusal = matches!(&error, ClientError::Exchange { source: AttemptError::Refused(problem), .. }
            if matches!(problem.code, ProblemCode::Conflict | ProblemCode::NotFound));
        if is_refusal {
            let members = self.members().await?;
            if !change.is_done_in(&before) && change.is_done_in(&members) {
                return Ok(Changed { done: format!("{} node {}: done", change.change, change.node), members });
            }
        }
        Err(error)
    }
}
