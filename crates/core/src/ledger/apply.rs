//! Applies each write at most once, however late a retry or a hedged copy of it arrives.
//!
//! | Write | Its result is kept | For |
//! |---|---|---|
//! | key-value | in `Ledger::dedup` | one minute |
//! | key-value, from cluster version 13 | also in `Ledger::write_history` | the next 100,000 such writes |
//! | one that changes an image's rights, including a view | in the image's record | the record's lifetime |
//! | an invitation or a key reset | as a receipt in the user table | until it expires |
//! | a rejected view | nowhere, because the client repeats it with the same ID until it has the image | |
//! | one whose signature or fence is rejected | nowhere, so that the caller can renew that | |
//! | any other | in `Ledger::command_results` | as long as its signature can be valid |
//!
//! Before cluster version 10, a key reset has no receipt, and the last row covers only image commands. A duplicate of
//! any other command is then recognized only by the record that the original created. If that record has changed in
//! the meantime, the duplicate is applied again.
//!
//! A *view* spends one of a recipient's permitted views of an image. A *fingerprint* is a hash of a request's contents,
//! which tells a duplicate from a different request with the same ID.

use image_cloud_protocol::cluster_version::ClusterVersion;
use image_cloud_protocol::id::UserId;
use image_cloud_protocol::inbox::{InboxAction, InboxLedgerCommand, InboxOutcome};
use image_cloud_protocol::ledger::{
    CommandCaller, KvOperation, LedgerCommandOutput, LedgerCommandRejection, LedgerCommandResult, LedgerError,
    LedgerRequest, LedgerWriteCommand,
};
use image_cloud_protocol::rights::ImageRightsCommand;
use image_cloud_protocol::share_links::{ShareLinkAction, ShareLinkCommand};
use image_cloud_protocol::user::{SignatureKeyAndTime, UserAccountCommand};

use super::Ledger;
use super::dedup::{DedupLookup, RequestFingerprint, WriteKey, fingerprint};
use super::image_rights::AppliedCommandOutput;
use super::inbox::InboxCommandContext;

/// The outcome of evaluating a command, and whether the deduplication table must remember it.
struct Evaluation {
    result: LedgerCommandResult,
    needs_caching: bool,
}

impl Ledger {
    /// Applies a write atomically at log index `commit`. A duplicate request ID returns the original result and changes
    /// nothing.
    pub fn apply(&mut self, commit: u64, write: &LedgerWriteCommand) -> LedgerCommandResult {
        // `Err` is a rejection that is not cached, such as a bad signature or a reused ID. Any other rejection is
        // already part of a `LedgerCommandResult`.
        self.try_apply(commit, write).unwrap_or_else(|reason| self.build_result(commit, Err(reason)))
    }

    fn try_apply(&mut self, commit: u64, write: &LedgerWriteCommand) -> Result<LedgerCommandResult, LedgerError> {
        match &write.request {
            LedgerRequest::Kv(operations) => self.apply_kv(commit, write, operations),
            LedgerRequest::User { signed, command } => self.apply_user(commit, write, *signed, command),
            LedgerRequest::Image(command) => {
                let has_fence = self.version >= ClusterVersion::OWNER_TABLE;
                if has_fence && command.action.ends_access() && !self.is_duplicate(write) {
                    let owner = self.authenticate(write, Some(command.signed))?;
                    self.owners.raise_fence(owner);
                }
                self.apply_image(commit, write, command)
            }
            LedgerRequest::Inbox(command) => {
                self.apply_signed(commit, write, Some(command.signed), |ledger, caller| {
                    ledger.apply_inbox(commit, caller, write, command).map(LedgerCommandOutput::Inbox)
                })
            }
            LedgerRequest::Link(command) => self.apply_link(commit, write, command),
            LedgerRequest::ReserveUpload { signed, blob, quota_bytes } => {
                self.apply_signed(commit, write, Some(*signed), |ledger, owner| {
                    ledger.reserve_upload(owner, *blob, *quota_bytes)?;
                    // `User` is the output that carries no data, so reservations use it too.
                    Ok(LedgerCommandOutput::User)
                })
            }
            LedgerRequest::Owner(command) => self.apply_signed(commit, write, Some(command.signed), |ledger, owner| {
                ledger.apply_owner_action(owner, &command.action)?;
                Ok(LedgerCommandOutput::User)
            }),
            LedgerRequest::Fenced { fence, request } => {
                let owner = self.authenticate(write, request.signed())?;
                let write = write.unfenced();
                self.check_fence(owner, &write, *fence)?;
                match &write.request {
                    // This bypasses the arm above, which would raise the fence.
                    LedgerRequest::Image(command) => self.apply_image(commit, &write, command),
                    _ => self.try_apply(commit, &write),
                }
            }
        }
    }

    /// Whether the write's result is already known, so that applying it changes nothing.
    pub fn is_duplicate(&self, write: &LedgerWriteCommand) -> bool {
        let write = &*write.unfenced();
        let fingerprint = fingerprint(&write.request);
        let lookup = match write.request {
            LedgerRequest::Kv(_) => self.lookup_kv_write(write, fingerprint),
            _ => self.command_results.lookup(write.caller, write.id, fingerprint),
        };
        // A reused ID counts too, because such a write is rejected without changing anything.
        let is_id_cached = matches!(lookup, DedupLookup::Hit(_) | DedupLookup::IdReused);
        if let LedgerRequest::Image(command) = &write.request
            && let CommandCaller::User(user) = write.caller
        {
            return is_id_cached || self.images.is_no_op(user, write.id, command);
        }
        self.uses_dedup_table(write) && is_id_cached
    }

    /// Whether the write's result can be in a deduplication table.
    fn uses_dedup_table(&self, write: &LedgerWriteCommand) -> bool {
        match &write.request {
            LedgerRequest::Kv(_) | LedgerRequest::Image(_) => true,
            LedgerRequest::Link(command) if matches!(command.action, ShareLinkAction::View { .. }) => false,
            // The invitation's receipt detects duplicates instead. Once it has expired, the same ID invites again.
            LedgerRequest::User { command: UserAccountCommand::InviteOnce { .. }, .. } => false,
            _ => self.version >= ClusterVersion::COMMAND_DEDUPLICATION,
        }
    }

    fn build_result(&self, commit: u64, outcome: Result<LedgerCommandOutput, LedgerError>) -> LedgerCommandResult {
        // A rejection names the index of the failed operation. An error of the whole command uses index 0.
        let outcome = outcome.map_err(|why| LedgerCommandRejection { operation: 0, why });
        LedgerCommandResult { commit, revision: self.revision, outcome }
    }

    fn build_image_result(&self, applied: &AppliedCommandOutput) -> LedgerCommandResult {
        self.build_result(applied.commit, Ok(LedgerCommandOutput::Image(applied.output)))
    }

    fn authenticate(
        &self,
        write: &LedgerWriteCommand,
        signed: Option<SignatureKeyAndTime>,
    ) -> Result<UserId, LedgerError> {
        let signed = signed.ok_or(LedgerError::UnknownCaller)?;
        self.users.authenticate(write.caller, signed, self.entry_timestamp)
    }

    /// Looks for an earlier copy of a key-value write, first among the recent results and then in the write history.
    fn lookup_kv_write(&self, write: &LedgerWriteCommand, fingerprint: RequestFingerprint) -> DedupLookup {
        let recent = self.dedup.lookup(write.caller, write.id, fingerprint);
        if matches!(recent, DedupLookup::Hit(_)) {
            return recent;
        }
        // Even `IdReused` is not final. This write's result may have expired from the recent results, after which a
        // different write took its ID. The history then still has the original result.
        match self.write_history.get(WriteKey::new(write, fingerprint)) {
            Some(result) => DedupLookup::Hit(result),
            None => recent,
        }
    }

    fn apply_kv(
        &mut self,
        commit: u64,
        write: &LedgerWriteCommand,
        operations: &[KvOperation],
    ) -> Result<LedgerCommandResult, LedgerError> {
        let fingerprint = fingerprint(&write.request);
        match self.lookup_kv_write(write, fingerprint) {
            DedupLookup::Hit(result) => return Ok(result),
            DedupLookup::IdReused => return Err(LedgerError::IdReused),
            DedupLookup::Miss => {}
        }

        let next_revision = self.revision + 1;
        let outcome = self.kv.apply(operations, self.time, next_revision);
        let has_changed_keys = outcome.as_ref().is_ok_and(|results| results.iter().any(|result| result.is_mutation()));
        if has_changed_keys {
            self.revision = next_revision;
        }

        let outcome = outcome.map(LedgerCommandOutput::Kv);
        let result = LedgerCommandResult { commit, revision: self.revision, outcome };
        self.dedup.insert(self.time, write.caller, write.id, fingerprint, &result);
        if self.version >= ClusterVersion::WRITE_HISTORY {
            self.write_history.push(WriteKey::new(write, fingerprint), &result);
        }
        Ok(result)
    }

    /// Checks the signature, and then applies the command unless it is a duplicate.
    fn apply_signed(
        &mut self,
        commit: u64,
        write: &LedgerWriteCommand,
        signed: Option<SignatureKeyAndTime>,
        apply: impl FnOnce(&mut Ledger, UserId) -> Result<LedgerCommandOutput, LedgerError>,
    ) -> Result<LedgerCommandResult, LedgerError> {
        let caller = self.authenticate(write, signed)?;
        self.apply_once(write, |ledger| {
            let outcome = apply(ledger, caller);
            Evaluation { result: ledger.build_result(commit, outcome), needs_caching: true }
        })
    }

    /// Returns the cached result of a duplicate, or else evaluates the command.
    fn apply_once(
        &mut self,
        write: &LedgerWriteCommand,
        evaluate: impl FnOnce(&mut Ledger) -> Evaluation,
    ) -> Result<LedgerCommandResult, LedgerError> {
        if !self.uses_dedup_table(write) {
            return Ok(evaluate(self).result);
        }
        let fingerprint = fingerprint(&write.request);
        match self.command_results.lookup(write.caller, write.id, fingerprint) {
            DedupLookup::Hit(result) => return Ok(result),
            DedupLookup::IdReused => return Err(LedgerError::IdReused),
            DedupLookup::Miss => {}
        }
        let Evaluation { result, needs_caching } = evaluate(self);
        if needs_caching {
            self.command_results.insert(self.time, write.caller, write.id, fingerprint, &result);
        }
        Ok(result)
    }

    /// Applies an account command. The user table authenticates these itself, because the caller may be an
    /// administrator, or may not be registered yet.
    fn apply_user(
        &mut self,
        commit: u64,
        write: &LedgerWriteCommand,
        signed: Option<SignatureKeyAndTime>,
        command: &UserAccountCommand,
    ) -> Result<LedgerCommandResult, LedgerError> {
        self.apply_once(write, |ledger| {
            let outcome = ledger.users.apply(write, signed, command, ledger.entry_timestamp, ledger.version);
            // `NotOfThisTime` means that the signature's timestamp is too far from the cluster time.
            let must_sign_again = matches!(outcome, Err(LedgerError::NotOfThisTime { .. }));
            let result = ledger.build_result(commit, outcome.map(|()| LedgerCommandOutput::User));
            Evaluation { result, needs_caching: !must_sign_again }
        })
    }

    fn apply_link(
        &mut self,
        commit: u64,
        write: &LedgerWriteCommand,
        command: &ShareLinkCommand,
    ) -> Result<LedgerCommandResult, LedgerError> {
        // A view comes from a visitor, who has no keys to sign it with.
        if let ShareLinkAction::View { image } = command.action {
            let view = self.view_link_image(commit, write, command.node, image)?;
            return Ok(self.build_image_result(&view));
        }
        self.apply_signed(commit, write, command.signed, |ledger, caller| {
            // A link's number and state are reported in the same form as an inbox item's.
            let number_and_state = ledger.apply_link_owner_command(commit, caller, write.id, command)?;
            Ok(LedgerCommandOutput::Inbox(InboxOutcome { item: Some(number_and_state) }))
        })
    }

    fn apply_image(
        &mut self,
        commit: u64,
        write: &LedgerWriteCommand,
        command: &ImageRightsCommand,
    ) -> Result<LedgerCommandResult, LedgerError> {
        let caller = self.authenticate(write, Some(command.signed))?;
        self.apply_once(write, |ledger| ledger.evaluate_image(commit, caller, write, command))
    }

    fn evaluate_image(
        &mut self,
        commit: u64,
        caller: UserId,
        write: &LedgerWriteCommand,
        command: &ImageRightsCommand,
    ) -> Evaluation {
        let context = self.image_context(commit, caller, write.id, command);
        // A share link holds rights like a user, with the link's ID as its user ID.
        let can_hold_rights = |user| self.users.can_hold_rights(user) || self.share_links.get(user).is_some();
        let outcome = self.images.apply(&context, can_hold_rights);

        // If the image's record holds the request ID, the record detects duplicates, and the result need not be cached.
        let is_id_recorded = match &outcome {
            Ok(applied) => applied.is_recorded,
            // A rejected command is not recorded, but `IdReused` means that an earlier command with this ID was.
            Err(reason) => *reason == LedgerError::IdReused,
        };
        let result = match outcome {
            Ok(applied) => self.build_image_result(&applied),
            Err(reason) => self.build_result(commit, Err(reason)),
        };
        // A rejected view is not cached either, because the client repeats it with the same ID.
        let needs_caching = !is_id_recorded && !command.action.is_reevaluated_on_retry();
        Evaluation { result, needs_caching }
    }

    /// Applies an inbox command, and tracks which blobs it withdraws or offers again.
    fn apply_inbox(
        &mut self,
        commit: u64,
        caller: UserId,
        write: &LedgerWriteCommand,
        command: &InboxLedgerCommand,
    ) -> Result<InboxOutcome, LedgerError> {
        let context = InboxCommandContext {
            commit,
            caller,
            id: write.id,
            command,
            latest_timestamp: self.latest_timestamp,
            entry_timestamp: self.entry_timestamp,
            link_blob_bytes: self.share_links.ref_counts().owner_bytes(caller),
            version: self.version,
        };
        let offered_blob = match &command.action {
            InboxAction::OfferBlob { blob: offer, .. } => Some(offer.file),
            _ => None,
        };
        if let Some(blob) = offered_blob {
            self.uploads.check_not_discarded(caller, [blob])?;
        }
        // Closing an offer removes its blob from the inbox table, so the blob is looked up beforehand.
        let offer_to_close = match command.action {
            InboxAction::Close { number } => self.inbox.offer_blobs().owner_and_blob(number),
            _ => None,
        };

        let output = self.inbox.apply(&context, &mut self.images, |user| self.users.can_hold_rights(user))?;

        if let Some((owner, blob)) = offer_to_close {
            self.record_withdrawal(owner, blob);
        }
        // Offering a withdrawn blob again cancels its deletion. A retry of an offer that has since been closed succeeds
        // without referencing the blob, and cancels nothing.
        if let Some(blob) = offered_blob
            && self.references(caller, blob)
        {
            self.withdrawals.remove(blob.hash);
        }
        Ok(output)
    }
}
