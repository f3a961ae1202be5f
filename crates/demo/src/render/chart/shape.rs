//! The shapes that a chart consists of, before they become markup for a page or for a file.

pub(super) const DOT_RADIUS: f64 = 3.5;
pub(super) const LEGEND_SAMPLE_LENGTH: f64 = 13.0;

/// A fraction of the plot's width, and pixels from the top.
pub(crate) type Point = (f64, f64);

/// Every `text` and `tooltip` is already escaped. A `shift` is in pixels to the right.
pub(super) enum Shape {
    Text {
        at: Point,
        shift: f64,
        class: String,
        text: String,
    },
    Marker {
        at: Point,
        symbol: char,
        color: Option<&'static str>,
        tooltip: String,
    },
    Line {
        from: Point,
        to: Point,
        stroke: Stroke,
    },
    /// Has at least one point.
    Curve {
        points: Vec<Point>,
        stroke: Stroke,
    },
    /// A short line, which is shifted from the plot's right edge.
    LegendSample {
        shift: f64,
        y: f64,
        stroke: Stroke,
    },
    Rect {
        top_left: Point,
        width: f64,
        height: f64,
        fill: Fill,
        tooltip: String,
    },
    Dot {
        at: Point,
        color: &'static str,
        tooltip: String,
    },
    HatchPattern,
}

/// The style of a line.
#[derive(Clone, Copy)]
pub(crate) enum Stroke {
    Color(&'static str),
    /// A class from `chart.css`.
    Class(&'static str),
}

/// The style of a rectangle.
#[derive(Clone, Copy)]
pub(crate) enum Fill {
    /// A color, with a class from `chart.css`.
    Color { color: &'static str, class: &'static str },
    /// A class from `chart.css`.
    Class(&'static str),
}

/// Returns the `d` attribute of a curve in a plot that is `plot_width` units wide.
pub(super) fn path_data(points: &[Point], plot_width: f64) -> String {
    let coordinates: Vec<String> = points.iter().map(|(x, y)| format!("{:.1},{y:.1}", x * plot_width)).collect();
    // The path moves to the first point and then draws a line to every point, including the first. A single point
    // thus becomes a line of length zero, which shows as a dot.
    format!("M{}L {}", coordinates[0], coordinates.join(" "))
}

/// Returns the definition of the hatch, given the attributes of its background and of its lines.
pub(super) fn hatch_pattern(ground: &str, line: &str) -> String {
    format!(
        "<defs><pattern id=\"hatch\" width=\"7\" height=\"7\" patternUnits=\"userSpaceOnUse\" \
         patternTransform=\"rotate(45)\"><rect width=\"7\" height=\"7\" {ground}/><line x1=\"0\" \
         y1=\"0\" x2=\"0\" y2=\"7\" {line}/></pattern></defs>"
    )
}

/// Escapes text for HTML and SVG, including attribute values.
pub(crate) fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            '&' => escaped.push_str("&amp;"),
            '<' => escaped.push_str("&lt;"),
            '>' => escaped.push_str("&gt;"),
            '"' => escaped.push_str("&quot;"),
            '\'' => escaped.push_str("&#39;"),
            other => escaped.push(other),
        }
    }
    escaped
}
