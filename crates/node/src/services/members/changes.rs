//! Executes one membership change on the leader, both on a real node and in the simulator.
//!
//! A joining node first becomes a *learner*, which receives the log but does not vote. Once it has caught up, it is
//! promoted to a voter, and any member that it replaces leaves. `members.rs` illustrates the steps.

use std::collections::BTreeSet;
use std::time::Duration;

use image_cloud_core::membership::{
    Membership, MembershipChangePlan, MembershipChangeRejectedError, MembershipContext, ValidatedMembershipChange,
    plan_admission, plan_removal, precheck,
};
use image_cloud_protocol::id::{MemberId, NodeId};
use image_cloud_protocol::membership::{HandshakeNodeStatus, MemberAddresses, MembershipChangeKind};
use image_cloud_protocol::problem_details::ProblemDetails;
use image_cloud_protocol::user::UnixMillis;

use crate::console::detail;
use crate::raft::MembershipError;
use crate::raft::handle::RaftGroup;
use crate::raft::types::AsyncRuntime;

/// How long a departing leader abstains from leadership after the transfer, so that its successor can complete the
/// change.
pub const ABSTAIN_WINDOW: Duration = Duration::from_secs(5);

/// Why the leader has not completed a change.
#[derive(Debug)]
pub enum ChangeError {
    /// The leader itself is leaving. It must transfer leadership, and its successor makes the change.
    LeaderIsLeaving,
    Rejected(ProblemDetails),
    Raft(MembershipError),
}

impl From<MembershipChangeRejectedError> for ChangeError {
    fn from(error: MembershipChangeRejectedError) -> Self {
        ChangeError::Rejected(error.problem())
    }
}

impl From<MembershipError> for ChangeError {
    fn from(error: MembershipError) -> Self {
        ChangeError::Raft(error)
    }
}

/// Plans and executes a change to `membership`, and returns its summary. `identify` handshakes with a joining node.
pub async fn execute<F>(
    group: &RaftGroup<impl AsyncRuntime>,
    membership: &Membership,
    request: ValidatedMembershipChange,
    identify: impl FnOnce(NodeId, MemberAddresses) -> F,
    cluster_time: impl FnOnce() -> UnixMillis,
) -> Result<String, ChangeError>
where
    F: Future<Output = Result<HandshakeNodeStatus, ProblemDetails>>,
{
    let live = group.reachable_members(&membership.voters).await;
    let context = MembershipContext { membership, me: group.me(), live: &live };
    let (change, node, addresses, catch_up_timeout) = match request {
        ValidatedMembershipChange::Remove { node } => return remove(group, context, node).await,
        ValidatedMembershipChange::Admit { change, node, addresses, wait: timeout } => {
            (change, node, addresses, timeout)
        }
    };

    // Reject an invalid change before contacting the joining node.
    precheck(context, change, node, Some(&addresses))?;
    let joining_node = identify(node, addresses.clone()).await.map_err(ChangeError::Rejected)?;

    match plan_admission(context, change, node, addresses, &joining_node)? {
        MembershipChangePlan::TakeIn { member, addresses, leaves: leaving } => {
            let addresses = membership.with_timestamp(member, addresses, cluster_time().0);
            group.add_learner(membership, member, addresses.clone()).await?;
            detail!(Info, "node {}: added {member} at {} as a learner", group.me().node, addresses.http);
            group.wait_until_caught_up(member, catch_up_timeout).await?;
            promote(group, change, addresses.clone(), &joining_node, &leaving).await?;
            let verb = if change == MembershipChangeKind::Add { "added" } else { "replaced" };
            Ok(format!("node {node} {verb}: {member} at {} is now a voter", addresses.http))
        }
        MembershipChangePlan::Move { member, addresses } => {
            // For an existing member, `add_learner` only updates the addresses.
            group.add_learner(membership, member, addresses.clone()).await?;
            Ok(format!("node {node} ({member}) moved to {}", addresses.http))
        }
        // `TransferFirst` asks for a leadership transfer. `Remove` only completes the match, because `plan_admission`
        // never returns it.
        MembershipChangePlan::TransferFirst | MembershipChangePlan::Remove { .. } => Err(ChangeError::LeaderIsLeaving),
    }
}

async fn remove(
    group: &RaftGroup<impl AsyncRuntime>,
    context: MembershipContext<'_>,
    node: NodeId,
) -> Result<String, ChangeError> {
    let MembershipChangePlan::Remove { leaves: leaving } = plan_removal(context, node)? else {
        // The only other plan for a removal is `TransferFirst`.
        return Err(ChangeError::LeaderIsLeaving);
    };
    let no_promotion = None;
    group.change_voters(context.membership, no_promotion, &leaving).await?;
    Ok(format!("node {node} removed"))
}

/// Promotes the learner to a voter. Revalidates the plan first, because the membership may have changed during
/// catch-up.
async fn promote(
    group: &RaftGroup<impl AsyncRuntime>,
    change: MembershipChangeKind,
    addresses: MemberAddresses,
    joining_node: &HandshakeNodeStatus,
    leaving: &BTreeSet<MemberId>,
) -> Result<(), ChangeError> {
    let membership = group.membership();
    let live = group.reachable_members(&membership.voters).await;
    let context = MembershipContext { membership: &membership, me: group.me(), live: &live };
    match plan_admission(context, change, joining_node.member.node, addresses, joining_node)? {
        MembershipChangePlan::TakeIn { member, leaves: now_leaving, .. } if now_leaving == *leaving => {
            Ok(group.change_voters(&membership, Some(member), leaving).await?)
        }
        _ => Err(MembershipError::Changed.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_keep_their_cause() {
        let rejection = MembershipChangeRejectedError::LastVoter { node: NodeId(3) };
        let expected = rejection.problem();
        assert!(matches!(ChangeError::from(rejection), ChangeError::Rejected(problem) if problem == expected));
        assert!(matches!(ChangeError::from(MembershipError::Changed), ChangeError::Raft(MembershipError::Changed)));
    }
}
