//! Images: labels and seals. Pure: bytes in, bytes or a typed error out.
//!
//! # What becomes of a picture
//!
//! Sealing keeps all bytes of the file as they are, EXIF data included. Only the first bytes are examined, for the [kind of
//! picture](Format). Labelling decodes a PNG, JPEG or WebP picture and writes a PNG that is not interlaced:
//!
//! | the picture | the rule |
//! |---|---|
//! | grey or RGB of 8 or 16 bits a sample | stays so |
//! | grey of 1, 2 or 4 bits | becomes 8-bit grey over the full range |
//! | palette | becomes RGB: the lowest bit of an index would pick another colour |
//! | transparent colour (`tRNS`) | becomes an alpha channel |
//! | alpha | never changed; pixels with alpha below 255 carry nothing |
//! | interlaced PNG, progressive JPEG | decoded, written without interlacing |
//! | JPEG, CMYK JPEG | RGB, or grey if the file is grey |
//! | arithmetic-coded, lossless or 12-bit JPEG | refused |
//! | EXIF orientation | applied to the pixels (JPEG, WebP and PNG) |
//! | colour profile (ICC) | kept if it is one for the samples, as are a PNG's `gAMA`, `cHRM`, `sRGB`, `cICP`, `pHYs` |
//! | EXIF, GPS position, XMP, text | dropped |
//! | animated PNG or WebP | refused: a PNG would keep one frame only |
//! | too small | refused, with the bytes that are needed and those there are |
//! | over the limits | refused from the header, before anything is allocated |
//!
//! # The sealed image
//!
//! A locked picture is a PNG that shows the cover: a banner, and below it an area as large as the payload needs. Every sample of that area
//! has four bits of hidden data: first the header, then the payload. The header consists of the public part and the wrap.
//!
//! | part | what | protected by |
//! |---|---|---|
//! | public part | magic, version, cluster id, key id, image nonce, payload length | associated data of the wrap |
//! | wrap | data key, owner, rights, expiry, whether leases come back, media type, name | AES-256-GCM (cluster key, image nonce) |
//! | payload | the original file, bit for bit | AES-256-GCM (data key, BLAKE3-256 of the whole header), header as associated data |
//!
//! HKDF-SHA256 makes the key and the nonce of AES-256-GCM from what stands in brackets: a secret, and the salt.
//!
//! The file needs no database: who has the cluster key can open it, and a stranger cannot even read who may open it. The cluster id is
//! BLAKE3-256 of the first membership with its random incarnations. It names the *ledger*, so that a ledger that was reset cannot give
//! spent views back. A node that does not know the cluster id yet does not seal.
//!
//! A sealed file has one of two forms. `compact` uses Huffman codes and takes about 1.04 times the payload. `stored` takes twice the
//! payload, and is written and read several times as fast.
//!
//! **Keys.** A header names its cluster key, so a cluster may have several keys (`image::KeyRing`). The current key seals, and the old ones
//! still open. An image under a retired key is refused with the id of that key. The current key is in `cluster.key`. The others are in
//! `old-keys.toml`, which is written first and read last, so that no reader misses a key (`config/secrets/key_ring.rs`). A node notices
//! changes of these files while it runs, so that a retirement needs no restart, which somebody could forget. For views it checks the files
//! at most ten times a second (`node/keys.rs`).
//!
//! **Changed copies.** A reader that finds no seal checks whether the picture shows our banner (`cover/recognise.rs`). If so, it reports
//! that the copy was recompressed, scaled or reduced in colours. Any other picture is just "not locked".

pub mod buffer_pool;
mod carrier;
pub mod cover;
mod decode;
pub mod encrypt;
pub mod error;
pub mod file_name;
pub mod format;
pub mod header;
pub mod keys;
pub mod label;
mod layout;
pub mod limits;
pub mod lsb;
mod png;
pub mod probe;
pub mod resize;
pub mod seal;
pub mod synthetic_photo;
mod task;
pub mod unseal;

pub use buffer_pool::Scratch;
pub use cover::Cover;
pub use encrypt::{decrypt_image, encrypt_image};
pub use error::ImageError;
pub use file_name::safe_file_name;
pub use format::Format;
pub use header::{DataKey, Header, PublicPart, Terms, Wrap};
pub use keys::{ClusterId, ClusterKey, ImageNonce, KeyId, KeyRing, UserId};
pub use label::{Capacity, capacity, decoded_bytes, label, read_label};
pub use limits::Limits;
pub use probe::{Probe, damage, probe};
pub use resize::{Preview, preview, smaller};
pub use seal::{SealKeys, SealOptions, seal, seal_under, sealing_bytes};
pub use task::Task;
pub use unseal::{
    Inspection, Unsealed, begins_locked, check_whole, header_of, inspect, unseal, unseal_under, unseal_with,
};
