//! Renders the Access Denied banner: a padlock and text built from lines and arcs, antialiased at any size.
//!
//! Each pixel is colored according to its distance from each stroke (a signed distance field), so no font is needed.
//! The banner is laid out in an area that is 2 wide and 1 high, with y pointing down, and then scaled to pixels.

/// The banner's background: the mean color of the data area below it.
pub(crate) const BACKGROUND: [u8; 3] = [0x28; 3];
const RED: [u8; 3] = [0xe5, 0x48, 0x4d];
const WHITE: [u8; 3] = [0xf2, 0xf2, 0xf3];
const BORDER: [u8; 3] = [0x46, 0x46, 0x4a];

/// Edges are antialiased by the share of a pixel that a stroke covers, rounded to sixths. That looks as smooth as 256
/// levels, and compresses to half the size.
const COVERAGE_STEPS: f32 = 6.0;

/// The banner at a specific size, with a 2:1 aspect ratio.
#[derive(Debug)]
pub(crate) struct BannerRenderer {
    /// Later strokes are painted over earlier ones.
    strokes: Vec<Stroke>,
}

impl BannerRenderer {
    /// Lays out a banner that is `width` pixels wide and half as high.
    pub fn new(width: u32) -> Self {
        let mut strokes = border_strokes();
        strokes.extend(padlock_strokes());
        strokes.extend(text_strokes());

        let pixels_per_unit = width as f32 / 2.0;
        let no_offset = (0.0, 0.0);
        for stroke in &mut strokes {
            stroke.shape = stroke.shape.scaled_and_moved(pixels_per_unit, no_offset);
            stroke.pen_radius *= pixels_per_unit;
        }
        BannerRenderer { strokes }
    }

    /// Renders row `y` as RGB samples.
    pub fn render_row(&self, y: u32, row: &mut [u8]) {
        let (pixels, _) = row.as_chunks_mut::<3>();
        pixels.fill(BACKGROUND);
        let center_y = y as f32 + 0.5;
        for stroke in &self.strokes {
            // Visit only the pixels near the stroke. The margin includes one pixel for the antialiased edge.
            let bounds = stroke.shape.bounds();
            let margin = stroke.pen_radius + 1.0;
            if center_y < bounds.top - margin || center_y > bounds.bottom + margin {
                continue;
            }
            let x_start = (bounds.left - margin).max(0.0) as usize;
            let x_end = ((bounds.right + margin) as usize + 1).min(pixels.len());
            for (x, pixel) in pixels.iter_mut().enumerate().take(x_end).skip(x_start) {
                let center_x = x as f32 + 0.5;
                stroke.paint(pixel, (center_x, center_y));
            }
        }
    }
}

/// Returns the border as separate sides and corners, so that only the pixels near each one are evaluated.
fn border_strokes() -> Vec<Stroke> {
    let (left, top) = (0.06, 0.06);
    let (right, bottom) = (1.94, 0.94);
    let radius = 0.06;
    let shapes = [
        Shape::Line((left + radius, top), (right - radius, top)),
        Shape::Line((left + radius, bottom), (right - radius, bottom)),
        Shape::Line((left, top + radius), (left, bottom - radius)),
        Shape::Line((right, top + radius), (right, bottom - radius)),
        Shape::Arc { center: (left + radius, top + radius), radius, angles: (180.0, 270.0) },
        Shape::Arc { center: (right - radius, top + radius), radius, angles: (270.0, 360.0) },
        Shape::Arc { center: (right - radius, bottom - radius), radius, angles: (0.0, 90.0) },
        Shape::Arc { center: (left + radius, bottom - radius), radius, angles: (90.0, 180.0) },
    ];
    shapes.map(|shape| Stroke { shape, pen_radius: 0.0045, color: BORDER }).to_vec()
}

fn padlock_strokes() -> Vec<Stroke> {
    let shackle_top = Shape::Arc { center: (1.0, 0.275), radius: 0.105, angles: (180.0, 360.0) };
    let shackle_left = Shape::Line((0.895, 0.275), (0.895, 0.37));
    let shackle_right = Shape::Line((1.105, 0.275), (1.105, 0.37));
    let body = Shape::RoundedRect { center: (1.0, 0.455), half_size: (0.175, 0.125), radius: 0.03 };
    // Strokes have round ends, so a very short line is a dot.
    let keyhole_dot = Shape::Line((1.0, 0.435), (1.0, 0.4352));
    let keyhole_slot = Shape::Line((1.0, 0.435), (1.0, 0.505));
    vec![
        Stroke { shape: shackle_top, pen_radius: 0.024, color: RED },
        Stroke { shape: shackle_left, pen_radius: 0.024, color: RED },
        Stroke { shape: shackle_right, pen_radius: 0.024, color: RED },
        Stroke { shape: body, pen_radius: 0.0, color: RED },
        Stroke { shape: keyhole_dot, pen_radius: 0.032, color: BACKGROUND },
        Stroke { shape: keyhole_slot, pen_radius: 0.014, color: BACKGROUND },
    ]
}

fn text_strokes() -> Vec<Stroke> {
    const CENTER_X: f32 = 1.0;
    const TOP: f32 = 0.695;
    const HEIGHT: f32 = 0.135;
    // Like the widths of the glyphs, the gap between them is relative to the text height.
    const GAP: f32 = 0.34;

    let glyphs: Vec<Glyph> = "ACCESS DENIED".chars().map(glyph).collect();
    let relative_width = glyphs.iter().map(|glyph| glyph.width + GAP).sum::<f32>() - GAP;
    let mut x = CENTER_X - relative_width * HEIGHT / 2.0;
    let mut strokes = Vec::new();
    for glyph in glyphs {
        for shape in glyph.shapes {
            strokes.push(Stroke { shape: shape.scaled_and_moved(HEIGHT, (x, TOP)), pen_radius: 0.0115, color: WHITE });
        }
        x += (glyph.width + GAP) * HEIGHT;
    }
    strokes
}

/// A letter with a height of 1.
struct Glyph {
    width: f32,
    shapes: Vec<Shape>,
}

/// Returns the glyph of a letter in the banner's text. Any other character is a space.
fn glyph(character: char) -> Glyph {
    use Shape::{Arc, Line};
    match character {
        'A' => Glyph {
            width: 0.72,
            shapes: vec![
                Line((0.0, 1.0), (0.36, 0.0)),
                Line((0.36, 0.0), (0.72, 1.0)),
                Line((0.12, 0.68), (0.60, 0.68)),
            ],
        },
        'C' => Glyph {
            width: 0.66,
            shapes: vec![
                Arc { center: (0.33, 0.33), radius: 0.33, angles: (180.0, 335.0) },
                Line((0.0, 0.33), (0.0, 0.67)),
                Arc { center: (0.33, 0.67), radius: 0.33, angles: (25.0, 180.0) },
            ],
        },
        'D' => Glyph {
            width: 0.66,
            shapes: vec![
                Line((0.0, 0.0), (0.0, 1.0)),
                Line((0.0, 0.0), (0.30, 0.0)),
                Arc { center: (0.30, 0.36), radius: 0.36, angles: (270.0, 360.0) },
                Line((0.66, 0.36), (0.66, 0.64)),
                Arc { center: (0.30, 0.64), radius: 0.36, angles: (0.0, 90.0) },
                Line((0.30, 1.0), (0.0, 1.0)),
            ],
        },
        'E' => Glyph {
            width: 0.54,
            shapes: vec![
                Line((0.0, 0.0), (0.0, 1.0)),
                Line((0.0, 0.0), (0.54, 0.0)),
                Line((0.0, 0.5), (0.46, 0.5)),
                Line((0.0, 1.0), (0.54, 1.0)),
            ],
        },
        'I' => Glyph { width: 0.12, shapes: vec![Line((0.06, 0.0), (0.06, 1.0))] },
        'N' => Glyph {
            width: 0.66,
            shapes: vec![Line((0.0, 1.0), (0.0, 0.0)), Line((0.0, 0.0), (0.66, 1.0)), Line((0.66, 1.0), (0.66, 0.0))],
        },
        'S' => Glyph {
            width: 0.62,
            shapes: vec![
                Arc { center: (0.37, 0.25), radius: 0.25, angles: (270.0, 350.0) },
                Line((0.37, 0.0), (0.25, 0.0)),
                Arc { center: (0.25, 0.25), radius: 0.25, angles: (90.0, 270.0) },
                Line((0.25, 0.5), (0.37, 0.5)),
                Arc { center: (0.37, 0.75), radius: 0.25, angles: (-90.0, 90.0) },
                Line((0.37, 1.0), (0.25, 1.0)),
                Arc { center: (0.25, 0.75), radius: 0.25, angles: (90.0, 170.0) },
            ],
        },
        _ => Glyph { width: 0.30, shapes: Vec::new() },
    }
}

/// A shape drawn with a round pen.
#[derive(Clone, Copy, Debug)]
struct Stroke {
    shape: Shape,
    pen_radius: f32,
    color: [u8; 3],
}

impl Stroke {
    /// Blends the stroke's color into a pixel, in proportion to how much of the pixel the stroke covers.
    fn paint(&self, pixel: &mut [u8; 3], pixel_center: Point) {
        // A pixel whose center is exactly on the stroke's edge is half covered.
        let exact_coverage = (self.pen_radius + 0.5 - self.shape.distance(pixel_center)).clamp(0.0, 1.0);
        let coverage = (exact_coverage * COVERAGE_STEPS).round() / COVERAGE_STEPS;
        if coverage > 0.0 {
            for (sample, color) in pixel.iter_mut().zip(self.color) {
                let blended = f32::from(*sample) * (1.0 - coverage) + f32::from(color) * coverage;
                *sample = blended.round() as u8;
            }
        }
    }
}

/// The coordinates (x, y).
type Point = (f32, f32);

#[derive(Clone, Copy, Debug)]
enum Shape {
    /// A line segment between two points.
    Line(Point, Point),
    /// Part of a circle. `angles` has its start and end in degrees, clockwise from the positive x-axis.
    Arc { center: Point, radius: f32, angles: (f32, f32) },
    /// A filled rectangle whose corners have this radius.
    RoundedRect { center: Point, half_size: (f32, f32), radius: f32 },
}

struct Bounds {
    left: f32,
    top: f32,
    right: f32,
    bottom: f32,
}

impl Shape {
    /// Returns the distance from `point` to the shape, which is negative inside a filled shape.
    fn distance(&self, point: Point) -> f32 {
        match *self {
            Shape::Line(start, end) => line_distance(relative_to(point, start), relative_to(end, start)),
            Shape::Arc { center, radius, angles } => arc_distance(relative_to(point, center), radius, angles),
            Shape::RoundedRect { center, half_size, radius } => {
                rounded_rect_distance(relative_to(point, center), half_size, radius)
            }
        }
    }

    /// Returns the bounding box, excluding the stroke width.
    fn bounds(&self) -> Bounds {
        match *self {
            Shape::Line((x1, y1), (x2, y2)) => {
                Bounds { left: x1.min(x2), top: y1.min(y2), right: x1.max(x2), bottom: y1.max(y2) }
            }
            Shape::Arc { center: (x, y), radius, .. } => {
                Bounds { left: x - radius, top: y - radius, right: x + radius, bottom: y + radius }
            }
            Shape::RoundedRect { center: (x, y), half_size: (half_width, half_height), .. } => {
                Bounds { left: x - half_width, top: y - half_height, right: x + half_width, bottom: y + half_height }
            }
        }
    }

    fn scaled_and_moved(self, scale: f32, (offset_x, offset_y): Point) -> Shape {
        let transform = |(x, y): Point| (x * scale + offset_x, y * scale + offset_y);
        match self {
            Shape::Line(start, end) => Shape::Line(transform(start), transform(end)),
            Shape::Arc { center, radius, angles } => {
                Shape::Arc { center: transform(center), radius: radius * scale, angles }
            }
            Shape::RoundedRect { center, half_size: (half_width, half_height), radius } => Shape::RoundedRect {
                center: transform(center),
                half_size: (half_width * scale, half_height * scale),
                radius: radius * scale,
            },
        }
    }
}

fn relative_to((x, y): Point, (origin_x, origin_y): Point) -> Point {
    (x - origin_x, y - origin_y)
}

/// Returns the distance from a point to a line segment that starts at the origin.
fn line_distance((x, y): Point, (end_x, end_y): Point) -> f32 {
    let length_squared = end_x * end_x + end_y * end_y;
    let dot_product = x * end_x + y * end_y;
    // The nearest point of the segment is at this fraction of its length.
    let fraction = (dot_product / length_squared.max(f32::MIN_POSITIVE)).clamp(0.0, 1.0);
    f32::hypot(x - fraction * end_x, y - fraction * end_y)
}

/// Returns the distance from a point to an arc around the origin.
fn arc_distance((x, y): Point, radius: f32, (start_angle, end_angle): (f32, f32)) -> f32 {
    let angle = y.atan2(x).to_degrees();
    let angle_from_start = (angle - start_angle).rem_euclid(360.0);
    if angle_from_start <= end_angle - start_angle {
        return (f32::hypot(x, y) - radius).abs();
    }

    // Outside the arc's sector, the nearest point is one of its ends.
    let (start_x, start_y) = point_on_circle(radius, start_angle);
    let (end_x, end_y) = point_on_circle(radius, end_angle);
    let distance_to_start = f32::hypot(x - start_x, y - start_y);
    let distance_to_end = f32::hypot(x - end_x, y - end_y);
    distance_to_start.min(distance_to_end)
}

fn point_on_circle(radius: f32, degrees: f32) -> Point {
    let (sine, cosine) = degrees.to_radians().sin_cos();
    (radius * cosine, radius * sine)
}

/// Returns the signed distance from a point to a rounded rectangle around the origin.
fn rounded_rect_distance((x, y): Point, (half_width, half_height): (f32, f32), radius: f32) -> f32 {
    // The shape is everything within `radius` of a smaller, sharp rectangle, so measure the distance to that one.
    let overshoot_x = x.abs() - half_width + radius;
    let overshoot_y = y.abs() - half_height + radius;
    // The first distance is zero for a point inside that rectangle, and the second is zero for a point outside it.
    let distance_if_outside = f32::hypot(overshoot_x.max(0.0), overshoot_y.max(0.0));
    let distance_if_inside = overshoot_x.max(overshoot_y).min(0.0);
    distance_if_outside + distance_if_inside - radius
}
