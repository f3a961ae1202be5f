//! Human-readable formatting of election causes and results.
//!
//! In a result, `standings` are the candidates' statuses, and `vacancy` is the previous coordinator and its term.

use std::fmt;

use crate::election::{CampaignKind, ElectionCause, ElectionDetails, ElectionResult};
use crate::election_reasons::{explain_rank, explain_win};
use crate::load::CandidateLoadParts;
use crate::status::NodeState;
use crate::units::format::wrap_text;

impl fmt::Display for ElectionCause {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(match self {
            ElectionCause::FirstStart => "first start",
            ElectionCause::ConnectionRefused => "connection refused",
            ElectionCause::Silence => "no heartbeat",
            ElectionCause::RaftSilence => "heartbeats but no Raft appends",
            ElectionCause::NoCoordinator => "no known coordinator",
            ElectionCause::Transfer => "leadership transfer",
            ElectionCause::LessLoaded => "leadership transfer to a less loaded node",
            ElectionCause::Preferred => "leadership transfer to a preferred node",
            ElectionCause::PlannedStop => "leadership transfer before shutdown",
            ElectionCause::MembershipChange => "leadership transfer before a membership change",
            ElectionCause::DiskStall => "leadership transfer after a disk stall",
        })
    }
}

impl fmt::Display for CampaignKind {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(match self {
            CampaignKind::Initialise => "cluster bootstrap",
            CampaignKind::AgreedDeath => "failure confirmed by quorum",
            CampaignKind::PreVote => "pre-vote",
        })
    }
}

/// Formats the coordinator and its load, the initiator and cause, the votes and duration, and then each node by load:
///
/// ```text
/// Election result, term 4
///   Coordinator: node 3, load 0.12 (lowest load)
///   Started by node 1: no heartbeat (node 2, term 3); failure confirmed by quorum; votes from nodes 1, 3 (2 of 3); took 13.2 ms
///     node 3     load   0.12   [COORDINATOR]
///     node 1     load   0.50
/// ```
impl fmt::Display for ElectionResult {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let no_load_parts = [];
        self.format(formatter, &no_load_parts, PartsLayout::Inline)
    }
}

/// Formats the result, with the parts of each candidate's load.
impl fmt::Display for ElectionDetails {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.result.format(formatter, &self.load_parts, PartsLayout::Inline)
    }
}

impl ElectionDetails {
    /// Formats the election for a terminal that is `columns` wide. Lines break only between words.
    pub fn to_wrapped_text(&self, columns: usize) -> String {
        let mut text = String::new();
        // Writing to a string cannot fail.
        let _ = self.result.format(&mut text, &self.load_parts, PartsLayout::OwnLine);

        let mut lines = Vec::new();
        for line in text.lines() {
            let words = line.trim_start();
            let indent = &line[..line.len() - words.len()];
            lines.push(wrap_text(indent, words, columns));
        }
        lines.join("\n")
    }
}

/// Where the parts of a candidate's load appear.
#[derive(Clone, Copy, PartialEq)]
enum PartsLayout {
    Inline,
    /// Below the candidate, which leaves room for `[COORDINATOR]` beside its load.
    OwnLine,
}

impl ElectionResult {
    fn format(
        &self,
        formatter: &mut dyn fmt::Write,
        load_parts: &[CandidateLoadParts],
        layout: PartsLayout,
    ) -> fmt::Result {
        self.format_winner(formatter)?;
        self.format_campaign(formatter)?;
        self.format_candidates(formatter, load_parts, layout)
    }

    fn format_winner(&self, formatter: &mut dyn fmt::Write) -> fmt::Result {
        let winner = self.coordinator.node;
        let winner_status = self.standings.iter().find(|candidate| candidate.member.node == winner);
        writeln!(formatter, "Election result, term {}", self.coordinator.term)?;
        write!(formatter, "  Coordinator: node {winner}")?;
        if let Some(candidate) = winner_status {
            write!(formatter, ", load {}", candidate.load)?;
        }
        if let Some((reason, _)) = explain_win(self) {
            write!(formatter, " ({reason})")?;
        }
        writeln!(formatter)
    }

    /// Writes who started the election and why, who voted, and how long it took.
    fn format_campaign(&self, formatter: &mut dyn fmt::Write) -> fmt::Result {
        match self.caller {
            Some(caller) => write!(formatter, "  Started by node {caller}: {}", self.cause)?,
            None => write!(formatter, "  Started by Raft election timeout: {}", self.cause)?,
        }
        if let Some(previous) = self.vacancy {
            write!(formatter, " (node {}, term {})", previous.node, previous.term)?;
        }
        if let Some(campaign) = self.campaign {
            write!(formatter, "; {campaign}")?;
        }
        if !self.votes.is_empty() {
            let voter_ids: Vec<String> = self.votes.iter().map(ToString::to_string).collect();
            write!(formatter, "; votes from nodes {} ({} of {})", voter_ids.join(", "), self.votes.len(), self.voters)?;
        }
        let whole_ms = self.took_micros / 1000;
        let tenths = self.took_micros % 1000 / 100;
        writeln!(formatter, "; took {whole_ms}.{tenths} ms")?;
        if let Some(successor) = self.transferred_to {
            writeln!(formatter, "  Leadership transferred to node {successor}, which ranked higher and has caught up")?;
        }
        Ok(())
    }

    /// Writes the candidates, ordered by load and then by node ID.
    fn format_candidates(
        &self,
        formatter: &mut dyn fmt::Write,
        load_parts: &[CandidateLoadParts],
        layout: PartsLayout,
    ) -> fmt::Result {
        let mut by_load: Vec<_> = self.standings.iter().collect();
        by_load.sort_by_key(|candidate| (candidate.load, candidate.member.node));
        for candidate in by_load {
            let node = candidate.member.node;
            write!(formatter, "    node {node:<5} load {:>6}", candidate.load.to_string())?;
            let parts = load_parts.iter().find(|entry| entry.node == node).map(|entry| &entry.parts);
            if layout == PartsLayout::Inline
                && let Some(parts) = parts
            {
                write!(formatter, " = {parts}")?;
            }
            if candidate.state != NodeState::Active {
                write!(formatter, "   {}", candidate.state)?;
            }
            if node == self.coordinator.node {
                write!(formatter, "   [COORDINATOR]")?;
            } else if let Some(reason) = explain_rank(self, candidate) {
                write!(formatter, "   ranks lower: {reason}")?;
            }
            writeln!(formatter)?;
            if layout == PartsLayout::OwnLine
                && let Some(parts) = parts
            {
                writeln!(formatter, "      = {parts}")?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::election::{CandidateStatus, ProbeVerdict};
    use crate::id::{LogPosition, MemberId, NodeId, NodeLoad, Term};
    use crate::load::LoadParts;
    use crate::status::ElectedCoordinator;

    #[test]
    fn result_lists_nodes_by_load_and_marks_coordinator() {
        let candidate = |node: u16, load: u32, state| CandidateStatus {
            member: MemberId { node: NodeId(node), ..MemberId::default() },
            load: NodeLoad::from_hundredths(load),
            last_log: LogPosition::default(),
            state,
            verdict: ProbeVerdict::Gone,
        };
        let result = ElectionResult {
            coordinator: ElectedCoordinator { term: Term(4), node: NodeId(3) },
            vacancy: Some(ElectedCoordinator { term: Term(3), node: NodeId(2) }),
            caller: Some(NodeId(1)),
            cause: ElectionCause::Silence,
            standings: vec![candidate(3, 12, NodeState::Active), candidate(1, 1250, NodeState::Recovering)],
            campaign: Some(CampaignKind::AgreedDeath),
            votes: vec![NodeId(1), NodeId(3)],
            voters: 3,
            took_micros: 13_270,
            transferred_to: None,
        };
        let transferred = ElectionResult { transferred_to: Some(NodeId(1)), ..result.clone() };
        let expected = "\
Election result, term 4
  Coordinator: node 3, load 0.12 (only candidate)
  Started by node 1: no heartbeat (node 2, term 3); failure confirmed by quorum; votes from nodes 1, 3 (2 of 3); took 13.2 ms
    node 3     load   0.12   [COORDINATOR]
    node 1     load  12.50   Recovering
";
        assert_eq!(result.to_string(), expected);
        let standings = vec![candidate(3, 12, NodeState::Active), candidate(4, 12, NodeState::Active)];
        let tie = ElectionResult { standings, ..result.clone() };
        for text in [tie.to_string(), crate::narration::election(&tie, "")] {
            assert!(text.contains("lowest load, then lowest ID"), "{text}");
            assert!(text.contains("0.12   ranks lower: higher ID"), "{text}");
        }
        let parts = LoadParts { cpu_starvation: 2.5.into(), ..LoadParts::default() }.with_total(12.5.into());
        let details = ElectionDetails { result, load_parts: vec![CandidateLoadParts { node: NodeId(1), parts }] };
        assert_eq!(details.to_string(), expected.replace("12.50", "12.50 = jobs 10.00 + CPU starvation 2.50"));
        for columns in 30..=130 {
            let wrapped = details.to_wrapped_text(columns);
            assert!(wrapped.lines().all(|line| line.len() <= columns), "{wrapped}");
            assert_eq!(sorted_words(&wrapped), sorted_words(&details.to_string()));
        }
        assert!(details.to_wrapped_text(80).ends_with("Recovering\n      = jobs 10.00 + CPU starvation 2.50"));
        let line = "  Leadership transferred to node 1, which ranked higher and has caught up\n";
        assert!(transferred.to_string().contains(line), "{transferred}");
    }

    fn sorted_words(text: &str) -> Vec<&str> {
        let mut words: Vec<&str> = text.split_whitespace().collect();
        words.sort_unstable();
        words
    }
}
