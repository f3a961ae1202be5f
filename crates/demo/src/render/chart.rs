//! Drawing primitives for SVG charts that fit any width without scripts. An x coordinate is a fraction of the plot's
//! width and a y coordinate is in pixels, so text keeps its size on a phone.

use std::fmt::Write;

use crate::format::format_thousands;

/// The charts' stylesheet, with light and dark variants.
pub const STYLE: &str = include_str!("chart.css");

/// Space to the left of the plot, for tick labels. `report.css` reserves the same space.
const LEFT_MARGIN: f64 = 48.0;
/// Width of a standalone file.
const FILE_WIDTH: f64 = 960.0;
/// Approximate width of a character in a label, in pixels.
const CHARACTER_WIDTH: f64 = 6.2;
/// Text is vertically centered on a point if its baseline is this many pixels lower.
const BASELINE_OFFSET: f64 = 4.0;
/// A narrow screen has room for this many labels on the x axis.
const MAX_NARROW_TICKS: usize = 6;
/// A linear axis has at most this many steps between its ticks.
const MAX_LINEAR_STEPS: f64 = 5.0;
/// A logarithmic axis that spans a larger factor has ticks only at the powers of ten.
const MAX_DETAILED_LOG_RANGE: f64 = 100.0;

/// A fraction of the plot's width, and pixels from the top.
pub(crate) type Point = (f64, f64);

/// A chart under construction. Later elements are drawn on top of earlier ones.
pub(crate) struct Canvas {
    height: f64,
    description: String,
    elements: String,
}

impl Canvas {
    /// Creates an empty chart. `description` is its text for screen readers.
    pub(crate) fn new(height: f64, description: &str) -> Canvas {
        Canvas { height, description: escape(description), elements: String::new() }
    }

    /// Appends markup. Writing to a `String` never fails.
    pub(super) fn add(&mut self, markup: std::fmt::Arguments<'_>) {
        let _ = writeln!(self.elements, "{markup}");
    }

    pub(crate) fn text(&mut self, at: Point, class: &str, text: &str) {
        self.shifted_text(at, 0.0, class, text);
    }

    /// Draws text `shift` pixels to the right of a point.
    pub(crate) fn shifted_text(&mut self, (x, y): Point, shift: f64, class: &str, text: &str) {
        let x = percent(x);
        let text = escape(text);
        self.add(format_args!("<text x=\"{x}\" y=\"{y:.1}\" dx=\"{shift:.0}\" class=\"{class}\">{text}</text>"));
    }

    pub(crate) fn line(&mut self, (x1, y1): Point, (x2, y2): Point, stroke: Stroke<'_>) {
        let x1 = percent(x1);
        let x2 = percent(x2);
        let style = stroke.attributes();
        self.add(format_args!("<line x1=\"{x1}\" y1=\"{y1:.1}\" x2=\"{x2}\" y2=\"{y2:.1}\" {style}/>"));
    }

    pub(crate) fn rect(&mut self, [left, top, right, bottom]: [f64; 4], attributes: &str, tooltip: &str) {
        let x = percent(left);
        let width = percent((right - left).max(0.0));
        let height = (bottom - top).max(0.0);
        self.add(format_args!(
            "<rect x=\"{x}\" y=\"{top:.1}\" width=\"{width}\" height=\"{height:.1}\" {attributes}><title>{}</title></rect>",
            escape(tooltip)
        ));
    }

    pub(crate) fn dot(&mut self, (x, y): Point, color: &str, tooltip: &str) {
        let x = percent(x);
        let tooltip = escape(tooltip);
        self.add(format_args!(
            "<circle cx=\"{x}\" cy=\"{y:.1}\" r=\"3.5\" fill=\"{color}\"><title>{tooltip}</title></circle>"
        ));
    }

    pub(crate) fn marker(&mut self, (x, y): Point, symbol: char, color: &str, tooltip: &str) {
        let x = percent(x);
        let tooltip = escape(tooltip);
        self.add(format_args!(
            "<text x=\"{x}\" y=\"{y:.1}\" dy=\"4\" class=\"middle\" style=\"fill: {color}\">\
             {symbol}<title>{tooltip}</title></text>"
        ));
    }

    /// Connects the points. A single point is drawn as a dot.
    pub(crate) fn curve(&mut self, points: &[Point], stroke: Stroke<'_>) {
        let Some((first_x, first_y)) = points.first() else { return };
        // Paths do not accept percentages, so use a nested coordinate system that is 1000 units wide, and stretch it.
        let path: String = points.iter().map(|(x, y)| format!(" {:.1},{y:.1}", x * 1000.0)).collect();
        let height = self.height;
        // The path moves to the first point and then draws a line to every point, including the first. A single point
        // thus becomes a line of length zero, which shows as a dot.
        self.add(format_args!(
            "<svg viewBox=\"0 0 1000 {height}\" height=\"{height}\" preserveAspectRatio=\"none\" overflow=\"visible\"><path \
             d=\"M{:.1},{first_y:.1}L{path}\" {}/></svg>",
            first_x * 1000.0,
            stroke.attributes(),
        ));
    }

    /// Draws a title above `top`.
    pub(crate) fn title(&mut self, top: f64, class: &str, title: &str) {
        self.shifted_text((0.0, top - 14.0), -LEFT_MARGIN, class, title);
    }

    /// Draws a panel's title, grid lines and tick labels. The title needs 34 pixels above the panel.
    pub(crate) fn grid(&mut self, panel: &Panel, title: &str) {
        const LABEL_GAP: f64 = 6.0;
        self.title(panel.top, "title", title);
        for tick in panel.scale.ticks() {
            let y = panel.y(tick);
            self.line((0.0, y), (1.0, y), Stroke::Class("grid"));
            self.shifted_text((0.0, y + BASELINE_OFFSET), -LABEL_GAP, "tick end", &format_tick(tick));
        }
    }

    /// Draws an x axis, which needs 40 pixels below `y`. A narrow screen shows only some of the labels.
    pub(crate) fn x_axis(&mut self, y: f64, ticks: impl IntoIterator<Item = (f64, String)>, title: &str) {
        // Distances below the axis, in pixels.
        const TICK_LENGTH: f64 = 4.0;
        const LABEL_BASELINE: f64 = 17.0;
        const TITLE_BASELINE: f64 = 35.0;

        let ticks: Vec<_> = ticks.into_iter().collect();
        let ticks_per_narrow_label = ticks.len().div_ceil(MAX_NARROW_TICKS);
        for (index, (x, label)) in ticks.iter().enumerate() {
            self.line((*x, y), (*x, y + TICK_LENGTH), Stroke::Class("axis"));
            // The class `wide` hides a label on a narrow screen.
            let class = if index % ticks_per_narrow_label == 0 { "tick middle" } else { "tick middle wide" };
            self.text((*x, y + LABEL_BASELINE), class, label);
        }
        self.line((0.0, y), (1.0, y), Stroke::Class("axis"));
        self.text((0.5, y + TITLE_BASELINE), "tick middle", title);
    }

    /// Draws a right-aligned legend on one line, with its baseline at `y`.
    pub(crate) fn legend(&mut self, y: f64, entries: &[(Stroke<'_>, &str)]) {
        /// The width of an entry's sample line, including the space before its name.
        const SAMPLE_WIDTH: f64 = 17.0;
        const ENTRY_GAP: f64 = 10.0;

        // Entries are placed from right to left. `shift` is the offset in pixels from the plot's right edge.
        // Starting at `ENTRY_GAP` cancels the gap after the rightmost entry.
        let mut shift = ENTRY_GAP;
        for (stroke, name) in entries.iter().rev() {
            let name_width = CHARACTER_WIDTH * name.chars().count() as f64;
            shift -= SAMPLE_WIDTH + ENTRY_GAP + name_width;
            let style = stroke.attributes();
            let middle = y - BASELINE_OFFSET;
            self.add(format_args!(
                "<svg x=\"100%\" overflow=\"visible\"><path d=\"M{shift:.0},{middle}h13\" {style}/></svg>"
            ));
            self.shifted_text((1.0, y), shift + SAMPLE_WIDTH, "tick", name);
        }
    }

    /// Returns the chart as HTML that fills the available width. `print.css` scales it by its `--height`.
    pub(crate) fn into_figure(self) -> String {
        let Canvas { height, description, elements } = self;
        format!(
            "<figure style=\"--height: {height}\"><svg width=\"100%\" height=\"{height}\" \
             role=\"img\" aria-label=\"{description}\">\n{elements}</svg></figure>\n"
        )
    }

    /// Returns the chart as an `<svg>` element with a fixed aspect ratio. It needs [`STYLE`].
    pub(super) fn into_element(self) -> String {
        self.wrap("")
    }

    /// Returns the chart as a standalone SVG file.
    pub(crate) fn into_file(self) -> String {
        self.wrap(&format!("<style>\n{STYLE}</style>\n<rect width=\"100%\" height=\"100%\" class=\"ground\"/>\n"))
    }

    /// Puts the chart into a padded `<svg>` element of fixed proportions. `prefix` is markup that precedes the chart.
    fn wrap(self, prefix: &str) -> String {
        const PADDING: f64 = 12.0;
        let Canvas { height, description, elements } = self;
        let x = LEFT_MARGIN + PADDING;
        let right_margin = 2.0 * PADDING;
        let width = FILE_WIDTH - x - right_margin;
        let outer_height = height + 2.0 * PADDING;
        format!(
            "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {FILE_WIDTH} {outer_height}\" role=\"img\" \
             aria-label=\"{description}\">\n{prefix}<svg x=\"{x}\" y=\"{PADDING}\" width=\"{width}\" height=\"{height}\" \
             overflow=\"visible\">\n{elements}</svg>\n</svg>\n"
        )
    }
}

/// The style of a line.
#[derive(Clone, Copy)]
pub(crate) enum Stroke<'a> {
    Color(&'a str),
    /// A class from `chart.css`.
    Class(&'a str),
}

impl Stroke<'_> {
    fn attributes(self) -> String {
        match self {
            Stroke::Color(color) => format!("class=\"series\" stroke=\"{color}\""),
            Stroke::Class(class) => format!("class=\"{class}\""),
        }
    }
}

/// An axis that starts and ends at round values.
#[derive(Clone, Copy)]
pub(crate) enum Scale {
    Linear { step: f64, max: f64 },
    Log { min: f64, max: f64 },
}

impl Scale {
    /// Returns a scale from 0 to at least `max`.
    pub(crate) fn linear(max: f64) -> Scale {
        let step = round_up(max / MAX_LINEAR_STEPS);
        let step_count = (max / step).ceil().max(1.0);
        Scale::Linear { step, max: step_count * step }
    }

    /// Returns a logarithmic scale that covers `min` to `max`.
    pub(crate) fn log(min: f64, max: f64) -> Scale {
        // The fallbacks apply beyond the range of `round_values`, which starts at 0.001.
        let lower = round_values().take_while(|value| *value <= min).last().unwrap_or(0.001);
        let upper = round_values().find(|value| *value >= max && *value > lower).unwrap_or(lower * 10.0);
        Scale::Log { min: lower, max: upper }
    }

    /// Returns the position of `value`, from 0 to 1.
    pub(crate) fn fraction(self, value: f64) -> f64 {
        let fraction = match self {
            Scale::Linear { max, .. } => value / max,
            Scale::Log { min, max } => (value.max(min) / min).ln() / (max / min).ln(),
        };
        fraction.clamp(0.0, 1.0)
    }

    pub(crate) fn ticks(self) -> Vec<f64> {
        match self {
            Scale::Linear { step, max } => {
                let step_count = (max / step).round() as u32;
                (0..=step_count).map(|index| f64::from(index) * step).collect()
            }
            Scale::Log { min, max } => {
                let shows_all_ticks = max / min <= MAX_DETAILED_LOG_RANGE;
                let is_power_of_ten = |value: f64| (value.log10() - value.log10().round()).abs() < 1e-9;
                let values = round_values().filter(|value| (min..=max).contains(value));
                values.filter(|value| shows_all_ticks || is_power_of_ten(*value)).collect()
            }
        }
    }
}

/// Returns 0.001, 0.002, 0.005, 0.01 and so on.
fn round_values() -> impl Iterator<Item = f64> {
    (-3..12).flat_map(|exponent| [1.0, 2.0, 5.0].map(|digit| digit * 10f64.powi(exponent)))
}

/// Rounds up to 1, 2 or 5 times a power of ten. Returns 1 for a value that is not positive or is out of range.
pub(crate) fn round_up(value: f64) -> f64 {
    if value <= 0.0 {
        return 1.0;
    }
    // A value that exceeds a round one only by a floating-point error is not rounded up further.
    let lower_bound = value * 0.999_999;
    round_values().find(|round| *round >= lower_bound).unwrap_or(1.0)
}

/// Formats a large value as a whole number, and a small one with up to three decimals.
pub(crate) fn format_tick(value: f64) -> String {
    if value >= 1000.0 {
        return format_thousands(value.round() as u64);
    }
    let thousandths = (value * 1e3).round();
    (thousandths / 1e3).to_string()
}

/// A horizontal band of a chart, with its own y axis.
#[derive(Clone, Copy)]
pub(crate) struct Panel {
    pub top: f64,
    pub bottom: f64,
    pub scale: Scale,
}

impl Panel {
    pub(crate) fn y(&self, value: f64) -> f64 {
        self.bottom - self.scale.fraction(value) * (self.bottom - self.top)
    }
}

/// Renders an HTML legend, which wraps on a narrow screen.
pub(crate) fn legend<'a>(entries: impl IntoIterator<Item = (Stroke<'a>, impl AsRef<str>)>) -> String {
    let mut html = "<p class=\"legend\">".to_owned();
    for (stroke, name) in entries {
        let style = stroke.attributes();
        let name = escape(name.as_ref());
        html += &format!("<span><svg width=\"16\" height=\"10\"><path d=\"M2,5h12\" {style}/></svg> {name}</span> ");
    }
    html + "</p>\n"
}

fn percent(fraction: f64) -> String {
    format!("{:.2}%", fraction * 100.0)
}

/// Escapes text for HTML and SVG, including attribute values.
pub fn escape(text: &str) -> String {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scales_cover_the_data_with_round_ticks() {
        let labels = |scale: Scale| scale.ticks().into_iter().map(format_tick).collect::<Vec<_>>().join(" ");
        assert_eq!(labels(Scale::linear(310.0)), "0 100 200 300 400");
        assert_eq!(labels(Scale::linear(0.25)), "0 0.05 0.1 0.15 0.2 0.25");
        assert_eq!(labels(Scale::linear(0.0)), "0 1");
        assert_eq!(labels(Scale::log(43.0, 460.0)), "20 50 100 200 500");
        assert_eq!(labels(Scale::log(3.0, 28_000.0)), "10 100 1,000 10,000");
        assert_eq!(labels(Scale::log(50.0, 50.0)), "50 100");
        assert_eq!(Scale::log(0.0, 0.0).fraction(0.0), 0.0);
    }
}
