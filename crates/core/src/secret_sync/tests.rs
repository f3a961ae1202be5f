//! Generated histories of operators and nodes, with shared, read-only and stale secrets directories.

use std::collections::BTreeSet;

use image_cloud_base::test_effort::quick_or_thorough;
use image_cloud_protocol::id::KeyId;
use image_cloud_protocol::secret_sync::{TokenDigest, TokenHistory, TokenText};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::retirements::RetirementRecord;
use super::token::{self, DirectoryUpdate, NotedRanks};

fn text(name: &str) -> TokenText {
    TokenText(name.to_owned())
}

fn require(condition: bool, failure: &'static str) -> Result<(), &'static str> {
    if condition { Ok(()) } else { Err(failure) }
}

struct Directory {
    file: TokenText,
    noted: NotedRanks,
    is_read_only: bool,
}

struct Node {
    directory: usize,
    history: TokenHistory,
}

/// A rule that a run leaves out, to show that the properties depend on it.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Omission {
    Notes,
    KnownTokens,
    Confirmation,
}

struct Cluster {
    directories: Vec<Directory>,
    nodes: Vec<Node>,
    omission: Option<Omission>,
}

impl Cluster {
    /// Nodes 0 and 1 share a directory, and that of node 2 is read-only.
    fn new(omission: Option<Omission>) -> Cluster {
        let directory = |is_read_only| Directory { file: text("first"), noted: NotedRanks::new(), is_read_only };
        let node = |directory| Node { directory, history: token::new_history(text("first"), false) };
        let mut nodes = Vec::from([0, 0, 1, 2, 3].map(node));
        if omission != Some(Omission::Confirmation) {
            for node in &mut nodes {
                token::confirm(&mut node.history, &[Some(text("first"))]);
            }
        }
        Cluster { directories: [false, true, false, false].map(directory).into(), nodes, omission }
    }

    fn refresh(&mut self, node: usize) {
        let Node { directory, history } = &mut self.nodes[node];
        let directory = &mut self.directories[*directory];
        if self.omission == Some(Omission::KnownTokens) && !directory.is_read_only {
            history.known = BTreeSet::from([history.token.digest()]);
        }
        token::observe_file(history, &directory.file, &directory.noted);
        self.update_directory(node);
    }

    fn update_directory(&mut self, node: usize) {
        let Node { directory, history } = &self.nodes[node];
        let directory = &mut self.directories[*directory];
        let update = token::plan_directory_update(history, &directory.file, &directory.noted);
        if directory.is_read_only || update == DirectoryUpdate::Nothing {
            return;
        }
        if self.omission != Some(Omission::Notes) {
            directory.noted.insert(history.token.digest(), history.rank);
        }
        directory.file = history.token.clone();
    }

    fn pull(&mut self, node: usize, peer: usize) {
        self.refresh(peer);
        let response = self.nodes[peer].history.clone();
        self.refresh(node);
        token::merge(&mut self.nodes[node].history, &response);
        self.update_directory(node);
    }

    /// Stops and starts a node. Meanwhile, a node that shares its directory may follow a peer.
    fn restart(&mut self, node: usize, peer: usize) {
        self.refresh(node);
        let directory = self.nodes[node].directory;
        let saved = token::save(&self.nodes[node].history, Some(&self.directories[directory].file));
        assert!(saved.token.is_none() || self.nodes[node].history.token != self.directories[directory].file);
        if node == 0 && peer != 0 {
            self.pull(1, peer);
        }
        let Directory { file, noted, .. } = &self.directories[directory];
        self.nodes[node].history = token::resume(saved, file, noted);
    }

    /// Adds a node whose directory was copied long ago, or comes from before a restore.
    fn join(&mut self, file: TokenText) {
        let history = token::new_history(file.clone(), file != text("first"));
        let noted = NotedRanks::from([(file.digest(), 1000)]);
        self.nodes.push(Node { directory: self.directories.len(), history });
        self.directories.push(Directory { file, noted, is_read_only: false });
    }

    fn heal(&mut self) {
        for _ in 0..2 {
            for node in 0..self.nodes.len() {
                for peer in 0..self.nodes.len() {
                    self.pull(node, peer);
                }
            }
        }
    }
}

fn check_tokens(seed: u64, omission: Option<Omission>) -> Result<(), &'static str> {
    let mut rng = SmallRng::seed_from_u64(seed);
    let mut cluster = Cluster::new(omission);
    let founders = cluster.nodes.len();
    let mut issued = vec![text("first")];
    let mut replaced = BTreeSet::<TokenDigest>::new();
    for step in 0..rng.random_range(1..60) {
        let founder = rng.random_range(0..founders);
        let directory = cluster.nodes[founder].directory;
        let old_token = issued[rng.random_range(0..issued.len())].clone();
        match rng.random_range(0..12) {
            0 | 1 => {
                cluster.refresh(founder);
                replaced.insert(cluster.nodes[founder].history.token.digest());
                let new_token = text(&format!("{seed} {step}"));
                issued.push(new_token.clone());
                cluster.directories[directory].file = new_token.clone();
                cluster.refresh(founder);
                require(cluster.nodes[founder].history.token == new_token, "a new token does not work on its node")?;
            }
            2 if cluster.nodes[founder].history.known.contains(&old_token.digest()) => {
                cluster.refresh(founder);
                let before = cluster.nodes[founder].history.token.clone();
                cluster.directories[directory].file = old_token;
                cluster.refresh(founder);
                require(cluster.nodes[founder].history.token == before, "an old file has revived its token")?;
            }
            3 => cluster.join(if rng.random() { old_token } else { text("from before a restore") }),
            4 => cluster.restart(founder, rng.random_range(0..founders)),
            _ => cluster.pull(rng.random_range(0..cluster.nodes.len()), rng.random_range(0..cluster.nodes.len())),
        }
    }

    cluster.heal();
    let winner = &cluster.nodes[0].history.token;
    require(cluster.nodes.iter().all(|node| node.history.token == *winner), "the nodes accept different tokens")?;
    require(issued.contains(winner), "a joining node has imposed its token")?;
    require(!replaced.contains(&winner.digest()), "a replaced token still works")?;
    let has_winner = |directory: &Directory| directory.is_read_only || directory.file == *winner;
    require(cluster.directories.iter().all(has_winner), "a server's operator is locked out")
}

#[test]
fn all_nodes_end_with_one_token_that_nobody_has_replaced() {
    for seed in 0..quick_or_thorough(300, 3000) {
        assert_eq!(check_tokens(seed, None), Ok(()), "seed {seed}");
    }
    for omission in [Omission::Notes, Omission::KnownTokens, Omission::Confirmation] {
        assert!((0..20_000).any(|seed| check_tokens(seed, Some(omission)).is_err()), "{omission:?}");
    }
}

#[test]
fn tokens_from_before_the_upgrade_are_ordered_only_where_that_is_certain() {
    let [first, second] = ["a", "b"].map(|name| token::new_history(text(name), true));
    for (own, peer) in [(&first, &second), (&second, &first)] {
        let mut history = own.clone();
        token::merge(&mut history, peer);
        token::confirm(&mut history, &[Some(peer.token.clone())]);
        token::confirm(&mut history, &[Some(own.token.clone()), None]);
        assert!(history.token == own.token && token::are_unordered(&history, peer));

        let mut original = token::new_history(text("original"), false);
        token::merge(&mut original, peer);
        assert_eq!(original.token, peer.token);
    }
}

const KEY: KeyId = KeyId([1; 8]);
const LOCAL_KEY: KeyId = KeyId([2; 8]);

/// The nodes of one secrets directory.
struct KeyHolder {
    retired: BTreeSet<KeyId>,
    record: RetirementRecord,
}

impl KeyHolder {
    fn observe(&mut self) {
        let usable = &BTreeSet::from([KEY, LOCAL_KEY]) - &self.retired;
        self.record.observe_files(&usable, &self.retired);
    }
}

/// With `is_interrupted`, the node crashes after it has written the key files, and before it has saved the record.
fn pull_retirements(holders: &mut [KeyHolder], node: usize, peer: usize, is_interrupted: bool) {
    holders[peer].observe();
    let counts = holders[peer].record.counts.clone();
    let holder = &mut holders[node];
    holder.observe();
    let mut record = holder.record.clone();
    record.merge(&counts);
    holder.retired = &(&holder.retired | &record.retired()) - &record.reinstated();
    record.retired_in_files.clone_from(&holder.retired);
    if !is_interrupted {
        holder.record = record;
    }
}

#[test]
fn all_nodes_follow_the_latest_retirement_or_undo() {
    for seed in 0..quick_or_thorough(300, 3000) {
        let mut rng = SmallRng::seed_from_u64(seed);
        let holder = |retired: BTreeSet<KeyId>| KeyHolder { record: RetirementRecord::new(retired.clone()), retired };
        let mut holders = [BTreeSet::from([LOCAL_KEY]), BTreeSet::new(), BTreeSet::new(), BTreeSet::new()].map(holder);
        // The last change on a node that knew all earlier ones decides.
        let mut is_retired = false;
        for _ in 0..rng.random_range(1..40) {
            let node = rng.random_range(0..holders.len());
            if rng.random_range(0..4) > 0 {
                pull_retirements(&mut holders, node, rng.random_range(0..4), rng.random_range(0..5) == 0);
                continue;
            }
            holders[node].observe();
            let count = |holder: &KeyHolder| holder.record.counts.get(&KEY).copied();
            let knows_all = holders.iter().all(|other| count(other) <= count(&holders[node]));
            let was_retired = holders[node].retired.remove(&KEY);
            if !was_retired {
                holders[node].retired.insert(KEY);
            }
            holders[node].observe();
            if knows_all {
                is_retired = !was_retired;
            }
        }

        for node in 0..holders.len() {
            for peer in 0..holders.len() {
                pull_retirements(&mut holders, node, peer, false);
            }
        }
        for (node, holder) in holders.iter().enumerate() {
            assert_eq!(holder.retired.contains(&KEY), is_retired, "seed {seed}");
            assert_eq!(holder.retired.contains(&LOCAL_KEY), node == 0, "seed {seed}");
        }
    }
}

#[test]
fn copying_a_token_settles_two_that_have_no_order() {
    let [mut first, mut second] = ["leaked", "safe"].map(|name| token::new_history(text(name), true));
    token::merge(&mut first, &second);
    token::observe_file(&mut first, &text("safe"), &NotedRanks::new());
    token::merge(&mut second, &first);
    assert_eq!([first.token, second.token], [text("safe"), text("safe")]);
}

#[test]
fn node_whose_file_was_overwritten_while_it_was_down_follows_its_peers() {
    let mut history = token::new_history(text("leaked"), false);
    token::observe_file(&mut history, &text("safe"), &NotedRanks::new());
    let saved = token::save(&history, Some(&text("safe")));
    let mut resumed = token::resume(saved, &text("leaked"), &NotedRanks::new());
    token::merge(&mut resumed, &history);
    assert_eq!(resumed, history);
}
