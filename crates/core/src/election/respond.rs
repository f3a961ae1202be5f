//! How this node answers a round: with its load, which is frozen for the vacancy, and with its own finding about the lost coordinator.

use image_cloud_base::id::{Load, MemberId, NodeId};
use image_cloud_base::protocol::election::{ElectionMessage, Finding, RoundId, Standing};
use image_cloud_base::protocol::status::{Leadership, NodeState};
use image_cloud_base::time::Moment;

use super::{Effect, Election};

/// This node's answer to one round. This node keeps it, to check a later nomination against it (E3).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Answer {
    pub round: RoundId,
    pub vacancy: Option<Leadership>,
    pub asked_at: Moment,
    load: Load,
    /// When this node was first asked about the vacancy, and so froze its load.
    frozen_at: Moment,
    state: NodeState,
    /// `None` while this node still probes the coordinator.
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
        // A repeated question must not be answered with another load than the first time.
        let is_repeated = self.answers.get(&round.caller).is_some_and(|answer| answer.round == round);
        if from.node != round.caller || is_repeated {
            return;
        }
        // All callers that ask at this time must rank the same load, or each nominates another node.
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

    /// What this node can say about the vacant leadership without a probe. `Err` names the node to probe.
    fn finding_at_hand(&self, vacancy: Option<Leadership>, caller: NodeId) -> Result<Finding, NodeId> {
        let Some(vacancy) = vacancy else { return Ok(Finding::Unknown) };
        let is_superseded =
            self.raft.term > vacancy.term || self.latest.is_some_and(|latest| latest.is_later_than(Some(vacancy)));
        if is_superseded && self.keeps(super::Rule::ThisLeadership) {
            Ok(Finding::Unknown)
        } else if vacancy.node == caller {
            // A coordinator that calls a round about its own leadership cannot lead: its process was restarted, or a hand-over failed. So
            // all others find it gone. It finds itself Raft-silent while its Raft still leads, because then it cannot campaign.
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
        // Where the log ends is read only now, because entries that the coordinator sent before it died may have arrived since the
        // question.
        let (member, last_log) = (self.settings.me, self.raft.last_log);
        let standing = Standing { member, load: answer.load, last_log, state: answer.state, finding };
        let (latest, voters) = (self.latest, self.raft.voters.clone());
        self.post(now, round.caller, ElectionMessage::LoadResponse { round, standing, latest, voters }, effects);
    }

    /// Drops what this node found about the leadership of `node`, because it hears that node again. A late nomination must not rest on such
    /// a finding.
    pub(super) fn take_back_findings(&mut self, node: NodeId) {
        let is_about = |answer: &&mut Answer| answer.vacancy.is_some_and(|vacancy| vacancy.node == node);
        self.answers.values_mut().filter(is_about).for_each(|answer| answer.finding = None);
    }

    /// This node's answer to that round, if it was asked about that vacancy.
    pub(super) fn own_answer(&self, round: RoundId, vacancy: Option<Leadership>) -> Option<&Answer> {
        self.answers.get(&round.caller).filter(|answer| answer.round == round && answer.vacancy == vacancy)
    }
}
