//! Reads the table of node states from the documentation. Its columns are states, and its rows are kinds of requests.

use std::collections::{BTreeMap, BTreeSet};

use super::fixture::State;

/// The cell of a request that is served as on an Active node.
pub const SERVED: &str = "yes";

/// The cell of a request that cannot be open when the state begins.
pub const IMPOSSIBLE: &str = "n/a";

/// The documented responses in one state.
pub struct Column {
    pub state: State,
    cells_by_kind: BTreeMap<&'static str, &'static str>,
}

impl Column {
    pub fn cell(&self, kind: &str) -> &'static str {
        self.cells_by_kind.get(kind).unwrap_or_else(|| panic!("the table has no row {kind:?}"))
    }

    pub fn kinds(&self) -> BTreeSet<&'static str> {
        self.cells_by_kind.keys().copied().collect()
    }
}

pub fn columns() -> Vec<Column> {
    let page = include_str!("../../../docs/http-api.md");
    let from_heading = page.lines().skip_while(|line| !line.starts_with("| Request | Active |"));
    let lines = from_heading.take_while(|line| line.starts_with('|'));
    let table: Vec<Vec<&str>> = lines.map(split_cells).collect();
    let [headings, _separator, rows @ ..] = table.as_slice() else { panic!("the table of node states is missing") };

    let mut columns = Vec::new();
    for (index, heading) in headings.iter().enumerate().skip(1) {
        let cells_by_kind = rows.iter().map(|row| (row[0], row[index])).collect();
        columns.push(Column { state: State::from_heading(heading), cells_by_kind });
    }
    columns
}

fn split_cells(line: &str) -> Vec<&str> {
    line.trim_matches('|').split('|').map(str::trim).collect()
}
