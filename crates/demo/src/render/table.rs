//! The blocks that make up a report's details. Each renders as both HTML and text.

use super::chart::escape;
use super::page;
use crate::format::{format_thousands, printable, wrap_text};

/// Width of the text report.
const COLUMNS: usize = 80;
/// Default limit on the rows of a table or list in HTML, which bounds the page's size.
const MAX_HTML_ROWS: usize = 100;

pub(crate) struct Section {
    pub title: &'static str,
    /// Empty if there is nothing to show.
    pub blocks: Vec<Block>,
}

pub(crate) enum Block {
    Table(Table),
    /// Labeled values.
    Facts(Vec<(&'static str, String)>),
    List(Vec<String>),
    /// An explanation.
    Note(String),
}

impl Section {
    pub fn content_html(&self) -> String {
        let render = |block: &Block| match block {
            Block::Table(table) => table.to_html(),
            Block::Facts(facts) => page::facts(facts),
            Block::List(items) => {
                page::list(items.iter().take(MAX_HTML_ROWS))
                    + &omission_note(MAX_HTML_ROWS, items.len()).map_or_else(String::new, |text| page::note(&text))
            }
            Block::Note(text) => page::note(text),
        };
        self.blocks.iter().map(render).collect()
    }

    pub fn to_html(&self) -> String {
        if self.blocks.is_empty() { String::new() } else { page::section(self.title, &self.content_html()) }
    }

    pub fn to_text(&self) -> String {
        let render = |block: &Block| match block {
            Block::Table(table) => table.to_text(),
            Block::Facts(facts) => facts.iter().map(|(label, value)| format!("  {label:<25}{value:>12}\n")).collect(),
            Block::List(items) => items.iter().map(|item| paragraph(item)).collect(),
            Block::Note(text) => paragraph(text),
        };
        let blocks: Vec<String> = self.blocks.iter().map(render).filter(|text| !text.is_empty()).collect();
        // Keep the case of a unit in parentheses.
        let (name, unit) = self.title.split_at(self.title.find('(').unwrap_or(self.title.len()));
        if blocks.is_empty() {
            String::new()
        } else {
            format!("\n{}{unit}\n{}", name.to_uppercase(), blocks.join("\n"))
        }
    }
}

fn paragraph(text: &str) -> String {
    wrap_text("  ", &printable(text), COLUMNS) + "\n"
}

fn omission_note(shown: usize, total: usize) -> Option<String> {
    let [shown_text, total_text] = [shown, total].map(|count| format_thousands(count as u64));
    (total > shown).then(|| format!("Showing the first {shown_text} of {total_text} rows."))
}

#[derive(Default)]
pub(crate) struct Cell {
    text: String,
    link: Option<String>,
    /// Whether the cell is highlighted as a failure.
    is_bad: bool,
    /// The filled fraction of a bar before the text.
    bar: Option<f64>,
}

impl Cell {
    pub fn link(href: &str, text: &str) -> Cell {
        Cell { link: Some(href.to_owned()), ..text.into() }
    }

    pub fn bar(fraction: Option<f64>, text: &str) -> Cell {
        Cell { bar: fraction, ..text.into() }
    }

    pub fn bad(text: &str) -> Cell {
        Cell { is_bad: true, ..text.into() }
    }

    fn to_html(&self) -> String {
        match &self.link {
            Some(href) => page::link(href, &self.text),
            None if self.is_bad => format!("<strong class=\"bad\">{}</strong>", escape(&self.text)),
            None => {
                let bar = |fraction: f64| {
                    format!("<span class=\"meter\"><i style=\"width: {:.0}%\"></i></span>", fraction * 100.0)
                };
                self.bar.map(bar).unwrap_or_default() + &escape(&self.text)
            }
        }
    }
}

impl<T: AsRef<str>> From<T> for Cell {
    fn from(text: T) -> Cell {
        Cell { text: printable(text.as_ref()), ..Cell::default() }
    }
}

/// A table. The first cell of a row is its header.
pub(crate) struct Table {
    headers: Vec<Cell>,
    text_columns: Vec<usize>,
    rows: Vec<Vec<Cell>>,
    max_rows: Option<usize>,
}

impl Table {
    pub fn new(headers: impl IntoIterator<Item = impl Into<Cell>>) -> Table {
        let headers = headers.into_iter().map(Into::into).collect();
        Table { headers, text_columns: vec![0], rows: Vec::new(), max_rows: None }
    }

    /// Sets the left-aligned columns, by default only the first. The others hold right-aligned numbers.
    pub fn text_columns(self, columns: impl IntoIterator<Item = usize>) -> Table {
        Table { text_columns: columns.into_iter().collect(), ..self }
    }

    pub fn max_rows(self, max_rows: usize) -> Table {
        Table { max_rows: Some(max_rows), ..self }
    }

    pub fn row(&mut self, cells: impl IntoIterator<Item = impl Into<Cell>>) {
        self.rows.push(cells.into_iter().map(Into::into).collect());
    }

    /// Adds the rows, and returns the table as a block unless it is empty.
    pub fn with_rows<R: IntoIterator<Item = impl Into<Cell>>>(
        mut self,
        rows: impl IntoIterator<Item = R>,
    ) -> Option<Block> {
        rows.into_iter().for_each(|cells| self.row(cells));
        (!self.rows.is_empty()).then_some(Block::Table(self))
    }

    pub fn to_html(&self) -> String {
        let render_row = |cells: &[Cell], is_head: bool| {
            let render = |(column, cell): (usize, &Cell)| {
                let tag = if is_head || column == 0 { "th" } else { "td" };
                let class = if self.text_columns.contains(&column) { " class=\"text\"" } else { "" };
                format!("<{tag}{class}>{}</{tag}>", cell.to_html())
            };
            format!("<tr>{}</tr>\n", cells.iter().enumerate().map(render).collect::<String>())
        };
        let (head, shown) = (render_row(&self.headers, true), self.max_rows.unwrap_or(MAX_HTML_ROWS));
        let body: String = self.rows.iter().take(shown).map(|cells| render_row(cells, false)).collect();
        let note = omission_note(shown, self.rows.len()).map(|text| page::note(&text)).unwrap_or_default();
        // The tab index lets keyboard users scroll a table that is wider than the screen.
        format!(
            "<div class=\"scroll\" tabindex=\"0\"><table>\n<thead>{head}</thead>\n<tbody>\n{body}</tbody>\n</table></div>\n{note}"
        )
    }

    /// Renders the table in as many parts as it takes to fit the width. Each part repeats the first column.
    pub fn to_text(&self) -> String {
        let shown = self.max_rows.unwrap_or(usize::MAX);
        let mut columns = (0..self.headers.len()).map(|column| self.text_column(column, shown));
        let first = columns.next().unwrap_or_default();
        let mut parts: Vec<Vec<String>> = Vec::new();
        for column in columns {
            if parts.last().is_none_or(|part| width(&part[0]) + width(&column[0]) > COLUMNS) {
                parts.push(first.clone());
            }
            parts.last_mut().into_iter().flatten().zip(column).for_each(|(line, cell)| append_cell(line, &cell));
        }
        let render = |part: &Vec<String>| -> String {
            part.iter()
                .map(|line| line.trim_end())
                .filter(|line| !line.is_empty())
                .flat_map(|line| [line, "\n"])
                .collect()
        };
        let note = omission_note(shown, self.rows.len()).map(|text| paragraph(&text));
        parts.iter().map(render).collect::<Vec<_>>().join("\n").replace('\u{a0}', " ") + &note.unwrap_or_default()
    }

    /// Returns a column's lines, padded to one width. A header that is wider than the values takes two lines.
    fn text_column(&self, column: usize, shown: usize) -> Vec<String> {
        let cells = self.rows.iter().take(shown).map(|row| row.get(column).map_or("", |cell| &cell.text));
        let header = self.headers[column].text.as_str();
        let is_wide = cells.clone().all(|text| width(text) < width(header));
        let (upper, lower) = header.rsplit_once(' ').filter(|_| is_wide).unwrap_or(("", header));
        let lines = [upper, lower].into_iter().chain(cells);
        let full = lines.clone().map(width).max().unwrap_or(0);
        let pad = |text: &str| {
            let padding = " ".repeat(full - width(text));
            if self.text_columns.contains(&column) {
                format!("  {text}{padding}")
            } else {
                format!("  {padding}{text}")
            }
        };
        lines.map(pad).collect()
    }
}

/// Appends a padded cell to its line. A wide cell that does not fit continues below.
fn append_cell(line: &mut String, cell: &str) {
    if width(cell) > COLUMNS / 2 && width(line) + width(cell.trim_end()) > COLUMNS {
        *line = wrap_text(&format!("{line}  "), cell.trim(), COLUMNS);
    } else {
        *line += cell;
    }
}

fn width(text: &str) -> usize {
    text.chars().count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cell_of_any_length_fits_the_width_and_keeps_its_words() {
        for nodes in 1..=31 {
            let loads = (1..=nodes).map(|node| format!("node\u{a0}{node}:\u{a0}0.25")).collect::<Vec<_>>().join(", ");
            let mut table = Table::new(["Time", "Loads", "Term"]).text_columns([0, 1]);
            table.row(["before load", &loads, "1"]);
            let text = table.to_text();
            assert!(text.lines().all(|line| width(line) <= COLUMNS), "{text}");
            assert!((1..=nodes).all(|node| text.contains(&format!("node {node}: 0.25"))), "{text}");
        }
    }
}
