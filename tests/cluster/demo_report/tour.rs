//! Runs `demo tour` end to end.

use std::fs;

use image_cloud_demo::load::input_images::generate;
use testkit::demo::{DemoSandbox, combined_output};

#[test]
fn tour_writes_expected_images_and_cleans_up() {
    let sandbox = DemoSandbox::new();
    let output = sandbox.tour_command().words("--seed 5").output();
    assert_eq!(output.status.code(), Some(0), "{}", combined_output(&output));
    let read_image = |name: &str| fs::read(sandbox.output_dir().join(name)).unwrap();
    assert!(read_image("1-photo.jpg") == generate(5).unwrap()[0].bytes, "the photo should follow the seed");
    for viewed in ["3-bob-opens.jpg", "5-bob-opens-again.jpg", "8-mallory-opens.jpg", "10-bob-offline.jpg"] {
        assert!(read_image(viewed) == read_image("1-photo.jpg"), "{viewed} should be identical to the original");
    }
    for denied in ["4-bob-denied.png", "6-carol-denied.png", "7-mallory-denied.png"] {
        assert!(read_image(denied) == read_image("2-locked.png"), "{denied} should be the cover image");
    }
    assert!(read_image("9-changed.png") != read_image("2-locked.png"));
    let stdout = String::from_utf8(output.stdout).unwrap();
    for figures in [
        "View 3: ",
        "2 of 3 views left",
        "Bob has 2 of 5 views left",
        "Views left: 1 of 5",
        "Alice revoked 1 view",
        "for 3 views of photo.jpg. She grants 1 view",
        "0 of 5 left, 4 spent, 1 leased",
        "bob: 5 granted = 0 left + 4 spent + 0 revoked + 0 burned + 1 leased",
        "carol: 1 granted = 0 left + 0 spent + 1 revoked + 0 burned + 0 leased",
    ] {
        assert!(stdout.contains(figures), "{figures:?} not found in\n{stdout}");
    }
    let page = fs::read_to_string(sandbox.output_dir().join("index.html")).unwrap();
    let image_names = ["1-photo.jpg", "2-locked.png", "3-bob-opens.jpg", "9-changed.png", "10-bob-offline.jpg"];
    for narration in [stdout, page] {
        let positions =
            image_names.map(|name| narration.find(name).unwrap_or_else(|| panic!("{name} not found in\n{narration}")));
        assert!(positions.is_sorted(), "{narration}");
        assert!(
            narration.contains("no views left for this image") && narration.contains("header was modified"),
            "{narration}"
        );
        assert!(!narration.contains("hint:"), "{narration}");
    }
    sandbox.assert_cleaned_up();
}
