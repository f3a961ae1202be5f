//! Says in plain words why a job took several attempts. JSON output has the error codes instead.

use image_cloud_protocol::problem_details::ProblemCode;
use image_cloud_protocol::units::format::{format_list, pluralize};

/// Summarizes the error codes of a job's unsuccessful attempts, naming each cause once.
/// Returns `None` if there were none.
pub fn describe_retries(codes: &[&str]) -> Option<String> {
    if codes.is_empty() {
        return None;
    }
    let mut causes = Vec::new();
    for code in codes {
        let cause = describe_cause(code);
        if !causes.contains(&cause) {
            causes.push(cause);
        }
    }
    Some(format!("{} because {}", pluralize(codes.len() as u64, "retry", "retries"), format_list(causes)))
}

/// `code` is either a [`ProblemCode`] from a node, or the client's own name for a failure.
fn describe_cause(code: &str) -> &'static str {
    if let Ok(problem) = serde_json::from_value(code.into()) {
        return describe_rejection(problem);
    }
    match code {
        "no_node" => "no node was accepting jobs",
        "timeout" => "a node did not respond in time",
        "connection" => "a connection failed",
        // The client sent a second copy of a slow job, and cancelled whichever attempt did not finish first.
        "cancelled" => "a node was slow",
        _ => "a response was invalid",
    }
}

fn describe_rejection(problem: ProblemCode) -> &'static str {
    match problem {
        ProblemCode::NoClusterId => "the cluster was not ready yet",
        ProblemCode::Busy | ProblemCode::Overloaded => "a node was busy",
        ProblemCode::NotActive => "a node was not active",
        ProblemCode::Dropped => "a node failed",
        ProblemCode::NotLeader | ProblemCode::NoLeader => "the coordinator was changing",
        ProblemCode::NoQuorum => "the cluster had no quorum",
        ProblemCode::OutcomeUnknown => "a write was not confirmed in time",
        ProblemCode::TooLarge => "the image exceeded a node's size limit",
        ProblemCode::TooSlow => "the upload exceeded a node's time limit",
        ProblemCode::Internal => "a node had an internal error",
        _ => "a node rejected the job",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_cause_is_named_once_and_without_its_code() {
        assert_eq!(describe_retries(&[]), None);
        for (codes, expected) in [
            (&["no_cluster_id"; 22][..], "22 retries because the cluster was not ready yet"),
            (&["busy", "connection", "overloaded"], "3 retries because a node was busy and a connection failed"),
            (&["dropped", "not_active"], "2 retries because a node failed and a node was not active"),
            (&["no_leader", "not_leader"], "2 retries because the coordinator was changing"),
            (&["no_quorum", "cancelled"], "2 retries because the cluster had no quorum and a node was slow"),
            (&["timeout"], "1 retry because a node did not respond in time"),
            (&["http_502"], "1 retry because a response was invalid"),
        ] {
            assert_eq!(describe_retries(codes).unwrap(), expected);
        }
    }
}
