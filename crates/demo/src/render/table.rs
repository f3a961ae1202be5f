//! The blocks that make up a report's details. Each renders as both HTML and text.

use super::chart::escape;
use super::page;
use crate::format::{format_thousands, printable, wrap_text};

/// Width of the text report.
const TEXT_REPORT_WIDTH: usize = 80;
/// Default limit on the rows of a table or list in HTML, which bounds the page's size.
const MAX_HTML_ROWS: usize = 100;
/// Width of a printed page in characters. `print.css` makes the page 703 pixels wide, and a digit of a wide font such as
/// DejaVu Sans takes 6.4 pixels.
const PRINTED_PAGE_WIDTH: usize = 109;
/// A word with more characters than this, such as a path, may break anywhere in HTML. `report.css` uses the same number
/// as the minimum width of such a cell.
const MAX_UNBROKEN_WIDTH: usize = 20;
const ROW_HEADER_COLUMN: usize = 0;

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
        self.blocks.iter().map(Block::to_html).collect()
    }

    pub fn to_html(&self) -> String {
        if self.blocks.is_empty() { String::new() } else { page::section(self.title, &self.content_html()) }
    }

    pub fn to_text(&self) -> String {
        let blocks: Vec<String> = self.blocks.iter().map(Block::to_text).filter(|text| !text.is_empty()).collect();
        if blocks.is_empty() {
            return String::new();
        }
        // The title is in upper case, except for a unit in parentheses.
        let unit_start = self.title.find('(').unwrap_or(self.title.len());
        let (name, unit) = self.title.split_at(unit_start);
        format!("\n{}{unit}\n{}", name.to_uppercase(), blocks.join("\n"))
    }
}

impl Block {
    fn to_html(&self) -> String {
        match self {
            Block::Table(table) => table.to_html(),
            Block::Facts(facts) => page::facts(facts),
            Block::List(items) => {
                let mut html = page::list(items.iter().take(MAX_HTML_ROWS));
                if let Some(note) = omission_note(MAX_HTML_ROWS, items.len()) {
                    html += &page::note(&note);
                }
                html
            }
            Block::Note(text) => page::note(text),
        }
    }

    fn to_text(&self) -> String {
        match self {
            Block::Table(table) => table.to_text(),
            Block::Facts(facts) => facts.iter().map(|(label, value)| format!("  {label:<25}{value:>12}\n")).collect(),
            Block::List(items) => items.iter().map(|item| paragraph(item)).collect(),
            Block::Note(text) => paragraph(text),
        }
    }
}

fn paragraph(text: &str) -> String {
    wrap_text("  ", &printable(text), TEXT_REPORT_WIDTH) + "\n"
}

fn omission_note(shown: usize, total: usize) -> Option<String> {
    if total <= shown {
        return None;
    }
    Some(format!("Showing the first {} of {} rows.", format_thousands(shown as u64), format_thousands(total as u64)))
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
        if let Some(href) = &self.link {
            return page::link(href, &self.text);
        }
        let text = escape(&self.text);
        if self.is_bad {
            return format!("<strong class=\"bad\">{text}</strong>");
        }
        let Some(fraction) = self.bar else { return text };
        format!("<span class=\"meter\"><i style=\"width: {:.0}%\"></i></span>", fraction * 100.0) + &text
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
    /// The indices of the left-aligned columns, which hold words instead of numbers.
    text_columns: Vec<usize>,
    rows: Vec<Vec<Cell>>,
    /// Without a limit, plain text shows all rows and HTML shows [`MAX_HTML_ROWS`].
    max_rows: Option<usize>,
}

impl Table {
    pub fn new(headers: impl IntoIterator<Item = impl Into<Cell>>) -> Table {
        let headers = headers.into_iter().map(Into::into).collect();
        Table { headers, text_columns: vec![ROW_HEADER_COLUMN], rows: Vec::new(), max_rows: None }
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
        for cells in rows {
            self.row(cells);
        }
        if self.rows.is_empty() { None } else { Some(Block::Table(self)) }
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
        if let Some(note) = omission_note(shown, self.rows.len()) {
            html += &page::note(&note);
        }
        html
    }

    fn html_row(&self, cells: &[Cell], columns: &[usize], tag: &str) -> String {
        let mut html = String::new();
        for &column in columns {
            let Some(cell) = cells.get(column) else { break };
            let tag = if column == ROW_HEADER_COLUMN { "th" } else { tag };
            let is_long = self.unbroken_width(column, cell) > MAX_UNBROKEN_WIDTH;
            let is_text = self.text_columns.contains(&column);
            let class = if is_text && is_long {
                " class=\"text long\""
            } else if is_text {
                " class=\"text\""
            } else if is_long {
                " class=\"long\""
            } else {
                ""
            };
            html += &format!("<{tag}{class}>{}</{tag}>", cell.to_html());
        }
        format!("<tr>{html}</tr>\n")
    }

    /// Returns how many characters of a cell must fit on one line. Text wraps, but numbers and row headers do not.
    fn unbroken_width(&self, column: usize, cell: &Cell) -> usize {
        let can_wrap = column != ROW_HEADER_COLUMN && self.text_columns.contains(&column);
        if can_wrap { longest_word(&cell.text) } else { width(&cell.text) }
    }

    /// Returns the characters that a column needs on paper, including one for its padding.
    fn printed_width(&self, column: usize, rows: &[Vec<Cell>]) -> usize {
        let cells = rows.iter().filter_map(|row| row.get(column));
        let widths = cells.map(|cell| self.unbroken_width(column, cell).min(MAX_UNBROKEN_WIDTH));
        let widest_cell = widths.max().unwrap_or(0);
        let header_width = longest_word(&self.headers[column].text);
        widest_cell.max(header_width) + 1
    }

    /// Renders the table in as many parts as it takes to fit the width. Each part repeats the first column.
    pub fn to_text(&self) -> String {
        let shown = self.max_rows.unwrap_or(usize::MAX);
        let mut columns = (0..self.headers.len()).map(|column| self.padded_column(column, shown));
        let first_column = columns.next().unwrap_or_default();

        // Each part is a list of lines. Lines are padded, so the first one gives the width of a part or a column.
        let mut parts: Vec<Vec<String>> = Vec::new();
        for column in columns {
            // Add the column to the last part if it fits. Otherwise, start a new part.
            match parts.last_mut() {
                Some(part) if width(&part[0]) + width(&column[0]) <= TEXT_REPORT_WIDTH => append_column(part, &column),
                _ => {
                    let mut part = first_column.clone();
                    append_column(&mut part, &column);
                    parts.push(part);
                }
            }
        }

        let rendered_parts: Vec<String> = parts.iter().map(|lines| join_nonblank_lines(lines)).collect();
        // Cells use no-break spaces to keep phrases such as "node 2" on one line. `append_column` has wrapped the cells
        // by now, so ordinary spaces can replace them.
        let mut text = rendered_parts.join("\n").replace('\u{a0}', " ");
        if let Some(note) = omission_note(shown, self.rows.len()) {
            text += &paragraph(&note);
        }
        text
    }

    /// Returns a column's lines, padded to one width. A header that is wider than the values takes two lines.
    fn padded_column(&self, column: usize, shown: usize) -> Vec<String> {
        let cells = self.rows.iter().take(shown).map(|row| row.get(column).map_or("", |cell| &cell.text));
        let header = self.headers[column].text.as_str();
        let is_header_widest = cells.clone().all(|text| width(text) < width(header));
        let header_lines = match header.rsplit_once(' ') {
            Some((first_words, last_word)) if is_header_widest => [first_words, last_word],
            _ => ["", header],
        };
        let lines = header_lines.into_iter().chain(cells);

        let column_width = lines.clone().map(width).max().unwrap_or(0);
        let is_left_aligned = self.text_columns.contains(&column);
        let mut padded = Vec::new();
        for text in lines {
            let padding = " ".repeat(column_width - width(text));
            padded.push(if is_left_aligned { format!("  {text}{padding}") } else { format!("  {padding}{text}") });
        }
        padded
    }
}

/// Divides columns of these widths evenly into the fewest parts that fit a printed page. Returns the column indices of
/// each part, which always start with the row headers.
fn split_columns(widths: &[usize]) -> Vec<Vec<usize>> {
    let value_columns: Vec<usize> = (1..widths.len()).collect();
    if value_columns.is_empty() {
        return vec![vec![ROW_HEADER_COLUMN]];
    }
    let fits = |part: &Vec<usize>| part.iter().map(|column| widths[*column]).sum::<usize>() <= PRINTED_PAGE_WIDTH;
    let max_parts = value_columns.len();
    for part_count in 1..max_parts {
        let parts = split_evenly(&value_columns, part_count);
        if parts.iter().all(fits) {
            return parts;
        }
    }
    split_evenly(&value_columns, max_parts)
}

fn split_evenly(value_columns: &[usize], part_count: usize) -> Vec<Vec<usize>> {
    let columns_per_part = value_columns.len().div_ceil(part_count);
    let mut parts = Vec::new();
    for columns in value_columns.chunks(columns_per_part) {
        let mut part = vec![ROW_HEADER_COLUMN];
        part.extend_from_slice(columns);
        parts.push(part);
    }
    parts
}

fn longest_word(text: &str) -> usize {
    text.split(' ').map(width).max().unwrap_or(0)
}

/// Appends each padded cell of a column to its line. A wide cell that does not fit continues below.
fn append_column(lines: &mut [String], column: &[String]) {
    for (line, cell) in lines.iter_mut().zip(column) {
        let is_wide = width(cell) > TEXT_REPORT_WIDTH / 2;
        if is_wide && width(line) + width(cell.trim_end()) > TEXT_REPORT_WIDTH {
            // The line so far is the prefix, and the cell wraps to the right of it. `line` may then contain newlines.
            *line = wrap_text(&format!("{line}  "), cell.trim(), TEXT_REPORT_WIDTH);
        } else {
            *line += cell;
        }
    }
}

fn join_nonblank_lines(lines: &[String]) -> String {
    let mut text = String::new();
    for line in lines {
        let line = line.trim_end();
        if !line.is_empty() {
            text += line;
            text += "\n";
        }
    }
    text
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
            assert!(parts.iter().all(|part| part[0] == 0 && part.len() * 10 <= PRINTED_PAGE_WIDTH), "{parts:?}");
            assert!(parts.iter().flat_map(|part| &part[1..]).copied().eq(1..columns), "{parts:?}");
            assert_eq!(parts.len() == 1, columns * 10 <= PRINTED_PAGE_WIDTH);
        }
    }

    #[test]
    fn cell_of_any_length_fits_the_width_and_keeps_its_words() {
        for nodes in 1..=31 {
            let loads = (1..=nodes).map(|node| format!("node\u{a0}{node}:\u{a0}0.25")).collect::<Vec<_>>().join(", ");
            let mut table = Table::new(["Time", "Loads", "Term"]).text_columns([0, 1]);
            table.row(["before load", &loads, "1"]);
            let text = table.to_text();
            assert!(text.lines().all(|line| width(line) <= TEXT_REPORT_WIDTH), "{text}");
            assert!((1..=nodes).all(|node| text.contains(&format!("node {node}: 0.25"))), "{text}");
        }
    }
}
