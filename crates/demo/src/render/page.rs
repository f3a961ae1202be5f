//! Building blocks of the HTML reports: the document, cards, tiles and lists. Pages need no scripts or network access.
//!
//! Every argument is escaped, except those named `html`.

use image_cloud_protocol::time::format_utc;

use crate::render::chart::{self, escape};
use crate::render::headline::Tile;

const STYLE: &str = concat!(include_str!("report.css"), include_str!("print.css"));

/// What identifies a report, on screen and on its first printed page.
pub(crate) struct Header<'a> {
    pub title: &'a str,
    pub started_unix_ms: u64,
    /// The command that repeats the run. `None` if the run is from a release that did not record its command.
    pub command: Option<&'a str>,
    pub subtitle: &'a str,
}

/// Renders a complete document.
pub(crate) fn render_page(header: &Header<'_>, html: &str) -> String {
    let command = header.command.map(command_html).unwrap_or_default();
    format!(
        "<!doctype html>\n<html lang=\"en\">\n<head>\n<meta charset=\"utf-8\">\n<meta name=\"viewport\" \
         content=\"width=device-width, initial-scale=1\">\n<meta name=\"color-scheme\" content=\"light dark\">\n\
         <title>{title}, {date}</title>\n<style>\n{chart_style}{STYLE}</style>\n</head>\n<body>\n<header>\n\
         <h1>{title} <small>{date}</small></h1>\n{command}<p>{subtitle}</p>\n</header>\n<main>\n{html}</main>\n\
         </body>\n</html>\n",
        title = escape(header.title),
        date = format_utc(header.started_unix_ms),
        subtitle = escape(header.subtitle),
        chart_style = chart::STYLE,
    )
}

/// Renders a command line that wraps between its words, and not at the hyphens of an option.
fn command_html(text: &str) -> String {
    let words: Vec<String> = text.split(' ').map(|word| format!("<span>{}</span>", escape(word))).collect();
    format!("<p><code>{}</code></p>\n", words.join(" "))
}

/// Renders a row of large numbers.
pub(crate) fn tiles(tiles: &[Tile]) -> String {
    let mut html = String::new();
    for tile in tiles {
        let class = if tile.is_bad { " class=\"bad\"" } else { "" };
        let label = escape(tile.label);
        let value = escape(&tile.value);
        let unit = escape(tile.unit);
        html += &format!("<div><dt>{label}</dt><dd{class}>{value}<small>{unit}</small></dd></div>\n");
    }
    format!("<dl class=\"tiles\">\n{html}</dl>\n")
}

/// Renders a card with a heading.
pub(crate) fn section(title: &str, html: &str) -> String {
    format!("<section>\n<h2>{}</h2>\n{html}</section>\n", escape(title))
}

/// Hides `html` until the reader opens it or prints the page. Renders nothing if it is empty.
pub(crate) fn disclosure(title: &str, html: &str) -> String {
    if html.is_empty() {
        String::new()
    } else {
        format!("<details>\n<summary>{}</summary>\n{html}</details>\n", escape(title))
    }
}

/// Places blocks of HTML side by side. On a narrow screen they are stacked.
pub(crate) fn columns(html: &[String]) -> String {
    group("columns", html)
}

/// Groups blocks of HTML, which the stylesheets arrange by `class`. Renders nothing if they are empty.
pub(crate) fn group(class: &str, html: &[String]) -> String {
    let html = html.concat();
    if html.is_empty() { String::new() } else { format!("<div class=\"{}\">\n{html}</div>\n", escape(class)) }
}

/// Renders a small explanatory paragraph.
pub(crate) fn note(text: &str) -> String {
    format!("<p class=\"note\">{}</p>\n", escape(text))
}

/// Renders a list, or nothing if there are no items.
pub(crate) fn list(items: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    let items: String = items.into_iter().map(|item| format!("<li>{}</li>\n", escape(item.as_ref()))).collect();
    if items.is_empty() { String::new() } else { format!("<ul>\n{items}</ul>\n") }
}

/// Renders a grid of labeled values.
pub(crate) fn facts(facts: &[(&str, String)]) -> String {
    let mut html = String::new();
    for (label, value) in facts {
        html += &format!("<div><dt>{}</dt><dd>{}</dd></div>\n", escape(label), escape(value));
    }
    format!("<dl class=\"facts\">\n{html}</dl>\n")
}

pub(crate) fn link(href: &str, text: &str) -> String {
    format!("<a href=\"{}\">{}</a>", escape(href), escape(text))
}
