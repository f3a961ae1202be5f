//! Responder side of an election round: reports this node's load, frozen per vacancy, and its probe verdict on the
//! suspected coordinator.
//!
//! A *vacancy* is the leadership (term and node) that the round's initiator, `round.caller`, considers lost.
//!
//! The *verdict* says whether this node also finds that coordinator gone. The load is *frozen*:
//! for one round timeout, all queries about the same vacancy get the same value.

use image_cloud_protocol::election::{CandidateStatus, ElectionMessage, ElectionRoundId, ProbeVerdict};
use image_cloud_protocol::id::{MemberId, NodeId, NodeLoad};
use image_cloud_protocol::status::{ElectedCoordinator, NodeState};
use image_cloud_protocol::time::MonotonicTime;

use super::{Election, ElectionEffect, ElectionRule};

/// This node's response to one round, retained to validate a later nomination (`campaign.rs`).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct ElectionRoundResponse {
    pub round: ElectionRoundId,
    pub vacancy: Option<ElectedCoordinator>,
    pub queried_at: MonotonicTime,
    load: NodeLoad,
    /// When the load was frozen, i.e. when the first query for this vacancy arrived.
    frozen_at: MonotonicTime,
    state: NodeState,
    /// `None` while the probe of the coordinator is in flight, and after `clear_verdicts`.
    pub verdict: Option<ProbeVerdict>,
}

/// What a node can say about a vacancy before it has probed the coordinator.
enum LocalVerdict {
    Known(ProbeVerdict),
    NeedsProbe(NodeId),
}

impl Election {
    pub(super) fn handle_load_query(
        &mut self,
        now: MonotonicTime,
        from: MemberId,
        round: ElectionRoundId,
        vacancy: Option<ElectedCoordinator>,
        effects: &mut Vec<ElectionEffect>,
    ) {
        // Ignore duplicate queries, so that a round never gets two different loads.
        let is_duplicate = self.responses.get(&round.caller).is_some_and(|response| response.round == round);
        if from.node != round.caller || is_duplicate {
            return;
        }
        // Concurrent initiators must rank the same load, or they could nominate different nodes.
        let recent_response = self.responses.values().find(|response| {
            response.vacancy == vacancy && now.since(response.frozen_at) < self.settings.round_timeout
        });
        let (load, frozen_at) = match recent_response {
            Some(recent) => (recent.load, recent.frozen_at),
            None => (self.load, now),
        };
        let response = ElectionRoundResponse {
            round,
            vacancy,
            queried_at: now,
            load,
            frozen_at,
            state: self.state,
            verdict: None,
        };
        self.responses.insert(round.caller, response);
        match self.local_verdict(vacancy, from.node) {
            LocalVerdict::Known(verdict) => self.send_load_response(now, round, verdict, effects),
            LocalVerdict::NeedsProbe(node) => effects.push(ElectionEffect::RequestVerdict { round, node }),
        }
    }

    /// Returns the verdict on the vacant leadership, or the node to probe for that verdict.
    fn local_verdict(&self, vacancy: Option<ElectedCoordinator>, initiator: NodeId) -> LocalVerdict {
        let Some(vacancy) = vacancy else { return LocalVerdict::Known(ProbeVerdict::Unknown) };
        let is_superseded = self.raft.term > vacancy.term
            || self.latest_leadership.is_some_and(|latest| latest.is_later_than(Some(vacancy)));
        // Only mutation tests disable the rule.
        if is_superseded && self.enforces(ElectionRule::ThisLeadership) {
            return LocalVerdict::Known(ProbeVerdict::Unknown);
        }

        if vacancy.node == self.local_id() {
            return LocalVerdict::Known(self.verdict_on_own_leadership(vacancy, initiator));
        }
        if vacancy.node == initiator {
            // A coordinator starts a round to replace itself only if it cannot lead: it has restarted, or its
            // leadership transfer has failed.
            return LocalVerdict::Known(ProbeVerdict::Gone);
        }
        LocalVerdict::NeedsProbe(vacancy.node)
    }

    /// Returns the verdict if this node is the coordinator that `initiator` wants to replace.
    fn verdict_on_own_leadership(&self, vacancy: ElectedCoordinator, initiator: NodeId) -> ProbeVerdict {
        if !self.is_leader_in(vacancy.term) {
            ProbeVerdict::Gone
        } else if initiator == self.local_id() {
            // This node is replacing itself after a failed transfer, but cannot campaign while it is the Raft leader.
            // `Alive` would count against the election, and `Gone` would let this node be nominated. `RaftSilent` does
            // neither (`candidate_ranking.rs`).
            ProbeVerdict::RaftSilent
        } else {
            ProbeVerdict::Alive
        }
    }

    pub(super) fn handle_probe_verdict(
        &mut self,
        now: MonotonicTime,
        round: ElectionRoundId,
        node: NodeId,
        verdict: ProbeVerdict,
        effects: &mut Vec<ElectionEffect>,
    ) {
        let is_pending = self.responses.get(&round.caller).is_some_and(|response| {
            response.round == round
                && response.verdict.is_none()
                && response.vacancy.is_some_and(|vacancy| vacancy.node == node)
        });
        if is_pending {
            self.send_load_response(now, round, verdict, effects);
        }
    }

    fn send_load_response(
        &mut self,
        now: MonotonicTime,
        round: ElectionRoundId,
        verdict: ProbeVerdict,
        effects: &mut Vec<ElectionEffect>,
    ) {
        let Some(response) = self.responses.get_mut(&round.caller) else { return };
        response.verdict = Some(verdict);
        // Read the last log position as late as possible: entries that the coordinator sent before it failed may have
        // arrived since the query.
        let member = self.settings.me;
        let last_log = self.raft.last_log;
        let standing = CandidateStatus { member, load: response.load, last_log, state: response.state, verdict };
        let latest = self.latest_leadership;
        let voters = self.raft.voters.clone();
        self.send(now, round.caller, ElectionMessage::LoadResponse { round, standing, latest, voters }, effects);
    }

    /// Discards the verdicts on `node` once it is reachable again, so that a late nomination cannot rely on them.
    pub(super) fn clear_verdicts(&mut self, node: NodeId) {
        for response in self.responses.values_mut() {
            if response.vacancy.is_some_and(|vacancy| vacancy.node == node) {
                response.verdict = None;
            }
        }
    }

    /// Returns this node's response to `round`, if that round was for `vacancy`.
    pub(super) fn local_response(
        &self,
        round: ElectionRoundId,
        vacancy: Option<ElectedCoordinator>,
    ) -> Option<&ElectionRoundResponse> {
        self.responses.get(&round.caller).filter(|response| response.round == round && response.vacancy == vacancy)
    }
}
