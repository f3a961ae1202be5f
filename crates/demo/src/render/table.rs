//! The blocks that make up a report's details. Each renders as both HTML and text.

use super::chart::escape;
use super::page;
use crate::format::{format_thousands, printable, wrap_text};

/// Width of the text report.
const COLUMNS: usize = 80;
/// Default limit on the rows of a table or list in HTML, which bounds the page's size.
const MAX_HTML_ROWS: usize = 100;
/// Width of a printed page in characters: the 703 pixels of `print.css`, at 6.4 for a digit of DejaVu Sans, a wide font.
const PRINTED_COLUMNS: usize = 109;
/// A longer word, such as a path, may break anywhere in HTML. `report.css` gives its cell this minimum width.
const MAX_UNBROKEN_WIDTH: usize = 20;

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

    /// Renders the table in as many parts as it takes to fit a printed page. Each part repeats the first column.
    pub fn to_html(&self) -> String {
        let shown = self.rows.len().min(self.max_rows.unwrap_or(MAX_HTML_ROWS));
        let rows = &self.rows[..shown];
        let widths: Vec<usize> = (0..self.headers.len()).map(|column| self.printed_width(column, rows)).collect();
        let mut html = String::new();
        for columns in split_columns(&widths) {
            let head = self.html_row(&self.headers, &columns, "th");
            let body: String = rows.iter().map(|cells| self.html_row(cells, &columns, "td")).collect();
            // The tab index lets keyboard users scroll a table that is wider than the screen.
            html += &format!(
                "<div class=\"scroll\" tabindex=\"0\"><table>\n<thead>{head}</thead>\n<tbody>\n{body}</tbody>\n</table></div>\n"
            );
        }
        html + &omission_note(shown, self.rows.len()).map(|text| page::note(&text)).unwrap_or_default()
    }

    fn html_row(&self, cells: &[Cell], columns: &[usize], tag: &str) -> String {
        let mut html = String::new();
        for &column in columns {
            let Some(cell) = cells.get(column) else { break };
            let tag = if column == 0 { "th" } else { tag };
            let is_long = self.unbroken_width(column, cell) > MAX_UNBROKEN_WIDTH;
            let class = match (self.text_columns.contains(&column), is_long) {
                (true, true) => " class=\"text long\"",
                (true, false) => " class=\"text\"",
                (false, true) => " class=\"long\"",
                (false, false) => "",
            };
            html += &format!("<{tag}{class}>{}</{tag}>", cell.to_html());
        }
        format!("<tr>{html}</tr>\n")
    }

    /// Returns the characters of a cell that belong on one line. Text wraps, but numbers and row headers do not.
    fn unbroken_width(&self, column: usize, cell: &Cell) -> usize {
        if column > 0 && self.text_columns.contains(&column) { longest_word(&cell.text) } else { width(&cell.text) }
    }

    /// Returns the characters that a column needs on paper, including one for its padding.
    fn printed_width(&self, column: usize, rows: &[Vec<Cell>]) -> usize {
        let cells = rows.iter().filter_map(|row| row.get(column));
        let widths = cells.map(|cell| self.unbroken_width(column, cell).min(MAX_UNBROKEN_WIDTH));
        widths.fold(longest_word(&self.headers[column].text), usize::max) + 1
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

/// Divides columns of these widths evenly into the fewest parts that fit a printed page. Each starts with column 0.
fn split_columns(widths: &[usize]) -> Vec<Vec<usize>> {
    let others: Vec<usize> = (1..widths.len()).collect();
    let fits = |part: &Vec<usize>| part.iter().map(|column| widths[*column]).sum::<usize>() <= PRINTED_COLUMNS;
    let mut parts = vec![vec![0]];
    for count in 1..=others.len() {
        parts = others.chunks(others.len().div_ceil(count)).map(|columns| [&[0], columns].concat()).collect();
        if parts.iter().all(fits) {
            break;
        }
    }
    parts
}

fn longest_word(text: &str) -> usize {
    text.split(' ').map(width).max().unwrap_or(0)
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
    fn table_of_any_width_is_split_into_printable_parts_that_keep_every_column() {
        for columns in 1..=40 {
            let parts = split_columns(&vec![10; columns]);
            assert!(parts.iter().all(|part| part[0] == 0 && part.len() * 10 <= PRINTED_COLUMNS), "{parts:?}");
            assert!(parts.iter().flat_map(|part| &part[1..]).copied().eq(1..columns), "{parts:?}");
            assert_eq!(parts.len() == 1, columns * 10 <= PRINTED_COLUMNS);
        }
    }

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
