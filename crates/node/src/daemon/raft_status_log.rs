//! Logs the node's Raft status on every role change, and then with exponential backoff. `RUST_LOG=debug` logs it every
//! second.

use std::time::Duration;

use image_cloud_base::id::MemberId;
use image_cloud_base::protocol::status::RaftRole;
use image_cloud_base::time::{MonotonicTime, now};
use image_cloud_base::timer::Ticker;
use image_cloud_base::units::format::pluralize;
use image_cloud_core::election::RaftView;

use crate::console::detail;
use crate::raft::RaftNode;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Bounds of the interval between status lines. The interval doubles after each line.
const MIN_LOG_INTERVAL: Duration = Duration::from_secs(10);
const MAX_LOG_INTERVAL: Duration = Duration::from_secs(600);

/// Logs the Raft status until Raft stops.
pub async fn log_progress(local_member: MemberId, raft: RaftNode) {
    let views = raft.views();
    let mut interval = Ticker::new(POLL_INTERVAL);
    let mut last_line = String::new();
    let mut last_logged: Option<(_, MonotonicTime, Duration)> = None;
    while views.has_changed().is_ok() {
        interval.tick().await;
        let (line, term, leader) = {
            let view = views.borrow();
            (format_status(local_member, &view, raft.forwarded_calls()), view.term, view.leader)
        };
        // In term 0 the cluster is not bootstrapped yet, so there is nothing to report.
        if line == last_line || term.0 == 0 {
            continue;
        }
        let backoff = match last_logged {
            Some((role, logged_at, backoff)) if role == (term, leader) => {
                (now().since(logged_at) >= backoff).then(|| (backoff * 2).min(MAX_LOG_INTERVAL))
            }
            _ => Some(MIN_LOG_INTERVAL),
        };
        match backoff {
            Some(next_backoff) => {
                detail!(Info, "{line}");
                last_logged = Some(((term, leader), now(), next_backoff));
            }
            None => verbose!("{line}"),
        }
        last_line = line;
    }
}

/// Formats the role, term, log length and forwarding counts: entries replicated to each follower on the leader, calls
/// forwarded to the leader on other nodes.
fn format_status(local_member: MemberId, view: &RaftView, forwarded_calls: u64) -> String {
    let entries = |n: u64| pluralize(n, "entry", "entries");
    let (role, forwarded) = match view.leader {
        Some(leader) if leader == local_member.node => {
            let followers = view.matched.iter().filter(|(member, _)| **member != local_member);
            let followers: Vec<String> =
                followers.map(|(member, log)| format!("{} to node {}", log.length, member.node)).collect();
            ("leader".to_owned(), if followers.is_empty() { "none".to_owned() } else { followers.join(", ") })
        }
        Some(leader) => {
            let role = if view.voters.contains(&local_member) { RaftRole::Follower } else { RaftRole::Learner };
            (format!("{role} of node {leader}"), pluralize(forwarded_calls, "call", "calls") + " to the leader")
        }
        None => ("no leader".to_owned(), pluralize(forwarded_calls, "call", "calls")),
    };
    format!(
        "node {} term {}: {role}, {}, forwarded {forwarded}",
        local_member.node,
        view.term,
        entries(view.last_log.length)
    )
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use image_cloud_base::id::{Incarnation, LogPosition, NodeId, Term};

    use super::*;

    #[test]
    fn status_shows_entries_for_leader_and_calls_for_follower() {
        let member = |node| MemberId { node: NodeId(node), incarnation: Incarnation(7) };
        let log = |length| LogPosition { term: Term(3), length };
        let matched = BTreeMap::from([(member(1), log(9)), (member(2), log(9)), (member(3), log(8))]);
        let voters = matched.keys().copied().collect();
        let view = RaftView {
            voters,
            term: Term(3),
            leader: Some(NodeId(1)),
            last_log: log(9),
            matched,
            ..RaftView::default()
        };
        assert_eq!(
            format_status(member(1), &view, 0),
            "node 1 term 3: leader, 9 entries, forwarded 9 to node 2, 8 to node 3"
        );
        assert_eq!(
            format_status(member(2), &view, 1),
            "node 2 term 3: follower of node 1, 9 entries, forwarded 1 call to the leader"
        );
        assert!(format_status(member(4), &view, 0).contains(": learner of node 1,"));
    }
}
