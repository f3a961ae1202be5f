use std::time::UNIX_EPOCH;

use super::*;
use crate::node_runner::{move_ports, select_with_size};

/// An own file, and the file that `up -n` has generated from it.
struct Files {
    root: tempfile::TempDir,
    own: PathBuf,
    generated: PathBuf,
}

impl Files {
    fn new(own_text: &str, count: u16) -> Files {
        let root = tempfile::tempdir().unwrap();
        let own = root.path().join("own.toml");
        fs::write(&own, own_text).unwrap();
        let generated = select_with_size(Some(&own), Some(root.path()), count).unwrap().file.unwrap();
        fs::create_dir_all(root.path().join("node-1/raft")).unwrap();
        Files { root, own, generated }
    }

    fn merge(&self) -> SettingsMerge {
        SettingsMerge::load(Some(&self.own), &self.generated).unwrap()
    }

    fn conflicts(&self) -> Vec<String> {
        let before = fs::read(&self.generated).unwrap();
        let Err(LocalClusterError::SettingsConflict { keys, .. }) = self.merge().apply() else { return Vec::new() };
        assert_eq!(fs::read(&self.generated).unwrap(), before);
        keys
    }

    /// Returns what the nodes read.
    fn config(&self) -> ClusterConfig {
        ClusterConfig::load(Some(&self.generated)).unwrap()
    }
}

fn replace(path: &Path, old: &str, new: &str) {
    let text = fs::read_to_string(path).unwrap();
    assert!(text.contains(old), "{text}");
    fs::write(path, text.replace(old, new)).unwrap();
}

/// Covers every pair of edits, both on an untouched generated file and on one with an earlier edit.
#[test]
fn every_edit_applies_or_is_a_conflict() {
    let line = |workers| format!("workers = {workers}");
    for earlier in [1, 2] {
        for own in 1..=3 {
            for generated in 1..=3 {
                let files = Files::new("[jobs]\nworkers = 1", 5);
                replace(&files.generated, &line(1), &line(earlier));
                files.merge().apply().unwrap();
                replace(&files.own, &line(1), &line(own));
                replace(&files.generated, &line(earlier), &line(generated));

                let case = format!("own 1 to {own}, generated {earlier} to {generated}");
                let is_own_edited = own != 1;
                if is_own_edited && generated != earlier && generated != own {
                    assert_eq!(files.conflicts(), ["jobs.workers"], "{case}");
                    continue;
                }
                let expected = if is_own_edited { own } else { generated };
                assert_eq!(files.merge().overridden_settings().is_empty(), expected == own, "{case}");
                for _ in 0..2 {
                    files.merge().apply().unwrap();
                    assert_eq!((files.config().jobs.workers, files.config().nodes.len()), (expected, 5), "{case}");
                }
            }
        }
    }
}

#[test]
fn added_and_removed_settings_apply_beside_an_edit_of_the_generated_file() {
    let files = Files::new("log_level = 'debug'\n[jobs]\nworkers = 1\n[log]\nkeep_entries = 5", 5);
    replace(&files.generated, "workers = 1", "workers = 3");
    fs::write(&files.own, "jobs.workers = 1\nelection.prefer = [2]").unwrap();
    assert_eq!(files.merge().apply().unwrap(), ["election.prefer", "log.keep_entries", "log_level"]);
    assert_eq!(files.merge().differing_settings(), ["jobs.workers"]);
    assert_eq!(files.config().jobs.workers, 3);
}

#[test]
fn edits_that_contradict_each_other_are_a_conflict() {
    let timings = "[election]\nraft_heartbeat_ms = 30\nraft_election_min_ms = 400\nraft_election_max_ms = 900";
    let files = Files::new(timings, 5);
    replace(&files.own, "400", "800");
    replace(&files.generated, "900", "500");
    assert_eq!(files.conflicts(), ["election.raft_election_max_ms", "election.raft_election_min_ms"]);
}

#[test]
fn edited_node_is_a_conflict_until_both_files_have_it() {
    let files = Files::new("[[nodes]]\nid = 1\nhttp = '127.0.0.1:8001'", 5);
    replace(&files.own, "8001", "8101");
    assert_eq!(files.conflicts(), ["nodes.1"]);
    replace(&files.generated, "8001", "8101");
    assert!(files.conflicts().is_empty());
}

#[test]
fn moving_the_ports_is_no_conflict_and_keeps_a_pending_edit() {
    for count in [1, 5] {
        let files = Files::new("", count);
        fs::write(&files.own, "jobs.workers = 7").unwrap();
        move_ports(Some(&files.own), Some(files.root.path())).unwrap();
        assert_eq!(files.merge().apply().unwrap(), ["jobs.workers"]);
        assert_eq!(files.config().nodes.len(), usize::from(count));
    }
}

#[test]
fn without_a_record_only_a_later_edit_of_the_own_file_is_a_conflict() {
    for is_own_later in [false, true] {
        let files = Files::new("jobs.workers = 1", 5);
        fs::remove_file(files.merge().record_file()).unwrap();
        replace(&files.generated, "workers = 1", "workers = 3");
        let earlier_file = if is_own_later { &files.generated } else { &files.own };
        fs::File::options().write(true).open(earlier_file).unwrap().set_modified(UNIX_EPOCH).unwrap();
        assert_eq!(files.conflicts().is_empty(), !is_own_later);
        assert_eq!(files.config().jobs.workers, 3);
    }
}
