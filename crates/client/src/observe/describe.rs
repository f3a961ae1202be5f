//! Pure formatting of elections and events as user-facing sentences.

use image_cloud_base::id::{Load, NodeId};
use image_cloud_base::protocol::election::{Cause, ElectionResult, Standing};
use image_cloud_base::protocol::event::{Event, EventKind};
use image_cloud_base::protocol::network_faults::{self, LinkFault};
use image_cloud_base::protocol::status::{Leadership, NodeState};
use image_cloud_base::units::format::listed;

/// Describes in one sentence which node became coordinator, in which term, and why.
pub fn who_leads(result: &ElectionResult) -> String {
    let Leadership { term, node } = result.coordinator;
    format!("Node {node} leads since term {term}{}.", why_it_leads(result))
}

/// Describes the cause of the election and why the winner won. The text continues a sentence such as "Node 3 became
/// coordinator in term 4".
pub fn why_it_leads(result: &ElectionResult) -> String {
    let ElectionResult { coordinator, vacancy, cause, .. } = result;
    if !cause.is_hand_over() && vacancy.is_some_and(|vacancy| vacancy.node == coordinator.node) {
        return ": the others had missed it for a moment, and elected it again".to_owned();
    }
    let merit = merit(result).map_or_else(String::new, |merit| format!(", and node {} {merit}", coordinator.node));
    let before = vacancy.map_or_else(|| "the leader before".to_owned(), |vacancy| format!("node {}", vacancy.node));
    format!(", because {}{merit}", occasion(*cause, &before))
}

/// Describes the election's initiator, vote count and duration.
pub fn how_elected(result: &ElectionResult) -> String {
    let called = match (result.caller, result.cause.is_hand_over()) {
        (Some(caller), false) => format!("Node {caller} called the election"),
        (Some(caller), true) => format!("Node {caller} asked for it"),
        (None, _) => "Raft elected by itself".to_owned(),
    };
    let votes = match result.votes.len() {
        0 => String::new(),
        votes => format!("{votes} of {} voted for node {}, and ", result.voters, result.coordinator.node),
    };
    format!("{called}; {votes}it took {}.", milliseconds(result.took_micros))
}

/// Formats a duration, e.g. `144 ms` or `1.3 s`.
fn milliseconds(micros: u64) -> String {
    match micros {
        0..10_000 => format!("{:.1} ms", micros as f64 / 1000.0),
        10_000..1_000_000 => format!("{} ms", micros / 1000),
        _ => format!("{:.1} s", micros as f64 / 1_000_000.0),
    }
}

/// Describes the cause of an election. `before` names the previous coordinator.
pub fn occasion(cause: Cause, before: &str) -> String {
    match cause {
        Cause::FirstStart => "the cluster began".to_owned(),
        Cause::NoCoordinator => "nobody led".to_owned(),
        Cause::ConnectionRefused => format!("{before} had ended"),
        Cause::Silence => format!("{before} fell silent"),
        Cause::RaftSilence => format!("{before} confirmed nothing any more"),
        Cause::HandOver => format!("{before} handed over"),
        Cause::LessLoaded => format!("{before} handed over to a much less loaded node"),
        Cause::Preferred => format!("{before} handed over to a preferred node"),
        Cause::PlannedStop => format!("{before} was told to stop"),
        Cause::DiskStall => format!("the disk of {before} stalled"),
        Cause::MembershipChange => format!("{before} leaves the cluster"),
    }
}

/// Describes why the winner beat the other eligible nodes.
pub fn merit(result: &ElectionResult) -> Option<String> {
    let winner = result.standings.iter().find(|standing| standing.member.node == result.coordinator.node)?;
    let gone = result.vacancy.map(|vacancy| vacancy.node).filter(|_| !result.cause.is_hand_over());
    let could_lead = |standing: &&Standing| {
        standing.member != winner.member
            && Some(standing.member.node) != gone
            && [winner.state, NodeState::Active].contains(&standing.state)
    };
    let others = || result.standings.iter().filter(could_lead);
    let Some(least) = others().map(|standing| standing.load).min() else {
        return Some("was the only one left to lead".to_owned());
    };
    let loads = |least: Load| format!("{} against {least}", winner.load);
    Some(match winner.load.cmp(&least) {
        std::cmp::Ordering::Less => format!("had the lowest load, {}", loads(least)),
        std::cmp::Ordering::Equal => format!("was the first of those with the lowest load, {least}"),
        std::cmp::Ordering::Greater => {
            let is_behind = |standing: &Standing| standing.load < winner.load && standing.last_log < winner.last_log;
            // Standings are sorted by rank, in which a configured preference outranks load.
            let is_first = result.standings.iter().find(|standing| *standing == winner || could_lead(standing));
            match (others().any(is_behind), is_first == Some(winner)) {
                (true, _) => "had all the data, which a less loaded node lacked".to_owned(),
                (false, true) => format!("was preferred, with a load of {}", loads(least)),
                (false, false) => "got the votes, which a less loaded node did not".to_owned(),
            }
        }
    })
}

/// Describes an event in one sentence. Returns `None` for events of interest only to developers.
pub fn told(event: &Event) -> Option<String> {
    let node = event.node;
    match &event.what {
        EventKind::Elected(result) => Some(who_leads(result)),
        EventKind::StateChanged { from, to, why } => match (from, to) {
            (_, NodeState::Failed) => Some(format!("Node {node} fails: {why}.")),
            (NodeState::Failed, NodeState::Recovering) => Some(format!("Node {node} is back, and catches up.")),
            (_, NodeState::Recovering) => None,
            (_, NodeState::Active) => Some(format!("Node {node} takes part.")),
            (_, NodeState::Stopping) => Some(format!("Node {node} stops: {why}.")),
        },
        EventKind::LinkFaults { faults } if faults.is_empty() => Some("All links work again.".to_owned()),
        // Both ends of a network link report its faults, so use only the report from the lower node ID.
        EventKind::LinkFaults { faults } => {
            let own: Vec<LinkFault> = faults.iter().filter(|fault| fault.peer > node).copied().collect();
            (!own.is_empty()).then(|| format!("Node {node}: {}.", network_faults::in_words(&own)))
        }
        EventKind::CampaignRefused { .. }
        | EventKind::HandOverRefused { .. }
        | EventKind::MembersChanged { .. }
        | EventKind::Administered { .. }
        | EventKind::TokenRefused { .. }
        | EventKind::Alarm { .. } => Some(format!("Node {node}: {}.", event.what)),
        EventKind::Suspected { .. }
        | EventKind::CoordinatorKnown { .. }
        | EventKind::HandedOver { .. }
        | EventKind::PeerSilent { .. }
        | EventKind::PeerBack { .. }
        | EventKind::Recovered { .. } => None,
    }
}

/// Formats a node list: `node 1`, `nodes 1 and 2`, `nodes 1, 2 and 3`.
pub fn nodes(ids: &[NodeId]) -> String {
    match ids {
        [] => "no node".to_owned(),
        [one] => format!("node {one}"),
        _ => format!("nodes {}", listed(ids)),
    }
}

#[cfg(test)]
mod tests {
    use image_cloud_base::id::{LogPosition, MemberId, Term};
    use image_cloud_base::protocol::election::Finding;

    use super::*;

    fn standing(node: u16, load: u32, length: u64) -> Standing {
        Standing {
            member: MemberId { node: NodeId(node), ..MemberId::default() },
            load: Load::from_hundredths(load),
            last_log: LogPosition { term: Term(3), length },
            state: NodeState::Active,
            finding: Finding::Gone,
        }
    }

    fn result(standings: Vec<Standing>) -> ElectionResult {
        ElectionResult {
            coordinator: Leadership { term: Term(4), node: NodeId(3) },
            vacancy: Some(Leadership { term: Term(3), node: NodeId(2) }),
            caller: Some(NodeId(1)),
            cause: Cause::Silence,
            standings,
            campaign: None,
            votes: vec![NodeId(1), NodeId(3)],
            voters: 3,
            took_micros: 144_270,
            handed_over_to: None,
        }
    }

    #[test]
    fn the_sentence_about_the_leader_says_why_this_node_won() {
        let why = |standings| who_leads(&result(standings));
        let begin = "Node 3 leads since term 4, because node 2 fell silent, and node 3 ";
        for (standings, end) in [
            (vec![standing(3, 12, 5), standing(1, 50, 5)], "had the lowest load, 0.12 against 0.50."),
            (vec![standing(3, 12, 5)], "was the only one left to lead."),
            (vec![standing(3, 0, 5), standing(4, 0, 5)], "was the first of those with the lowest load, 0.00."),
            (vec![standing(3, 12, 5), standing(1, 3, 4)], "had all the data, which a less loaded node lacked."),
            (vec![standing(3, 12, 5), standing(1, 3, 5)], "was preferred, with a load of 0.12 against 0.03."),
            (vec![standing(1, 3, 5), standing(3, 12, 5)], "got the votes, which a less loaded node did not."),
        ] {
            assert_eq!(why(standings), format!("{begin}{end}"));
        }
        assert_eq!(why(vec![]), "Node 3 leads since term 4, because node 2 fell silent.");
        assert_eq!(
            how_elected(&result(vec![])),
            "Node 1 called the election; 2 of 3 voted for node 3, and it took 144 ms."
        );
    }

    #[test]
    fn nodes_are_listed_in_words() {
        let named = |ids: &[u16]| nodes(&ids.iter().map(|id| NodeId(*id)).collect::<Vec<_>>());
        assert_eq!([named(&[1]), named(&[1, 2]), named(&[1, 2, 3])], ["node 1", "nodes 1 and 2", "nodes 1, 2 and 3"]);
    }
}
