//! Unseals images, and reads the parts of a sealed file that need no key.

use aws_lc_rs::aead::Aad;
use image_cloud_base::protocol::job::SealForm;
use serde::Serialize;

use crate::carrier::LAYOUT_CHUNK;
use crate::carrier::read::{Container, is_intact};
use crate::cover::detect::shows_banner;
use crate::error::ImageError;
use crate::format::Format;
use crate::header::{DataKey, Header, PUBLIC_BYTES, PublicPart, TAG_BYTES, Terms, Wrap};
use crate::keys::{ClusterKey, KeyRing};
use crate::limits::Limits;
use crate::png::{Chunks, SIGNATURE};
use crate::seal::file_name;

/// The contents of an unsealed image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unsealed {
    /// The original, bit for bit.
    pub original: Vec<u8>,
    /// The original's file name, never a path.
    pub name: String,
    /// The original's media type.
    pub media_type: String,
    /// The access terms.
    pub terms: Terms,
}

/// The properties of a sealed file that are readable without a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Inspection {
    /// The public part of the header.
    #[serde(flatten)]
    pub public: PublicPart,
    /// The data encoding, or `None` if other software re-encoded the file.
    pub form: Option<SealForm>,
    /// Image width, in pixels.
    pub width: u32,
    /// Image height, in pixels.
    pub height: u32,
    /// Banner height, in rows.
    pub banner_rows: u32,
}

/// Unseals an image with the cluster key.
///
/// # Errors
/// [`ImageError::NotSealed`], [`ImageError::ChangedCopy`], [`ImageError::WrongVersion`], [`ImageError::WrongKey`],
/// [`ImageError::Tampered`], [`ImageError::Damaged`], [`ImageError::Truncated`], [`ImageError::TooLarge`],
/// [`ImageError::TooManyPixels`].
pub fn unseal(png: &[u8], cluster_key: &ClusterKey, limits: &Limits) -> Result<Unsealed, ImageError> {
    unseal_as(png, limits, |header| header.open(cluster_key))
}

/// Unseals an image with the key from `keys` that its header identifies.
///
/// # Errors
/// Same as [`unseal`], plus [`ImageError::RetiredKey`].
pub fn unseal_under(png: &[u8], keys: &KeyRing, limits: &Limits) -> Result<Unsealed, ImageError> {
    unseal_as(png, limits, |header| keys.open(header))
}

fn unseal_as(
    png: &[u8],
    limits: &Limits,
    open: impl Fn(&Header) -> Result<Wrap, ImageError>,
) -> Result<Unsealed, ImageError> {
    let sealed = SealedFile::find(png, limits)?;
    let wrap = sealed.tell_damage_from_alteration(open(&sealed.header))?;
    let original = sealed.open(&wrap.data_key, limits)?;
    Ok(Unsealed { original, name: file_name(&wrap.name), media_type: wrap.media_type, terms: wrap.terms })
}

/// Unseals an image with its data key, as released by a node to a recipient.
///
/// # Errors
/// Same as [`unseal`], except for wrap errors.
pub fn unseal_with(png: &[u8], data_key: &DataKey, limits: &Limits) -> Result<Vec<u8>, ImageError> {
    SealedFile::find(png, limits)?.open(data_key, limits)
}

/// Reads the header of a sealed file. A recipient sends it to a node to request the data key.
///
/// # Errors
/// Same as [`unseal`], except for errors that require a key to detect.
pub fn header_of(png: &[u8], limits: &Limits) -> Result<Header, ImageError> {
    Ok(SealedFile::find(png, limits)?.header)
}

/// Returns whether a file prefix belongs to a sealed image from this crate's writer. 64 bytes are enough. Looks for the
/// private layout chunk, which other software drops when re-encoding.
pub fn begins_locked(beginning: &[u8]) -> bool {
    beginning.starts_with(&SIGNATURE) && Chunks::new(beginning).nth(1).is_some_and(|chunk| chunk.kind == LAYOUT_CHUNK)
}

/// Checks a sealed file's integrity as far as possible without a key. Call this first, to avoid spending a view on a
/// corrupt copy.
///
/// # Errors
/// Same as [`header_of`], plus [`ImageError::Damaged`], or [`ImageError::Tampered`] if rows are missing.
pub fn check_whole(png: &[u8], limits: &Limits) -> Result<(), ImageError> {
    let SealedFile { container, header, .. } = SealedFile::find(png, limits)?;
    // A re-encoded file has recomputed checksums, so they prove nothing.
    if container.form.is_some() && !is_intact(png) {
        return Err(altered("payload", false));
    }
    let data_bytes = header.as_bytes().len() + header.public.payload_bytes as usize + TAG_BYTES;
    if data_bytes > container.layout.data_bytes() { Err(ImageError::Tampered { part: "length" }) } else { Ok(()) }
}

/// Reads the public properties of a sealed file.
///
/// # Errors
/// Same as [`header_of`].
pub fn inspect(png: &[u8], limits: &Limits) -> Result<Inspection, ImageError> {
    let SealedFile { container, header, .. } = SealedFile::find(png, limits)?;
    Ok(Inspection {
        public: header.public,
        form: container.form,
        width: container.layout.width,
        height: container.layout.height(),
        banner_rows: container.layout.banner_rows,
    })
}

/// A sealed file with its header parsed.
struct SealedFile<'a> {
    png: &'a [u8],
    container: Container<'a>,
    header: Header,
    /// The data read so far: the header, and possibly the start of the payload.
    beginning: Vec<u8>,
}

impl<'a> SealedFile<'a> {
    /// Parses the header, using the fast path for files from this crate's writer and a full decode otherwise.
    fn find(png: &'a [u8], limits: &Limits) -> Result<Self, ImageError> {
        limits.check_sealed(png.len() as u64)?;
        if let Some(container) = Container::direct(png, limits)
            && let Some(Ok(sealed)) = SealedFile::read(png, container, limits)
        {
            return Ok(sealed);
        }
        SealedFile::find_decoded(png, limits)
    }

    fn find_decoded(png: &'a [u8], limits: &Limits) -> Result<Self, ImageError> {
        let found = Container::decoded(png, limits)
            .and_then(|container| SealedFile::read(png, container, limits).unwrap_or(Err(ImageError::NotSealed)));
        match found {
            Err(ImageError::NotSealed) if shows_banner(png, limits) => Err(ImageError::ChangedCopy),
            found => found,
        }
    }

    /// Reads the header from a container. Returns `None` if the header's segments are not in the native format.
    fn read(png: &'a [u8], container: Container<'a>, limits: &Limits) -> Option<Result<Self, ImageError>> {
        let mut beginning = container.beginning(PUBLIC_BYTES)?;
        let public = match PublicPart::read(&beginning, limits) {
            Ok(public) => public,
            Err(error) => return Some(Err(error)),
        };
        let needed = public.header_bytes as usize;
        if beginning.len() < needed {
            let Some(longer) = container.beginning(needed) else {
                return Some(Err(ImageError::Tampered { part: "header" }));
            };
            beginning = longer;
        }
        Some(Header::read(&beginning, limits).map(|header| SealedFile { png, container, header, beginning }))
    }

    /// Classifies an authentication failure: corruption if a checksum is wrong, and tampering otherwise.
    fn tell_damage_from_alteration<T>(&self, result: Result<T, ImageError>) -> Result<T, ImageError> {
        match result {
            Err(ImageError::Tampered { part }) => {
                Err(altered(part, self.container.form.is_none() || is_intact(self.png)))
            }
            other => other,
        }
    }

    fn open(self, data_key: &DataKey, limits: &Limits) -> Result<Vec<u8>, ImageError> {
        let SealedFile { png, container, header, beginning } = self;
        let was_decoded = container.form.is_none();
        let length = header.public.payload_bytes as usize + TAG_BYTES;
        let skip = header.as_bytes().len();
        let Some(mut payload) = container.payload(&beginning, skip, length) else {
            // A segment is not in the native format. Fall back to the general decoder, which either reads it or reports
            // the error.
            return if was_decoded {
                Err(ImageError::Tampered { part: "length" })
            } else {
                SealedFile::find_decoded(png, limits)?.open(data_key, limits)
            };
        };
        let (key, nonce) = header.payload_key(data_key);
        let opened = key.open_in_place(nonce, Aad::from(header.as_bytes()), &mut payload);
        match opened.map(|original| original.len()) {
            Ok(length) => {
                payload.truncate(length);
                Ok(payload)
            }
            Err(_) => Err(altered("payload", was_decoded || is_intact(png))),
        }
    }
}

/// Returns the error for an authentication failure: tampering if the checksums are valid, and corruption otherwise.
fn altered(part: &'static str, is_intact: bool) -> ImageError {
    if is_intact {
        ImageError::Tampered { part }
    } else {
        ImageError::Damaged { format: Format::Png, reason: "a check sum is wrong".to_owned() }
    }
}
