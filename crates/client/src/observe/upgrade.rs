//! Pure computation of rolling upgrade progress from the releases that the nodes report.

use std::collections::BTreeMap;

use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::cluster_version::Level;
use image_cloud_base::protocol::status::NodeStatus;
use serde::Serialize;

use super::describe::nodes;

/// The cluster version and the release that each node runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Upgrade {
    /// The current cluster version.
    pub level: Level,
    /// The cluster version after the upgrade is finished.
    #[serde(rename = "newest_level")]
    pub newest: Level,
    /// The releases of the reachable nodes.
    #[serde(rename = "nodes")]
    programs: Vec<Program>,
    /// Nodes that are unreachable or on standby.
    away: Vec<NodeId>,
}

/// The release that one node runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
struct Program {
    node: NodeId,
    release: String,
    #[serde(rename = "newest_level")]
    newest: Level,
    /// The coordinator is upgraded last, so that leadership is transferred only once.
    is_coordinator: bool,
}

impl Upgrade {
    /// Builds the upgrade status from the reachable nodes' statuses. Returns `None` if there are none.
    pub fn of(statuses: &[&NodeStatus], coordinator: Option<NodeId>, away: Vec<NodeId>) -> Option<Upgrade> {
        // The coordinator's cluster version is authoritative. After a restore from an old backup, a node that was not
        // restored may still report a later version.
        let by_coordinator = statuses.iter().find(|status| Some(status.node) == coordinator);
        let level = by_coordinator.or(statuses.iter().max_by_key(|status| status.level))?.level;
        let newest = statuses.iter().map(|status| status.newest_level).max()?;
        let program = |status: &&NodeStatus| Program {
            node: status.node,
            release: status.version.clone(),
            newest: status.newest_level,
            is_coordinator: Some(status.node) == coordinator,
        };
        Some(Upgrade { level, newest, programs: statuses.iter().map(program).collect(), away })
    }

    /// Whether the upgrade is complete.
    pub fn is_finished(&self) -> bool {
        self.level == self.newest && self.older_than(self.level).is_empty() && self.away.is_empty()
    }

    /// Summarizes the releases, e.g. `nodes 1 and 2 run release 0.2.0, node 3 runs release 0.1.0`.
    pub fn releases(&self) -> String {
        let mut releases = BTreeMap::<&str, Vec<NodeId>>::new();
        for program in &self.programs {
            releases.entry(&program.release).or_default().push(program.node);
        }
        if let (1, true, Some(release)) = (releases.len(), self.away.is_empty(), releases.keys().next()) {
            return format!("all nodes run release {release}");
        }
        let run = |(release, ids): (&&str, &Vec<NodeId>)| {
            format!("{} {} release {release}", nodes(ids), if ids.len() == 1 { "runs" } else { "run" })
        };
        let away = (!self.away.is_empty())
            .then(|| format!("{} {} no part", nodes(&self.away), if self.away.len() == 1 { "takes" } else { "take" }));
        releases.iter().rev().map(run).chain(away).collect::<Vec<_>>().join(", ")
    }

    /// Returns the nodes whose release does not support the given cluster version, with the coordinator last.
    fn older_than(&self, level: Level) -> Vec<NodeId> {
        let mut older: Vec<_> = self.programs.iter().filter(|program| program.newest < level).collect();
        older.sort_by_key(|program| program.is_coordinator);
        older.into_iter().map(|program| program.node).collect()
    }

    /// Returns the reason the upgrade cannot be finished yet, if the statuses show one.
    pub fn why_not_yet(&self) -> Option<String> {
        let older = self.older_than(self.newest);
        if !older.is_empty() {
            let run = if older.len() == 1 { "runs" } else { "run" };
            return Some(format!(
                "not yet: {} {run} a release older than {}. Replace the program, or remove the node with `client members remove`",
                nodes(&older),
                self.newest
            ));
        }
        let node = self.away.first().filter(|_| self.level < self.newest)?;
        Some(format!(
            "not yet: node {node} takes no part. Start it again; if it is gone for good, remove it: `client members remove {node}`"
        ))
    }

    /// Describes the upgrade's progress and next step. Returns `None` if there is nothing to report.
    pub fn in_words(&self) -> Option<String> {
        let Upgrade { level, newest, .. } = self;
        let (left_out, older, releases) = (self.older_than(*level), self.older_than(*newest), self.releases());
        if let Some(node) = left_out.first() {
            return Some(format!(
                "node {node} takes part in nothing: {releases}, and the cluster works like {level}. Install {level} on node {node}"
            ));
        }
        if level == newest {
            let has_several = self.programs.iter().any(|program| program.release != self.programs[0].release);
            return has_several.then_some(releases);
        }
        let next = match (self.away.first(), older.first()) {
            (Some(away), _) => format!("start node {away} again, and stop no other node before it is ready"),
            (None, Some(older)) => format!("restart node {older} with release {newest}"),
            (None, None) => "when you are content, `client upgrade finish`".to_owned(),
        };
        Some(format!("{releases}; the cluster works like {level}, so each can go back. Next: {next}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds the upgrade status of a cluster whose coordinator is node 2.
    fn upgrade(level: u16, programs: &[(u16, &str, u16)]) -> Upgrade {
        let program = |(node, release, newest): &(u16, &str, u16)| Program {
            node: NodeId(*node),
            release: (*release).to_owned(),
            newest: Level(*newest),
            is_coordinator: *node == 2,
        };
        let programs: Vec<Program> = programs.iter().map(program).collect();
        let newest = programs.iter().map(|program| program.newest).max().unwrap();
        Upgrade { level: Level(level), newest, programs, away: Vec::new() }
    }

    #[test]
    fn each_step_of_an_upgrade_names_the_next() {
        let (old, new) = (("0.1.0", 7), ("0.2.0", 8));
        let nodes = |programs: [(&'static str, u16); 3]| {
            [1, 2, 3].map(|node| (node, programs[usize::from(node) - 1].0, programs[usize::from(node) - 1].1))
        };
        for (level, programs, expected) in [
            (7, [old, old, old], ""),
            (
                7,
                [new, old, old],
                "node 1 runs release 0.2.0, nodes 2 and 3 run release 0.1.0; the cluster works like 0.1.0, so each can go back. Next: \
                 restart node 3 with release 0.2.0",
            ),
            (
                7,
                [new, new, new],
                "all nodes run release 0.2.0; the cluster works like 0.1.0, so each can go back. Next: when you are content, \
                 `client upgrade finish`",
            ),
            (8, [new, new, new], ""),
            (
                8,
                [new, new, old],
                "node 3 takes part in nothing: nodes 1 and 2 run release 0.2.0, node 3 runs release 0.1.0, and the cluster works like \
                 0.2.0. Install 0.2.0 on node 3",
            ),
            (8, [new, new, ("0.2.1", 8)], "node 3 runs release 0.2.1, nodes 1 and 2 run release 0.2.0"),
        ] {
            assert_eq!(upgrade(level, &nodes(programs)).in_words().unwrap_or_default(), expected);
        }
        let refusal = upgrade(7, &nodes([new, old, old])).why_not_yet().unwrap();
        assert!(refusal.starts_with("not yet: nodes 3 and 2 run a release older than 0.2.0."), "{refusal}");
    }

    /// With one node down, stopping a second would lose quorum.
    #[test]
    fn the_next_step_is_to_start_a_node_that_is_away() {
        let upgrade = Upgrade { away: vec![NodeId(3)], ..upgrade(7, &[(1, "0.2.0", 8), (2, "0.1.0", 7)]) };
        let said = upgrade.in_words().unwrap();
        assert!(said.ends_with("Next: start node 3 again, and stop no other node before it is ready"), "{said}");
        assert!(!upgrade.is_finished());
    }
}
