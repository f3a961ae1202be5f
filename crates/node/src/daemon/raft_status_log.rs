//! Logs the node's Raft status on every role change, and then with exponential backoff. `RUST_LOG=debug` logs it every
//! second. The concise output in a terminal omits it.

use std::time::Duration;

use image_cloud_base::time::now;
use image_cloud_base::timer::Ticker;
use image_cloud_core::election::RaftView;
use image_cloud_protocol::id::{MemberId, NodeId, Term};
use image_cloud_protocol::status::RaftRole;
use image_cloud_protocol::time::MonotonicTime;
use image_cloud_protocol::units::format::pluralize;

use crate::console::detail;
use crate::raft::RaftNode;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Bounds of the interval between status lines. The interval doubles after each line.
const MIN_LOG_INTERVAL: Duration = Duration::from_secs(10);
const MAX_LOG_INTERVAL: Duration = Duration::from_secs(600);

/// Logs the Raft status until Raft stops.
pub async fn log_status(local_member: MemberId, raft: RaftNode) {
    let views = raft.views();
    let mut ticker = Ticker::new(POLL_INTERVAL);
    let mut last_line = String::new();
    let mut last_info_status: Option<LoggedStatus> = None;
    // `has_changed` fails once Raft has stopped.
    while views.has_changed().is_ok() {
        ticker.tick().await;
        let Status { line, leadership } = {
            let view = views.borrow();
            Status {
                line: format_status(local_member, &view, raft.forwarded_calls()),
                leadership: Leadership { term: view.term, leader: view.leader },
            }
        };
        // In term 0 the cluster is not bootstrapped yet, so there is nothing to report.
        if line == last_line || leadership.term == Term(0) {
            continue;
        }

        // A change of leadership resets the backoff.
        if last_info_status.as_ref().is_some_and(|last| last.leadership != leadership) {
            last_info_status = None;
        }
        let is_due = last_info_status.as_ref().is_none_or(LoggedStatus::is_next_line_due);
        if is_due {
            let backoff = match &last_info_status {
                Some(last) => last.doubled_backoff(),
                None => MIN_LOG_INTERVAL,
            };
            detail!(Info, "{line}");
            last_info_status = Some(LoggedStatus { leadership, logged_at: now(), backoff });
        } else {
            detail!(Debug, "{line}");
        }
        last_line = line;
    }
}

struct Status {
    line: String,
    leadership: Leadership,
}

/// The part of the status whose changes are logged immediately.
#[derive(PartialEq)]
struct Leadership {
    term: Term,
    leader: Option<NodeId>,
}

/// The last status that was logged at the info level.
struct LoggedStatus {
    leadership: Leadership,
    logged_at: MonotonicTime,
    /// The time until the next line is due.
    backoff: Duration,
}

impl LoggedStatus {
    fn is_next_line_due(&self) -> bool {
        now().since(self.logged_at) >= self.backoff
    }

    fn doubled_backoff(&self) -> Duration {
        (self.backoff * 2).min(MAX_LOG_INTERVAL)
    }
}

/// Formats the role, term, log length and forwarding counts: entries replicated to each follower on the leader, calls
/// forwarded to the leader on other nodes.
fn format_status(local_member: MemberId, view: &RaftView, forwarded_calls: u64) -> String {
    let role = match view.leader {
        Some(leader) if leader == local_member.node => "leader".to_owned(),
        Some(leader) => {
            let role = if view.voters.contains(&local_member) { RaftRole::Follower } else { RaftRole::Learner };
            format!("{role} of node {leader}")
        }
        None => "no leader".to_owned(),
    };
    let forwarded = match view.leader {
        Some(leader) if leader == local_member.node => format_replication(local_member, view),
        Some(_) => pluralize(forwarded_calls, "call", "calls") + " to the leader",
        None => pluralize(forwarded_calls, "call", "calls"),
    };
    let entries = pluralize(view.last_log.length, "entry", "entries");
    format!("node {} term {}: {role}, {entries}, forwarded {forwarded}", local_member.node, view.term)
}

/// Lists how many entries each follower has received, e.g. `9 to node 2, 8 to node 3`.
fn format_replication(leader: MemberId, view: &RaftView) -> String {
    let followers = view.matched.iter().filter(|(member, _)| **member != leader);
    let counts: Vec<String> =
        followers.map(|(member, log)| format!("{} to node {}", log.length, member.node)).collect();
    if counts.is_empty() { "none".to_owned() } else { counts.join(", ") }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use image_cloud_protocol::id::{Incarnation, LogPosition, NodeId, Term};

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

    #[test]
    fn interval_doubles_up_to_ten_minutes() {
        let leadership = Leadership { term: Term(3), leader: None };
        let mut status = LoggedStatus { leadership, logged_at: MonotonicTime(0), backoff: MIN_LOG_INTERVAL };
        for seconds in [20, 40, 80, 160, 320, 600, 600] {
            status.backoff = status.doubled_backoff();
            assert_eq!(status.backoff, Duration::from_secs(seconds));
        }
    }
}
