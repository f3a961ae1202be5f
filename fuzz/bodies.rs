//! The bodies of the fuzz targets. `tests/model/fuzz_corpus.rs` runs them on the committed corpus, so `cargo test`
//! replays it.

use std::collections::BTreeSet;

use image_cloud_base::identity::{AuthorizationHeader, SignedRequestFields, UserPrivateKeys};
use image_cloud_image::{
    BufferPool, ClusterKey, DataKey, ImageError, ImageKeyWrap, ImageSizeLimits, KeyRing, PublicSealHeader,
    SealedImageHeader,
};
use image_cloud_protocol::codec;
use image_cloud_protocol::id::{ClusterId, RequestId};
use image_cloud_protocol::job::{ImageLabel, SealedImageEncoding};
use image_cloud_protocol::peer_frame::PeerWireFrame;

/// The cluster key used throughout the corpus.
pub fn cluster_key() -> ClusterKey {
    ClusterKey::new([7; 32])
}

/// The data key used throughout the corpus.
pub fn data_key() -> DataKey {
    DataKey([9; 32])
}

/// Limits for all targets: the defaults with smaller size caps, to keep executions fast.
pub fn limits() -> ImageSizeLimits {
    ImageSizeLimits {
        original_bytes: 1 << 20,
        sealed_bytes: 2 << 20,
        pixels: 1 << 20,
        side: 4096,
        ..ImageSizeLimits::default()
    }
}

fn key_ring() -> KeyRing {
    let retired = ClusterKey::new([6; 32]).id();
    KeyRing::new(cluster_key(), [ClusterKey::new([5; 32])], BTreeSet::from([retired]))
}

/// Fuzzes peer frame decoding. Any frame that decodes must round-trip.
pub fn frame(data: &[u8]) {
    if let Ok(frame) = codec::decode::<PeerWireFrame>(data) {
        // Re-encoding a frame at the size limit may fail, but if it succeeds, the result must decode to the same frame.
        if let Ok(bytes) = codec::encode(&frame) {
            assert_eq!(codec::decode::<PeerWireFrame>(&bytes).ok().as_ref(), Some(&frame));
        }
    }
}

/// Fuzzes header parsing, and wrap parsing as if the sender held the cluster key.
pub fn header(data: &[u8]) {
    let limits = limits();
    if let Ok(header) = SealedImageHeader::read(data, &limits) {
        assert_eq!(SealedImageHeader::read(header.as_bytes(), &limits).as_ref(), Ok(&header));
        assert!(header.as_bytes().len() <= limits.header_bytes as usize);
        match key_ring().open(&header) {
            Ok(wrap) => assert_wrap_round_trips(&wrap, &header.public, &limits),
            Err(ImageError::RetiredKey { key } | ImageError::WrongKey { file: key, .. }) => {
                assert_eq!(key, header.public.key_id);
            }
            Err(error) => assert_eq!(error, ImageError::Tampered { part: "header" }),
        }
    }
    if let Some(wrap) = ImageKeyWrap::from_bytes(data) {
        let bytes = wrap.to_bytes().expect("a parsed wrap is within the encoding limits");
        assert_eq!(ImageKeyWrap::from_bytes(&bytes), Some(wrap));
    }
}

fn assert_wrap_round_trips(wrap: &ImageKeyWrap, public: &PublicSealHeader, limits: &ImageSizeLimits) {
    let header = SealedImageHeader::create(
        wrap,
        &cluster_key(),
        public.cluster_id,
        public.image_nonce,
        public.payload_bytes,
        limits,
    );
    let header = header.expect("a wrap read from a header fits in a header");
    assert_eq!(key_ring().open(&header).as_ref(), Ok(wrap));
}

/// Fuzzes every function that parses a sealed image.
pub fn image(data: &[u8]) {
    let limits = limits();
    if let Ok(Some(cleaned)) = image_cloud_image::remove_location(data) {
        assert_eq!(image_cloud_image::remove_location(&cleaned), Ok(None));
    }
    let extracted = image_cloud_image::read_header(data, &limits);
    let inspected = image_cloud_image::inspect(data, &limits);
    assert_eq!(extracted.as_ref().map(|header| header.public), inspected.as_ref().map(|inspection| inspection.public));
    if let Ok(unsealed) = image_cloud_image::unseal_with_key_ring(data, &key_ring(), &limits) {
        let header = extracted.expect("an image that unseals has a header");
        assert_eq!(unsealed.original.len() as u64, header.public.payload_bytes);
        assert!(!unsealed.name.contains(['/', '\\']));
    }
    if let Ok(original) = image_cloud_image::unseal_with_data_key(data, &data_key(), &limits) {
        assert!(original.len() as u64 <= limits.original_bytes);
    }
}

/// Fuzzes label reading, and checks that an embedded label round-trips.
pub fn label(data: &[u8]) {
    let limits = limits();
    let _ = image_cloud_image::read_label(data, &limits);
    let capacity = image_cloud_image::capacity(data, &limits);
    let label = ImageLabel { usernames: vec!["bob".to_owned()], quota: 5 };
    for form in [SealedImageEncoding::Compact, SealedImageEncoding::Stored] {
        match image_cloud_image::label(data, &label, &limits, form, &mut BufferPool::new(0)) {
            Ok(labeled) => {
                assert_eq!(image_cloud_image::read_label(&labeled, &limits).as_ref(), Ok(&label), "{form:?}");
                assert!(capacity.is_ok());
            }
            Err(error) => assert!(!error.to_string().is_empty()),
        }
    }
}

/// Fuzzes signed requests. The input has three lines: the `Authorization` value, the method and the path.
pub fn request(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else { return };
    let mut lines = text.splitn(3, '\n');
    let Ok(authorization) = AuthorizationHeader::parse(lines.next().unwrap_or_default()) else { return };
    let formatted = authorization.to_string();
    let (_, parameters) = formatted.split_once(' ').expect("the scheme is followed by a space");
    assert_eq!(AuthorizationHeader::parse(parameters).as_ref(), Ok(&authorization));
    let (method, path) = (lines.next().unwrap_or_default(), lines.next().unwrap_or_default());
    let AuthorizationHeader { user, key, at, body, signature } = authorization;
    let (cluster, id) = (ClusterId([1; 32]), RequestId([3; 16]));
    let request = SignedRequestFields { cluster, user, key, method, path, body, at, id };
    let secret = UserPrivateKeys::from_bytes(&[1; 64]);
    if request.is_signed_by(&secret.public().signing, &signature) {
        // Signatures are deterministic, so a valid one must equal the key owner's signature over the same request.
        assert_eq!(request.sign(&secret).signature, signature);
        assert!(!path.contains('\n'));
    }
}
