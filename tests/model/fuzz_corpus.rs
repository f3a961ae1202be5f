//! Replays the committed fuzz corpus on every test run, and generates its initial seeds.

#[path = "../../fuzz/bodies.rs"]
mod bodies;

use std::fs;
use std::panic::catch_unwind;
use std::path::PathBuf;

use image_cloud_base::identity::{SignedRequestFields, UserPrivateKeys};
use image_cloud_base::test_effort::quick_or_thorough;
use image_cloud_image::*;
use image_cloud_protocol::codec;
use image_cloud_protocol::election::Heartbeat;
use image_cloud_protocol::id::{ClusterId, Incarnation, MemberId, NodeId, NodeLoad, RequestId};
use image_cloud_protocol::job::{ImageLabel, SealedImageEncoding};
use image_cloud_protocol::peer_frame::{OpaqueBytes, PeerWireFrame};
use image_cloud_protocol::user::{BodyHash, UnixMillis};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use bodies::{cluster_key, data_key, limits};

type FuzzTarget = fn(&[u8]);

const TARGETS: [(&str, FuzzTarget); 5] = [
    ("frame", bodies::frame),
    ("header", bodies::header),
    ("image", bodies::image),
    ("label", bodies::label),
    ("request", bodies::request),
];

fn corpus_dir(target: &str) -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("fuzz/seeds").join(target)
}

#[test]
fn corpus_passes_intact_truncated_and_bit_flipped() {
    for (target, run_target) in TARGETS {
        let mut inputs: Vec<PathBuf> =
            fs::read_dir(corpus_dir(target)).unwrap().map(|entry| entry.unwrap().path()).collect();
        inputs.sort();
        assert!(inputs.len() >= 4, "{target} has only {} inputs", inputs.len());
        for path in inputs {
            let input = fs::read(&path).unwrap();
            println!("{}", path.display());
            run_target(&input);
            let step = (input.len() / quick_or_thorough(4_usize, 16)).max(1);
            for offset in (0..input.len()).step_by(step) {
                run_target(&input[..offset]);
                let mut mutated = input.clone();
                mutated[offset] ^= 1 << (offset % 8);
                run_target(&mutated);
            }
        }
    }
}

/// Mutates the corpus at random, without coverage guidance, for machines that cannot build the fuzz targets. Set
/// `CHANGES=1000000` for a longer run.
#[test]
fn randomly_mutated_corpus_passes() {
    let iterations: u32 = std::env::var("CHANGES").ok().map_or(100, |text| text.parse().unwrap());
    for (target, run_target) in TARGETS {
        let mut inputs: Vec<PathBuf> =
            fs::read_dir(corpus_dir(target)).unwrap().map(|entry| entry.unwrap().path()).collect();
        inputs.sort();
        let inputs: Vec<Vec<u8>> = inputs.into_iter().map(|path| fs::read(path).unwrap()).collect();
        let mut rng = SmallRng::seed_from_u64(7);
        for round in 0..iterations {
            let mut input = inputs[rng.random_range(0..inputs.len())].clone();
            for _ in 0..rng.random_range(1..6) {
                let offset = rng.random_range(0..input.len().max(1)).min(input.len());
                match rng.random_range(0..5) {
                    0 => input.truncate(offset),
                    1 => input.insert(offset, rng.random()),
                    2 => input.splice(offset..offset, [255; 4]).for_each(drop),
                    _ if offset < input.len() => input[offset] = rng.random(),
                    _ => input.extend_from_slice(&inputs[0]),
                }
            }
            if catch_unwind(|| run_target(&input)).is_err() {
                let path = std::env::temp_dir().join(format!("finding-{target}-{round}"));
                fs::write(&path, &input).unwrap();
                panic!(
                    "{target} failed in round {round}; hint: commit {} to fuzz/seeds/{target} with the fix",
                    path.display()
                );
            }
        }
    }
}

/// The seeds parse successfully, so the fuzzer starts inside the code under test.
#[test]
fn seeds_are_valid_inputs() {
    let read = |target: &str, name: &str| fs::read(corpus_dir(target).join(name)).unwrap();
    for name in ["compact.png", "stored.png", "rewritten.png"] {
        assert!(unseal(&read("image", name), &cluster_key(), &limits()).is_ok(), "{name}");
    }
    // Files sealed by an earlier version use the same direct read path as new ones.
    for (name, form) in [("compact.png", SealedImageEncoding::Compact), ("stored.png", SealedImageEncoding::Stored)] {
        assert_eq!(inspect(&read("image", name), &limits()).unwrap().form, Some(form), "{name}");
    }
    let header = SealedImageHeader::read(&read("header", "rights"), &limits()).unwrap();
    assert_eq!(header.open(&cluster_key()).unwrap().terms.rights.len(), 3);
    assert!(ImageKeyWrap::from_bytes(&read("header", "wrap")).is_some());
    assert_eq!(read_label(&read("label", "labelled.png"), &limits()).unwrap().quota, 5);
    for name in ["heartbeat", "raft"] {
        assert!(codec::decode::<PeerWireFrame>(&read("frame", name)).is_ok(), "{name}");
    }
}

/// Regenerates `fuzz/seeds` deterministically. Run with `cargo test --test model fuzz_corpus -- --ignored`.
#[test]
#[ignore = "writes into the source tree"]
fn regenerate_seeds() {
    for (target, name, input) in build_seeds() {
        fs::create_dir_all(corpus_dir(target)).unwrap();
        fs::write(corpus_dir(target).join(name), input).unwrap();
    }
}

fn build_seeds() -> Vec<(&'static str, &'static str, Vec<u8>)> {
    let mut inputs = Vec::new();
    let member = MemberId { node: NodeId(1), incarnation: Incarnation(7) };
    let heartbeat = Heartbeat {
        sequence: 3,
        load: NodeLoad::from_hundredths(150),
        pressure: Default::default(),
        workers: 2,
        jobs_accepted: 70_000,
        ..Heartbeat::idle(member)
    };
    for (name, frame) in [
        ("heartbeat", PeerWireFrame::Heartbeat(heartbeat)),
        ("raft", PeerWireFrame::Raft { id: 300, request: OpaqueBytes(vec![1, 2, 3]) }),
        ("raft-response", PeerWireFrame::RaftResponse { id: u64::MAX, response: OpaqueBytes(Vec::new()) }),
    ] {
        inputs.push(("frame", name, codec::encode(&frame).unwrap()));
    }
    // A message with a huge vector length prefix.
    inputs.push(("frame", "endless", vec![4, 1, 253, 255, 255, 255, 255, 255, 255, 255, 255]));

    let rights = (1..=3).map(|user| (UserId([user; 32]), u64::from(user))).collect();
    let terms = ImageAccessTerms {
        owner: Some(UserId([4; 32])),
        rights,
        expires_at_ms: Some(1_900_000_000_000),
        ..ImageAccessTerms::default()
    };
    let wrap =
        |terms| ImageKeyWrap { data_key: data_key(), terms, media_type: "image/png".into(), name: "cat.png".into() };
    let header = |wrap: &ImageKeyWrap, key: &ClusterKey| {
        SealedImageHeader::create(wrap, key, ClusterId([1; 32]), ImageNonce([2; 32]), 1000, &limits())
            .unwrap()
            .as_bytes()
            .to_vec()
    };
    let (owned, unowned) = (wrap(terms.clone()), wrap(ImageAccessTerms::default()));
    inputs.push(("header", "rights", header(&owned, &cluster_key())));
    inputs.push(("header", "unowned", header(&unowned, &cluster_key())));
    inputs.push(("header", "retired", header(&unowned, &ClusterKey::new([6; 32]))));
    inputs.push(("header", "wrap", owned.to_bytes().unwrap()));

    let source_image = image::RgbImage::from_fn(24, 24, |x, y| image::Rgb([x as u8 * 9, y as u8 * 9, (x * y) as u8]));
    let encode = |source_image: &image::DynamicImage, format| {
        let mut file = std::io::Cursor::new(Vec::new());
        source_image.write_to(&mut file, format).unwrap();
        file.into_inner()
    };
    let original = encode(&image::DynamicImage::from(source_image.clone()), image::ImageFormat::Png);
    let keys = SealKeys {
        cluster_key: cluster_key(),
        cluster_id: ClusterId([1; 32]),
        image_nonce: ImageNonce([2; 32]),
        data_key: data_key(),
    };
    let cover = CoverImage::from_file(
        &encode(&image::RgbImage::from_pixel(512, 8, image::Rgb([40; 3])).into(), image::ImageFormat::Png),
        &limits(),
    );
    // Use a short cover to keep the seeds small.
    let cover = cover.unwrap();
    for (name, form) in [("compact.png", SealedImageEncoding::Compact), ("stored.png", SealedImageEncoding::Stored)] {
        let options = SealOptions { cover: cover.clone(), form, terms: terms.clone() };
        let sealed = seal(&original, "cat.png", &keys, &options, &limits(), &mut BufferPool::new(0)).unwrap();
        if form == SealedImageEncoding::Compact {
            let pixels = image::load_from_memory(&sealed).unwrap();
            inputs.push(("image", "rewritten.png", encode(&pixels, image::ImageFormat::Png)));
            inputs.push(("image", "recompressed.jpg", encode(&pixels, image::ImageFormat::Jpeg)));
        }
        inputs.push(("image", name, sealed));
    }

    let label = ImageLabel { usernames: vec!["alice".into(), "bob".into()], quota: 5 };
    let labeled =
        image_cloud_image::label(&original, &label, &limits(), SealedImageEncoding::Compact, &mut BufferPool::new(0));
    inputs.push(("label", "labelled.png", labeled.unwrap()));
    let source_image = image::DynamicImage::from(source_image);
    inputs.push(("label", "grey.png", encode(&source_image.to_luma8().into(), image::ImageFormat::Png)));
    inputs.push(("label", "alpha16.png", encode(&source_image.to_rgba16().into(), image::ImageFormat::Png)));
    inputs.push(("label", "plain.jpg", encode(&source_image, image::ImageFormat::Jpeg)));
    inputs.push(("label", "plain.webp", encode(&source_image, image::ImageFormat::WebP)));

    let secret = UserPrivateKeys::from_bytes(&[1; 64]);
    for (name, method, path) in [
        ("view", "POST", "/api/v1/images/view"),
        ("query", "GET", "/api/v1/images/rights?user=bob"),
        ("empty", "", ""),
        ("long", "DELETE", "/api/v1/images/0000000000000000000000000000000000000000000000000000000000000000"),
    ] {
        let request = SignedRequestFields {
            cluster: ClusterId([1; 32]),
            user: secret.public().user(),
            key: secret.public().id(),
            method,
            path,
            body: BodyHash::from_body(b"body"),
            at: UnixMillis(1_700_000_000_000),
            id: RequestId([3; 16]),
        };
        let authorization = request.sign(&secret).to_string();
        let (_, parameters) = authorization.split_once(' ').unwrap();
        inputs.push(("request", name, format!("{parameters}\n{method}\n{path}").into_bytes()));
    }
    inputs
}
