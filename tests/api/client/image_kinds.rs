//! A command that gets the other kind of image names the command that reads it, and that command works as printed.

use std::fs::{self, File};
use std::io::Cursor;
use std::path::Path;

use image_cloud_base::config::secrets;
use image_cloud_image::{
    BufferPool, ClusterId, ClusterKey, DataKey, ImageNonce, ImageSizeLimits, SealKeys, SealOptions, UserId,
};
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::job::{ImageLabel, SealedImageEncoding};
use testkit::files::with_forward_slashes;
use testkit::test_png;

use super::cli::client_command;
use super::fake_node::FakeNode;

const DECRYPT: &str = "decrypt --cluster-key data/cluster/cluster.key";
const OWNER: UserId = UserId([0xaa; 32]);
const RECIPIENT: UserId = UserId([0xbb; 32]);

/// The same image as a file, in a folder and on stdin.
const FILE: &str = "in/a cat.png";
const INPUTS: [&str; 3] = [FILE, "in", "-"];

struct Fixture {
    home: tempfile::TempDir,
    node: FakeNode,
    key: ClusterKey,
}

impl Fixture {
    fn new() -> Fixture {
        let home = tempfile::tempdir().unwrap();
        fs::create_dir(home.path().join("in")).unwrap();
        let key = secrets::load_or_create(&home.path().join("data/cluster"), NodeId(1)).unwrap().cluster_key;
        Fixture { home, node: FakeNode::start(1), key: ClusterKey::new(key.0) }
    }

    fn set_image(&self, image: &[u8]) {
        fs::write(self.home.path().join(FILE), image).unwrap();
    }

    fn run(&self, line: &str, inputs: &[&str]) -> (i32, String, String) {
        let home: &Path = self.home.path();
        let command = client_command(home, &[&self.node], &[]).words(line).args(inputs);
        command.stdin(File::open(home.join(FILE)).unwrap()).run().into_parts()
    }

    /// Runs the `command` that `stderr` suggests.
    fn follow_hint(&self, stderr: &str, command: &str) {
        let mut suggestions = stderr.split('`').filter_map(|part| part.strip_prefix("client "));
        let line = suggestions.find(|line| line.starts_with(command)).expect(stderr);
        let (code, _, stderr) = self.run(&with_forward_slashes(line), &[]);
        assert_eq!(code, 0, "{line}: {stderr}");
    }

    fn encrypted_image(&self) -> Vec<u8> {
        let keys = SealKeys {
            cluster_key: self.key.clone(),
            cluster_id: ClusterId([1; 32]),
            image_nonce: ImageNonce([2; 32]),
            data_key: DataKey([3; 32]),
        };
        let mut options = SealOptions::default();
        options.terms.owner = Some(OWNER);
        options.terms.rights.insert(RECIPIENT, 3);
        let limits = ImageSizeLimits::default();
        image_cloud_image::seal(b"GIF89a", "cat.gif", &keys, &options, &limits, &mut BufferPool::new(0)).unwrap()
    }
}

fn to_png(pixels: &image::RgbImage) -> Vec<u8> {
    let mut file = Cursor::new(Vec::new());
    pixels.write_to(&mut file, image::ImageFormat::Png).unwrap();
    file.into_inner()
}

#[test]
fn labeled_image_leads_to_read_label() {
    let fixture = Fixture::new();
    let label = ImageLabel { usernames: vec!["alice".into()], quota: 5 };
    let limits = ImageSizeLimits::default();
    // The wide image is longer than the part that is read of a file in a folder.
    let wide = to_png(&image::RgbImage::new(16_000, 6));
    for (original, encoding) in [(test_png(1), SealedImageEncoding::Compact), (wide, SealedImageEncoding::Stored)] {
        let labeled = image_cloud_image::label(&original, &label, &limits, encoding, &mut BufferPool::new(0)).unwrap();
        for input in INPUTS {
            fixture.set_image(&original);
            let (code_without_label, _, stderr) = fixture.run("inspect", &[input]);
            assert!(!stderr.contains("label"), "{stderr}");
            fixture.set_image(&labeled);
            for command in ["inspect", "view", DECRYPT] {
                let (code, _, stderr) = fixture.run(command, &[input]);
                assert_eq!(code, code_without_label, "{command} {input}: {stderr}");
                fixture.follow_hint(&stderr, "read-label");
            }
        }
    }
}

#[test]
fn encrypted_image_leads_to_decrypt() {
    let fixture = Fixture::new();
    let native = fixture.encrypted_image();
    let saved_again = to_png(&image::load_from_memory(&native).unwrap().into_rgb8());
    for (image, command, expected_code) in [
        (&native, "read-label", 3),
        (&saved_again, "read-label", 3),
        (&native, "capacity", 0),
        (&native, "encrypt", 1),
        (&saved_again, "label --to bob --quota 1", 0),
    ] {
        fixture.set_image(image);
        for input in INPUTS {
            let (code, _, stderr) = fixture.run(command, &[input]);
            assert_eq!(code, expected_code, "{command} {input}: {stderr}");
            fixture.follow_hint(&stderr, "decrypt");
        }
    }
}

#[test]
fn decrypt_prints_the_embedded_quotas_except_with_json() {
    let fixture = Fixture::new();
    fixture.set_image(&fixture.encrypted_image());
    let (_, stdout, stderr) = fixture.run(DECRYPT, &[FILE, "-o", "-"]);
    assert_eq!(stdout, "GIF89a");
    assert!(stderr.ends_with(&format!("  {OWNER} owner\n  {RECIPIENT} 3 views\n")), "{stderr}");
    let (code, _, stderr) = fixture.run(DECRYPT, &[FILE, "--json"]);
    assert_eq!((code, stderr.as_str()), (0, ""));
    assert_eq!(fixture.node.received().identity_calls, 0);
}
