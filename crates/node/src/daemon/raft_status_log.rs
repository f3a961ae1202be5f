//! Logs the node's Raft status on every role change, and then with exponential backoff. `RUST_LOG=debug` logs it every
//! second.

use std::time::Duration;

use image_cloud_base::id::MemberId;
use image_cloud_base::time::{Moment, now};
use image_cloud_base::units::format::count;
use image_cloud_core::election::RaftView;

use crate::raft::RaftNode;

const EVERY: Duration = Duration::from_secs(1);

/// Bounds of the interval between status lines. The interval doubles after each line.
const FIRST_PAUSE: Duration = Duration::from_secs(10);
const LONGEST_PAUSE: Duration = Duration::from_secs(600);

/// Logs the Raft status until Raft stops.
pub async fn tell(me: MemberId, raft: RaftNode) {
    let views = raft.views();
    let mut interval = tokio::time::interval(EVERY);
    let mut last_line = String::new();
    let mut told: Option<(_, Moment, Duration)> = None;
    while views.has_changed().is_ok() {
        interval.tick().await;
        let (line, term, leader) = {
            let view = views.borrow();
            (line(me, &view, raft.forwarded_calls()), view.term, view.leader)
        };
        // In term 0 the cluster is not bootstrapped yet, so there is nothing to report.
        if line == last_line || term.0 == 0 {
            continue;
        }
        let pause = match told {
            Some((role, at, pause)) if role == (term, leader) => {
                (now().since(at) >= pause).then(|| (pause * 2).min(LONGEST_PAUSE))
            }
            _ => Some(FIRST_PAUSE),
        };
        match pause {
            Some(next) => {
                log::info!("{line}");
                told = Some(((term, leader), now(), next));
            }
            None => verbose!("{line}"),
        }
        last_line = line;
    }
}

/// Formats the role, term, log length and forwarding counts: entries replicated to each follower on the leader, calls
/// forwarded to the leader on other nodes.
fn line(me: MemberId, view: &RaftView, forwarded_calls: u64) -> String {
    let entries = |number: u64| count(number, "entry", "entries");
    let (role, forwarded) = match view.leader {
        Some(leader) if leader == me.node => {
            let others = view.matched.iter().filter(|(member, _)| **member != me);
            let others: Vec<String> =
                others.map(|(member, log)| format!("{} to node {}", log.length, member.node)).collect();
            ("leader".to_owned(), if others.is_empty() { "none".to_owned() } else { others.join(", ") })
        }
        Some(leader) => {
            (format!("follower of node {leader}"), count(forwarded_calls, "call", "calls") + " to the leader")
        }
        None => ("without a leader".to_owned(), count(forwarded_calls, "call", "calls")),
    };
    format!("node {} term {}: {role}, {}, forwarded {forwarded}", me.node, view.term, entries(view.last_log.length))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use image_cloud_base::id::{Incarnation, LogPosition, NodeId, Term};

    use super::*;

    #[test]
    fn a_leader_forwards_entries_and_a_follower_calls() {
        let member = |node| MemberId { node: NodeId(node), incarnation: Incarnation(7) };
        let log = |length| LogPosition { term: Term(3), length };
        let matched = BTreeMap::from([(member(1), log(9)), (member(2), log(9)), (member(3), log(8))]);
        let view =
            RaftView { term: Term(3), leader: Some(NodeId(1)), last_log: log(9), matched, ..RaftView::default() };
        assert_eq!(line(member(1), &view, 0), "node 1 term 3: leader, 9 entries, forwarded 9 to node 2, 8 to node 3");
        assert_eq!(
            line(member(2), &view, 1),
            "node 2 term 3: follower of node 1, 9 entries, forwarded 1 call to the leader"
        );
    }
}
