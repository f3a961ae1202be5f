//! Rejects a membership change that could discard the only copy of a stored image.
//!
//! The node that receives the request makes the check, before it forwards the change to the leader. The override
//! therefore never travels between nodes.

use std::collections::BTreeSet;

use image_cloud_core::membership::{Membership, ValidatedMembershipChange};
use image_cloud_protocol::id::{MemberId, NodeId};
use image_cloud_protocol::membership::{
    MemberAddresses, MembershipChangeKind, MembershipChangeRequest, MembershipChangeResponse, route,
};
use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};

use super::{MembershipService, check_precondition, unless_stale};
use crate::services::BlobService;

impl MembershipService {
    /// Like [`change`](Self::change), but fails if a member that leaves may hold the only copy of an image.
    pub(crate) async fn change_unless_images_are_lost(
        &self,
        blobs: &BlobService,
        request: MembershipChangeRequest,
        if_membership: Option<u64>,
    ) -> Result<MembershipChangeResponse, ProblemDetails> {
        // A node never executes its own departure. It redirects the client, and the next node makes the check.
        let is_own_node = request.node == self.ledger.shared().node();
        if is_own_node || request.change == MembershipChangeKind::Add {
            return self.change(request, if_membership).await;
        }
        let checked_membership = unless_stale(self.check_images(blobs, &request, if_membership)).await?;
        // The result holds only for that membership. Otherwise two concurrent removals could each rely on the copy of
        // the other's node.
        self.change(request, Some(checked_membership)).await
    }

    /// Returns the log position of the membership for which the change loses no image.
    async fn check_images(
        &self,
        blobs: &BlobService,
        request: &MembershipChangeRequest,
        if_membership: Option<u64>,
    ) -> Result<u64, ProblemDetails> {
        let change = ValidatedMembershipChange::from_request(request)
            .map_err(|error| ProblemDetails::new(ProblemCode::BadRequest, error.to_string()))?;
        if let Err(problem) = self.ledger.read_barrier().await {
            return Err(self.quorum_loss_error().unwrap_or(problem));
        }
        let membership = self.ledger.raft().group().membership();
        check_precondition(if_membership, &membership)?;

        let node = request.node;
        let leaving: BTreeSet<MemberId> =
            membership.addresses.keys().copied().filter(|member| member.node == node).collect();
        if leaving.is_empty() || !blobs.may_hold_last_copy(&leaving).await? {
            return Ok(membership.log_length);
        }
        match change {
            ValidatedMembershipChange::Remove { .. } => Err(last_copy_error(node, &format!("remove {node}"))),
            ValidatedMembershipChange::Admit { addresses, .. } => {
                if self.is_move(&membership, node, &addresses).await {
                    return Ok(membership.log_length);
                }
                Err(last_copy_error(node, &replace_arguments(node, &addresses)))
            }
        }
    }

    /// Whether the node at `addresses` is already a voter. Replacing it then only changes its addresses.
    async fn is_move(&self, membership: &Membership, node: NodeId, addresses: &MemberAddresses) -> bool {
        self.identify_peer(node, addresses).await.is_ok_and(|found| membership.voters.contains(&found.member))
    }
}

fn replace_arguments(node: NodeId, addresses: &MemberAddresses) -> String {
    format!("replace {node} {} --peer {}", addresses.http, addresses.peer)
}

/// `arguments` repeat the change for `client members`.
fn last_copy_error(node: NodeId, arguments: &str) -> ProblemDetails {
    let detail = format!(
        "node {node} may hold the only copy of some images, so the membership was not changed; hint: make sure that \
         node {node} is running and `cloud-node ready` succeeds; hint: if its disk is permanently lost, run `client \
         members {arguments} --force`, which sends the header `{}: true`",
        route::ALLOW_IMAGE_LOSS
    );
    ProblemDetails::new(ProblemCode::Conflict, detail)
}
