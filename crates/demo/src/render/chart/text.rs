//! Estimates the width of a label, because an SVG file cannot measure or wrap its own text.

/// Returns the width in pixels at the size of labels. The values are those of Arial at 12 pixels, rounded up.
pub(crate) fn text_width(text: &str) -> f64 {
    let character_width = |character| match character {
        ' ' | ',' | '.' | 'f' | 'i' | 'j' | 'l' | 't' => 3.4,
        'm' | 'w' => 10.0,
        'a'..='z' | '0'..='9' | '-' | '_' | '/' => 6.7,
        _ => 12.0,
    };
    text.chars().map(character_width).sum()
}

/// Splits `text` into lines of at most `max_width` pixels, preferably after a separator.
pub(crate) fn wrap_label(text: &str, max_width: f64) -> Vec<String> {
    let mut lines = Vec::new();
    let mut line = String::new();
    for character in text.chars() {
        while !line.is_empty() && text_width(&format!("{line}{character}")) > max_width {
            let end = line.rfind([' ', '/', '-', '_']).map_or(line.len(), |separator| separator + 1);
            lines.push(line.drain(..end).collect());
        }
        line.push(character);
    }
    lines.push(line);
    lines
}

/// Checks that each label of a chart file has 8 points at a width of 160 mm, is inside the file, and overlaps no other.
#[cfg(test)]
pub(crate) fn assert_readable(svg: &str) {
    use super::{FILE_PLOT_LEFT, FILE_WIDTH};

    let mut boxes: Vec<(f64, f64, f64, &str)> = Vec::new();
    for element in svg.split("<text").skip(1) {
        let (attributes, rest) = element.split_once('>').unwrap();
        let (text, _) = rest.split_once("</text>").unwrap();
        let number = |name: &str| {
            let (_, value) = attributes.split_once(&format!(" {name}=\"")).unwrap();
            value.split(['"', 'p']).next().unwrap().parse::<f64>().unwrap()
        };
        let points = number("font-size") / FILE_WIDTH * 160.0 / 25.4 * 72.0;
        assert!(points >= 8.0, "{text} has {points} points");
        // Markers may coincide, and a halo is drawn beneath a copy of its text.
        if rest.contains("</text></g>") || attributes.contains("halo") {
            continue;
        }
        let width = text_width(text.trim_end());
        let anchors = [("anchor=\"middle", 0.5), ("anchor=\"end", 1.0)];
        let share = anchors.iter().find(|(anchor, _)| attributes.contains(anchor)).map_or(0.0, |(_, share)| *share);
        let left = FILE_PLOT_LEFT + number("x") - share * width;
        let (right, y) = (left + width, number("y"));
        assert!(left >= 0.0 && right <= FILE_WIDTH, "{text} is cut off");
        for (other_left, other_right, other_y, other) in &boxes {
            let overlaps = left < *other_right && *other_left < right && (y - other_y).abs() < 11.0;
            assert!(!overlaps, "{text} overlaps {other}");
        }
        boxes.push((left, right, y, text));
    }
}
