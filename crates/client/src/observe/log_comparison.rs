//! Pure side-by-side comparison of several nodes' Raft logs.

use std::collections::{BTreeMap, BTreeSet};

use image_cloud_base::id::{NodeId, Term};
use image_cloud_base::protocol::log_tail::LogEnd;
use serde::Serialize;

/// The log tails of several nodes, merged into one table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct LogTable {
    /// The nodes that responded.
    pub nodes: Vec<NodeId>,
    pub entries: Vec<LogRow>,
}

/// A log entry and its status on each node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct LogRow {
    /// The 1-based log index. Conflicting entries share an index but differ in term; only one of them can be committed.
    pub entry: u64,
    pub term: Term,
    pub does: String,
    pub nodes: BTreeMap<NodeId, Held>,
}

/// The status of an entry on one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Held {
    /// The entry is in the node's log and known to be committed.
    Committed,
    /// The entry is in the node's log but not known to be committed.
    Written,
    Missing,
}

impl Held {
    const fn mark(self) -> char {
        match self {
            Held::Committed => '✓',
            Held::Written => '?',
            Held::Missing => '–',
        }
    }
}

impl LogTable {
    /// Merges the log tails in order and retains the last entries.
    pub fn of(ends: &[LogEnd], last: usize) -> LogTable {
        let told = ends.iter().flat_map(|end| &end.entries);
        let rows: BTreeSet<(u64, Term, &str)> = told.map(|told| (told.entry, told.term, &*told.does)).collect();
        let skipped = rows.len().saturating_sub(last);
        let row = |(entry, term, does): (u64, Term, &str)| {
            let nodes = ends.iter().map(|end| (end.node, held(end, entry, term, does))).collect();
            LogRow { entry, term, does: does.to_owned(), nodes }
        };
        let nodes: BTreeSet<NodeId> = ends.iter().map(|end| end.node).collect();
        LogTable { nodes: nodes.into_iter().collect(), entries: rows.into_iter().skip(skipped).map(row).collect() }
    }

    /// Renders the table, truncating the operation column to fit `width`.
    pub fn lines(&self, width: Option<usize>) -> Vec<String> {
        let numbers: Vec<String> = self.nodes.iter().map(NodeId::to_string).collect();
        let of_nodes = format!("NODE {}", numbers.join("  "));
        let room = width.map_or(usize::MAX, |width| width.saturating_sub(15 + of_nodes.len()).max(12));
        let longest = self.entries.iter().map(|row| row.does.chars().count()).max().unwrap_or_default();
        let room = room.min(longest).max("WHAT IT DOES".len());
        let mut lines = vec![format!("{:>5} {:>5}  {:<room$}  {of_nodes}", "ENTRY", "TERM", "WHAT IT DOES")];
        for LogRow { entry, term, does, nodes } in &self.entries {
            let does = if does.chars().count() > room {
                does.chars().take(room - 1).chain(['…']).collect()
            } else {
                does.clone()
            };
            let marks = numbers.iter().zip(nodes.values());
            let marks: Vec<String> = marks.map(|(number, held)| format!("{:>1$}", held.mark(), number.len())).collect();
            lines.push(format!("{entry:>5} {:>5}  {does:<room$}       {}", term.0, marks.join("  ")));
        }
        lines.push("✓ committed  ? not known to be committed  – not there".to_owned());
        lines
    }
}

fn held(end: &LogEnd, entry: u64, term: Term, does: &str) -> Held {
    let has_it = end.entries.iter().any(|own| (own.entry, own.term, &*own.does) == (entry, term, does));
    // Entries before the reported tail are old enough to be identical on all nodes.
    let is_old = entry < end.from;
    match (has_it || is_old, entry <= end.commit) {
        (true, true) => Held::Committed,
        (true, false) => Held::Written,
        (false, _) => Held::Missing,
    }
}

#[cfg(test)]
mod tests {
    use image_cloud_base::protocol::log_tail::LogEntry;

    use super::*;

    fn end(node: u16, commit: u64, entries: &[(u64, u64, &str)]) -> LogEnd {
        let entries: Vec<LogEntry> = entries
            .iter()
            .map(|(entry, term, does)| LogEntry { entry: *entry, term: Term(*term), does: (*does).to_owned() })
            .collect();
        let length = entries.last().map_or(0, |entry| entry.entry);
        LogEnd { node: NodeId(node), commit, from: 6, length, entries }
    }

    /// Node 1 was partitioned with an uncommitted entry. The other nodes have a different entry at that index.
    #[test]
    fn an_entry_without_a_majority_stands_beside_the_one_that_has_it() {
        let cut_off = end(1, 7, &[(7, 1, "set color = red"), (8, 1, "set side = here")]);
        let new = [(7, 1, "set color = red"), (8, 2, "a leader begins its term"), (9, 2, "set side = there")];
        let table = LogTable::of(&[cut_off, end(2, 9, &new), end(3, 8, &new)], 20);
        assert_eq!(
            table.lines(None),
            [
                "ENTRY  TERM  WHAT IT DOES              NODE 1  2  3",
                "    7     1  set color = red                ✓  ✓  ✓",
                "    8     1  set side = here                ?  –  –",
                "    8     2  a leader begins its term       –  ✓  ✓",
                "    9     2  set side = there               –  ✓  ?",
                "✓ committed  ? not known to be committed  – not there",
            ]
        );
        assert_eq!(table.lines(Some(50))[3], "    8     2  a leader begins its te…       –  ✓  ✓");
        assert_eq!(LogTable::of(&[end(1, 5, &[])], 20).lines(Some(80)).len(), 2);
    }

    #[test]
    fn only_the_last_entries_are_kept() {
        let table = LogTable::of(&[end(1, 9, &[(7, 1, "a"), (8, 1, "b"), (9, 1, "c")])], 2);
        assert_eq!(table.entries.iter().map(|row| row.entry).collect::<Vec<_>>(), [8, 9]);
    }
}
