use std::io::Cursor;

use image_cloud_image::{BufferPool, ClusterId, DataKey, ImageNonce, SealKeys, SealOptions, label, seal};
use image_cloud_protocol::job::{ImageLabel, SealedImageEncoding};

use super::*;

fn input(name: &str, side: u32) -> InputImage {
    let mut png = Cursor::new(Vec::new());
    image::RgbImage::new(side, side).write_to(&mut png, image::ImageFormat::Png).unwrap();
    InputImage {
        name: name.to_owned(),
        format: "png",
        size: (side, side),
        takes_label: true,
        bytes: png.into_inner().into(),
    }
}

fn checker(key_byte: Option<u8>) -> ImageChecker {
    ImageChecker { cluster_key: key_byte.map(|byte| ClusterKey::new([byte; 32])), limits: ImageSizeLimits::default() }
}

#[track_caller]
fn assert_rejected(verdict: Result<(), String>, expected: &str) {
    let reason = verdict.unwrap_err();
    assert!(reason.contains(expected), "{reason}");
}

#[test]
fn missing_or_different_label_is_rejected() {
    let original = input("a.png", 32);
    let with_quota = |quota| ImageLabel { usernames: vec!["bob".to_owned()], quota };
    let checker = checker(None);
    let output =
        label(&original.bytes, &with_quota(3), &checker.limits, SealedImageEncoding::Compact, &mut BufferPool::new(0))
            .unwrap();
    let check = |quota, output: &[u8]| checker.check(&JobSpec::Label(with_quota(quota)), &original, output);
    assert_eq!(check(3, &output), Ok(()));
    assert_rejected(check(4, &output), "quota: 3 }, expected");
    assert_rejected(check(3, &original.bytes), "no label in the response");
}

#[test]
fn encrypted_image_must_be_intact_and_with_a_key_match_the_original() {
    let original = input("a.png", 32);
    let keys = SealKeys {
        cluster_key: ClusterKey::new([1; 32]),
        cluster_id: ClusterId([2; 32]),
        image_nonce: ImageNonce([3; 32]),
        data_key: DataKey([4; 32]),
    };
    let limits = ImageSizeLimits::default();
    let output =
        seal(&original.bytes, "a.png", &keys, &SealOptions::default(), &limits, &mut BufferPool::new(0)).unwrap();
    let job = JobSpec::Seal(SealedImageEncoding::Compact);
    assert_eq!(checker(None).check(&job, &original, &output), Ok(()));
    assert_rejected(checker(None).check(&job, &original, &output[..output.len() / 2]), "damaged image");
    assert_rejected(checker(Some(9)).check(&job, &original, &output), "cannot decrypt");
    assert_rejected(checker(Some(1)).check(&job, &input("b.png", 32), &output), r#""a.png", expected "b.png""#);
    let sizes = format!("({} bytes instead of 20)", original.bytes.len());
    let shorter = InputImage { bytes: original.bytes.slice(..20), ..original };
    assert_rejected(checker(Some(1)).check(&job, &shorter, &output), &sizes);
}
