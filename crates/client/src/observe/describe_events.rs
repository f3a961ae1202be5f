//! Pure formatting of elections and events as user-facing sentences.

use image_cloud_protocol::election::{ElectionCause, ElectionResult};
use image_cloud_protocol::election_reasons::explain_win;
use image_cloud_protocol::event::{NodeEvent, NodeEventKind};
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::network_faults;
use image_cloud_protocol::network_faults::NetworkLinkFault;
use image_cloud_protocol::status::{ElectedCoordinator, NodeState};
use image_cloud_protocol::units::format::format_list;

/// Describes in one sentence which node became coordinator, in which term, and why.
pub fn describe_coordinator(result: &ElectionResult) -> String {
    let ElectedCoordinator { term, node } = result.coordinator;
    format!("Node {node} became coordinator in term {term}{}.", describe_election_reason(result))
}

/// Describes the cause of the election and why the winner won. The text continues a sentence such as "Node 3 became
/// coordinator in term 4".
pub fn describe_election_reason(result: &ElectionResult) -> String {
    let ElectionResult { coordinator, vacancy: previous_coordinator, cause, .. } = result;
    let was_reelected = previous_coordinator.is_some_and(|previous| previous.node == coordinator.node);
    if was_reelected && !cause.is_leadership_transfer() {
        return ": it was briefly unreachable and was re-elected".to_owned();
    }
    let win_reason = match describe_win(result) {
        Some(reason) => format!("; node {} {reason}", coordinator.node),
        None => String::new(),
    };
    let previous_name = match previous_coordinator {
        Some(previous) => format!("node {}", previous.node),
        None => "the previous coordinator".to_owned(),
    };
    format!(" because {}{win_reason}", describe_cause(*cause, &previous_name))
}

/// Describes the election's initiator, vote count and duration.
pub fn describe_election(result: &ElectionResult) -> String {
    let initiator = match result.caller {
        Some(caller) if result.cause.is_leadership_transfer() => format!("Node {caller} requested the transfer"),
        Some(caller) => format!("Node {caller} started the election"),
        None => "Raft started the election".to_owned(),
    };
    let votes = match result.votes.len() {
        0 => String::new(),
        count => format!("{count} of {} nodes voted for node {}, and ", result.voters, result.coordinator.node),
    };
    format!("{initiator}; {votes}the election took {}.", format_micros(result.took_micros))
}

/// Formats a duration, e.g. `144 ms` or `1.3 s`.
fn format_micros(micros: u64) -> String {
    match micros {
        0..10_000 => format!("{:.1} ms", micros as f64 / 1000.0),
        10_000..1_000_000 => format!("{} ms", micros / 1000),
        _ => format!("{:.1} s", micros as f64 / 1_000_000.0),
    }
}

/// Describes the cause of an election. `previous` names the previous coordinator.
pub(crate) fn describe_cause(cause: ElectionCause, previous: &str) -> String {
    match cause {
        ElectionCause::FirstStart => "the cluster started".to_owned(),
        ElectionCause::NoCoordinator => "there was no coordinator".to_owned(),
        ElectionCause::ConnectionRefused => format!("{previous} exited"),
        ElectionCause::Silence => format!("{previous} stopped responding"),
        ElectionCause::RaftSilence => format!("{previous} stopped sending Raft heartbeats"),
        ElectionCause::Transfer => format!("{previous} transferred leadership"),
        ElectionCause::LessLoaded => format!("{previous} transferred leadership to a much less loaded node"),
        ElectionCause::Preferred => format!("{previous} transferred leadership to a preferred node"),
        ElectionCause::PlannedStop => format!("{previous} was shut down"),
        ElectionCause::DiskStall => format!("the disk on {previous} stalled"),
        ElectionCause::MembershipChange => format!("{previous} was leaving the cluster"),
    }
}

/// Describes why the winner beat the other eligible nodes.
pub fn describe_win(result: &ElectionResult) -> Option<String> {
    explain_win(result).map(|(_, explanation)| explanation)
}

/// Describes an event in one sentence. Returns `None` for events of interest only to developers.
pub fn describe_event(event: &NodeEvent) -> Option<String> {
    let node = event.node;
    match &event.what {
        NodeEventKind::Elected(result) => Some(describe_coordinator(result)),
        NodeEventKind::StateChanged { from, to, why: reason } => match (from, to) {
            (_, NodeState::Failed) => Some(format!("Node {node} failed: {reason}.")),
            (NodeState::Failed, NodeState::Recovering) => Some(format!("Node {node} is back online and catching up.")),
            (_, NodeState::Recovering) => None,
            (_, NodeState::Active) => Some(format!("Node {node} is active.")),
            (_, NodeState::Stopping) => Some(format!("Node {node} is stopping: {reason}.")),
        },
        NodeEventKind::LinkFaults { faults } if faults.is_empty() => Some("All link faults were cleared.".to_owned()),
        // Both ends of a network link report its faults, so use only the report from the lower node ID.
        NodeEventKind::LinkFaults { faults } => {
            let faults_to_higher_ids: Vec<NetworkLinkFault> =
                faults.iter().filter(|fault| fault.peer > node).copied().collect();
            if faults_to_higher_ids.is_empty() {
                return None;
            }
            Some(format!("Node {node}: {}.", network_faults::format_faults(&faults_to_higher_ids)))
        }
        NodeEventKind::CampaignRefused { .. }
        | NodeEventKind::TransferRefused { .. }
        | NodeEventKind::MembersChanged { .. }
        | NodeEventKind::Administered { .. }
        | NodeEventKind::TokenRefused { .. }
        | NodeEventKind::Alarm { .. } => Some(format!("Node {node}: {}.", event.what)),
        NodeEventKind::Suspected { .. }
        | NodeEventKind::CoordinatorKnown { .. }
        | NodeEventKind::Transferred { .. }
        | NodeEventKind::PeerSilent { .. }
        | NodeEventKind::PeerBack { .. }
        | NodeEventKind::Recovered { .. } => None,
    }
}

/// Formats a node list: `node 1`, `nodes 1 and 2`, `nodes 1, 2 and 3`.
pub fn format_nodes(ids: &[NodeId]) -> String {
    match ids {
        [] => "no node".to_owned(),
        [id] => format!("node {id}"),
        _ => format!("nodes {}", format_list(ids)),
    }
}

#[cfg(test)]
mod tests {
    use image_cloud_protocol::election::{CandidateStatus, ProbeVerdict};
    use image_cloud_protocol::id::{LogPosition, MemberId, NodeLoad, Term};

    use super::*;

    fn standing(node: u16, load: u32, length: u64) -> CandidateStatus {
        CandidateStatus {
            member: MemberId { node: NodeId(node), ..MemberId::default() },
            load: NodeLoad::from_hundredths(load),
            last_log: LogPosition { term: Term(3), length },
            state: NodeState::Active,
            verdict: ProbeVerdict::Gone,
        }
    }

    fn election_result(standings: Vec<CandidateStatus>) -> ElectionResult {
        ElectionResult {
            coordinator: ElectedCoordinator { term: Term(4), node: NodeId(3) },
            vacancy: Some(ElectedCoordinator { term: Term(3), node: NodeId(2) }),
            caller: Some(NodeId(1)),
            cause: ElectionCause::Silence,
            standings,
            campaign: None,
            votes: vec![NodeId(1), NodeId(3)],
            voters: 3,
            took_micros: 144_270,
            transferred_to: None,
        }
    }

    #[test]
    fn description_explains_why_coordinator_won() {
        let describe = |standings| describe_coordinator(&election_result(standings));
        let prefix = "Node 3 became coordinator in term 4 because node 2 stopped responding; node 3 ";
        for (standings, suffix) in [
            (vec![standing(3, 12, 5), standing(1, 50, 5)], "had the lowest load (0.12 vs. 0.50)."),
            (vec![standing(3, 12, 5)], "was the only eligible candidate."),
            (vec![standing(3, 0, 5), standing(4, 0, 5)], "had the lowest ID in a tie for the lowest load (0.00)."),
            (
                vec![standing(3, 12, 5), standing(1, 3, 4)],
                "had a more recent log than node 1, and logs rank before load and ID.",
            ),
            (vec![standing(3, 12, 5), standing(1, 3, 5)], "was the preferred node (load 0.12 vs. 0.03)."),
            (
                vec![standing(1, 3, 5), standing(3, 12, 5)],
                "was next in rank after node 1, which could not reach or win a majority.",
            ),
        ] {
            assert_eq!(describe(standings), format!("{prefix}{suffix}"));
        }
        let by_raft = ElectionResult { caller: None, ..election_result(vec![standing(3, 12, 5), standing(1, 50, 5)]) };
        assert_eq!(describe_win(&by_raft).unwrap(), "won Raft's election by timeout");
        assert_eq!(describe(vec![]), "Node 3 became coordinator in term 4 because node 2 stopped responding.");
        assert_eq!(
            describe_election(&election_result(vec![])),
            "Node 1 started the election; 2 of 3 nodes voted for node 3, and the election took 144 ms."
        );
    }

    #[test]
    fn node_lists_are_formatted_as_prose() {
        let format_ids = |ids: &[u16]| format_nodes(&ids.iter().map(|id| NodeId(*id)).collect::<Vec<_>>());
        assert_eq!(
            [format_ids(&[1]), format_ids(&[1, 2]), format_ids(&[1, 2, 3])],
            ["node 1", "nodes 1 and 2", "nodes 1, 2 and 3"]
        );
    }

    #[test]
    fn transfer_names_its_initiator_and_votes() {
        for (took_micros, time) in [(2_340, "2.3 ms"), (1_270_000, "1.3 s")] {
            let result =
                ElectionResult { cause: ElectionCause::LessLoaded, voters: 5, took_micros, ..election_result(vec![]) };
            let expected =
                format!("Node 1 requested the transfer; 2 of 5 nodes voted for node 3, and the election took {time}.");
            assert_eq!(describe_election(&result), expected);
        }
    }
}
