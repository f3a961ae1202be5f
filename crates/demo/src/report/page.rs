//! Building blocks of the HTML reports: the document, cards, tiles and tables. Pages need no scripts or network access.
//!
//! Every argument is escaped, except those named `html`.

use crate::report::chart::{self, escape};
use crate::report::headline::Tile;
use crate::report::number_format::format_thousands;

const STYLE: &str = include_str!("report.css");
/// Default limit on the rows of a table, which bounds the page's size.
const MAX_ROWS: usize = 100;

/// Renders a complete document.
pub(crate) fn render_page(title: &str, subtitle: &str, html: &str) -> String {
    format!(
        "<!doctype html>\n<html lang=\"en\">\n<head>\n<meta charset=\"utf-8\">\n<meta name=\"viewport\" \
         content=\"width=device-width, initial-scale=1\">\n<meta name=\"color-scheme\" content=\"light dark\">\n\
         <title>{title}</title>\n<style>\n{chart_style}{STYLE}</style>\n</head>\n<body>\n<header>\n<h1>{title}</h1>\n\
         <p>{subtitle}</p>\n</header>\n<main>\n{html}</main>\n</body>\n</html>\n",
        title = escape(title),
        subtitle = escape(subtitle),
        chart_style = chart::STYLE,
    )
}

/// Renders a row of large numbers.
pub(crate) fn tiles(tiles: &[Tile]) -> String {
    let render = |tile: &Tile| {
        let class = if tile.is_bad { " class=\"bad\"" } else { "" };
        let [label, value, unit] = [tile.label, &tile.value, tile.unit].map(escape);
        format!("<div><dt>{label}</dt><dd{class}>{value}<small>{unit}</small></dd></div>\n")
    };
    format!("<dl class=\"tiles\">\n{}</dl>\n", tiles.iter().map(render).collect::<String>())
}

/// Renders a card with a heading.
pub(crate) fn section(title: &str, html: &str) -> String {
    format!("<section>\n<h2>{}</h2>\n{html}</section>\n", escape(title))
}

/// Places blocks of HTML side by side. On a narrow screen they are stacked.
pub(crate) fn columns(html: &[String]) -> String {
    format!("<div class=\"columns\">\n{}</div>\n", html.concat())
}

/// Renders a small explanatory paragraph.
pub(crate) fn note(text: &str) -> String {
    format!("<p class=\"note\">{}</p>\n", escape(text))
}

/// Renders a list, or nothing if there are no items.
pub(crate) fn list(items: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    let items: String = items.into_iter().map(|item| format!("<li>{}</li>\n", escape(item.as_ref()))).collect();
    if items.is_empty() { items } else { format!("<ul>\n{items}</ul>\n") }
}

/// Renders a grid of labeled values.
pub(crate) fn facts(facts: &[(&str, String)]) -> String {
    let render =
        |(label, value): &(&str, String)| format!("<div><dt>{}</dt><dd>{}</dd></div>\n", escape(label), escape(value));
    format!("<dl class=\"facts\">\n{}</dl>\n", facts.iter().map(render).collect::<String>())
}

pub(crate) fn link(href: &str, text: &str) -> String {
    format!("<a href=\"{}\">{}</a>", escape(href), escape(text))
}

/// The HTML of a table cell.
pub(crate) struct Cell(String);

impl Cell {
    pub(crate) fn link(href: &str, text: &str) -> Cell {
        Cell(link(href, text))
    }

    /// Returns a cell that is highlighted as a failure.
    pub(crate) fn bad(text: &str) -> Cell {
        Cell(format!("<strong class=\"bad\">{}</strong>", escape(text)))
    }
}

impl From<&str> for Cell {
    fn from(text: &str) -> Cell {
        Cell(escape(text))
    }
}

impl From<String> for Cell {
    fn from(text: String) -> Cell {
        text.as_str().into()
    }
}

/// A table with a bounded number of rows. The first cell of a row is its header.
pub(crate) struct Table {
    headers: Vec<Cell>,
    text_columns: Vec<usize>,
    rows: Vec<Vec<Cell>>,
    max_rows: usize,
}

impl Table {
    pub(crate) fn new(headers: impl IntoIterator<Item = impl Into<Cell>>) -> Table {
        let headers = headers.into_iter().map(Into::into).collect();
        Table { headers, text_columns: vec![0], rows: Vec::new(), max_rows: MAX_ROWS }
    }

    /// Sets the left-aligned columns, by default only the first. The others hold right-aligned numbers.
    pub(crate) fn text_columns(self, columns: impl IntoIterator<Item = usize>) -> Table {
        Table { text_columns: columns.into_iter().collect(), ..self }
    }

    pub(crate) fn max_rows(self, max_rows: usize) -> Table {
        Table { max_rows, ..self }
    }

    pub(crate) fn row(&mut self, cells: impl IntoIterator<Item = impl Into<Cell>>) {
        self.rows.push(cells.into_iter().map(Into::into).collect());
    }

    /// Renders the table, followed by a note if rows were omitted.
    pub(crate) fn render(&self) -> String {
        let render_row = |cells: &[Cell], is_head: bool| {
            let render = |(column, Cell(html)): (usize, &Cell)| {
                let tag = if is_head || column == 0 { "th" } else { "td" };
                let class = if self.text_columns.contains(&column) { " class=\"text\"" } else { "" };
                format!("<{tag}{class}>{html}</{tag}>")
            };
            format!("<tr>{}</tr>\n", cells.iter().enumerate().map(render).collect::<String>())
        };
        let head = render_row(&self.headers, true);
        let body: String = self.rows.iter().take(self.max_rows).map(|cells| render_row(cells, false)).collect();
        // The tab index lets keyboard users scroll a table that is wider than the screen.
        let mut html = format!(
            "<div class=\"scroll\" tabindex=\"0\"><table>\n<thead>{head}</thead>\n<tbody>\n{body}</tbody>\n</table></div>\n"
        );
        if self.rows.len() > self.max_rows {
            let [shown, total] = [self.max_rows, self.rows.len()].map(|count| format_thousands(count as u64));
            html += &note(&format!("Showing the first {shown} of {total} rows."));
        }
        html
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_escapes_cells_and_reports_omitted_rows() {
        let mut table = Table::new(["Name", "Count"]).max_rows(2);
        (0..3).for_each(|row| table.row([format!("<b>{row}"), "1".to_owned()]));
        let html = table.render();
        assert!(html.contains("<th class=\"text\">&lt;b&gt;1</th><td>1</td>") && !html.contains("&gt;2"), "{html}");
        assert!(html.contains("Showing the first 2 of 3 rows."), "{html}");
    }
}
