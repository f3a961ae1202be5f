//! Reads and changes the members of the cluster.

use std::time::Duration;

use image_cloud_base::protocol::membership::{ChangeRequest, Changed, Members, route};
use image_cloud_base::protocol::problem::ProblemCode;
use reqwest::Method;

use super::cluster::Cluster;
use super::error::{AttemptError, ClientError};
use super::http;
use super::leader_search::Patience;

/// How long a change may take, in addition to the time in which a new member catches up.
pub const CHANGE_SLACK: Duration = Duration::from_secs(20);

impl Cluster {
    /// Returns the members as the leader knows them. Without a leader, takes the answer of the node that knows the latest membership.
    ///
    /// # Errors
    /// No node answers.
    pub async fn members(&self) -> Result<Members, ClientError> {
        let answering = self.status().await.into_iter().filter(|report| report.result.is_ok());
        let ask = async |address: String| self.get::<Members>(&address, route::MEMBERS).await.ok();
        let answers = futures::future::join_all(answering.map(|report| ask(report.address))).await;
        let latest = answers.into_iter().flatten().max_by_key(|members| (members.leads, members.commit));
        latest.ok_or_else(|| self.nobody_answers())
    }

    /// Changes the members, and waits until that is done. The answer to a successful attempt may get lost, and the retry is then refused.
    /// So after a refusal this checks whether the members are already as requested.
    ///
    /// # Errors
    /// [`ClientError`]; [`ProblemCode::Conflict`] if the change may not be made now.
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
