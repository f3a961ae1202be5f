//! Pure computation of rolling upgrade progress from the releases that the nodes report.
//!
//! A *release* is the version of one node's binary. The *cluster version* is the version that
//! all nodes operate at. An upgrade first restarts each node with the new release, and then raises the cluster version.

use std::collections::BTreeMap;

use image_cloud_protocol::cluster_version::ClusterVersion;
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::status::NodeStatus;
use serde::Serialize;

use super::describe_events::format_nodes;

/// The cluster version and the release that each node runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ClusterUpgradeStatus {
    /// The current cluster version.
    #[serde(rename = "level")]
    pub version: ClusterVersion,
    /// The cluster version after the upgrade is finished.
    #[serde(rename = "newest_level")]
    pub newest: ClusterVersion,
    /// The releases of the reachable nodes.
    #[serde(rename = "nodes")]
    node_versions: Vec<NodeSoftwareVersion>,
    /// Nodes that are unreachable or on standby.
    #[serde(rename = "away")]
    unreachable: Vec<NodeId>,
}

/// The release that one node runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
struct NodeSoftwareVersion {
    node: NodeId,
    release: String,
    #[serde(rename = "newest_level")]
    max_cluster_version: ClusterVersion,
    /// The coordinator is upgraded last, so that leadership is transferred only once.
    is_coordinator: bool,
}

impl ClusterUpgradeStatus {
    /// Builds the upgrade status from the reachable nodes' statuses. Returns `None` if there are none.
    pub fn from_statuses(
        statuses: &[&NodeStatus],
        coordinator: Option<NodeId>,
        unavailable: Vec<NodeId>,
    ) -> Option<ClusterUpgradeStatus> {
        // The coordinator's cluster version is authoritative. After a restore from an old backup, a node that was not
        // restored may still report a later version.
        let coordinator_status = statuses.iter().find(|status| Some(status.node) == coordinator);
        let version = match coordinator_status {
            Some(status) => status.level,
            None => statuses.iter().map(|status| status.level).max()?,
        };
        let newest = statuses.iter().map(|status| status.newest_level).max()?;
        let node_versions = statuses
            .iter()
            .map(|status| NodeSoftwareVersion {
                node: status.node,
                release: status.version.clone(),
                max_cluster_version: status.newest_level,
                is_coordinator: Some(status.node) == coordinator,
            })
            .collect();
        Some(ClusterUpgradeStatus { version, newest, node_versions, unreachable: unavailable })
    }

    /// Whether all nodes are available, run the same release, and operate at its cluster version.
    pub fn is_finished(&self) -> bool {
        self.unreachable.is_empty() && self.describe().is_none()
    }

    /// Summarizes the releases, e.g. `nodes 1 and 2 run release 0.2.0, node 3 runs release 0.1.0`.
    pub fn releases(&self) -> String {
        let mut nodes_by_release = BTreeMap::<&str, Vec<NodeId>>::new();
        for software in &self.node_versions {
            nodes_by_release.entry(&software.release).or_default().push(software.node);
        }
        let all_run_same_release = nodes_by_release.len() == 1 && self.unreachable.is_empty();
        if all_run_same_release && let Some(release) = nodes_by_release.keys().next() {
            return format!("all nodes run release {release}");
        }

        let mut groups = Vec::new();
        for (release, ids) in nodes_by_release.iter().rev() {
            let verb = if ids.len() == 1 { "runs" } else { "run" };
            groups.push(format!("{} {verb} release {release}", format_nodes(ids)));
        }
        if !self.unreachable.is_empty() {
            let verb = if self.unreachable.len() == 1 { "is" } else { "are" };
            groups.push(format!("{} {verb} unavailable", format_nodes(&self.unreachable)));
        }
        groups.join(", ")
    }

    fn has_mixed_releases(&self) -> bool {
        self.node_versions.windows(2).any(|pair| pair[0].release != pair[1].release)
    }

    /// Returns the nodes whose release does not support the given cluster version, with the coordinator last.
    fn nodes_not_supporting(&self, version: ClusterVersion) -> Vec<NodeId> {
        let mut outdated: Vec<_> =
            self.node_versions.iter().filter(|software| software.max_cluster_version < version).collect();
        outdated.sort_by_key(|software| software.is_coordinator);
        outdated.into_iter().map(|software| software.node).collect()
    }

    /// Returns the release to install on outdated nodes. Several releases can share a cluster version, so this is the
    /// one that an upgraded node runs.
    fn target_release(&self) -> String {
        let upgraded = self.node_versions.iter().find(|software| software.max_cluster_version == self.newest);
        upgraded.map_or_else(|| self.newest.to_string(), |software| software.release.clone())
    }

    /// Returns the reason the upgrade cannot be finished yet, if the statuses show one. Without one, the upgrade is
    /// finished, or the next step is to raise the cluster version.
    pub fn blocker(&self) -> Option<String> {
        // This comes before the outdated nodes, because restarting one of them now could lose the quorum.
        if let Some(node) = self.unreachable.first() {
            return Some(format!(
                "cannot finish the upgrade: node {node} is unavailable; hint: start the node, or run `client members \
                 remove {node}` if it is permanently lost"
            ));
        }
        let outdated = self.nodes_not_supporting(self.newest);
        if outdated.is_empty() {
            // Releases can share a cluster version, so nodes may need a restart although there is nothing to raise.
            let needs_only_restarts = self.version >= self.newest && self.has_mixed_releases();
            return needs_only_restarts.then(|| {
                format!("cannot finish the upgrade: {}; hint: install the same release on every node", self.releases())
            });
        }
        let verb = if outdated.len() == 1 { "runs" } else { "run" };
        let hint = if self.version < ClusterVersion::OLDEST {
            self.step_to_oldest_version()
        } else {
            "upgrade the binary, or remove the node with `client members remove`".to_owned()
        };
        Some(format!(
            "cannot finish the upgrade: {} {verb} a release older than {}; hint: {hint}",
            format_nodes(&outdated),
            self.newest
        ))
    }

    /// Describes the upgrade's progress and next step. Returns `None` if there is nothing to report.
    pub fn describe(&self) -> Option<String> {
        let ClusterUpgradeStatus { version, newest, .. } = self;
        let incompatible = self.nodes_not_supporting(*version);
        let outdated = self.nodes_not_supporting(*newest);
        let releases = self.releases();
        let target = self.target_release();
        if *version < ClusterVersion::OLDEST {
            let next_step = self.step_to_oldest_version();
            return Some(format!(
                "{releases}; the cluster version is {version}, so nodes of release 0.9.0 or later reject writes. Next: \
                 {next_step}"
            ));
        }
        if let Some(node) = incompatible.first() {
            return Some(format!(
                "node {node} is incompatible: {releases}, and the cluster version is {version}; hint: install \
                 {target} on node {node}"
            ));
        }
        // Different releases can share a cluster version. An upgrade between them ends with the last restart.
        if version == newest && !self.has_mixed_releases() {
            return None;
        }
        let next_step = if let Some(node) = self.unreachable.first() {
            format!("start node {node}, and do not stop another node until it is ready")
        } else if let Some(node) = outdated.first() {
            format!("restart node {node} with release {target}")
        } else if version == newest {
            "install the same release on every node".to_owned()
        } else {
            "verify the cluster, then run `client upgrade finish`".to_owned()
        };
        Some(format!(
            "{releases}; the cluster version is {version}, so every node can still be rolled back. Next: {next_step}"
        ))
    }

    /// Returns how a cluster below [`ClusterVersion::OLDEST`] gets there.
    fn step_to_oldest_version(&self) -> String {
        if !self.nodes_not_supporting(ClusterVersion::OLDEST).is_empty() {
            // Nodes of this release do not talk to such a node, so a rolling upgrade is impossible.
            return "make a backup, stop all nodes, and start them with the new release (see docs/upgrade.md)"
                .to_owned();
        }
        match self.unreachable.first() {
            Some(node) => format!("start node {node}"),
            None => "make a backup, then run `client upgrade finish`".to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_fixtures::status;

    const NEXT: ClusterVersion = ClusterVersion(14);

    /// Builds the upgrade status of a cluster whose coordinator is node 2.
    fn upgrade(version: u16, specs: &[(u16, &str, u16)]) -> ClusterUpgradeStatus {
        let to_release = |(node, release, newest): &(u16, &str, u16)| NodeSoftwareVersion {
            node: NodeId(*node),
            release: (*release).to_owned(),
            max_cluster_version: ClusterVersion(*newest),
            is_coordinator: *node == 2,
        };
        let releases: Vec<NodeSoftwareVersion> = specs.iter().map(to_release).collect();
        let newest = releases.iter().map(|software| software.max_cluster_version).max().unwrap();
        ClusterUpgradeStatus {
            version: ClusterVersion(version),
            newest,
            node_versions: releases,
            unreachable: Vec::new(),
        }
    }

    #[test]
    fn each_upgrade_stage_reports_next_step() {
        let (old, new) = (("0.8.4", 13), ("0.9.0", 14));
        let nodes = |releases: [(&'static str, u16); 3]| {
            [1, 2, 3].map(|node| (node, releases[usize::from(node) - 1].0, releases[usize::from(node) - 1].1))
        };
        for (version, releases, expected) in [
            (13, [old, old, old], ""),
            (
                13,
                [new, old, old],
                "node 1 runs release 0.9.0, nodes 2 and 3 run release 0.8.4; the cluster version is 0.7.0, so \
                 every node can still be rolled back. Next: restart node 3 with release 0.9.0",
            ),
            (
                13,
                [new, new, new],
                "all nodes run release 0.9.0; the cluster version is 0.7.0, so every node can still be rolled back. \
                 Next: verify the cluster, then run `client upgrade finish`",
            ),
            (14, [new, new, new], ""),
            (
                14,
                [new, new, old],
                "node 3 is incompatible: nodes 1 and 2 run release 0.9.0, node 3 runs release 0.8.4, and the cluster \
                 version is NEXT; hint: install 0.9.0 on node 3",
            ),
            (
                14,
                [new, new, ("0.9.1", 14)],
                "node 3 runs release 0.9.1, nodes 1 and 2 run release 0.9.0; the cluster version is NEXT, so every \
                 node can still be rolled back. Next: install the same release on every node",
            ),
        ] {
            assert_eq!(
                upgrade(version, &nodes(releases)).describe().unwrap_or_default(),
                expected.replace("NEXT", &NEXT.to_string())
            );
        }
        let blocker = upgrade(13, &nodes([new, old, old])).blocker().unwrap();
        assert!(
            blocker.starts_with(&format!("cannot finish the upgrade: nodes 3 and 2 run a release older than {NEXT};")),
            "{blocker}"
        );
    }

    #[test]
    fn release_without_its_own_cluster_version_needs_no_finish() {
        let upgraded = upgrade(13, &[(1, "0.8.0", 13), (2, "0.8.0", 13)]);
        assert!(upgraded.is_finished());
        assert_eq!(upgraded.describe(), None);
        assert_eq!(upgraded.releases(), "all nodes run release 0.8.0");
    }

    #[test]
    fn advice_names_the_release_of_the_upgraded_nodes() {
        for (version, advice) in [(13, "restart node 1 with release 0.9.1"), (14, "install 0.9.1 on node 1")] {
            let description = upgrade(version, &[(1, "0.8.4", 13), (2, "0.9.1", 14)]).describe().unwrap();
            assert!(description.ends_with(advice), "{description}");
        }
    }

    /// Every combination of three releases on two available nodes, at each cluster version that one of them supports.
    fn all_two_node_upgrades() -> Vec<ClusterUpgradeStatus> {
        let releases = [("0.6.0", 12), ("0.7.0", 13), ("0.8.0", 13)];
        let mut upgrades = Vec::new();
        for first in releases {
            for second in releases {
                for version in 12..=first.1.max(second.1) {
                    upgrades.push(upgrade(version, &[(1, first.0, first.1), (2, second.0, second.1)]));
                }
            }
        }
        upgrades
    }

    #[test]
    fn cluster_below_the_oldest_version_is_never_advised_to_restart_one_node() {
        for upgrade in all_two_node_upgrades().into_iter().filter(|upgrade| upgrade.version < ClusterVersion::OLDEST) {
            let has_old_binary = upgrade.node_versions.iter().any(|software| software.release == "0.6.0");
            let advice = if has_old_binary { "stop all nodes" } else { "`client upgrade finish`" };
            assert!(upgrade.describe().unwrap().contains(advice), "{upgrade:?}");
            assert!(upgrade.blocker().is_none_or(|blocker| blocker.contains(advice)), "{upgrade:?}");
            assert!(!upgrade.is_finished());
        }
    }

    #[test]
    fn upgrade_is_finished_only_if_no_step_is_left() {
        for upgrade in all_two_node_upgrades() {
            let expected = !upgrade.has_mixed_releases() && upgrade.version == ClusterVersion(13);
            assert_eq!(upgrade.is_finished(), expected, "{upgrade:?}");
            if upgrade.version == ClusterVersion(13) {
                assert_eq!(upgrade.blocker().is_none(), expected, "{upgrade:?}");
            }
        }
    }

    #[test]
    fn blocker_names_an_unavailable_node_before_any_restart() {
        for available in all_two_node_upgrades() {
            let upgrade = ClusterUpgradeStatus { unreachable: vec![NodeId(3)], ..available };
            assert!(upgrade.blocker().is_some_and(|blocker| blocker.contains("node 3 is unavailable")), "{upgrade:?}");
        }
    }

    /// With one node down, stopping a second would lose quorum.
    #[test]
    fn unavailable_node_must_be_started_first() {
        let with_new_version = upgrade(13, &[(1, "0.9.0", 14), (2, "0.8.4", 13)]);
        let with_same_version = upgrade(13, &[(1, "0.8.0", 13), (2, "0.7.0-dev", 13)]);
        for reachable in [with_new_version, with_same_version] {
            let upgrade = ClusterUpgradeStatus { unreachable: vec![NodeId(3)], ..reachable };
            let description = upgrade.describe().unwrap();
            assert!(
                description.ends_with("Next: start node 3, and do not stop another node until it is ready"),
                "{description}"
            );
            assert!(!upgrade.is_finished());
        }
    }

    #[test]
    fn cluster_version_is_that_of_the_coordinator() {
        let statuses = [(1, 8), (2, 7)].map(|(node, version)| NodeStatus {
            level: ClusterVersion(version),
            newest_level: ClusterVersion(8),
            ..status(node)
        });
        let version = |coordinator| {
            ClusterUpgradeStatus::from_statuses(&statuses.each_ref(), coordinator, Vec::new()).unwrap().version.0
        };
        assert_eq!(version(Some(NodeId(2))), 7);
        assert_eq!(version(Some(NodeId(1))), 8);
        assert_eq!(version(None), 8, "without a coordinator, the highest version counts");
    }
}
