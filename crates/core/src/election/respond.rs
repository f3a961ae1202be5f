//! Responder side of an election round: reports this node's load, frozen per vacancy, and its probe verdict on the
//! suspected coordinator.

use image_cloud_base::id::{Load, MemberId, NodeId};
use image_cloud_base::protocol::election::{ElectionMessage, Finding, RoundId, Standing};
use image_cloud_base::protocol::status::{Leadership, NodeState};
use image_cloud_base::time::Moment;

use super::{Effect, Election};

/// This node's response to one round, retained to validate a later nomination (E3).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Answer {
    pub round: RoundId,
    pub vacancy: Option<Leadership>,
    pub asked_at: Moment,
    load: Load,
    /// When the load was frozen, i.e. when the first query for this vacancy arrived.
    frozen_at: Moment,
    state: NodeState,
    /// `None` while the probe of the coordinator is in flight.
    pub finding: Option<Finding>,
}

impl Election {
    pub(super) fn queried(
        &mut self,
        now: Moment,
        from: MemberId,
        round: RoundId,
        vacancy: Option<Leadership>,
        effects: &mut Vec<Effect>,
    ) {
        // Ignore duplicate queries, so that a round never gets two different loads.
        let is_repeated = self.answers.get(&round.caller).is_some_and(|answer| answer.round == round);
        if from.node != round.caller || is_repeated {
            return;
        }
        // Concurrent initiators must rank the same load, or they could nominate different nodes.
        let has_frozen_load =
            |answer: &&Answer| answer.vacancy == vacancy && now.since(answer.frozen_at) < self.settings.round_timeout;
        let frozen = self.answers.values().find(has_frozen_load).map(|answer| (answer.load, answer.frozen_at));
        let (load, frozen_at) = frozen.unwrap_or((self.load, now));
        let answer = Answer { round, vacancy, asked_at: now, load, frozen_at, state: self.state, finding: None };
        self.answers.insert(round.caller, answer);
        match self.finding_at_hand(vacancy, from.node) {
            Ok(finding) => self.found(now, round, finding, effects),
            Err(node) => effects.push(Effect::AskFinding { round, node }),
        }
    }

    /// Returns the verdict on the vacant leadership if no probe is needed. Otherwise, `Err` holds the node to probe.
    fn finding_at_hand(&self, vacancy: Option<Leadership>, caller: NodeId) -> Result<Finding, NodeId> {
        let Some(vacancy) = vacancy else { return Ok(Finding::Unknown) };
        let is_superseded =
            self.raft.term > vacancy.term || self.latest.is_some_and(|latest| latest.is_later_than(Some(vacancy)));
        if is_superseded && self.keeps(super::Rule::ThisLeadership) {
            Ok(Finding::Unknown)
        } else if vacancy.node == caller {
            // A coordinator only starts a round for its own leadership if it cannot lead: it restarted, or a leadership
            // transfer failed. All other nodes therefore report `Gone`. The coordinator reports `RaftSilent` while it
            // is still the Raft leader, because it cannot campaign in that state.
            let still_leads = caller == self.me() && self.leads_in(vacancy.term);
            Ok(if still_leads { Finding::RaftSilent } else { Finding::Gone })
        } else if vacancy.node == self.me() {
            Ok(if self.leads_in(vacancy.term) { Finding::Alive } else { Finding::Gone })
        } else {
            Err(vacancy.node)
        }
    }

    pub(super) fn take_finding(
        &mut self,
        now: Moment,
        round: RoundId,
        node: NodeId,
        finding: Finding,
        effects: &mut Vec<Effect>,
    ) {
        let is_awaited = self.answers.get(&round.caller).is_some_and(|answer| {
            answer.round == round
                && answer.finding.is_none()
                && answer.vacancy.is_some_and(|vacancy| vacancy.node == node)
        });
        if is_awaited {
            self.found(now, round, finding, effects);
        }
    }

    fn found(&mut self, now: Moment, round: RoundId, finding: Finding, effects: &mut Vec<Effect>) {
        let Some(answer) = self.answers.get_mut(&round.caller) else { return };
        answer.finding = Some(finding);
        // Read the last log position as late as possible: entries that the coordinator sent before it failed may have
        // arrived since the query.
        let (member, last_log) = (self.settings.me, self.raft.last_log);
        let standing = Standing { member, load: answer.load, last_log, state: answer.state, finding };
        let (latest, voters) = (self.latest, self.raft.voters.clone());
        self.post(now, round.caller, ElectionMessage::LoadResponse { round, standing, latest, voters }, effects);
    }

    /// Discards the verdicts on `node` once it is reachable again, so that a late nomination cannot rely on them.
    pub(super) fn take_back_findings(&mut self, node: NodeId) {
        let is_about = |answer: &&mut Answer| answer.vacancy.is_some_and(|vacancy| vacancy.node == node);
        self.answers.values_mut().filter(is_about).for_each(|answer| answer.finding = None);
    }

    /// Returns this node's response to `round`, if that round was for `vacancy`.
    pub(super) fn own_answer(&self, round: RoundId, vacancy: Option<Leadership>) -> Option<&Answer> {
        self.answers.get(&round.caller).filter(|answer| answer.round == round && answer.vacancy == vacancy)
    }
}
