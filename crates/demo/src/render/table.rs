//! The blocks that make up a report's details. Each renders as both HTML and text.
//!
//! A table that is too wide is split into *parts*: narrower tables, shown one below the other. Each part has the first
//! column, which holds the *row headers*, and some of the other columns, the *value columns*. Plain text is split to
//! fit a terminal, and HTML to fit a printed page. All widths are in characters.

use super::chart::escape;
use super::page;
use crate::format::{format_thousands, printable, wrap_text};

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
const NO_BREAK_SPACE: char = '\u{a0}';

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
    style: CellStyle,
}

/// How a cell appears in HTML. Plain text ignores the style.
#[derive(Default)]
enum CellStyle {
    #[default]
    Plain,
    Link {
        href: String,
    },
    /// Highlighted as a failure.
    Bad,
    /// A bar precedes the text.
    Bar {
        filled_fraction: f64,
    },
}

impl Cell {
    pub fn link(href: &str, text: &str) -> Cell {
        Cell::new(text, CellStyle::Link { href: href.to_owned() })
    }

    pub fn bar(filled_fraction: Option<f64>, text: &str) -> Cell {
        match filled_fraction {
            Some(filled_fraction) => Cell::new(text, CellStyle::Bar { filled_fraction }),
            None => Cell::new(text, CellStyle::Plain),
        }
    }

    pub fn bad(text: &str) -> Cell {
        Cell::new(text, CellStyle::Bad)
    }

    fn new(text: &str, style: CellStyle) -> Cell {
        Cell { text: printable(text), style }
    }

    fn to_html(&self) -> String {
        match &self.style {
            CellStyle::Plain => escape(&self.text),
            CellStyle::Link { href } => page::link(href, &self.text),
            CellStyle::Bad => format!("<strong class=\"bad\">{}</strong>", escape(&self.text)),
            CellStyle::Bar { filled_fraction } => {
                let percent = filled_fraction * 100.0;
                format!("<span class=\"meter\"><i style=\"width: {percent:.0}%\"></i></span>") + &escape(&self.text)
            }
        }
    }
}

impl<T: AsRef<str>> From<T> for Cell {
    fn from(text: T) -> Cell {
        Cell::new(text.as_ref(), CellStyle::Plain)
    }
}

pub(crate) struct Table {
    column_headers: Vec<Cell>,
    left_aligned_columns: Vec<usize>,
    /// The number of leading columns that each part of the plain text repeats.
    row_header_columns: usize,
    rows: Vec<Vec<Cell>>,
    /// Without a limit, plain text shows all rows and HTML shows [`MAX_HTML_ROWS`].
    max_rows: Option<usize>,
}

impl Table {
    pub fn new(headers: impl IntoIterator<Item = impl Into<Cell>>) -> Table {
        let column_headers = headers.into_iter().map(Into::into).collect();
        Table {
            column_headers,
            left_aligned_columns: vec![ROW_HEADER_COLUMN],
            row_header_columns: 1,
            rows: Vec::new(),
            max_rows: None,
        }
    }

    /// Sets the columns that hold words and are left-aligned, by default only the first. The others hold numbers and
    /// are right-aligned.
    pub fn left_aligned_columns(self, columns: impl IntoIterator<Item = usize>) -> Table {
        Table { left_aligned_columns: columns.into_iter().collect(), ..self }
    }

    /// Makes each part of the plain text repeat this many leading columns, because it takes all of them to name a row.
    pub fn row_header_columns(self, row_header_columns: usize) -> Table {
        Table { row_header_columns, ..self }
    }

    pub fn max_rows(self, max_rows: usize) -> Table {
        Table { max_rows: Some(max_rows), ..self }
    }

    pub fn add_row(&mut self, cells: impl IntoIterator<Item = impl Into<Cell>>) {
        self.rows.push(cells.into_iter().map(Into::into).collect());
    }

    /// Adds the rows, and returns the table as a block unless it is empty.
    pub fn into_block_with_rows<R: IntoIterator<Item = impl Into<Cell>>>(
        mut self,
        rows: impl IntoIterator<Item = R>,
    ) -> Option<Block> {
        for cells in rows {
            self.add_row(cells);
        }
        if self.rows.is_empty() { None } else { Some(Block::Table(self)) }
    }

    /// Renders the table in as many parts as it takes to fit a printed page.
    pub fn to_html(&self) -> String {
        let row_limit = self.max_rows.unwrap_or(MAX_HTML_ROWS);
        let shown = self.rows.len().min(row_limit);
        let rows = &self.rows[..shown];
        let widths: Vec<usize> =
            (0..self.column_headers.len()).map(|column| self.printed_width(column, rows)).collect();
        let mut html = String::new();
        for columns in split_for_printing(&widths) {
            let head = self.html_row(&self.column_headers, &columns, "th");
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

    fn html_row(&self, cells: &[Cell], columns: &[usize], value_tag: &str) -> String {
        let mut html = String::new();
        for &column in columns {
            let Some(cell) = cells.get(column) else { break };
            let tag = if column == ROW_HEADER_COLUMN { "th" } else { value_tag };
            let is_long = self.unbroken_width(column, cell) > MAX_UNBROKEN_WIDTH;
            let is_left_aligned = self.left_aligned_columns.contains(&column);
            let class = if is_left_aligned && is_long {
                " class=\"text long\""
            } else if is_left_aligned {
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

    /// Returns how many characters of a cell must fit on one line. A left-aligned cell can wrap between its
    /// words, unless it is a row header. A number cannot wrap.
    fn unbroken_width(&self, column: usize, cell: &Cell) -> usize {
        let can_wrap = column != ROW_HEADER_COLUMN && self.left_aligned_columns.contains(&column);
        if can_wrap { longest_word_width(&cell.text) } else { width(&cell.text) }
    }

    /// Returns the width that a column needs on paper if its header and cells wrap wherever they can.
    fn printed_width(&self, column: usize, rows: &[Vec<Cell>]) -> usize {
        const PADDING: usize = 1;

        let cells = rows.iter().filter_map(|row| row.get(column));
        // A cell above the limit may break anywhere, so it needs no more than the limit.
        let widths = cells.map(|cell| self.unbroken_width(column, cell).min(MAX_UNBROKEN_WIDTH));
        let widest_cell = widths.max().unwrap_or(0);
        let header_width = longest_word_width(&self.column_headers[column].text);
        widest_cell.max(header_width) + PADDING
    }

    /// Renders the table in as many parts as it takes to fit [`TEXT_REPORT_WIDTH`].
    pub fn to_text(&self) -> String {
        let row_limit = self.max_rows.unwrap_or(usize::MAX);
        let mut columns = (0..self.column_headers.len()).map(|column| self.padded_column(column, row_limit));
        let mut row_headers = columns.next().unwrap_or_default();
        for column in columns.by_ref().take(self.row_header_columns.saturating_sub(1)) {
            row_headers.append_column(&column);
        }

        let mut parts: Vec<PaddedRows> = Vec::new();
        for column in columns {
            match parts.last_mut() {
                Some(last_part) if last_part.has_room_for(&column) => last_part.append_column(&column),
                _ => {
                    let mut new_part = row_headers.clone();
                    new_part.append_column(&column);
                    parts.push(new_part);
                }
            }
        }

        let rendered_parts: Vec<String> = parts.iter().map(PaddedRows::to_text).collect();
        // A no-break space only keeps a phrase such as "node 2" from being wrapped. All wrapping is done by now.
        let mut text = rendered_parts.join("\n").replace(NO_BREAK_SPACE, " ");
        if let Some(note) = omission_note(row_limit, self.rows.len()) {
            text += &paragraph(&note);
        }
        text
    }

    /// Lays out one column as plain text: two rows for its header, and then its cells.
    fn padded_column(&self, column: usize, row_limit: usize) -> PaddedRows {
        let cells = self.rows.iter().take(row_limit).map(|row| row.get(column).map_or("", |cell| &cell.text));
        let header = self.column_headers[column].text.as_str();
        // Breaking the header makes the column narrower only if the header is wider than every cell.
        let is_header_widest = cells.clone().all(|text| width(text) < width(header));
        let (upper_header, lower_header) = match header.rsplit_once(' ') {
            Some((first_words, last_word)) if is_header_widest => (first_words, last_word),
            _ => ("", header),
        };
        let texts = [upper_header, lower_header].into_iter().chain(cells);

        let column_width = texts.clone().map(width).max().unwrap_or(0);
        let is_left_aligned = self.left_aligned_columns.contains(&column);
        let mut rows = Vec::new();
        for text in texts {
            let padding = " ".repeat(column_width - width(text));
            rows.push(if is_left_aligned { format!("  {text}{padding}") } else { format!("  {padding}{text}") });
        }
        PaddedRows { rows }
    }
}

/// One or more adjacent columns of a plain-text table, with their cells padded so that they line up.
#[derive(Clone, Default)]
struct PaddedRows {
    /// A row contains newlines if one of its cells was wrapped.
    rows: Vec<String>,
}

impl PaddedRows {
    /// The rows are padded to the same width, so measuring the first is enough.
    fn row_width(&self) -> usize {
        width(&self.rows[0])
    }

    fn has_room_for(&self, column: &PaddedRows) -> bool {
        self.row_width() + column.row_width() <= TEXT_REPORT_WIDTH
    }

    /// Adds a column on the right. In a wide column, a cell that would overflow the report is wrapped.
    fn append_column(&mut self, column: &PaddedRows) {
        let is_wide_column = column.row_width() > TEXT_REPORT_WIDTH / 2;
        for (row, cell) in self.rows.iter_mut().zip(&column.rows) {
            let would_overflow = width(row) + width(cell.trim_end()) > TEXT_REPORT_WIDTH;
            if is_wide_column && would_overflow {
                // `wrap_text` starts with the prefix, and indents each further line by the prefix's width.
                let prefix = format!("{row}  ");
                *row = wrap_text(&prefix, cell.trim(), TEXT_REPORT_WIDTH);
            } else {
                *row += cell;
            }
        }
    }

    /// Joins the rows, skipping blank ones such as an unused upper header row.
    fn to_text(&self) -> String {
        let mut text = String::new();
        for row in &self.rows {
            let row = row.trim_end();
            if !row.is_empty() {
                text += row;
                text += "\n";
            }
        }
        text
    }
}

/// Divides columns of these widths evenly into the fewest parts that fit a printed page. Returns the column indices of
/// each part, which always start with the row headers.
fn split_for_printing(widths: &[usize]) -> Vec<Vec<usize>> {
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
    // The last resort is one value column per part, even if such a part is too wide.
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

fn longest_word_width(text: &str) -> usize {
    text.split(' ').map(width).max().unwrap_or(0)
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
            let parts = split_for_printing(&vec![10; columns]);
            assert!(parts.iter().all(|part| part[0] == 0 && part.len() * 10 <= PRINTED_PAGE_WIDTH), "{parts:?}");
            assert!(parts.iter().flat_map(|part| &part[1..]).copied().eq(1..columns), "{parts:?}");
            assert_eq!(parts.len() == 1, columns * 10 <= PRINTED_PAGE_WIDTH);
        }
    }

    #[test]
    fn cell_of_any_length_fits_the_width_and_keeps_its_words() {
        for nodes in 1..=31 {
            let loads = (1..=nodes).map(|node| format!("node\u{a0}{node}:\u{a0}0.25")).collect::<Vec<_>>().join(", ");
            let mut table = Table::new(["Time", "Loads", "Term"]).left_aligned_columns([0, 1]);
            table.add_row(["before load", &loads, "1"]);
            let text = table.to_text();
            assert!(text.lines().all(|line| width(line) <= TEXT_REPORT_WIDTH), "{text}");
            assert!((1..=nodes).all(|node| text.contains(&format!("node {node}: 0.25"))), "{text}");
        }
    }

    #[test]
    fn each_part_of_the_text_has_all_row_headers() {
        let mut table = Table::new(["Clients", "Placement", "A", "B", "C"]).row_header_columns(2);
        let value = "0".repeat(25);
        table.add_row(["10", "single", &value, &value, &value]);
        let text = table.to_text();
        assert_eq!(["Clients", "10", "single", &value].map(|cell| text.matches(cell).count()), [2, 2, 2, 3], "{text}");
    }
}
