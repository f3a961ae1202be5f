//! Writes shapes for a page. Horizontal positions are percentages, and the page's copy of `chart.css` styles them.

use super::shape::{DOT_RADIUS, Fill, LEGEND_SAMPLE_LENGTH, Shape, Stroke, escape, hatch_pattern, path_data};

/// Paths do not accept percentages, so a curve has a nested coordinate system of this width, which is stretched.
const CURVE_WIDTH: f64 = 1000.0;

pub(super) fn render_shapes(shapes: &[Shape], chart_height: f64) -> String {
    shapes.iter().map(|shape| render_shape(shape, chart_height) + "\n").collect()
}

fn render_shape(shape: &Shape, chart_height: f64) -> String {
    match shape {
        Shape::Text { at: (x, y), shift, class, text } => {
            let x = percent(*x);
            format!(r#"<text x="{x}" y="{y:.1}" dx="{shift:.0}" class="{class}">{text}</text>"#)
        }
        Shape::Marker { at: (x, y), symbol, color, tooltip } => {
            let x = percent(*x);
            let style = color.map(|color| format!(r#" style="fill: {color}""#)).unwrap_or_default();
            format!(r#"<text x="{x}" y="{y:.1}" class="middle"{style}>{symbol}<title>{tooltip}</title></text>"#)
        }
        Shape::Line { from: (x1, y1), to: (x2, y2), stroke } => {
            let x1 = percent(*x1);
            let x2 = percent(*x2);
            let style = stroke_attributes(*stroke);
            format!(r#"<line x1="{x1}" y1="{y1:.1}" x2="{x2}" y2="{y2:.1}" {style}/>"#)
        }
        Shape::Curve { points, stroke } => {
            let size = format!(r#"viewBox="0 0 {CURVE_WIDTH} {chart_height}" height="{chart_height}""#);
            let data = path_data(points, CURVE_WIDTH);
            let style = stroke_attributes(*stroke);
            format!(r#"<svg {size} preserveAspectRatio="none" overflow="visible"><path d="{data}" {style}/></svg>"#)
        }
        Shape::LegendSample { shift, y, stroke } => {
            let data = format!("M{shift:.0},{y}h{LEGEND_SAMPLE_LENGTH}");
            let style = stroke_attributes(*stroke);
            format!(r#"<svg x="100%" overflow="visible"><path d="{data}" {style}/></svg>"#)
        }
        Shape::Rect { top_left: (x, y), width, height, fill, tooltip } => {
            let x = percent(*x);
            let size = format!(r#"width="{}" height="{height:.1}""#, percent(*width));
            let style = fill_attributes(*fill);
            format!(r#"<rect x="{x}" y="{y:.1}" {size} {style}><title>{tooltip}</title></rect>"#)
        }
        Shape::Dot { at: (x, y), color, tooltip } => {
            let x = percent(*x);
            format!(r#"<circle cx="{x}" cy="{y:.1}" r="{DOT_RADIUS}" fill="{color}"><title>{tooltip}</title></circle>"#)
        }
        Shape::HatchPattern => hatch_pattern(r#"class="ground""#, r#"class="failed-line""#),
    }
}

/// Renders an HTML legend, which wraps on a narrow screen.
pub(crate) fn legend(entries: impl IntoIterator<Item = (Stroke, impl AsRef<str>)>) -> String {
    let mut html = "<p class=\"legend\">".to_owned();
    for (stroke, name) in entries {
        let style = stroke_attributes(stroke);
        let name = escape(name.as_ref());
        html += &format!(r#"<span><svg width="16" height="10"><path d="M2,5h12" {style}/></svg> {name}</span> "#);
    }
    html + "</p>\n"
}

fn stroke_attributes(stroke: Stroke) -> String {
    match stroke {
        Stroke::Color(color) => format!(r#"stroke="{color}" class="series""#),
        Stroke::Class(class) => format!(r#"class="{class}""#),
    }
}

fn fill_attributes(fill: Fill) -> String {
    match fill {
        Fill::Color { color, class } => format!(r#"fill="{color}" class="{class}""#),
        Fill::Class(class) => format!(r#"class="{class}""#),
    }
}

fn percent(fraction: f64) -> String {
    format!("{:.2}%", fraction * 100.0)
}
