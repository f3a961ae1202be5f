//! Migrates the first release's default timings to the current defaults.
//!
//! Every copy of the original `cluster.toml` contains those timings, and they do not work on high-latency networks. A
//! file with exactly those values is therefore treated as if it set none.

use image_cloud_protocol::units::format::format_list;
use toml::{Table, Value};

use super::{ClusterConfig, ElectionConfig};

/// The first release's timings, as (section, key, value). The three Raft timings come first. They depend on each
/// other, so they are migrated as a group.
const LEGACY_TIMINGS: [(&str, &str, i64); 11] = [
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

/// The number of Raft timings at the start of [`LEGACY_TIMINGS`].
const RAFT_TIMING_COUNT: usize = 3;

/// Removes the timings that were copied from the first release, so that the current defaults apply. If the user has
/// changed any timing, only the Raft timings are removed, and only if none of those three was changed.
pub fn migrate_legacy_timings(mut file: Table) -> Table {
    let raft_timings = &LEGACY_TIMINGS[..RAFT_TIMING_COUNT];
    if are_absent_or_legacy(&file, &LEGACY_TIMINGS) {
        remove_timings(&mut file, &LEGACY_TIMINGS);
    } else if are_absent_or_legacy(&file, raft_timings) {
        remove_timings(&mut file, raft_timings);
    }

    if let Some(Value::Table(election)) = file.get_mut("election") {
        complete_raft_timings(election);
    }
    file
}

/// Keeps a file valid that sets only some of the Raft timings. For example, `raft_election_max_ms = 500` was valid in
/// the first release, but is below the current default minimum. In such a case, the omitted timings get their legacy
/// values instead of the current defaults.
fn complete_raft_timings(election: &mut Table) {
    if are_raft_timings_increasing(election) {
        return;
    }
    for &(_, key, legacy_value) in &LEGACY_TIMINGS[..RAFT_TIMING_COUNT] {
        election.entry(key).or_insert(Value::Integer(legacy_value));
    }
}

/// Returns a warning if the migration changed any timing. `file` is the original, and `config` is the result.
pub fn replaced_timings_warning(file: &Table, config: &ClusterConfig) -> Option<String> {
    let effective = Table::try_from(config).ok()?;
    let mut descriptions = Vec::new();
    let mut first_replaced = None;
    for (section, key, _) in LEGACY_TIMINGS {
        let Some(file_value) = setting(file, section, key).and_then(Value::as_integer) else { continue };
        let Some(effective_value) = setting(&effective, section, key).and_then(Value::as_integer) else { continue };
        if file_value != effective_value {
            descriptions.push(format!("{key} = {file_value} (replaced by {effective_value})"));
            if first_replaced.is_none() {
                first_replaced = Some((key, file_value));
            }
        }
    }

    // The hint suggests changing one value by 1 ms, so that the file no longer matches the first release's.
    let (first_key, first_value) = first_replaced?;
    Some(format!(
        "ignoring {}, because the first release's default timings fail on high-latency networks; hint: remove these \
         settings, or set {first_key} = {} to use the file's values",
        format_list(&descriptions),
        first_value + 1
    ))
}

/// Whether each of `timings` is absent from `file` or has its legacy value.
fn are_absent_or_legacy(file: &Table, timings: &[(&str, &str, i64)]) -> bool {
    timings.iter().all(|&(section, key, legacy_value)| {
        setting(file, section, key).is_none_or(|value| value.as_integer() == Some(legacy_value))
    })
}

fn remove_timings(file: &mut Table, timings: &[(&str, &str, i64)]) {
    for &(section, key, _) in timings {
        if let Some(Value::Table(settings)) = file.get_mut(section) {
            settings.remove(key);
        }
    }
}

/// Whether the Raft timings are in the required order if the current defaults fill in those that `election` omits.
/// `ClusterConfig::load` has already rejected values that are not unsigned integers.
fn are_raft_timings_increasing(election: &Table) -> bool {
    let defaults = ElectionConfig::default();
    let value_or = |key: &str, default: u64| election.get(key).and_then(Value::as_integer).unwrap_or(default as i64);
    let heartbeat = value_or("raft_heartbeat_ms", defaults.raft_heartbeat_ms);
    let election_min = value_or("raft_election_min_ms", defaults.raft_election_min_ms);
    let election_max = value_or("raft_election_max_ms", defaults.raft_election_max_ms);
    heartbeat < election_min && election_min < election_max
}

fn setting<'a>(file: &'a Table, section: &str, key: &str) -> Option<&'a Value> {
    file.get(section)?.get(key)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::tests::parse;

    fn load_election_config(text: &str) -> ElectionConfig {
        let config: ClusterConfig = migrate_legacy_timings(toml::from_str(text).unwrap()).try_into().unwrap();
        config.validate().unwrap();
        config.election
    }

    #[test]
    fn legacy_timings_are_replaced_by_defaults() {
        let mut legacy_file = String::new();
        for (section, key, value) in LEGACY_TIMINGS {
            let section_header = format!("[{section}]\n");
            if !legacy_file.contains(&section_header) {
                legacy_file += &section_header;
            }
            legacy_file += &format!("{key} = {value}\n");
        }
        assert_eq!(load_election_config(&legacy_file), ElectionConfig::default());
        assert_eq!(load_election_config(""), ElectionConfig::default());
        let changed = load_election_config(&legacy_file.replace("suspicion_ms = 150", "suspicion_ms = 200"));
        assert_eq!((changed.suspicion_ms, changed.raft_heartbeat_ms, changed.round_timeout_ms), (200, 400, 60));
    }

    #[test]
    fn replaced_timings_produce_a_warning_whose_hint_works() {
        let text = "[election]\nraft_heartbeat_ms = 50\nraft_election_min_ms = 200\nraft_election_max_ms = 300\n";
        let config = parse(text).unwrap();
        let warning = config.origins.warning().unwrap();
        for expected in
            ["cluster.toml: ", "raft_election_max_ms = 300 (replaced by 2400)", "set raft_heartbeat_ms = 51"]
        {
            assert!(warning.contains(expected), "{warning}");
        }
        let corrected = parse(&text.replace("= 50", "= 51")).unwrap();
        assert_eq!((corrected.election.raft_election_max_ms, corrected.origins.warning()), (300, None));
        assert!(parse("[recovery]\nanswer_limit_ms = 200\n").unwrap().origins.warning().is_some());
        // Nothing is replaced if the legacy value is still the default.
        for text in ["", "[election]\nheartbeat_ms = 20\n"] {
            assert_eq!(parse(text).unwrap().origins.warning(), None);
        }
    }

    /// Files accepted by the first release remain valid. Where possible, omitted timings use the current defaults,
    /// which also work on high-latency networks.
    #[test]
    fn omitted_raft_timings_are_consistent_with_explicit_ones() {
        let raft_timings = |text: &str| {
            let config = load_election_config(&format!("[election]\n{text}\n"));
            [config.raft_heartbeat_ms, config.raft_election_min_ms, config.raft_election_max_ms]
        };
        let [heartbeat, election_min, election_max] = raft_timings("suspicion_ms = 200");
        assert_eq!(raft_timings("raft_election_max_ms = 500"), [50, 200, 500]);
        assert_eq!(raft_timings("raft_election_min_ms = 250"), [50, 250, 300]);
        assert_eq!(raft_timings("raft_election_max_ms = 4000"), [heartbeat, election_min, 4000]);
        assert_eq!(raft_timings("raft_heartbeat_ms = 100"), [100, election_min, election_max]);
    }
}
