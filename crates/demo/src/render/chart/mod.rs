//! Drawing primitives for SVG charts. A [`Canvas`] collects shapes, and then becomes one of two kinds of markup:
//!
//! - `figure.rs` is for a page. It fits any width without scripts, and follows the dark mode.
//! - `file.rs` is for a document. It has a fixed size and needs no CSS.
//!
//! Both take their styles from `chart.css`. An x coordinate is a fraction of the plot's width and a y coordinate is in
//! pixels, so text keeps its size on a phone.

mod attributes;
mod figure;
mod file;
mod shape;
mod text;

pub(crate) use self::attributes::STYLE;
pub(crate) use self::figure::legend;
use self::shape::Shape;
pub(crate) use self::shape::{Fill, Point, Stroke, escape};
#[cfg(test)]
pub(crate) use self::text::assert_readable;
pub(crate) use self::text::{text_width, wrap_label};
use crate::format::format_thousands;

/// Space to the left of the plot, for tick labels. `report.css` reserves the same space.
const LEFT_MARGIN: f64 = 48.0;
/// Width of a standalone file. At the text width of an A4 page, 160 mm, its 12-pixel labels then have 8 points.
const FILE_WIDTH: f64 = 680.0;
const FILE_PADDING: f64 = 12.0;
const FILE_PLOT_LEFT: f64 = FILE_PADDING + LEFT_MARGIN;
/// The right margin is twice the padding, because the last label of the x axis overhangs the plot.
pub(crate) const FILE_PLOT_WIDTH: f64 = FILE_WIDTH - FILE_PLOT_LEFT - 2.0 * FILE_PADDING;
/// The distance between the lines of a wrapped label.
pub(crate) const LINE_HEIGHT: f64 = 14.0;
/// The width of a legend entry's sample line, including the space before its name.
const LEGEND_SAMPLE_WIDTH: f64 = 17.0;
const LEGEND_ENTRY_GAP: f64 = 10.0;
/// Text is vertically centered on a point if its baseline is this many pixels lower.
const BASELINE_OFFSET: f64 = 4.0;
/// A narrow screen has room for this many labels on the x axis.
const MAX_NARROW_TICKS: usize = 6;
/// A linear axis has at most this many steps between its ticks.
const MAX_LINEAR_STEPS: f64 = 5.0;
/// A logarithmic axis that spans a larger factor has ticks only at the powers of ten.
const MAX_DETAILED_LOG_RANGE: f64 = 100.0;

/// A chart under construction. Later shapes are drawn on top of earlier ones.
pub(crate) struct Canvas {
    height: f64,
    description: String,
    shapes: Vec<Shape>,
}

impl Canvas {
    /// Creates an empty chart. `description` is its text for screen readers.
    pub(crate) fn new(height: f64, description: &str) -> Canvas {
        Canvas { height, description: escape(description), shapes: Vec::new() }
    }

    /// Defines the pattern that the classes `hatched` and `key-failed` paint with.
    pub(super) fn define_hatch(&mut self) {
        self.shapes.push(Shape::HatchPattern);
    }

    pub(crate) fn text(&mut self, at: Point, class: &str, text: &str) {
        self.shifted_text(at, 0.0, class, text);
    }

    /// Draws text `shift` pixels to the right of a point.
    pub(crate) fn shifted_text(&mut self, at: Point, shift: f64, class: &str, text: &str) {
        self.shapes.push(Shape::Text { at, shift, class: class.to_owned(), text: escape(text) });
    }

    pub(crate) fn line(&mut self, from: Point, to: Point, stroke: Stroke) {
        self.shapes.push(Shape::Line { from, to, stroke });
    }

    pub(crate) fn rect(&mut self, [left, top, right, bottom]: [f64; 4], fill: Fill, tooltip: &str) {
        let width = (right - left).max(0.0);
        let height = (bottom - top).max(0.0);
        self.shapes.push(Shape::Rect { top_left: (left, top), width, height, fill, tooltip: escape(tooltip) });
    }

    pub(crate) fn dot(&mut self, at: Point, color: &'static str, tooltip: &str) {
        self.shapes.push(Shape::Dot { at, color, tooltip: escape(tooltip) });
    }

    /// Draws a symbol that is centered on a point. Without a `color`, it has the color of text.
    pub(crate) fn marker(&mut self, (x, y): Point, symbol: char, color: Option<&'static str>, tooltip: &str) {
        let at = (x, y + BASELINE_OFFSET);
        self.shapes.push(Shape::Marker { at, symbol, color, tooltip: escape(tooltip) });
    }

    /// Connects the points. A single point is drawn as a dot.
    pub(crate) fn curve(&mut self, points: &[Point], stroke: Stroke) {
        if !points.is_empty() {
            self.shapes.push(Shape::Curve { points: points.to_vec(), stroke });
        }
    }

    /// Draws a title above `top`.
    pub(crate) fn title(&mut self, top: f64, class: &str, title: &str) {
        self.shifted_text((0.0, top - 14.0), -LEFT_MARGIN, class, title);
    }

    /// Draws a panel's title, grid lines and tick labels. The title needs 34 pixels above the panel.
    pub(crate) fn grid(&mut self, panel: &Panel, title: &str) {
        self.title(panel.top, "title", title);
        self.y_axis(panel);
    }

    /// Draws a panel's grid lines and tick labels.
    pub(crate) fn y_axis(&mut self, panel: &Panel) {
        const LABEL_GAP: f64 = 6.0;
        for tick in panel.scale.ticks() {
            let y = panel.y(tick);
            self.line((0.0, y), (1.0, y), Stroke::Class("grid"));
            self.shifted_text((0.0, y + BASELINE_OFFSET), -LABEL_GAP, "tick end", &format_tick(tick));
        }
    }

    /// Draws an x axis, which needs 40 pixels below `y`, and a [`LINE_HEIGHT`] for each further line of its labels.
    /// A narrow screen shows only some of the labels.
    pub(crate) fn x_axis(&mut self, y: f64, ticks: impl IntoIterator<Item = (f64, String)>, title: &str) {
        // Distances below the axis, in pixels.
        const TICK_LENGTH: f64 = 4.0;
        const LABEL_BASELINE: f64 = 17.0;
        const TITLE_BASELINE: f64 = 35.0;

        let ticks: Vec<_> = ticks.into_iter().collect();
        let ticks_per_narrow_label = ticks.len().div_ceil(MAX_NARROW_TICKS);
        let mut title_baseline = y + TITLE_BASELINE;
        for (index, (x, label)) in ticks.iter().enumerate() {
            self.line((*x, y), (*x, y + TICK_LENGTH), Stroke::Class("axis"));
            // The class `wide` hides a label on a narrow screen.
            let class = if index % ticks_per_narrow_label == 0 { "tick middle" } else { "tick middle wide" };
            for (line_index, line) in label.lines().enumerate() {
                let top = y + LINE_HEIGHT * line_index as f64;
                self.text((*x, top + LABEL_BASELINE), class, line);
                title_baseline = title_baseline.max(top + TITLE_BASELINE);
            }
        }
        self.line((0.0, y), (1.0, y), Stroke::Class("axis"));
        self.text((0.5, title_baseline), "tick middle", title);
    }

    /// Draws a right-aligned legend on one line, with its baseline at `y`.
    pub(crate) fn legend(&mut self, y: f64, entries: &[(Stroke, &str)]) {
        // Entries are placed from right to left. `shift` is the offset in pixels from the plot's right edge.
        // Its first value cancels the gap after the rightmost entry.
        let mut shift = LEGEND_ENTRY_GAP;
        for (stroke, name) in entries.iter().rev() {
            shift -= legend_entry_width(name);
            self.shapes.push(Shape::LegendSample { shift, y: y - BASELINE_OFFSET, stroke: *stroke });
            self.shifted_text((1.0, y), shift + LEGEND_SAMPLE_WIDTH, "tick", name);
        }
    }

    /// Extends the chart downward by a legend, on as many lines as a file needs.
    pub(crate) fn append_legend(&mut self, entries: &[(Stroke, String)]) {
        const LEGEND_LINE_HEIGHT: f64 = 18.0;
        /// The distance from the top of a line to the baseline of its text.
        const LEGEND_BASELINE: f64 = 12.0;

        let widest = entries.iter().map(|(_, name)| legend_entry_width(name)).fold(1.0, f64::max);
        let entries_per_line = ((FILE_PLOT_WIDTH / widest) as usize).max(1);
        for line in entries.chunks(entries_per_line) {
            let line: Vec<_> = line.iter().map(|(stroke, name)| (*stroke, name.as_str())).collect();
            let top = self.extend(LEGEND_LINE_HEIGHT);
            self.legend(top + LEGEND_BASELINE, &line);
        }
    }

    /// Extends the chart downward, and returns the top of the new space.
    pub(crate) fn extend(&mut self, height: f64) -> f64 {
        let top = self.height;
        self.height += height;
        top
    }

    /// Returns the chart as HTML that fills the available width. `print.css` scales it by its `--height`.
    pub(crate) fn into_figure(self) -> String {
        let Canvas { height, description, shapes } = self;
        let elements = figure::render_shapes(&shapes, height);
        format!(
            "<figure style=\"--height: {height}\"><svg width=\"100%\" height=\"{height}\" \
             role=\"img\" aria-label=\"{description}\">\n{elements}</svg></figure>\n"
        )
    }

    /// Returns the chart as a standalone SVG file with a white background.
    pub(crate) fn into_file(self) -> String {
        let root = self.root_attributes();
        let size = format!("width=\"{FILE_WIDTH}\" height=\"{}\"", self.padded_height());
        let ground = attributes::for_element("rect", "ground");
        let elements = file::render_shapes(&self.shapes, FILE_PLOT_WIDTH);
        format!(
            "<svg {root} {size}>\n<rect {size} {ground}/>\n\
             <g transform=\"translate({FILE_PLOT_LEFT} {FILE_PADDING})\">\n{elements}</g>\n</svg>\n"
        )
    }

    /// `earlier_run.rs` recognizes a saved chart by the start of this text.
    fn root_attributes(&self) -> String {
        format!(
            "xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {FILE_WIDTH} {}\" role=\"img\" aria-label=\"{}\"",
            self.padded_height(),
            self.description
        )
    }

    fn padded_height(&self) -> f64 {
        self.height + 2.0 * FILE_PADDING
    }
}

fn legend_entry_width(name: &str) -> f64 {
    LEGEND_SAMPLE_WIDTH + text_width(name) + LEGEND_ENTRY_GAP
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_fixtures::assert_phrases;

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

    #[test]
    fn file_needs_no_css_for_any_shape_or_class() {
        let mut canvas = Canvas::new(100.0, "every shape");
        canvas.define_hatch();
        canvas.dot((0.5, 1.0), "#123456", "dot");
        canvas.marker((0.5, 1.0), '●', Some("#123456"), "marker");
        canvas.marker((0.5, 1.0), '□', None, "marker");
        for rule in STYLE.split("svg .").skip(1) {
            let (class, _) = rule.split_once(' ').unwrap();
            canvas.text((0.5, 1.0), class, "<svg \u{1b}");
            canvas.rect([0.0, 0.0, 1.0, 1.0], Fill::Class(class), "<svg");
            canvas.line((0.0, 0.0), (1.0, 1.0), Stroke::Class(class));
            canvas.curve(&[(0.0, 0.0), (1.0, 1.0)], Stroke::Class(class));
            canvas.legend(1.0, &[(Stroke::Class(class), class)]);
        }
        let file = canvas.into_file();
        assert_eq!(file.matches("<svg").count(), 1);
        for unportable in ["style", "var(", "rgba(", "%", " font=", " dx=", "paint-order", "vector-effect", "\u{1b}"] {
            assert!(!file.contains(unportable), "{unportable:?} in\n{file}");
        }
        // XML forbids a repeated attribute.
        for tag in file.split('<') {
            assert!(tag.matches(" fill=").count() <= 1 && tag.matches(" stroke=").count() <= 1, "{tag}");
        }
    }

    #[test]
    fn file_scales_only_horizontal_positions_to_its_596_pixels() {
        let mut canvas = Canvas::new(100.0, "");
        canvas.rect([0.25, 10.0, 0.75, 40.0], Fill::Class("band"), "");
        canvas.line((0.25, 11.0), (0.5, 12.0), Stroke::Class("grid"));
        canvas.curve(&[(0.25, 13.0), (0.5, 14.0)], Stroke::Class("p50"));
        canvas.dot((0.5, 15.0), "red", "");
        canvas.marker((0.5, 16.0), '●', None, "");
        canvas.shifted_text((0.5, 17.0), -8.0, "tick", "");
        let expected = [
            r#"x="149.00" y="10.0" width="298.00" height="30.0""#,
            r#"x1="149.0" y1="11.0" x2="298.0" y2="12.0""#,
            "M149.0,13.0L 149.0,13.0 298.0,14.0",
            r#"cx="298.0" cy="15.0""#,
            r#"x="298.0" y="20.0""#,
            r#"x="290.0" y="17.0""#,
        ];
        assert_phrases(&canvas.into_file(), &expected);
    }
}
