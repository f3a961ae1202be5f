//! What the services for users, rights, the inbox, links and owners ask of the ledger.

use image_cloud_protocol::cluster_version::ClusterVersion;
use image_cloud_protocol::id::{RequestId, UserId};
use image_cloud_protocol::inbox::InboxResponse;
use image_cloud_protocol::ledger::{
    CommandCaller, FencedRequest, LedgerCommandOutput, LedgerCommandResult, LedgerRequest, LedgerWriteCommand,
};
use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};
use image_cloud_protocol::user::{User, UserAccountCommand};

use super::LedgerService;
use crate::raft::AppliedWrite;
use crate::services::AuthenticatedUser;

impl LedgerService {
    /// Looks up a user in this node's ledger, which may lag.
    pub fn user(&self, user: UserId) -> Option<User> {
        let (_, account) = self.raft.read(|ledger| ledger.user(user));
        account
    }

    /// Commits a request of a user or a share link. If the ledger rejects it, so does this.
    pub async fn commit_as(
        &self,
        user: UserId,
        id: RequestId,
        request: LedgerRequest,
    ) -> Result<AppliedWrite, ProblemDetails> {
        self.commit(LedgerWriteCommand { caller: CommandCaller::User(user), id, request }).await
    }

    /// Commits a command that the admin token has authorized instead of a signature. Returns its position in the log.
    pub async fn commit_as_administrator(
        &self,
        id: RequestId,
        command: UserAccountCommand,
    ) -> Result<u64, ProblemDetails> {
        let request = LedgerRequest::User { signed: None, command };
        let applied = self.commit(LedgerWriteCommand { caller: CommandCaller::Administrator, id, request }).await?;
        Ok(applied.result.commit)
    }

    async fn commit(&self, command: LedgerWriteCommand) -> Result<AppliedWrite, ProblemDetails> {
        let request_id = command.id;
        let applied = self.write(command).await?;
        match applied.result.outcome {
            Ok(_) => Ok(applied),
            Err(rejection) => Err(rejection.why.problem(request_id)),
        }
    }

    /// Commits a request with the fence that its signer saw, if any.
    pub async fn commit_fenced(
        &self,
        signer: AuthenticatedUser,
        request: FencedRequest,
        fence: Option<u64>,
    ) -> Result<AppliedWrite, ProblemDetails> {
        let Some(fence) = fence else { return self.commit_as(signer.user, signer.id, request.into()).await };
        self.require_owner_table().await?;
        self.commit_as(signer.user, signer.id, LedgerRequest::Fenced { fence, request }).await
    }

    pub async fn require_owner_table(&self) -> Result<(), ProblemDetails> {
        let has_table = || self.raft.cluster_version() >= ClusterVersion::OWNER_TABLE;
        if !has_table() {
            // This node may only be behind.
            self.read_barrier().await?;
        }
        if has_table() {
            return Ok(());
        }
        let detail = format!(
            "this request needs cluster version {}; hint: ask an administrator to run `client upgrade finish`",
            ClusterVersion::OWNER_TABLE
        );
        Err(ProblemDetails::new(ProblemCode::Conflict, detail))
    }
}

/// Returns the number and state that the ledger reports for an inbox item, or for a share link.
pub fn to_inbox_response(applied: AppliedWrite) -> Result<InboxResponse, ProblemDetails> {
    let LedgerCommandResult { commit, outcome: Ok(LedgerCommandOutput::Inbox(outcome)), .. } = applied.result else {
        return Err(unexpected_output());
    };
    let (number, state) = outcome.item.unzip();
    Ok(InboxResponse { commit, number, state })
}

pub fn unexpected_output() -> ProblemDetails {
    ProblemDetails::new(ProblemCode::Internal, "unexpected response type from the ledger")
}
