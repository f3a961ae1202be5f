//! Election eligibility. An empty node is excluded from elections until its incarnation becomes a voter. A node with
//! stale data is excluded permanently. This is part of rule E0 in `mod.rs`.
//!
//! An *empty* node has no log. Its *incarnation* identifies its data directory, so a wiped node has a new one.

use image_cloud_protocol::id::{MemberId, NodeId};
use image_cloud_protocol::time::MonotonicTime;

use super::campaign::CandidateRole;
use super::{BootstrapMode, Election, ElectionEffect, REPORT_INTERVAL};

/// Whether this node may participate in elections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) enum ElectionEligibility {
    /// No peer has reported a membership that excludes this node.
    #[default]
    Eligible,
    /// This node has an empty log, and a peer reported a membership without its incarnation. The node is either new or
    /// was wiped. A wiped node has forgotten the votes of its old incarnation, so it could vote twice in one term.
    NonMember,
    /// This node's data is a stale copy that lacks later votes, so it could also vote twice.
    StaleData,
}

impl ElectionEligibility {
    /// Returns the eligibility at startup. A node that is joining an existing cluster starts out excluded.
    pub fn initial(bootstrap_mode: BootstrapMode) -> Self {
        match bootstrap_mode {
            BootstrapMode::Never => ElectionEligibility::NonMember,
            BootstrapMode::Everybody | BootstrapMode::Majority => ElectionEligibility::Eligible,
        }
    }
}

impl Election {
    /// Excludes this node if its log is empty and it is missing from the voters in a peer's response.
    pub(super) fn exclude_if_missing_from(&mut self, voters: &[MemberId], effects: &mut Vec<ElectionEffect>) {
        // A peer that lists no voters is itself still waiting for bootstrap.
        let is_missing = !voters.is_empty() && !voters.contains(&self.settings.me);
        if is_missing {
            self.exclude_non_member(effects);
        }
    }

    /// Handles a peer's report that the cluster was bootstrapped without this incarnation. A node with a log ignores
    /// the report, because its own log lists the voters.
    pub(super) fn exclude_non_member(&mut self, effects: &mut Vec<ElectionEffect>) {
        if self.is_uninitialized() && self.eligibility == ElectionEligibility::Eligible {
            let node = self.local_id();
            // The hint offers both commands, because the peer's report does not say whether this node is new or wiped.
            let reason = format!(
                "node {node} has an empty data directory ({}) and is not a cluster member; hint: run `client status` \
                 for the exact next step, which is usually `client members add {node} ADDRESS` if the cluster formed \
                 without node {node}, or `client members replace {node} ADDRESS` if the node lost its data",
                self.settings.me
            );
            self.exclude(ElectionEligibility::NonMember, reason, effects);
        }
    }

    /// Permanently excludes this node because its data is stale.
    pub(super) fn exclude_stale_data(&mut self, reason: String, effects: &mut Vec<ElectionEffect>) {
        if self.eligibility != ElectionEligibility::StaleData {
            self.exclude(ElectionEligibility::StaleData, reason, effects);
        }
    }

    fn exclude(&mut self, eligibility: ElectionEligibility, reason: String, effects: &mut Vec<ElectionEffect>) {
        self.eligibility = eligibility;
        self.round = None;
        self.candidate = CandidateRole::NotNominated;
        effects.push(ElectionEffect::Alarm(reason));
    }

    /// Whether this node is excluded from all elections. A new incarnation is excluded until its local Raft state lists
    /// it as a voter.
    pub fn is_excluded(&self) -> bool {
        match self.eligibility {
            ElectionEligibility::Eligible => false,
            ElectionEligibility::NonMember => !self.is_voter(),
            ElectionEligibility::StaleData => true,
        }
    }

    pub(super) fn is_voter(&self) -> bool {
        self.raft.voters.contains(&self.settings.me)
    }

    /// Whether this node has no membership yet, i.e. the cluster is not known to be bootstrapped.
    pub(super) fn is_uninitialized(&self) -> bool {
        self.raft.voters.is_empty()
    }

    /// Reports the nodes that bootstrap is waiting for, initially and on every change. Limited to one report per
    /// second, because a late response can change the set briefly.
    pub(super) fn report_missing_nodes(
        &mut self,
        now: MonotonicTime,
        missing: Vec<NodeId>,
        effects: &mut Vec<ElectionEffect>,
    ) {
        if let Some((reported_at, reported_nodes)) = &self.scheduler.last_missing_report {
            let is_too_soon = now.since(*reported_at) < REPORT_INTERVAL;
            if *reported_nodes == missing || is_too_soon {
                return;
            }
        }
        self.scheduler.last_missing_report = Some((now, missing.clone()));
        effects.push(ElectionEffect::Waiting { missing });
    }
}
