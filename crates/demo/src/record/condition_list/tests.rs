use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};

use super::*;
use crate::record::command::RunCommand;
use crate::test_fixtures::manifest;

fn random_list(rng: &mut Xoshiro256PlusPlus) -> ConditionList {
    let mut list = ConditionList::of(&manifest());
    for condition in list.0.iter_mut().filter(|condition| condition.name != "cluster") {
        *condition = from_text(
            &condition.name,
            [NONE, UNKNOWN, "0.1", "0.7", "3", "random", SCENARIO_AND_RANDOM].choose(rng).unwrap(),
        );
    }
    for key in ["jobs.finish_s", "limits.side"] {
        if rng.random() {
            list.0.push(from_text(key, "9"));
        }
    }
    list
}

#[test]
fn merge_depends_on_neither_order_nor_grouping() {
    for seed in 0..100 {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        let lists = [(); 4].map(|()| random_list(&mut rng));
        let mut lists = lists.each_ref();
        let merged = ConditionList::merge(&lists);
        lists.shuffle(&mut rng);
        assert_eq!(ConditionList::merge(&lists), merged, "seed {seed}");
        let pair = ConditionList::merge(&lists[..2]);
        assert_eq!(ConditionList::merge(&[lists[2], &pair, lists[3]]), merged, "seed {seed}");
    }
}

#[test]
fn unknown_condition_is_shown_but_is_no_disagreement() {
    let old = ConditionList::of(&manifest());
    let mut new = old.clone();
    new.set("queue limit", "50 per worker");
    assert!(!old.differences(&new).iter().any(Difference::is_known));
    let merged = ConditionList::merge(&[&old, &new]);
    assert_eq!(merged.text("queue limit"), "50 per worker | unknown");
    assert_eq!(merged.disagreements().count(), 0);
}

#[test]
fn builds_of_the_demo_and_of_attached_nodes_are_told_apart() {
    let mut list = ConditionList::of(&manifest());
    list.set("cluster", "attached");
    assert_eq!(list.describe_builds(), "debug demo");
    list.set("node build", "release");
    assert_eq!(list.describe_builds(), "debug demo, release nodes");
}

#[test]
fn command_of_an_older_run_shows_whether_its_images_were_generated() {
    for (option, expected) in [("seed", NONE), ("images", UNKNOWN)] {
        let mut manifest = manifest();
        manifest.command = Some(RunCommand::default().with(option, 1));
        assert_eq!(ConditionList::of(&manifest).text("image checksum"), expected);
    }
}
