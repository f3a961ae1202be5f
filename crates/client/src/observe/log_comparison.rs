//! Pure side-by-side comparison of several nodes' Raft logs.

use std::collections::{BTreeMap, BTreeSet};

use image_cloud_protocol::id::{NodeId, Term};
use image_cloud_protocol::log_tail::LogTail;
use serde::Serialize;

/// The width of the entry and term columns, plus the gaps between all columns.
const FIXED_COLUMNS_WIDTH: usize = 15;

/// Operations are not truncated below this width, even if the table then does not fit.
const MIN_OPERATION_WIDTH: usize = 12;

/// The log tails of several nodes, merged into one table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct RaftLogComparison {
    /// The nodes that responded.
    pub nodes: Vec<NodeId>,
    pub entries: Vec<RaftLogComparisonRow>,
}

/// A log entry and its status on each node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct RaftLogComparisonRow {
    /// The 1-based log index. Conflicting entries share an index but differ in term; only one of them can be committed.
    pub entry: u64,
    pub term: Term,
    /// A description of the operation. An entry with several operations has one row for each.
    pub does: String,
    pub nodes: BTreeMap<NodeId, EntryReplicationStatus>,
}

/// The status of an entry on one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum EntryReplicationStatus {
    /// The entry is in the node's log and known to be committed.
    Committed,
    /// The entry is in the node's log but not known to be committed.
    Written,
    Missing,
}

impl EntryReplicationStatus {
    const fn symbol(self) -> char {
        match self {
            EntryReplicationStatus::Committed => '✓',
            EntryReplicationStatus::Written => '?',
            EntryReplicationStatus::Missing => '–',
        }
    }
}

impl RaftLogComparison {
    /// Merges the log tails in order and retains the last `limit` rows.
    pub fn from_tails(tails: &[LogTail], limit: usize) -> RaftLogComparison {
        let entry_ids: BTreeSet<(u64, Term)> =
            tails.iter().flat_map(|tail| &tail.entries).map(|item| (item.entry, item.term)).collect();
        let mut rows = Vec::new();
        for (index, term) in entry_ids {
            // Releases describe the same operation in different words. To avoid duplicate rows, use only the
            // descriptions of the node that lists the most operations.
            let descriptions = tails.iter().map(|tail| describe_operations(tail, index, term));
            let operations = descriptions.max_by_key(BTreeSet::len).unwrap_or_default();
            rows.extend(operations.into_iter().map(|operation| (index, term, operation)));
        }

        let skipped = rows.len().saturating_sub(limit);
        let mut entries = Vec::new();
        for (index, term, operation) in rows.into_iter().skip(skipped) {
            let statuses = tails.iter().map(|tail| (tail.node, entry_status(tail, index, term))).collect();
            entries.push(RaftLogComparisonRow { entry: index, term, does: operation.to_owned(), nodes: statuses });
        }
        let nodes: BTreeSet<NodeId> = tails.iter().map(|tail| tail.node).collect();
        RaftLogComparison { nodes: nodes.into_iter().collect(), entries }
    }

    /// Renders the table, truncating the operation column to fit `width`.
    pub fn lines(&self, width: Option<usize>) -> Vec<String> {
        let node_labels: Vec<String> = self.nodes.iter().map(NodeId::to_string).collect();
        let node_header = format!("NODE {}", node_labels.join("  "));
        let available_width = match width {
            Some(width) => width.saturating_sub(FIXED_COLUMNS_WIDTH + node_header.len()).max(MIN_OPERATION_WIDTH),
            None => usize::MAX,
        };
        let longest_operation = self.entries.iter().map(|row| row.does.chars().count()).max().unwrap_or_default();
        let text_width = longest_operation.min(available_width);
        let column_width = text_width.max("OPERATION".len());

        let mut lines = vec![format!("{:>5} {:>5}  {:<column_width$}  {node_header}", "ENTRY", "TERM", "OPERATION")];
        for RaftLogComparisonRow { entry: index, term, does: operation, nodes: statuses } in &self.entries {
            let operation = if operation.chars().count() > column_width {
                operation.chars().take(column_width - 1).chain(['…']).collect()
            } else {
                operation.clone()
            };
            let mut symbols = Vec::new();
            for (label, status) in node_labels.iter().zip(statuses.values()) {
                let label_width = label.len();
                symbols.push(format!("{:>label_width$}", status.symbol()));
            }
            lines.push(format!("{index:>5} {:>5}  {operation:<column_width$}       {}", term.0, symbols.join("  ")));
        }
        lines.push("✓ committed  ? not known to be committed  – missing".to_owned());
        lines
    }
}

/// Returns the node's descriptions of the operations in one entry.
fn describe_operations(tail: &LogTail, index: u64, term: Term) -> BTreeSet<&str> {
    tail.entries.iter().filter(|item| item.entry == index && item.term == term).map(|item| item.does.as_str()).collect()
}

fn entry_status(tail: &LogTail, index: u64, term: Term) -> EntryReplicationStatus {
    let has_entry = !describe_operations(tail, index, term).is_empty();
    // Entries before the reported tail are old enough to be identical on all nodes.
    let precedes_tail = index < tail.from;
    if !has_entry && !precedes_tail {
        EntryReplicationStatus::Missing
    } else if index <= tail.commit {
        EntryReplicationStatus::Committed
    } else {
        EntryReplicationStatus::Written
    }
}

#[cfg(test)]
mod tests {
    use image_cloud_protocol::log_tail::RaftLogEntrySummary;

    use super::*;

    fn log_tail(node: u16, commit: u64, entries: &[(u64, u64, &str)]) -> LogTail {
        let entries: Vec<RaftLogEntrySummary> = entries
            .iter()
            .map(|(entry, term, operation)| RaftLogEntrySummary {
                entry: *entry,
                term: Term(*term),
                does: (*operation).to_owned(),
            })
            .collect();
        let length = entries.last().map_or(0, |entry| entry.entry);
        LogTail { node: NodeId(node), commit, from: 6, length, entries }
    }

    #[test]
    fn differently_worded_entry_is_not_reported_as_missing() {
        let old_release = log_tail(1, 8, &[(7, 1, "a leader begins its term"), (8, 1, "set a"), (8, 1, "set b")]);
        let new_release = log_tail(2, 8, &[(7, 1, "new leader started its term"), (8, 1, "set b")]);
        let table = RaftLogComparison::from_tails(&[old_release, new_release], 10);
        assert_eq!(table.entries.iter().map(|row| row.entry).collect::<Vec<_>>(), [7, 8, 8]);
        let mut statuses = table.entries.iter().flat_map(|row| row.nodes.values());
        assert!(statuses.all(|status| *status == EntryReplicationStatus::Committed), "{table:?}");
    }

    /// Node 1 was partitioned with an uncommitted entry. The other nodes have a different entry at that index.
    #[test]
    fn conflicting_entries_get_separate_rows() {
        let partitioned = log_tail(1, 7, &[(7, 1, "set color = red"), (8, 1, "set side = here")]);
        let majority_log = [(7, 1, "set color = red"), (8, 2, "a leader begins its term"), (9, 2, "set side = there")];
        let table = RaftLogComparison::from_tails(
            &[partitioned, log_tail(2, 9, &majority_log), log_tail(3, 8, &majority_log)],
            20,
        );
        assert_eq!(
            table.lines(None),
            [
                "ENTRY  TERM  OPERATION                 NODE 1  2  3",
                "    7     1  set color = red                ✓  ✓  ✓",
                "    8     1  set side = here                ?  –  –",
                "    8     2  a leader begins its term       –  ✓  ✓",
                "    9     2  set side = there               –  ✓  ?",
                "✓ committed  ? not known to be committed  – missing",
            ]
        );
        assert_eq!(table.lines(Some(50))[3], "    8     2  a leader begins its te…       –  ✓  ✓");
        assert_eq!(RaftLogComparison::from_tails(&[log_tail(1, 5, &[])], 20).lines(Some(80)).len(), 2);
    }

    #[test]
    fn table_is_limited_to_last_entries() {
        let table = RaftLogComparison::from_tails(&[log_tail(1, 9, &[(7, 1, "a"), (8, 1, "b"), (9, 1, "c")])], 2);
        assert_eq!(table.entries.iter().map(|row| row.entry).collect::<Vec<_>>(), [8, 9]);
    }
}
