//! Compares the nodes' state hashes, without any I/O. Only hashes at the same log index can be compared: a node that has
//! applied fewer entries is behind, not wrong.

use std::collections::BTreeMap;

use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::kv::StateHashResponse;
use serde::{Deserialize, Serialize};

/// The state of the replicas after a run's load. The default means that no node was asked.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ReplicaComparison {
    pub result: ReplicaVerdict,
    /// The number of entries that the compared nodes had applied.
    pub log_index: Option<u64>,
    /// The state hash of each compared node.
    pub hashes: BTreeMap<NodeId, String>,
    /// The nodes that were not Active, did not respond in time, or were at another log index.
    pub other_nodes: Vec<NodeId>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ReplicaVerdict {
    Equal,
    Different,
    #[default]
    NotCompared,
}

impl ReplicaComparison {
    /// Compares the nodes at one log index: one with different hashes if there is any, or else the most common one.
    pub fn new(nodes: &[NodeId], responses: &BTreeMap<NodeId, StateHashResponse>) -> ReplicaComparison {
        let all_responses: Vec<StateHashResponse> = responses.values().cloned().collect();
        let (result, log_index) = match (index_with_different_hashes(&all_responses), most_shared_index(&all_responses))
        {
            (Some(index), _) => (ReplicaVerdict::Different, Some(index)),
            (None, Some(index)) => (ReplicaVerdict::Equal, Some(index)),
            (None, None) => (ReplicaVerdict::NotCompared, None),
        };
        let compared = responses.iter().filter(|(_, response)| Some(response.commit) == log_index);
        let hashes: BTreeMap<NodeId, String> =
            compared.map(|(node, response)| (*node, response.hash.clone())).collect();
        let other_nodes = nodes.iter().copied().filter(|node| !hashes.contains_key(node)).collect();
        ReplicaComparison { result, log_index, hashes, other_nodes }
    }

    pub fn are_different(&self) -> bool {
        self.result == ReplicaVerdict::Different
    }
}

pub(super) fn index_with_different_hashes(responses: &[StateHashResponse]) -> Option<u64> {
    for response in responses {
        if responses.iter().any(|other| other.commit == response.commit && other.hash != response.hash) {
            return Some(response.commit);
        }
    }
    None
}

/// Returns the log index of the most responses, if at least two have it. A tie goes to the highest index.
fn most_shared_index(responses: &[StateHashResponse]) -> Option<u64> {
    let count_at = |index: u64| responses.iter().filter(|response| response.commit == index).count();
    let (count, index) = responses.iter().map(|response| (count_at(response.commit), response.commit)).max()?;
    (count >= 2).then_some(index)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each of five nodes is down, or has one of two hashes at one of two indexes.
    #[test]
    fn only_different_hashes_at_the_same_index_differ() {
        let nodes = [1, 2, 3, 4, 5].map(NodeId);
        let choices = [None, Some((7, "a")), Some((7, "b")), Some((8, "a")), Some((8, "b"))];
        for case in 0..5_usize.pow(5) {
            let states = [0, 1, 2, 3, 4].map(|digit| choices[case / 5_usize.pow(digit) % 5]);
            let mut responses = BTreeMap::new();
            for (node, state) in nodes.into_iter().zip(states) {
                if let Some((commit, hash)) = state {
                    responses.insert(node, StateHashResponse { commit, hash: hash.to_owned() });
                }
            }
            let comparison = ReplicaComparison::new(&nodes, &responses);

            let [_, counts @ ..] = choices.map(|choice| states.iter().filter(|state| **state == choice).count());
            let expected = match counts.map(|count| count.min(2)) {
                [1 | 2, 1 | 2, _, _] | [_, _, 1 | 2, 1 | 2] => ReplicaVerdict::Different,
                [0 | 1, 0 | 1, 0 | 1, 0 | 1] => ReplicaVerdict::NotCompared,
                _ => ReplicaVerdict::Equal,
            };
            assert_eq!(comparison.result, expected, "{states:?}");
            assert_eq!(comparison.hashes.len() + comparison.other_nodes.len(), nodes.len(), "{states:?}");
            if expected == ReplicaVerdict::Equal {
                assert_eq!(Some(comparison.hashes.len()), counts.into_iter().max(), "{states:?}");
            }
        }
    }
}
