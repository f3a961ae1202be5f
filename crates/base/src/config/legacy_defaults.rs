//! Migrates the first release's default timings to the current defaults.
//!
//! Every copy of the original `cluster.toml` contains those timings, and they do not work on high-latency networks. A
//! file with exactly those values is therefore treated as if it set none.

use toml::{Table, Value};

use super::ElectionNumbers;

/// The first release's timings, as (section, key, value). The three Raft timings come first, because they must be
/// mutually consistent.
const FIRST_RELEASE: [(&str, &str, i64); 11] = [
    ("election", "raft_heartbeat_ms", 50),
    ("election", "raft_election_min_ms", 200),
    ("election", "raft_election_max_ms", 300),
    ("election", "heartbeat_ms", 20),
    ("election", "suspicion_ms", 150),
    ("election", "tick_ms", 5),
    ("election", "round_timeout_ms", 60),
    ("election", "nominee_timeout_ms", 150),
    ("election", "back_off_ms", 20),
    ("election", "dead_man_ms", 3000),
    ("recovery", "answer_limit_ms", 200),
];

/// Removes timings copied from the first release: all of them if all match, otherwise the three Raft timings if those
/// match.
///
/// If the file still sets some Raft timings that conflict with the current defaults for the rest, the rest fall back to
/// their legacy values.
pub fn chosen(mut file: Table) -> Table {
    let is_copied = |(section, key, first): &(&str, &str, i64)| {
        let value = file.get(*section).and_then(|section| section.get(*key));
        value.is_none_or(|value| value.as_integer() == Some(*first))
    };
    let raft_timings = &FIRST_RELEASE[..3];
    let copied_timings = [&FIRST_RELEASE[..], raft_timings].into_iter().find(|timings| timings.iter().all(is_copied));
    for (section, key, _) in copied_timings.unwrap_or_default() {
        if let Some(Value::Table(section)) = file.get_mut(*section) {
            section.remove(*key);
        }
    }
    if let Some(Value::Table(election)) = file.get_mut("election") {
        let today = ElectionNumbers::default();
        let today = [today.raft_heartbeat_ms, today.raft_election_min_ms, today.raft_election_max_ms];
        let number = |((_, key, _), today): (&(&str, &str, i64), u64)| match election.get(*key) {
            Some(chosen) => chosen.as_integer(),
            None => i64::try_from(today).ok(),
        };
        if !raft_timings.iter().zip(today).map(number).is_sorted_by(|one, next| one < next) {
            for (_, key, first) in raft_timings {
                election.entry(*key).or_insert(Value::Integer(*first));
            }
        }
    }
    file
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::ClusterConfig;

    fn election(text: &str) -> ElectionNumbers {
        let config: ClusterConfig = chosen(toml::from_str(text).unwrap()).try_into().unwrap();
        config.validate().unwrap();
        config.election
    }

    #[test]
    fn copied_timings_of_the_first_release_become_the_defaults() {
        let mut copy = String::new();
        for (section, key, value) in FIRST_RELEASE {
            let head = format!("[{section}]\n");
            if !copy.contains(&head) {
                copy += &head;
            }
            copy += &format!("{key} = {value}\n");
        }
        assert_eq!(election(&copy), ElectionNumbers::default());
        assert_eq!(election(""), ElectionNumbers::default());
        let changed = election(&copy.replace("suspicion_ms = 150", "suspicion_ms = 200"));
        assert_eq!((changed.suspicion_ms, changed.raft_heartbeat_ms, changed.round_timeout_ms), (200, 400, 60));
    }

    /// Files accepted by the first release remain valid. Where possible, omitted timings use the current defaults,
    /// which also work on high-latency networks.
    #[test]
    fn raft_timings_that_a_file_omits_fit_those_that_it_sets() {
        let raft = |text: &str| {
            let numbers = election(&format!("[election]\n{text}\n"));
            [numbers.raft_heartbeat_ms, numbers.raft_election_min_ms, numbers.raft_election_max_ms]
        };
        let [heartbeat, shortest, longest] = raft("suspicion_ms = 200");
        assert_eq!(raft("raft_election_max_ms = 500"), [50, 200, 500]);
        assert_eq!(raft("raft_election_min_ms = 250"), [50, 250, 300]);
        assert_eq!(raft("raft_election_max_ms = 4000"), [heartbeat, shortest, 4000]);
        assert_eq!(raft("raft_heartbeat_ms = 100"), [100, shortest, longest]);
    }
}
