//! The visible part of a sealed image: a banner above the data area.

pub(crate) mod detect;
mod draw;

use std::io::Write;
use std::sync::{Arc, OnceLock};

use flate2::Compression;
use flate2::write::ZlibEncoder;
use image::imageops::{FilterType, resize};
use image::{DynamicImage, ImageBuffer, RgbImage};
use simd_adler32::Adler32;

use crate::buffer_pool::Scratch;
use crate::cover::draw::{Drawing, GROUND};
use crate::decode::decode;
use crate::error::ImageError;
use crate::layout::{WIDTHS, locator};
use crate::limits::Limits;
use crate::lsb::write_nibbles;
use crate::png::writer::Sink;
use crate::probe::probe;

/// A cover: either the Access Denied banner or a custom image. The compressed banner is cached per size, and clones
/// share the cache.
#[derive(Clone, Debug)]
pub struct Cover(Arc<Source>);

#[derive(Debug)]
struct Source {
    /// The custom image, or `None` for the built-in banner.
    picture: Option<RgbImage>,
    banners: [OnceLock<Banner>; WIDTHS.len()],
}

/// A compressed banner, ready to be written to a file.
#[derive(Debug)]
pub(crate) struct Banner {
    pub rows: u32,
    /// The banner's `IDAT` chunk, which starts the zlib stream and ends on a byte boundary.
    pub chunk: Vec<u8>,
    /// Adler-32 checksum of the scanlines.
    pub check_sum: u32,
}

/// Maximum stored width of a custom image. Wider banners repeat its pixels, which adds almost nothing to the file size.
const KEPT_WIDTH: u32 = 2048;

impl Cover {
    /// Returns the built-in cover: a padlock and the words ACCESS DENIED.
    pub fn access_denied() -> Cover {
        static DRAWN: OnceLock<Cover> = OnceLock::new();
        DRAWN.get_or_init(|| Cover::of(None)).clone()
    }

    /// Creates a cover from a custom image, scaled to fit a 2:1 area and composited over the background color.
    ///
    /// # Errors
    /// Same as [`probe`]. Also fails if the decoder detects corruption.
    pub fn from_file(file: &[u8], limits: &Limits) -> Result<Cover, ImageError> {
        limits.check_original(file.len())?;
        let probed = probe(file, limits)?;
        let decoded = decode(file, &probed, limits, &mut Scratch::new(0))?.with_8_bits();
        let channels = decoded.channels();
        let rgb = decoded.samples.chunks_exact(channels).flat_map(|pixel| {
            let alpha = if channels.is_multiple_of(2) { u32::from(pixel[channels - 1]) } else { 255 };
            let colour = if channels < 3 { [pixel[0]; 3] } else { [pixel[0], pixel[1], pixel[2]] };
            let over =
                |index: usize| (u32::from(colour[index]) * alpha + u32::from(GROUND[index]) * (255 - alpha)) / 255;
            [over(0) as u8, over(1) as u8, over(2) as u8]
        });
        let picture: RgbImage = ImageBuffer::from_raw(decoded.info.width, decoded.info.height, rgb.collect())
            .expect("three samples were made of each pixel");
        let longest = picture.width().max(picture.height());
        if longest <= KEPT_WIDTH {
            return Ok(Cover::of(Some(picture)));
        }
        let smaller = DynamicImage::from(picture).resize(KEPT_WIDTH, KEPT_WIDTH, FilterType::Triangle);
        Ok(Cover::of(Some(smaller.into_rgb8())))
    }

    fn of(picture: Option<RgbImage>) -> Cover {
        Cover(Arc::new(Source { picture, banners: std::array::from_fn(|_| OnceLock::new()) }))
    }

    /// Returns the banner for the width at this index in [`WIDTHS`].
    pub(crate) fn banner(&self, number: usize) -> &Banner {
        self.0.banners[number].get_or_init(|| match &self.0.picture {
            None => {
                let drawing = Drawing::new(WIDTHS[number]);
                compress(WIDTHS[number], WIDTHS[number] / 2, |y, row| drawing.row(y, row))
            }
            Some(picture) => {
                let mut repeats = 1;
                while WIDTHS[number] / repeats > KEPT_WIDTH {
                    repeats *= 2;
                }
                let fitted = fit(picture, WIDTHS[number] / repeats);
                compress(WIDTHS[number], fitted.height() * repeats, |y, row| {
                    let line = fitted.width() as usize * 3;
                    let from = &fitted.as_raw()[(y / repeats) as usize * line..][..line];
                    let blocks = row.chunks_exact_mut(3 * repeats as usize);
                    for (block, pixel) in blocks.zip(from.as_chunks::<3>().0) {
                        block.as_chunks_mut::<3>().0.fill(*pixel);
                    }
                })
            }
        })
    }
}

/// Scales an image to fit `width` columns and at most half as many rows. A narrower image is centered on the
/// background.
fn fit(picture: &RgbImage, width: u32) -> RgbImage {
    let (from_width, from_height) = (u64::from(picture.width()), u64::from(picture.height()));
    let height = (from_height * u64::from(width) / from_width).clamp(8, u64::from(width) / 2);
    let narrow = (from_width * height / from_height).clamp(1, u64::from(width));
    let scaled = resize(picture, narrow as u32, height as u32, FilterType::Triangle);
    let mut fitted = RgbImage::from_pixel(width, height as u32, image::Rgb(GROUND));
    image::imageops::replace(&mut fitted, &scaled, (i64::from(width) - narrow as i64) / 2, 0);
    fitted
}

/// Compresses a banner whose rows are produced by `draw`. The first 16 samples embed the locator of the data area.
fn compress(width: u32, rows: u32, draw: impl Fn(u32, &mut [u8])) -> Banner {
    const UP: u8 = 2;
    let line = width as usize * 3;
    let mut check_sum = Adler32::new();
    let mut stream = ZlibEncoder::new(Vec::new(), Compression::fast());
    let (mut above, mut row, mut filtered) = (vec![0; line], vec![0; line], vec![UP; line + 1]);
    for y in 0..rows {
        draw(y, &mut row);
        if y == 0 {
            let mut hidden = [0; 16];
            write_nibbles(&mut hidden, &locator(rows));
            row.iter_mut().zip(hidden).for_each(|(sample, hidden)| *sample = *sample & 0xf0 | hidden & 0x0f);
        }
        let changes = row.iter().zip(&above).map(|(now, above)| now.wrapping_sub(*above));
        filtered[1..].iter_mut().zip(changes).for_each(|(filtered, change)| *filtered = change);
        check_sum.write(&filtered);
        stream.write_all(&filtered).expect(IN_MEMORY);
        std::mem::swap(&mut above, &mut row);
    }
    // Flushing aligns the stream to a byte boundary, so that data segments can follow.
    stream.flush().expect(IN_MEMORY);
    let data = stream.get_ref();
    let mut sink = Sink::new(vec![0; data.len() + 12]);
    sink.chunk(b"IDAT", data);
    Banner { rows, chunk: sink.finish(), check_sum: check_sum.finish() }
}

const IN_MEMORY: &str = "writing into memory does not fail";
