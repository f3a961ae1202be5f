//! Writes shapes for a file, in the plain SVG that Inkscape, LibreOffice and librsvg draw alike: positions in pixels,
//! presentation attributes instead of CSS, and no nested `<svg>`.

use super::attributes;
use super::shape::{DOT_RADIUS, Fill, LEGEND_SAMPLE_LENGTH, Shape, Stroke, hatch_pattern, path_data};

pub(super) fn render_shapes(shapes: &[Shape], plot_width: f64) -> String {
    let markup: String = shapes.iter().map(|shape| render_shape(shape, plot_width) + "\n").collect();
    // A label can be a directory's name, and one forbidden character would make the whole file unreadable.
    markup.replace(is_forbidden_in_xml, "\u{fffd}")
}

fn render_shape(shape: &Shape, plot_width: f64) -> String {
    match shape {
        Shape::Text { at: (x, y), shift, class, text } => render_text(x * plot_width + shift, *y, class, text),
        Shape::Marker { at: (x, y), symbol, color, tooltip } => {
            let x = x * plot_width;
            let style = match color {
                Some(color) => attributes::with_color("text", "middle", "fill", color),
                None => attributes::for_element("text", "middle"),
            };
            format!(r#"<g><title>{tooltip}</title><text x="{x:.1}" y="{y:.1}" {style}>{symbol}</text></g>"#)
        }
        Shape::Line { from: (x1, y1), to: (x2, y2), stroke } => {
            let x1 = x1 * plot_width;
            let x2 = x2 * plot_width;
            let style = stroke_attributes("line", *stroke);
            format!(r#"<line x1="{x1:.1}" y1="{y1:.1}" x2="{x2:.1}" y2="{y2:.1}" {style}/>"#)
        }
        Shape::Curve { points, stroke } => {
            let data = path_data(points, plot_width);
            let style = stroke_attributes("path", *stroke);
            format!(r#"<path d="{data}" {style}/>"#)
        }
        Shape::LegendSample { shift, y, stroke } => {
            let x = plot_width + shift;
            let style = stroke_attributes("path", *stroke);
            format!(r#"<path d="M{x:.0},{y}h{LEGEND_SAMPLE_LENGTH}" {style}/>"#)
        }
        Shape::Rect { top_left: (x, y), width, height, fill, tooltip } => {
            let x = x * plot_width;
            let size = format!(r#"width="{:.2}" height="{height:.1}""#, width * plot_width);
            let style = fill_attributes(*fill);
            format!(r#"<rect x="{x:.2}" y="{y:.1}" {size} {style}><title>{tooltip}</title></rect>"#)
        }
        Shape::Dot { at: (x, y), color, tooltip } => {
            let center = format!(r#"cx="{:.1}" cy="{y:.1}""#, x * plot_width);
            format!(r#"<circle {center} r="{DOT_RADIUS}" fill="{color}"><title>{tooltip}</title></circle>"#)
        }
        Shape::HatchPattern => {
            hatch_pattern(&attributes::for_element("rect", "ground"), &attributes::for_element("line", "failed-line"))
        }
    }
}

/// Without `paint-order`, a halo covers its own letters. So such a text is drawn a second time, without the halo.
fn render_text(x: f64, y: f64, classes: &str, text: &str) -> String {
    let element = |classes: &str| {
        let style = attributes::for_element("text", classes);
        format!(r#"<text x="{x:.1}" y="{y:.1}" {style}>{text}</text>"#)
    };
    let mut markup = element(classes);
    if classes.contains("halo") {
        markup += &element(classes.replace("halo", "").trim());
    }
    markup
}

fn stroke_attributes(element: &str, stroke: Stroke) -> String {
    match stroke {
        Stroke::Color(color) => attributes::with_color(element, "series", "stroke", color),
        Stroke::Class(class) => attributes::for_element(element, class),
    }
}

fn fill_attributes(fill: Fill) -> String {
    match fill {
        Fill::Color { color, class } => attributes::with_color("rect", class, "fill", color),
        Fill::Class(class) => attributes::for_element("rect", class),
    }
}

fn is_forbidden_in_xml(character: char) -> bool {
    match character {
        '\t' | '\n' | '\r' => false,
        '\0'..='\u{1f}' | '\u{fffe}' | '\u{ffff}' => true,
        _ => false,
    }
}
