//! Renders the Access Denied banner: a padlock and text built from lines and arcs, antialiased at any size.
//!
//! Strokes are rasterized with signed distance fields, so no font is needed.

/// The banner's background: the mean color of the data area below it.
pub(crate) const BACKGROUND: [u8; 3] = [0x28; 3];
const RED: [u8; 3] = [0xe5, 0x48, 0x4d];
const WHITE: [u8; 3] = [0xf2, 0xf2, 0xf3];
const BORDER: [u8; 3] = [0x46, 0x46, 0x4a];

type DrawingPoint = (f32, f32);

#[derive(Clone, Copy, Debug)]
enum StrokeShape {
    /// A line segment between two points.
    Line(DrawingPoint, DrawingPoint),
    /// Center, radius, and start and end angles in degrees, clockwise from the positive x-axis.
    Arc(DrawingPoint, f32, (f32, f32)),
    /// Center, half extents and corner radius. Filled regardless of the stroke width.
    RoundedRect(DrawingPoint, DrawingPoint, f32),
}

fn length((x, y): DrawingPoint) -> f32 {
    x.hypot(y)
}

fn rounded_rect_distance((x, y): DrawingPoint, center: DrawingPoint, half_size: DrawingPoint, radius: f32) -> f32 {
    let overshoot = ((x - center.0).abs() - half_size.0 + radius, (y - center.1).abs() - half_size.1 + radius);
    length((overshoot.0.max(0.0), overshoot.1.max(0.0))) + overshoot.0.max(overshoot.1).min(0.0) - radius
}

impl StrokeShape {
    fn distance(&self, point: DrawingPoint) -> f32 {
        match *self {
            StrokeShape::Line(a, b) => {
                let (direction, offset) = ((b.0 - a.0, b.1 - a.1), (point.0 - a.0, point.1 - a.1));
                let length_squared = direction.0 * direction.0 + direction.1 * direction.1;
                let t = ((offset.0 * direction.0 + offset.1 * direction.1) / length_squared.max(f32::MIN_POSITIVE))
                    .clamp(0.0, 1.0);
                length((offset.0 - t * direction.0, offset.1 - t * direction.1))
            }
            StrokeShape::Arc(center, radius, (start_angle, end_angle)) => {
                let (x, y) = (point.0 - center.0, point.1 - center.1);
                let relative_angle = (y.atan2(x).to_degrees() - start_angle).rem_euclid(360.0);
                if relative_angle <= end_angle - start_angle {
                    return (length((x, y)) - radius).abs();
                }
                let distance_to_endpoint = |angle: f32| {
                    let (sine, cosine) = angle.to_radians().sin_cos();
                    length((x - radius * cosine, y - radius * sine))
                };
                distance_to_endpoint(start_angle).min(distance_to_endpoint(end_angle))
            }
            StrokeShape::RoundedRect(center, half_size, radius) => {
                rounded_rect_distance(point, center, half_size, radius)
            }
        }
    }

    /// Returns the bounding box as (left, top, right, bottom), excluding the stroke width.
    fn bounds(&self) -> (f32, f32, f32, f32) {
        match *self {
            StrokeShape::Line(a, b) => (a.0.min(b.0), a.1.min(b.1), a.0.max(b.0), a.1.max(b.1)),
            StrokeShape::Arc(c, r, _) => (c.0 - r, c.1 - r, c.0 + r, c.1 + r),
            StrokeShape::RoundedRect(c, half_size, _) => {
                (c.0 - half_size.0, c.1 - half_size.1, c.0 + half_size.0, c.1 + half_size.1)
            }
        }
    }

    fn scaled(self, scale: f32, (x, y): DrawingPoint) -> StrokeShape {
        let transform = |(px, py): DrawingPoint| (px * scale + x, py * scale + y);
        match self {
            StrokeShape::Line(a, b) => StrokeShape::Line(transform(a), transform(b)),
            StrokeShape::Arc(c, r, angles) => StrokeShape::Arc(transform(c), r * scale, angles),
            StrokeShape::RoundedRect(c, half_size, r) => {
                StrokeShape::RoundedRect(transform(c), (half_size.0 * scale, half_size.1 * scale), r * scale)
            }
        }
    }
}

#[derive(Clone, Copy, Debug)]
struct BannerStroke {
    shape: StrokeShape,
    half_width: f32,
    color: [u8; 3],
}

/// Returns a glyph's width and shapes. Glyphs have a height of 1.
fn glyph(character: char) -> (f32, Vec<StrokeShape>) {
    use StrokeShape::{Arc, Line};
    match character {
        'A' => (
            0.72,
            vec![Line((0.0, 1.0), (0.36, 0.0)), Line((0.36, 0.0), (0.72, 1.0)), Line((0.12, 0.68), (0.60, 0.68))],
        ),
        'C' => (
            0.66,
            vec![
                Arc((0.33, 0.33), 0.33, (180.0, 335.0)),
                Line((0.0, 0.33), (0.0, 0.67)),
                Arc((0.33, 0.67), 0.33, (25.0, 180.0)),
            ],
        ),
        'D' => (
            0.66,
            vec![
                Line((0.0, 0.0), (0.0, 1.0)),
                Line((0.0, 0.0), (0.30, 0.0)),
                Arc((0.30, 0.36), 0.36, (270.0, 360.0)),
                Line((0.66, 0.36), (0.66, 0.64)),
                Arc((0.30, 0.64), 0.36, (0.0, 90.0)),
                Line((0.30, 1.0), (0.0, 1.0)),
            ],
        ),
        'E' => (
            0.54,
            vec![
                Line((0.0, 0.0), (0.0, 1.0)),
                Line((0.0, 0.0), (0.54, 0.0)),
                Line((0.0, 0.5), (0.46, 0.5)),
                Line((0.0, 1.0), (0.54, 1.0)),
            ],
        ),
        'I' => (0.12, vec![Line((0.06, 0.0), (0.06, 1.0))]),
        'N' => {
            (0.66, vec![Line((0.0, 1.0), (0.0, 0.0)), Line((0.0, 0.0), (0.66, 1.0)), Line((0.66, 1.0), (0.66, 0.0))])
        }
        'S' => (
            0.62,
            vec![
                Arc((0.37, 0.25), 0.25, (270.0, 350.0)),
                Line((0.37, 0.0), (0.25, 0.0)),
                Arc((0.25, 0.25), 0.25, (90.0, 270.0)),
                Line((0.25, 0.5), (0.37, 0.5)),
                Arc((0.37, 0.75), 0.25, (-90.0, 90.0)),
                Line((0.37, 1.0), (0.25, 1.0)),
                Arc((0.25, 0.75), 0.25, (90.0, 170.0)),
            ],
        ),
        _ => (0.30, Vec::new()),
    }
}

/// The banner at a specific size, with a 2:1 aspect ratio.
#[derive(Debug)]
pub(crate) struct BannerRenderer {
    strokes: Vec<BannerStroke>,
}

impl BannerRenderer {
    /// Lays out a banner that is `width` pixels wide and half as high.
    pub fn new(width: u32) -> Self {
        let unit = width as f32 / 2.0;
        // Split the border into segments, so that only pixels near each segment are evaluated.
        let (left, top, right, bottom, radius) = (0.06, 0.06, 1.94, 0.94, 0.06);
        let border = [
            StrokeShape::Line((left + radius, top), (right - radius, top)),
            StrokeShape::Line((left + radius, bottom), (right - radius, bottom)),
            StrokeShape::Line((left, top + radius), (left, bottom - radius)),
            StrokeShape::Line((right, top + radius), (right, bottom - radius)),
            StrokeShape::Arc((left + radius, top + radius), radius, (180.0, 270.0)),
            StrokeShape::Arc((right - radius, top + radius), radius, (270.0, 360.0)),
            StrokeShape::Arc((right - radius, bottom - radius), radius, (0.0, 90.0)),
            StrokeShape::Arc((left + radius, bottom - radius), radius, (90.0, 180.0)),
        ];
        let mut strokes = border.map(|shape| BannerStroke { shape, half_width: 0.0045, color: BORDER }).to_vec();
        strokes.extend([
            // The padlock: shackle, body, keyhole.
            BannerStroke {
                shape: StrokeShape::Arc((1.0, 0.275), 0.105, (180.0, 360.0)),
                half_width: 0.024,
                color: RED,
            },
            BannerStroke { shape: StrokeShape::Line((0.895, 0.275), (0.895, 0.37)), half_width: 0.024, color: RED },
            BannerStroke { shape: StrokeShape::Line((1.105, 0.275), (1.105, 0.37)), half_width: 0.024, color: RED },
            BannerStroke {
                shape: StrokeShape::RoundedRect((1.0, 0.455), (0.175, 0.125), 0.03),
                half_width: 0.0,
                color: RED,
            },
            BannerStroke {
                shape: StrokeShape::Line((1.0, 0.435), (1.0, 0.4352)),
                half_width: 0.032,
                color: BACKGROUND,
            },
            BannerStroke { shape: StrokeShape::Line((1.0, 0.435), (1.0, 0.505)), half_width: 0.014, color: BACKGROUND },
        ]);
        let (text_height, gap) = (0.135, 0.34);
        let glyphs: Vec<_> = "ACCESS DENIED".chars().map(glyph).collect();
        let text_width: f32 = glyphs.iter().map(|(width, _)| width + gap).sum::<f32>() - gap;
        let mut x = 1.0 - text_width * text_height / 2.0;
        for (width, shapes) in glyphs {
            let positioned = shapes.into_iter().map(|shape| shape.scaled(text_height, (x, 0.695)));
            strokes.extend(positioned.map(|shape| BannerStroke { shape, half_width: 0.0115, color: WHITE }));
            x += (width + gap) * text_height;
        }
        for stroke in &mut strokes {
            stroke.shape = stroke.shape.scaled(unit, (0.0, 0.0));
            stroke.half_width *= unit;
        }
        BannerRenderer { strokes }
    }

    /// Renders row `y` as RGB samples.
    pub fn row(&self, y: u32, row: &mut [u8]) {
        let width = row.len() / 3;
        row.as_chunks_mut::<3>().0.fill(BACKGROUND);
        let y = y as f32 + 0.5;
        for stroke in &self.strokes {
            let (left, top, right, bottom) = stroke.shape.bounds();
            let margin = stroke.half_width + 1.0;
            if y < top - margin || y > bottom + margin {
                continue;
            }
            let x_start = (left - margin).max(0.0) as usize;
            let x_end = ((right + margin) as usize + 1).min(width);
            for (x, pixel) in row.as_chunks_mut::<3>().0.iter_mut().enumerate().take(x_end).skip(x_start) {
                let coverage = (stroke.half_width + 0.5 - stroke.shape.distance((x as f32 + 0.5, y))).clamp(0.0, 1.0);
                // Seven coverage levels look as smooth as 256, and compress to half the size.
                let coverage = (coverage * 6.0).round() / 6.0;
                if coverage > 0.0 {
                    for (sample, color) in pixel.iter_mut().zip(stroke.color) {
                        let blended = f32::from(*sample) * (1.0 - coverage) + f32::from(color) * coverage;
                        *sample = blended.round() as u8;
                    }
                }
            }
        }
    }
}
