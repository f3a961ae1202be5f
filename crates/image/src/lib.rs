//! Image labeling and sealing. All functions are pure: they take bytes and return bytes or a typed error.
//!
//! *Sealing* encrypts a file and embeds the result in a PNG. *Labeling* leaves an image visible, and embeds user names
//! and a quota in its least significant bits. A *sample* is the value of one channel of one pixel.
//!
//! # Input handling
//!
//! Sealing preserves every byte of the file, including EXIF data, and inspects only the magic bytes to detect the
//! [format](ImageFileFormat). Labeling decodes a PNG, JPEG or WebP image and writes a non-interlaced PNG:
//!
//! | Input | Handling |
//! |---|---|
//! | gray or RGB, 8 or 16 bits per sample | unchanged |
//! | gray, 1, 2 or 4 bits per sample | scaled to full-range 8-bit gray |
//! | palette | expanded to RGB, because changing an index's lowest bit would select a different color |
//! | transparent color (`tRNS`) | converted to an alpha channel |
//! | alpha | never modified; pixels with alpha below 255 carry no data |
//! | interlaced PNG, progressive JPEG | decoded and written without interlacing |
//! | JPEG | converted to RGB, or to gray for a grayscale file |
//! | CMYK JPEG | converted to sRGB with its ICC profile, or to RGB if it has none |
//! | arithmetic-coded, lossless or 12-bit JPEG | rejected |
//! | EXIF orientation | applied to the pixels (JPEG, WebP and PNG) |
//! | ICC profile | preserved if it matches the samples, as are a PNG's `gAMA`, `cHRM`, `sRGB`, `cICP` and `pHYs` |
//! | EXIF, GPS position, XMP, text | dropped |
//! | animated PNG or WebP | rejected, because the output would have only one frame |
//! | too small | rejected, with the required and available bytes |
//! | over the limits | rejected based on the header, before any allocation |
//!
//! Share links and previews use [`resize`], which makes a screen-sized JPEG, and [`strip_metadata`] for files that keep
//! their format. Users get the file from [`remove_location`].
//!
//! # The sealed image
//!
//! A sealed image is a PNG that shows the cover: a banner above a data area sized to fit the payload. Each sample of
//! the data area carries four bits, first of the header and then of the payload. The header consists of the public part
//! and the *wrap*, which holds the payload's key and the access terms in encrypted form.
//!
//! | Part | Contents | Protection |
//! |---|---|---|
//! | public part | magic, version, cluster ID, key ID, image nonce, payload length | associated data of the wrap |
//! | wrap | data key, owner, rights, expiry, whether leases are returnable, media type, name | AES-256-GCM (cluster key, image nonce) |
//! | payload | the original file, bit for bit | AES-256-GCM (data key, BLAKE3-256 of the header), header as associated data |
//!
//! Each AES-256-GCM key and nonce is derived with HKDF-SHA256 from the (secret, salt) pair in parentheses.
//!
//! The file is self-contained: the cluster key is enough to unseal it, and without that key even the recipient list is
//! unreadable. The cluster ID is the BLAKE3-256 hash of the initial membership, including its random incarnations. It
//! identifies the *ledger*, the replicated state that counts views. A ledger that is reset gets a new ID, so a reset
//! cannot restore spent views. A node does not seal until it has the cluster ID.
//!
//! A sealed file has one of two formats. "Compact" is Huffman-coded and about 1.04 times the payload size. "Stored" is
//! twice the payload size, but faster to write and read.
//!
//! **Keys.** The header identifies its cluster key, so a cluster can have several keys (`image::KeyRing`). The current
//! key seals, and old keys can still unseal. An image sealed with a retired key is rejected with that key's ID. The
//! current key is in `cluster.key`. The others are in `old-keys.toml`, which is written first and read last so that no
//! reader misses a key (`config/secrets/key_ring.rs`). A running node reloads these files when they change, so retiring
//! a key does not depend on a restart. For views, it checks the files at most ten times per second
//! (`state/cluster_keys.rs`).
//!
//! **Altered copies.** If an image has no sealed data, the reader checks whether it shows the banner
//! (`cover/detect_banner.rs`). If so, it reports that the copy was recompressed, scaled or color-reduced. Any other
//! image is reported as not encrypted.

#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

pub mod buffer_pool;
pub mod buffers;
mod carrier;
mod carrier_layout;
mod cluster_keys;
mod color_space;
mod cover;
mod decode;
mod encrypt;
pub mod error;
mod file_format;
pub mod file_name;
mod heif;
mod job_kind;
mod jpeg;
mod jpeg_rows;
mod label_layout;
mod label_reader;
mod limits;
mod location;
pub mod lsb;
mod lsb_label;
mod metadata;
mod png;
mod probe_header;
mod raster;
mod resize;
pub mod seal;
mod seal_header;
pub mod synthetic_photo;
pub mod test_images;
mod tiff;
pub mod unseal;

pub use buffer_pool::BufferPool;
pub use cluster_keys::{ClusterId, ClusterKey, ImageNonce, KeyId, KeyRing, UserId};
pub use color_space::has_color_code_points;
pub use cover::CoverImage;
pub use encrypt::{decrypt_image, encrypt_image};
pub use error::ImageError;
pub use file_format::ImageFileFormat;
pub use file_name::safe_file_name;
pub use heif::HeifFile;
pub use job_kind::ImageTask;
pub use limits::ImageSizeLimits;
pub use location::{LocationError, remove_location};
pub use lsb_label::{LabelCapacity, capacity, estimate_label_memory, has_label_prefix, label, read_label};
pub use metadata::strip_metadata;
pub use probe_header::{ImageInfo, detect_corruption, probe};
pub use resize::{DownscaledImage, EncodedPhoto, PreviewKind, preview};
pub use seal::{SealKeys, SealOptions, estimate_seal_memory, seal, seal_with_header};
pub use seal_header::{DataKey, ImageAccessTerms, ImageKeyWrap, PublicSealHeader, SealedImageHeader};
pub use unseal::{
    SealedImageInfo, UnsealedImage, check_integrity, has_sealed_prefix, inspect, may_be_reencoded, read_header, unseal,
    unseal_with_data_key, unseal_with_key_ring,
};
